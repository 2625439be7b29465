//! The layers of each crate, as data.
//!
//! A module imports only modules of its own row and of the rows before it. A name covers the module's submodules too,
//! unless the table lists one of them by its own name (`executor::wire`). `*` stands for any name.

/// One crate of the workspace.
pub struct Crate {
    /// As `use` writes it.
    pub name: &'static str,
    /// The root module, from the top of the repository.
    pub root: &'static str,
    /// Crates of the workspace that this one may import.
    pub crates: &'static [&'static str],
    /// Each row names the modules of one layer; the lowest comes first.
    pub layers: &'static [&'static str],
}

/// All crates of the server, the simulator, the test kit and the benchmarks.
pub const CRATES: &[Crate] = &[
    Crate {
        name: "quorate_storage",
        root: "storage/src/lib.rs",
        crates: &[],
        layers: &[
            "codec disk histogram mutants splitmix",
            "space",
            "backup changes flash identity checkpoint memdisk scratch wal",
            "segments",
        ],
    },
    Crate {
        name: "quorate_lua",
        root: "keyspace/lua/src/lib.rs",
        crates: &[],
        layers: &[
            "api cache numbers sanitizer stack turns",
            "arena",
            "frame",
            "base convert libs",
            "redis",
            "functions",
            "shebang state",
            "program",
            "fuzz",
        ],
    },
    Crate {
        name: "quorate_json",
        root: "keyspace/json/src/lib.rs",
        crates: &[],
        layers: &["error number", "parse rules", "cbor text", "document", "pattern", "path", "edit select"],
    },
    Crate {
        name: "quorate_keyspace",
        root: "keyspace/src/lib.rs",
        crates: &["quorate_json", "quorate_lua"],
        layers: &[
            "base effects trie",
            "acl chunking flash rdb sequence",
            "types item",
            "state",
            "compat cx",
            "spec",
            "commands types::*::commands",
            "cuts entry export keyspace inspect panics portable read record_transfer scripts sites snapshot steps work",
        ],
    },
    Crate {
        name: "quorate_raft",
        root: "raft/src/lib.rs",
        crates: &["quorate_storage"],
        layers: &[
            "api apply_threads backoff chain clock config counters error events gather integrity placement pressure runtime signal skips stream throttle types unauthenticated",
            "codec services",
            "transport",
            "consensus",
            "group",
            "inspect node offline",
        ],
    },
    Crate {
        name: "quorate_common",
        root: "common/src/lib.rs",
        crates: &["quorate_storage", "quorate_keyspace", "quorate_raft"],
        layers: &[
            "allocator",
            "headroom",
            "background env errors log_limit metrics offload rates resp stop wire",
            "config",
            "acl tls",
            "hub",
        ],
    },
    Crate {
        name: "quorate_shard",
        root: "shard/src/lib.rs",
        crates: &["quorate_storage", "quorate_keyspace", "quorate_raft", "quorate_common"],
        layers: &[
            "attachments objects packing task",
            // A shard. It knows no tenant, no record of one, and no router.
            "shard::calls shard::changes shard::feed shard::flash shard::log_share",
            "shard::engine",
            "shard::feed::source",
            "shard::executor",
            "shard::calls::notifying shard::calls::once shard::calls::outcomes shard::calls::proposals shard::calls::sweep",
            "shard::feed::follower shard::feed::leader shard::roster",
            "shard",
            // A tenant. It knows no other tenant, and not its member.
            "backup::history backup::segments backup::stall catalog tenant::large_slots",
            "tenant::router",
            "tenant::cross_shard tenant::record_transfer",
            "backup::changes backup::exported backup::file backup::rdb backup::remote backup::shards backup::source backup::state \
             backup::names backup::stored backup::witnesses",
            "backup::archive_folder backup::peer_changes backup::scan",
            "backup::archive",
            "tenant",
            // The member.
            "member",
            "backup",
            "compat",
        ],
    },
    Crate {
        name: "quorate_frontend",
        root: "frontend/src/lib.rs",
        crates: &["quorate_keyspace", "quorate_raft", "quorate_common", "quorate_shard"],
        layers: &[
            "connection masters migrate pubsub",
            "context",
            "steering",
            "dispatch revocation",
            "sentinel tenants",
            "announce server",
            "session",
        ],
    },
    Crate {
        name: "quorate_link",
        root: "link/src/lib.rs",
        crates: &["quorate_storage", "quorate_keyspace", "quorate_raft", "quorate_common", "quorate_shard"],
        layers: &[
            "error",
            "address input",
            "stream",
            "connection rdb state",
            "cluster notifications peer",
            "credentials import source spool window",
            "links",
            "site_status site_verify",
            "site_checks site_contacts",
            "promote sites verify",
            "scan",
            "follow sender",
        ],
    },
    Crate {
        name: "quorate_cluster",
        root: "cluster/src/lib.rs",
        crates: &[
            "quorate_storage",
            "quorate_keyspace",
            "quorate_raft",
            "quorate_common",
            "quorate_shard",
            "quorate_link",
        ],
        layers: &[
            "api balance placer resharder",
            "join peers",
            "cluster forming leave moved waiting",
            "colocation flash idempotency limits resharding rule_change shards stop_permit tenants",
        ],
    },
    Crate {
        name: "quorate_admin",
        root: "admin/src/lib.rs",
        crates: &[
            "quorate_storage",
            "quorate_keyspace",
            "quorate_raft",
            "quorate_common",
            "quorate_shard",
            "quorate_link",
            "quorate_cluster",
        ],
        layers: &[
            "inventory tenant_events",
            "flash largest load repairs threads",
            "activity link metrics site skip",
            "backend local",
            "service",
            "cluster_metrics settings summary",
            "health overview",
            "http",
            "compat",
        ],
    },
    Crate {
        name: "quorate",
        root: "src/lib.rs",
        crates: &[
            "quorate_storage",
            "quorate_keyspace",
            "quorate_raft",
            "quorate_common",
            "quorate_shard",
            "quorate_frontend",
            "quorate_link",
            "quorate_cluster",
            "quorate_admin",
        ],
        layers: &["node", "cli"],
    },
    Crate {
        name: "quorate_simulator",
        root: "sim/src/lib.rs",
        crates: &["quorate_storage", "quorate_keyspace", "quorate_raft", "quorate_shard", "quorate"],
        layers: &["plan record", "invariants", "world", "faults workloads", "scenarios", "run", "cli"],
    },
    Crate {
        name: "quorate_testkit",
        root: "tests/kit/src/lib.rs",
        crates: &[],
        layers: &[
            "http ports resp wait",
            "cases process",
            "cluster dev redis_server",
            "cli damage figures load replies tcp_proxy threads",
            "backups flash tenants",
            "sites",
        ],
    },
    Crate {
        name: "compare",
        root: "benches/compare/main.rs",
        crates: &["quorate_storage", "quorate_keyspace", "quorate_testkit"],
        layers: &[
            "cpu_quota load options subscribers",
            "sides",
            "backups checkpoint eviction failover flash memory neighbours restart rounds slow soak tenants",
            "change_log cores flash_peak placement plot sentinel shards site_types sites bullmq",
            "report scaling",
        ],
    },
    Crate {
        name: "micro",
        root: "benches/micro.rs",
        crates: &["quorate_keyspace", "quorate_raft", "quorate"],
        layers: &[],
    },
];
