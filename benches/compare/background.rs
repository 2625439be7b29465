//! The kinds of background work through which `steady.rs` measures, and how each side is made to do them.

use std::net::SocketAddr;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, ensure};
use quorate_testkit::Conn;
use quorate_testkit::cli::run;
use quorate_testkit::tenants::reshard;

use crate::load::{self, Keys, Mix, Plan, Wait};
use crate::sides::{Side, info_field};

/// The template of the stored keys, and of the clients' writes.
pub const SET_500: &str = "SET key:# @500";
/// Work that takes longer has failed.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The pause between two questions whether the work has ended.
const POLL_PAUSE: Duration = Duration::from_millis(200);
/// The keys of [`Work::Expiry`] live this long, for each million. They must be stored, and saved, before they expire.
const LIFE_OF_A_MILLION: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    None,
    /// Whatever a server does by itself right after all keys were loaded.
    AfterLoad,
    /// All three servers save at once.
    Checkpoint,
    Backup,
    Comparison,
    /// As many keys again were stored, and two thirds of them deleted at random.
    Defragmenting,
    /// Half as many keys again expire in the same millisecond.
    Expiry,
    /// The keys fill `maxmemory`, and half of the writes are for new keys.
    Eviction,
    /// A fourth server gets all data.
    Snapshot,
    /// Half of the keys move to a second shard.
    Move,
}

impl Work {
    pub const ALL: [Work; 10] = [
        Work::None,
        Work::AfterLoad,
        Work::Checkpoint,
        Work::Backup,
        Work::Comparison,
        Work::Defragmenting,
        Work::Expiry,
        Work::Eviction,
        Work::Snapshot,
        Work::Move,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Work::None => "calm",
            Work::AfterLoad => "after a bulk load",
            Work::Checkpoint => "checkpoint",
            Work::Backup => "backup",
            Work::Comparison => "comparison",
            Work::Defragmenting => "defragmenting",
            Work::Expiry => "mass expiry",
            Work::Eviction => "eviction",
            Work::Snapshot => "snapshot",
            Work::Move => "move",
        }
    }

    /// The number of keys from which the clients choose, if `stored` are stored.
    pub fn key_range(self, stored: u64) -> u64 {
        if self == Work::Eviction { 2 * stored } else { stored }
    }

    /// Stores the keys, and all else that the work needs.
    pub fn prepare(self, side: &Side, keys: u64) -> anyhow::Result<()> {
        side.fill(SET_500, keys)?;

        let mut start = SystemTime::now();
        match self {
            Work::AfterLoad => return Ok(()),
            Work::Defragmenting => leave_gaps(side, keys)?,
            Work::Expiry => {
                start += LIFE_OF_A_MILLION.mul_f64(keys as f64 / 1e6);
                let deadline = start + Duration::from_secs(2);
                let deadline_ms = deadline.duration_since(SystemTime::UNIX_EPOCH)?.as_millis();
                side.fill(format!("SET old:# @500 PXAT {deadline_ms}").leak(), keys / 2)?;
            }
            Work::Eviction => {
                let used = side.used_memory().context("INFO shows no used_memory")?;
                tell(side.leader(), &format!("CONFIG SET maxmemory-policy allkeys-lru maxmemory {used}"))?;
            }
            _ => {}
        }

        settle(side)?;
        sleep(start.duration_since(SystemTime::now()).unwrap_or_default());
        Ok(())
    }

    /// Starts the work, and returns when it has ended. Redis and Valkey stay calm where they have no such work.
    pub fn perform(self, side: &mut Side, keys: u64) -> anyhow::Result<()> {
        let servers = side.servers();
        match (self, side) {
            (Work::None | Work::AfterLoad | Work::Eviction, _)
            | (Work::Comparison | Work::Move, Side::Redis { .. }) => {}
            (Work::Checkpoint, _) => save(&servers)?,
            (Work::Backup, Side::Redis { .. }) => save(&servers[..1])?,
            (Work::Backup, Side::Ours(cluster)) => {
                let file = cluster.root().join("backup");
                run(&cluster.members[cluster.leader()], &format!("backup {}", file.display()));
            }
            (Work::Comparison, Side::Ours(cluster)) => drop(run(&cluster.members[0], "check")),
            (Work::Defragmenting, _) => defragment(&servers)?,
            (Work::Expiry, _) => until(|| Ok(tell(servers[0], "DBSIZE")?.as_int() <= Some(keys as i64 + 1)))?,
            (Work::Snapshot, Side::Redis { primary, replicas, ports }) => {
                replicas.push(primary.start_replica(ports, &[]));
            }
            (Work::Snapshot, Side::Ours(cluster)) => drop(cluster.grow("")),
            (Work::Move, Side::Ours(cluster)) => reshard(&cluster.members[0], "default 2"),
        }
        Ok(())
    }
}

/// Sends a command that must succeed.
fn tell(server: SocketAddr, command: &str) -> anyhow::Result<quorate_testkit::Value> {
    let reply = Conn::open(server)?.cmd(command)?;
    ensure!(reply.error().is_none(), "{command}: {reply:?}");
    Ok(reply)
}

fn info(server: SocketAddr, section: &str, field: &str) -> anyhow::Result<u64> {
    let text = tell(server, &format!("INFO {section}"))?.as_text().unwrap_or_default();
    info_field(&text, field).with_context(|| format!("INFO shows no {field}"))
}

fn until(mut has_ended: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let start = Instant::now();
    loop {
        sleep(POLL_PAUSE);
        if has_ended()? {
            return Ok(());
        }
        ensure!(start.elapsed() < TIMEOUT, "the background work did not end");
    }
}

/// Ends the work that the load has caused, also the kernel's.
fn settle(side: &Side) -> anyhow::Result<()> {
    side.await_replicas()?;
    if let Side::Ours(cluster) = side {
        cluster.members.iter().for_each(|member| drop(run(member, "snapshot")));
    }
    rustix::fs::sync();
    Ok(())
}

fn save(servers: &[SocketAddr]) -> anyhow::Result<()> {
    for server in servers {
        tell(*server, "BGSAVE")?;
    }
    for server in servers {
        until(|| Ok(info(*server, "persistence", "rdb_bgsave_in_progress")? == 0))?;
    }
    Ok(())
}

fn leave_gaps(side: &Side, keys: u64) -> anyhow::Result<()> {
    side.fill("SET gap:# @500", keys)?;

    // Random draws repeat, so 1.1 for each key hit two thirds of them.
    let draws = Keys::Sample(keys, keys * 11 / 10);
    let plan = Plan { clients: 16, pipeline: 64, mix: Mix::only("DEL gap:#"), wait: Wait::No, keys: draws };
    load::run(side.leader(), plan, Duration::ZERO, Duration::ZERO)?;
    Ok(())
}

fn defragment(servers: &[SocketAddr]) -> anyhow::Result<()> {
    // The least effort would take minutes.
    let settings = "active-defrag-ignore-bytes 10mb active-defrag-cycle-min 25 activedefrag yes";
    for server in servers {
        let reply = Conn::open(*server)?.cmd(&format!("CONFIG SET {settings}"))?;
        if let Some(error) = reply.error() {
            println!("  this server stays calm, because it cannot defragment: {error}");
            return Ok(());
        }
    }

    for server in servers {
        until(|| {
            let has_begun = info(*server, "stats", "active_defrag_hits")? > 0;
            Ok(has_begun && info(*server, "memory", "active_defrag_running")? == 0)
        })?;
    }
    Ok(())
}
