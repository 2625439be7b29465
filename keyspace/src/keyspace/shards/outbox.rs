//! One shard's part in the change log of a tenant with several: it orders its changes, and takes the steps of the
//! [record transfer](crate::record_transfer).
//!
//! 1. While an entry is applied, the *recorder* of its effects collects the commands that change keys. This file cuts
//!    them into *records*, and gives each the revision by which it sorts among those of all shards.
//! 2. Before a step, and after the entry, the records move to the shard's *outbox*, which is replicated state.
//! 3. `Collect` returns them to a member, with a *watermark*. `Append` adds those of all shards to the change log of
//!    the primary shard. They are then *relayed*, and the next `Collect` deletes them.
//!
//! Invariant: no later record of a shard is at or below a watermark that it has reported.
//!
//! A *series* is a change log without gaps. A change that no record can hold ends it, and its readers start again.

use crate::base::buckets::Buckets;
use crate::base::error::Corrupt;
use crate::base::mutant;
use crate::base::reply::ReplyBuf;
use crate::base::settings::Setting;
use crate::base::wire::Reader;
use crate::effects::Order;
use crate::keyspace::shards::parts::is_freeze;
use crate::record_transfer::{self, Append, CLOCK_START, Collected, LARGEST_CHANGE};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::shards::locks::{ShardLock, TransactionId};
use crate::state::shards::outbox::{Outbox, Record};
use crate::state::view::View;
use crate::trie::Keyed;

/// Further units begin another record after this size.
const RECORD_BYTES: usize = 64 << 10;
/// An outbox may hold this much, and [`BUCKET_BYTES`] more for each bucket.
const OUTBOX_BYTES: u64 = 64 << 20;
const BUCKET_BYTES: u64 = 2 << 20;
/// The time raises a revision at most to this value, which leaves room for all later changes.
const HIGHEST_TIME_REVISION: u64 = u64::MAX >> 2;
/// The transaction of a record that is no part of one.
const NO_TRANSACTION: TransactionId = 0;
/// No freeze is larger. Larger locks have commands, which are not worth a copy.
const FREEZE_BYTES: usize = 128;

impl View {
    /// Whether a transaction has a lock here for which `condition` holds. Copies and decodes the lock.
    pub(super) fn has_lock_where(&self, id: TransactionId, condition: impl FnOnce(&ShardLock<'_>) -> bool) -> bool {
        let Some(stored_lock) = self.lock_of(id) else { return false };
        ShardLock::read(&mut Reader::new("lock", &stored_lock)).is_ok_and(|lock| condition(&lock))
    }

    /// Whether this transaction only keeps the whole shard as it is, for a backup.
    pub(crate) fn is_frozen_by(&self, id: TransactionId) -> bool {
        if self.locks.whole != Some(id) {
            return false;
        }

        let stored_lock = self.item_of_lock(id).and_then(|item| item.as_str());
        let is_small = stored_lock.is_some_and(|lock| lock.len() <= FREEZE_BYTES);
        is_small && self.has_lock_where(id, is_freeze)
    }
}

impl KeyspaceState {
    /// Places the next unit after its `floor`, the highest revision that its member has seen in any shard. Call this
    /// before a unit that has a floor, and before each unit while the shard has an outbox.
    #[inline(never)]
    pub(in crate::keyspace) fn order_unit(&mut self, floor: u64, is_step: bool, entry_bytes: usize) {
        // A step may read the outbox, which must then have the records of the entry's earlier units.
        if is_step {
            self.store_records();
        }

        let floor = if mutant!(FloorIgnored) || !self.is_created() { 0 } else { floor };
        self.revision = self.revision.max(floor);

        let open_record = self.effects.recorder.open_record();
        let may_share_record = open_record.is_some_and(|(order, bytes)| order.revision > floor && bytes < RECORD_BYTES);
        if may_share_record {
            return;
        }

        if entry_bytes >= RECORD_BYTES && self.has_outbox() {
            self.raise_to_own_revision();
        }
        self.begin_record();
    }

