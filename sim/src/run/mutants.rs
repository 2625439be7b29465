//! For each deliberate fault: the plan that exposes it, and the oracles that must detect it.

use std::time::Duration;

use quorate_keyspace::LEVEL;

use crate::invariants::{
    cached_values, calm, causal_order, convergence, definite_errors, durability, election_safety, event_streams,
    expiry, known_members, linearizability, loaded_scripts, log_matching, membership, memory, messages, one_reply,
    queues, read_freshness, revisions, right_copy, search, sites, state_machine, survival, transactions, witness_log,
};
use crate::plan::mutant::{InKeyspace, Inside, Mutant};
use crate::plan::{Fault, LONG_STEP_US, Plan, Tuning};
use crate::run::panics::NO_PANIC;
use crate::scenarios;
use crate::workloads::{instants, listings, retries, users, watches};

/// A deliberate fault, and how it is detected.
#[derive(Debug)]
pub struct MutantSpec {
    pub mutant: Mutant,
    /// What the store with this fault does wrong.
    pub words: &'static str,
    /// It must be detected within this number of seeds...
    pub within: u64,
    /// ...by one of these oracles, or by an assertion of the server.
    pub oracles: &'static [&'static str],
    /// The kinds of environment faults that expose it, and the only ones injected. Repeat a kind to make it more
    /// frequent.
    faults: &'static [Fault],
    /// Adjusts the plan so that the fault becomes visible. This only changes the circumstances, as a scenario does.
    needs: fn(&mut Plan),
}

const LINEAR: &[&str] = &[linearizability::NAME, read_freshness::NAME];
const STATE: &[&str] = &[state_machine::NAME];
/// Faults in the log show as different or missing committed entries.
const LOG: &[&str] =
    &[log_matching::NAME, log_matching::COMPLETENESS, state_machine::NAME, durability::NAME, linearizability::NAME];

/// Lost disk data shows in the log, or the member itself reports it.
const LOST: &[&str] =
    &[survival::NAME, log_matching::NAME, state_machine::NAME, durability::NAME, linearizability::NAME];

fn nothing(_: &mut Plan) {}

/// A fault that breaks the scenario which `needs` selects.
const fn scripted(mutant: Mutant, words: &'static str, needs: fn(&mut Plan)) -> MutantSpec {
    MutantSpec { mutant, words, within: 1, oracles: &[scenarios::NAME], faults: &[], needs }
}

/// A fault in the change log of several shards.
const fn in_relay(mutant: InKeyspace, words: &'static str) -> MutantSpec {
    let needs = |plan: &mut Plan| {
        let scenario = scenarios::named("changes_continue_an_export_through_moves");
        *plan = Plan { mutant: plan.mutant, ..scenario.plan(plan.seed) };
    };
    MutantSpec { within: 20, ..scripted(Mutant::InKeyspace(mutant), words, needs) }
}

/// A fault that lets a revision go back.
const fn of_revisions(mutant: InKeyspace, words: &'static str) -> MutantSpec {
    let needs = |plan: &mut Plan| {
        with_shards(plan);
        plan.tuning.follower_mode = "proxy";
        plan.use_fencers();
    };
    MutantSpec { within: 5, oracles: &[revisions::NAME], ..scripted(Mutant::InKeyspace(mutant), words, needs) }
}

/// A fault that lets a transaction run after a change of its watched key.
const fn of_watches(mutant: InKeyspace, words: &'static str) -> MutantSpec {
    let needs = |plan: &mut Plan| {
        with_shards(plan);
        plan.tuning.follower_mode = "proxy";
        plan.use_watchers();
    };
    MutantSpec { within: 5, oracles: &[watches::NAME], ..scripted(Mutant::InKeyspace(mutant), words, needs) }
}

/// A fault that loses, repeats or invents an entry of an event stream.
const fn of_events(mutant: InKeyspace, words: &'static str) -> MutantSpec {
    let needs = |plan: &mut Plan| {
        with_shards(plan);
        plan.tuning.follower_mode = "proxy";
        plan.use_recorders();
    };
    let scripted = scripted(Mutant::InKeyspace(mutant), words, needs);
    MutantSpec { within: 12, oracles: &[event_streams::NAME], faults: &[Fault::Kill, Fault::Partition], ..scripted }
}

