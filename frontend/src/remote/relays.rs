//! Sends invalidations to *targets*: clients of other members that CLIENT TRACKING REDIRECT names.
//!
//! Each member with targets has a *lane*: a queue, and a task that sends one batch at a time. Some batches carry a
//! *confirmation*, which says for how long the targets may use their caches. If the next one is late, the receiver
//! invalidates everything (`arrivals.rs`). So a cached value is outdated no longer than one of a client of this member.
//!
//! Invariant: a batch has all invalidations that the receiver has not acknowledged, or one of all keys in their place.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_common::hub::caches::Relay;
use quorate_common::memory::local::Charge;
use quorate_keyspace::error::CmdError;
use quorate_raft::{MemberId, Signal};
use quorate_shard::Task;
use quorate_shard::tenant::{Router, Tenant};
use tokio::time::{Instant, sleep, timeout};

use super::wire::{Batch, Confirmation, Invalidations, Request};
use super::{OtherMembers, may_have_client};

/// Number of confirmations within the time for which one of them can be valid.
const CONFIRMATIONS: u32 = 10;
/// Maximum size of a lane's queue. Beyond it, targets get an invalidation of all keys.
const QUEUE_BYTES: usize = 1 << 20;
/// Approximate memory of a queued key in addition to its name.
const KEY_BYTES: usize = 64;

/// The lanes of a tenant.
#[derive(Default)]
pub(crate) struct Relays {
    lanes: Mutex<BTreeMap<MemberId, OpenLane>>,
}

struct OpenLane {
    lane: Arc<Lane>,
    _task: Task<()>,
}

struct Lane {
    queue: Mutex<Queue>,
    /// Follows the size of the queue, under its lock.
    charge: Charge,
    /// Signals that the queue has work for the task.
    has_work: Signal,
    /// Signals that the member has responded to a batch.
    responded: Signal,
}

#[derive(Default)]
struct Queue {
    /// By the ids of their clients.
    targets: BTreeMap<u64, Listed>,
    invalidations: BTreeMap<u64, Invalidations>,
    bytes: usize,
    /// A target waits for its first confirmation.
    has_new_target: bool,
    /// The last batch has failed.
    is_silent: bool,
}

/// A target in its lane. It is dropped once no client redirects to it.
struct Listed {
    relay: Weak<Target>,
    standing: Standing,
}

/// What a target's member has said about it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// It has not acknowledged a confirmation for the target yet, and so would not notice a missing one.
    New,
    Confirmed,
    Disconnected,
}

/// The relay to one client. All clients that redirect to that client share it.
struct Target {
    client: u64,
    lane: Arc<Lane>,
}

impl Relays {
    /// Returns a relay to a client of another member, once that member expects confirmations for it. `None` if the
    /// client has disconnected.
    ///
    /// # Errors
    /// If the member does not respond.
    pub(crate) async fn open(
        &self,
        tenant: &Arc<Tenant>,
        router: &Router,
        member: MemberId,
        client: u64,
    ) -> Result<Option<Arc<dyn Relay>>, CmdError> {
        let start = || OpenLane::start(tenant, router, member);
        let lane = self.lanes.lock().entry(member).or_insert_with(start).lane.clone();
        let target = lane.add_target(client);

        let standing = || lane.queue.lock().standing(client);
        let responded = lane.responded.until(|| standing() != Standing::New);
        timeout(router.primary().write_timeout(), responded).await.map_err(|_| may_have_client(member))?;
        Ok((standing() == Standing::Confirmed).then_some(target as Arc<dyn Relay>))
    }
}

impl OpenLane {
    fn start(tenant: &Arc<Tenant>, router: &Router, member: MemberId) -> Self {
        let lane = Arc::new(Lane {
            queue: Mutex::default(),
            charge: tenant.metrics.local.shared_charge(),
            has_work: Signal::default(),
            responded: Signal::default(),
        });
        let task = Task::start(lane.clone().send_batches(tenant.clone(), router.clone(), member));
        Self { lane, _task: task }
    }
}

impl Lane {
    fn add_target(self: &Arc<Self>, client: u64) -> Arc<Target> {
        let mut queue = self.queue.lock();
        if let Some(target) = queue.targets.get(&client).and_then(|listed| listed.relay.upgrade()) {
            return target;
        }

        let target = Arc::new(Target { client, lane: self.clone() });
        queue.targets.insert(client, Listed { relay: Arc::downgrade(&target), standing: Standing::New });
        queue.has_new_target = true;
        self.has_work.notify();
        target
    }

