//! Event streams: a *rule* appends each matching keyspace event to an ordinary stream, exactly once, and in the order
//! of its key's changes. This file has the protocol between shards; `docs/events.md` is for users.
//!
//! 1. A command *captures* its events (`state/events/capture.rs`). A rollback takes them back.
//! 2. After its unit, the shard *publishes* them (`keyspace/event_streams/publish.rs`). If it owns the stream, it
//!    appends them. Otherwise they get numbers, and wait in a *queue* for each bucket (`state/events/queues.rs`).
//! 3. The shard's leader sends a *batch* with the start of its queues to the shard of the stream. That shard keeps the
//!    *receipts*: the last number that it has got from each bucket. So it can drop repeated events.
//! 4. The leader *confirms* the receipts in its own shard, which removes those events from the queues.
//!
//! Invariant: an event leaves its queue only once the stream has it, and a batch begins at the start of each queue. So
//! any member may send any batch at any time, even from an old state, without causing a gap.
//!
//! Queues and receipts move with their buckets. FLUSHDB puts a *barrier* into all queues, so that its entry follows the
//! events of all earlier changes, and precedes those of later ones.

use bytes::Bytes;

use crate::base::buckets::Buckets;
use crate::base::error::Corrupt;
use crate::base::wire::{self, Reader};
use crate::effects::EventEntry;
use crate::state::events::queues::{Queued, numbers_of};
use crate::state::events::rules::Rule;
use crate::state::view::View;
use crate::types::stream::strings;

/// The kind of these units.
pub(crate) const EVENTS: u8 = 27;
const DELIVER: u8 = 0;
const CONFIRM: u8 = 1;

/// The first byte of the reply to a batch. No reply of a command begins with it.
const RECEIPTS: u8 = b'R';

/// A batch ends after this size.
const BATCH_BYTES: usize = 512 << 10;
/// What an event counts for in addition to its fields.
const EVENT_BYTES: usize = 16;

/// A decoded unit of the protocol.
pub(crate) enum EventStep<'a> {
    /// A batch, for the shard that owns this slot under this version of the colocation rules.
    Deliver { rule: u64, slot: u16, colocation: u64, events: &'a [u8] },
    /// The stream has the events of each of these buckets up to this number.
    Confirm { rule: u64, receipts: Vec<(u8, u64)> },
}

impl<'a> EventStep<'a> {
    pub(crate) fn read(mut reader: Reader<'a>) -> Result<Self, Corrupt> {
        let kind = reader.u8()?;
        let rule = reader.u64()?;
        match kind {
            DELIVER => {
                Ok(Self::Deliver { rule, slot: reader.u16()?, colocation: reader.u64()?, events: reader.unread() })
            }
            CONFIRM => Ok(Self::Confirm { rule, receipts: reader.rest(read_position)? }),
            _ => Err(reader.corrupt("unknown step of an event stream")),
        }
    }
}

/// Reads a bucket and a number.
fn read_position(reader: &mut Reader<'_>) -> Result<(u8, u64), Corrupt> {
    let bucket = reader.u8()?;
    if u32::from(bucket) >= Buckets::BITS {
        return Err(reader.corrupt("bucket of an event"));
    }
    Ok((bucket, reader.u64()?))
}

fn put_position(out: &mut Vec<u8>, bucket: u8, number: u64) {
    out.push(bucket);
    wire::put_u64(out, number);
}

impl EventEntry {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        wire::put_bytes(out, &self.names);
        wire::put_bytes(out, &self.values);
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Corrupt> {
        let entry = Self { names: reader.bytes()?.to_vec(), values: reader.bytes()?.to_vec() };
        if strings(&entry.names).count() != strings(&entry.values).count() {
            return Err(reader.corrupt("fields of an event"));
        }
        Ok(entry)
    }
}

/// Decodes the events of a batch.
pub(crate) fn read_events(bytes: &[u8]) -> Result<Vec<Queued>, Corrupt> {
    Reader::new("batch of events", bytes).rest(|reader| {
        let (bucket, number) = read_position(reader)?;
        Ok(Queued { bucket, number, is_barrier: reader.u8()? != 0, entry: EventEntry::read(reader)? })
    })
}

/// Encodes the reply to a batch: the last number that the stream has got from each of the batch's buckets.
pub(crate) fn encode_receipts(receipts: impl Iterator<Item = (u8, u64)>) -> Vec<u8> {
    let mut out = vec![RECEIPTS];
    receipts.for_each(|(bucket, number)| put_position(&mut out, bucket, number));
    out
}

