//! One shard's side of a transaction across shards: the protocol, and the end of a lock.
//!
//! The client's member (`shard/src/tenant/cross_shard/commit.rs`) divides the transaction into one *part* for each
//! shard. One of these shards is the *coordinator*, and the others are *participants*. The member proposes these steps:
//!
//! | step | to | effect |
//! |---|---|---|
//! | `TakeLock` | the coordinator, and then the participants | locks the slots, and stores the part with the lock |
//! | `Decide` | the coordinator | runs its part, ends its lock, and stores the *decision* |
//! | `Commit` | each participant | runs its part, and ends its lock |
//! | `Forget` | the coordinator | deletes the decision, which all participants have followed |
//! | `Abort` | any shard | ends the lock without running the part |
//!
//! Invariant: the transaction is committed if and only if the coordinator applies `Decide` while it still has the lock.
//! So a leader that finds an abandoned lock can send `Abort` to the coordinator: the reply has the decision, if there
//! is one.
//!
//! Invariant: a part cannot fail as a whole after the decision. The lock checks all that could reject it
//! (`locking.rs`), including the ceiling of a quota and the limits of work and memory (`promises.rs`).
//!
//! Invariant: all parts run at the time of the decision, and after its revision. So they agree on what has expired.
//!
//! If a command needs values of several shards, the transaction *gathers* them, and the coordinator runs all commands
//! (`gathering.rs`, `list_ends.rs`). The units of several clients can share one transaction (`batches.rs`).
//! `sim/tests/locks.rs` is a model of the protocol.

use bytes::Bytes;

use crate::base::error::Corrupt;
use crate::base::reply::ReplyBuf;
use crate::base::time::ShardTime;
use crate::base::wire::Reader;
use crate::entry::{Commands, Unit};
use crate::keyspace::shards::parts::{
    ClientUnit, Commit, Execution, Role, commits_load, inner_reply, is_freeze, rules_of, runs_script,
};
use crate::keyspace::units::Sender;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::shards::locks::{Decision, ShardLock, TransactionId};
use crate::steps::StepReply;

/// How a lock ends.
pub(super) enum LockEnd<'a> {
    /// The shard runs its part.
    Commit(Decision, Role<'a>),
    Abort,
}

impl KeyspaceState {
    /// Ends a lock, and runs its part if the transaction commits. Without the lock, it only reports the decision that
    /// this shard keeps.
    pub(super) fn end_lock(
        &mut self,
        id: TransactionId,
        end: LockEnd<'_>,
        sender: Sender,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        let Some(stored_lock) = self.lock_of(id) else {
            let reply = match self.decision_of(id) {
                Some(decision) => StepReply::Committed(decision, Bytes::new()),
                None => StepReply::Unknown,
            };
            out.raw(&reply.encode());
            return Ok(());
        };
        let lock = ShardLock::read(&mut Reader::new("lock", &stored_lock))?;

        let reply = match end {
            LockEnd::Commit(decision, role) => {
                let was_tried = self.is_tried(&lock)?;
                self.commit_part(Commit { id, lock: &lock, role, sender, was_tried }, decision, inner_reply(out))?
            }
            LockEnd::Abort => StepReply::Unknown,
        };
        out.raw(&reply.encode());

        self.remove_lock(id, &lock);
        self.end_record_of_lock();
        self.unlocks += 1;

        // The shard notes only that a lock has delayed some blocking call, so all calls look at their keys again.
        if std::mem::take(&mut self.layout.has_delayed_calls) {
            for db in 0..self.databases() {
                self.waiters.signal_database(db);
            }
        }
        self.serve_ready()
    }

    /// Runs the part of a lock, and stores the decision if participants still need it. `part_reply` is an empty buffer.
    fn commit_part(
        &mut self,
        commit: Commit<'_>,
        mut decision: Decision,
        mut part_reply: ReplyBuf,
    ) -> Result<StepReply, Corrupt> {
        let Commit { id, lock, role, .. } = commit;

        // The lock has promised the room, unless the transaction gathers.
        let reserved_bytes = self.locks.reserved.get(&id).copied().unwrap_or(0);
        self.room.is_promised = !lock.gathers;
        self.make_room_for_part(lock.part.len(), reserved_bytes);
        let rng_of_entry = commit.was_tried.then(|| self.repeat_trial(id, lock));

        self.begin_record_at(decision.revision, id);
        if self.has_outbox() && is_freeze(lock) {
            // Locks do not stop the return of a popped element. The backup would then not match the change log.
            if self.has_recorded_under(id) {
                part_reply.error("ERR an element was put back meanwhile");
            }
        } else if lock.is_batch {
            self.run_batch(commit, &mut decision, &mut part_reply)?;
        } else {
            self.run_part(commit, &mut decision, &mut part_reply)?;
        }

        if let Some(rng) = rng_of_entry {
            self.rng = rng;
        }

        let is_coordinator = matches!(role, Role::Coordinator { .. });
        self.tally_commit(id, lock.coordinator, is_coordinator.then_some(&decision.participants[..]));

        let is_decision_needed = is_coordinator && !decision.participants.is_empty();
        if !is_decision_needed {
            return Ok(StepReply::Committed(Decision::default(), part_reply.take()));
        }
        self.add_decision(id, &decision);
        Ok(StepReply::Committed(decision, part_reply.take()))
    }

