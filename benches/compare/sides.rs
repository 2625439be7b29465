//! The two sides of the comparison: a Redis primary with two replicas, and three members of ours.

use crate::load::{self, Keys, Mix, Plan, SET, Wait};
use quorate_testkit::ports::PortBlock;
use quorate_testkit::process::Process;
use quorate_testkit::{Cluster, ClusterOptions, Conn, RedisServer};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

/// One side, running.
pub enum Side {
    Redis { primary: RedisServer, replicas: Vec<RedisServer>, ports: PortBlock },
    Ours(Cluster),
}

impl Side {
    pub fn start_redis() -> Side {
        Side::start_peer(&RedisServer::binary(), "always")
    }

    /// Starts Redis or Valkey. Rewrites of the append-only file are off, so that none distorts a measurement.
    pub fn start_peer(binary: &Path, appendfsync: &str) -> Side {
        let settings = [
            ("repl-diskless-sync-delay", "0"),
            ("appendonly", "yes"),
            ("appendfsync", appendfsync),
            ("auto-aof-rewrite-percentage", "0"),
        ];
        let mut ports = PortBlock::take();
        let primary = RedisServer::start_binary(binary, &mut ports, &settings);
        let replicas = (0..2).map(|_| primary.start_replica(&mut ports, &settings)).collect();
        Side::Redis { primary, replicas, ports }
    }

    /// The name of the product, with the version of a peer.
    pub fn name(&self) -> String {
        let Side::Redis { primary, .. } = self else { return "Quorate".to_owned() };
        let info = primary.conn().cmd("INFO server").ok().and_then(|info| info.as_text()).unwrap_or_default();
        let version = |name: &str| Some(info.lines().find_map(|line| line.strip_prefix(name))?.rsplit_once('.')?.0);
        match version("valkey_version:") {
            Some(version) => format!("Valkey {version}"),
            None => format!("Redis {}", version("redis_version:").unwrap_or_default()),
        }
    }

    pub fn start_ours(binary: &Path) -> Side {
        Side::Ours(Cluster::start(ClusterOptions::new(binary).full_size()))
    }

    /// Starts Quorate with other settings.
    pub fn start_ours_with(binary: &Path, settings: &str) -> Side {
        Side::Ours(Cluster::start(ClusterOptions::new(binary).full_size().args(settings)))
    }

    /// All servers of this side, the leader first.
    pub fn servers(&self) -> Vec<SocketAddr> {
        match self {
            Side::Redis { primary, replicas, .. } => {
                std::iter::once(primary).chain(replicas).map(|server| server.addr).collect()
            }
            Side::Ours(cluster) => {
                let leader = cluster.leader();
                let others = (0..cluster.members.len()).filter(|at| *at != leader);
                std::iter::once(leader).chain(others).map(|at| cluster.members[at].client).collect()
            }
        }
    }

    /// The process of the leader.
    pub fn leader_process(&mut self) -> &mut Process {
        match self {
            Side::Redis { primary, .. } => &mut primary.process,
            Side::Ours(cluster) => {
                let leader = cluster.leader();
                cluster.members[leader].process()
            }
        }
    }

    /// The address that accepts writes.
    pub fn leader(&self) -> SocketAddr {
        match self {
            Side::Redis { primary, .. } => primary.addr,
            Side::Ours(cluster) => cluster.members[cluster.leader()].client,
        }
    }

    /// The leader's term; 0 for Redis.
    pub fn term(&self) -> io::Result<u64> {
        let Side::Ours(cluster) = self else { return Ok(0) };
        let info = Conn::open(cluster.members[cluster.leader()].client)?.cmd("INFO raft")?;
        let term = info.as_text().and_then(|info| info_field(&info, "raft_term"));
        term.ok_or_else(|| io::Error::other("INFO shows no term"))
    }

