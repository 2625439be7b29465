//! Records how keys are used, and merges what other members have recorded, so that any of them can choose evictions.

use crate::base::eviction::{Access, Frequency};
use crate::base::hasher::Rng;
use crate::base::settings::Setting;
use crate::flash::misses;
use crate::item::Item;
use crate::state::db::Place;
use crate::state::flash::block::Stub;
use crate::state::keys::Key;
use crate::state::view::View;
use crate::trie::Keyed;

/// A read of a key, for other members: database, slot and hash of the key, and its record after the read.
pub type KeyUse = [u8; 12];

fn encode(db: u16, place: Place<'_>, access: Access) -> KeyUse {
    let all = u128::from(db) << 80 | u128::from(place.slot) << 64 | u128::from(place.hash) << 32;
    std::array::from_fn(|at| (all | u128::from(access.0)).to_be_bytes()[4 + at])
}

fn decode(read: &KeyUse) -> (u16, u16, u32, Access) {
    let number = |bytes: &[u8]| bytes.iter().fold(0, |number, byte| number << 8 | u32::from(*byte));
    (number(&read[..2]) as u16, number(&read[2..4]) as u16, number(&read[4..8]), Access(number(&read[9..])))
}

impl View {
    /// Records a read. Returns it if other members need it, which is rare for a key that is read often.
    #[inline]
    pub(crate) fn touch(&self, db: u16, place: Place<'_>, item: &Item, now_ms: u64, seed: u64) -> Option<KeyUse> {
        let access = match Frequency::of(&self.settings, now_ms) {
            None => Access::at(now_ms),
            Some(lfu) => lfu.used(item.frequency(lfu), Rng::new(seed ^ u64::from(place.hash)).next_u64()),
        };
        if item.access() == access {
            return None;
        }
        item.set_access(access);
        (self.settings.ranks_by_use() || self.settings.get(Setting::FlashRam) != 0).then(|| encode(db, place, access))
    }

    /// Merges a read on another member: the later time and the higher count win. It does no IO. Within
    /// [`without_io`](crate::flash::without_io), a key on flash that is read twice within a minute counts as a miss.
    pub fn merge_use(&self, read: &KeyUse, now_ms: u64) {
        let ((db, slot, hash, access), now_ms) = (decode(read), now_ms.max(self.now_ms));
        let Some(keys) = self.dbs.get(usize::from(db)).and_then(|slots| slots.slot(slot)) else { return };
        for key in keys.with_tag(hash) {
            if let Key::Stub(stub) = key {
                self.merge_use_of_stub(stub, access, now_ms);
            }
            let Some(item) = key.in_memory() else { continue };
            match Frequency::of(&self.settings, now_ms) {
                Some(lfu) => item.set_access(lfu.counted(item.frequency(lfu).max(lfu.count(access, u64::MAX)))),
                None if access.idle_seconds(now_ms, u64::MAX) < item.unused_seconds(now_ms) => item.set_access(access),
                None => {}
            }
        }
    }

    /// The database and the names of the keys that a read may mean, and this member's count of their uses. It does no
    /// IO.
    pub(crate) fn keys_of_use(&self, read: &KeyUse) -> impl Iterator<Item = (u16, &[u8], u8)> {
        let (db, slot, hash, access) = decode(read);
        let keys = self.dbs.get(usize::from(db)).and_then(|slots| slots.slot(slot));
        let items = keys.into_iter().flat_map(move |keys| keys.with_tag(hash)).filter_map(Key::in_memory);
        items.map(move |item| (db, item.key(), access.count()))
    }

    /// The record of a read at another site, which has counted this many uses. An outline is enough for this.
    pub fn use_at_other_site(&self, (db, key, count): (u16, &[u8], u8), now_ms: u64) -> KeyUse {
        let access = Frequency::of(&self.settings, now_ms).map_or(Access::at(now_ms), |lfu| lfu.counted(count));
        encode(db, self.place(key), access)
    }

    fn merge_use_of_stub(&self, stub: Stub<'_>, access: Access, now_ms: u64) {
        const RECENT_SECONDS: u64 = 60;
        if stub.cached().is_some() {
            return stub.mark_used();
        }
        let (own, idle) = (stub.access(), |access: Access| access.idle_seconds(now_ms, u64::MAX));
        match Frequency::of(&self.settings, now_ms) {
            Some(lfu) => stub.set_access(lfu.counted(lfu.count(own, u64::MAX).max(lfu.count(access, u64::MAX)))),
            None if idle(access) < idle(own) => stub.set_access(access),
            None => {}
        }
        if idle(own) <= RECENT_SECONDS {
            misses::record(&stub.owned());
        }
    }

    /// Whether eviction can free memory now.
    pub fn has_evictable_keys(&self) -> bool {
        self.policy_covers_keys() && !self.tombstone_sizes().is_excessive
    }

    /// Whether the policy allows to evict any key. A site may have to collect its [tombstones](View::tombstone_sizes)
    /// first.
    pub fn policy_covers_keys(&self) -> bool {
        let Some(policy) = self.settings.policy().filter(|_| self.may_evict()) else { return false };
        self.dbs.iter().any(|slots| if policy.is_volatile { slots.expires() } else { slots.len() } > 0)
    }
}
