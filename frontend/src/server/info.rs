//! INFO: Redis' sections and fields where they apply, and sections about Quorate's own features.
//!
//! For features that Quorate lacks, fields that monitoring tools require have the value of a server that does not use
//! the feature. No value is made up. `tests/peers/fields.rs` lists the fields of Redis that are missing, and why.

use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use quorate_common::metrics::Metrics;
use quorate_common::metrics::process::{cpu_times, human_bytes, machine_bytes};
use quorate_keyspace::View;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::event_streams::RuleStatus;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::spec::{Arg, Command, Group, Meta, acl, flag};
use quorate_raft::{GroupStatus, Role};
use quorate_shard::shard::executor::Executor;
use quorate_shard::tenant::export::series_id;

use super::group::replicas;
use super::memory::MemoryUse;
use crate::dispatch::facts::{LoadingFacts, host_port, shard_id};
use crate::dispatch::{BoxFuture, Place, ServerCx, ServerHandler};

/// A section of the reply.
struct Section {
    name: &'static str,
    title: &'static str,
    /// Whether INFO without arguments shows it.
    default: bool,
    write: fn(&Facts<'_>, &mut String),
}

/// The input of all sections.
struct Facts<'a> {
    cx: &'a ServerCx<'a>,
    group: GroupStatus,
}

const fn section(
    name: &'static str,
    title: &'static str,
    default: bool,
    write: fn(&Facts<'_>, &mut String),
) -> Section {
    Section { name, title, default, write }
}

/// The sections in the order of the reply.
static SECTIONS: &[Section] = &[
    section("server", "Server", true, server),
    section("clients", "Clients", true, clients),
    section("memory", "Memory", true, memory),
    section("persistence", "Persistence", true, persistence),
    section("stats", "Stats", true, stats),
    section("replication", "Replication", true, replication),
    section("raft", "Raft", true, raft),
    section("sites", "Sites", false, sites),
    section("flash", "Flash", false, flash),
    section("eventstreams", "Eventstreams", false, event_streams),
    section("cpu", "CPU", true, cpu),
    section("modules", "Modules", true, modules),
    section("commandstats", "Commandstats", false, commandstats),
    section("errorstats", "Errorstats", true, errorstats),
    section("latencystats", "Latencystats", false, latencystats),
    section("cluster", "Cluster", true, cluster),
    section("keyspace", "Keyspace", true, keyspace),
];

fn info<'a>(cx: &'a ServerCx<'_>, args: &'a [&'a [u8]], out: &'a mut ReplyBuf) -> BoxFuture<'a, Result<(), CmdError>> {
    Box::pin(async move {
        let wanted: Vec<String> =
            args[1..].iter().map(|name| String::from_utf8_lossy(name).to_ascii_lowercase()).collect();
        let facts = Facts { cx, group: cx.group().await };
        let mut text = String::new();
        for section in SECTIONS.iter().filter(|section| is_wanted(section, &wanted)) {
            if !text.is_empty() {
                text.push_str("\r\n");
            }
            let _ = write!(text, "# {}\r\n", section.title);
            (section.write)(&facts, &mut text);
        }
        out.verbatim("txt", text.as_bytes());
        Ok(())
    })
}

fn is_wanted(section: &Section, wanted: &[String]) -> bool {
    if wanted.is_empty() {
        return section.default;
    }
    wanted.iter().any(|name| match name.as_str() {
        "default" => section.default,
        "all" => section.name != "modules",
        "everything" => true,
        name => name == section.name,
    })
}

/// Writes one `name:value` line for each pair.
macro_rules! fields {
    ($out:expr, $($name:literal => $value:expr),+ $(,)?) => {
        $( let _ = write!($out, concat!($name, ":{}\r\n"), $value); )+
    };
}