/// Events on their way to their stream.
#[non_exhaustive]
pub struct Batch {
    /// The slot of the stream.
    pub slot: u16,
    /// The unit for the shard that owns this slot.
    pub unit: Bytes,
    rule: u64,
    /// The number of the first event of each bucket.
    first: Vec<(u8, u64)>,
}

impl Batch {
    /// The unit for the shard of the queues, after this reply to the batch. `None` if no event can leave them.
    pub fn confirmation(&self, reply: &[u8]) -> Option<Bytes> {
        let encoded = reply.strip_prefix(&[RECEIPTS])?;
        let receipts = Reader::new("receipts", encoded).rest(read_position).ok()?;
        let has_received =
            |(bucket, first): &(u8, u64)| receipts.iter().any(|(of, last)| of == bucket && last >= first);

        self.first.iter().any(has_received).then(|| {
            let mut out = vec![EVENTS, CONFIRM];
            wire::put_u64(&mut out, self.rule);
            out.extend_from_slice(encoded);
            out.into()
        })
    }
}

/// The state of a rule, for INFO and the metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RuleStatus {
    /// Its database.
    pub db: u16,
    /// The key of its stream.
    pub stream: Vec<u8>,
    /// The events on their way to the stream.
    pub waiting: u64,
    /// The events that were dropped before all consumer groups had acknowledged them.
    pub dropped: u64,
}

impl View {
    /// The start of a rule's queues in some buckets. Each queue gets an equal share of the batch, and at least one
    /// event, beginning with the bucket `first_bucket`. A share ends at a barrier, which may have to wait for others.
    pub(crate) fn next_events(&self, rule: u64, buckets: Buckets, first_bucket: u8) -> Vec<Queued> {
        let mut filled = Vec::from_iter(numbers_of(buckets).filter(|bucket| self.queue_bytes(rule, *bucket) > 0));
        let earlier = filled.partition_point(|bucket| *bucket < first_bucket);
        filled.rotate_left(earlier);

        let share = BATCH_BYTES / filled.len().max(1);
        let mut events = Vec::new();
        let mut bytes = 0;
        for bucket in filled {
            let end = bytes + share;
            for event in self.queued(rule, bucket) {
                bytes += event.entry.bytes() + EVENT_BYTES;
                let is_last = event.is_barrier || bytes >= end;
                events.push(event);
                if is_last {
                    break;
                }
            }
            if bytes >= BATCH_BYTES {
                break;
            }
        }
        events
    }

    /// Whether the tenant has a rule. [`Keyspace::has_event_rules`](crate::Keyspace::has_event_rules) is faster.
    #[doc(hidden)]
    pub fn has_event_streams(&self) -> bool {
        !self.stored_event_rules().is_empty()
    }

    /// The ids of the rules with events that wait in this shard, in ascending order.
    #[doc(hidden)]
    pub fn rules_with_waiting_events(&self) -> Vec<u64> {
        let mut rules = Vec::from_iter(self.own_queues().map(|(rule, ..)| rule));
        rules.sort_unstable();
        rules.dedup();
        rules
    }

    /// The next batch of a rule, if it has events that wait. Count the rounds, so that the buckets take turns.
    #[doc(hidden)]
    pub fn event_batch(&self, rule: u64, round: u64) -> Option<Batch> {
        let slot = self.slot_of(&self.stored_event_rules().by_id(rule)?.stream);
        let first_bucket = (round % u64::from(Buckets::BITS)) as u8;
        let events = self.next_events(rule, self.layout.buckets, first_bucket);

        let mut unit = vec![EVENTS, DELIVER];
        for field in [rule, slot.into(), self.colocation.version()] {
            wire::put_u64(&mut unit, field);
        }
        for event in &events {
            put_position(&mut unit, event.bucket, event.number);
            unit.push(event.is_barrier.into());
            event.entry.put(&mut unit);
        }

        let of_buckets = events.chunk_by(|one, next| one.bucket == next.bucket);
        let first = Vec::from_iter(of_buckets.map(|events| (events[0].bucket, events[0].number)));
        (!first.is_empty()).then(|| Batch { slot, unit: unit.into(), rule, first })
    }

    /// The state of each rule. With the [totals](View::add_totals) of the other shards, it is that of the tenant.
    #[doc(hidden)]
    pub fn event_streams(&self) -> Vec<RuleStatus> {
        let all_counts = self.event_counts();
        let status = |rule: &Rule| {
            let counts = all_counts.iter().find(|counts| counts.rule == rule.id).copied().unwrap_or_default();
            RuleStatus { db: rule.db, stream: rule.stream.clone(), waiting: counts.waiting, dropped: counts.dropped }
        };
        self.stored_event_rules().all().iter().map(status).collect()
    }
}
