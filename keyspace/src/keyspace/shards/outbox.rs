//! One shard's part in the change log of a tenant with several: it orders its changes, and takes the steps of the
//! [record transfer](crate::record_transfer).

use crate::base::buckets::Buckets;
use crate::base::error::Corrupt;
use crate::base::mutant;
use crate::base::reply::ReplyBuf;
use crate::base::settings::Setting;
use crate::base::wire::Reader;
use crate::effects::Order;
use crate::entry::Unit;
use crate::record_transfer::{self, Append, CLOCK_START, Collected, LARGEST_CHANGE};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::shards::locks::{ShardLock, TransactionId};
use crate::state::shards::outbox::{Outbox, Record};
use crate::state::view::View;
use crate::trie::Keyed;

/// Further units begin another record after this size.
const RECORD_BYTES: usize = 64 << 10;
/// An outbox may hold this much, and more for each bucket, but at most twice what an entry may record. Then it is
/// emptied, which ends the series.
const OUTBOX_BYTES: u64 = 64 << 20;
const BUCKET_BYTES: u64 = 2 << 20;

/// Whether a lock only keeps the shard as it is, for a backup.
pub(super) fn is_freeze(lock: &ShardLock<'_>) -> bool {
    lock.slots.is_none() && !lock.is_batch && matches!(Unit::read(lock.part), Ok(Unit::Ping))
}

impl View {
    pub(super) fn is_lock(&self, id: TransactionId, holds: impl FnOnce(&ShardLock<'_>) -> bool) -> bool {
        let bytes = self.lock_of(id).unwrap_or_default();
        ShardLock::read(&mut Reader::new("lock", &bytes)).is_ok_and(|lock| holds(&lock))
    }

    pub(crate) fn is_frozen_by(&self, id: TransactionId) -> bool {
        /// Larger locks have commands, and are not worth a copy.
        const FREEZE_BYTES: usize = 128;
        let bytes = || Some(self.item_of_lock(id)?.as_str()?.len());
        self.locks.whole == Some(id) && bytes() <= Some(FREEZE_BYTES) && self.is_lock(id, is_freeze)
    }
}

impl KeyspaceState {
    /// Call this before a unit that has a floor, and before each while the shard has an outbox.
    #[inline(never)]
    pub(in crate::keyspace) fn order_unit(&mut self, floor: u64, is_step: bool, entry_bytes: usize) {
        if is_step {
            self.store_records();
        }
        let floor = if mutant!(FloorIgnored) || !self.is_created() { 0 } else { floor };
        self.revision = self.revision.max(floor);
        let open = self.effects.recorder.open_record();
        if open.is_none_or(|(order, bytes)| order.revision <= floor || bytes >= RECORD_BYTES) {
            if entry_bytes >= RECORD_BYTES && self.has_outbox() {
                // All records of one revision must fit into one step, so each shard has its own revisions for large
                // ones.
                self.raise_to_time();
                let first_bucket = u64::from(self.layout.buckets.trailing_zeros());
                self.revision = self.revision.next_multiple_of(Buckets::BITS.into()) + first_bucket;
            }
            self.begin_record();
        }
    }

    fn raise_to_time(&mut self) {
        self.revision = self.revision.max(self.now_ms.saturating_mul(1000).clamp(CLOCK_START, u64::MAX >> 2));
    }

    /// The next commands follow all that the shard has shown so far.
    pub(in crate::keyspace) fn begin_record(&mut self) {
        if self.outbox.is_some() {
            self.raise_to_time();
            self.begin_record_at(self.revision + 1, 0);
        }
    }

    pub(super) fn begin_record_at(&mut self, revision: u64, transaction: TransactionId) {
        if self.outbox.is_some() {
            self.effects.recorder.cut(Some(Order { revision, transaction }));
        }
    }

    /// The next commands put an element back. If its slot is locked, they must precede the transaction.
    pub(in crate::keyspace) fn begin_record_in(&mut self, slot: u16) {
        self.begin_record();
        if self.outbox.is_none() || !self.locks.cover(slot) {
            return;
        }
        let has_slot = |id: &TransactionId| self.is_lock(*id, |lock| lock.slots.is_some() && lock.covers(slot));
        let holder = self.lock_holders().map(|(id, _)| id).find(has_slot).or(self.locks.whole);
        if let Some(revision) = holder.and_then(|id| self.earliest_commit(id)) {
            self.begin_record_at(revision, 0);
        }
    }

    /// The lowest revision that the record of a transaction with a lock can get. `None` if it gets none.
    fn earliest_commit(&self, id: TransactionId) -> Option<u64> {
        self.item_of_lock(id).filter(|_| !self.is_frozen_by(id)).map(|item| item.revision())
    }

    /// Whether the outbox has got a record since a lock was taken.
    pub(super) fn has_recorded_under(&self, id: TransactionId) -> bool {
        self.outbox.zip(self.item_of_lock(id)).is_some_and(|(outbox, lock)| outbox.last > lock.revision())
    }