fn server(facts: &Facts<'_>, out: &mut String) {
    let server = facts.cx.facts();
    let uptime = server.started.elapsed().as_secs();
    let now_us = facts.cx.env.wall_us();
    fields!(out,
        "redis_version" => facts.cx.member().reported_version(),
        "quorate_version" => env!("CARGO_PKG_VERSION"),
        "redis_git_sha1" => "00000000",
        "redis_git_dirty" => 0,
        "redis_build_id" => "0000000000000000",
        "redis_mode" => if facts.cx.redirects() { "cluster" } else { "standalone" },
        "os" => format!("{} {}", std::env::consts::OS, std::env::consts::ARCH),
        "arch_bits" => usize::BITS,
        "monotonic_clock" => "POSIX clock_gettime",
        "multiplexing_api" => "tokio",
        "process_id" => std::process::id(),
        "process_supervised" => "no",
        "run_id" => server.run_id,
        "tcp_port" => server.port,
        "server_time_usec" => now_us,
        "uptime_in_seconds" => uptime,
        "uptime_in_days" => uptime / 86_400,
        "hz" => 10,
        "configured_hz" => setting(facts, "hz"),
        "lru_clock" => (now_us / 1_000_000) & 0xff_ffff,
        "executable" => server.executable,
        "config_file" => server.config_file,
        "io_threads_active" => 0,
        "availability_zone" => facts.cx.settings.zone().unwrap_or_default(),
    );
    let bind: String = setting(facts, "bind").split_whitespace().map(|host| format!("bind={host},")).collect();
    let bind = if facts.cx.controls_member() { &bind } else { "" };
    let _ = write!(out, "listener0:name=tcp,{bind}port={}\r\n", server.port);
}

fn sites(facts: &Facts<'_>, out: &mut String) {
    let (view, Ok(executor)) = (facts.cx.keyspace(), facts.cx.executor()) else { return };
    let (Some(sites), counts) = (view.sites(), view.site_counts()) else { return };
    fields!(out,
        "site_name" => sites.get(sites.own()).map_or("", |own| &own.name),
        "site_state" => view.site_state(),
        "site_peers" => sites.peers().count(),
        "site_tombstones" => counts.tombstones,
        "site_conflicts" => counts.conflicts,
        "site_shadow_bytes" => counts.shadow_bytes,
    );
    for (nth, peer) in sites.peers().enumerate() {
        let cursor = sites.cursor(peer.id).unwrap_or_default();
        let lag =
            if cursor.time_ms == 0 { -1 } else { executor.engine().now_ms().saturating_sub(cursor.time_ms) as i64 };
        let _ =
            write!(out, "site_peer{nth}:name={},copied={},lag_ms={lag}\r\n", peer.name, u8::from(cursor.revision > 0));
    }
}

/// The figures of this member's replicas. Only `default` sees those of the member's file.
fn flash(facts: &Facts<'_>, out: &mut String) {
    let (stats, loads, latency) = (facts.cx.flash_stats(), facts.cx.flash.loads(), facts.cx.flash.latency());
    let accesses = facts.cx.flash_accesses();
    fields!(out,
        "flash_ram" => facts.cx.flash_ram(),
        "flash_budget" => stats.budget,
        "flash_memory_bytes" => stats.memory(),
        "flash_index_bytes" => stats.index + stats.fixed,
        "flash_cached_bytes" => stats.cached,
        "flash_data_bytes" => stats.on_flash,
        "flash_loads" => loads,
        "flash_accesses" => accesses,
        "flash_hit_ratio" => format!("{:.4}", 1.0 - loads as f64 / accesses.max(loads).max(1) as f64),
        "flash_load_usec_p50" => latency.quantile(0.5).div_ceil(1000),
        "flash_load_usec_p99" => latency.quantile(0.99).div_ceil(1000),
    );
    if facts.cx.controls_member() {
        let device = facts.cx.member().flash.stats();
        fields!(out,
            "flash_file_bytes" => device.file_bytes,
            "flash_file_used_bytes" => device.used_bytes,
            "flash_block_writes" => device.writes,
            "flash_counted_bytes" => device.data_bytes,
            "flash_max_bytes" => device.max_bytes,
            "flash_last_write_status" => if device.is_failing { "err" } else { "ok" },
        );
    }
}

