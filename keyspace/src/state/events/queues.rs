//! The hidden database of event streams: events that wait, and what a stream has received.
//!
//! Each item is in the first slot of a bucket, and moves with that bucket. Its key is its [`Kind`] and the id of its
//! rule. The source of a move keeps the items of the released buckets unchanged, until it drops their keys.

use std::sync::Arc;

use crate::base::buckets::{ALL_BUCKETS, BUCKET_SLOTS, Buckets};
use crate::base::mutant;
use crate::effects::EventEntry;
use crate::item::{Head, Item, NEVER};
use crate::state::db::{Database, Expiries, Place, Slots};
use crate::state::events::rules::{EventCounts, Rule};
use crate::state::keys::Key;
use crate::state::view::View;
use crate::trie::Keyed;
use crate::types::stream::{Id, Stream};
use crate::types::value::Variant;

const BUCKETS: usize = Buckets::BITS as usize;

/// The kinds of items.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Kind {
    /// A stream with the events of the bucket's keys that wait. It is never empty.
    Queue = b'q',
    /// In the bucket of the rule's stream: its [`Receipts`].
    Receipts = b'r',
    /// The number of events that were dropped in this bucket before a consumer had acknowledged them.
    Dropped = b'd',
}

fn key_of(kind: Kind, rule: u64) -> [u8; 9] {
    let mut key = [kind as u8; 9];
    key[1..].copy_from_slice(&rule.to_be_bytes());
    key
}

fn rule_of(item: &Item) -> Option<u64> {
    Some(u64::from_be_bytes(item.key().get(1..)?.try_into().ok()?))
}

/// The numbers of some buckets, in ascending order.
pub(crate) fn numbers_of(buckets: Buckets) -> impl Iterator<Item = u8> + Clone {
    (0..BUCKETS as u8).filter(move |bucket| buckets >> bucket & 1 == 1)
}

/// An event in a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Queued {
    pub(crate) bucket: u8,
    /// A revision of its own. So the numbers of a bucket rise, whichever shard owns it.
    pub(crate) number: u64,
    /// A *barrier* is in the queues of all buckets. No event after it may reach the stream before any event before it.
    pub(crate) is_barrier: bool,
    pub(crate) entry: EventEntry,
}

/// What a stream has received from the queues.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Receipts {
    /// The buckets that have reached the next barrier.
    pub(crate) at_barrier: Buckets,
    /// The number of the last event of each bucket.
    pub(crate) last: [u64; BUCKETS],
}

impl Receipts {
    const NONE: Self = Self { at_barrier: 0, last: [0; BUCKETS] };

    fn decode(bytes: &[u8]) -> Self {
        let Some((at_barrier, numbers)) = bytes.split_first_chunk() else { return Self::NONE };
        let mut receipts = Self { at_barrier: Buckets::from_le_bytes(*at_barrier), ..Self::NONE };
        for (last, number) in receipts.last.iter_mut().zip(numbers.as_chunks().0) {
            *last = u64::from_le_bytes(*number);
        }
        receipts
    }

    fn encode(&self) -> Vec<u8> {
        self.at_barrier.to_le_bytes().into_iter().chain(self.last.iter().flat_map(|last| last.to_le_bytes())).collect()
    }

    /// Takes the next event of its bucket. Returns its entry if the stream must get that now.
    pub(crate) fn accept(&mut self, event: Queued) -> Option<EventEntry> {
        let bucket: Buckets = 1 << event.bucket;
        let last = &mut self.last[usize::from(event.bucket)];
        let is_repeated = event.number <= *last && !mutant!(RepeatedBatchAccepted);
        if is_repeated || self.at_barrier & bucket != 0 {
            return None;
        }
        *last = event.number;

        if event.is_barrier {
            self.at_barrier |= bucket;
            if self.at_barrier != ALL_BUCKETS {
                return None;
            }
            self.at_barrier = 0;
        }
        (!event.entry.is_placeholder()).then_some(event.entry)
    }
}

