//! The member's periodic task: it samples the memory of the process and the rates of all tenants, and passes changes of
//! the member's settings on to them.
//!
//! A tenant's sample reads the counters of all commands, which is too much work for many idle tenants. So most ticks
//! sample only the tenants with traffic, and only a *full round* samples all.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_frontend::session::Shared;
use quorate_shard::member::Member;
use quorate_shard::tenant::Tenant;
use tokio::time::sleep;

use super::memory;

/// The time between two ticks.
const TICK: Duration = Duration::from_millis(100);
/// One of this many ticks is a full round.
const TICKS_PER_FULL_ROUND: u64 = 10;

/// Which tenants a tick samples.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    Full,
    ActiveTenants,
}

/// The bytes that each tenant had received and sent at its last sample, by its name.
type SampledTraffic = BTreeMap<String, u64>;

/// Runs as long as the member.
pub(super) async fn run(member: Arc<Member>) {
    let mut shared_generation = member.settings.generation();
    let mut sampled_traffic = SampledTraffic::new();
    let mut is_a_peer_filling_up = false;

    for tick in 0..=u64::MAX {
        let round = if tick % TICKS_PER_FULL_ROUND == 0 { Round::Full } else { Round::ActiveTenants };
        memory::sample(&member);

        let generation = member.settings.generation();
        if generation != shared_generation {
            shared_generation = generation;
            member.share_settings();
        }

        member.meta().inspect(|meta| meta.note_overhead());
        if round == Round::Full {
            // This forgets deleted tenants.
            sampled_traffic.clear();
            member.count_other_leaders();
        }
        if round == Round::Full || is_a_peer_filling_up {
            is_a_peer_filling_up = member.follow_peer_capacities();
        }

        for tenant in member.tenants.all() {
            sample_tenant(&member, &tenant, round, &mut sampled_traffic);
        }
        if round == Round::Full {
            member.samples.inc();
        }

        sleep(TICK).await;
    }
}

/// Samples a tenant's metrics if they may have changed, and enforces its limits on the memory of clients.
fn sample_tenant(member: &Member, tenant: &Arc<Tenant>, round: Round, sampled_traffic: &mut SampledTraffic) {
    let metrics = &tenant.metrics;
    // The memory of the whole process also changes without clients.
    let is_due = round == Round::Full || metrics.measures_process();
    if !is_due && metrics.clients.get() == 0 {
        return;
    }
    let _span = tenant.span.enter();

    // After its traffic has ended, a tenant needs samples until its rates have fallen to zero.
    let traffic = metrics.net_in.get() + metrics.net_out.get();
    let has_new_traffic = sampled_traffic.get(tenant.name()) != Some(&traffic);
    if is_due || has_new_traffic || metrics.rates() != (0, 0, 0) {
        metrics.tick(member.env.wall_ms());
        sampled_traffic.insert(tenant.name().to_owned(), traffic);
    }

    if let Some(sessions) = Shared::of(tenant) {
        sessions.evict_clients();
    }
}