fn clients(facts: &Facts<'_>, out: &mut String) {
    let totals = facts.cx.clients.totals();
    // The call of a client that has disconnected stays in the keyspace until the log has cancelled it.
    let own = facts.group.members.iter().find(|member| member.id == facts.group.id).filter(|_| totals.blocked > 0);
    let owner = own.map(|own| own.member.incarnation.as_u128());
    let of_shard = |shard: &Arc<Executor>| Some(shard.engine().known(View::clone).blocking_keys(owner?));
    let shards = facts.cx.shards().unwrap_or_default();
    let (blocking_keys, on_removal) =
        shards.iter().filter_map(of_shard).fold((0, 0), |sum, more| (sum.0 + more.0, sum.1 + more.1));
    fields!(out,
        "connected_clients" => totals.connected,
        "cluster_connections" => 0,
        "maxclients" => setting(facts, "maxclients"),
        "client_recent_max_input_buffer" => totals.max_input,
        "client_recent_max_output_buffer" => totals.max_output,
        "blocked_clients" => totals.blocked,
        "tracking_clients" => facts.cx.hub.cache_facts().clients,
        "watching_clients" => totals.watching,
        "clients_in_timeout_table" => totals.with_timeout,
        "total_blocking_keys" => blocking_keys,
        "total_blocking_keys_on_nokey" => on_removal,
    );
}

fn setting(facts: &Facts<'_>, name: &str) -> String {
    super::config::setting(facts.cx, name).unwrap_or_default()
}

fn memory(facts: &Facts<'_>, out: &mut String) {
    let memory = MemoryUse::of(facts.cx);
    let MemoryUse { total: used, peak, .. } = memory;
    let [scripts, libraries, functions, ..] = facts.cx.keyspace().script_counts();
    let [eval_bytes, function_bytes] = memory.scripts;
    let machine = machine_bytes();
    let limit: u64 = setting(facts, "maxmemory").parse().unwrap_or(0);
    fields!(out,
        "used_memory" => used,
        "used_memory_human" => human_bytes(used),
        "used_memory_rss" => memory.resident,
        "used_memory_rss_human" => human_bytes(memory.resident),
        "used_memory_peak" => peak,
        "used_memory_peak_human" => human_bytes(peak),
        "used_memory_peak_perc" => format!("{:.2}%", memory.peak_percentage()),
        "total_system_memory" => machine,
        "total_system_memory_human" => human_bytes(machine),
        "used_memory_overhead" => memory.overhead(),
        "used_memory_startup" => memory.startup,
        "used_memory_dataset" => memory.dataset(),
        "used_memory_dataset_perc" => format!("{:.2}%", memory.dataset_percentage()),
        "allocator_allocated" => memory.allocated,
        "allocator_active" => memory.heap,
        "allocator_resident" => memory.heap,
        "allocator_frag_ratio" => format!("{:.2}", memory.allocator_fragmentation().ratio),
        "allocator_frag_bytes" => memory.allocator_fragmentation().bytes,
        "allocator_rss_ratio" => format!("{:.2}", memory.allocator_rss().ratio),
        "allocator_rss_bytes" => memory.allocator_rss().bytes,
        "rss_overhead_ratio" => format!("{:.2}", memory.rss_overhead().ratio),
        "rss_overhead_bytes" => memory.rss_overhead().bytes,
        "used_memory_lua" => 0,
        "used_memory_lua_human" => human_bytes(0),
        "used_memory_vm_eval" => 0,
        "used_memory_vm_functions" => 0,
        "used_memory_vm_total" => 0,
        "used_memory_vm_total_human" => human_bytes(0),
        "used_memory_scripts_eval" => eval_bytes,
        "used_memory_functions" => function_bytes,
        "used_memory_scripts" => eval_bytes + function_bytes,
        "used_memory_scripts_human" => human_bytes(eval_bytes + function_bytes),
        "number_of_cached_scripts" => scripts,
        "number_of_functions" => functions,
        "number_of_libraries" => libraries,
        "maxmemory" => limit,
        "maxmemory_human" => human_bytes(limit),
        "maxmemory_policy" => setting(facts, "maxmemory-policy"),
        "tenant_stored_bytes" => facts.cx.metrics.stored_bytes(),
        "tenant_local_bytes" => facts.cx.metrics.local_bytes(),
        "tenant_local_limit" => facts.cx.metrics.local_limit(),
        "tenant_limits_enforced" => u8::from(facts.cx.metrics.is_enforced()),
        "mem_fragmentation_ratio" => format!("{:.2}", memory.fragmentation().ratio),
        "mem_fragmentation_bytes" => memory.fragmentation().bytes,
        "mem_not_counted_for_evict" => memory.not_counted,
        "mem_replication_backlog" => memory.log_cache,
        "mem_total_replication_buffers" => 0,
        "mem_cluster_links" => 0,
        "mem_clients_slaves" => 0,
        "mem_clients_normal" => memory.clients,
        "mem_aof_buffer" => memory.log_queue,
        "mem_allocator" => "mimalloc",
        "active_defrag_running" => facts.cx.metrics.defrag.cpu_percent.get(),
        "lazyfree_pending_objects" => facts.cx.metrics.lazyfree_pending.get(),
        "lazyfreed_objects" => facts.cx.metrics.lazyfreed.get(),
    );
    accounts(&facts.cx.metrics, out);
}