    /// Runs a part that is a single unit. The coordinator adds to `decision` what the participants need to know.
    fn run_part(&mut self, commit: Commit<'_>, decision: &mut Decision, out: &mut ReplyBuf) -> Result<(), Corrupt> {
        let part = Unit::read(commit.lock.part)?;
        let execution = commit.execution();
        let mut args = Vec::new();

        // Reads that run meanwhile must see neither the keys of other shards nor an earlier time. So they get the state
        // as it is now.
        if matches!(execution, Execution::OnCopies { .. }) || runs_script(&part, &mut args)? {
            self.show_state();
        }

        let own_now_ms = self.enter_time_of(decision);
        let result = match (execution, part) {
            (Execution::Install, _) => self.install_changes(commit.id, commit.lock, &decision.changes),
            (_, Unit::Commands(commands)) => self.run_commands_of_part(commit, commands, decision, &mut args, out),
            (_, part @ Unit::Step(_)) => match rules_of(&part) {
                Some(rules) => self.commit_rules(rules.to_vec(), out),
                None => Ok(()),
            },
            (_, part) => self.run_tenant_change(commit, part, decision, &mut args, out),
        };
        debug_assert!(
            self.revision >= decision.revision,
            "invariant: a part commits after the revisions of all locks of its transaction ({} before {})",
            self.revision,
            decision.revision
        );

        self.leave_time_of_decision(own_now_ms);
        result
    }

    /// Continues after the revision of a decision, and at its time, which may lie in this shard's past. Returns the
    /// shard's own time, for [`Self::leave_time_of_decision`].
    pub(super) fn enter_time_of(&mut self, decision: &Decision) -> u64 {
        self.revision = self.revision.max(decision.revision);
        self.decided_revision = Some(decision.revision);

        // The shard may have gone back to a new era since its lock.
        let decided = ShardTime::decode(decision.time, self.level);
        let now_ms = if decided.era == self.era { decided.ms } else { self.now_ms };
        std::mem::replace(&mut self.now_ms, now_ms)
    }

    /// Continues at the later of the two times, so that the shard's time does not fall between units.
    pub(super) fn leave_time_of_decision(&mut self, own_now_ms: u64) {
        self.now_ms = self.now_ms.max(own_now_ms);
        self.decided_revision = None;
    }

    fn run_commands_of_part<'e>(
        &mut self,
        commit: Commit<'_>,
        mut commands: Commands<'e>,
        decision: &mut Decision,
        args: &mut Vec<&'e [u8]>,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        // The lock has checked the watched keys.
        commands.skip_watches()?;

        if let Execution::OnCopies { values } = commit.execution() {
            let unit = ClientUnit { commands, sender: commit.sender };
            return self.run_on_copies(commit.lock, &[unit], values, decision, std::slice::from_mut(out));
        }

        self.begin_locked_unit(&commands, out);
        if commit.was_tried {
            self.add_margin();
        }
        self.run_commands(&mut commands, commit.sender, args, out)?;
        Ok(())
    }

    /// Runs a part that changes what all shards have alike: users, settings, the link, or the sites.
    fn run_tenant_change<'e>(
        &mut self,
        commit: Commit<'_>,
        part: Unit<'e>,
        decision: &mut Decision,
        args: &mut Vec<&'e [u8]>,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        // After a load, all shards must replace the same databases, or refuse together. Each lock has returned one byte
        // of flags for each database, and the decision carries their union.
        if commits_load(&part) {
            if let Role::Coordinator { values } = commit.role {
                let union_for = |db: usize| {
                    values.iter().filter_map(|of_shard| of_shard.get(db)).fold(0, |union, flags| union | flags)
                };
                decision.changes = (0..self.dbs.len()).map(union_for).collect();
            }
            self.use_in_all_shards = Some(decision.changes.to_vec());
        }

        // The shards' revisions differ, but a changed user must get the same version in each.
        self.users_version = Some(decision.revision + 1);
        let result = self.run_unobstructed(part, commit.sender, args, out);

        self.users_version = None;
        self.use_in_all_shards = None;
        result
    }

    /// Begins a unit that its lock has admitted. No user can have changed since, because that needs the whole shard.
    pub(super) fn begin_locked_unit(&mut self, commands: &Commands<'_>, out: &mut ReplyBuf) {
        self.open_account();
        self.admit(&commands.admission, out);
        out.set_proto(commands.proto);
    }
}