    /// A follower of Quorate.
    pub fn follower(&self) -> Option<SocketAddr> {
        match self {
            Side::Redis { .. } => None,
            Side::Ours(cluster) => Some(cluster.members[cluster.follower()].client),
        }
    }

    /// Writes the keys that GETs read.
    pub fn preload(&self, keys: u64) -> io::Result<()> {
        self.fill(SET.first, keys)
    }

    /// Sends a template once for each of `keys` keys.
    pub fn fill(&self, template: &'static str, keys: u64) -> io::Result<()> {
        let outcome = load::fill(self.leader(), template, keys)?;
        assert_eq!(outcome.errors, 0, "the fill met errors: {:?}", outcome.first_error);
        Ok(())
    }

    pub fn has_json(&self) -> bool {
        let reply = Conn::open(self.leader()).and_then(|mut conn| conn.cmd("JSON.GET none"));
        reply.is_ok_and(|reply| reply.error().is_none())
    }

    /// Waits until both replicas have all writes. Until then, Redis' primary holds their backlog in memory.
    pub fn await_replicas(&self) -> io::Result<()> {
        let mut conn = Conn::open(self.leader())?;
        // WAIT covers the writes up to the last one of its own connection.
        conn.cmd("SET replicated 1")?;
        for _ in 0..300 {
            if conn.cmd("WAIT 2 1000")?.as_int() == Some(2) {
                return Ok(());
            }
        }
        Err(io::Error::other("the replicas have not caught up"))
    }

    pub fn plan(&self, clients: usize, pipeline: usize, mix: Mix, keys: u64) -> Plan {
        let has_waitaof =
            |server: &RedisServer| server.conn().cmd("WAITAOF 0 0 0").is_ok_and(|reply| reply.error().is_none());
        let wait = match self {
            // Without other writes, a replica reports its sync only once a second.
            Side::Redis { primary, .. } if clients > 1 && has_waitaof(primary) => Wait::Synced,
            Side::Redis { .. } => Wait::Received,
            Side::Ours(_) => Wait::No,
        };
        Plan { clients, pipeline, mix, wait, keys: Keys::Random(keys) }
    }

    /// CPU time that each process of this side has used so far, the leader first.
    pub fn cpu_times(&mut self) -> Vec<Duration> {
        let of = |process: &Process| process.cpu_time().unwrap_or_default();
        match self {
            Side::Redis { primary, replicas, .. } => {
                std::iter::once(&*primary).chain(&*replicas).map(|server| of(&server.process)).collect()
            }
            Side::Ours(cluster) => {
                let leader = cluster.leader();
                let mut times: Vec<_> = cluster.members.iter_mut().map(|member| of(member.process())).collect();
                times.swap(0, leader);
                times
            }
        }
    }

    /// `used_memory` of the leader.
    pub fn used_memory(&self) -> Option<u64> {
        let info = Conn::open(self.leader()).ok()?.cmd("INFO memory").ok()?;
        info_field(&info.as_text()?, "used_memory")
    }

    /// Makes the server of [`Side::follower_resident_bytes`] return its freed memory to the system.
    pub fn purge_follower(&self) -> io::Result<()> {
        let addr = match self {
            Side::Redis { replicas, .. } => replicas[0].addr,
            Side::Ours(cluster) => cluster.members[cluster.follower()].client,
        };

        let reply = Conn::open(addr)?.cmd("MEMORY PURGE")?;
        reply.error().map_or(Ok(()), |error| Err(io::Error::other(error.to_owned())))
    }

    /// Resident memory of a follower or replica.
    pub fn follower_resident_bytes(&mut self) -> u64 {
        let resident = match self {
            Side::Redis { replicas, .. } => replicas[0].process.resident_bytes(),
            Side::Ours(cluster) => {
                let follower = cluster.follower();
                cluster.members[follower].process().resident_bytes()
            }
        };
        resident.unwrap_or(0)
    }
}

pub fn info_field(info: &str, name: &str) -> Option<u64> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.trim().parse().ok())
}