fn accounts(metrics: &Metrics, out: &mut String) {
    for (name, bytes) in metrics.memory_accounts() {
        let _ = write!(out, "mem_account_{name}:{bytes}\r\n");
    }
    fields!(out,
        "memory_limit" => metrics.process_limit(),
        "mem_kernel" => metrics.local.headroom().kernel_bytes(),
        "mem_unexplained" => metrics.unexplained_bytes(),
        "mem_beyond_floor" => metrics.bytes_beyond_floor(),
        "mem_deferred_by_sites" => metrics.deferred_bytes(),
    );
}

fn persistence(facts: &Facts<'_>, out: &mut String) {
    let storage = facts.cx.storage();
    let backups = &facts.cx.metrics.backups;
    let policy = setting(facts, "appendfsync");
    let status = |failed: bool| if failed { "err" } else { "ok" };
    let seconds = |time: Option<Duration>| time.map_or(-1, |time| time.as_secs().cast_signed());
    let unsaved = |shard: &Arc<Executor>| {
        shard.engine().known(View::writes).saturating_sub(shard.engine().memory().checkpoint_writes.get())
    };
    fields!(out,
        "loading" => u8::from(storage.loading.is_some()),
        "async_loading" => 0,
        "current_cow_peak" => 0,
        "current_cow_size" => 0,
        "current_cow_size_age" => 0,
        "current_fork_perc" => "0.00",
        "rdb_changes_since_last_save" => facts.cx.shards().unwrap_or_default().iter().map(unsaved).sum::<u64>(),
        "rdb_bgsave_in_progress" => u8::from(facts.group.checkpoint_running.is_some()),
        "rdb_last_save_time" => storage.last_checkpoint_s,
        "rdb_last_bgsave_status" => status(facts.group.checkpoint_failed),
        "rdb_last_bgsave_time_sec" => seconds(facts.group.checkpoint_took),
        "rdb_current_bgsave_time_sec" => seconds(facts.group.checkpoint_running),
        "rdb_saves" => facts.group.checkpoints,
        "rdb_last_cow_size" => 0,
        "aof_enabled" => 1,
        "aof_rewrites" => 0,
        "aof_rewrites_consecutive_failures" => 0,
        "aof_rewrite_in_progress" => 0,
        "aof_rewrite_scheduled" => 0,
        "aof_last_rewrite_time_sec" => -1,
        "aof_current_rewrite_time_sec" => -1,
        "aof_last_bgrewrite_status" => "ok",
        "aof_last_write_status" => status(storage.failed || !storage.has_room),
        "aof_last_cow_size" => 0,
        "aof_current_size" => storage.log_bytes,
        "aof_pending_rewrite" => 0,
        "aof_buffer_length" => storage.log_queue_bytes,
        "module_fork_in_progress" => 0,
        "module_fork_last_cow_size" => 0,
        "aof_pending_bio_fsync" => u8::from(storage.sync_pending && policy != "always"),
        "aof_delayed_fsync" => storage.delayed_fsyncs,
        "log_fsync_policy" => policy,
        "log_power_loss_takes" => match policy.as_str() {
            "always" => "nothing",
            "everysec" => "up to two seconds of acknowledged writes on this member",
            _ => "acknowledged writes on this member that the operating system has not written yet",
        },
        "log_has_room" => u8::from(storage.has_room),
        "backup_in_progress" => u8::from(backups.running()),
        "backup_last_time" => backups.last_s.get(),
        "backup_last_status" => status(backups.last_failed()),
        "backup_last_bytes" => backups.last_bytes.get(),
        "backup_last_took_msec" => backups.last_took_ms.get(),
        "backups" => backups.made.get(),
        "backup_failures" => backups.failures.get(),
        "log_bytes" => storage.log_bytes,
        "log_segments" => storage.log_segments,
        "log_fsyncs" => storage.fsyncs,
        "log_fsync_usec_per_call" => format!("{:.2}", storage.fsync_us as f64 / storage.fsyncs.max(1) as f64),
    );
    if let Some(loading) = storage.loading {
        loading_fields(facts, &loading, out);
    }
}

