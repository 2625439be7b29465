//! Compares Quorate with Redis and Valkey on the same machine in one run: `cargo bench --bench compare`.
//!
//! A peer is a primary with two replicas and `appendfsync always`, whose clients wait for one replica after each round
//! of writes. Quorate is three `quorate serve` processes with default settings. Only the ratios matter: absolute
//! figures depend on the machine.

mod background;
mod backups;
mod bullmq;
mod change_log;
mod checkpoint;
mod cores;
mod cpu_quota;
mod durability;
mod event_streams;
mod eviction;
mod failover;
mod flash;
mod flash_peak;
mod load;
mod memory;
mod neighbours;
mod options;
mod placement;
mod plot;
mod report;
mod restart;
mod rounds;
mod scaling;
mod schedule;
mod search;
mod sentinel;
mod shards;
mod sides;
mod site_types;
mod sites;
mod slow;
mod soak;
mod steady;
mod subscribers;
mod tenants;
mod witness;

use options::Options;
use report::Report;
use sides::Side;

// The soak test measures memory with the allocator that members use.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    if !options.bench {
        // `cargo test --all-targets` also starts benchmarks, but is no place for minutes of load.
        println!("nothing measured: run this with `cargo bench --bench compare`");
        return Ok(());
    }
    let mut report = Report::new(&options);
    println!("{}", report.machine);
    if options.wants("load") {
        report.load = rounds::run(&options)?;
    }
    if options.wants("memory") {
        report.memory = memory::measure(&options)?;
    }
    if options.wants("restart") {
        if options.wants_side("redis") {
            report.restarts.push(restart::redis(&options)?);
        }
        if options.wants_side("ours") {
            report.restarts.push(restart::ours(&options)?);
        }
    }
    if options.wants("checkpoint") {
        if options.wants_side("redis") {
            report.checkpoints.push(checkpoint::measure("Redis, BGSAVE", Side::start_redis(), &options)?);
        }
        if options.wants_side("ours") {
            let side = Side::start_ours_with(&options.binary, checkpoint::SETTINGS);
            report.checkpoints.push(checkpoint::measure("Quorate, checkpoint", side, &options)?);
        }
    }
    if options.wants("slow") {
        if options.wants_side("redis") {
            report.slow.extend(slow::measure("Redis", &Side::start_redis(), &options)?);
        }
        if options.wants_side("ours") {
            report.slow.extend(slow::measure("Quorate", &Side::start_ours(&options.binary), &options)?);
        }
    }
    if options.wants("eviction") {
        report.eviction = eviction::measure(&options)?;
    }
    // These take long, so they run only on request.
    if options.only.iter().any(|part| part == "steady") {
        report.tenants += &steady::measure(&options)?;
    }
    if options.only.iter().any(|part| part == "soak") {
        report.soak = soak::run(&options)?;
    }
    if options.only.iter().any(|part| part == "tenants") {
        report.tenants = tenants::measure(&options)?;
    }
    if options.only.iter().any(|part| part == "tenants" || part == "neighbours") {
        report.tenants += &neighbours::measure(&options)?;
    }
    if options.only.iter().any(|part| part == "placement") {
        report.tenants += &placement::measure(&options)?;
    }
    if options.only.iter().any(|part| part == "shards" || part == "sharded-apps") {
        report.tenants += &shards::four_shards_and_one(&options)?;
        report.tenants += &bullmq::measure(&options)?;
    }
    if options.only.iter().any(|part| part == "shards") {
        report.tenants += &shards::measure(&options)?;
    }
    if options.only.iter().any(|part| part == "scaling") {
        report.tenants += &scaling::measure(&options)?;
    }
    if options.only.iter().any(|part| part == "cores") {
        report.tenants += &cores::measure(&options)?;
    }
    if options.only.iter().any(|part| part == "change-log") {
        report.tenants += &change_log::measure(&options)?;
    }
    if options.only.iter().any(|part| part == "search") {
        report.tenants += &search::measure(&options)?;
    }
    if options.only.iter().any(|part| part == "event-streams") {
        report.tenants += &event_streams::measure(&options)?;
    }
    if options.only.iter().any(|part| part == "durability") {
        report.tenants += &durability::measure(&options)?;
    }
    if options.only.iter().any(|part| part == "witness") {
        report.tenants += &witness::measure(&options)?;
    }
    if options.only.iter().any(|part| part == "site-types") {
        report.tenants += &site_types::measure(&options)?;
    }
    if options.only.iter().any(|part| part == "sites") {
        report.tenants += &sites::measure(&options)?;
    }
    if options.only.iter().any(|part| part == "flash") {
        report.tenants += &flash::measure(&options)?;
    }
    if options.only.iter().any(|part| part == "flash-peak") {
        report.tenants += &flash_peak::measure(&options)?;
    }
    if options.only.iter().any(|part| part == "backups") {
        report.tenants += &backups::measure(&options)?;
    }
    if options.wants("kill") {
        let Side::Ours(mut cluster) = Side::start_ours(&options.binary) else {
            return Ok(());
        };
        let (killed, returned) = failover::kill_leader(&mut cluster, 50, options.kills);
        report.killed = Some(killed);
        report.returned = Some(returned);
        drop(cluster);
        report.through_sentinel = sentinel::measure(&options);
    }
    if options.wants("handover") {
        let Side::Ours(cluster) = Side::start_ours(&options.binary) else {
            return Ok(());
        };
        report.handed_over = Some(failover::hand_over(&cluster, 50, options.hand_overs)?);
    }
    println!("\n{}", report.markdown());
    report.write(&options)
}
