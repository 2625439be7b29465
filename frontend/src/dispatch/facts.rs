//! Facts about the process, the connection and the disk for INFO and the admin service. (`quorate_raft` provides those
//! about the group.) They are copies, so holding them blocks nothing.

use std::net::SocketAddr;
use std::time::Instant;

/// Facts that do not change while the process runs.
#[derive(Clone, Debug)]
pub struct ServerFacts {
    /// 40 hex digits, different at every start.
    pub run_id: String,
    /// The [`node_id`] of this member.
    pub node_id: String,
    /// When the process started.
    pub started: Instant,
    /// The group's UUID.
    pub group: String,
    /// This member's id.
    pub member: u64,
    /// Port that clients connect to.
    pub port: u16,
    /// The data directory.
    pub dir: String,
    /// Path of the binary.
    pub executable: String,
    /// Path of the configuration file, empty if there is none.
    pub config_file: String,
}

/// The connection that sent the command.
#[derive(Clone, Debug)]
pub struct ClientFacts {
    /// Its id.
    pub id: u64,
    /// Its selected database.
    pub db: u16,
    /// Its name, empty if it has none.
    pub name: String,
    /// The name of its user.
    pub user: String,
    /// Its remote address.
    pub addr: Option<SocketAddr>,
}

/// Totals of all connections of this member.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientTotals {
    /// Open connections.
    pub connected: u64,
    /// Connections waiting in a blocking command.
    pub blocked: u64,
    /// Connections waiting in a blocking command with a timeout.
    pub with_timeout: u64,
    /// Connections with a WATCH.
    pub watching: u64,
    /// Bytes in all input and output buffers.
    pub buffers: u64,
    /// Bytes in the largest input buffer.
    pub max_input: u64,
    /// Bytes in the largest output buffer.
    pub max_output: u64,
}

/// Progress of loading the data.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoadingFacts {
    /// Start time in seconds since 1970.
    pub since_s: u64,
    /// Bytes to load; 0 while unknown.
    pub total: u64,
    /// Bytes loaded.
    pub loaded: u64,
}

/// The log and the checkpoint of this member.
#[derive(Clone, Copy, Debug, Default)]
pub struct StorageFacts {
    /// Bytes of log on disk.
    pub log_bytes: u64,
    /// Log segments on disk.
    pub log_segments: u64,
    /// Bytes of log entries in memory, for members that lag behind.
    pub log_cache_bytes: u64,
    /// Bytes that wait to be written to the log.
    pub log_queue_bytes: u64,
    /// Syncs since the start.
    pub fsyncs: u64,
    /// Their total duration in microseconds.
    pub fsync_us: u64,
    /// Whether acknowledged writes wait for a sync.
    pub sync_pending: bool,
    /// Background syncs so slow that writes had to wait.
    pub delayed_fsyncs: u64,
    /// Unix time in seconds of the last checkpoint; the time of the start if there was none since.
    pub last_checkpoint_s: u64,
    /// The writes in this checkpoint, counted as `View::writes` does.
    pub checkpoint_writes: u64,
    /// Whether the disk has room for the log.
    pub has_room: bool,
    /// Set while the data is loading.
    pub loading: Option<LoadingFacts>,
    /// Whether the log has failed, so that this member is about to stop.
    pub failed: bool,
}

/// The id of a member in the format of a Redis node id: 40 hex digits, the same on every member and after restarts.
pub fn node_id(group: &str, member: u64) -> String {
    let group: String = group.chars().filter(char::is_ascii_hexdigit).collect();
    format!("{:0>24}{member:016x}", &group[..group.len().min(24)])
}

/// The id of a group in the format of a Redis shard or replication id.
pub fn shard_id(group: &str) -> String {
    node_id(group, u64::MAX)
}

/// Splits `host:port`; the host may be an IPv6 address in brackets.
pub fn host_port(addr: &str) -> (&str, u16) {
    match addr.rsplit_once(':') {
        Some((host, port)) => (host.trim_start_matches('[').trim_end_matches(']'), port.parse().unwrap_or(0)),
        None => (addr, 0),
    }
}