/// Fields that Redis shows only while it is loading.
fn loading_fields(facts: &Facts<'_>, loading: &LoadingFacts, out: &mut String) {
    let LoadingFacts { since_s, total, loaded } = *loading;
    let elapsed = (facts.cx.env.wall_us() / 1_000_000).saturating_sub(since_s);
    // Redis shows 1 while the duration is unknown.
    let eta = match loaded {
        0 => 1,
        loaded => (elapsed as f64 * total.saturating_sub(loaded) as f64 / loaded as f64).ceil() as u64,
    };
    fields!(out,
        "loading_start_time" => since_s,
        "loading_total_bytes" => total,
        "loading_rdb_used_mem" => 0,
        "loading_loaded_bytes" => loaded,
        "loading_loaded_perc" => format!("{:.2}", loaded as f64 * 100.0 / total.max(1) as f64),
        "loading_eta_seconds" => eta,
    );
}

fn stats(facts: &Facts<'_>, out: &mut String) {
    let metrics = &facts.cx.metrics;
    let (ops, bytes_in, bytes_out) = metrics.rates();
    let caches = facts.cx.hub.cache_facts();
    let [channels, patterns, shard_channels] = facts.cx.hub.totals();
    let (total_over_limit_ms, over_limit_ms) = metrics.time_over_memory_limit();
    let kbps = |bytes: u64| format!("{:.2}", bytes as f64 / 1024.0);
    fields!(out,
        "total_connections_received" => metrics.connections.get(),
        "total_commands_processed" => metrics.commands.total_calls(),
        "instantaneous_ops_per_sec" => ops,
        "total_net_input_bytes" => metrics.net_in.get(),
        "total_net_output_bytes" => metrics.net_out.get(),
        "total_net_repl_input_bytes" => facts.group.snapshot_bytes_received,
        "total_net_repl_output_bytes" => facts.group.snapshot_bytes_sent,
        "instantaneous_input_kbps" => kbps(bytes_in),
        "instantaneous_output_kbps" => kbps(bytes_out),
        "instantaneous_input_repl_kbps" => "0.00",
        "instantaneous_output_repl_kbps" => "0.00",
        "rejected_connections" => metrics.connections_rejected.get(),
        "sync_full" => facts.group.snapshots_sent,
        "sync_partial_ok" => 0,
        "sync_partial_err" => 0,
        "expired_keys" => metrics.expired_keys.get(),
        "expired_subkeys" => metrics.expired_fields.get(),
        "expired_stale_perc" => "0.00",
        "expired_time_cap_reached_count" => 0,
        "evicted_keys" => metrics.evicted_keys.get(),
        "evicted_clients" => metrics.evicted_clients.get(),
        "tenant_rate_delay_ms" => facts.cx.rate_caps.delay().as_millis(),
        "total_eviction_exceeded_time" => total_over_limit_ms,
        "current_eviction_exceeded_time" => over_limit_ms,
        "keyspace_hits" => metrics.hits.get(),
        "keyspace_misses" => metrics.misses.get(),
        "pubsub_channels" => channels,
        "pubsub_patterns" => patterns,
        "pubsubshard_channels" => shard_channels,
        "latest_fork_usec" => 0,
        "total_forks" => 0,
        "migrate_cached_sockets" => 0,
        "slave_expires_tracked_keys" => 0,
        "active_defrag_hits" => metrics.defrag.hits.get(),
        "active_defrag_misses" => metrics.defrag.misses.get(),
        "active_defrag_key_hits" => metrics.defrag.key_hits.get(),
        "active_defrag_key_misses" => metrics.defrag.key_misses.get(),
        "total_active_defrag_time" => metrics.defrag.ended_ms.get() + metrics.defrag.current_ms.get(),
        "current_active_defrag_time" => metrics.defrag.current_ms.get(),
        "tracking_total_keys" => caches.keys,
        "tracking_total_items" => caches.values,
        "tracking_total_prefixes" => caches.prefixes,
        "unexpected_error_replies" => 0,
        "log_units_panicked" => metrics.panics.get(),
        "total_error_replies" => metrics.errors.get(),
        "dump_payload_sanitizations" => 0,
        "total_reads_processed" => metrics.socket_reads.get(),
        "total_writes_processed" => metrics.socket_writes.get(),
        "io_threaded_reads_processed" => 0,
        "io_threaded_writes_processed" => 0,
        "acl_access_denied_auth" => metrics.auth_failures.get(),
        "acl_access_denied_cmd" => metrics.denials[0].get(),
        "acl_access_denied_key" => metrics.denials[1].get(),
        "acl_access_denied_channel" => metrics.denials[2].get(),
        "acl_access_denied_db" => metrics.denials[3].get(),
        "idempotency_keys" => facts.cx.keyspace().idempotency_keys(),
        "client_query_buffer_limit_disconnections" => metrics.query_limit_closed.get(),
        "client_output_buffer_limit_disconnections" => metrics.output_limit_closed.get(),
        "pooled_commands" => metrics.pooled.get(),
        "proxied_commands" => metrics.proxied.get(),
    );
}

