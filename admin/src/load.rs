//! Samples the load of each tenant on this member, and adds it up, for the dashboard's charts.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_common::metrics::Metrics;
use quorate_common::metrics::histogram::Histogram;
use quorate_common::metrics::history::{History, INTERVAL_MS, Sample};
use quorate_raft::{GroupId, MemberId};
use quorate_shard::member::Member;

use crate::inventory::open_tenants;

/// The load of this member.
#[derive(Default)]
pub(crate) struct Load {
    /// The samples of all tenants together. Each tenant's own samples are in its metrics.
    pub(crate) history: History,
    /// The commands per second of each tenant that had any in the last interval.
    pub(crate) rates: Mutex<BTreeMap<String, u64>>,
}

/// The counters of a tenant at its last sample.
#[derive(Default)]
struct Counted {
    sample: Sample,
    /// The number of commands in each bucket of the latency histogram, by the bucket's bound.
    latencies: BTreeMap<u64, u64>,
}

impl Load {
    /// Takes samples until it is dropped.
    pub(crate) async fn sample(&self, member: &Member) {
        let (mut total, mut counted) = (Sample::default(), BTreeMap::<GroupId, Counted>::new());
        let mut runs = BTreeMap::new();
        loop {
            let at_ms = member.env.wall_ms();
            note_contacts(member, &mut runs);
            let (mut previous, mut rates) = (std::mem::take(&mut counted), BTreeMap::new());
            let all_latencies = Histogram::new();
            for tenant in open_tenants(member) {
                let Counted { sample: before, mut latencies } = previous.remove(&tenant.id()).unwrap_or_default();
                let Metrics { commands, propose, history, .. } = &*tenant.metrics;
                let (commands, writes, write_us) = (commands.total_calls(), propose.count(), propose.sum() / 1000);
                let mut sample = Sample { at_ms, commands, writes, write_us, memory: tenant.data_bytes(), p99_us: 0 };
                // CONFIG RESETSTAT lowers a tenant's count. The member's total only grows.
                let new_commands = commands.saturating_sub(before.commands);
                if commands != before.commands {
                    let (earlier, recent) = (latencies, Histogram::new());
                    latencies = latencies_of(&tenant.metrics);
                    for (bound, count) in &latencies {
                        let added = count.saturating_sub(earlier.get(bound).copied().unwrap_or(0));
                        recent.record_many(*bound, added);
                        all_latencies.record_many(*bound, added);
                    }
                    sample.p99_us = p99_us(&recent);
                    let elapsed_ms = at_ms.saturating_sub(total.at_ms).max(1);
                    rates.insert(tenant.name().to_owned(), (new_commands * 1000).div_ceil(elapsed_ms));
                }
                total.commands += new_commands;
                total.writes += writes.saturating_sub(before.writes);
                total.write_us += write_us.saturating_sub(before.write_us);
                history.offer(at_ms, || sample);
                counted.insert(tenant.id(), Counted { sample, latencies });
            }
            total = Sample { at_ms, memory: member.metrics.memory.get(), p99_us: p99_us(&all_latencies), ..total };
            self.history.offer(at_ms, || total);
            *self.rates.lock() = rates;
            tokio::time::sleep(Duration::from_millis(INTERVAL_MS - member.env.wall_ms() % INTERVAL_MS)).await;
        }
    }
}

/// Records an event for each member that has died or returned. `runs` has the last known process of those that were
/// ever connected.
fn note_contacts(member: &Member, runs: &mut BTreeMap<MemberId, Option<u128>>) {
    let Some(group) = member.meta().map(|meta| meta.group()) else { return };
    let known = std::mem::take(runs);
    for (id, ..) in group.members() {
        let run = group.connected_run(id);
        let text = match (known.get(&id), run) {
            (None, None) => continue,
            (Some(Some(_)), None) => Some(format!("lost contact with member {id}")),
            (Some(None), Some(_)) => Some(format!("saw member {id} return")),
            (Some(before), _) if *before != run => Some(format!("saw member {id} restart")),
            _ => None,
        };
        text.into_iter().for_each(|text| member.metrics.history.record(member.env.wall_ms(), text));
        runs.insert(id, run);
    }
}

fn p99_us(nanoseconds: &Histogram) -> u64 {
    nanoseconds.quantile(0.99).div_ceil(1000)
}

/// The bound and the count of each bucket that is not empty.
pub(crate) fn used_buckets(histogram: &Histogram) -> Vec<(u64, u64)> {
    let buckets = histogram.buckets();
    buckets.bounds.iter().copied().zip(buckets.counts).filter(|(_, count)| *count > 0).collect()
}

/// Adds up the latency histograms of all commands.
fn latencies_of(metrics: &Metrics) -> BTreeMap<u64, u64> {
    let mut all = BTreeMap::new();
    for (bound, count) in metrics.commands.iter().filter_map(|(_, stat)| stat.latency()).flat_map(used_buckets) {
        *all.entry(bound).or_default() += count;
    }
    all
}
