//! Identity, timeouts and limits of a node.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use quorate_storage::checkpoint::{CheckpointConfig, CheckpointStore};
use quorate_storage::disk::{Disk, OsDisk};
use quorate_storage::wal::WalConfig;
use uuid::Uuid;

use crate::clock::GroupClock;
use crate::skips::Skips;
use crate::stream::PeerTls;
use crate::types::{Member, MemberId};

/// Default number of bytes that a checkpoint writes in one step. Other work waits for at most one step.
pub(crate) const CHECKPOINT_STEP_BYTES: usize = 16 << 10;

/// Restarts the process at once and drops its state in memory. Does not return.
pub type Restart = Arc<dyn Fn() + Send + Sync>;

/// The identity of this member. The caller keeps it in the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The group's UUID, created at bootstrap.
    pub cluster: Uuid,
    /// This member's id.
    pub member: MemberId,
    /// This member's incarnation (see [`Member::incarnation`]).
    pub incarnation: Uuid,
}

/// Raft's timeouts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftTimings {
    /// The leader's heartbeat interval.
    pub heartbeat: Duration,
    /// A follower starts an election when it has heard nothing for `election_max` (the lease that it has granted) and
    /// then for a random time between `election_min` and `election_max`.
    pub election_min: Duration,
    /// The upper bound. Also the greatest length of a leader's lease, and of the time in which a restarted member does
    /// not vote.
    pub election_max: Duration,
}

/// When a leader sends heartbeats. Invariant: the two times together are shorter than `election_min`.
pub(crate) struct Heartbeats {
    pub(crate) interval: Duration,
    /// For how long an answer of a member replaces its heartbeats.
    pub(crate) spared: Duration,
}

impl RaftTimings {
    pub(crate) fn main_heartbeats(&self) -> Heartbeats {
        let spared = (self.election_min.saturating_sub(self.heartbeat) / 8).min(4 * self.heartbeat);
        Heartbeats { interval: self.heartbeat, spared }
    }

    /// The followers of a dependent group watch their leader's process, and reads renew the lease. So its heartbeats
    /// only keep openraft accepting writes, which takes an answer in each `election_max`. With hundreds of groups
    /// awake, they cost more than the writes.
    pub(crate) fn dependent_heartbeats(&self) -> Heartbeats {
        let interval = (self.election_min * 3 / 5).clamp(self.heartbeat, 3 * self.heartbeat);
        Heartbeats { interval, spared: (self.election_min.saturating_sub(interval) / 2).min(interval) }
    }
}

impl Default for RaftTimings {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(60),
            election_min: Duration::from_millis(150),
            election_max: Duration::from_millis(350),
        }
    }
}

/// The least time between two checkpoints or comparisons of a [paged](crate::StateMachine::paged_bytes) state: two
/// minutes a GB.
pub(crate) fn paged_interval(bytes: u64) -> Duration {
    Duration::from_millis((bytes >> 20) * 120_000 / 1024)
}

/// Limits on memory, messages and checkpoints.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum size of a frame between peers.
    pub frame_bytes: usize,
    /// Maximum size of a proposed unit. It must leave room in a frame.
    pub unit_bytes: usize,
    /// Maximum bytes of units in one entry, unless one unit alone is larger.
    pub batch_bytes: usize,
    /// Maximum number of units in one entry.
    pub batch_units: usize,
    /// Maximum number of proposed entries in flight.
    pub in_flight: usize,
    /// Maximum number of waiting units. More get [`crate::ProposeError::Overloaded`].
    pub queue_units: usize,
    /// Growth of the log after which a checkpoint is taken.
    pub checkpoint_log_bytes: u64,
    /// Time after which a checkpoint is taken if anything was applied.
    pub checkpoint_interval: Duration,
    /// Bytes of a checkpoint that are written in one step.
    pub checkpoint_step_bytes: usize,
    /// Bytes of entries that the log keeps for lagging members although a checkpoint holds them.
    pub keep_log_bytes: u64,
    /// Time between two comparisons of the members' data; zero: never.
    pub check_interval: Duration,
    /// Maximum bytes of snapshots sent per second; zero: unlimited.
    pub snapshot_rate: u64,
    /// Maximum bytes of a snapshot in one frame.
    pub snapshot_frame_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            frame_bytes: 80 << 20,
            unit_bytes: 64 << 20,
            batch_bytes: 1 << 20,
            batch_units: 4096,
            in_flight: 4,
            queue_units: 65_536,
            checkpoint_log_bytes: 256 << 20,
            checkpoint_interval: Duration::from_secs(15 * 60),
            checkpoint_step_bytes: CHECKPOINT_STEP_BYTES,
            keep_log_bytes: 32 << 20,
            check_interval: Duration::from_secs(600),
            snapshot_rate: 0,
            snapshot_frame_bytes: 256 << 10,
        }
    }
}

