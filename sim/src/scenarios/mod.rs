//! Scenarios: runs that follow a script instead of random faults. There is one or more for each failure that stores
//! like this one have had, named after the correct behaviour. All oracles are active, and the script checks its own
//! result.
//!
//! `script.rs` has the vocabulary. A scenario must never pass because nothing happened: it asserts the events that it
//! waited for.

mod blocking;
mod changes;
mod clients;
mod clocks;
mod copies;
mod crashes;
mod crowds;
mod damage;
mod disks;
mod durability;
mod eviction;
mod failover;
mod flash;
mod headroom;
mod hiccups;
mod leaders;
mod links;
mod locks;
mod members;
mod outcomes;
mod panics;
mod partitions;
mod placement;
mod quota;
mod reads;
mod relay;
mod roles;
mod script;
mod search;
mod search_cache;
mod shards;
mod sites;
mod spread_queues;
mod tenants;
mod upgrades;
mod witnesses;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use quorate_keyspace::{LEVEL, level};

use crate::plan::{Fault, LONG_STEP_US, MIXED_BUDGETS, Plan, ScenarioName, WHOLE_LOG_BYTES};
use crate::world::run::Run;
use script::{ScenarioResult, Stage};

pub const NAME: &str = "scenario outcome";

/// The snapshot rate of scenarios that store some 100 KB. A seed's own rate suits only its own few keys: with more
/// data, one snapshot could outlast the time in which members must recover.
const RATE_FOR_LARGE_VALUES: u64 = 128 << 10;

/// A script and the plan that it needs.
#[derive(Clone, Copy)]
pub struct Scenario {
    pub name: &'static str,
    tune: fn(&mut Plan),
    play: fn(Stage) -> Pin<Box<dyn Future<Output = ScenarioResult> + Send>>,
}

macro_rules! scenario {
    ($room:ident :: $name:ident) => {
        scenario!($room::$name, |_| ())
    };
    ($room:ident :: $name:ident, $tune:expr) => {
        Scenario { name: stringify!($name), tune: $tune, play: |stage| Box::pin($room::$name(stage)) }
    };
}