/// Reading.
impl View {
    fn place_of_event_item<'k>(&self, bucket: u8, key: &'k [u8]) -> Place<'k> {
        Place { key, slot: u16::from(bucket) * BUCKET_SLOTS, hash: self.hasher.hash(key) }
    }

    fn event_item(&self, kind: Kind, rule: u64, bucket: u8) -> Option<&Item> {
        if self.events.len() == 0 {
            return None;
        }
        self.events.get(self.place_of_event_item(bucket, &key_of(kind, rule)))
    }

    /// The items in some buckets, each with its bucket.
    fn event_items(&self, buckets: Buckets) -> impl Iterator<Item = (u8, &Item)> {
        numbers_of(self.events.filled_buckets() & buckets).flat_map(|bucket| {
            let slot = self.events.slot(u16::from(bucket) * BUCKET_SLOTS);
            let items = slot.into_iter().flat_map(|slot| slot.iter()).filter_map(|(_, key)| Key::resident(key));
            items.map(move |item| (bucket, item))
        })
    }

    /// The queues in some buckets, each with its rule and its bucket.
    fn queues(&self, buckets: Buckets) -> impl Iterator<Item = (u64, u8, &Stream)> {
        self.event_items(buckets)
            .filter_map(|(bucket, item)| Some((rule_of(item)?, bucket, Stream::from_ref(item.value())?)))
    }

    /// The queues in the buckets that this shard owns.
    pub(crate) fn own_queues(&self) -> impl Iterator<Item = (u64, u8, &Stream)> {
        self.queues(self.layout.buckets)
    }

    /// The buckets whose items this shard has: its own, and those that the target of a move may still adopt.
    fn own_and_released_buckets(&self) -> Buckets {
        self.layout.buckets | self.layout.released().map_or(0, |outgoing| outgoing.buckets)
    }

    /// The items of some buckets, for their next owner.
    pub(crate) fn events_in(&self, buckets: Buckets) -> Slots {
        self.events.clone().take_buckets(buckets, self.revision)
    }

    /// The size of a queue; 0 if no event waits in it.
    pub(crate) fn queue_bytes(&self, rule: u64, bucket: u8) -> u64 {
        self.event_item(Kind::Queue, rule, bucket).map_or(0, Item::stored_bytes)
    }

    /// The events in a queue, the oldest first.
    pub(crate) fn queued(&self, rule: u64, bucket: u8) -> impl Iterator<Item = Queued> {
        let queue = self.event_item(Kind::Queue, rule, bucket).and_then(|item| Stream::from_ref(item.value()));
        queue.into_iter().flat_map(|queue| queue.entries_at(0..queue.len())).map(move |record| Queued {
            bucket,
            number: record.key.id.ms,
            is_barrier: record.key.id.seq == 1,
            entry: EventEntry { names: record.names.to_vec(), values: record.values.to_vec() },
        })
    }

    pub(crate) fn receipts(&self, rule: u64, bucket: u8) -> Receipts {
        let value = self.event_item(Kind::Receipts, rule, bucket).and_then(Item::as_str);
        value.map_or(Receipts::NONE, |value| Receipts::decode(&value.whole()))
    }

    fn dropped_events(&self, rule: u64, bucket: u8) -> u64 {
        let value = self.event_item(Kind::Dropped, rule, bucket).and_then(Item::as_str);
        value.and_then(|value| value.whole()[..].try_into().ok()).map_or(0, u64::from_le_bytes)
    }

    /// The figures of each rule.
    pub(crate) fn event_counts(&self) -> Arc<[EventCounts]> {
        if let Some(counts) = &self.outlined_events {
            return counts.clone();
        }

        let buckets = numbers_of(self.events.filled_buckets() & self.layout.buckets);
        let count = |rule: &Rule| {
            let queues = self.own_queues().filter(|(id, ..)| *id == rule.id);
            EventCounts {
                rule: rule.id,
                waiting: queues.map(|(.., queue)| queue.len() as u64).sum(),
                dropped: buckets.clone().map(|bucket| self.dropped_events(rule.id, bucket)).sum(),
            }
        };
        self.stored_event_rules().all().iter().map(count).collect()
    }

    /// Adds the figures of another shard, for statistics.
    pub(crate) fn add_event_counts(&mut self, other: &Self) {
        let others = other.event_counts();
        let with_other = |own: &EventCounts| {
            let other = others.iter().find(|other| other.rule == own.rule).copied().unwrap_or_default();
            EventCounts { rule: own.rule, waiting: own.waiting + other.waiting, dropped: own.dropped + other.dropped }
        };
        self.outlined_events = Some(self.event_counts().iter().map(with_other).collect());
    }
}