/// The group in terms of Redis' replication; offsets are log indexes.
fn replication(facts: &Facts<'_>, out: &mut String) {
    let group = &facts.group;
    let offset = group.applied.unwrap_or(0);
    let master = facts.cx.is_master(group.role == Role::Leader);
    fields!(out, "role" => if master { "master" } else { "slave" });
    if !master {
        let leader = group.members.iter().find(|m| Some(m.id) == group.leader);
        let (host, port) = leader.map_or(("", 0), |m| host_port(&m.member.client));
        fields!(out,
            "master_host" => host,
            "master_port" => port,
            "master_link_status" => if leader.is_some() { "up" } else { "down" },
            "master_last_io_seconds_ago" => if leader.is_some() { 0 } else { -1 },
            "master_sync_in_progress" => 0,
        );
        if leader.is_none() {
            // As in Redis before the replica has connected to its master.
            fields!(out, "master_link_down_since_seconds" => -1);
        }
        fields!(out,
            "slave_read_repl_offset" => group.last_log.unwrap_or(0),
            "slave_repl_offset" => offset,
            "slave_priority" => 100,
            "slave_read_only" => u8::from(facts.cx.redirects()),
            "replica_announced" => 1,
        );
    }
    let replicas = replicas(facts.cx, group);
    fields!(out, "connected_slaves" => replicas.len());
    for (at, member) in replicas.into_iter().enumerate() {
        let (host, port) = host_port(&member.member.client);
        let state = if member.snapshot.is_some() { "send_bulk" } else { "online" };
        let (matched, age) = (member.matched.unwrap_or(0), member.last_ack_age.unwrap_or_default().as_secs());
        let _ = write!(out, "slave{at}:ip={host},port={port},state={state},offset={matched},lag={age}\r\n");
    }
    fields!(out,
        "master_failover_state" => "no-failover",
        "master_replid" => shard_id(&facts.cx.facts().group),
        "master_replid2" => "0".repeat(40),
        "master_repl_offset" => offset,
        "second_repl_offset" => -1,
        "repl_backlog_active" => 1,
        "repl_backlog_size" => facts.cx.storage().log_bytes,
        "repl_backlog_first_byte_offset" => group.purged.unwrap_or(0) + 1,
        "repl_backlog_histlen" => group.last_log.unwrap_or(0).saturating_sub(group.purged.unwrap_or(0)),
    );
    let end = facts.cx.keyspace().change_position();
    if end.id != 0 {
        fields!(out,
            "change_log_id" => series_id(&facts.cx.facts().group, end.id),
            "change_log_index" => end.index,
            "change_log_offset" => end.offset,
        );
    }
}