    /// Raises the revision to one that no other shard chooses in this way: its remainder is the shard's first bucket.
    /// All records of one revision must fit into one `Append`, so large ones must not share a revision.
    fn raise_to_own_revision(&mut self) {
        self.raise_to_time();
        let first_bucket = u64::from(self.layout.buckets.trailing_zeros());
        self.revision = self.revision.next_multiple_of(Buckets::BITS.into()) + first_bucket;
    }

    /// Raises the revision to the time in microseconds, so that the records of all shards sort about by their time.
    fn raise_to_time(&mut self) {
        let now_us = self.now_ms.saturating_mul(1000);
        self.revision = self.revision.max(now_us.clamp(CLOCK_START, HIGHEST_TIME_REVISION));
    }

    /// Begins a record for the next commands. It sorts after every revision that the shard has shown so far.
    pub(in crate::keyspace) fn begin_record(&mut self) {
        if self.outbox.is_some() {
            self.raise_to_time();
            self.begin_record_at(self.revision + 1, NO_TRANSACTION);
        }
    }

    /// Begins a record that sorts at this revision. The parts of one transaction do so in all shards.
    pub(super) fn begin_record_at(&mut self, revision: u64, transaction: TransactionId) {
        if self.outbox.is_some() {
            self.effects.recorder.cut(Some(Order { revision, transaction }));
        }
    }

    /// Begins a record for commands that put a popped element back into this slot. They run even under a lock, and must
    /// then sort before the lock's transaction.
    pub(in crate::keyspace) fn begin_record_in(&mut self, slot: u16) {
        self.begin_record();
        if self.outbox.is_none() || !self.locks.cover(slot) {
            return;
        }

        if let Some(holder) = self.holder_of(slot)
            && let Some(revision) = self.earliest_commit(holder)
        {
            self.begin_record_at(revision, NO_TRANSACTION);
        }
    }

    /// The transaction that has locked a slot. A lock on the slot itself commits before one on the whole shard.
    fn holder_of(&self, slot: u16) -> Option<TransactionId> {
        let names_slot = |lock: &ShardLock<'_>| lock.slots.is_some() && lock.covers(slot);
        let mut holders = self.lock_holders().map(|(id, _)| id);
        holders.find(|id| self.has_lock_where(*id, names_slot)).or(self.locks.whole)
    }

    /// The lowest revision that the record of a transaction with a lock can get. `None` for a freeze, which has no
    /// record.
    fn earliest_commit(&self, id: TransactionId) -> Option<u64> {
        self.item_of_lock(id).filter(|_| !self.is_frozen_by(id)).map(|item| item.revision())
    }

    /// Whether the outbox has got a record since a lock was taken.
    pub(super) fn has_recorded_under(&self, id: TransactionId) -> bool {
        let Some(outbox) = self.outbox else { return false };
        self.item_of_lock(id).is_some_and(|lock| outbox.last > lock.revision())
    }

    /// Call this when a lock has ended.
    pub(super) fn end_record_of_lock(&mut self) {
        // A lock that waits for the whole shard commits after the transaction that has ended. Storing it again raises
        // its revision, and so its earliest commit.
        if self.outbox.is_some()
            && let Some(waiting) = self.locks.whole
            && let Some(item) = self.item_of_lock(waiting).cloned()
            && let Some(lock) = item.as_str()
        {
            self.put_system_item(|view| &mut view.lock_items, item.key(), &lock.whole());
        }

        self.begin_record();
    }