/// Writing. No rollback undoes these changes, so they must not happen within a command.
impl View {
    /// Changes an item at a new revision. `edit` returns the item that takes its place, as in [`Database::upsert`].
    fn upsert_event_item(
        &mut self,
        key: &[u8],
        bucket: u8,
        edit: impl FnOnce(Option<&mut Item>, Head) -> Option<Item>,
    ) {
        self.revision += 1;
        let head = Head::new(key, self.revision, NEVER, 0, self.now_ms);
        let place = self.place_of_event_item(bucket, key);
        Database::plain(&mut self.events, &mut Expiries::default())
            .upsert(place, self.revision, |found| edit(found, head));
    }

    fn remove_event_item(&mut self, key: &[u8], bucket: u8) -> Option<Item> {
        self.revision += 1;
        let place = self.place_of_event_item(bucket, key);
        Database::plain(&mut self.events, &mut Expiries::default()).remove(place, self.revision)
    }

    fn put_event_string(&mut self, kind: Kind, rule: u64, bucket: u8, value: &[u8]) {
        let key = key_of(kind, rule);
        self.upsert_event_item(&key, bucket, |_, head| Some(Item::string(head, &key, value)));
    }

    /// Changes a queue, and creates it if it is missing. `edit` gets the new revision.
    fn edit_queue(&mut self, rule: u64, bucket: u8, edit: impl FnOnce(&mut Stream, u64)) {
        let key = key_of(Kind::Queue, rule);
        let now_ms = self.now_ms;
        self.upsert_event_item(&key, bucket, |found, head| {
            let Some(item) = found else {
                let mut queue = Stream::default();
                edit(&mut queue, head.revision);
                return Some(Item::object(head, &key, queue.into()));
            };
            item.edit(head.revision, now_ms, |value| {
                edit(Stream::from_mut(value).expect("invariant: a queue is a stream"), head.revision);
            });
            None
        });
    }

    /// Adds an event of a key to the queue of its bucket.
    pub(crate) fn enqueue(&mut self, rule: u64, bucket: u8, entry: &EventEntry) {
        self.edit_queue(rule, bucket, |queue, number| {
            queue.add(Id { ms: number, seq: 0 }, &entry.names, &entry.values)
        });
    }

    /// Adds a barrier to the queues of all buckets that this shard owns. All other shards must do the same.
    pub(crate) fn enqueue_barrier(&mut self, rule: u64, entry: &EventEntry) {
        for bucket in numbers_of(self.layout.buckets) {
            self.edit_queue(rule, bucket, |queue, number| {
                queue.add(Id { ms: number, seq: 1 }, &entry.names, &entry.values);
            });
        }
    }

    /// Removes the events of a queue up to this number.
    pub(crate) fn dequeue(&mut self, rule: u64, bucket: u8, last: u64) {
        let queue = self.event_item(Kind::Queue, rule, bucket).and_then(|item| Stream::from_ref(item.value()));
        let Some(queue) = queue else { return };

        let count = queue.entries(Id::MIN, Id { ms: last, seq: u64::MAX }).len();
        if count == queue.len() {
            self.remove_event_item(&key_of(Kind::Queue, rule), bucket);
        } else if count > 0 {
            self.edit_queue(rule, bucket, |queue, _| drop(queue.remove_entries(0..count)));
        }
    }