fn raft(facts: &Facts<'_>, out: &mut String) {
    let group = &facts.group;
    let level = facts.cx.keyspace().level();
    fields!(out,
        "raft_group" => facts.cx.facts().group,
        "raft_tenant" => facts.cx.name(),
        "raft_feature_level" => level,
        "raft_member" => group.id,
        "raft_role" => group.role.as_str(),
        "raft_term" => group.term,
        "raft_leader" => group.leader.unwrap_or(0),
        "raft_last_log" => group.last_log.unwrap_or(0),
        "raft_committed" => group.committed.unwrap_or(0),
        "raft_applied" => group.applied.unwrap_or(0),
        "raft_checkpoint" => group.checkpoint.unwrap_or(0),
        "raft_purged" => group.purged.unwrap_or(0),
        "raft_lease" => u8::from(group.lease),
        "raft_voters" => group.members.iter().filter(|m| m.voter).count(),
        "raft_learners" => group.members.iter().filter(|m| !m.voter).count(),
        "raft_time_ahead_ms" => group.time_ahead.as_millis(),
        "raft_membership_changing" => u8::from(group.membership_changing),
        "raft_elections" => group.elections,
        "raft_leader_changes" => group.leader_changes,
        "raft_proposals" => group.proposals,
        "raft_proposals_unknown" => group.proposals_unknown,
        "raft_proposals_waiting" => group.proposals_waiting,
        "raft_entries_in_flight" => group.entries_in_flight,
        "raft_commit_usec_p50" => group.commit_us.quantile(0.5),
        "raft_commit_usec_p99" => group.commit_us.quantile(0.99),
        "raft_batch_units_p50" => group.batch_units.quantile(0.5),
        "raft_snapshots_sent" => group.snapshots_sent,
        "raft_snapshots_received" => group.snapshots_received,
        "raft_checks" => group.check.runs,
        "raft_check_differences" => group.check.differences,
        "raft_checks_undecided" => group.check.undecided,
        "raft_check_good_index" => group.check.last_good.unwrap_or(0),
        "raft_failed" => group.failed.as_deref().unwrap_or("no").replace(['\r', '\n'], " "),
    );
    for member in &group.members {
        let health = match member.healthy {
            _ if member.id == group.id => "self",
            Some(true) => "ok",
            Some(false) => "unreachable",
            None => "unknown",
        };
        let number = |value: Option<u64>| value.map_or_else(|| "-".to_owned(), |value| value.to_string());
        let _ = write!(
            out,
            "raft_member_{}:role={},voter={},client={},peer={},admin={},matched={},lag={},health={health},clock_skew_ms={}\r\n",
            member.id,
            member.role.as_str(),
            u8::from(member.voter),
            member.member.client,
            if facts.cx.controls_member() { member.member.peer.as_str() } else { "-" },
            if facts.cx.controls_member() { member.member.admin.as_str() } else { "-" },
            number(member.matched),
            number(member.lag),
            member.clock_skew_ms.map_or_else(|| "-".to_owned(), |skew| skew.to_string()),
        );
    }
}

fn cpu(facts: &Facts<'_>, out: &mut String) {
    let times = cpu_times();
    // The time of the process would show the load of other tenants.
    let seconds = |value: f64| format!("{:.6}", if facts.cx.controls_member() { value } else { 0.0 });
    fields!(out,
        "used_cpu_sys" => seconds(times.system),
        "used_cpu_user" => seconds(times.user),
        "used_cpu_sys_children" => seconds(times.system_children),
        "used_cpu_user_children" => seconds(times.user_children),
    );
}

fn modules(_facts: &Facts<'_>, out: &mut String) {
    for (name, _, version) in super::module::MODULES {
        *out += &format!("module:name={name},ver={version},api=1,filters=0,usedby=[],using=[],options=[]\r\n");
    }
}

