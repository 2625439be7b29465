//! What a tenant gains from `--appendfsync everysec`.

use std::fmt::Write;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use quorate_testkit::cli::run;
use quorate_testkit::tenants::listed;
use quorate_testkit::{Cluster, ClusterOptions};

use crate::load::{self, Keys, Plan, SET, Wait};
use crate::options::Options;
use crate::rounds::{Medians, in_turns};

const MEMBERS: usize = 3;
const WARM: Duration = Duration::from_millis(200);

/// A tenant, and its port on each member.
struct Tenant {
    name: &'static str,
    ports: [u16; MEMBERS],
}

/// Returns a table.
pub fn measure(options: &Options) -> anyhow::Result<String> {
    let mut cluster = Cluster::prepare(ClusterOptions::new(&options.binary).full_size());
    let [ledger, cache] =
        ["ledger", "cache"].map(|name| Tenant { name, ports: [(); MEMBERS].map(|()| cluster.ports.next_port()) });
    for port in ledger.ports {
        cluster.grow(&format!("--tenant-port-offset {}", port - ledger.ports[0]));
    }

    for tenant in [&ledger, &cache] {
        cluster.create_open_tenant(tenant.name, tenant.ports[0]);
    }
    run(&cluster.members[0], "tenant set cache --appendfsync everysec");
    cluster.wait_placed(0, |_, _| true);

    let mut table =
        "\n| SET, clients | pipeline | always | everysec | ratio |\n|---:|---:|---:|---:|---:|\n".to_owned();
    for (clients, pipeline) in [(1, 1), (50, 1), (50, 16)] {
        let plan = Plan { clients, pipeline, mix: SET, wait: Wait::No, keys: Keys::Random(options.keys) };
        let rate = |tenant| write(&cluster, tenant, plan, Duration::from_secs_f64(options.seconds));
        let Medians { first, second, ratio } = in_turns(options, [&ledger, &cache], rate)?;
        writeln!(table, "| {clients} | {pipeline} | {first:.0}/s | {second:.0}/s | {ratio:.2} |")?;
    }
    Ok(table)
}

/// Runs a load on the tenant's leader, and returns its rate.
fn write(cluster: &Cluster, tenant: &Tenant, plan: Plan, length: Duration) -> anyhow::Result<f64> {
    let leader = listed(&cluster.members[0], tenant.name)["leader"].as_u64().context("the tenant has no leader")?;
    let address = SocketAddr::from(([127, 0, 0, 1], tenant.ports[usize::try_from(leader)? - 1]));

    let outcome = load::run(address, plan, WARM, length)?.checked()?;
    Ok(outcome.per_second())
}