    /// Runs until the task is aborted.
    async fn send_batches(self: Arc<Self>, tenant: Arc<Tenant>, router: Router, member: MemberId) {
        let limit = tenant.settings.staleness_limit();
        let run = tenant.env.random();
        let mut confirm_at = Instant::now();

        for number in 0.. {
            self.has_work.until(|| !self.queue.lock().targets.is_empty()).await;
            let has_urgent_work = self.has_work.until(|| self.queue.lock().is_urgent());
            let _ = timeout(confirm_at.saturating_duration_since(Instant::now()), has_urgent_work).await;

            // The age is taken first, so that the batch has the invalidations of all writes before that time.
            let mut confirmation = None;
            if Instant::now() >= confirm_at || self.queue.lock().has_new_target {
                let valid_ms = limit.saturating_sub(age_of_caches(&tenant, &router)).as_millis() as u64;
                confirmation = Some(Confirmation { run, number, valid_ms, targets: self.queue.lock().take_targets() });
                confirm_at = Instant::now() + limit / CONFIRMATIONS;
            }
            let request = Request::Invalidate(Batch { invalidations: self.take_invalidations(), confirmation });

            let response = OtherMembers(router.primary()).ask(member, &request, limit).await;
            let Request::Invalidate(batch) = request else { unreachable!("the request was made above") };
            match response {
                Some(disconnected) => {
                    self.queue.lock().note_response(&batch, &disconnected);
                    self.responded.notify();
                }
                None => {
                    self.queue.lock().note_failure(&batch);
                    // A call fails at once while the member is down.
                    sleep(limit / CONFIRMATIONS).await;
                }
            }
        }
    }

    fn take_invalidations(&self) -> BTreeMap<u64, Invalidations> {
        let mut queue = self.queue.lock();
        queue.bytes = 0;
        self.charge.set(0);
        take(&mut queue.invalidations)
    }
}

/// How long ago this member has last been sure that it has invalidated all outdated values, in all shards.
fn age_of_caches(tenant: &Tenant, router: &Router) -> Duration {
    // Clients cache nothing that is older than their tracking.
    let Some(tracking_since) = tenant.hub.tracking_since() else { return Duration::ZERO };
    let confirmed_at = router.groups().iter().map(|shard| shard.caches_confirmed_at()).min();
    confirmed_at.map_or(tracking_since, |at| at.max(tracking_since)).elapsed()
}

impl Queue {
    fn is_urgent(&self) -> bool {
        self.has_new_target || !self.invalidations.is_empty()
    }

    fn standing(&self, client: u64) -> Standing {
        self.targets.get(&client).expect("invariant: a target is listed while its relay exists").standing
    }

    /// Drops the targets that are no longer used, and returns those for a confirmation.
    fn take_targets(&mut self) -> Vec<u64> {
        self.has_new_target = false;
        self.targets.retain(|_, listed| listed.relay.strong_count() > 0);

        let connected = self.targets.iter().filter(|(_, listed)| listed.standing != Standing::Disconnected);
        connected.map(|(client, _)| *client).collect()
    }

    /// `None`: all keys.
    fn add(&mut self, client: u64, keys: Option<Arc<[Bytes]>>) {
        let bytes: usize = keys.iter().flat_map(|keys| keys.iter()).map(|key| key.len() + KEY_BYTES).sum();
        let fitting = keys.filter(|_| self.bytes + bytes <= QUEUE_BYTES);

        match (self.invalidations.entry(client).or_insert(Invalidations::Keys(Vec::new())), fitting) {
            (Invalidations::Keys(messages), Some(keys)) => {
                messages.push(keys);
                self.bytes += bytes;
            }
            (queued, _) => *queued = Invalidations::All,
        }
    }

    fn note_response(&mut self, batch: &Batch, disconnected: &[u64]) {
        self.is_silent = false;

        let confirmed = batch.confirmation.iter().flat_map(|confirmation| &confirmation.targets);
        let confirmed = confirmed.map(|client| (client, Standing::Confirmed));
        for (client, standing) in confirmed.chain(disconnected.iter().map(|client| (client, Standing::Disconnected))) {
            if let Some(listed) = self.targets.get_mut(client) {
                listed.standing = standing;
            }
        }
    }

    /// The batch may be lost, so its targets get an invalidation of all keys with the next one.
    fn note_failure(&mut self, batch: &Batch) {
        self.is_silent = true;
        batch.invalidations.keys().for_each(|client| self.add(*client, None));
    }
}

impl Relay for Target {
    fn post(&self, keys: Option<Arc<[Bytes]>>) -> bool {
        let mut queue = self.lane.queue.lock();
        if queue.standing(self.client) == Standing::Disconnected {
            return false;
        }

        queue.add(self.client, keys);
        self.lane.charge.set(queue.bytes);
        self.lane.has_work.notify();
        !queue.is_silent
    }
}
