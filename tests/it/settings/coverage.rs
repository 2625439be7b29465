//! Names for each documented setting a test that fails if the server ignores it.
//!
//! A test that only passes the setting, or reads it with `CONFIG GET`, does not count. To check a new entry, make the
//! code use the default, and see that the test fails.

use std::collections::BTreeSet;
use std::fs;

use quorate::config::{INERT, specs};

use super::helpers::CASES;

/// A file, a test in it, and its settings. Those in [`CASES`] need no entry.
#[rustfmt::skip]
const TESTS: &[(&str, &str, &str)] = &[
    ("tests/it/settings/network.rs", "a_member_listens_on_its_addresses_and_advertises_others",
        "port bind peer admin dir join sentinel-port advertise-client advertise-peer advertise-admin advertise-sentinel"),
    ("tests/it/settings/network.rs", "each_port_queues_as_many_connections_as_tcp_backlog_says",
        "tcp-backlog tls-port cluster-client-port unixsocket"),
    ("tests/it/settings/network.rs", "tcp_keepalive_sets_the_timer_of_new_connections", "tcp-keepalive"),
    ("tests/it/settings/members.rs", "secrets_come_from_flags_or_files",
        "requirepass admin-token viewer-token sentinel-requirepass"),
    ("tests/it/settings/members.rs", "secrets_come_from_flags_or_files",
        "requirepass-file secret-file admin-token-file viewer-token-file sentinel-requirepass-file"),
    ("tests/it/settings/members.rs", "a_new_member_follows_its_flags_for_users_debugging_and_threads",
        "user enable-debug-command io-threads"),
    ("tests/it/settings/members.rs", "apply_threads_may_work_without_load", "apply-threads-always-active"),
    ("tests/it/settings/members.rs", "the_log_has_its_file_format_and_level", "logfile log-format loglevel"),
    ("tests/it/settings/members.rs", "a_member_joins_as_a_learner_on_request", "join-as"),
    ("tests/it/settings/members.rs", "a_write_waits_for_a_majority_as_long_as_write_timeout_allows", "write-timeout"),
    ("tests/it/settings/members.rs", "local_reads_need_no_leader", "read-mode"),
    ("tests/it/settings/replies.rs", "the_slow_log_keeps_that_many_entries", "slowlog-max-len"),
    ("tests/it/settings/replies.rs", "without_a_log_factor_each_use_counts", "lfu-log-factor"),
    ("tests/it/settings/replies.rs", "an_idempotency_key_is_forgotten_after_its_ttl", "idempotency-ttl"),
    ("tests/it/settings/replies.rs", "a_lower_error_rate_makes_filters_larger", "bf-error-rate"),
    ("tests/it/settings/storage.rs", "checkpoints_follow_the_time", "checkpoint-interval"),
    ("tests/it/settings/storage.rs", "checkpoints_follow_the_size_of_the_log", "checkpoint-log-bytes"),
    ("tests/it/settings/storage.rs", "the_log_has_segments_of_that_size_and_keeps_that_much",
        "segment-bytes keep-log-bytes"),
    ("tests/it/settings/storage.rs", "automatic_backups_may_stay_uncompressed",
        "backup-dir backup-interval backup-compression"),
    ("tests/it/settings/storage.rs", "flash_ram_becomes_the_budget_of_the_replica", "flash-ram"),
    ("tests/it/backups/changes.rs", "changes_has_every_write_once_on_every_member_or_says_that_it_lacks_some",
        "change-log change-log-bytes"),
    ("tests/it/backups/failures.rs", "an_unreadable_backup_displaces_no_readable_one", "backup-keep"),
    ("tests/it/backups/packing.rs", "a_compressed_archive_stays_within_its_limit", "archive-bytes"),
    ("tests/it/backups/packing.rs", "an_archive_continues_through_its_first_key_a_lost_key_file_and_a_rotation",
        "backup-key-file"),
    ("tests/it/commands/disabled_commands.rs", "a_disabled_command_is_unknown_in_every_tenant_and_shard",
        "rename-command"),
    ("tests/it/commands/notifications.rs", "subscribers_of_every_member_see_the_events_of_all_writes",
        "notify-keyspace-events"),
    ("tests/it/commands/tracking.rs", "a_lower_limit_applies_at_once_on_any_member", "tracking-table-max-keys"),
    ("tests/it/connections/answers.rs", "a_member_that_joins_has_as_many_databases_as_the_group", "databases"),
    ("tests/it/connections/answers.rs", "every_command_reports_the_same_role", "follower-mode follower-role"),
    ("tests/it/connections/clients.rs", "info_and_hello_report_the_chosen_version_of_redis", "reported-version"),
    ("tests/it/connections/limits.rs", "a_client_that_reads_nothing_is_closed", "client-output-buffer-limit"),
    ("tests/it/connections/limits.rs", "a_request_without_an_end_is_closed_at_its_limit", "client-query-buffer-limit"),
    ("tests/it/connections/pools.rs", "a_pooled_connection_times_out", "timeout"),
    ("tests/it/connections/sentinel.rs", "maxclients_counts_the_connections_of_the_port_separately", "maxclients"),
    ("tests/it/connections/sentinel.rs", "the_password_of_the_port_allows_a_transfer", "sentinel-master-name"),
    ("tests/it/connections/steering.rs", "a_client_that_stays_gets_the_whole_timeout_and_then_loses_its_connection",
        "announce-moving shutdown-timeout"),
    ("tests/it/connections/steering.rs", "leadership_returns_to_the_highest_priority_and_leaves_priority_zero",
        "leader-priority"),
    ("tests/it/connections/steering.rs", "zones_are_shown_and_a_majority_in_one_of_them_is_reported", "zone"),
    ("tests/it/disks/fsync.rs", "a_voter_that_does_not_sync_is_reported_and_does_not_count_for_waitaof", "appendfsync"),
    ("tests/it/flash/disk.rs", "data_above_flash_max_bytes_counts_as_too_much_memory", "flash-max-bytes"),
    ("tests/it/flash/disk.rs", "flash_dir_holds_only_copies", "flash-dir flash-test-budget"),
    ("tests/it/operations/log_lines.rs", "a_wrong_secret_is_logged_once_with_advice", "secret"),
    ("tests/it/operations/redis_conf.rs", "a_unix_socket_serves_clients_also_after_a_kill", "unixsocketperm"),
    ("tests/it/repairs/check.rs", "members_are_compared_automatically", "check-interval"),
    ("tests/it/replication/apply_threads.rs", "the_threads_start_under_load_if_there_are_any", "apply-threads"),
    ("tests/it/replication/forming.rs", "a_member_that_expects_a_group_stays_out_of_others", "expected-group"),
    ("tests/it/replication/stale_reads.rs", "a_setting_makes_readonly_connections_linearizable",
        "linearizable-readonly"),
    ("tests/it/replication/witnesses.rs", "only_the_shard_whose_kept_log_is_full_rejects_writes",
        "witness-log-bytes"),
    ("tests/it/resources/eviction.rs", "the_clients_with_the_largest_buffers_are_disconnected", "maxmemory-clients"),
    ("tests/it/security/binding.rs", "protected_mode_serves_only_this_machine_until_there_is_a_password",
        "protected-mode"),
    ("tests/it/security/hostile.rs", "clients_have_a_time_limit_to_authenticate", "authentication-timeout"),
    ("tests/it/security/tls.rs", "a_certificate_can_name_its_user", "tls-auth-clients-user"),
    ("tests/it/security/tls.rs", "a_group_changes_to_tls_member_by_member", "tls-replication"),
    ("tests/it/security/tls.rs", "clients_are_authenticated_by_their_certificates",
        "tls-cert-file tls-key-file tls-ca-cert-file tls-auth-clients"),
    ("tests/it/security/tls.rs", "migrate_uses_tls_if_tls_cluster_is_set", "tls-cluster"),
    ("tests/it/security/tls.rs", "one_self_signed_certificate_serves_all_ports_and_the_command_line",
        "tls-admin initial-members"),
    ("tests/it/security/tls.rs", "the_sentinel_port_can_require_tls", "tls-sentinel"),
    ("tests/it/security/users.rs", "a_file_seeds_a_new_group_and_there_is_a_way_back_in", "aclfile"),
    ("tests/it/shards/masters.rs", "subscribers_on_all_masters_get_each_event_once", "cluster-per-master"),
    ("tests/it/shards/pipelines.rs", "key_order_takes_fewer_proposals_than_strict_order", "pipeline-order"),
    ("tests/it/shards/placement.rs", "replicas_spread_over_zones_and_leave_members_that_are_drained_or_lost",
        "replace-after"),
    ("tests/it/sites/messages.rs", "messages_keep_their_order_need_no_entry_and_can_be_turned_off", "site-pubsub"),
    ("tests/it/tenants/isolation.rs", "a_tenant_has_a_port_that_sentinels_announce", "tenant-port-offset"),
    ("keyspace/tests/eviction.rs", "counts_decay_as_the_setting_says", "lfu-decay-time"),
    ("keyspace/tests/eviction.rs", "more_samples_choose_better_keys", "maxmemory-samples"),
    ("shard/src/member/defrag/policy.rs", "each_setting_of_activedefrag_changes_the_effort",
        "activedefrag active-defrag-ignore-bytes active-defrag-threshold-lower active-defrag-threshold-upper"),
    ("shard/src/member/defrag/policy.rs", "each_setting_of_activedefrag_changes_the_effort",
        "active-defrag-cycle-min active-defrag-cycle-max"),
    // These change only times and caches, so the test ends at the configuration of `raft`.
    ("src/node/raft_config.rs", "the_node_gets_its_times_and_caches_from_the_settings",
        "heartbeat-ms election-timeout-ms fast-failover failover-silence-ms"),
    ("src/node/raft_config.rs", "the_node_gets_its_times_and_caches_from_the_settings",
        "snapshot-rate log-cache-bytes checkpoint-cache-bytes"),
];

