//! Keeps the events of a key in order when another shard changes a copy of it, and when the key gets another slot.

use crate::base::buckets::ALL_BUCKETS;
use crate::base::error::{CmdError, Corrupt};
use crate::base::wire::{self, Reader};
use crate::effects::{Capture, EventEntry};
use crate::state::events::queues::Receipts;
use crate::state::events::rules::Rule;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::shards::locks::ShardLock;
use crate::state::view::View;

const EVENTS_WAIT: CmdError = CmdError::fixed(
    "ERR events are on their way to an event stream (INFO eventstreams): pause the writes to their keys, and try again",
);

/// An event that a coordinator has captured for a key of this shard.
pub(in crate::keyspace) struct ForeignEvent {
    rule: Rule,
    entry: EventEntry,
}

/// Transactions that gather (`shards/gathering.rs`).
impl KeyspaceState {
    /// On the coordinator: encodes the events of the copies, for its decision. No bytes if there are none.
    pub(in crate::keyspace) fn encode_foreign_events(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (rule, capture) in self.effects.captured.iter() {
            if let Capture::OfKey { bucket, entry } = capture
                && self.layout.buckets >> bucket & 1 == 0
            {
                wire::put_u64(&mut out, *rule);
                entry.put(&mut out);
            }
        }
        out
    }

    /// On a participant, before it installs the changes: decodes the events of the keys that it has locked.
    pub(in crate::keyspace) fn decode_foreign_events(
        &self,
        lock: &ShardLock<'_>,
        encoded: &[u8],
    ) -> Result<Vec<ForeignEvent>, Corrupt> {
        let all = Reader::new("decision", encoded).rest(|reader| Ok((reader.u64()?, EventEntry::read(reader)?)))?;

        let mut events = Vec::new();
        for (id, mut entry) in all {
            let place = self.place(entry.key());
            let Some(rule) = self.event_rules().by_id(id).filter(|_| lock.covers(place.slot)) else { continue };

            // The coordinator had only an excerpt of the value that has expired.
            if lock.list_ends.is_some() && rule.has_values && entry.event() == b"expired" {
                let item = self.dbs[usize::from(rule.db)].get(place);
                entry = EventEntry::of_key(place.key, entry.event(), 0);
                entry.push_value(item, 0);
            }
            events.push(ForeignEvent { rule: rule.clone(), entry });
        }
        Ok(events)
    }

    /// Captures those events after the changes are installed, with the revisions that their keys have got here.
    pub(in crate::keyspace) fn capture_foreign_events(&mut self, events: Vec<ForeignEvent>) {
        for ForeignEvent { rule, entry } in events {
            let item = self.dbs[usize::from(rule.db)].get(self.place(entry.key()));
            let entry = entry.with_revision(item.map_or(self.revision, |item| item.revision()));
            let bucket = self.bucket_number(entry.key());
            self.effects.captured.push(rule.id, Capture::OfKey { bucket, entry });
        }
    }
}

/// Changes of the colocation rules (`shards/colocation.rs`).
impl View {
    /// Why one of several shards cannot take other rules now. The receipts of a stream could not follow it to another
    /// shard, so they must not be needed any more.
    pub(in crate::keyspace) fn refusal_for_waiting_events(&self) -> Option<CmdError> {
        self.own_queues().next().map(|_| EVENTS_WAIT)
    }

    /// On the only shard, before the rules change: takes out the receipts of each rule.
    pub(in crate::keyspace) fn take_all_receipts(&mut self) -> Vec<(Rule, Receipts)> {
        let rules = self.stored_event_rules();
        let take = |rule: &Rule| (rule.clone(), self.take_receipts(rule.id, self.bucket_number(&rule.stream)));
        rules.all().iter().map(take).collect()
    }

    /// After the change: stores them in the new bucket of each stream. The next event of a key may go to another queue,
    /// so a barrier keeps it behind those that wait.
    pub(in crate::keyspace) fn put_all_receipts(&mut self, all: Vec<(Rule, Receipts)>) {
        debug_assert!(self.layout.buckets == ALL_BUCKETS, "invariant: one shard has the old and the new bucket");

        for (rule, receipts) in all {
            self.set_receipts(rule.id, self.bucket_number(&rule.stream), &receipts);
            if self.own_queues().any(|(id, ..)| id == rule.id) {
                self.enqueue_barrier(rule.id, &EventEntry::placeholder());
            }
        }
    }
}