    /// Moves the records of the entry to the outbox. Never call this within a unit, which may be rolled back.
    pub(in crate::keyspace) fn store_records(&mut self) {
        let mut recorder = std::mem::take(&mut self.effects.recorder);
        let time_ms = self.now_ms;
        let buckets = self.layout.buckets.count_ones() as u8;

        // An outbox holds at most twice what an entry may record.
        let max_bytes = (OUTBOX_BYTES + BUCKET_BYTES * u64::from(buckets)).min(2 * recorder.limit() as u64);

        recorder.take_records(|order, commands| {
            let Some(outbox) = &mut self.view.outbox else { return };
            match commands {
                Some(commands) if outbox.bytes <= max_bytes && commands.len() <= LARGEST_CHANGE => {
                    self.add_to_outbox(&Record { order, time_ms, buckets, commands });
                }
                // The record is incomplete or does not fit. That ends the series, so the earlier ones are useless too.
                _ => {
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

        // A tenant's only shard writes the change log directly. After a merge, `append_records` closes its outbox.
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
        if let Some(outbox) = &mut self.view.outbox
            && let Some((order, _)) = self.effects.recorder.open_record()
        {
            // The series ends when the transfer reaches this revision.
            outbox.lose(order.revision);
        } else {
            self.change_position.id = 0;
        }
    }

    /// Deletes the records up to the revision `relayed`, and returns about `max_bytes` of the next ones.
    pub(super) fn collect_records(&mut self, relayed: u64, max_bytes: u64, out: &mut ReplyBuf) {
        if let Some(outbox) = &mut self.view.outbox {
            outbox.relayed = outbox.relayed.max(relayed);
        }
        self.trim_outbox(relayed);

        // Only the replica that replies has to copy records.
        if out.is_muted() {
            return;
        }
        let watermark = self.watermark();
        let (records, complete) = self.outbox_records(watermark, max_bytes as usize);
        Collected { outbox: self.outbox, layout: self.layout, watermark, complete, records: records.into() }.put(out);
    }

    /// The highest revision that no later record can have. A transaction with a lock may yet commit below the shard's
    /// present revision.
    fn watermark(&self) -> u64 {
        let holders = self.lock_holders().filter(|_| !mutant!(WatermarkIgnoresLocks));
        match holders.filter_map(|(id, _)| self.earliest_commit(id)).min() {
            Some(earliest_commit) => earliest_commit - 1,
            None => self.revision,
        }
    }

    /// On the primary shard: continues the change log. The reply is the revision up to which the log has all records.
    pub(super) fn append_records(&mut self, append: &Append<'_>, out: &mut ReplyBuf) -> Result<(), Corrupt> {
        // Any member may run a round at any time, so another one may have appended these records already.
        let continues_log =
            self.outbox.is_some_and(|outbox| outbox.relayed == append.after || mutant!(AppendUnchecked));
        if !continues_log {
            out.int(self.relayed().cast_signed());
            return Ok(());
        }

        self.add_to_log(append);
        if self.is_last_append(append) {
            self.move_outbox_to_log(append.until)?;
        }
        out.int(append.until.cast_signed());
        Ok(())
    }

    /// Whether the shard can write the change log directly from now on. It must be the tenant's only one again, and the
    /// log must have all records of the others.
    fn is_last_append(&self, append: &Append<'_>) -> bool {
        let has_all_of_others = append.last_move == Some(self.layout.moves);
        let has_all_later_records = self.outbox.is_some_and(|outbox| outbox.dropped <= append.until);
        has_all_of_others && has_all_later_records && self.locks.is_empty()
    }

    /// Adds the shard's own records to the change log, which ends at the revision `relayed`, and closes the outbox.
    fn move_outbox_to_log(&mut self, relayed: u64) -> Result<(), Corrupt> {
        let (encoded, until) = self.outbox_records(u64::MAX, usize::MAX);
        let records = Reader::new("outbox", &encoded).rest(Record::read)?;
        for append in &record_transfer::merge(&records, relayed, until) {
            self.add_to_log(append);
        }

        self.close_outbox();
        Ok(())
    }

    fn add_to_log(&mut self, append: &Append<'_>) {
        // The revision rises, so that a member can wait until its replica has applied this step.
        self.revision += 1;

        let now = self.time();
        if let Some(outbox) = &mut self.view.outbox {
            debug_assert!(
                outbox.relayed == append.after,
                "invariant: relayed records continue the change log (after {}, but it ends at {})",
                append.after,
                outbox.relayed
            );
            outbox.relayed = append.until;
            // A time that lies ahead of this shard's is one of an earlier era.
            let last_ms = if now.era > 0 { outbox.time_ms.min(now.ms) } else { outbox.time_ms };
            outbox.time_ms = last_ms.max(append.time_ms);
        }

        match &append.commands {
            Some(commands) => self.effects.recorder.add_relayed(commands),
            // Some shard has lost records, so the series ends.
            None => self.change_position.id = 0,
        }
        self.trim_outbox(append.until);
    }
}
