//! The metrics that are read from keyspace, log and group when `/metrics` is requested. Counters of events are in
//! [`quorate_common::metrics`].

use std::sync::Arc;
use std::time::Duration;

use quorate_common::metrics::Metrics;
use quorate_common::metrics::text::Page;
use quorate_keyspace::View;
use quorate_raft::{GroupStatus, HistogramSnapshot, Role};
use quorate_shard::shard::Shard;
use quorate_shard::shard::executor::Executor;
use quorate_shard::tenant::Tenant;

use crate::inventory::LinkHealth;

/// A tenant, or a shard that the metrics `quorate_tenant_*` list like one.
struct Row {
    name: String,
    metrics: Arc<Metrics>,
    executor: Arc<Executor>,
    totals: View,
    quota: u64,
}

impl Row {
    fn of_tenant(tenant: &Tenant) -> Option<Self> {
        let (name, metrics, router) = (tenant.name().to_owned(), tenant.metrics.clone(), tenant.router()?);
        Some(Self {
            name,
            metrics,
            executor: router.primary().clone(),
            totals: router.totals(),
            quota: tenant.record().maxmemory,
        })
    }

    fn of_shard(tenant: &Tenant, shard: &Shard) -> Self {
        let (name, executor) = (format!("{}:{}", tenant.name(), shard.id()), shard.executor().clone());
        Self { name, metrics: shard.metrics.clone(), totals: executor.engine().known(View::clone), executor, quota: 0 }
    }
}

/// Adds the metrics of a tenant, its keys and the log. The page of `default` also lists all other tenants and shards.
pub(crate) fn of_tenant(page: &mut Page, tenant: &Tenant) {
    tenant.metrics.write(page);
    let mut rows = Vec::from_iter(Row::of_tenant(tenant));
    if tenant.controls_member() && !rows.is_empty() {
        for one in tenant.member().tenants.all() {
            rows.extend(Row::of_tenant(&one).filter(|row| row.name != tenant.name()));
            rows.extend(one.shards().iter().skip(1).map(|shard| Row::of_shard(&one, shard)));
        }
    }
    common_metrics(page, tenant, &rows);
}

/// Like [`of_tenant`], for one shard.
pub(crate) fn of_shard(page: &mut Page, tenant: &Tenant, shard: &Shard) {
    shard.metrics.write(page);
    common_metrics(page, tenant, &[Row::of_shard(tenant, shard)]);
}

