//! Settings as typed values.

use std::sync::Arc;
use std::time::Duration;

use quorate_raft::Activation;

use super::check::{is_loopback, is_wildcard};
use super::cores::{apply_threads_for, io_threads_for, usable_cores};
use super::settings::Settings;
use super::shapes::{self, BufferLimit};
use super::table::{Id, REPORTED_VERSIONS, WITNESS_LOG_BYTES};

/// `follower-mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowerMode {
    /// Serve the client through the leader.
    Proxy,
    /// Reply with `-MOVED`.
    Redirect,
}

/// `read-mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// The leader's lease.
    Lease,
    /// A round trip to a majority.
    Quorum,
    /// No barrier: return this member's applied state.
    Local,
}

impl ReadMode {
    /// The mode for a read that must not be stale. A lease serves only clients whose member has chosen it.
    #[must_use]
    pub fn linearizable(self) -> Self {
        if self == Self::Lease { Self::Lease } else { Self::Quorum }
    }
}

/// `appendfsync`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Appendfsync {
    /// A write is synced before it is acknowledged.
    Always,
    /// A write is synced within a second, unless the disk is slow.
    Everysec,
    /// The kernel decides when to write back.
    No,
}

impl Appendfsync {
    /// The value as CONFIG GET returns it.
    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Always => "always",
            Self::Everysec => "everysec",
            Self::No => "no",
        }
    }
}

/// `log-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Lines for people.
    Human,
    /// A JSON object per line.
    Json,
}

/// `loglevel`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the words of redis.conf")]
pub enum LogLevel {
    Debug,
    Verbose,
    Notice,
    Warning,
    Nothing,
}

/// `tls-auth-clients`, `tls-replication` and `tls-admin`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsMode {
    /// TLS is off, or clients need no certificate.
    No,
    /// TLS, or a client certificate, is required.
    Yes,
    /// Use TLS if the peer supports it, or verify a client certificate if the client sends one.
    Optional,
}

impl LogLevel {
    /// The filter for `tracing-subscriber`.
    pub fn as_filter(self) -> &'static str {
        match self {
            LogLevel::Debug => "trace",
            LogLevel::Verbose => "debug",
            LogLevel::Notice => "info",
            LogLevel::Warning => "warn",
            LogLevel::Nothing => "off",
        }
    }
}

/// Which clients may use a restricted command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allowance {
    /// Nobody.
    No,
    /// Everybody.
    Yes,
    /// Local clients.
    Local,
}

/// Default distances of the peer and admin ports from the client port.
const PEER_PORT_OFFSET: u32 = 10_000;
const ADMIN_PORT_OFFSET: u32 = 1_000;

impl Settings {
    fn yes(&self, id: Id) -> bool {
        self.number(id) != 0
    }

    /// A number that the table restricts to non-negative values.
    fn natural(&self, id: Id) -> u64 {
        self.number(id).max(0) as u64
    }

    fn size(&self, id: Id) -> usize {
        usize::try_from(self.natural(id)).unwrap_or(usize::MAX)
    }

    fn given_text(&self, id: Id) -> Option<Arc<str>> {
        Some(self.text(id)).filter(|text| !text.is_empty())
    }

    /// `port`.
    pub fn port(&self) -> u16 {
        self.natural(Id::Port) as u16
    }

    /// `tls-port`; 0: none.
    pub fn tls_port(&self) -> u16 {
        self.natural(Id::TlsPort) as u16
    }

    /// The port that this member announces to clients: `port`, or `tls-port` if there is no other.
    pub fn client_port(&self) -> u16 {
        if self.port() == 0 { self.tls_port() } else { self.port() }
    }

    /// `tls-cert-file`.
    pub fn tls_cert_file(&self) -> Option<Arc<str>> {
        self.given_text(Id::TlsCertFile)
    }

