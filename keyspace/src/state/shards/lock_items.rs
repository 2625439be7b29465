//! Reads and changes the items that store locks and decisions.

use std::sync::Arc;

use crate::base::buckets::bucket_of;
use crate::base::wire::{self, Reader};
use crate::item::Item;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::shards::locks::{DECISION, Decision, LOCK, Locks, PIECE, ShardLock, TransactionId, key_of};
use crate::state::view::View;
use crate::trie::Keyed;

impl View {
    /// The transactions that have a lock here, each with its coordinator.
    pub fn lock_holders(&self) -> impl Iterator<Item = (TransactionId, u64)> + '_ {
        self.locks.holders.iter().map(|(id, (coordinator, _))| (*id, *coordinator))
    }

    /// The lifetime that a transaction's lock states, if any.
    pub fn lock_lifetime_ms(&self, id: TransactionId) -> Option<u64> {
        self.locks.holders.get(&id)?.1
    }

    /// The transactions whose decision this shard keeps.
    pub fn decided(&self) -> impl Iterator<Item = TransactionId> + '_ {
        let id =
            |item: &Item| Some(TransactionId::from_be_bytes(item.key().strip_prefix(&[DECISION])?.try_into().ok()?));
        self.lock_items.iter().filter_map(move |(_, item)| id(item))
    }

    /// The size of all locks, with their parts.
    pub(crate) fn locked_bytes(&self) -> u64 {
        self.locks.holders.keys().filter_map(|id| self.item_of_lock(*id)).map(Item::stored_bytes).sum()
    }

    pub(crate) fn item_of_lock(&self, id: TransactionId) -> Option<&Item> {
        let key = key_of(LOCK, id);
        self.lock_items.get(self.hasher.hash(&key), &key)
    }

    fn lock_item(&self, kind: u8, id: TransactionId) -> Option<Vec<u8>> {
        let key = key_of(kind, id);
        Some(self.lock_items.get(self.hasher.hash(&key), &key)?.as_str()?.whole().into_owned())
    }

    /// The bytes of a transaction's [`ShardLock`].
    pub(crate) fn lock_of(&self, id: TransactionId) -> Option<Vec<u8>> {
        self.lock_item(LOCK, id)
    }

    /// Removes the lock of the whole shard if its unit is of this kind. Only for the first state of a new group.
    pub(crate) fn discard_whole_lock(&mut self, kind: u8) {
        let Some((id, bytes)) = self.locks.whole.and_then(|id| Some((id, self.lock_of(id)?))) else { return };
        let lock = ShardLock::read(&mut Reader::new("lock", &bytes));
        if lock.is_ok_and(|lock| !lock.is_batch && lock.part.first() == Some(&kind)) {
            let key = key_of(LOCK, id);
            self.lock_items.remove(self.hasher.hash(&key), &key);
            self.locks = Locks::of(&self.lock_items).unwrap_or_default().into();
        }
    }

    /// The decision of a transaction, if this shard keeps it.
    pub fn decision_of(&self, id: TransactionId) -> Option<Decision> {
        Decision::read(&mut Reader::new("decision", &self.lock_item(DECISION, id)?)).ok()
    }
}

impl KeyspaceState {
    pub(crate) fn add_lock(&mut self, id: TransactionId, lock: &ShardLock<'_>, reserved: u64) {
        let slots = || lock.slots.iter().flatten();
        debug_assert!(!slots().any(|slot| self.locks.cover(*slot)), "invariant: a slot has at most one lock");
        debug_assert!(
            slots().all(|slot| bucket_of(*slot) & self.layout.buckets & !self.layout.closing() != 0),
            "invariant: a new lock covers only slots that the shard owns, and is not about to release"
        );
        debug_assert!(
            lock.slots.is_some() || self.locks.whole.is_none_or(|holder| holder == id),
            "invariant: at most one transaction has the whole shard"
        );

        let mut bytes = Vec::new();
        lock.put(&mut bytes);
        if reserved > 0 || self.sites.is_some() {
            wire::put_u64(&mut bytes, reserved);
        }
        if self.sites.is_some() {
            let since_ms = Arc::make_mut(&mut self.view.locks).since_ms.entry(id).or_insert(self.view.now_ms);
            wire::put_u64(&mut bytes, *since_ms);
        }
        self.put_system_item(|view| &mut view.lock_items, &key_of(LOCK, id), &bytes);
        Arc::make_mut(&mut self.view.locks).add(id, lock, reserved);
    }

    pub(crate) fn remove_lock(&mut self, id: TransactionId, lock: &ShardLock<'_>) {
        let item = self.take_system_item(|view| &mut view.lock_items, &key_of(LOCK, id));
        debug_assert!(
            item.is_some() == self.locks.holders.contains_key(&id),
            "invariant: the index has exactly the stored locks (transaction {id:032x})"
        );
        debug_assert!(
            item.is_none() || lock.slots.iter().flatten().all(|slot| self.locks.slots.contains(slot)),
            "invariant: a lock keeps its slots until it ends (transaction {id:032x})"
        );

        self.garbage.item(item);
        if self.locks.whole == Some(id) {
            self.take_pieces().into_iter().for_each(|piece| _ = self.garbage.item(Some(piece)));
        }

        let locks = Arc::make_mut(&mut self.view.locks);
        locks.holders.remove(&id);
        locks.reserved.remove(&id);
        locks.since_ms.remove(&id);
        locks.whole.take_if(|whole| *whole == id);
        lock.slots.iter().flatten().for_each(|slot| _ = locks.slots.remove(slot));
    }

    /// Keeps a piece for the transaction that has the whole shard.
    pub(crate) fn add_piece(&mut self, [source, number]: [u64; 2], piece: &[u8]) {
        let key = [&[PIECE][..], &source.to_be_bytes(), &number.to_be_bytes()].concat();
        self.put_system_item(|view| &mut view.lock_items, &key, piece);
    }

    /// Removes all pieces, and returns them in the order of their names.
    pub(crate) fn take_pieces(&mut self) -> Vec<Item> {
        let pieces = self.lock_items.iter().filter(|(_, item)| item.key().first() == Some(&PIECE));
        let mut keys = Vec::from_iter(pieces.map(|(_, item)| item.key().to_vec()));
        keys.sort_unstable();
        keys.iter().filter_map(|key| self.take_system_item(|view| &mut view.lock_items, key)).collect()
    }

    pub(crate) fn add_decision(&mut self, id: TransactionId, decision: &Decision) {
        let mut bytes = Vec::new();
        decision.put(&mut bytes);
        self.put_system_item(|view| &mut view.lock_items, &key_of(DECISION, id), &bytes);
    }

    pub(crate) fn remove_decision(&mut self, id: TransactionId) {
        let item = self.take_system_item(|view| &mut view.lock_items, &key_of(DECISION, id));
        self.garbage.item(item);
    }
}
