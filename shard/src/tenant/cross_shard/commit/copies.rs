//! Limits the values that the participants copy for the coordinator.
//!
//! A command such as SINTERSTORE needs keys of several shards, so its transaction *reads remotely*: each participant
//! returns its values with its grant, and the decision carries them through the coordinator's log.
//!
//! The coordinator's own values are not copied, so the shard with the largest ones should coordinate. The member learns
//! the sizes from the grants (`tenant/large_slots.rs`). If a participant has larger values, the transaction ends with
//! [`RELOCATE`], and `Routes::commit_plan` plans it again around that shard.
//!
//! Invariant: the copies of a transaction take at most [`GATHERED_BYTES`], and those of a batch [`BATCH_BYTES`].

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_common::metrics::cross_slot::{LARGE_COPY_BYTES, common_rule};
use quorate_keyspace::CmdError;
use quorate_keyspace::colocation::advice::quoted;
use quorate_keyspace::level::{SHARED_TRANSACTIONS, SIZED_LOCKS};
use quorate_keyspace::steps::{GATHERED_BYTES, TOO_MUCH_TO_GATHER};

use super::{BATCH_BYTES, Grants, RELOCATE, Transaction, Verdict};
use crate::tenant::cross_shard::plan::Part;
use crate::tenant::large_slots::{LARGE_BYTES, least_copy_bytes};

impl Transaction<'_> {
    /// Whether this part's shard returns values with its grant.
    fn is_copied(&self, part: &Part) -> bool {
        self.reads_remotely && part.id() != self.coordinator().id()
    }

    /// Whether the copies are complete values, and not only the ends of lists.
    fn copies_whole_values(&self) -> bool {
        self.list_ends.is_none()
    }

    /// The keys whose values this part's shard has to return, sorted and without repetitions.
    pub(super) fn keys_to_copy<'p>(&self, part: &'p Part) -> Vec<&'p [u8]> {
        if !self.is_copied(part) {
            return Vec::new();
        }

        let keys: BTreeSet<&[u8]> = part.keys.iter().map(|(_db, key)| &key[..]).collect();
        Vec::from_iter(keys)
    }

    /// The size above which a participant should only report the size of its values, because this transaction would
    /// start over and discard their copy. `None`: it should copy them in any case.
    pub(super) fn largest_useful_copy(&self) -> Option<usize> {
        let coordinator_slots = self.coordinator().slots.as_ref()?;
        let is_coordinator_large = self.routes.large_slots.has_recent_size(coordinator_slots);
        if self.level < SIZED_LOCKS || !self.copies_whole_values() || is_coordinator_large {
            return None;
        }

        // The requests of a batch start over alone.
        if self.is_batch { Some(BATCH_BYTES) } else { self.may_relocate.then_some(LARGE_BYTES) }
    }

    /// Records the size of values that have exceeded [`Transaction::largest_useful_copy`].
    pub(super) fn note_uncopied_values(&self, part: &Part, stored_bytes: u64) {
        self.note_size(part, least_copy_bytes(stored_bytes));
    }

    /// Adds the size of a grant's values to `grants`, and checks it. `values` is `None` if they alone have exceeded
    /// [`GATHERED_BYTES`].
    pub(super) fn count_copy(&self, part: &Part, values: Option<&Bytes>, grants: &mut Grants) -> Verdict {
        let bytes = values.map_or(GATHERED_BYTES + 1, Bytes::len);
        let is_better_coordinator = self.note_size(part, bytes);
        if is_better_coordinator && self.may_relocate {
            return Verdict::Refuse(Bytes::from_static(RELOCATE));
        }

        let most_bytes = if self.is_batch { BATCH_BYTES } else { GATHERED_BYTES };
        grants.gathered_bytes += bytes;
        if grants.gathered_bytes > most_bytes {
            return Verdict::Refuse(self.too_much_to_gather());
        }
        Verdict::Continue
    }

    /// Records the size of a part's values. Returns whether its shard would be a better coordinator.
    fn note_size(&self, part: &Part, bytes: usize) -> bool {
        // The values of a batch belong to many requests, so their size says nothing about one slot.
        let is_size_of_slots = self.is_copied(part) && self.copies_whole_values() && !self.is_batch;
        if !is_size_of_slots || self.level < SHARED_TRANSACTIONS {
            return false;
        }

        let (Some(slots), Some(coordinator_slots)) = (&part.slots, &self.coordinator().slots) else { return false };
        self.routes.large_slots.note(slots, bytes, coordinator_slots)
    }

    /// Reports the copies of an attempt that has all its locks, if they are large enough to slow it down.
    pub(super) fn report_copies_if_large(&self, gathered_bytes: usize) {
        if gathered_bytes > LARGE_COPY_BYTES {
            self.report_large_copy();
        }
    }

    /// Reports a large copy to the operator. Returns the colocation rule that would avoid it.
    fn report_large_copy(&self) -> Option<String> {
        let keys = self.parts.iter().flat_map(|part| &part.keys).map(|(_db, key)| &key[..]);
        let rule = common_rule(keys);
        self.routes.primary().engine().report_large_copy(rule.as_deref());
        rule
    }

    /// The reply to a transaction whose values are too large to copy.
    fn too_much_to_gather(&self) -> Bytes {
        // No client gets this reply from a batch, because its requests then run alone.
        let rule = if self.is_batch { None } else { self.report_large_copy() };
        let advice = rule.map(|rule| format!(", or the colocation rule {}", quoted(&rule))).unwrap_or_default();
        CmdError::new(format!("{}{advice}", TOO_MUCH_TO_GATHER.text())).to_reply()
    }
}
