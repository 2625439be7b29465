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
    /// Whether modules of one row may still import each other in a circle.
    pub circles: bool,
}

/// All crates of the server and the simulator.
pub const CRATES: &[Crate] = &[
    Crate {
        name: "quorate_storage",
        root: "storage/src/lib.rs",
        crates: &[],
        layers: &["codec disk histogram mutants splitmix", "backup identity checkpoint memdisk wal"],
        circles: false,
    },
    Crate {
        name: "quorate_lua",
        root: "keyspace/lua/src/lib.rs",
        crates: &[],
        layers: &[
            "api numbers sanitizer",
            "arena",
            "frame",
            "base convert libs",
            "redis",
            "functions",
            "shebang state",
            "program",
            "fuzz",
        ],
        circles: false,
    },
    Crate {
        name: "quorate_keyspace",
        root: "keyspace/src/lib.rs",
        crates: &["quorate_lua"],
        layers: &[
            "base effects trie",
            "chunking rdb sequence",
            "types item",
            "state",
            "cx",
            "spec",
            "commands types::*::commands",
            "entry keyspace inspect panics portable read scripts snapshot work",
        ],
        circles: false,
    },
    Crate {
        name: "quorate_raft",
        root: "raft/src/lib.rs",
        crates: &["quorate_storage"],
        layers: &[
            "api clock config counters error events runtime signal skips stream throttle types unauthenticated",
            "codec",
            "transport",
            "consensus",
            "group",
            "inspect node offline",
        ],
        circles: false,
    },
    Crate {
        name: "quorate_common",
        root: "common/src/lib.rs",
        crates: &["quorate_storage", "quorate_keyspace", "quorate_raft"],
        layers: &["background config env errors metrics resp stop tls wire", "acl hub"],
        circles: false,
    },
    Crate {
        name: "quorate_shard",
        root: "shard/src/lib.rs",
        crates: &["quorate_storage", "quorate_keyspace", "quorate_raft", "quorate_common"],
        layers: &["engine", "backup executor", "process", "tasks", "shard"],
        circles: false,
    },
    Crate {
        name: "quorate_frontend",
        root: "frontend/src/lib.rs",
        crates: &["quorate_keyspace", "quorate_raft", "quorate_common", "quorate_shard"],
        layers: &["connection migrate pubsub", "context", "dispatch", "server", "session"],
        circles: false,
    },
    Crate {
        name: "quorate_admin",
        root: "admin/src/lib.rs",
        crates: &["quorate_storage", "quorate_keyspace", "quorate_raft", "quorate_common", "quorate_shard"],
        layers: &["api", "join metrics skip", "backend forming leave waiting", "service", "health", "http"],
        circles: false,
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
            "quorate_admin",
        ],
        layers: &["node", "cli"],
        circles: false,
    },
    Crate {
        name: "quorate_sim",
        root: "sim/src/main.rs",
        crates: &["quorate_storage", "quorate_keyspace", "quorate_raft", "quorate"],
        layers: &["faults invariants plan record run scenarios workloads world", "cli"],
        circles: true,
    },
];