pub const ALL: &[Scenario] = &[
    scenario!(blocking::blocked_clients_keep_their_place_under_new_leaders),
    scenario!(blocking::blocked_clients_that_leave_take_no_element),
    scenario!(blocking::blocked_clients_get_their_elements_through_a_snapshot, |plan| {
        with_snapshots(plan);
        (plan.clients, plan.preload, plan.tuning.snapshot_rate) = (0, 24, 8 << 10);
    }),
    scenario!(blocking::blocked_clients_are_served_through_another_member),
    scenario!(blocking::a_pop_whose_reply_is_lost_takes_one_element),
    scenario!(blocking::a_timeout_without_a_leader_is_an_unknown_outcome),
    scenario!(blocking::a_served_element_is_gone_for_all_readers, |plan| plan.tuning.step_us = 10 * LONG_STEP_US),
    scenario!(clients::a_request_passed_on_during_hand_overs_runs_once),
    scenario!(clients::writes_through_survivors_of_a_leader_succeed, |plan| plan.clients = 0),
    scenario!(clients::a_write_that_failed_never_appears),
    scenario!(clients::a_failed_exec_leaves_the_connection_usable),
    scenario!(clients::replies_behind_one_proxy_reach_their_clients),
    scenario!(clients::a_redirected_client_finds_the_leader, |plan| plan.tuning.follower_mode = "redirect"),
    scenario!(leaders::after_the_leaders_death_the_others_serve_everything),
    scenario!(leaders::a_group_that_was_killed_comes_back_and_stays_calm, |plan| plan.clients = 4),
    scenario!(leaders::a_member_that_has_just_restarted_accepts_a_transfer, |plan| plan.tuning.election_ms = 600),
    scenario!(leaders::a_transfer_costs_cluster_clients_no_error, |plan| plan.tuning.follower_mode = "redirect"),
    scenario!(leaders::a_leader_cut_off_and_killed_forks_no_history),
    scenario!(leaders::a_leader_that_hangs_is_not_waited_for, |plan| plan.clients = 0),
    scenario!(leaders::slow_commands_unseat_no_leader, |plan| {
        plan.preload = 24;
        plan.tuning.step_us = LONG_STEP_US;
    }),
    scenario!(leaders::all_kinds_of_faults_at_once_lose_nothing, |plan| {
        plan.machines = 5;
        plan.clients = 6;
    }),
    scenario!(partitions::every_connected_group_takes_writes, |plan| plan.machines = 5),
    scenario!(partitions::a_leader_that_is_cut_off_answers_its_clients),
    scenario!(partitions::a_follower_that_is_cut_off_answers_its_clients),
    scenario!(partitions::a_member_that_the_leader_does_not_reach_serves_through_another),
    scenario!(partitions::a_frozen_successor_holds_up_no_write),
    scenario!(partitions::a_successor_that_dies_when_it_is_named_is_replaced),
    scenario!(partitions::a_late_successor_does_not_unseat_the_leader),
    scenario!(reads::a_leader_that_slept_serves_no_stale_read),
    scenario!(reads::a_leader_that_froze_with_its_clock_serves_no_stale_read, |plan| plan.tuning.read_mode = "quorum"),
    // Long promises with short pauses between them: a voter that forgets its own has much time to do harm.
    scenario!(reads::a_restarted_voter_keeps_the_lease_that_it_granted, |plan| (
        plan.tuning.election_ms,
        plan.tuning.fails_over_fast
    ) = (600, false)),
    scenario!(failover::a_lost_leader_is_replaced_within_one_election_timeout, |plan| plan.tuning.election_ms = 600),
    scenario!(failover::a_rejected_leader_serves_no_stale_read, |plan| plan.tuning.election_ms = 2400),
    scenario!(failover::a_deposed_leader_ends_its_lease_before_it_votes, |plan| plan.tuning.election_ms = 2000),
    scenario!(failover::doubts_unseat_no_leader),
    scenario!(failover::slow_disks_cause_few_elections),
    scenario!(failover::a_lost_follower_wakes_no_tenant),
    scenario!(hiccups::an_outage_of_the_leader_costs_no_client_an_error, hiccups::with_default_timeouts),
    scenario!(hiccups::an_outage_below_the_silence_causes_no_election, hiccups::with_default_timeouts),
    scenario!(hiccups::an_outage_without_fast_failover_causes_no_election, |plan| {
        hiccups::with_default_timeouts(plan);
        plan.tuning.fails_over_fast = false;
    }),
    scenario!(hiccups::a_candidate_that_raises_the_term_wins, |plan| {
        hiccups::with_default_timeouts(plan);
        plan.tuning.election_ms = 230;
    }),
    scenario!(hiccups::a_stalled_voter_delays_no_failover, |plan| {
        hiccups::with_default_timeouts(plan);
        plan.machines = 5;
    }),
    scenario!(hiccups::a_leader_that_restarts_at_once_delays_no_failover, |plan| plan.tuning.election_ms = 10_000),
    scenario!(eviction::a_new_leader_does_not_evict_again),
    scenario!(reads::a_leader_with_a_longer_timeout_serves_no_stale_read),
    scenario!(reads::a_voter_that_restarts_with_a_shorter_timeout_keeps_its_promise, |plan| plan
        .tuning
        .fails_over_fast =
        false),
    scenario!(disks::a_follower_whose_disk_stalls_does_not_keep_the_leaders_log, Plan::use_small_log),
    scenario!(disks::a_leader_whose_disk_hangs_hands_all_groups_over, Plan::use_small_log),
    scenario!(reads::a_restart_never_shows_an_empty_store),
    scenario!(reads::a_change_with_a_crash_never_shows_an_empty_store),
    scenario!(clocks::one_wrong_clock_changes_no_ttl),
    scenario!(clocks::time_returns_once_the_clocks_are_corrected),
    scenario!(clocks::a_member_that_has_missed_the_correction_expires_no_key),
    scenario!(clocks::a_wrong_clock_changes_no_ttl_while_a_new_member_replays, |plan| plan.machines = 1),
    scenario!(clocks::ttls_stay_right_while_group_time_is_an_hour_ahead),
    scenario!(clocks::what_has_expired_stays_gone_under_a_slower_clock),
    scenario!(clocks::a_key_that_a_listing_left_out_stays_gone, |plan| plan.clients = 0),
    scenario!(clocks::a_tenant_that_returns_before_the_majority_knows_the_time, Plan::use_tenant),
    scenario!(clocks::keys_past_due_by_the_groups_time_alone_hold_nobody_up),
    scenario!(reads::local_reads_never_go_back_while_a_snapshot_comes, with_snapshots),
    scenario!(headroom::a_kill_while_a_snapshot_is_spilled_or_loaded_loses_nothing, |plan| {
        with_little_headroom(plan);
        plan.preload = 200;
        plan.tuning.snapshot_rate = 128 << 10;
    }),
    scenario!(crowds::large_requests_wait_their_turn_and_small_ones_pass, with_tiny_machines),
    scenario!(crowds::clients_that_stall_within_a_request_stop_nobody, with_tiny_machines),
    scenario!(headroom::local_reads_never_go_back_while_a_staged_snapshot_loads, with_little_headroom),
    scenario!(headroom::blocked_clients_get_their_elements_through_a_staged_snapshot, |plan| {
        with_little_headroom(plan);
        plan.clients = 0;
        plan.preload = 24;
        plan.tuning.snapshot_rate = 8 << 10;
    }),
    scenario!(headroom::changes_continue_an_export_with_little_headroom, |plan| {
        (named("changes_continue_an_export_through_moves").tune)(plan);
        plan.has_little_headroom = true;
    }),
    scenario!(crashes::a_follower_that_restarts_keeps_what_is_committed, |plan| plan.clients = 4),
    scenario!(crashes::a_member_that_loads_is_offered_few_snapshots, |plan| {
        with_snapshots(plan);
        plan.clients = 0;
        plan.tuning.load_ms = 12_000;
    }),
    scenario!(crashes::a_transfer_waits_for_the_snapshot_of_its_successor, |plan| {
        with_snapshots(plan);
        plan.clients = 0;
        plan.tuning.load_ms = 12_000;
    }),
    scenario!(crashes::entries_behind_an_installed_snapshot_leave_no_gap, with_snapshots),
    scenario!(crashes::a_snapshot_slower_than_any_timeout_arrives, |plan| {
        with_snapshots(plan);
        plan.clients = 0;
        plan.latency_ms = (5, 40);
        plan.tuning.heartbeat_ms = 80;
        plan.tuning.election_ms = 400;
        plan.tuning.snapshot_frame_bytes = 512;
    }),
    scenario!(crashes::a_power_cut_at_any_step_of_a_checkpoint_loses_nothing, with_snapshots),
    scenario!(crashes::a_power_cut_while_a_snapshot_is_installed_loses_nothing, with_snapshots),
    scenario!(crashes::a_torn_tail_is_cut_off, |plan| plan.clients = 4),
    scenario!(crashes::a_flipped_bit_is_refused),
    scenario!(crashes::a_leader_that_cannot_read_its_log_sends_nothing_wrong, |plan| {
        plan.tuning.log_cache_bytes = 1 << 10;
    }),
    scenario!(crashes::a_full_disk_refuses_and_a_failed_sync_stops),
    scenario!(crashes::a_damaged_checkpoint_of_a_running_member_is_written_anew, with_snapshots),
    scenario!(members::an_isolated_leader_cannot_remove_the_others),
    scenario!(members::a_leader_that_was_removed_while_alone_has_no_power),
    scenario!(members::a_machine_that_comes_first_waits_for_the_group),
    scenario!(members::machines_with_one_command_line_form_one_group, |plan| plan.tuning.forms = true),
    scenario!(members::two_that_are_to_join_do_not_wait_for_each_other, |plan| plan.machines = 5),
    scenario!(members::an_interrupted_removal_reaches_the_member),
    scenario!(members::a_removed_leader_acknowledges_nothing_more),
    scenario!(members::an_empty_disk_under_an_old_id_is_not_counted),
    scenario!(members::half_of_an_even_group_is_no_majority, |plan| plan.machines = 4),
    scenario!(members::a_change_survives_the_death_of_its_leader),
    scenario!(panics::an_entry_that_panics_costs_nothing_but_itself),
    scenario!(panics::a_local_failure_of_a_majority_loses_no_write),
    scenario!(upgrades::an_upgrade_member_by_member_uses_new_features_at_its_end, |plan| plan.tuning.known_level = 0),
    scenario!(members::members_are_the_same_after_replay_and_snapshot, with_snapshots),
    scenario!(links::a_following_group_holds_a_state_of_its_source, with_source),
    scenario!(links::following_shards_hold_a_state_of_their_source, |plan| {
        with_source(plan);
        (plan.has_tenant, plan.machines) = (true, 4);
        plan.tuning.follower_mode = Plan::calm().tuning.follower_mode;
    }),
    scenario!(changes::a_reader_of_the_change_log_gets_no_gap, with_random_faults),
    scenario!(changes::every_member_has_the_whole_change_log, |plan| {
        with_random_faults(plan);
        plan.tuning.keep_log_bytes = 1 << 30;
        plan.faults.retain(|fault| *fault != Fault::DiskTrouble);
    }),
    scenario!(tenants::tenants_keep_their_writes_under_random_faults, |plan| {
        with_random_faults(plan);
        plan.use_no_extras();
        plan.faults.push(Fault::Drain);
    }),
    scenario!(shards::a_bank_keeps_its_total_while_shards_come_and_go, |plan| {
        with_random_faults(plan);
        plan.tuning.follower_mode = Plan::calm().tuning.follower_mode;
        plan.use_no_extras();
    }),
    scenario!(shards::a_bank_keeps_its_total_while_its_colocation_rules_change, |plan| {
        with_random_faults(plan);
        plan.tuning.follower_mode = Plan::calm().tuning.follower_mode;
        plan.use_no_extras();
    }),
    scenario!(shards::skewed_hash_tags_end_balanced, |plan| {
        with_random_faults(plan);
        // At the rate of some seeds, a copy of the large shard would take minutes.
        (plan.databases, plan.tuning.snapshot_rate, plan.tuning.snapshot_frame_bytes) = (2, 0, 64 << 10);
        plan.tuning.follower_mode = Plan::calm().tuning.follower_mode;
        plan.use_no_extras();
    }),
    scenario!(relay::changes_continue_an_export_through_moves, |plan| {
        with_random_faults(plan);
        plan.databases = 4;
        plan.tuning.follower_mode = Plan::calm().tuning.follower_mode;
        plan.use_no_extras();
    }),
    scenario!(shards::blackouts_leave_no_lock_and_no_half_transaction, |plan| plan.latency_ms = (1, 8)),
    scenario!(shards::a_transaction_on_all_shards_misses_no_moving_bucket),
    scenario!(shards::transactions_on_one_hot_key_take_turns, |plan| {
        (plan.has_tenant, plan.latency_ms, plan.tuning.sync_us) = (true, (1, 2), 500);
    }),
    scenario!(shards::transactions_keep_their_turn_on_slow_links, |plan| {
        (plan.has_tenant, plan.latency_ms, plan.clients) = (true, (15, 20), 0);
        (plan.tuning.heartbeat_ms, plan.tuning.election_ms, plan.tuning.write_timeout_ms) = (60, 400, 5000);
    }),
    scenario!(shards::a_series_of_locks_on_all_shards_starves_no_client, |plan| {
        (plan.has_tenant, plan.latency_ms, plan.tuning.sync_us) = (true, (0, 1), 8000);
        (plan.tuning.batch_units, plan.tuning.step_us, plan.tuning.write_timeout_ms) = (4, 2000, 5000);
    }),
    scenario!(shards::a_write_costs_no_more_in_a_larger_cluster, |plan| {
        (plan.has_tenant, plan.latency_ms, plan.tuning.sync_us) = (true, (0, 0), 100);
        (plan.tuning.heartbeat_ms, plan.tuning.election_ms) = (500, 2000);
    }),
    scenario!(locks::pipelines_keep_their_order_through_moves_and_failovers, with_pipelines),
    scenario!(locks::pipelines_keep_the_order_of_each_key_through_moves_and_failovers, |plan| {
        with_pipelines(plan);
        plan.has_key_order = true;
    }),
    scenario!(locks::pipelines_keep_their_order_on_members_that_lack_cpu_time, |plan| {
        with_pipelines(plan);
        (plan.machines, plan.clients, plan.has_key_order) = (5, 12, plan.seed.is_multiple_of(2));
    }),
    scenario!(locks::transactions_on_many_shards_commit_with_slow_disks, |plan| {
        (plan.tuning.heartbeat_ms, plan.tuning.election_ms, plan.tuning.write_timeout_ms) = (200, 1000, 5000);
    }),
    scenario!(locks::a_transaction_waits_out_the_lifetime_of_a_lock, |plan| {
        (plan.has_tenant, plan.tuning.write_timeout_ms) = (true, 5000);
    }),
    scenario!(locks::listings_include_the_transactions_that_a_client_has_seen, |plan| {
        plan.use_tenant();
        plan.listers = 2;
    }),
    scenario!(locks::listings_and_queries_show_one_instant, |plan| {
        plan.use_tenant();
        (plan.auditors, plan.searchers) = (2, 1);
    }),
    scenario!(locks::requests_that_share_a_transaction_keep_their_users, |plan| plan.has_tenant = true),
    scenario!(upgrades::shards_use_new_locks_only_after_the_last_upgrade, |plan| {
        (plan.has_tenant, plan.has_shards, plan.clients, plan.tuning.known_level) = (true, true, 4, level::SHARDS);
    }),
    scenario!(upgrades::clients_block_on_two_slots_only_after_the_last_upgrade, |plan| {
        (plan.has_tenant, plan.tuning.known_level) = (true, level::SHARDS);
    }),
    scenario!(spread_queues::clients_blocked_on_several_shards_outlast_moves_and_failovers, Plan::use_tenant),
    scenario!(spread_queues::clients_blocked_on_several_shards_are_notified_through_another_member, |plan| {
        plan.has_tenant = true;
    }),
    scenario!(spread_queues::a_notified_client_keeps_no_element_from_the_next, |plan| {
        (plan.has_tenant, plan.tuning.heartbeat_ms, plan.tuning.election_ms) = (true, 500, 2000);
    }),
    scenario!(quota::replicas_agree_at_a_full_quota, |plan| {
        with_pipelines(plan);
        plan.clients = 0;
    }),
    scenario!(quota::a_capped_tenant_shares_the_log_with_a_neighbour, |plan| {
        with_pipelines(plan);
        plan.clients = 3;
    }),
    scenario!(damage::a_comparison_finds_damage_on_both_followers, all_on_flash),
    scenario!(damage::damaged_blocks_on_two_of_three_replicas_cause_no_error, all_on_flash),
    scenario!(damage::a_damaged_leader_serves_nothing_and_hands_its_log_over, all_on_flash),
    scenario!(damage::a_replica_with_a_damaged_checkpoint_votes_through_restarts, |plan| {
        (plan.preload, plan.tuning.keep_log_bytes, plan.tuning.snapshot_rate) = (24, 0, 8 << 10);
    }),
    scenario!(damage::members_without_an_intact_replica_stop_and_keep_their_files, all_on_flash),
    scenario!(damage::damage_during_elections_is_always_repaired, |plan| {
        with_random_faults(plan);
        plan.use_no_extras();
        (plan.flash_budgets, plan.tuning.keep_log_bytes) = (&[0], WHOLE_LOG_BYTES);
        plan.faults = vec![Fault::Damage, Fault::Damage, Fault::Kill, Fault::Partition, Fault::Transfer];
    }),
    scenario!(damage::damage_during_moves_is_repaired, |plan| {
        with_pipelines(plan);
        (plan.clients, plan.flash_budgets, plan.faults) = (3, &[0], vec![Fault::Damage]);
    }),
    scenario!(copies::a_replay_mends_a_wrong_source_and_its_copy, with_canary),
    scenario!(copies::a_repaired_replica_and_its_source_outvote_nobody, with_canary),
    scenario!(copies::an_outvoted_copy_does_not_copy_its_source_again, with_canary),
    scenario!(copies::an_outvoted_replica_keeps_its_state_and_is_not_recovered, with_slow_repairs),
    scenario!(copies::a_verdict_outlives_a_kill_before_the_repair, with_canary),
    scenario!(copies::a_removal_first_compares_the_last_independent_replica, with_canary),
    scenario!(copies::intact_replicas_are_not_removed_during_repairs, |plan| {
        with_slow_repairs(plan);
        plan.machines = 5;
    }),
    scenario!(copies::a_drain_during_a_repair_keeps_the_right_state, |plan| {
        with_slow_repairs(plan);
        plan.use_tenant();
    }),
    scenario!(copies::two_faults_during_removals_and_drains_lose_no_right_copy, |plan| {
        *plan = Plan::of(plan.seed);
        (plan.machines, plan.tuning.known_level) = (plan.machines.max(3), LEVEL);
        plan.use_two_faults();
    }),
    scenario!(flash::replicas_on_flash_agree_through_moves_and_changes_of_ram, |plan| {
        with_pipelines(plan);
        (plan.clients, plan.flash_budgets) = (3, MIXED_BUDGETS);
        plan.tuning.snapshot_rate = RATE_FOR_LARGE_VALUES;
    }),
    scenario!(flash::a_group_on_flash_follows_its_source, |plan| {
        with_source(plan);
        plan.flash_budgets = MIXED_BUDGETS;
    }),
    scenario!(flash::power_cuts_during_cleaning_lose_no_key_on_flash, |plan| {
        with_random_faults(plan);
        all_on_flash(plan);
        plan.use_no_extras();
        plan.use_small_log();
        (plan.clients, plan.preload, plan.faults) = (2, 0, vec![Fault::PowerCut, Fault::Blackout, Fault::Kill]);
        (plan.fault_every, plan.duration) = (Duration::from_secs(3), Duration::from_secs(20));
        plan.tuning.snapshot_rate = RATE_FOR_LARGE_VALUES;
    }),
    scenario!(flash::slow_flash_reads_cause_no_election, all_on_flash),
    scenario!(flash::the_flash_file_fills_and_empties, all_on_flash),
    scenario!(flash::a_checkpoint_has_the_changes_of_a_value_in_flash, |plan| {
        all_on_flash(plan);
        plan.tuning.checkpoint_step_bytes = 1 << 20;
    }),
    scenario!(durability::a_ledger_beside_a_cache_survives_power_failures, |plan| plan.clients = 0),
    scenario!(durability::a_ledger_on_lazy_members_survives_power_failures, |plan| plan.clients = 0),
    scenario!(durability::a_replica_gives_up_the_writes_that_the_majority_has_lost, |plan| plan.clients = 0),
    scenario!(tenants::a_sleeping_leader_that_is_cut_off_serves_no_old_value),
    scenario!(tenants::a_slow_write_does_not_delay_the_reads_of_its_tenant, Plan::use_tenant),
    scenario!(tenants::an_idle_tenant_does_not_keep_the_log_from_shrinking, |plan| plan.tuning.checkpoint_log_bytes =
        64 << 10),
    scenario!(outcomes::a_write_gets_its_outcome_after_its_follower_was_paused, outcomes::tune),
    scenario!(outcomes::a_write_gets_its_outcome_after_its_follower_was_cut_off, outcomes::tune),
    scenario!(outcomes::a_write_gets_its_outcome_if_its_follower_lags_and_the_leader_dies, outcomes::tune),
    scenario!(outcomes::a_write_gets_its_outcome_if_the_majority_is_late, outcomes::tune),
    scenario!(placement::replicas_move_back_and_forth_and_no_client_notices, |plan| {
        plan.use_tenant();
        plan.use_small_log();
        (plan.clients, plan.workers, plan.caches, plan.messengers, plan.scripts) = (5, 6, 3, 6, true);
        plan.think = Duration::from_millis(30);
    }),
    scenario!(placement::blocked_clients_of_a_member_without_a_replica_keep_their_place, Plan::use_tenant),
    scenario!(placement::a_write_is_not_repeated_after_a_gap_in_the_feed, |plan| {
        plan.use_tenant();
        (plan.latency_ms, plan.tuning.election_ms, plan.tuning.write_timeout_ms) = ((5, 5), 400, 10_000);
    }),
    scenario!(placement::replicas_that_have_just_started_keep_messages_and_events, Plan::use_tenant),
    scenario!(placement::a_tenant_without_a_majority_does_not_keep_the_log_from_shrinking, |plan| {
        plan.use_tenant();
        plan.tuning.checkpoint_log_bytes = 64 << 10;
    }),
    scenario!(placement::a_leader_that_was_replaced_while_cut_off_serves_and_deletes_its_replica, Plan::use_tenant),
    scenario!(placement::a_member_that_loads_serves_its_clients, |plan| plan.tuning.load_ms = 4000),
    scenario!(placement::a_member_that_loads_a_tenant_serves_its_clients, |plan| {
        plan.use_tenant();
        plan.tuning.load_ms = 3000;
    }),
    scenario!(placement::a_replica_that_should_move_stays_until_it_is_replaced, |plan| {
        plan.use_tenant();
        plan.latency_ms = (5, 5);
    }),
    scenario!(sites::sites_add_up_increments_after_a_partition_and_a_failover, Plan::use_sites),
    scenario!(sites::sites_report_a_clock_that_is_an_hour_ahead, Plan::use_sites),
    scenario!(sites::sites_relay_the_writes_of_a_removed_site, Plan::use_sites),
    scenario!(sites::sites_cancel_the_types_that_a_written_key_hides, Plan::use_sites),
    scenario!(search::queries_include_the_transactions_that_a_client_has_seen, Plan::use_tenant),
    scenario!(search::queries_find_the_documents_of_moved_buckets, with_searched_tenant),
    scenario!(search::queries_find_the_documents_of_a_snapshot, |plan| {
        with_snapshots(plan);
        plan.searchers = 3;
    }),
    scenario!(search::queries_stay_linearizable_under_random_faults, |plan| {
        with_pipelines(plan);
        (plan.clients, plan.searchers, plan.flash_budgets) = (1, 3, MIXED_BUDGETS);
    }),
    scenario!(search::queries_find_vectors_that_the_graph_lacks),
    scenario!(search::queries_omit_a_document_as_soon_as_it_expires),
    scenario!(search::a_document_that_queries_have_omitted_stays_gone),
    scenario!(search_cache::a_full_index_evicts_only_its_documents_under_random_faults, |plan| {
        with_random_faults(plan);
        plan.use_no_extras();
        plan.tuning.follower_mode = "proxy";
    }),
    scenario!(roles::read_replicas_count_towards_no_majority, Plan::use_tenant),
    scenario!(roles::roles_change_and_no_client_notices, |plan| {
        plan.use_tenant();
        (plan.clients, plan.think) = (2, Duration::from_millis(50));
    }),
    scenario!(roles::replicas_get_roles_only_after_the_last_upgrade, |plan| {
        plan.use_tenant();
        plan.tuning.known_level = level::REPLICA_ROLES - 1;
    }),
    scenario!(witnesses::a_witness_keeps_what_a_stopped_copy_lacks, with_witness),
    scenario!(witnesses::a_witness_that_has_missed_purged_entries_replaces_a_failed_copy, with_witness),
    scenario!(witnesses::a_witness_purges_only_what_a_power_failure_cannot_take, with_witness),
    scenario!(witnesses::a_witness_serves_no_read_of_its_own, with_witness),
    scenario!(witnesses::a_new_witness_votes_only_once_both_copies_have_the_log, with_witness),
    scenario!(witnesses::a_damaged_leader_hands_over_to_the_witness, with_witness),
    scenario!(witnesses::a_full_kept_log_stops_writes_until_the_copy_returns, with_witness),
    scenario!(upgrades::a_witness_joins_only_after_the_last_upgrade, |plan| plan.tuning.known_level =
        level::REPLICA_ROLES - 1),
    scenario!(witnesses::a_replay_shows_which_of_two_copies_is_wrong, with_witness_and_canary),
    scenario!(witnesses::two_copies_that_differ_both_stay, with_witness_and_canary),
];