/// The page is that of the first row.
fn common_metrics(page: &mut Page, tenant: &Tenant, rows: &[Row]) {
    let kinds = ["channel", "pattern", "shard_channel"].map(|kind| vec![("kind", kind.to_owned())]);
    page.gauges(
        "quorate_subscribed",
        "Number of channels and patterns that clients of this member subscribe to.",
        kinds.into_iter().zip(tenant.hub.totals().map(|count| count as f64)),
    );
    let Some(Row { executor, totals, .. }) = rows.first() else { return };
    let pressure = f64::from(executor.group().is_under_pressure());
    page.gauge("quorate_cpu_pressure", "1 while this member lacks CPU time, and waits for larger batches.", pressure);

    let (now, node) = (executor.engine().now_ms(), executor.node());
    let databases = (0..totals.databases()).map(|db| (db, totals.keyspace_info(db, now)));
    let databases: Vec<_> = databases.filter(|(_, info)| info.keys > 0).collect();
    let label = |db: &u16| vec![("db", db.to_string())];
    let keys = databases.iter().map(|(db, info)| (label(db), info.keys as f64));
    page.gauges("quorate_db_keys", "Number of keys in a database.", keys);
    let expiring = databases.iter().map(|(db, info)| (label(db), info.expires as f64));
    page.gauges("quorate_db_keys_expiring", "Number of keys in a database that have a TTL.", expiring);
    let link = LinkHealth::of(totals, now);
    page.gauge(
        "quorate_link_stopped",
        "1 if the tenant follows a source, and its link waits for an operator.",
        f64::from(link.is_stopped),
    );
    page.gauge(
        "quorate_link_age_seconds",
        "Time since the link has applied something of its source; 0 without one.",
        link.age.as_secs_f64(),
    );
    tenant_metrics(page, rows);
    let wal = node.wal_stats();
    page.bounded_histogram("quorate_log_sync_seconds", "Duration of one log sync.", &wal.sync_us, 1e-6);
    page.bounded_histogram("quorate_log_batch_bytes", "Bytes written by one log sync.", &wal.batch_bytes, 1.0);
    page.bounded_histogram("quorate_log_batch_operations", "Log operations in one sync.", &wal.batch_ops, 1.0);
    page.gauge("quorate_log_bytes", "Bytes of log data that are still needed.", wal.live_bytes as f64);
    page.gauge("quorate_log_disk_bytes", "Disk space used by the log files.", wal.disk_bytes as f64);
    page.gauge("quorate_log_segments", "Number of log segments in use.", wal.live_segments as f64);
    let bytes = node.checkpoint_disk_bytes() as f64;
    page.gauge("quorate_checkpoint_bytes", "Disk space used by the checkpoint.", bytes);
    let room = f64::from(node.has_room());
    page.gauge("quorate_log_has_room", "0 if the disk is too full for the log; the member then rejects writes.", room);
    page.gauge("quorate_log_queue_bytes", "Bytes that wait to be written to the log.", wal.queue_bytes as f64);
    page.gauge(
        "quorate_log_unsynced_batches",
        "Batches of acknowledged writes that are not synced yet (appendfsync everysec or no).",
        wal.unsynced_batches as f64,
    );
    page.counter("quorate_log_sync_failures_total", "Failed log syncs.", wal.sync_failures);
}

fn tenant_metrics(page: &mut Page, rows: &[Row]) {
    type Value = fn(&Row) -> u64;
    let gauges: [(&str, &str, Value); 7] = [
        ("quorate_tenant_keys", "Number of keys of a tenant. For sums, use quorate_shard_keys.", |row| {
            row.totals.keys()
        }),
        (
            "quorate_tenant_data_bytes",
            "Estimated size of a tenant's data. For sums, use quorate_shard_data_bytes.",
            |row| row.totals.data_bytes(),
        ),
        ("quorate_tenant_quota_bytes", "The quota of a tenant; 0: none.", |row| row.quota),
        ("quorate_tenant_clients", "Open connections of a tenant.", |row| row.metrics.clients.get()),
        ("quorate_tenant_is_leader", "1 if this member leads a tenant.", |row| row.executor.group().is_leader().into()),
        ("quorate_tenant_has_leader", "1 if a tenant's leader is known and reachable.", |row| {
            (row.executor.group().leader().is_some() && row.executor.group().cut_off().is_none()).into()
        }),
        ("quorate_tenant_term", "Current Raft term of a tenant.", |row| row.executor.group().term()),
    ];
    let counters: [(&str, &str, Value); 3] = [
        ("quorate_tenant_commands_total", "Executed commands of a tenant.", |row| row.metrics.commands.total_calls()),
        ("quorate_tenant_error_replies_total", "Error replies to a tenant's clients.", |row| row.metrics.errors.get()),
        ("quorate_tenant_evicted_keys_total", "Evicted keys of a tenant.", |row| row.metrics.evicted_keys.get()),
    ];
    let values = |value: Value| rows.iter().map(move |row| (vec![("tenant", row.name.clone())], value(row) as f64));
    for (name, help, value) in gauges {
        page.gauges(name, help, values(value));
    }
    for (name, help, value) in counters {
        page.counters(name, help, values(value));
    }
}