/// The progress of a node that loads its checkpoint and replays its log. For display only.
#[derive(Debug, Default)]
pub struct LoadProgress {
    /// Bytes to load; zero until this is known.
    pub total: AtomicU64,
    /// Bytes loaded.
    pub loaded: AtomicU64,
}

/// Decides about a connection by the address of its dialler, and that of the peer port.
pub type PeerFilter = Arc<dyn Fn(SocketAddr, SocketAddr) -> bool + Send + Sync>;

/// The configuration of a node.
#[derive(Clone)]
pub struct NodeConfig {
    /// The member's identity.
    pub identity: Identity,
    /// The data directory. This crate keeps `wal/`, `checkpoint/` and its markers in it.
    pub dir: PathBuf,
    /// The address on which the peer port listens.
    pub listen: String,
    /// The shared secret that authenticates members to each other. May be empty.
    pub secret: String,
    /// Limits who may connect, in place of a secret.
    pub peer_filter: Option<PeerFilter>,
    /// Encrypts the connections between members.
    pub tls: Option<Arc<dyn PeerTls>>,
    /// Raft's timeouts.
    pub timings: RaftTimings,
    /// Turns on fast failover, which replaces a leader after this time without a sign of its machine.
    pub silence: Option<Duration>,
    /// Limits.
    pub limits: Limits,
    /// The disk with the log and the markers.
    pub disk: Arc<dyn Disk>,
    /// The layout of the log.
    pub wal: WalConfig,
    /// The configuration of the checkpoint store.
    pub checkpoint: CheckpointConfig,
    /// Receives the progress of loading.
    pub progress: Arc<LoadProgress>,
    /// Group time, and this machine's wall clock.
    pub clock: Arc<GroupClock>,
    /// Restarts the process when an entry made the state machine panic. Without it the node stops.
    pub restart: Option<Restart>,
    /// The records of units that crash or hang, and how long a start pauses for an operator if there is such a unit.
    pub skips: Option<(Arc<Skips>, Duration)>,
}

impl NodeConfig {
    /// The defaults for everything that has one.
    pub fn new(identity: Identity, dir: impl Into<PathBuf>, listen: impl Into<String>) -> Self {
        Self {
            identity,
            dir: dir.into(),
            listen: listen.into(),
            secret: String::new(),
            peer_filter: None,
            tls: None,
            timings: RaftTimings::default(),
            silence: None,
            limits: Limits::default(),
            disk: Arc::new(OsDisk),
            wal: WalConfig::default(),
            checkpoint: CheckpointConfig::default(),
            progress: Arc::default(),
            clock: Arc::default(),
            restart: None,
            skips: None,
        }
    }
}

/// How this member takes part in a group.
#[derive(Clone, Debug)]
pub enum Start {
    /// Begins a new group with this member alone. If the disk holds the group already, this is the same as `Open`.
    Bootstrap(Member),
    /// Opens a group that is on the disk, or that this member has just joined. [`Member`] holds this member's current
    /// addresses. If the group knows others, the leader corrects them.
    Open(Member),
}

/// Returns the address at which a member serves the clients of a dependent group, given that for the main group.
pub type ClientAddress = Arc<dyn Fn(MemberId, &str) -> String + Send + Sync>;

/// This member's replica of a group that depends on the main group. They share the log, the clock and the connections.
pub struct Dependent {
    /// Its placement number.
    pub number: u32,
    /// The first voters; the same on all members. The first one begins the group, and each of the others if those
    /// before it do not. Empty for a group that begins with a state ([`crate::Node::seed_group`]).
    pub founders: Vec<MemberId>,
    /// The directory for the group's markers.
    pub dir: PathBuf,
    /// The group's own store, because a full checkpoint rewrites all of it.
    pub checkpoints: CheckpointStore,
    /// See [`NodeConfig::skips`].
    pub skips: Option<(Arc<Skips>, Duration)>,
    /// Receives the progress of loading.
    pub progress: Arc<LoadProgress>,
}
