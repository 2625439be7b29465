//! Appends events to a stream that this shard owns, and keeps the stream within its limits.

use crate::base::buckets::{ALL_BUCKETS, Buckets};
use crate::cx::WriteCx;
use crate::effects::EventEntry;
use crate::state::events::queues::{Receipts, numbers_of};
use crate::state::events::rules::Rule;
use crate::state::keyspace_state::KeyspaceState;
use crate::types::stream::commands::events::{append, can_append, trim};

/// The entries that a stream gets in the running unit.
pub(super) struct Inbox<'r> {
    rule: &'r Rule,
    /// The bucket of the stream.
    bucket: u8,
    pub(super) receipts: Receipts,
    pub(super) entries: Vec<EventEntry>,
    /// The size to which the stream is trimmed.
    pub(super) max_bytes: u64,
}

impl KeyspaceState {
    /// `None` if another shard owns the stream, a transaction has locked it, or its key cannot take entries.
    pub(super) fn open_inbox<'r>(&mut self, rule: &'r Rule) -> Option<Inbox<'r>> {
        if self.obstacle_at(self.slot_of(&rule.stream)).is_some() {
            return None;
        }

        self.prepare_key(rule.db, &rule.stream);
        if !can_append(&WriteCx::new(self, self.now_ms, rule.db), &rule.stream) {
            return None;
        }

        let bucket = self.bucket_number(&rule.stream);
        let receipts = self.receipts(rule.id, bucket);
        Some(Inbox { rule, bucket, receipts, entries: Vec::new(), max_bytes: self.max_event_bytes(rule) })
    }

    /// The most that the stream of a rule may store. Together, the streams get half of the tenant's quota.
    /// With all of it, writes would fail before an absent consumer had made its stream drop anything.
    pub(super) fn max_event_bytes(&self, rule: &Rule) -> u64 {
        let rules = self.event_rules().all().len() as u64;
        self.room.ceiling.map_or(u64::MAX, |ceiling| ceiling.quota / 2 / rules).min(rule.max_bytes)
    }

    /// The most that a stream may store while the shard evicts keys. Together, the streams then get as much as the
    /// tenant's other keys. Otherwise eviction would only turn keys into events, until none was left.
    pub(super) fn max_event_bytes_in_eviction(&self) -> u64 {
        let rules = self.event_rules().all();
        let stream_of = |rule: &Rule| self.dbs.get(usize::from(rule.db))?.get(self.place(&rule.stream));
        let stream_bytes: u64 = rules.iter().filter_map(stream_of).map(|stream| stream.stored_bytes()).sum();
        let other_bytes = self.key_bytes().saturating_sub(stream_bytes + self.events.stored_bytes());

        // The buckets of other shards are taken to be as large as those of this one.
        let own_buckets = u64::from(self.layout.buckets.count_ones().max(1));
        other_bytes / own_buckets * u64::from(ALL_BUCKETS.count_ones()) / rules.len() as u64
    }

    /// Whether an event of this bucket can go to the stream without overtaking an earlier one.
    pub(super) fn is_next_in(&self, inbox: &Inbox<'_>, bucket: u8) -> bool {
        inbox.receipts.at_barrier >> bucket & 1 == 0 && self.queue_bytes(inbox.rule.id, bucket) == 0
    }

    /// Moves the start of this shard's own queues in these buckets to the inbox.
    pub(super) fn drain_queues(&mut self, inbox: &mut Inbox<'_>, buckets: Buckets) {
        let rule = inbox.rule.id;
        let open_buckets = buckets & !inbox.receipts.at_barrier;
        for event in self.next_events(rule, open_buckets, 0) {
            inbox.entries.extend(inbox.receipts.accept(event));
        }
        for bucket in numbers_of(open_buckets) {
            self.dequeue(rule, bucket, inbox.receipts.last[usize::from(bucket)]);
        }
    }

    /// Appends the entries of the inbox, and trims the stream.
    pub(super) fn close_inbox(&mut self, inbox: Inbox<'_>) {
        const IS_STREAM: &str = "invariant: the key of an open inbox holds a stream or nothing";
        let Inbox { rule, bucket, receipts, entries, max_bytes } = inbox;

        let cx = &mut WriteCx::new(self, self.now_ms, rule.db);
        if !entries.is_empty() {
            append(cx, &rule.stream, &entries).expect(IS_STREAM);
        }
        let dropped = trim(cx, &rule.stream, rule.max_len, max_bytes).expect(IS_STREAM);

        // No command runs that these would belong to. The stream of a rule stays within its site.
        self.effects.recorder.take_replaced();
        self.touches.keys.clear();

        if dropped > 0 {
            self.count_dropped_events(rule.id, bucket, dropped);
        }
        if receipts != self.receipts(rule.id, bucket) {
            self.set_receipts(rule.id, bucket, &receipts);
        }
    }
}