/// Adds the group's metrics.
pub(crate) fn group_metrics(page: &mut Page, status: &GroupStatus) {
    let index = |value: Option<u64>| value.unwrap_or(0) as f64;
    page.gauge("quorate_raft_term", "Current Raft term.", status.term as f64);
    page.gauge("quorate_raft_is_leader", "1 if this member is the leader.", f64::from(status.role == Role::Leader));
    // Without a majority, no election begins, so a follower keeps the id of its dead leader.
    let has_leader = status.leader.is_some() && status.cut_off.is_none();
    page.gauge("quorate_raft_has_leader", "1 if a leader is known and reachable.", f64::from(has_leader));
    page.gauge("quorate_raft_leader_id", "Id of the leader; 0 if no leader is known.", index(status.leader));
    page.gauge(
        "quorate_raft_lease",
        "1 if this member holds the leader lease and can serve linearizable reads without a round trip.",
        f64::from(status.lease),
    );
    page.gauge("quorate_raft_last_log_index", "Index of the last log entry.", index(status.last_log));
    page.gauge("quorate_raft_committed_index", "Index of the last committed entry.", index(status.committed));
    page.gauge("quorate_raft_applied_index", "Index of the last applied entry.", index(status.applied));
    page.gauge(
        "quorate_raft_checkpoint_index",
        "Index of the last entry in the newest checkpoint.",
        index(status.checkpoint),
    );
    page.gauge("quorate_raft_purged_index", "Index of the last entry purged from the log.", index(status.purged));
    page.gauge(
        "quorate_raft_proposals_waiting",
        "Units of commands that wait to be proposed.",
        status.proposals_waiting as f64,
    );
    page.gauge(
        "quorate_raft_entries_in_flight",
        "Entries that are proposed but not applied yet.",
        status.entries_in_flight as f64,
    );
    page.gauge("quorate_data_damaged", "1 if this member's data was found to be damaged.", f64::from(status.damaged));
    page.gauge(
        "quorate_check_good_index",
        "Index of the last entry at which all members had identical data.",
        index(status.check.last_good),
    );
    page.gauge("quorate_raft_members", "Number of members in the cluster.", status.members.len() as f64);
    page.gauge(
        "quorate_raft_voters",
        "Number of voters in the cluster.",
        status.members.iter().filter(|m| m.voter).count() as f64,
    );
    page.gauge(
        "quorate_time_ahead_seconds",
        "Difference between the cluster's time, which expires keys, and the time of a majority of the clocks.",
        status.time_ahead.as_secs_f64(),
    );
    let skews = status.members.iter().filter_map(|m| {
        let skew = m.clock_skew_ms? as f64 / 1e3;
        Some((vec![("member", m.id.to_string())], skew))
    });
    let help = "Difference between a member's clock and the time that a majority of the voters agrees on.";
    page.gauges("quorate_clock_skew_seconds", help, skews);
    let seconds = |time: Option<Duration>| time.unwrap_or_default().as_secs_f64();
    let took = seconds(status.checkpoint_took);
    page.gauge("quorate_checkpoint_duration_seconds", "Duration of the last checkpoint.", took);
    let running = seconds(status.checkpoint_running);
    page.gauge(
        "quorate_checkpoint_running_seconds",
        "Time since the running checkpoint started; 0 if none is running.",
        running,
    );
    let full = f64::from(status.no_room);
    page.gauge("quorate_disk_full", "1 if the disk is too full for the log, a checkpoint or a snapshot.", full);
    let hung = status.disk_hangs.unwrap_or_default().as_secs_f64();
    page.gauge(
        "quorate_disk_hung_seconds",
        "Time for which an operation on the log or the flash file has hung; 0 below five seconds.",
        hung,
    );
    let counters = [
        ("quorate_checkpoint_failures_total", "Failed checkpoints.", status.checkpoint_failures),
        ("quorate_raft_proposals_total", "Units of commands proposed to the log.", status.proposals),
        (
            "quorate_raft_proposals_unknown_total",
            "Proposed units of commands with an unknown outcome.",
            status.proposals_unknown,
        ),
        ("quorate_raft_elections_total", "Elections that this member started.", status.elections),
        ("quorate_raft_leader_changes_total", "Leader changes that this member observed.", status.leader_changes),
        ("quorate_raft_checkpoints_total", "Completed checkpoints.", status.checkpoints),
        (
            "quorate_checks_total",
            "Comparisons of the members' data that this member ran as the leader.",
            status.check.runs,
        ),
        ("quorate_check_differences_total", "Members whose data differed from the majority.", status.check.differences),
        (
            "quorate_checks_undecided_total",
            "Comparisons in which no majority of the voters agreed.",
            status.check.undecided,
        ),
        ("quorate_raft_snapshots_sent_total", "Snapshots sent to other members.", status.snapshots_sent),
        ("quorate_raft_snapshot_sent_bytes_total", "Snapshot bytes sent to other members.", status.snapshot_bytes_sent),
        ("quorate_raft_snapshots_received_total", "Snapshots received from a leader.", status.snapshots_received),
        (
            "quorate_raft_snapshot_received_bytes_total",
            "Snapshot bytes received from a leader.",
            status.snapshot_bytes_received,
        ),
    ];
    for (name, help, value) in counters {
        page.counter(name, help, value);
    }
    power_histogram(
        page,
        "quorate_raft_commit_seconds",
        "Time from proposing a unit of commands to applying it.",
        &status.commit_us,
        1e-6,
    );
    power_histogram(
        page,
        "quorate_raft_apply_seconds",
        "Time to apply one entry and to report its events to clients.",
        &status.apply_us,
        1e-6,
    );
    power_histogram(
        page,
        "quorate_raft_batch_units",
        "Number of units of commands in one entry.",
        &status.batch_units,
        1.0,
    );
    power_histogram(page, "quorate_raft_batch_bytes", "Size of one entry in bytes.", &status.batch_bytes, 1.0);
    peer_metrics(page, status);
}

