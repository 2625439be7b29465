//! Delivers the invalidations that other members relay to clients of this one (`relays.rs`).
//!
//! Such a *target* may see a healthy connection while the sender is down or out of reach. So this member invalidates
//! all of the target's keys whenever the sender's last confirmation runs out. If that goes on, it closes the target's
//! connection, as a Redis server that has failed would.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_common::hub::Hub;
use quorate_raft::{MemberId, Signal};
use tokio::time::{Instant, timeout};

use super::wire::{Batch, Confirmation, Invalidations};
use crate::connection::registry::{Client, Clients};

/// The targets are disconnected when this many confirmations in a row have not arrived in time.
const MOST_MISSES: u32 = 4;

/// The members that relay invalidations to this one.
#[derive(Default)]
pub(crate) struct Arrivals {
    senders: Mutex<BTreeMap<MemberId, Sender>>,
    confirmed: Signal,
}

/// The last confirmation of a member.
struct Sender {
    run: u64,
    number: u64,
    targets: Vec<u64>,
    /// From then on, the targets must not use what they have cached.
    valid_until: Instant,
    /// How often that time has passed since the confirmation.
    misses: u32,
}

impl Arrivals {
    /// Delivers a batch, and returns its targets that have disconnected.
    pub(crate) fn deliver(&self, from: MemberId, batch: Batch, clients: &Clients, hub: &Hub) -> Vec<u64> {
        let mut disconnected = BTreeSet::new();
        for (id, invalidations) in batch.invalidations {
            match (clients.connected(id), invalidations) {
                (None, _) => _ = disconnected.insert(id),
                (Some(target), Invalidations::All) => post(hub, &target, None),
                (Some(target), Invalidations::Keys(messages)) => {
                    messages.into_iter().for_each(|keys| post(hub, &target, Some(keys)));
                }
            }
        }

        if let Some(confirmation) = batch.confirmation {
            disconnected.extend(confirmation.targets.iter().filter(|id| clients.connected(**id).is_none()));
            let abandoned = self.record(from, confirmation);
            abandoned.into_iter().filter_map(|id| clients.connected(id)).for_each(|target| post(hub, &target, None));
        }
        disconnected.into_iter().collect()
    }

    /// Records a confirmation. Returns the targets of the member's earlier process, whose last invalidations may be
    /// lost.
    fn record(&self, from: MemberId, confirmation: Confirmation) -> Vec<u64> {
        let Confirmation { run, number, valid_ms, targets } = confirmation;
        let valid_until = Instant::now() + Duration::from_millis(valid_ms.min(u32::MAX.into()));

        let mut senders = self.senders.lock();
        let is_overtaken = senders.get(&from).is_some_and(|known| known.run == run && known.number > number);
        if is_overtaken {
            return Vec::new();
        }

        let earlier = senders.insert(from, Sender { run, number, targets, valid_until, misses: 0 });
        self.confirmed.notify();
        earlier.filter(|earlier| earlier.run != run).map(|earlier| earlier.targets).unwrap_or_default()
    }

    /// Handles the confirmations that run out, until the task is aborted. `limit` is the longest time for which a
    /// cached value may be outdated.
    pub(crate) async fn limit_staleness(&self, limit: Duration, clients: &Clients, hub: &Hub) {
        loop {
            let confirmed = self.confirmed.next();
            let Some(first_end) = self.first_end() else {
                confirmed.await;
                continue;
            };
            let _ = timeout(first_end.saturating_duration_since(Instant::now()), confirmed).await;

            for (targets, misses) in self.take_overdue(Instant::now(), limit) {
                for target in targets.into_iter().filter_map(|id| clients.connected(id)) {
                    if misses < MOST_MISSES { post(hub, &target, None) } else { target.kill() }
                }
            }
        }
    }

    /// When the next confirmation runs out.
    fn first_end(&self) -> Option<Instant> {
        let senders = self.senders.lock();
        senders.values().filter(|sender| !sender.targets.is_empty()).map(|sender| sender.valid_until).min()
    }

    /// Counts a miss for each sender whose confirmation has run out. Returns its targets, and its number of misses.
    fn take_overdue(&self, now: Instant, limit: Duration) -> Vec<(Vec<u64>, u32)> {
        let mut senders = self.senders.lock();
        let overdue = senders.values_mut().filter(|sender| !sender.targets.is_empty() && sender.valid_until <= now);

        let count_miss = |sender: &mut Sender| {
            // Values that clients cache from now on are current.
            sender.valid_until = now + limit;
            sender.misses += 1;
            let targets = if sender.misses < MOST_MISSES { sender.targets.clone() } else { take(&mut sender.targets) };
            (targets, sender.misses)
        };
        overdue.map(count_miss).collect()
    }
}

/// `None`: all keys.
fn post(hub: &Hub, target: &Client, keys: Option<Arc<[Bytes]>>) {
    hub.post_relayed(target.id, &target.mailbox, keys);
}