    pub(crate) fn set_receipts(&mut self, rule: u64, bucket: u8, receipts: &Receipts) {
        self.put_event_string(Kind::Receipts, rule, bucket, &receipts.encode());
    }

    /// Removes the receipts of a rule from a bucket, and returns them.
    pub(crate) fn take_receipts(&mut self, rule: u64, bucket: u8) -> Receipts {
        let receipts = self.receipts(rule, bucket);
        self.remove_event_item(&key_of(Kind::Receipts, rule), bucket);
        receipts
    }

    pub(crate) fn count_dropped_events(&mut self, rule: u64, bucket: u8, count: u64) {
        let sum = self.dropped_events(rule, bucket) + count;
        self.put_event_string(Kind::Dropped, rule, bucket, &sum.to_le_bytes());
    }

    /// Removes the items of the rules that are gone, and returns them.
    pub(crate) fn take_event_items_without_rule(&mut self) -> Vec<Item> {
        let rules = self.stored_event_rules();
        let lacks_rule = |(_, item): &(u8, &Item)| rule_of(item).and_then(|id| rules.by_id(id)).is_none();
        let orphans = self.event_items(self.layout.buckets).filter(lacks_rule);
        let orphans: Vec<(u8, Vec<u8>)> = orphans.map(|(bucket, item)| (bucket, item.key().to_vec())).collect();
        orphans.iter().filter_map(|(bucket, key)| self.remove_event_item(key, *bucket)).collect()
    }

    /// Removes all events that wait, for a restore that replays the change log. That has the entries of the streams.
    #[doc(hidden)]
    #[must_use]
    pub fn without_waiting_events(mut self) -> Self {
        for (rule, bucket) in Vec::from_iter(self.own_queues().map(|(rule, bucket, _)| (rule, bucket))) {
            self.dequeue(rule, bucket, u64::MAX);
        }
        self
    }

    /// Tells the consumers of each stream that the history has ended in a restore or a recovery.
    ///
    /// The shards may have stopped at different moments. A barrier that some of them have lost would stop its stream
    /// for good, so this removes all barriers. For the same reason, the announcement is a barrier only in the state of
    /// a whole tenant. Otherwise its revision tells the earlier events from the later ones.
    pub(crate) fn announce_lost_history(&mut self) {
        let announcement = EventEntry::of_database("restored", self.revision);
        let is_whole_tenant = !self.layout.is_sharded() && self.layout.outgoing.is_none();

        let buckets = self.own_and_released_buckets();
        for (rule, bucket) in Vec::from_iter(self.queues(buckets).map(|(rule, bucket, _)| (rule, bucket))) {
            self.remove_barriers(rule, bucket);
        }

        for rule in self.stored_event_rules().all() {
            let bucket = self.bucket_number(&rule.stream);
            if buckets >> bucket & 1 == 0 {
                continue;
            }

            self.set_receipts(rule.id, bucket, &Receipts { at_barrier: 0, ..self.receipts(rule.id, bucket) });
            if is_whole_tenant {
                self.enqueue_barrier(rule.id, &announcement);
            } else {
                self.enqueue(rule.id, bucket, &announcement);
            }
        }
    }

    fn remove_barriers(&mut self, rule: u64, bucket: u8) {
        let (barriers, others): (Vec<_>, Vec<_>) = self.queued(rule, bucket).partition(|event| event.is_barrier);
        if others.is_empty() {
            self.dequeue(rule, bucket, u64::MAX);
        } else if !barriers.is_empty() {
            self.edit_queue(rule, bucket, |queue, _| {
                barriers.iter().for_each(|barrier| _ = queue.delete(Id { ms: barrier.number, seq: 1 }));
            });
        }
    }
}
