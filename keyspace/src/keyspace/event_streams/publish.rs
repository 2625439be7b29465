//! Passes the captured events of a unit to their streams or to the queues, and runs the steps that empty the queues.

use std::mem::take;

use crate::base::buckets::{Buckets, Obstacle};
use crate::base::error::Corrupt;
use crate::base::reply::ReplyBuf;
use crate::effects::{Capture, EventEntry};
use crate::event_streams::{EventStep, encode_receipts, read_events};
use crate::state::events::queues::numbers_of;
use crate::state::events::rules::Rule;
use crate::state::keyspace_state::KeyspaceState;

impl KeyspaceState {
    /// Call this after each unit, when nothing can be rolled back any more.
    #[inline]
    pub(in crate::keyspace) fn publish_events(&mut self) -> Result<(), Corrupt> {
        if self.effects.captured.is_empty() { Ok(()) } else { self.publish_captured() }
    }

    #[inline(never)]
    fn publish_captured(&mut self) -> Result<(), Corrupt> {
        debug_assert!(self.rollback.is_none(), "invariant: only the events of final changes are published");

        // New entries serve waiting calls, whose changes are captured in turn. This ends, because each call is served
        // once.
        while !self.effects.captured.is_empty() {
            self.entry_budget.used += take(&mut self.effects.captured.unpaid_bytes);
            let rules = self.event_rules().clone();

            let mut captures = self.effects.captured.take_by_rule().into_iter().peekable();
            while let Some(&(id, _)) = captures.peek() {
                let mut of_rule = std::iter::from_fn(|| Some(captures.next_if(|(rule, _)| *rule == id)?.1));
                match rules.by_id(id) {
                    Some(rule) => self.publish(rule, &mut of_rule),
                    None => self.remove_events_without_rule(),
                }
                of_rule.for_each(drop);
            }
            self.serve_ready()?;
        }
        Ok(())
    }

    fn publish(&mut self, rule: &Rule, captures: &mut dyn Iterator<Item = Capture>) {
        let mut inbox = self.open_inbox(rule);
        let mut queued_buckets: Buckets = 0;

        for capture in captures {
            match (capture, &mut inbox) {
                // A coordinator has changed a copy. The event is in its decision, for the owner of the key.
                (Capture::OfKey { bucket, .. }, _) if self.layout.buckets >> bucket & 1 == 0 => {}
                (Capture::OfKey { bucket, entry }, Some(inbox)) if self.is_next_in(inbox, bucket) => {
                    inbox.entries.push(entry);
                }
                (Capture::OfKey { bucket, entry }, _) => {
                    self.enqueue_within_limit(rule, bucket, &entry);
                    queued_buckets |= 1 << bucket;
                }

                (Capture::OfDatabase(entry), Some(inbox))
                    if !self.layout.is_sharded() && (0..128).all(|bucket| self.is_next_in(inbox, bucket)) =>
                {
                    inbox.entries.push(entry);
                }
                (Capture::OfDatabase(entry), _) => {
                    self.enqueue_barrier(rule.id, &entry);
                    queued_buckets = self.layout.buckets;
                }

                // Under a quota, the stream has a limit that needs no estimate.
                (Capture::Eviction, Some(inbox)) if self.room.ceiling.is_none() => {
                    inbox.max_bytes = inbox.max_bytes.min(self.max_event_bytes_in_eviction());
                }
                // Closing the inbox trims the stream.
                (Capture::Eviction | Capture::StreamChanged | Capture::RuleDropped, _) => {}
            }
        }

        if let Some(mut inbox) = inbox {
            // Steady writes would otherwise keep a queue from ever becoming empty again.
            if queued_buckets != 0 {
                self.drain_queues(&mut inbox, queued_buckets);
            }
            self.close_inbox(inbox);
        }
    }

    /// Drops the event instead if the rule's queues in this shard are larger than the stream may be, and its own is
    /// among the large ones. That takes a stream that has been out of reach for long.
    fn enqueue_within_limit(&mut self, rule: &Rule, bucket: u8, entry: &EventEntry) {
        let max_bytes = self.max_event_bytes(rule);
        let share = max_bytes / u64::from(Buckets::BITS);
        let bytes_of_rule = || numbers_of(self.layout.buckets).map(|own| self.queue_bytes(rule.id, own)).sum::<u64>();

        // The first two conditions are cheap, and rarely true.
        let may_be_full = self.events.stored_bytes() > max_bytes && self.queue_bytes(rule.id, bucket) > share;
        if may_be_full && bytes_of_rule() > max_bytes {
            self.count_dropped_events(rule.id, bucket, 1);
        } else {
            self.enqueue(rule.id, bucket, entry);
        }
    }

    pub(in crate::keyspace) fn remove_events_without_rule(&mut self) {
        for item in self.take_event_items_without_rule() {
            self.garbage.item(Some(item));
        }
    }

    /// Runs a step of the protocol, and writes its reply.
    pub(in crate::keyspace) fn run_event_step(
        &mut self,
        step: EventStep<'_>,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        // The buffer still has the bound of the previous unit.
        out.bound(usize::MAX);

        match step {
            // Under other rules, the stream may have another slot, and its receipts may be gone.
            EventStep::Deliver { colocation, .. } if colocation != self.colocation.version() => {
                Obstacle::Moved(self.layout.moves).put(out);
            }
            EventStep::Deliver { rule, events, .. } => self.receive_events(rule, events, out)?,
            EventStep::Confirm { rule, receipts } => {
                let owned = self.layout.buckets;
                for (bucket, last) in receipts.into_iter().filter(|(bucket, _)| owned >> bucket & 1 == 1) {
                    self.dequeue(rule, bucket, last);
                }
                out.ok();
            }
        }
        Ok(())
    }

    /// Appends the new events of a batch, and replies with the receipts.
    fn receive_events(&mut self, rule: u64, events: &[u8], out: &mut ReplyBuf) -> Result<(), Corrupt> {
        let rules = self.event_rules().clone();
        let Some(mut inbox) = rules.by_id(rule).and_then(|rule| self.open_inbox(rule)) else {
            out.raw(&encode_receipts(std::iter::empty()));
            return Ok(());
        };

        // Invariant: the events of a bucket are adjacent. So no barrier opens between two of them, which would accept
        // the second without the first.
        let mut buckets: Buckets = 0;
        for event in read_events(events)? {
            buckets |= 1 << event.bucket;
            inbox.entries.extend(inbox.receipts.accept(event));
        }

        let receipts = numbers_of(buckets).map(|bucket| (bucket, inbox.receipts.last[usize::from(bucket)]));
        out.raw(&encode_receipts(receipts));
        self.close_inbox(inbox);
        self.serve_ready()
    }
}
