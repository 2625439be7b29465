//! The command line options.

use clap::Parser;
use std::path::PathBuf;

/// Compare Quorate with Redis on the same machine
#[derive(Debug, Parser)]
#[command(name = "compare")]
pub struct Options {
    /// Number of rounds of each workload on each side
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u16).range(1..))]
    pub rounds: u16,
    /// Seconds to measure in each round, after a warm-up; three times as long for neighbours, four for checkpoints and
    /// slow commands, and five for the steady load
    #[arg(long, default_value_t = 2.0)]
    pub seconds: f64,
    /// Binaries of Redis or Valkey for the workloads and the memory usage; the last one also runs with everysec
    #[arg(long, value_delimiter = ',', default_value = "redis-server", env = "QUORATE_TEST_REDIS_SERVER")]
    pub peers: Vec<PathBuf>,
    /// Other quorate binaries, which take turns with this one; add '--side ours' to leave out the peers
    #[arg(long, value_delimiter = ',')]
    pub baseline: Vec<PathBuf>,
    /// Run one short round with little data, to check that the benchmark works
    #[arg(long)]
    pub quick: bool,
    /// Number of times to kill the leader
    #[arg(long, default_value_t = 50)]
    pub kills: usize,
    /// Number of planned leadership transfers
    #[arg(long, default_value_t = 20)]
    pub hand_overs: usize,
    /// Number of keys or elements for the memory usage
    #[arg(long, default_value_t = 1_000_000)]
    pub memory_keys: u64,
    /// Number of keys for the restart
    #[arg(long, default_value_t = 5_000_000)]
    pub restart_keys: u64,
    /// Number of restarts of each side
    #[arg(long, default_value_t = 3)]
    pub restarts: usize,
    /// Number of keys that the clients read and write
    #[arg(long, default_value_t = 100_000)]
    pub keys: u64,
    /// Number of keys for the latency during checkpoints
    #[arg(long, default_value_t = 1_000_000)]
    pub checkpoint_keys: u64,
    /// Number of keys for the steady load
    #[arg(long, default_value_t = 400_000, value_parser = clap::value_parser!(u64).range(100_000..))]
    pub steady_keys: u64,
    /// Number of keys for the latency during slow commands
    #[arg(long, default_value_t = 5_000_000)]
    pub slow_keys: u64,
    /// Number of fields of the deleted hash; the hash that is read has a tenth
    #[arg(long, default_value_t = 10_000_000)]
    pub slow_fields: u64,
    /// Number of keys for eviction; a tenth of their values fits into maxmemory
    #[arg(long, default_value_t = 1_000_000)]
    pub cache_keys: u64,
    /// Number of idle tenants
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    pub tenants: u32,
    /// How long they are idle
    #[arg(long, default_value_t = 600)]
    pub idle_seconds: u64,
    /// quorate binary to measure
    #[arg(long, default_value = env!("CARGO_BIN_EXE_quorate"))]
    pub binary: PathBuf,
    /// Number of checkpoints in the soak test
    #[arg(long, default_value_t = 200)]
    pub soak_checkpoints: usize,
    /// Number of keys in the soak test
    #[arg(long, default_value_t = 1_500_000)]
    pub soak_keys: u64,
    /// Size of the key that moves between shards, in MB
    #[arg(long, default_value_t = 1024)]
    pub large_mb: u64,
    /// Number of keys for the memory and the rounds of a site; a second run has ten times as many
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1000..))]
    pub site_keys: u64,
    /// Data of the tenant with flash, in MB; its RAM is a fifth
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u64).range(80..))]
    pub flash_mb: u64,
    /// Number of keys for a backup, a restore and an export; a second run has ten times as many
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1000..))]
    pub backup_keys: u64,
    /// Number of members for these
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    pub backup_members: u8,
    /// RAM of their tenant, such as 600mb; 0 means no flash
    #[arg(long, default_value = "0")]
    pub backup_ram: String,
    /// Numbers of members for scaling
    #[arg(long, value_delimiter = ',', default_value = "3,12", value_parser = clap::value_parser!(u8).range(3..=12))]
    pub members: Vec<u8>,
    /// Binary of Kvrocks, for flash
    #[arg(long, default_value = "kvrocks")]
    pub kvrocks: PathBuf,
    /// Run only these parts: load, memory, restart, checkpoint, slow, eviction, kill, handover; only if listed:
    /// change-log, soak, tenants, neighbours (a part of tenants), placement, shards, sharded-apps (the part of shards
    /// that compares four with one), sites, scaling, cores, site-types, flash, flash-peak, backups, search, steady,
    /// event-streams, durability, witness
    #[arg(long, value_delimiter = ',')]
    pub only: Vec<String>,
    /// Run only the workload or steady row with this name, or the memory contents and rows of neighbours,
    /// scaling, cores or flash-peak whose name contains it; repeatable
    #[arg(long)]
    pub workload: Vec<String>,
    /// Run only one side: redis or ours
    #[arg(long)]
    pub side: Option<String>,
    /// Directory for the report (compare.md, compare.svg)
    #[arg(long, default_value = "target/compare")]
    pub out: PathBuf,
    /// Set by cargo when it runs this as a benchmark
    #[arg(long, hide = true)]
    pub bench: bool,
}

impl Options {
    /// Parses the options and applies `--quick`.
    pub fn parse() -> Options {
        let mut options = <Options as Parser>::parse();
        if options.quick {
            options.rounds = options.rounds.min(1);
            options.seconds = options.seconds.min(1.0);
            options.kills = options.kills.min(3);
            options.hand_overs = options.hand_overs.min(3);
            options.memory_keys = options.memory_keys.min(200_000);
            options.restart_keys = options.restart_keys.min(200_000);
            options.checkpoint_keys = options.checkpoint_keys.min(200_000);
            options.steady_keys = options.steady_keys.min(100_000);
            options.slow_keys = options.slow_keys.min(200_000);
            options.slow_fields = options.slow_fields.min(500_000);
            options.cache_keys = options.cache_keys.min(200_000);
            options.backup_keys = options.backup_keys.min(20_000);
            options.site_keys = options.site_keys.min(50_000);
            options.flash_mb = options.flash_mb.min(160);
            options.idle_seconds = options.idle_seconds.min(10);
            options.soak_keys = options.soak_keys.min(100_000);
            options.soak_checkpoints = options.soak_checkpoints.min(20);
        }
        options
    }

    pub fn wants_side(&self, side: &str) -> bool {
        self.side.as_deref().is_none_or(|wanted| wanted == side)
    }

    pub fn wants(&self, part: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|wanted| wanted == part)
    }
}