/// The settings without such a test, each with the reason.
const UNTESTED: &[(&str, &str)] = &[
    ("appendonly", "it has only one value"),
    ("list-compress-depth", "its documentation says that it has no effect"),
    (
        "link-spool-bytes",
        "it matters only while a source is faster than the cluster, which no test can arrange reliably",
    ),
];

#[test]
fn each_documented_setting_names_its_test() {
    let documented = specs().filter(|spec| !spec.has(INERT) && !spec.topic.is_empty());
    let documented = BTreeSet::from_iter(documented.map(|spec| spec.name));

    let mut named = BTreeSet::from_iter(CASES.iter().map(|case| case.setting));
    named.extend(UNTESTED.iter().map(|(setting, _)| *setting));
    for (file, test, settings) in TESTS {
        let source = fs::read_to_string(format!("{}/{file}", env!("CARGO_MANIFEST_DIR"))).expect(file);
        let before = source.split_once(&format!("fn {test}()")).map(|(before, _)| before.trim_end());
        assert!(before.is_some_and(|before| before.ends_with("#[test]")), "{file} has no test {test} that always runs");
        named.extend(settings.split(' '));
    }

    let odd = Vec::from_iter(documented.symmetric_difference(&named));
    assert!(odd.is_empty(), "these settings name no test in {}, or do not exist: {odd:?}", file!());
}