/// The row of [`ALL`] with this name.
pub fn named(name: &str) -> Scenario {
    *ALL.iter().find(|scenario| scenario.name == name).unwrap_or_else(|| panic!("there is no scenario {name}"))
}

/// Constant checkpoints and purges, so that a member that was away needs a snapshot.
fn with_snapshots(plan: &mut Plan) {
    plan.clients = 4;
    plan.use_small_log();
    plan.tuning.segment_bytes = 32 << 10;
    plan.tuning.snapshot_frame_bytes = 1 << 10;
}

/// Two copies and a witness, which all purge their logs as early as they may.
fn with_witness(plan: &mut Plan) {
    plan.use_witness();
    plan.use_small_log();
}

fn with_tiny_machines(plan: &mut Plan) {
    plan.has_tiny_machines = true;
    plan.clients = 0;
}

fn with_little_headroom(plan: &mut Plan) {
    with_snapshots(plan);
    plan.has_little_headroom = true;
}

/// The plan of the seed, with few clients, a short log, and always the most common faults.
fn with_random_faults(plan: &mut Plan) {
    *plan = Plan { has_tenant: false, has_shards: false, has_key_order: false, ..Plan::of(plan.seed) };
    (plan.machines, plan.clients, plan.padding) = (plan.machines.max(3), 2, 0);
    (plan.tuning.known_level, plan.tuning.forms) = (LEVEL, false);
    plan.use_small_log();
    plan.faults.extend([Fault::Kill, Fault::PowerCut, Fault::Partition, Fault::Pause]);
}