/// A fault of sites. One machine for each site is enough, with partitions between them.
const fn at_sites(mutant: InKeyspace, words: &'static str, oracles: &'static [&'static str]) -> MutantSpec {
    MutantSpec {
        mutant: Mutant::InKeyspace(mutant),
        words,
        within: 10,
        oracles,
        faults: &[Fault::Partition],
        needs: with_sites,
    }
}

/// A fault of sites that shows while they reshard.
const fn at_sharded_sites(mutant: InKeyspace, words: &'static str) -> MutantSpec {
    MutantSpec { needs: with_sharded_sites, ..at_sites(mutant, words, &[sites::RULES, sites::CONVERGENCE]) }
}

/// A fault of flash. Busy clients meet sweeps and checkpoints all the time.
const fn with_flash(mutant: InKeyspace, words: &'static str, oracles: &'static [&'static str]) -> MutantSpec {
    MutantSpec {
        mutant: Mutant::InKeyspace(mutant),
        words,
        within: 10,
        oracles,
        faults: &[Fault::Kill],
        needs: busy_flash,
    }
}

/// A fault of search, which the clients of the scenario find.
const fn in_search(mutant: Mutant, words: &'static str, needs: fn(&mut Plan)) -> MutantSpec {
    MutantSpec { oracles: &[search::NAME, search::SCAN], ..scripted(mutant, words, needs) }
}

/// A fault that gives up the right value of the canary.
const fn of_copies(mutant: Inside, words: &'static str, needs: fn(&mut Plan)) -> MutantSpec {
    MutantSpec { oracles: &[right_copy::NAME], ..scripted(Mutant::Inside(mutant), words, needs) }
}

/// A fault that lets a witness lack entries which only one copy has.
const fn of_witnesses(mutant: Inside, words: &'static str, needs: fn(&mut Plan)) -> MutantSpec {
    MutantSpec { oracles: &[witness_log::NAME], ..scripted(Mutant::Inside(mutant), words, needs) }
}

fn busy_flash(plan: &mut Plan) {
    plan.use_small_log();
    (plan.flash_budgets, plan.tuning.known_level, plan.tuning.step_us) = (&[0, 1, 1], LEVEL, 0);
    (plan.clients, plan.think) = (12, Duration::from_millis(5));
}

fn with_sites(plan: &mut Plan) {
    plan.use_sites();
    (plan.machines, plan.preload, plan.has_small_pages) = (1, 0, false);
}

fn with_small_pages(plan: &mut Plan) {
    with_sites(plan);
    plan.has_small_pages = true;
}

fn with_sharded_sites(plan: &mut Plan) {
    with_sites(plan);
    plan.use_sharded_sites();
}

fn blackouts(plan: &mut Plan) {
    play(plan, "blackouts_leave_no_lock_and_no_half_transaction");
}

fn notifications(plan: &mut Plan) {
    play(plan, "a_notified_client_keeps_no_element_from_the_next");
}

/// Replaces the drawn plan with that of a scenario.
fn play(plan: &mut Plan, name: &str) {
    *plan = Plan { mutant: plan.mutant, ..scenarios::named(name).plan(1) };
}

fn rejections(plan: &mut Plan) {
    play(plan, "a_rejected_leader_serves_no_stale_read");
}

/// A group that follows a source.
fn follow(plan: &mut Plan) {
    play(plan, "a_following_group_holds_a_state_of_its_source");
}

/// Long leases, so that there is time for events at their end.
fn long_lease(plan: &mut Plan) {
    (plan.tuning.election_ms, plan.tuning.fails_over_fast) = (400, false);
    plan.tuning.sync_us = 500;
    plan.latency_ms = (0, 1);
    plan.fault_every = Duration::from_millis(200);
    plan.think = Duration::from_millis(3);
    plan.clients = 12;
}

/// Slow syncs and busy clients: many writes per entry, many bytes in flight.
fn large_entries(plan: &mut Plan) {
    plan.tuning.sync_us = 8000;
    plan.tuning.batch_units = 4096;
    plan.tuning.in_flight = 4;
    plan.padding = 400;
    plan.clients = 12;
    plan.think = Duration::from_millis(2);
    plan.fault_every = Duration::from_millis(250);
}

/// Many clients that wait for few elements.
fn busy_queues(plan: &mut Plan) {
    plan.workers = 12;
    plan.push_every = Duration::from_millis(20);
}

/// Publishers and subscribers.
fn with_messages(plan: &mut Plan) {
    plan.messengers = 6;
    plan.tuning.known_level = LEVEL;
}

/// A tenant whose number of shards keeps changing.
fn with_shards(plan: &mut Plan) {
    plan.use_tenant();
    (plan.has_shards, plan.machines, plan.padding, plan.preload) = (true, 3, 0, 0);
    (plan.tuning.step_us, plan.fault_every) = (0, Duration::from_millis(1500));
}

/// Users that change, and no other clients.
fn with_users(plan: &mut Plan) {
    (plan.clients, plan.admins, plan.tuning.known_level) = (0, 4, LEVEL);
}

/// All deliberate faults. Comments name scenarios that a fault breaks (`--scenarios NAME --mutant FAULT`). A scenario
/// that passes with such a fault no longer reproduces its situation.
pub const ROWS: &[MutantSpec] = &[
    // Breaks `after_the_leaders_death`, `a_follower_that_restarts`, `a_full_disk_refuses`, `a_change_survives`.
    MutantSpec {
        mutant: Mutant::AckBeforeFsync,
        words: "a log sync returns before the data is durable",
        within: 20,
        // The log detects most of it itself: each batch records what was durable before it.
        oracles: LOST,
        faults: &[Fault::Blackout],
        needs: nothing,
    },
    // Breaks `a_power_cut`, `entries_behind`, `members_are_the_same`.
    MutantSpec {
        mutant: Mutant::CheckpointNotDurable,
        words: "the log is purged before the checkpoint is durable",
        within: 5,
        oracles: &[survival::NAME],
        faults: &[Fault::PowerCut, Fault::Blackout],
        needs: Plan::use_small_log,
    },
    // Breaks `a_torn_tail`, `a_flipped_bit`, `a_leader_that_cannot_read_its_log`.
    MutantSpec {
        mutant: Mutant::Inside(Inside::TornTailAccepted),
        words: "a member accepts the torn tail of its log",
        within: 30,
        oracles: LOG,
        faults: &[Fault::PowerCut],
        // Rarely: openraft takes very long to align a log that was torn several times.
        needs: |plan| {
            large_entries(plan);
            plan.fault_every = Duration::from_secs(2);
        },
    },
    MutantSpec {
        mutant: Mutant::Inside(Inside::VoteForgotten),
        words: "a restarted member forgets its vote",
        within: 10,
        oracles: &[election_safety::NAME],
        faults: &[Fault::RestartVotersAfterElection],
        needs: |plan| plan.fault_every = Duration::from_millis(250),
    },
    // Breaks `a_restarted_voter`.
    MutantSpec {
        mutant: Mutant::Inside(Inside::NoRestartGuard),
        words: "a restarted member votes immediately, although it granted a lease",
        within: 20,
        oracles: LINEAR,
        faults: &[Fault::LeaseEnd],
        needs: long_lease,
    },
    MutantSpec {
        mutant: Mutant::Inside(Inside::LeaseWithoutMargin),
        words: "the lease has no safety margin for clock drift",
        within: 10,
        oracles: LINEAR,
        faults: &[Fault::LeaseEnd, Fault::Drift],
        // The leader's clock is 5 % slow, the clock of the voter that elects its successor 5 % fast. A promise of
        // length E then ends at E / 1.05 = 0.952 E. The lease ends at 0.9 E / 0.95 = 0.947 E, but without its margin at
        // 1.053 E. So an election, a write and a read must fit into a tenth of the lease.
        needs: |plan| {
            long_lease(plan);
            plan.opposite_clocks = true;
            plan.tuning.election_ms = 800;
            plan.duration = Duration::from_secs(16);
        },
    },
    MutantSpec {
        mutant: Mutant::Inside(Inside::LeaseDuringTransfer),
        words: "the leader serves lease reads during a leadership transfer",
        within: 60,
        oracles: LINEAR,
        faults: &[Fault::DeafTransfer],
        needs: |plan| {
            long_lease(plan);
            plan.latency_ms = (5, 40);
            plan.tuning.heartbeat_ms = 80;
        },
    },
    // Breaks `a_leader_that_froze_with_its_clock`.
    MutantSpec {
        mutant: Mutant::Inside(Inside::QuorumTrustsLease),
        words: "with read-mode quorum, a leader that holds its lease asks no majority",
        within: 10,
        oracles: LINEAR,
        faults: &[Fault::PauseThroughElection],
        needs: |plan| {
            plan.tuning.read_mode = "quorum";
            plan.fault_every = Duration::from_millis(300);
            plan.think = Duration::from_millis(5);
            plan.clients = 12;
        },
    },
    // Breaks `a_leader_that_slept`.
    MutantSpec {
        mutant: Mutant::Inside(Inside::StaleLeaseCheck),
        words: "the leader checks its lease before a pause, but not after it",
        within: 10,
        oracles: LINEAR,
        // Any check between the arrival of a read and its reply is safe. So this fault uses the check before the last
        // one, and the leader pauses until another leader has accepted a write.
        faults: &[Fault::PauseThroughElection],
        needs: |plan| {
            plan.fault_every = Duration::from_millis(300);
            plan.think = Duration::from_millis(5);
            plan.clients = 12;
        },
    },
    // Breaks `a_restart_never_shows`.
    MutantSpec {
        mutant: Mutant::Inside(Inside::ReadBeforeOwnTerm),
        words: "a new leader serves reads before it has applied an entry of its own term",
        within: 30,
        oracles: LINEAR,
        faults: &[Fault::SlowDisk, Fault::SlowDisk, Fault::SlowDisk, Fault::Transfer, Fault::Kill],
        needs: |plan| {
            plan.fault_every = Duration::from_millis(200);
            plan.think = Duration::from_millis(2);
        },
    },
    // Breaks `a_leader_that_slept`, `a_restarted_voter`, `a_removed_leader`, `a_leader_that_was_removed_while_alone`.
    MutantSpec {
        mutant: Mutant::LocalReads,
        words: "members serve reads without a lease or read barrier",
        within: 5,
        oracles: LINEAR,
        faults: &[Fault::Partition, Fault::Pause],
        needs: nothing,
    },
    MutantSpec {
        mutant: Mutant::LocalClockInApply,
        words: "the state machine uses the member's own clock",
        within: 5,
        oracles: STATE,
        faults: &[Fault::Clock],
        needs: nothing,
    },
    MutantSpec {
        mutant: Mutant::SkippedEntry,
        words: "a follower sometimes skips an entry",
        within: 5,
        oracles: STATE,
        faults: &[Fault::Transfer],
        needs: nothing,
    },
    MutantSpec {
        mutant: Mutant::EntryAppliedTwice,
        words: "a follower sometimes applies an entry twice",
        within: 5,
        oracles: STATE,
        faults: &[Fault::Transfer],
        needs: nothing,
    },
    // Breaks `replies_behind_one_proxy`.
    MutantSpec {
        mutant: Mutant::RepliesSwapped,
        words: "clients receive each other's replies from the same entry",
        within: 5,
        oracles: &[one_reply::NAME, linearizability::NAME],
        faults: &[Fault::Transfer],
        needs: nothing,
    },
    MutantSpec {
        mutant: Mutant::OldView,
        words: "a checkpoint or snapshot holds the state before its log position",
        within: 5,
        oracles: STATE,
        faults: SNAPSHOTS,
        needs: Plan::use_small_log,
    },
    // Breaks `a_snapshot_slower`, `entries_behind`, `a_power_cut_while`.
    MutantSpec {
        mutant: Mutant::ChunkLost,
        words: "a checkpoint or snapshot lacks a chunk",
        within: 5,
        oracles: &[state_machine::NAME, survival::NAME],
        faults: SNAPSHOTS,
        needs: Plan::use_small_log,
    },
    MutantSpec {
        mutant: Mutant::OrderLost,
        words: "the order of keys (RANDOMKEY, SCAN) changes after a restore",
        within: 5,
        // A restore also finds it, if one of its chunks holds several items.
        oracles: &[survival::NAME, state_machine::NAME],
        faults: SNAPSHOTS,
        needs: Plan::use_small_log,
    },
    // Breaks `members_are_the_same`.
    MutantSpec {
        mutant: Mutant::Inside(Inside::SnapshotWithoutMembership),
        words: "a member installs a snapshot without its membership",
        within: 10,
        oracles: &[known_members::NAME, membership::NAME],
        faults: &[Fault::Membership, Fault::Partition],
        needs: |plan| {
            plan.use_small_log();
            plan.fault_every = Duration::from_millis(400);
        },
    },
    // Breaks `a_request_passed_on`.
    MutantSpec {
        mutant: Mutant::RetriedAfterUnknown,
        words: "a write with an unknown outcome is retried",
        within: 5,
        oracles: &[durability::NAME, linearizability::NAME],
        faults: LOSSES,
        needs: nothing,
    },
    // Breaks `a_write_that_failed`.
    MutantSpec {
        mutant: Mutant::FailureThatHappened,
        words: "an unknown outcome is reported as a failure",
        within: 5,
        oracles: &[definite_errors::NAME],
        faults: LOSSES,
        needs: nothing,
    },
    // Breaks `an_isolated_leader`.
    MutantSpec {
        mutant: Mutant::Inside(Inside::NoReconnect),
        words: "members do not reconnect after a broken connection",
        within: 5,
        oracles: &[convergence::NAME],
        faults: &[Fault::Partition],
        needs: nothing,
    },
    // Breaks `slow_commands`.
    MutantSpec {
        mutant: Mutant::Inside(Inside::SlowWorkInline),
        words: "slow reads hold the lock, and slow entries block the consensus thread",
        within: 5,
        oracles: &[calm::NAME],
        faults: &[],
        needs: |plan| plan.tuning.step_us = LONG_STEP_US,
    },
    MutantSpec {
        mutant: Mutant::Inside(Inside::FollowerReadsAtOnce),
        words: "a follower reads before it has applied the index that the leader has named",
        within: 10,
        oracles: LINEAR,
        faults: &[],
        needs: long_lease,
    },
    // Breaks `a_change_with_a_crash`.
    scripted(
        Mutant::Inside(Inside::NoCatchUp),
        "a restarted member serves local reads before it has applied the end of its log",
        |plan| play(plan, "a_restart_never_shows_an_empty_store"),
    ),
    // Breaks `a_leader_that_is_cut_off`, `a_follower_that_is_cut_off`.
    scripted(Mutant::Inside(Inside::LeaderWithoutMajority), "a leader without a majority does not step down", |plan| {
        play(plan, "every_connected_group_takes_writes")
    }),
    scripted(Mutant::Inside(Inside::SuccessorNotProbed), "writes wait for a successor that may be dead", |plan| {
        play(plan, "a_frozen_successor_holds_up_no_write")
    }),
    scripted(
        Mutant::Inside(Inside::LeaderWaitsForSuccessor),
        "a leader blocks until its successor requests a vote",
        |plan| play(plan, "a_successor_that_dies_when_it_is_named_is_replaced"),
    ),
    scripted(
        Mutant::Inside(Inside::StaleTransferVoteAccepted),
        "a transfer vote requested by a former leader ignores the current leader's lease",
        |plan| play(plan, "a_late_successor_does_not_unseat_the_leader"),
    ),
    scripted(
        Mutant::Inside(Inside::LevelRaisedUnchecked),
        "the leader uses new features that not all members support",
        |plan| play(plan, "an_upgrade_member_by_member_uses_new_features_at_its_end"),
    ),
    scripted(Mutant::Inside(Inside::PanicNotRecorded), "a member forgets which entry caused a panic", |plan| {
        play(plan, "an_entry_that_panics_costs_nothing_but_itself")
    }),
    // Breaks `a_local_failure`.
    MutantSpec {
        mutant: Mutant::LocalFailureIsPanic,
        words: "a refused mapping counts as a bug of the command, which the member then skips",
        within: 10,
        oracles: &[state_machine::NAME],
        faults: &[Fault::NoMemory],
        needs: |plan| (plan.scripts, plan.tuning.known_level) = (true, LEVEL),
    },
    MutantSpec {
        mutant: Mutant::Inside(Inside::BlockingCallRepeated),
        words: "a blocking command with an unknown outcome is proposed again",
        within: 1,
        oracles: &[queues::NAME],
        faults: &[],
        needs: |plan| play(plan, "a_pop_whose_reply_is_lost_takes_one_element"),
    },
    MutantSpec {
        mutant: Mutant::Inside(Inside::WriteRepeated),
        words: "a write with an unknown outcome is sent again before the log shows whether it has run",
        within: 5,
        oracles: &[durability::NAME, linearizability::NAME],
        faults: LOSSES,
        needs: nothing,
    },
    MutantSpec {
        mutant: Mutant::Inside(Inside::LastWaiterFirst),
        words: "the client that has waited for the shortest time gets the next element",
        within: 5,
        oracles: &[queues::NAME],
        faults: &[Fault::Transfer],
        needs: busy_queues,
    },
    scripted(
        Mutant::Inside(Inside::NothingGivenBack),
        "an element is lost if its client disconnects while it is popped",
        |plan| play(plan, "blocked_clients_that_leave_take_no_element"),
    ),
    // Breaks `blocked_clients_get_their_elements`, `blocked_clients_are_served_through`.
    MutantSpec {
        mutant: Mutant::Inside(Inside::OutcomesNotKept),
        words: "the outcome of a blocking command is only in the log, which a snapshot replaces",
        within: 20,
        oracles: &[queues::NAME],
        faults: &[Fault::Partition],
        needs: |plan| {
            busy_queues(plan);
            plan.use_small_log();
        },
    },
    MutantSpec {
        mutant: Mutant::Inside(Inside::KeptOutcomeIgnored),
        words: "a member that skips entries overlooks the outcomes of its blocking commands",
        within: 1,
        oracles: &[scenarios::NAME, queues::NAME],
        faults: &[],
        needs: |plan| play(plan, "blocked_clients_get_their_elements_through_a_snapshot"),
    },
    MutantSpec {
        mutant: Mutant::LoadNotAwaited,
        words: "a function counts as loaded before the group has confirmed it",
        within: 5,
        oracles: &[loaded_scripts::NAME],
        faults: LOSSES,
        needs: |plan| (plan.scripts, plan.tuning.known_level) = (true, LEVEL),
    },
    MutantSpec {
        mutant: Mutant::Inside(Inside::CachesKept),
        words: "clients of a member that is cut off go on using their caches",
        within: 20,
        oracles: &[cached_values::NAME],
        faults: &[Fault::Partition],
        needs: |plan| {
            plan.caches = 12;
            plan.tuning.known_level = LEVEL;
            plan.tuning.election_ms = 80;
            plan.tuning.heartbeat_ms = 20;
        },
    },
    MutantSpec {
        mutant: Mutant::MessagesLost,
        words: "subscribers do not get all messages",
        within: 5,
        oracles: &[messages::NAME],
        faults: &[Fault::Transfer],
        needs: with_messages,
    },
    MutantSpec {
        mutant: Mutant::PublishedAtOnce,
        words: "messages of a transaction do not wait for its commit",
        within: 5,
        oracles: &[messages::NAME],
        faults: &[Fault::Transfer],
        needs: with_messages,
    },
    MutantSpec {
        mutant: Mutant::Inside(Inside::LastEffectFirst),
        words: "the messages and events of an entry are delivered in reverse order",
        within: 5,
        oracles: &[messages::NAME],
        faults: &[Fault::Transfer],
        needs: with_messages,
    },
    // Breaks `replies_behind_one_proxy`.
    MutantSpec {
        mutant: Mutant::SplitExec,
        words: "a transaction is not applied atomically",
        within: 5,
        oracles: &[transactions::NAME],
        faults: &[Fault::Transfer],
        needs: |plan| plan.think = Duration::from_millis(2),
    },
    MutantSpec {
        mutant: Mutant::LocalReadsAnywhere,
        words: "different members serve the local reads of one connection",
        within: 10,
        oracles: &[read_freshness::LOCAL],
        faults: &[Fault::Partition, Fault::Pause],
        needs: nothing,
    },
    // Breaks `what_has_expired`.
    MutantSpec {
        mutant: Mutant::CoarseClock,
        words: "log entries have timestamps with a resolution of two seconds",
        within: 5,
        oracles: &[expiry::NAME],
        faults: &[Fault::Transfer],
        needs: nothing,
    },
    MutantSpec {
        mutant: Mutant::TimeLost,
        words: "a checkpoint or snapshot lacks the group's time",
        within: 5,
        oracles: &[state_machine::TIME],
        faults: &[Fault::Partition],
        needs: Plan::use_small_log,
    },
    // Breaks `one_wrong_clock`, `ttls_stay_right`.
    MutantSpec {
        mutant: Mutant::Inside(Inside::WallClockExpiry),
        words: "the leader uses its own wall clock instead of the agreed time",
        within: 5,
        oracles: &[expiry::NAME],
        faults: &[Fault::Clock, Fault::Transfer],
        needs: |plan| plan.clocks_outvoted = false,
    },
    MutantSpec {
        mutant: Mutant::IdempotencyKeysForgotten,
        words: "the group forgets idempotency keys after a second",
        within: 5,
        oracles: &[retries::NAME],
        faults: LOSSES,
        needs: |plan| (plan.clients, plan.retriers, plan.tuning.known_level) = (0, 2, LEVEL),
    },
    MutantSpec {
        mutant: Mutant::Inside(Inside::OutdatedAdmission),
        words: "a command runs although its permission was revoked after a lagging member checked it",
        within: 5,
        oracles: &[users::NAME],
        faults: &[Fault::SlowDisk, Fault::Pause],
        needs: with_users,
    },
    MutantSpec {
        mutant: Mutant::Inside(Inside::UsersNeverOutdated),
        words: "a member that is cut off goes on serving local reads under the old rules",
        within: 10,
        oracles: &[users::NAME],
        faults: &[Fault::Partition],
        needs: |plan| {
            with_users(plan);
            (plan.tuning.election_ms, plan.tuning.heartbeat_ms) = (80, 20);
        },
    },
    MutantSpec {
        mutant: Mutant::ProtectedKeysEvicted,
        words: "a volatile policy evicts keys without a TTL",
        within: 5,
        oracles: &[durability::NAME, linearizability::NAME],
        faults: &[Fault::Transfer],
        needs: |plan| {
            (plan.eviction, plan.tuning.known_level) = (Some("volatile-random"), LEVEL);
            (plan.clients, plan.padding, plan.preload) = (2, 0, 0);
        },
    },
    MutantSpec {
        mutant: Mutant::Inside(Inside::VacantReplicaServes),
        words: "a member serves local reads after it has freed its data for a snapshot",
        within: 10,
        oracles: &[scenarios::NAME],
        faults: &[],
        needs: |plan| play(plan, "local_reads_never_go_back_while_a_staged_snapshot_loads"),
    },
    scripted(Mutant::Inside(Inside::NewLeaderEvictsAgain), "a new leader evicts for a member that lags", |plan| {
        play(plan, "a_new_leader_does_not_evict_again");
    }),
    scripted(Mutant::Inside(Inside::RemovalNotRecorded), "a removed member may still connect", |plan| {
        play(plan, "an_interrupted_removal_reaches_the_member");
    }),
    // The scenario counts terms, which vary: about one seed in eight stays below its bound.
    MutantSpec {
        within: 4,
        ..scripted(Mutant::Inside(Inside::LateVoteIgnored), "a candidate ignores the vote of a slow disk", |plan| {
            play(plan, "slow_disks_cause_few_elections");
        })
    },
    scripted(Mutant::Inside(Inside::LinkPositionIgnored), "a link applies commands of its source twice", follow),
    scripted(
        Mutant::Inside(Inside::PartRepeatedAfterResume),
        "shards repeat commands when their link resumes",
        |plan| {
            play(plan, "following_shards_hold_a_state_of_their_source");
        },
    ),
    scripted(Mutant::Inside(Inside::FollowerExpires), "a group that follows a source expires keys itself", follow),
    scripted(Mutant::Inside(Inside::LeaseWhileAsleep), "the lease of a sleeping leader does not run out", |plan| {
        play(plan, "a_sleeping_leader_that_is_cut_off_serves_no_old_value");
    }),
    scripted(Mutant::Inside(Inside::IdleGroupsKeepLog), "an idle group keeps the shared log from shrinking", |plan| {
        play(plan, "an_idle_tenant_does_not_keep_the_log_from_shrinking");
    }),
    MutantSpec {
        mutant: Mutant::Inside(Inside::OwnTimeoutAssumed),
        words: "a leader assumes that its followers have its own election timeout",
        within: 20,
        oracles: LINEAR,
        faults: &[Fault::LeaseEnd, Fault::PauseThroughElection],
        needs: |plan| {
            long_lease(plan);
            (plan.tuning.election_ms, plan.tuning.is_uneven) = (120, true);
        },
    },
    scripted(
        Mutant::Inside(Inside::LongerPromiseForgotten),
        "a restart with a shorter timeout ends a promise",
        |plan| {
            play(plan, "a_voter_that_restarts_with_a_shorter_timeout_keeps_its_promise");
        },
    ),
    scripted(Mutant::Inside(Inside::StalledStreamKept), "a stream without progress keeps the leader's log", |plan| {
        play(plan, "a_follower_whose_disk_stalls_does_not_keep_the_leaders_log");
    }),
    scripted(Mutant::Inside(Inside::BackupTrustsPause), "a backup trusts that all writes have paused", |plan| {
        play(plan, "a_sleeping_leader_that_is_cut_off_serves_no_old_value");
    }),
    scripted(Mutant::Inside(Inside::NoSecondRound), "a read of several shards asks each only once", blackouts),
    MutantSpec {
        oracles: &[listings::NAME],
        ..scripted(Mutant::Inside(Inside::ListingsIgnoreLocks), "KEYS, DBSIZE and SCAN ignore locks", |plan| {
            play(plan, "listings_include_the_transactions_that_a_client_has_seen");
        })
    },
    MutantSpec {
        within: 3,
        oracles: &[instants::NAME],
        ..scripted(Mutant::Inside(Inside::ViewsUnchecked), "listings and queries do not check their views", |plan| {
            play(plan, "listings_and_queries_show_one_instant");
        })
    },
    // In about half of the seeds, the commit that follows survives all blackouts.
    MutantSpec {
        within: 6,
        ..scripted(
            Mutant::Inside(Inside::DecisionForgottenEarly),
            "a decision is gone before all shards have it",
            |plan| {
                let seed = plan.seed;
                blackouts(plan);
                plan.seed = seed;
            },
        )
    },
    in_relay(InKeyspace::WatermarkIgnoresLocks, "the change log passes an open transaction"),
    in_relay(InKeyspace::AppendUnchecked, "the change log takes the same records twice"),
    in_relay(InKeyspace::FloorIgnored, "the change log swaps the writes of a connection"),
    in_relay(InKeyspace::KeylessCommandRepeated, "the change log repeats SWAPDB for each shard"),
    scripted(Mutant::InKeyspace(InKeyspace::ReadsIgnoreLocks), "reads see keys that are locked", blackouts),
    scripted(Mutant::InKeyspace(InKeyspace::OnlyOneCallNotified), "two elements notify only one call", notifications),
    MutantSpec {
        // It shows only if the cancellation follows the notification, as it does with most seeds.
        within: 5,
        ..scripted(
            Mutant::InKeyspace(InKeyspace::NoCheckAfterCancel),
            "a cancelled call keeps its notification",
            |plan| {
                let scenario = scenarios::named("a_notified_client_keeps_no_element_from_the_next");
                *plan = Plan { mutant: plan.mutant, ..scenario.plan(plan.seed) };
            },
        )
    },
    MutantSpec {
        mutant: Mutant::InKeyspace(InKeyspace::OwnershipUnchecked),
        words: "a shard serves keys that it has released",
        within: 5,
        oracles: LINEAR,
        faults: &[],
        needs: with_shards,
    },
    of_revisions(InKeyspace::MinimumNotRaised, "the keys of a swapped database show their old revisions"),
    of_revisions(InKeyspace::MinimumsLeftBehind, "the minimums of the revisions do not move with their buckets"),
    of_watches(InKeyspace::MarkOutlivesCreation, "WATCH misses a key that is created and deleted again"),
    of_watches(InKeyspace::SwapUnnoticed, "WATCH misses that databases are swapped twice"),
    of_events(InKeyspace::RepeatedBatchAccepted, "an event stream takes a repeated batch again"),
    of_events(InKeyspace::QueueLeftBehind, "the events that wait do not move with their buckets"),
    of_events(InKeyspace::RolledBackEventKept, "a change that is rolled back keeps its event"),
    MutantSpec {
        mutant: Mutant::InKeyspace(InKeyspace::FloorNotRaised),
        words: "a checkpoint omits the buckets that have moved",
        within: 5,
        oracles: LOST,
        faults: &[Fault::KillSome],
        needs: |plan| {
            with_shards(plan);
            plan.use_small_log();
            (plan.preload, plan.tuning.snapshot_rate) = (24, 0);
        },
    },
    MutantSpec {
        mutant: Mutant::Inside(Inside::DoubtRerouted),
        words: "a write in doubt is routed again",
        within: 5,
        oracles: LINEAR,
        faults: LOSSES,
        needs: with_shards,
    },
    MutantSpec {
        mutant: Mutant::Inside(Inside::DropBeforeCheckpoints),
        words: "the source of a move drops its buckets too early",
        within: 5,
        oracles: &[convergence::NAME, convergence::PLACEMENT],
        faults: &[Fault::Blackout],
        needs: with_shards,
    },
    scripted(Mutant::Inside(Inside::CommitAfterAbort), "shards commit what the coordinator has aborted", blackouts),
    scripted(Mutant::Inside(Inside::CommitWithoutAllBuckets), "a transaction overlooks moving buckets", |plan| {
        play(plan, "a_transaction_on_all_shards_misses_no_moving_bucket");
    }),
    scripted(Mutant::Inside(Inside::CoordinatorLockedInParallel), "the coordinator is not locked first", |plan| {
        play(plan, "a_transaction_waits_out_the_lifetime_of_a_lock");
    }),
    scripted(Mutant::InKeyspace(InKeyspace::FirstAdmissionForAll), "a batch runs as its first user", |plan| {
        play(plan, "requests_that_share_a_transaction_keep_their_users");
    }),
    MutantSpec {
        mutant: Mutant::InKeyspace(InKeyspace::StrictRunsInParallel),
        words: "the writes of a strict pipeline run in parallel",
        within: 5,
        oracles: &[transactions::NAME],
        faults: &[],
        needs: with_shards,
    },
    MutantSpec {
        mutant: Mutant::InKeyspace(InKeyspace::RequestsNotReserved),
        words: "connections receive large requests without a reservation",
        within: 1,
        oracles: &[memory::BELOW_LIMIT],
        faults: &[],
        needs: |plan| play(plan, "large_requests_wait_their_turn_and_small_ones_pass"),
    },
    scripted(Mutant::Inside(Inside::GapMeansNotRun), "after a gap in its feed, a member repeats its writes", |plan| {
        play(plan, "a_write_is_not_repeated_after_a_gap_in_the_feed");
    }),
    scripted(Mutant::Inside(Inside::SweepsFedMembers), "a leader takes members without a replica for dead", |plan| {
        play(plan, "blocked_clients_of_a_member_without_a_replica_keep_their_place");
    }),
    scripted(
        Mutant::Inside(Inside::ReplicaIdReused),
        "a member gets the id of a replica that it has deleted",
        |plan| {
            play(plan, "replicas_move_back_and_forth_and_no_client_notices");
        },
    ),
    scripted(
        Mutant::Inside(Inside::CatalogDeletesReplica),
        "a member deletes a replica on the catalog's word",
        |plan| {
            play(plan, "a_replica_that_should_move_stays_until_it_is_replaced");
        },
    ),
    at_sites(InKeyspace::RunReused, "an increment continues a run that was cancelled", &[sites::RULES]),
    MutantSpec {
        within: 1,
        needs: |plan| play(plan, "sites_cancel_the_types_that_a_written_key_hides"),
        ..at_sites(InKeyspace::OtherTypesKept, "a write keeps the hidden types of its key", &[sites::RULES])
    },
    // Breaks `sites_relay`.
    at_sites(InKeyspace::NoRelay, "a site does not relay the writes of other sites", &[sites::RULES]),
    at_sites(InKeyspace::OneAckIsEnough, "a site collects tombstones that one peer lacks", &[sites::RULES]),
    at_sites(InKeyspace::ExpiredEarly, "a site expires keys without waiting for its peers", &[sites::EXPIRY]),
    at_sites(InKeyspace::LapseIgnored, "a new key revives the expired data of another site", &[sites::RULES]),
    at_sites(InKeyspace::DeletedTtlCounts, "the TTL of a deleted key applies at another site", &[sites::RULES]),
    at_sites(InKeyspace::LateEntrySkipped, "a group skips entries that arrive late", &[sites::DELIVERY]),
    at_sites(InKeyspace::WriteNotAwaited, "WAITSITES ignores local writes", &[sites::CONFIRMED]),
    MutantSpec {
        needs: with_small_pages,
        ..at_sites(InKeyspace::PartsNotHeld, "a site shows the first pages of a key", &[causal_order::NAME])
    },
    at_sharded_sites(InKeyspace::RevisionKeptInMove, "the target of a move at a site keeps its own revision"),
    at_sharded_sites(InKeyspace::ReleasedBucketSent, "a shard sends rounds for buckets that it has released"),
    at_sharded_sites(InKeyspace::CoordinatorRevisionsKept, "returned cells keep the revisions of their coordinator"),
    with_flash(InKeyspace::StaleLeafInstalled, "the sweep installs a leaf that has changed", STATE),
    MutantSpec {
        oracles: &[survival::NAME, NO_PANIC],
        ..scripted(Mutant::SegmentsNotSynced, "a checkpoint commits before its blocks are durable", |plan| {
            play(plan, "power_cuts_during_cleaning_lose_no_key_on_flash");
        })
    },
    with_flash(InKeyspace::MissCountsAsAbsent, "a key on flash counts as missing", LINEAR),
    scripted(Mutant::InKeyspace(InKeyspace::BlockChecksumIgnored), "a block's checksum is ignored", |plan| {
        play(plan, "damaged_blocks_on_two_of_three_replicas_cause_no_error");
    }),
    scripted(Mutant::Inside(Inside::DeposedLeaderKeepsLease), "a deposed leader keeps its lease", |plan| {
        play(plan, "a_deposed_leader_ends_its_lease_before_it_votes");
    }),
    scripted(Mutant::Inside(Inside::LedgerSyncedLater), "a ledger's entries are synced like a cache's", |plan| {
        play(plan, "a_ledger_beside_a_cache_survives_power_failures");
    }),
    MutantSpec {
        oracles: &[scenarios::NAME, NO_PANIC],
        ..scripted(Mutant::Inside(Inside::ForkIgnored), "a replica keeps writes that the majority has lost", |plan| {
            play(plan, "a_replica_gives_up_the_writes_that_the_majority_has_lost");
        })
    },
    scripted(Mutant::Inside(Inside::SingleKnock), "a probe sends a single SYN", |plan| {
        play(plan, "an_outage_below_the_silence_causes_no_election");
    }),
    scripted(
        Mutant::Inside(Inside::RetransmissionAwaited),
        "after an outage, members wait for TCP's retransmission",
        |plan| {
            play(plan, "an_outage_without_fast_failover_causes_no_election");
        },
    ),
    scripted(
        Mutant::Inside(Inside::DiscardedStaysUnknown),
        "a deposed leader never learns that its entries are lost",
        |plan| {
            play(plan, "an_outage_of_the_leader_costs_no_client_an_error");
        },
    ),
    scripted(
        Mutant::Inside(Inside::SupporterTakesEntries),
        "a voter's log grows between a canvass and its vote",
        |plan| {
            play(plan, "a_candidate_that_raises_the_term_wins");
        },
    ),
    scripted(Mutant::Inside(Inside::CanvassAwaitsAll), "a canvass waits for a stalled voter", |plan| {
        play(plan, "a_stalled_voter_delays_no_failover");
    }),
    scripted(Mutant::Inside(Inside::RestartClearsSuspicion), "a restarted leader counts as alive", |plan| {
        play(plan, "a_leader_that_restarts_at_once_delays_no_failover");
    }),
    scripted(Mutant::Inside(Inside::DamagedStateServes), "a replica serves from a damaged state", |plan| {
        play(plan, "a_damaged_leader_serves_nothing_and_hands_its_log_over");
    }),
    MutantSpec {
        oracles: &[election_safety::NAME],
        ..scripted(Mutant::Inside(Inside::RepairForgetsVote), "a replica forgets its vote in a repair", |plan| {
            play(plan, "a_comparison_finds_damage_on_both_followers");
        })
    },
    of_copies(Inside::CopiesVote, "a repaired replica and its source outvote the right one", |plan| {
        play(plan, "a_repaired_replica_and_its_source_outvote_nobody");
    }),
    of_copies(Inside::OutvotedStateNotKept, "an outvoted replica drops its state without a file", |plan| {
        play(plan, "an_outvoted_replica_keeps_its_state_and_is_not_recovered");
    }),
    of_copies(Inside::RemovalBeforeComparison, "the last right replica is removed without a comparison", |plan| {
        play(plan, "a_removal_first_compares_the_last_independent_replica");
    }),
    scripted(Mutant::Inside(Inside::DisputedStateServes), "a replica serves its keys in a dispute", |plan| {
        play(plan, "two_copies_that_differ_both_stay");
    }),
    scripted(Mutant::Inside(Inside::AgreementEndsDispute), "the removal of the right replica ends a dispute", |plan| {
        play(plan, "a_removal_first_compares_the_last_independent_replica");
    }),
    scripted(Mutant::Inside(Inside::RemovalCountsDamaged), "a removal counts replicas without data", |plan| {
        play(plan, "intact_replicas_are_not_removed_during_repairs");
    }),
    scripted(Mutant::Inside(Inside::VoteBeforePromiseEnds), "a member votes before its promise has ended", rejections),
    scripted(Mutant::Inside(Inside::PromiseAfterWithdrawal), "a member promises again after a withdrawal", rejections),
    scripted(Mutant::Inside(Inside::RefusalTakenAsProof), "a refused connection ends a promise", rejections),
    in_search(Mutant::Inside(Inside::QuerySkipsWait), "a query does not wait for the indexer", |plan| {
        play(plan, "queries_find_the_documents_of_a_snapshot");
    }),
    scripted(Mutant::Inside(Inside::QueryIgnoresLocks), "a query ignores locks", |plan| {
        play(plan, "queries_include_the_transactions_that_a_client_has_seen");
    }),
    in_search(Mutant::InKeyspace(InKeyspace::MoveWithoutRescan), "a move of buckets causes no rescan", |plan| {
        play(plan, "queries_find_the_documents_of_moved_buckets");
    }),
    scripted(Mutant::InKeyspace(InKeyspace::UnlinkedVectorsIgnored), "a query searches only the graph", |plan| {
        play(plan, "queries_find_vectors_that_the_graph_lacks");
    }),
    scripted(Mutant::Inside(Inside::ReadReplicaVotes), "a read replica counts towards a majority", |plan| {
        play(plan, "read_replicas_count_towards_no_majority");
    }),
    of_witnesses(Inside::WitnessPurgesEarly, "a witness purges what one copy lacks", |plan| {
        play(plan, "a_witness_keeps_what_a_stopped_copy_lacks");
    }),
    of_witnesses(Inside::WitnessVotesEarly, "a new witness votes too early", |plan| {
        play(plan, "a_new_witness_votes_only_once_both_copies_have_the_log");
    }),
    MutantSpec {
        oracles: &[scenarios::NAME, read_freshness::NAME],
        ..scripted(Mutant::Inside(Inside::WitnessServes), "a witness serves a read", |plan| {
            play(plan, "a_witness_serves_no_read_of_its_own");
        })
    },
];

/// Faults that make members restart from checkpoints and receive snapshots.
const SNAPSHOTS: &[Fault] = &[Fault::KillSome, Fault::PowerCut, Fault::Partition, Fault::EmptyDisk];
/// Faults that lose replies.
const LOSSES: &[Fault] = &[Fault::Kill, Fault::Partition, Fault::Pause];

impl MutantSpec {
    /// The name on the command line.
    pub fn name(&self) -> String {
        match self.mutant {
            Mutant::Inside(inside) => format!("{inside:?}"),
            Mutant::InKeyspace(inside) => format!("{inside:?}"),
            mutant => format!("{mutant:?}"),
        }
    }

    /// The plan of a run that should detect it.
    pub fn plan(&self, seed: u64) -> Plan {
        let mut plan = Plan::of(seed);
        plan.mutant = Some(self.mutant);
        plan.machines = 3;
        plan.use_no_extras();
        plan.latency_ms = (1, 3);
        plan.tuning = Tuning {
            heartbeat_ms: 25,
            election_ms: 120,
            read_mode: "lease",
            follower_mode: "proxy",
            forms: false,
            is_uneven: false,
            ..plan.tuning
        };
        plan.faults = self.faults.to_vec();
        (self.needs)(&mut plan);
        plan
    }
}