    /// `tls-key-file`.
    pub fn tls_key_file(&self) -> Option<Arc<str>> {
        self.given_text(Id::TlsKeyFile)
    }

    /// `tls-ca-cert-file`.
    pub fn tls_ca_cert_file(&self) -> Option<Arc<str>> {
        self.given_text(Id::TlsCaCertFile)
    }

    fn tls_mode(&self, id: Id) -> TlsMode {
        match self.number(id) {
            0 => TlsMode::No,
            1 => TlsMode::Yes,
            _ => TlsMode::Optional,
        }
    }

    /// `tls-auth-clients`.
    pub fn tls_auth_clients(&self) -> TlsMode {
        self.tls_mode(Id::TlsAuthClients)
    }

    /// `tls-replication`.
    pub fn tls_replication(&self) -> TlsMode {
        self.tls_mode(Id::TlsReplication)
    }

    /// `tls-cluster`.
    pub fn tls_cluster(&self) -> bool {
        self.yes(Id::TlsCluster)
    }

    /// `tls-admin`.
    pub fn tls_admin(&self) -> TlsMode {
        self.tls_mode(Id::TlsAdmin)
    }

    /// Whether the admin ports of the group accept HTTPS only: `tls-admin` is `yes`.
    pub fn requires_https(&self) -> bool {
        self.tls_admin() == TlsMode::Yes
    }

    /// `bind`: the addresses, and whether each is optional on this machine.
    pub fn bind(&self) -> Vec<(String, bool)> {
        let text = self.text(Id::Bind);
        let words = text.split_ascii_whitespace();
        words
            .map(|word| word.strip_prefix('-').map_or((word, false), |host| (host, true)))
            .map(|(host, optional)| match host {
                // Redis' notation for all addresses of one family.
                "*" => ("0.0.0.0".to_owned(), optional),
                "::*" => ("::".to_owned(), optional),
                host => (host.to_owned(), optional),
            })
            .collect()
    }

    /// `peer`: the `host:port` to listen on for other members.
    pub fn peer(&self) -> String {
        self.beside_port(Id::Peer, PEER_PORT_OFFSET)
    }

    /// `admin`: the `host:port` to listen on for admin HTTP.
    pub fn admin(&self) -> String {
        self.beside_port(Id::Admin, ADMIN_PORT_OFFSET)
    }

    fn beside_port(&self, id: Id, offset: u32) -> String {
        match self.given_text(id) {
            Some(address) => address.to_string(),
            None => format!("127.0.0.1:{}", u32::from(self.client_port()) + offset),
        }
    }

    /// `advertise-client`: the `host:port` where clients reach this member. Default: an address of the client port,
    /// preferably not loopback, or the host of the peer address if the port listens on all addresses.
    pub fn advertise_client(&self) -> String {
        if let Some(address) = self.given_text(Id::AdvertiseClient) {
            return address.to_string();
        }
        let bind = self.bind();
        let hosts = || bind.iter().map(|(host, _)| host.as_str());
        let beyond = hosts().find(|host| !is_loopback(host) && !is_wildcard(host));
        let all = bind.is_empty() || hosts().any(is_wildcard);
        match beyond.or_else(|| hosts().next().filter(|_| !all)) {
            Some(host) if host.contains(':') => format!("[{host}]:{}", self.client_port()),
            Some(host) => format!("{host}:{}", self.client_port()),
            None => self.on_the_peers_host(self.client_port()),
        }
    }

    /// `tenant-port-offset`.
    pub fn tenant_port_offset(&self) -> i32 {
        self.number(Id::TenantPortOffset) as i32
    }

    /// `cluster-client-port`.
    #[inline]
    pub fn cluster_client_port(&self) -> Option<u16> {
        Some(self.natural(Id::ClusterClientPort) as u16).filter(|port| *port != 0)
    }

    /// `sentinel-port`; 0: none.
    pub fn sentinel_port(&self) -> u16 {
        self.natural(Id::SentinelPort) as u16
    }