/// Random faults, and no clients but those of a link.
fn with_source(plan: &mut Plan) {
    with_random_faults(plan);
    plan.use_no_extras();
    (plan.clients, plan.preload) = (0, 0);
}

/// The script damages the canary itself.
fn with_canary(plan: &mut Plan) {
    plan.faults = vec![Fault::Corruption];
}

/// The log is not small, so only the script decides whether a checkpoint gets the damage.
fn with_witness_and_canary(plan: &mut Plan) {
    plan.use_witness();
    with_canary(plan);
}

/// A copy of the state takes several seconds.
fn with_slow_repairs(plan: &mut Plan) {
    with_canary(plan);
    (plan.preload, plan.tuning.snapshot_rate) = (24, 4 << 10);
}

/// All members unload every key after each entry.
fn all_on_flash(plan: &mut Plan) {
    (plan.flash_budgets, plan.tuning.write_timeout_ms) = (&[0], 5000);
}

/// Random faults, and clients on a tenant whose shards come and go.
fn with_pipelines(plan: &mut Plan) {
    with_random_faults(plan);
    plan.use_no_extras();
    plan.use_tenant();
    (plan.has_shards, plan.clients, plan.preload) = (true, 6, 0);
    (plan.tuning.follower_mode, plan.tuning.step_us) = ("proxy", 0);
}

fn with_searched_tenant(plan: &mut Plan) {
    plan.use_tenant();
    plan.searchers = 3;
}

impl Scenario {
    /// The plan for this scenario. Scripts that depend on exact timing pass only with seed 1.
    pub fn plan(self, seed: u64) -> Plan {
        let mut plan = Plan { seed, ..Plan::calm() };
        (self.tune)(&mut plan);
        plan.scenario = Some(ScenarioName(self.name));
        plan
    }

    /// Runs the script on the operator's network node.
    pub async fn play(self, run: &Arc<Run>) {
        let played = run.operator().spawn((self.play)(Stage::new(run.clone())));
        let ended = played.await.unwrap_or_else(|_| Err("the script was interrupted".into()));
        if let Err(text) = ended {
            run.trace.violation(NAME, text);
        }
    }
}
