//! The settings with an effect, in one table for flags, file, CONFIG and `--help`.

use quorate_keyspace::eviction::POLICIES;
use quorate_raft::ApplyThreads;

use super::shapes;
use super::spec::{
    FACT, FIXED, Kind, MILLISECONDS, NEVER_SHOWN, PATH, PINNED, PROTECTED, REPEATED, REPLICATED, SECONDS, SENSITIVE,
    Spec, WORDS,
};

/// The choices of `reported-version`.
pub(super) const REPORTED_VERSIONS: &[&str] = &["7.2.5", "7.4.0"];

/// It has no [`Id`], because that released enum cannot grow. Queries read it from their shard's state.
const SEARCH_DEFAULT_DIALECT: Spec = Spec {
    name: "search-default-dialect",
    alias: "",
    kind: Kind::Int(1, 4),
    default: "1",
    flags: REPLICATED,
    topic: "Search",
    help: "Dialect of the search queries that have no DIALECT",
};

/// It has no [`Id`] either.
pub(super) const WITNESS_LOG_BYTES: Spec = Spec {
    name: "witness-log-bytes",
    alias: "",
    kind: Kind::Memory(1 << 20, ANY),
    default: "1gb",
    flags: NONE,
    topic: "Witnesses",
    help: "Log that a witness keeps for each shard while a copy lacks it; at this size, the shard rejects writes that \
           add data",
};

macro_rules! settings {
    ($( [$topic:literal]
        $( $id:ident $name:literal $(or $alias:literal)?, $kind:expr, $default:literal, $flags:expr, $help:literal; )*
    )*) => {
        /// The settings, for access from code.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Id { $($( #[doc = concat!("`", $name, "`: ", $help)] $id, )*)* }

        pub(super) static LIVE: &[Spec] = &[ $($( Spec {
            name: $name, alias: concat!($($alias)?), kind: $kind, default: $default, flags: $flags, topic: $topic,
            help: $help,
        }, )*)* SEARCH_DEFAULT_DIALECT, WITNESS_LOG_BYTES ];
    };
}

const INT_MAX: i64 = i32::MAX as i64;
const ANY: i64 = i64::MAX;
const NONE: u32 = 0;

/// Values of `follower-mode`, by index.
pub(super) const FOLLOWER_MODES: &[&str] = &["proxy", "redirect"];
/// Values of `read-mode`, by index.
pub(super) const READ_MODES: &[&str] = &["lease", "quorum", "local"];
/// Values of `backup-compression`, by index.
pub(super) const BACKUP_COMPRESSIONS: &[&str] = &["no", "gzip"];
/// Values of `log-format`, by index.
pub(super) const LOG_FORMATS: &[&str] = &["human", "json"];
/// Values of `loglevel`, by index.
pub(super) const LOG_LEVELS: &[&str] = &["debug", "verbose", "notice", "warning", "nothing"];
/// Values of the settings for TLS, by index.
pub(super) const TLS_MODES: &[&str] = &["no", "yes", "optional"];
/// Values of the settings that restrict a command, by index: nobody, everybody, or local clients.
pub(super) const ALLOWANCES: &[&str] = &["no", "yes", "local"];

