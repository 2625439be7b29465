//! Facts about this process, outside its group, for the admin service and INFO.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use quorate_admin::Local;
use quorate_common::config::Settings;
use quorate_common::env::Env;
use quorate_common::hub::Hub;
use quorate_common::metrics::Metrics;
use quorate_common::metrics::text::Page;
use quorate_frontend::dispatch::facts::StorageFacts;
use quorate_frontend::session::registry::Clients;
use quorate_keyspace::Level;
use quorate_raft::{Member, Node};
use quorate_shard::engine::Engine;
use quorate_storage::wal::Buckets;

/// See [`Local`].
pub(super) struct LocalProcess {
    pub(super) group: String,
    pub(super) addresses: Member,
    pub(super) started: Instant,
    pub(super) settings: Settings,
    pub(super) engine: Arc<Engine>,
    pub(super) clients: Arc<Clients>,
    pub(super) hub: Arc<Hub>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) env: Arc<dyn Env>,
    /// Set once the data is loaded.
    pub(super) node: OnceLock<Node>,
}

/// Time of the last checkpoint, for LASTSAVE and INFO. Before the first one, it is the time of the start, as in Redis.
pub(super) struct LastCheckpoint {
    at_s: AtomicU64,
    /// The writes that it contains, counted since the state was loaded.
    writes: AtomicU64,
}

impl LastCheckpoint {
    /// No checkpoint yet. `start_s` is the Unix time of the start.
    pub(super) fn none(start_s: u64) -> LastCheckpoint {
        LastCheckpoint { at_s: AtomicU64::new(start_s), writes: AtomicU64::new(0) }
    }

    /// Records a completed checkpoint.
    pub(super) fn note(&self, at_s: u64, writes: u64) {
        self.at_s.store(at_s, Relaxed);
        self.writes.store(writes, Relaxed);
    }
}

/// The state of log and checkpoint for INFO.
pub(super) fn storage_facts(node: &Node, last: &LastCheckpoint) -> StorageFacts {
    let wal = node.wal_stats();
    StorageFacts {
        log_bytes: wal.live_bytes,
        log_segments: wal.live_segments,
        fsyncs: wal.sync_us.count(),
        fsync_us: wal.sync_us.sum,
        log_cache_bytes: wal.cache_bytes,
        log_queue_bytes: wal.queue_bytes,
        sync_pending: wal.unsynced_batches > 0,
        delayed_fsyncs: wal.delayed_syncs,
        last_checkpoint_s: last.at_s.load(Relaxed),
        checkpoint_writes: last.writes.load(Relaxed),
        has_room: node.has_room(),
        failed: wal.sync_failures > 0,
        ..StorageFacts::default()
    }
}

impl Local for LocalProcess {
    fn group(&self) -> String {
        self.group.clone()
    }

    fn addresses(&self) -> Member {
        self.addresses.clone()
    }

    fn secret(&self) -> Arc<str> {
        self.settings.secret()
    }

    fn now_ms(&self) -> u64 {
        self.env.wall_ms()
    }

    fn started(&self) -> Instant {
        self.started
    }

    fn keys(&self) -> u64 {
        self.engine.with(|keyspace| (0..keyspace.databases()).map(|db| keyspace.dbsize(db)).sum())
    }

    fn level(&self) -> Level {
        self.engine.level()
    }

    fn disk_failure(&self) -> Option<String> {
        (self.node.get()?.wal_stats().sync_failures > 0).then(|| "a sync of the log failed".to_owned())
    }

    fn memory_warning(&self) -> Option<String> {
        self.metrics.memory_warning()
    }

    fn metrics(&self, page: &mut Page) {
        self.metrics.clients.set(self.clients.count() as u64);
        self.metrics.write(page);
        let kinds = ["channel", "pattern", "shard_channel"].map(|kind| vec![("kind", kind.to_owned())]);
        page.gauges(
            "quorate_subscribed",
            "Number of channels and patterns that clients of this member subscribe to.",
            kinds.into_iter().zip(self.hub.totals().map(|count| count as f64)),
        );
        let now = self.engine.now_ms();
        let databases = self.engine.with(|keyspace| {
            let all = 0..keyspace.databases();
            all.map(|db| (db, keyspace.keyspace_info(db, now))).filter(|(_, info)| info.keys > 0).collect::<Vec<_>>()
        });
        let label = |db: &u16| vec![("db", db.to_string())];
        let keys = databases.iter().map(|(db, info)| (label(db), info.keys as f64));
        page.gauges("quorate_db_keys", "Number of keys in a database.", keys);
        let expiring = databases.iter().map(|(db, info)| (label(db), info.expires as f64));
        page.gauges("quorate_db_keys_expiring", "Number of keys in a database that have a TTL.", expiring);
        let Some(node) = self.node.get() else { return };
        let wal = node.wal_stats();
        bounded_histogram(page, "quorate_log_sync_seconds", "Duration of one log sync.", &wal.sync_us, 1e-6);
        bounded_histogram(page, "quorate_log_batch_bytes", "Bytes written by one log sync.", &wal.batch_bytes, 1.0);
        bounded_histogram(page, "quorate_log_batch_operations", "Log operations in one sync.", &wal.batch_ops, 1.0);
        page.gauge("quorate_log_bytes", "Bytes of log data that are still needed.", wal.live_bytes as f64);
        page.gauge("quorate_log_disk_bytes", "Disk space used by the log files.", wal.disk_bytes as f64);
        page.gauge("quorate_log_segments", "Number of log segments in use.", wal.live_segments as f64);
        let bytes = node.checkpoint_disk_bytes() as f64;
        page.gauge("quorate_checkpoint_bytes", "Disk space used by the checkpoint.", bytes);
        let room = f64::from(node.has_room());
        page.gauge(
            "quorate_log_has_room",
            "0 if the disk is too full for the log; the member then rejects writes.",
            room,
        );
        page.gauge("quorate_log_queue_bytes", "Bytes that wait to be written to the log.", wal.queue_bytes as f64);
        page.gauge(
            "quorate_log_unsynced_batches",
            "Batches of acknowledged writes that are not synced yet (appendfsync everysec or no).",
            wal.unsynced_batches as f64,
        );
        page.counter("quorate_log_sync_failures_total", "Failed log syncs.", wal.sync_failures);
    }
}

/// Converts a histogram of the `storage` crate, whose buckets are not cumulative.
fn bounded_histogram(page: &mut Page, name: &str, help: &str, of: &Buckets, scale: f64) {
    let mut below = 0;
    let bounds = of.bounds.iter().zip(&of.counts);
    let cumulated: Vec<(f64, u64)> = bounds
        .map(|(bound, count)| {
            below += count;
            (*bound as f64 * scale, below)
        })
        .collect();
    page.buckets(name, help, &cumulated, of.sum as f64 * scale, of.count());
}