    /// Call this when a lock has ended. One that waits for the whole shard gets a later revision than that transaction.
    pub(super) fn end_record_of_lock(&mut self) {
        if let Some(item) = self.outbox.and(self.locks.whole).and_then(|id| self.item_of_lock(id)).cloned()
            && let Some(lock) = item.as_str()
        {
            self.put_system_item(|view| &mut view.lock_items, item.key(), &lock.whole());
        }
        self.begin_record();
    }

    /// Moves the records of the entry to the outbox. Never call this within a unit, which may be rolled back.
    pub(in crate::keyspace) fn store_records(&mut self) {
        let mut recorder = std::mem::take(&mut self.effects.recorder);
        let (time_ms, buckets) = (self.now_ms, self.layout.buckets.count_ones() as u8);
        let most = (OUTBOX_BYTES + BUCKET_BYTES * u64::from(buckets)).min(2 * recorder.limit() as u64);
        recorder.take_records(|order, commands| {
            let Some(outbox) = &mut self.view.outbox else { return };
            let is_full = outbox.bytes > most;
            match commands.filter(|commands| !is_full && commands.len() <= LARGEST_CHANGE) {
                Some(commands) => self.add_to_outbox(&Record { order, time_ms, buckets, commands }),
                None => {
                    outbox.lose(order.revision);
                    self.trim_outbox(u64::MAX);
                }
            }
        });
        self.effects.recorder = recorder;
    }

    /// Opens or closes the outbox, after a change of the settings or the buckets. All later records of the tenant
    /// exceed `revision`.
    pub(in crate::keyspace) fn follow_change_log(&mut self, revision: u64) {
        let is_on = self.settings.get(Setting::ChangeLog) != 0;
        if is_on && self.outbox.is_none() && !self.has_whole_tenant() {
            self.outbox = Some(Outbox { relayed: revision, time_ms: self.now_ms, ..Outbox::default() });
            self.begin_record();
        } else if !is_on && self.outbox.is_some() {
            self.close_outbox();
            self.end_series();
        }
    }

    pub(super) fn close_outbox(&mut self) {
        self.trim_outbox(u64::MAX);
        self.outbox = None;
        self.effects.recorder.cut(None);
    }

    /// The current unit has changes that the change log cannot hold, so its readers must start again.
    pub(in crate::keyspace) fn end_series(&mut self) {
        match self.view.outbox.as_mut().zip(self.effects.recorder.open_record()) {
            Some((outbox, (order, _))) => outbox.lose(order.revision),
            None => self.change_position.id = 0,
        }
    }

    pub(super) fn collect_records(&mut self, relayed: u64, limit: u64, out: &mut ReplyBuf) {
        if let Some(outbox) = &mut self.view.outbox {
            outbox.relayed = outbox.relayed.max(relayed);
        }
        self.trim_outbox(relayed);
        if out.is_muted() {
            return;
        }
        let locks = self.lock_holders().filter(|_| !mutant!(WatermarkIgnoresLocks));
        let oldest_lock = locks.filter_map(|(id, _)| self.earliest_commit(id)).min();
        let watermark = oldest_lock.map_or(self.revision, |revision| revision - 1);
        let (records, complete) = self.outbox_records(watermark, limit as usize);
        let (outbox, layout) = (self.outbox, self.layout);
        Collected { outbox, layout, watermark, complete, records: records.into() }.put(out);
    }

    /// The reply is the revision up to which the change log has all records.
    pub(super) fn append_records(&mut self, append: &Append<'_>, out: &mut ReplyBuf) -> Result<(), Corrupt> {
        if self.outbox.is_none_or(|outbox| outbox.relayed != append.after && !mutant!(AppendUnchecked)) {
            out.int(self.relayed().cast_signed());
            return Ok(());
        }
        self.add_to_log(append);
        let has_all = self.outbox.is_some_and(|outbox| outbox.dropped <= append.until);
        if append.last_move == Some(self.layout.moves) && has_all && self.locks.is_empty() {
            let (records, until) = self.outbox_records(u64::MAX, usize::MAX);
            let records = Reader::new("outbox", &records).rest(Record::read)?;
            record_transfer::merge(&records, append.until, until).iter().for_each(|rest| self.add_to_log(rest));
            self.close_outbox();
        }
        out.int(append.until.cast_signed());
        Ok(())
    }

    fn add_to_log(&mut self, append: &Append<'_>) {
        // So that a member can wait until it has applied this.
        self.revision += 1;
        if let Some(outbox) = &mut self.view.outbox {
            debug_assert!(
                outbox.relayed == append.after,
                "invariant: relayed records continue the change log (after {}, but it ends at {})",
                append.after,
                outbox.relayed
            );
            (outbox.relayed, outbox.time_ms) = (append.until, outbox.time_ms.max(append.time_ms));
        }
        match &append.commands {
            Some(commands) => self.effects.recorder.add_relayed(commands),
            None => self.change_position.id = 0,
        }
        self.trim_outbox(append.until);
    }
}