settings! {
    ["Network"]
    Port "port", Kind::Int(0, 65535), "7001", PINNED, "Port for clients";
    Bind "bind", Kind::Shaped(shapes::bind), "127.0.0.1 -::1", PINNED | WORDS,
        "Addresses to listen on for clients; an address with a leading '-' may be unavailable";
    Peer "peer", Kind::Shaped(shapes::address), "", PINNED,
        "HOST:PORT to listen on for other members [default: 127.0.0.1, client port + 10000]";
    Admin "admin", Kind::Shaped(shapes::address), "", PINNED,
        "HOST:PORT to listen on for admin HTTP [default: 127.0.0.1, client port + 1000]";
    AdvertiseClient "advertise-client", Kind::Shaped(shapes::address), "", PINNED,
        "HOST:PORT at which clients reach this member, if it differs from the listening address";
    AdvertisePeer "advertise-peer", Kind::Shaped(shapes::address), "", PINNED,
        "HOST:PORT at which other members reach this member, if it differs from 'peer'";
    AdvertiseAdmin "advertise-admin", Kind::Shaped(shapes::address), "", PINNED,
        "HOST:PORT at which this member's admin HTTP is reached, if it differs from 'admin'";
    TenantPortOffset "tenant-port-offset", Kind::Int(-65535, 65535), "0", PINNED,
        "Number that this member adds to the port of each tenant, so that several members can share a machine";
    Unixsocket "unixsocket", Kind::Text, "", FIXED | PATH, "Path of a Unix socket for clients [default: none]";
    Unixsocketperm "unixsocketperm", Kind::Octal(0o777), "0", FIXED,
        "Permissions of the Unix socket, in octal; 0: only for the member's user";
    TcpBacklog "tcp-backlog", Kind::Int(0, INT_MAX), "511", FIXED,
        "Maximum number of connections that wait to be accepted on each port except 'peer'; at most net.core.somaxconn";
    TcpKeepalive "tcp-keepalive", Kind::Int(0, INT_MAX), "300", SECONDS,
        "Seconds between TCP keepalives to clients; 0: disabled";

    ["Security"]
    Requirepass "requirepass", Kind::Text, "", SENSITIVE, "Password of the user 'default', on all members";
    RequirepassFile "requirepass-file", Kind::Text, "", PINNED | PATH, "File with the value of requirepass, which it overrides";
    Aclfile "aclfile", Kind::Text, "", FIXED | PATH,
        "File with the users, also for ACL LOAD and ACL SAVE";
    User "user", Kind::Text, "", PINNED | REPEATED | SENSITIVE | NEVER_SHOWN,
        "Name and ACL rules of a user; can be repeated";
    RenameCommand "rename-command", Kind::Shaped(shapes::disabled_commands), "", PINNED | REPEATED | SENSITIVE,
        "Name of a command and an empty string, which disables the command; can be repeated";
    AclPubsubDefault "acl-pubsub-default", Kind::Enum(&["allchannels", "resetchannels"]), "resetchannels", NONE,
        "Channels of the users and selectors that are created through this member";
    AcllogMaxLen "acllog-max-len", Kind::Int(0, ANY), "128", NONE, "Maximum number of entries in ACL LOG";
    AuthenticationTimeout "authentication-timeout", Kind::Int(0, INT_MAX), "60", SECONDS,
        "Seconds after which a client that has not sent its password is disconnected; 0: never";
    ProtectedMode "protected-mode", Kind::Bool, "yes", NONE,
        "Reject clients from other machines while no password is set";
    Secret "secret", Kind::Text, "", PINNED | SENSITIVE | NEVER_SHOWN,
        "Shared secret that authenticates members to each other";
    SecretFile "secret-file", Kind::Text, "", PINNED | PATH, "File with the value of secret, which it overrides";
    AdminToken "admin-token", Kind::Text, "", PINNED | SENSITIVE | NEVER_SHOWN,
        "Bearer token that admin HTTP requires";
    AdminTokenFile "admin-token-file", Kind::Text, "", PINNED | PATH, "File with the value of admin-token, which it overrides";
    ViewerToken "viewer-token", Kind::Text, "", PINNED | SENSITIVE | NEVER_SHOWN,
        "Second bearer token for admin HTTP, which can read the status and the metrics, but no keys or values, and changes nothing";
    ViewerTokenFile "viewer-token-file", Kind::Text, "", PINNED | PATH, "File with the value of viewer-token, which it overrides";
    EnableDebugCommand "enable-debug-command", Kind::Enum(ALLOWANCES), "no", FIXED,
        "Clients that may use DEBUG: none (no), all (yes), or those on this machine (local)";

    ["TLS"]
    TlsPort "tls-port", Kind::Int(0, 65535), "0", PINNED,
        "Port for clients that use TLS; 0: none. With 'port 0', all clients must use it";
    TlsCertFile "tls-cert-file", Kind::Text, "", PATH, "Certificate of this member, followed by any intermediate ones (PEM)";
    TlsKeyFile "tls-key-file", Kind::Text, "", PATH, "Private key of the certificate (PEM, not encrypted)";
    TlsCaCertFile "tls-ca-cert-file", Kind::Text, "", PATH,
        "Certificate authorities that sign the certificates of clients and members (PEM)";
    TlsAuthClients "tls-auth-clients", Kind::Enum(TLS_MODES), "yes", NONE,
        "Whether clients on tls-port must have a certificate; optional: verify it if they have one";
    TlsAuthClientsUser "tls-auth-clients-user", Kind::Enum(&["off", "CN", "URI"]), "off", NONE,
        "Field of a client's certificate that names its user: the common name, or a URI among its alternative names";
    TlsReplication "tls-replication", Kind::Enum(TLS_MODES), "no", PINNED,
        "Whether members use TLS among each other; optional: with members that support it";
    TlsCluster "tls-cluster", Kind::Bool, "no", NONE,
        "Whether MIGRATE uses TLS to connect to the target, with this member's certificate";
    TlsAdmin "tls-admin", Kind::Enum(TLS_MODES), "no", PINNED,
        "Whether admin HTTP requires HTTPS; optional: accept both";

    ["Sentinel and Cluster clients"]
    ClusterClientPort "cluster-client-port", Kind::Int(0, 65535), "0", PINNED,
        "Port for cluster clients, which go directly to the leader of each shard; with TLS if port is 0; 0: none";
    ClusterPerMaster "cluster-per-master", Kind::Bool, "yes", REPLICATED,
        "Whether each master sends only its own keyspace events and RDB file on cluster-client-port; no for tenants and \
         clusters that were created before 0.4.0";
    SentinelPort "sentinel-port", Kind::Int(0, 65535), "0", PINNED, "Port for the Sentinel API; 0: none";
    AdvertiseSentinel "advertise-sentinel", Kind::Shaped(shapes::address), "", PINNED,
        "HOST:PORT at which clients reach the Sentinel port [default: the host of 'advertise-client']";
    SentinelMasterName "sentinel-master-name", Kind::Shaped(shapes::name), "mymaster", NONE,
        "Name of the service that Sentinel clients ask for; the same on all members";
    SentinelRequirepass "sentinel-requirepass", Kind::Text, "", SENSITIVE,
        "Password of the Sentinel port, which also accepts users that may run SENTINEL";
    SentinelRequirepassFile "sentinel-requirepass-file", Kind::Text, "", PINNED | PATH,
        "File with the value of sentinel-requirepass, which it overrides";
    TlsSentinel "tls-sentinel", Kind::Bool, "no", PINNED, "Whether the Sentinel port requires TLS, as tls-port does; with 'port 0', the default is yes";
    ClusterEnabled "cluster-enabled", Kind::Bool, "no", NONE,
        "Whether CLUSTER commands work, so that Cluster clients can connect; always so with follower-mode redirect";
    AnnounceMoving "announce-moving", Kind::Bool, "no", NONE,
        "Before a stop, push MOVING with another member's address to clients that want maintenance notifications. \
         Such clients may never return to a load balancer";
    ReportedVersion "reported-version", Kind::Enum(REPORTED_VERSIONS), "7.4.0", NONE,
        "The version of Redis in INFO and HELLO. Some libraries use TTLs of hash fields only from 7.4.0 on. In a cluster that \
         was created before Quorate 0.7.0, the default is 7.2.5";

    ["Client limits"]
    Maxclients "maxclients", Kind::Int(1, u32::MAX as i64), "10000", NONE, "Maximum number of client connections";
    Timeout "timeout", Kind::Int(0, INT_MAX), "0", SECONDS,
        "Seconds after which an idle client connection is closed; 0: never";
    ProtoMaxBulkLen "proto-max-bulk-len", Kind::Memory(1 << 20, ANY), "512mb", REPLICATED,
        "Maximum size of one argument of a command";
    ClientQueryBufferLimit "client-query-buffer-limit", Kind::Memory(1 << 20, ANY), "1gb", NONE,
        "Maximum size of an incomplete command or transaction of one client";
    ClientOutputBufferLimit "client-output-buffer-limit", Kind::Shaped(shapes::buffer_limits),
        "normal 0 0 0 slave 256mb 64mb 60 pubsub 32mb 8mb 60", WORDS,
        "Disconnect clients that read too slowly: class, hard limit, soft limit, seconds above the soft limit";
    MaxmemoryClients "maxmemory-clients", Kind::MemoryOrPercent(100), "0", NONE,
        "Disconnect the clients with the largest buffers while all together take more than this, or than this percentage \
         of maxmemory; 0: no limit";
    IdempotencyTtl "idempotency-ttl", Kind::Int(1, INT_MAX), "600", REPLICATED | SECONDS,
        "Seconds for which the tenant remembers an idempotency key";
    IdempotencyMemoryLimit "idempotency-memory-limit", Kind::Memory(0, ANY), "64mb", REPLICATED,
        "Maximum memory for the idempotency keys of each user; new keys beyond it are refused";
    IdempotencyReplyLimit "idempotency-reply-limit", Kind::Memory(0, 1 << 20), "64kb", REPLICATED,
        "Maximum size of a reply that is stored with an idempotency key";
    TrackingTableMaxKeys "tracking-table-max-keys", Kind::Int(0, ANY), "1000000", NONE,
        "Maximum number of keys that clients can cache with CLIENT TRACKING; 0: no limit";

    ["Memory"]
    Maxmemory "maxmemory", Kind::Memory(0, ANY), "0", NONE,
        "Evict keys, or reject commands that need more memory, while more than this is allocated; 0: only memory-limit applies";
    MemoryLimit "memory-limit", Kind::Memory(0, ANY), "0", NONE,
        "Memory that the whole process may take; 0: the limit of its control group, or else the machine's memory";
    MaxmemoryPolicy "maxmemory-policy", Kind::Enum(POLICIES), "noeviction", REPLICATED,
        "Keys to evict when a voter reaches its maxmemory";
    MaxmemorySamples "maxmemory-samples", Kind::Int(1, INT_MAX), "5", REPLICATED,
        "Higher values choose the keys to evict more exactly, and cost more time";
    LfuLogFactor "lfu-log-factor", Kind::Int(0, INT_MAX), "10", REPLICATED,
        "With higher values, the access count of a key grows more slowly";
    LfuDecayTime "lfu-decay-time", Kind::Int(0, INT_MAX), "1", REPLICATED,
        "Minutes after which the access count of an unused key falls by one; 0: never";
    Activedefrag "activedefrag", Kind::Bool, "no", NONE,
        "Close the gaps between keys also while memory is plentiful; near maxmemory or memory-limit, a member always does";
    ActiveDefragIgnoreBytes "active-defrag-ignore-bytes", Kind::Memory(1, ANY), "100mb", NONE,
        "Minimum size of the gaps for activedefrag to start";
    ActiveDefragThresholdLower "active-defrag-threshold-lower", Kind::Int(0, 1000), "10", NONE,
        "Minimum gaps for activedefrag to start, in percent of the allocated memory";
    ActiveDefragThresholdUpper "active-defrag-threshold-upper", Kind::Int(0, 1000), "100", NONE,
        "Gaps at which activedefrag works hardest, in percent of the allocated memory";
    ActiveDefragCycleMin "active-defrag-cycle-min", Kind::Int(1, 99), "1", NONE,
        "Percentage of a core that activedefrag takes at the lower threshold";
    ActiveDefragCycleMax "active-defrag-cycle-max", Kind::Int(1, 99), "25", NONE,
        "Percentage of a core that activedefrag takes at the upper threshold";
    ReadOnly "read-only", Kind::Bool, "no", REPLICATED,
        "Whether the tenant rejects all writes of clients with -READONLY";
    WriteMemoryLimit "write-memory-limit", Kind::Memory(1 << 20, 4 << 30), "512mb", REPLICATED,
        "Maximum memory that one command or transaction may allocate, and maximum length of a string";
    ScriptWorkLimit "script-work-limit", Kind::Int(1, 600_000), "2000", REPLICATED,
        "Maximum work of a script, in milliseconds of a typical machine; a script that exceeds it changes nothing";
    ReplyMemoryLimit "reply-memory-limit", Kind::Memory(1 << 20, ANY), "768mb", NONE,
        "Maximum total memory for long replies in progress; reads beyond it return an error";

    ["Flash"]
    FlashRam "flash-ram", Kind::Memory(0, ANY), "0", REPLICATED,
        "Memory for one copy of the tenant; rarely used keys beyond it move to the disk; 0: no flash";
    FlashDir "flash-dir", Kind::Text, "", PINNED | PATH, "Directory on a faster disk for disposable copies of the keys on flash [default: 'dir']";
    FlashMaxBytes "flash-max-bytes", Kind::Memory(0, ANY), "0", NONE,
        "Evict keys of tenants with flash, or reject their commands that need memory, while their data on this member \
         exceeds this; 0: a fifth of the file system of 'dir'";
    FlashTestBudget "flash-test-budget", Kind::Int(-1, ANY), "-1", NONE,
        "For tests only: bytes of memory for each replica of this member, instead of flash-ram; 0: move all keys to flash \
         after each write; -1: disabled";

    ["Replication"]
    InitialMembers "initial-members", Kind::Shaped(shapes::addresses), "", PINNED | WORDS,
        "Admin addresses of all members of a new cluster, this one included. If the data directory is empty, the \
         member forms the cluster with the others, or joins theirs";
    Join "join", Kind::Shaped(shapes::addresses), "", PINNED | WORDS,
        "Admin addresses of members of the cluster to join, if the data directory is empty";
    ExpectedGroup "expected-group", Kind::Shaped(shapes::uuid), "", PINNED,
        "UUID of the only cluster that this member may join or run in; with it, the member never creates a cluster";
    JoinAs "join-as", Kind::Enum(&["voter", "learner", "witness"]), "voter", PINNED,
        "Role of a new member; a learner has the data but does not vote, and a witness votes but has no data";
    Zone "zone" or "availability-zone", Kind::Shaped(shapes::optional_name), "", NONE,
        "Rack or availability zone of this member";
    LeaderPriority "leader-priority", Kind::Int(0, 1000), "1", NONE,
        "Leadership moves to the healthy voter with the highest priority; with 0, a member leads only if no other can";
    FollowerMode "follower-mode", Kind::Enum(FOLLOWER_MODES), "proxy", NONE,
        "How followers handle commands: forward them to the leader, or redirect the client with -MOVED";
    FollowerRole "follower-role", Kind::Enum(&["replica", "master"]), "replica", NONE,
        "Role that followers report to clients. Some clients refuse to write to a replica, although it forwards the write: \
         use master for them. No effect with follower-mode redirect";
    ReadMode "read-mode", Kind::Enum(READ_MODES), "quorum", NONE,
        "Consistency of reads: linearizable by a round trip to a majority (quorum), linearizable while no clock stops \
         (lease), or possibly stale (local)";
    LinearizableReadonly "linearizable-readonly", Kind::Bool, "no", NONE,
        "Whether read-mode also applies after READONLY, which otherwise selects local reads";
    PipelineOrder "pipeline-order", Kind::Enum(&["strict", "key"]), "strict", REPLICATED,
        "With several shards: whether all commands of a pipeline take effect in order, or only those on the same key, \
         which is faster";
    SitePubsub "site-pubsub", Kind::Bool, "no", REPLICATED,
        "Whether a site sends published messages to the other sites, and delivers theirs; a tenant gets yes when it becomes \
         a site";
    WriteTimeout "write-timeout", Kind::Millis(1, INT_MAX), "5s", NONE,
        "Maximum time that a command waits for a leader and a quorum";
    HeartbeatMs "heartbeat-ms", Kind::Int(1, 60_000), "50", PINNED | MILLISECONDS, "Milliseconds between heartbeats of the cluster's leader; a member that has answered lately gets none, and further tenants and shards send fewer";
    ElectionTimeoutMs "election-timeout-ms", Kind::Int(10, 600_000), "250", PINNED | MILLISECONDS,
        "Base time of elections in milliseconds: a dead leader is replaced after a quarter of it, and one that stalls after 2.5 to 3 times it";
    FastFailover "fast-failover", Kind::Bool, "yes", PINNED,
        "Replace a leader early if its port refuses connections or its machine is silent; no: treat it like one that stalls";
    FailoverSilenceMs "failover-silence-ms", Kind::Int(0, 600_000), "0", PINNED | MILLISECONDS,
        "Milliseconds after which a silent machine counts as gone, and at least eight round trips; 0: 0.8 times election-timeout-ms";
    SnapshotRate "snapshot-rate", Kind::Memory(0, ANY), "128mb", PINNED,
        "Maximum bytes per second of a snapshot for a lagging member; 0: no limit";
    ReplaceAfter "replace-after", Kind::Millis(0, INT_MAX), "10m", NONE,
        "Time after which a silent member's replicas of tenants are copied to others; the leader's value counts; 0: never";
    CheckInterval "check-interval", Kind::Millis(0, INT_MAX), "10m", PINNED,
        "Time between comparisons of the members' data; a member that differs from the majority repairs itself; 0: never";

    ["Storage"]
    Dir "dir", Kind::Text, "./quorate-data", PROTECTED | PATH, "Data directory";
    Databases "databases", Kind::Int(1, 4096), "16", FIXED, "Number of databases of a new cluster";
    Appendonly "appendonly", Kind::Bool, "yes", PINNED | FACT, "The log holds every write, so this is always yes";
    Appendfsync "appendfsync", Kind::Enum(&["everysec", "always", "no"]), "always", NONE,
        "When to sync this member's log: before it acknowledges a write (always), every second (a power failure can \
         lose the last two seconds on this member), or when the operating system does (it can lose more)";
    SegmentBytes "segment-bytes", Kind::Memory(1 << 20, 1 << 30), "64mb", PINNED, "Size of a log segment file";
    LogCacheBytes "log-cache-bytes", Kind::Memory(1 << 20, ANY), "8mb", PINNED,
        "Memory for a cache of the newest log entries";

    ["Checkpoints and backups"]
    CheckpointLogBytes "checkpoint-log-bytes", Kind::Memory(1 << 20, ANY), "256mb", PINNED,
        "Take a checkpoint after the log has grown by this much";
    CheckpointInterval "checkpoint-interval", Kind::Millis(1000, INT_MAX), "15m", PINNED,
        "Maximum time between checkpoints while there are writes";
    CheckpointCacheBytes "checkpoint-cache-bytes", Kind::Memory(1 << 20, ANY), "16mb", PINNED,
        "Memory for the cache of the checkpoint store";
    KeepLogBytes "keep-log-bytes", Kind::Memory(0, ANY), "32mb", PINNED,
        "Log to keep after a checkpoint, so that members with a small lag need no snapshot";
    BackupDir "backup-dir", Kind::Text, "", PINNED | PATH, "Directory or s3://BUCKET/PREFIX for automatic backups [default: no automatic backups]";
    BackupInterval "backup-interval", Kind::Millis(1000, ANY), "24h", NONE,
        "Time between automatic backups; the first starts a few minutes after the member";
    BackupKeep "backup-keep", Kind::Int(1, INT_MAX), "7", NONE,
        "Number of automatic backups to keep; in a directory, a member deletes only those that it took under its current id";
    BackupCompression "backup-compression", Kind::Enum(BACKUP_COMPRESSIONS), "gzip", NONE,
        "Compression of automatic backups and of the archives of changes";
    BackupKeyFile "backup-key-file", Kind::Text, "", PINNED | PATH,
        "File with keys from age-keygen; the first key encrypts automatic backups and the archives of changes [default: no \
         encryption]";
    ChangeLog "change-log", Kind::Bool, "no", REPLICATED,
        "Whether members record all changes, for replicas, CHANGES and recovery to a point in time";
    ChangeLogBytes "change-log-bytes", Kind::Memory(1 << 20, i64::MAX), "1gb", NONE,
        "Disk space for this member's copy of the change log; a tenant can have a lower limit";
    ArchiveBytes "archive-bytes", Kind::Memory(0, i64::MAX), "0", NONE,
        "Disk space for this member's archives of changes; 0: half of the file system of 'backup-dir', or what they \
         take at the start if that is more; no limit in S3";
    LinkSpoolBytes "link-spool-bytes", Kind::Memory(0, i64::MAX), "16gb", NONE,
        "Disk space for the data that a link has received and not applied yet";

    ["Logging and monitoring"]
    Loglevel "loglevel", Kind::Enum(LOG_LEVELS), "notice", NONE, "Minimum severity to log";
    Logfile "logfile", Kind::Text, "", FIXED | PATH, "Log file [default: standard error]";
    LogFormat "log-format", Kind::Enum(LOG_FORMATS), "human", PINNED, "Format of log lines";
    SlowlogLogSlowerThan "slowlog-log-slower-than" or "commandlog-execution-slower-than", Kind::Int(-1, ANY), "10000", NONE,
        "Record commands in the slow log that take longer than this many microseconds, replication included; -1: none";
    CommandlogRequestLargerThan "commandlog-request-larger-than", Kind::Int(-1, ANY), "1048576", NONE,
        "Size in bytes from which COMMANDLOG records a request; -1: never";
    CommandlogReplyLargerThan "commandlog-reply-larger-than", Kind::Int(-1, ANY), "1048576", NONE,
        "Size in bytes from which COMMANDLOG records a reply; -1: never";
    CommandlogLargeRequestMaxLen "commandlog-large-request-max-len", Kind::Int(0, ANY), "128", NONE,
        "Maximum number of large requests in COMMANDLOG";
    CommandlogLargeReplyMaxLen "commandlog-large-reply-max-len", Kind::Int(0, ANY), "128", NONE,
        "Maximum number of large replies in COMMANDLOG";
    SlowlogMaxLen "slowlog-max-len" or "commandlog-slow-execution-max-len", Kind::Int(0, ANY), "128", NONE,
        "Maximum number of entries in the slow log";
    LatencyMonitorThreshold "latency-monitor-threshold", Kind::Int(0, ANY), "0", MILLISECONDS,
        "Record events in the latency monitor that take at least this many milliseconds; 0: disabled";
    LatencyTracking "latency-tracking", Kind::Bool, "yes", NONE, "Whether INFO reports the latency percentiles of each command";
    LatencyTrackingInfoPercentiles "latency-tracking-info-percentiles", Kind::Shaped(shapes::percentiles),
        "50 99 99.9", WORDS, "Latency percentiles that INFO reports";
    NotifyKeyspaceEvents "notify-keyspace-events", Kind::Shaped(shapes::keyspace_events), "", NONE,
        "Classes of keyspace events to publish; each member follows its own file or flag until the first CONFIG SET";

    ["Process"]
    IoThreads "io-threads", Kind::Int(0, 256), "0", FIXED,
        "Number of threads that serve clients and peers; 0: the number of cores minus one";
    ApplyThreads "apply-threads", Kind::Int(-1, ApplyThreads::MOST as i64), "-1", NONE,
        "Maximum number of threads that apply the writes of different shards and tenants while the member is busy; \
         -1: the number of cores minus two";
    ApplyThreadsAlwaysActive "apply-threads-always-active", Kind::Bool, "no", NONE,
        "For tests and benchmarks: use the apply threads on an idle member too";
    ShutdownTimeout "shutdown-timeout", Kind::Int(0, INT_MAX), "10", SECONDS,
        "Seconds that clients have to move to other members after a signal; the whole stop takes at most twice as long";

    ["Value encodings"]
    HashMaxListpackEntries "hash-max-listpack-entries" or "hash-max-ziplist-entries", Kind::Int(0, ANY), "512",
        REPLICATED, "Maximum number of fields in a compact hash";
    HashMaxListpackValue "hash-max-listpack-value" or "hash-max-ziplist-value", Kind::Memory(0, ANY), "64",
        REPLICATED, "Maximum size of a field or value in a compact hash";
    ListMaxListpackSize "list-max-listpack-size" or "list-max-ziplist-size", Kind::Int(i32::MIN as i64, INT_MAX), "-2",
        REPLICATED, "Maximum size of a compact list: number of elements, or -1 to -5 for 4 to 64 KB";
    ListCompressDepth "list-compress-depth", Kind::Int(0, INT_MAX), "0", REPLICATED,
        "No effect: lists are not compressed";
    SetMaxIntsetEntries "set-max-intset-entries", Kind::Int(0, ANY), "512", REPLICATED,
        "Maximum number of elements in a compact set of integers";
    SetMaxListpackEntries "set-max-listpack-entries", Kind::Int(0, ANY), "128", REPLICATED,
        "Maximum number of elements in a compact set";
    SetMaxListpackValue "set-max-listpack-value", Kind::Int(0, ANY), "64", REPLICATED,
        "Maximum size of an element in a compact set";
    ZsetMaxListpackEntries "zset-max-listpack-entries" or "zset-max-ziplist-entries", Kind::Int(0, ANY), "128",
        REPLICATED, "Maximum number of elements in a compact sorted set";
    ZsetMaxListpackValue "zset-max-listpack-value" or "zset-max-ziplist-value", Kind::Memory(0, ANY), "64",
        REPLICATED, "Maximum size of an element in a compact sorted set";
    HllSparseMaxBytes "hll-sparse-max-bytes", Kind::Memory(0, ANY), "3000", REPLICATED,
        "Maximum size of a HyperLogLog with the sparse encoding";
    StreamNodeMaxBytes "stream-node-max-bytes", Kind::Memory(0, ANY), "4096", REPLICATED,
        "Maximum size of a stream node";
    StreamNodeMaxEntries "stream-node-max-entries", Kind::Int(0, ANY), "100", REPLICATED,
        "Maximum number of entries in a stream node";
    BfErrorRate "bf-error-rate", Kind::Shaped(shapes::error_rate), "0.01", REPLICATED,
        "Rate of false positives of a new Bloom filter, unless its command names one; at most 0.25";
    BfInitialSize "bf-initial-size", Kind::Int(1, 1 << 30), "100", REPLICATED,
        "Capacity of a new Bloom filter, unless its command names one";
    BfExpansionFactor "bf-expansion-factor", Kind::Int(0, 32768), "2", REPLICATED,
        "Factor by which a new Bloom filter grows when it is full, unless its command names one; 0: new filters never grow";
}