    /// `advertise-sentinel`: the `host:port` where clients reach the Sentinel port, if there is one.
    pub fn advertise_sentinel(&self) -> Option<String> {
        let (client, port) = (self.advertise_client(), Some(self.sentinel_port()).filter(|port| *port != 0)?);
        let given = self.given_text(Id::AdvertiseSentinel).map(|address| address.to_string());
        given.or_else(|| Some(format!("{}:{port}", client.rsplit_once(':')?.0)))
    }

    /// `sentinel-master-name`.
    pub fn sentinel_master_name(&self) -> Arc<str> {
        self.text(Id::SentinelMasterName)
    }

    /// `tls-sentinel`.
    pub fn tls_sentinel(&self) -> bool {
        self.yes(Id::TlsSentinel)
    }

    /// Whether CLUSTER commands work: `cluster-enabled`, or `follower-mode redirect`.
    pub fn cluster_enabled(&self) -> bool {
        self.yes(Id::ClusterEnabled) || self.follower_mode() == FollowerMode::Redirect
    }

    /// `site-pubsub`.
    pub fn site_pubsub(&self) -> bool {
        self.yes(Id::SitePubsub)
    }

    /// `cluster-per-master`.
    pub fn cluster_per_master(&self) -> bool {
        self.yes(Id::ClusterPerMaster)
    }

    /// `announce-moving`.
    pub fn announce_moving(&self) -> bool {
        self.yes(Id::AnnounceMoving)
    }

