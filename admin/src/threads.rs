//! Shows how busy the member's threads are, and finds the shards that need more than the one thread that applies their
//! writes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_common::config::usable_cores;
use quorate_common::metrics::text::Page;
use quorate_raft::{GroupId, Node, Spawner};
use quorate_shard::member::Member;
use tokio::time::{Instant, sleep};

use crate::inventory::{OpenTenant, open_tenants};

/// Begins the advice to add shards, so that `quorate status` can show that of all members.
pub const SHARD_ADVICE: &str = "one thread limits the writes of tenant";

/// The time between two samples.
const SAMPLE_EVERY: Duration = Duration::from_secs(2);
/// A replica is saturated in a sample if it has spent at least this share of the time on applying.
const SATURATED_SHARE: f64 = 0.8;
/// The advice needs this many saturated samples in a row. A single long command causes only one.
const LASTING_SAMPLES: u32 = 3;

/// Adds the metrics of the threads, and of the time that each replica takes.
pub(crate) fn metrics(page: &mut Page, node: &Node, tenants: &[OpenTenant]) {
    // The size of a simulated member's messages must not depend on the real machine.
    let cores = if cfg!(madsim) { 1 } else { usable_cores() };
    page.gauge("quorate_usable_cores", "Number of cores that the process may use, within its CPU limit.", cores as f64);

    // The admin interface runs on the IO threads.
    let kinds = [
        ("consensus", node.consensus_load()),
        ("apply", node.apply_threads().load()),
        ("io", Spawner::current().load()),
        ("log", node.log_load()),
    ];
    let label = |kind: &str| vec![("kind", kind.to_owned())];
    page.gauges(
        "quorate_threads",
        "Greatest number of threads of a kind: consensus, apply, io or log.",
        kinds.iter().map(|(kind, load)| (label(kind), load.threads as f64)),
    );
    page.counters(
        "quorate_thread_busy_seconds_total",
        "Time for which the threads of a kind had work, including waits for a core or for the log's disk.",
        kinds.iter().map(|(kind, load)| (label(kind), load.busy.as_secs_f64())),
    );

    let row = |replica: Replica<'_>| {
        let labels = vec![("tenant", replica.tenant.to_owned()), ("shard", replica.shard.to_string())];
        (labels, replica.apply_time.as_secs_f64())
    };
    page.counters(
        "quorate_replica_apply_seconds_total",
        "Time that this member's replica of a shard has spent on applying entries, which only one thread at a time can do.",
        replicas(tenants).into_iter().map(row),
    );
}

/// One of this member's replicas.
struct Replica<'a> {
    tenant: &'a str,
    shard: GroupId,
    is_leader: bool,
    apply_time: Duration,
}

fn replicas(tenants: &[OpenTenant]) -> Vec<Replica<'_>> {
    let mut replicas = Vec::new();
    for tenant in tenants {
        for shard in tenant.shards() {
            if let Some(apply_time) = shard.group().apply_time() {
                let is_leader = shard.group().is_leader();
                replicas.push(Replica { tenant: tenant.name(), shard: shard.id(), is_leader, apply_time });
            }
        }
    }
    replicas
}

/// What the samples have shown of a replica.
#[derive(Clone, Copy, Default)]
struct Sampled {
    apply_time: Duration,
    /// How many of the last samples in a row were saturated.
    saturated_samples: u32,
}

impl Sampled {
    /// Adds a sample, which is taken `interval` after the last one.
    fn followed_by(self, apply_time: Duration, interval: Duration) -> Self {
        // A new replica of the shard begins at zero.
        let spent = apply_time.saturating_sub(self.apply_time);
        let is_saturated = spent >= interval.mul_f64(SATURATED_SHARE);
        Self { apply_time, saturated_samples: if is_saturated { self.saturated_samples.saturating_add(1) } else { 0 } }
    }

    fn is_limit(self) -> bool {
        self.saturated_samples >= LASTING_SAMPLES
    }
}

/// The shards that this member leads, and whose thread is the limit of their writes.
#[derive(Default)]
pub(crate) struct Saturation {
    /// The tenant and the shard of each.
    shards: Mutex<BTreeSet<(String, GroupId)>>,
}

impl Saturation {
    /// Takes samples until it is dropped.
    pub(crate) async fn sample(&self, member: &Member) {
        let mut sampled = BTreeMap::<GroupId, Sampled>::new();
        loop {
            let began = Instant::now();
            sleep(SAMPLE_EVERY).await;
            let interval = began.elapsed();

            let earlier = std::mem::take(&mut sampled);
            let mut saturated = BTreeSet::new();
            for replica in replicas(&open_tenants(member)) {
                let before = earlier.get(&replica.shard).copied().unwrap_or_default();
                let now = before.followed_by(replica.apply_time, interval);
                sampled.insert(replica.shard, now);

                // A follower that catches up is saturated too, but no client waits for it.
                if now.is_limit() && replica.is_leader {
                    saturated.insert((replica.tenant.to_owned(), replica.shard));
                }
            }
            *self.shards.lock() = saturated;
        }
    }

    /// The advice for `quorate status`.
    pub(crate) fn advice(&self) -> Vec<String> {
        let advise = |(tenant, shard): &(String, GroupId)| {
            format!(
                "{SHARD_ADVICE} {tenant}: it applies those of shard {shard} nearly all the time. If they have many keys and the \
                 members have idle cores, add shards with 'quorate tenant set {tenant} --shards N'"
            )
        };
        self.shards.lock().iter().map(advise).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the thread is the limit after samples with these seconds of applying.
    fn is_limit_after(seconds: &[f64]) -> bool {
        let add = |sampled: Sampled, seconds: &f64| {
            sampled.followed_by(sampled.apply_time + Duration::from_secs_f64(*seconds), SAMPLE_EVERY)
        };
        seconds.iter().fold(Sampled::default(), add).is_limit()
    }

    #[test]
    fn only_lasting_saturation_is_a_limit() {
        assert!(is_limit_after(&[1.9, 1.7, 2.0]));
        assert!(!is_limit_after(&[1.0, 1.0, 1.0, 1.0]), "half of the time");
        assert!(!is_limit_after(&[0.0, 0.0, 30.0]), "one long command");
        assert!(!is_limit_after(&[2.0, 2.0, 2.0, 0.1]), "the load has ended");
    }
}