fn peer_metrics(page: &mut Page, status: &GroupStatus) {
    type Value = fn(&quorate_raft::MemberStatus) -> Option<f64>;
    let families: &[(&str, &str, Value)] = &[
        ("quorate_raft_peer_matched_index", "Index of the last entry known to be on the peer's disk.", |m| {
            m.matched.map(|v| v as f64)
        }),
        ("quorate_raft_peer_lag_entries", "Number of entries by which the peer lags.", |m| m.lag.map(|v| v as f64)),
        ("quorate_raft_peer_last_ack_seconds", "Time since the last response from the peer.", |m| {
            m.last_ack_age.map(|age| age.as_secs_f64())
        }),
        ("quorate_raft_peer_snapshot_bytes", "Bytes sent of the snapshot in progress to the peer.", |m| {
            m.snapshot.map(|s| s.bytes_sent as f64)
        }),
        ("quorate_raft_peer_snapshot_ratio", "Fraction of that snapshot that is sent.", |m| {
            m.snapshot.map(|s| s.chunks_done as f64 / s.chunks_total.max(1) as f64)
        }),
        ("quorate_raft_peer_healthy", "1 if the peer responds.", |m| m.healthy.map(f64::from)),
    ];
    for (name, help, value) in families {
        let peers = status.members.iter().filter(|m| m.id != status.id);
        page.gauges(name, help, peers.filter_map(|m| Some((vec![("peer", m.id.to_string())], value(m)?))));
    }
}

/// Converts a histogram of the `raft` crate, which counts `[2^(i-1), 2^i)` in bucket `i`.
pub fn power_histogram(page: &mut Page, name: &str, help: &str, snapshot: &HistogramSnapshot, scale: f64) {
    let last = snapshot.buckets.iter().rposition(|n| *n > 0).unwrap_or(0);
    let mut below = 0;
    let buckets: Vec<(f64, u64)> = snapshot.buckets[..snapshot.buckets.len().min(last + 1)]
        .iter()
        .enumerate()
        .map(|(power, n)| {
            below += n;
            (((1u64 << power) - 1) as f64 * scale, below)
        })
        .collect();
    page.buckets(name, help, &buckets, snapshot.sum as f64 * scale, snapshot.count);
}