fn commandstats(facts: &Facts<'_>, out: &mut String) {
    let metrics = &facts.cx.metrics;
    for (index, stat) in metrics.commands.iter().filter(|(_, s)| s.calls() + s.rejected() + s.failed() > 0) {
        let usec = stat.nanos() / 1000;
        let _ = write!(
            out,
            "cmdstat_{}:calls={},usec={usec},usec_per_call={:.2},rejected_calls={},failed_calls={}\r\n",
            metrics.name(index),
            stat.calls(),
            stat.nanos() as f64 / 1000.0 / stat.calls().max(1) as f64,
            stat.rejected(),
            stat.failed(),
        );
    }
}

fn errorstats(facts: &Facts<'_>, out: &mut String) {
    for (kind, count) in facts.cx.metrics.error_kinds() {
        // The prefix may come from a client's script.
        let kind: String = kind.chars().map(|c| if c == ':' || c.is_control() { '?' } else { c }).collect();
        let _ = write!(out, "errorstat_{kind}:count={count}\r\n");
    }
}

fn latencystats(facts: &Facts<'_>, out: &mut String) {
    if setting(facts, "latency-tracking") == "no" {
        return;
    }
    let percentiles = setting(facts, "latency-tracking-info-percentiles");
    let percentiles: Vec<(&str, f64)> =
        percentiles.split_whitespace().filter_map(|text| Some((text, text.parse().ok()?))).collect();
    let metrics = &facts.cx.metrics;
    for (index, stat) in metrics.commands.iter() {
        let Some(histogram) = stat.latency().filter(|_| !percentiles.is_empty()) else { continue };
        let values: Vec<String> = percentiles
            .iter()
            .map(|(text, p)| format!("p{text}={:.3}", histogram.quantile(p / 100.0) as f64 / 1000.0))
            .collect();
        let _ = write!(out, "latency_percentiles_usec_{}:{}\r\n", metrics.name(index), values.join(","));
    }
}

/// One line for each rule. The name of its stream comes last, and is escaped, because clients choose it.
fn event_streams(facts: &Facts<'_>, out: &mut String) {
    let rules = facts.cx.keyspace().event_streams();
    fields!(out, "event_streams" => rules.len());

    for (number, rule) in rules.iter().enumerate() {
        let mut stream = String::new();
        for &byte in &rule.stream {
            let is_plain = byte.is_ascii_graphic() && !b",=\\".contains(&byte);
            let _ = if is_plain { stream.write_char(byte.into()) } else { write!(stream, "\\x{byte:02x}") };
        }
        let RuleStatus { db, waiting, dropped, .. } = rule;
        let _ = write!(out, "event_stream{number}:db={db},waiting={waiting},dropped={dropped},stream={stream}\r\n");
    }
}

fn cluster(facts: &Facts<'_>, out: &mut String) {
    fields!(out, "cluster_enabled" => u8::from(facts.cx.cluster_enabled()));
}

fn keyspace(facts: &Facts<'_>, out: &mut String) {
    let now_ms = facts.cx.clock.now_ms();
    let mut keyspace = facts.cx.keyspace();
    // Cluster clients add up the keys of all masters.
    if let Some(routes) = facts.cx.routes().filter(|_| facts.cx.redirects()) {
        keyspace = quorate_keyspace::Keyspace::new(keyspace.databases(), [0, 0]).view();
        for (shard, _) in crate::masters::own_shards(&routes) {
            shard.engine().known(|view| keyspace.add_totals(view));
        }
    }
    for db in 0..keyspace.databases() {
        let info = keyspace.keyspace_info(db, now_ms);
        if info.keys > 0 {
            let (keys, expires, ttl) = (info.keys, info.expires, info.avg_ttl_ms);
            let _ = write!(out, "db{db}:keys={keys},expires={expires},avg_ttl={ttl}\r\n");
        }
    }
}

pub(super) static TABLE: &[Command<ServerHandler>] = &[Command {
    meta: Meta {
        name: "info",
        summary: "Returns information and statistics about the server.",
        group: Group::Server,
        arity: -1,
        flags: flag::LOADING | flag::STALE,
        acl: acl::DANGEROUS,
        args: &[Arg::string("section").optional().multiple()],
        tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
        history: &[("7.0.0", "Accepts several sections.")],
        ..Meta::BASE
    },
    handler: ServerHandler::Later(Place::Here, info),
    subcommands: &[],
}];