    /// `reported-version`.
    pub fn reported_version(&self) -> &'static str {
        REPORTED_VERSIONS[self.natural(Id::ReportedVersion) as usize]
    }

    /// `reported-version` if it was set explicitly, or else the choice with the index that the cluster has stored.
    #[doc(hidden)]
    pub fn reported_version_or(&self, stored: i64) -> &'static str {
        let of_cluster = usize::try_from(stored).ok().and_then(|index| REPORTED_VERSIONS.get(index).copied());
        of_cluster.filter(|_| !self.is_given(Id::ReportedVersion as usize)).unwrap_or_else(|| self.reported_version())
    }

    /// The index of the default of `reported-version`, which a new cluster stores.
    #[doc(hidden)]
    pub fn default_reported_version(&self) -> i64 {
        self.spec_at(Id::ReportedVersion as usize).default_value().number
    }

    /// `zone`.
    pub fn zone(&self) -> Option<Arc<str>> {
        self.given_text(Id::Zone)
    }

    /// `leader-priority`.
    pub fn leader_priority(&self) -> u32 {
        self.natural(Id::LeaderPriority) as u32
    }

    /// `advertise-peer`: the `host:port` where other members reach this one.
    pub fn advertise_peer(&self) -> String {
        self.given_text(Id::AdvertisePeer).map_or_else(|| self.peer(), |address| address.to_string())
    }

    /// `advertise-admin`: the `host:port` of this member's admin HTTP. Default: the address that it listens on, or the
    /// host of the peer address if it listens on all addresses.
    pub fn advertise_admin(&self) -> String {
        if let Some(address) = self.given_text(Id::AdvertiseAdmin) {
            return address.to_string();
        }
        let admin = self.admin();
        match shapes::split_address(&admin) {
            Some((host, port)) if is_wildcard(host) => self.on_the_peers_host(port),
            _ => admin,
        }
    }

    fn on_the_peers_host(&self, port: u16) -> String {
        let peer = self.advertise_peer();
        let host = peer.rsplit_once(':').map_or("127.0.0.1", |(host, _)| host);
        format!("{host}:{port}")
    }

    /// `initial-members` or `join`: admin addresses.
    pub fn addresses(&self, id: Id) -> Vec<String> {
        self.text(id).split_ascii_whitespace().map(str::to_owned).collect()
    }

    /// `unixsocket`, and its permissions unless they stay those of a new file.
    pub fn unixsocket(&self) -> Option<(std::path::PathBuf, Option<u32>)> {
        let mode = Some(self.natural(Id::Unixsocketperm) as u32).filter(|mode| *mode != 0);
        self.given_text(Id::Unixsocket).map(|path| (std::path::PathBuf::from(&*path), mode))
    }

    /// `expected-group`: a UUID in its usual form.
    pub fn expected_group(&self) -> Option<Arc<str>> {
        self.given_text(Id::ExpectedGroup)
    }

    /// `join-as`: true for a learner that never votes.
    pub fn joins_as_learner(&self) -> bool {
        self.number(Id::JoinAs) == 1
    }

    /// `join-as`: true for a witness, which votes and has no data.
    #[doc(hidden)]
    pub fn joins_as_witness(&self) -> bool {
        self.number(Id::JoinAs) == 2
    }

    /// Whether clients can connect only with TLS. The ports of Sentinel and of tenants then require it too.
    pub fn serves_only_tls(&self) -> bool {
        self.port() == 0 && self.tls_port() != 0
    }

    /// `requirepass`.
    pub fn requirepass(&self) -> Option<Arc<str>> {
        self.given_text(Id::Requirepass)
    }

    /// `authentication-timeout`; `None` if there is no limit.
    pub fn authentication_timeout(&self) -> Option<Duration> {
        Some(self.natural(Id::AuthenticationTimeout)).filter(|seconds| *seconds > 0).map(Duration::from_secs)
    }

    /// `protected-mode`.
    pub fn protected_mode(&self) -> bool {
        self.yes(Id::ProtectedMode)
    }

    /// `secret`; empty if there is none.
    pub fn secret(&self) -> Arc<str> {
        self.text(Id::Secret)
    }

    /// `admin-token`.
    pub fn admin_token(&self) -> Option<Arc<str>> {
        self.given_text(Id::AdminToken)
    }

    /// `viewer-token`, if set.
    pub fn viewer_token(&self) -> Option<Arc<str>> {
        self.given_text(Id::ViewerToken)
    }

    /// `enable-debug-command`.
    pub fn enable_debug_command(&self) -> Allowance {
        match self.number(Id::EnableDebugCommand) {
            1 => Allowance::Yes,
            2 => Allowance::Local,
            _ => Allowance::No,
        }
    }

    /// `maxclients`.
    pub fn maxclients(&self) -> u64 {
        self.natural(Id::Maxclients)
    }

    /// `timeout`; `None` keeps idle clients.
    pub fn timeout(&self) -> Option<Duration> {
        Some(self.natural(Id::Timeout)).filter(|seconds| *seconds > 0).map(Duration::from_secs)
    }

    /// `tcp-keepalive`; `None` if it is off.
    pub fn tcp_keepalive(&self) -> Option<Duration> {
        Some(self.natural(Id::TcpKeepalive)).filter(|seconds| *seconds > 0).map(Duration::from_secs)
    }

    /// `tcp-backlog`.
    pub fn tcp_backlog(&self) -> u32 {
        self.natural(Id::TcpBacklog) as u32
    }

    /// `proto-max-bulk-len`.
    pub fn proto_max_bulk_len(&self) -> usize {
        self.size(Id::ProtoMaxBulkLen)
    }

    /// `client-query-buffer-limit`.
    pub fn client_query_buffer_limit(&self) -> usize {
        self.size(Id::ClientQueryBufferLimit)
    }

    /// `reply-memory-limit`.
    pub fn reply_memory_limit(&self) -> usize {
        self.size(Id::ReplyMemoryLimit)
    }

    /// `client-output-buffer-limit` for normal clients, replicas and subscribers. Cache the result with
    /// [`Settings::generation`], because this parses the text.
    pub fn client_output_buffer_limits(&self) -> [BufferLimit; 3] {
        shapes::read_buffer_limits(&self.text(Id::ClientOutputBufferLimit)).unwrap_or_default()
    }

    /// `tracking-table-max-keys`; 0: no limit.
    pub fn tracking_table_max_keys(&self) -> usize {
        self.natural(Id::TrackingTableMaxKeys) as usize
    }

    /// `notify-keyspace-events`: letters.
    pub fn notify_keyspace_events(&self) -> Arc<str> {
        self.text(Id::NotifyKeyspaceEvents)
    }

    /// `dir`.
    pub fn dir(&self) -> std::path::PathBuf {
        std::path::PathBuf::from(&*self.text(Id::Dir))
    }

    /// `flash-dir`, or else `dir`.
    pub fn flash_dir(&self) -> std::path::PathBuf {
        self.given_text(Id::FlashDir).map_or_else(|| self.dir(), |dir| std::path::PathBuf::from(&*dir))
    }

    /// `flash-max-bytes`; `None` for the default, which depends on the file system.
    pub fn flash_max_bytes(&self) -> Option<u64> {
        Some(self.natural(Id::FlashMaxBytes)).filter(|bytes| *bytes > 0)
    }

    /// `databases`.
    pub fn databases(&self) -> u16 {
        self.natural(Id::Databases) as u16
    }

    /// `maxmemory`; 0: no limit.
    pub fn maxmemory(&self) -> u64 {
        self.natural(Id::Maxmemory)
    }

    /// `memory-limit`; 0: the member detects it.
    pub fn memory_limit(&self) -> u64 {
        self.natural(Id::MemoryLimit)
    }

    /// `appendfsync`.
    pub fn appendfsync(&self) -> Appendfsync {
        match self.number(Id::Appendfsync) {
            0 => Appendfsync::Everysec,
            1 => Appendfsync::Always,
            _ => Appendfsync::No,
        }
    }

    /// `checkpoint-log-bytes`.
    pub fn checkpoint_log_bytes(&self) -> u64 {
        self.natural(Id::CheckpointLogBytes)
    }

    /// `snapshot-rate`; zero: no limit.
    pub fn snapshot_rate(&self) -> u64 {
        self.natural(Id::SnapshotRate)
    }

    /// `backup-dir`, if set.
    pub fn backup_dir(&self) -> Option<std::path::PathBuf> {
        self.given_text(Id::BackupDir).map(|dir| std::path::PathBuf::from(&*dir))
    }

    /// Whether `backup-compression` is on.
    pub fn compresses_backups(&self) -> bool {
        self.natural(Id::BackupCompression) != 0
    }

    /// `backup-key-file`, if set.
    pub fn backup_key_file(&self) -> Option<std::path::PathBuf> {
        self.given_text(Id::BackupKeyFile).map(|file| std::path::PathBuf::from(&*file))
    }

    /// `backup-interval`.
    pub fn backup_interval(&self) -> Duration {
        Duration::from_millis(self.natural(Id::BackupInterval))
    }

    /// `archive-bytes`; `None` for the default, which depends on the file system.
    pub fn archive_bytes(&self) -> Option<u64> {
        Some(self.natural(Id::ArchiveBytes)).filter(|bytes| *bytes > 0)
    }

    /// `change-log-bytes`.
    pub fn change_log_bytes(&self) -> u64 {
        self.size(Id::ChangeLogBytes) as u64
    }

    /// `link-spool-bytes`.
    pub fn link_spool_bytes(&self) -> u64 {
        self.size(Id::LinkSpoolBytes) as u64
    }

    /// `backup-keep`.
    pub fn backup_keep(&self) -> usize {
        self.size(Id::BackupKeep)
    }

    /// `replace-after`; `None`: never.
    pub fn replace_after(&self) -> Option<Duration> {
        Some(Duration::from_millis(self.natural(Id::ReplaceAfter))).filter(|time| !time.is_zero())
    }

    /// `check-interval`; zero: never.
    pub fn check_interval(&self) -> Duration {
        Duration::from_millis(self.natural(Id::CheckInterval))
    }

    /// `checkpoint-interval`.
    pub fn checkpoint_interval(&self) -> Duration {
        Duration::from_millis(self.natural(Id::CheckpointInterval))
    }

    /// `keep-log-bytes`.
    pub fn keep_log_bytes(&self) -> u64 {
        self.natural(Id::KeepLogBytes)
    }

    /// Runs `update` with `witness-log-bytes` now, and whenever that changes.
    #[doc(hidden)]
    pub fn follow_witness_log_bytes(&self, update: impl Fn(u64) + Send + Sync + 'static) {
        let index = self.index(WITNESS_LOG_BYTES.name).expect("the table has this setting");
        let hook = move |settings: &Settings| {
            update(settings.value_at(index).number.unsigned_abs());
            Ok(())
        };
        let _ = hook(self);
        self.on_change_at(index, hook);
    }

    /// `segment-bytes`.
    pub fn segment_bytes(&self) -> u64 {
        self.natural(Id::SegmentBytes)
    }

    /// `log-cache-bytes`.
    pub fn log_cache_bytes(&self) -> usize {
        self.size(Id::LogCacheBytes)
    }

    /// `checkpoint-cache-bytes`.
    pub fn checkpoint_cache_bytes(&self) -> u64 {
        self.natural(Id::CheckpointCacheBytes)
    }

    /// `follower-mode`.
    pub fn follower_mode(&self) -> FollowerMode {
        if self.number(Id::FollowerMode) == 1 { FollowerMode::Redirect } else { FollowerMode::Proxy }
    }

    /// Whether clients see this member as a master: the leader, and with `follower-role master` also a follower that
    /// forwards commands. HELLO, INFO, ROLE and CONFIG GET all use this function, so that they agree.
    pub fn is_master(&self, leads: bool) -> bool {
        leads || self.follower_mode() == FollowerMode::Proxy && self.number(Id::FollowerRole) == 1
    }

    /// `linearizable-readonly`.
    pub fn linearizable_readonly(&self) -> bool {
        self.yes(Id::LinearizableReadonly)
    }

    /// `read-mode`.
    pub fn read_mode(&self) -> ReadMode {
        match self.number(Id::ReadMode) {
            0 => ReadMode::Lease,
            1 => ReadMode::Quorum,
            _ => ReadMode::Local,
        }
    }

    /// `write-timeout`.
    pub fn write_timeout(&self) -> Duration {
        Duration::from_millis(self.natural(Id::WriteTimeout))
    }

    /// `heartbeat-ms`.
    pub fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.natural(Id::HeartbeatMs))
    }

    /// `failover-silence-ms`; `None` without `fast-failover`.
    pub fn failover_silence(&self) -> Option<Duration> {
        let silence = match self.natural(Id::FailoverSilenceMs) {
            0 => (self.election_timeout().0 * 4 / 5).max(self.heartbeat() * 3),
            ms => Duration::from_millis(ms),
        };
        (self.number(Id::FastFailover) != 0).then_some(silence)
    }

    /// `election-timeout-ms`: the minimum and the maximum.
    pub fn election_timeout(&self) -> (Duration, Duration) {
        let shortest = self.natural(Id::ElectionTimeoutMs);
        (Duration::from_millis(shortest), Duration::from_millis(shortest * 3 / 2))
    }

    /// `shutdown-timeout`.
    pub fn shutdown_timeout(&self) -> Duration {
        Duration::from_secs(self.natural(Id::ShutdownTimeout))
    }

    /// `loglevel`.
    pub fn loglevel(&self) -> LogLevel {
        match self.number(Id::Loglevel) {
            0 => LogLevel::Debug,
            1 => LogLevel::Verbose,
            2 => LogLevel::Notice,
            3 => LogLevel::Warning,
            _ => LogLevel::Nothing,
        }
    }

    /// `logfile`.
    pub fn logfile(&self) -> Option<Arc<str>> {
        self.given_text(Id::Logfile)
    }

    /// `log-format`.
    pub fn log_format(&self) -> LogFormat {
        if self.number(Id::LogFormat) == 1 { LogFormat::Json } else { LogFormat::Human }
    }

    /// `slowlog-log-slower-than`; `None` if the slow log is off.
    pub fn slowlog_log_slower_than(&self) -> Option<Duration> {
        u64::try_from(self.number(Id::SlowlogLogSlowerThan)).ok().map(Duration::from_micros)
    }

    /// The threshold and the length of COMMANDLOG's logs of large requests and of large replies.
    pub fn large_command_logs(&self) -> [(i64, u64); 2] {
        [
            (self.number(Id::CommandlogRequestLargerThan), self.natural(Id::CommandlogLargeRequestMaxLen)),
            (self.number(Id::CommandlogReplyLargerThan), self.natural(Id::CommandlogLargeReplyMaxLen)),
        ]
    }

    /// `slowlog-max-len`.
    pub fn slowlog_max_len(&self) -> usize {
        self.size(Id::SlowlogMaxLen)
    }

    /// `latency-monitor-threshold` in milliseconds; 0: off.
    pub fn latency_monitor_threshold_ms(&self) -> u64 {
        self.natural(Id::LatencyMonitorThreshold)
    }

    /// `latency-tracking`.
    pub fn latency_tracking(&self) -> bool {
        self.yes(Id::LatencyTracking)
    }

    /// `latency-tracking-info-percentiles`.
    pub fn latency_percentiles(&self) -> Vec<f64> {
        let text = self.text(Id::LatencyTrackingInfoPercentiles);
        text.split_ascii_whitespace().filter_map(|word| word.parse().ok()).collect()
    }

    /// `io-threads`, or one thread per core except the core that consensus needs.
    pub fn io_threads(&self) -> usize {
        match self.size(Id::IoThreads) {
            0 => io_threads_for(usable_cores()),
            threads => threads,
        }
    }

    /// `apply-threads`, or the number that suits the cores.
    pub fn apply_threads(&self) -> usize {
        usize::try_from(self.number(Id::ApplyThreads)).unwrap_or_else(|_| apply_threads_for(usable_cores()))
    }

    /// `apply-threads-always-active`.
    pub fn apply_activation(&self) -> Activation {
        if self.yes(Id::ApplyThreadsAlwaysActive) { Activation::Always } else { Activation::UnderLoad }
    }

    /// The longest time for which this member may miss a change that concerns cached values or users. An election
    /// usually ends before. A notice can wait for one more election timeout, while a command of the client is pending.
    pub fn staleness_limit(&self) -> Duration {
        self.election_timeout().0 * 9
    }

    /// `aclfile`
    pub fn aclfile(&self) -> Option<Arc<str>> {
        self.given_text(Id::Aclfile)
    }

    /// The commands that `rename-command` disables, in lower case.
    pub fn disabled_commands(&self) -> Vec<String> {
        self.text(Id::RenameCommand).lines().map(str::to_owned).collect()
    }

    /// The lines of `user`.
    pub fn user_lines(&self) -> Option<Arc<str>> {
        self.given_text(Id::User)
    }

    /// `maxmemory-clients` in bytes; `None`: no limit.
    pub fn maxmemory_clients(&self) -> Option<u64> {
        /// As in Redis, so that a mistake cannot lock out the client that would correct it.
        const LEAST: u64 = 128 << 10;
        let number = self.number(Id::MaxmemoryClients);
        let bytes = u64::try_from(number).unwrap_or(self.maxmemory() / 100 * number.unsigned_abs().min(100));
        (bytes > 0).then_some(bytes.max(LEAST))
    }
}
