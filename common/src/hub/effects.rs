//! Takes the effects of applied entries, and turns their events and messages into deliveries.
//!
//! The thread that applies an entry calls [`Hub::invalidate_changes`], which invalidates cached values at once
//! (`tracking.rs`). Then it calls [`Hub::announce_from`], which only queues the events and messages (`deliveries.rs`).
//! The task of [`Hub::run`] delivers them in the order of the log (`posting.rs`).
//!
//! The hub remembers up to which revision it has delivered, so that a session can wait for the messages of earlier
//! entries. Each shard has its own revisions, and the hub counts only those of the primary shard.

use std::sync::Arc;

use bytes::Bytes;
use quorate_keyspace::{Effect, Interests, bucket_of};
use quorate_raft::{BoxFuture, MemberId};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::task::yield_now;

use super::shares::Source;
use super::subscriptions::Table;
use super::{Hub, Message, deliveries};
use crate::offload::{LARGE_BYTES, Placement, Workers};

/// Number of effects that become messages under one acquisition of the table's lock.
const EFFECTS: usize = 1024;

/// The messages that announce some effects.
struct Announcements {
    messages: Vec<Message>,
    /// Empty unless subscribers have shares of the events. Otherwise it has an element for each message, which is set
    /// for events.
    sources: Vec<Option<Source>>,
}

impl Table {
    /// Returns the messages that announce effects. An event becomes up to two, on Redis' channels for keyspace
    /// notifications. `leader` is the member that led the shard when the entry was proposed.
    fn announcements(&self, effects: &[Effect], leader: Option<MemberId>) -> Announcements {
        let mut messages = Vec::with_capacity(effects.len());
        let mut sources = Vec::new();
        let has_shares = self.is_per_master && !self.shares.is_empty();

        for effect in effects {
            match effect {
                Effect::Message { sharded, channel, payload } => {
                    messages.push(Message { sharded: *sharded, channel: channel.clone(), payload: payload.clone() });
                }
                Effect::Event { db, key, event } => {
                    if self.announced.by_key {
                        let channel = [format!("__keyspace@{db}__:").as_bytes(), key].concat();
                        let payload = Bytes::from_static(event.name.as_bytes());
                        messages.push(Message { sharded: false, channel: channel.into(), payload });
                    }
                    if self.announced.by_event {
                        let channel = format!("__keyevent@{db}__:{}", event.name);
                        messages.push(Message { sharded: false, channel: channel.into(), payload: key.clone() });
                    }
                }
                _ => {}
            }

            // Give the new messages their source. A published message has none, so every subscriber gets it.
            if has_shares && let Some(leader) = leader {
                let source = match effect {
                    Effect::Event { key, .. } => {
                        Some(Source { leader, bucket: bucket_of(self.colocation.slot_of(key)) })
                    }
                    _ => None,
                };
                sources.resize(messages.len(), source);
            }
        }

        #[cfg(madsim)]
        if mutants::on(Mutant::LastEffectFirst) {
            messages.reverse();
        }
        Announcements { messages, sources }
    }
}

impl Hub {
    /// Invalidates what an entry has changed, and queues its messages and events. `wanted` is the result of
    /// [`Hub::interests`] from before the entry was applied, and `revision` is the keyspace's revision afterwards.
    /// Returns the number of messages and events that are lost because too many wait.
    pub fn publish(&self, effects: &[Effect], wanted: Interests, revision: u64) -> usize {
        self.invalidate_changes(effects, wanted, revision);
        self.announce(effects, revision)
    }

    /// Queues events and messages, as [`Hub::publish`] does. Pass 0 as `revision` if they belong to no entry of the
    /// tenant's primary shard; [`Hub::delivered`] then does not advance.
    pub fn announce(&self, effects: &[Effect], revision: u64) -> usize {
        self.announce_from(effects, revision, None)
    }

    /// Like [`Hub::announce`], for an entry that the member `leader` has proposed. Subscribers with an
    /// [`EventShare`](super::EventShare) may then get its events from another member instead. `None` means that no
    /// other member announces them.
    pub fn announce_from(&self, effects: &[Effect], revision: u64, leader: Option<MemberId>) -> usize {
        let is_queued = |effect: &&Effect| matches!(effect, Effect::Event { .. } | Effect::Message { .. });
        self.deliveries.push(effects.iter().filter(is_queued).cloned().collect(), revision, leader)
    }

    /// Notes that no listener needs the effects of the entries up to this revision. They count as delivered once the
    /// queued ones are.
    pub fn skip(&self, revision: u64) {
        self.deliveries.push(Vec::new(), revision, None);
    }

    /// The revision of the keyspace up to which listeners have got all effects.
    pub fn delivered(&self) -> u64 {
        self.deliveries.delivered()
    }

    /// Waits until listeners have got all effects up to this revision.
    pub async fn until_delivered(&self, revision: u64) {
        self.deliveries.advanced.until(|| self.delivered() >= revision).await;
    }

    /// Delivers the messages and events of entries, until the task is aborted. It also sends the invalidation for a
    /// FLUSHALL or FLUSHDB that has waited too long for some of the shards (`flushes.rs`).
    pub async fn run(self: Arc<Self>) {
        // A `Placement` decides on which thread a task runs. It polls the deliveries, so that they can move to a worker
        // thread for a large message.
        let placement = Arc::new(Placement::default());
        let deliver: BoxFuture<()> = {
            let hub = self.clone();
            let placement = placement.clone();
            Box::pin(async move {
                loop {
                    hub.deliver_effects(&placement).await;
                    hub.deliveries.wait().await;
                }
            })
        };

        tokio::select! {
            biased;
            () = placement.run(deliver) => {}
            () = self.end_late_flushes() => {}
        }
    }

    /// Delivers the queued effects entry by entry, until none are left.
    pub(super) async fn deliver_effects(&self, placement: &Placement) {
        while let Some((effects, leader)) = self.deliveries.take() {
            // Encoding a large message cannot be split into portions, so it must not happen on an IO thread.
            if effects.iter().any(|effect| deliveries::bytes(effect) >= LARGE_BYTES) {
                placement.move_to(&Workers::default()).await;
            }

            for effects in effects.chunks(EFFECTS) {
                let Announcements { messages, sources } = self.table.read().announcements(effects, leader);
                self.deliver_from(&messages, &sources).await;
            }
            self.deliveries.done();

            // Return from the worker, and let the subscribers' sessions empty their mailboxes.
            placement.release();
            yield_now().await;
        }
    }
}
