//! Runs the commands of a pipeline or a transaction, and decides what happens when they reach a limit.
//!
//! `unit_kinds` has admitted the unit before; `handlers` runs each command. The limits are the work of scripts
//! (`script-work-limit`), the memory that a unit creates (`write-memory-limit`), the entry's memory budget, and the
//! tenant's quota. The `account` of the state counts what the unit's scripts have used.
//!
//! * In a **pipeline**, each script has the whole limit. So that one client cannot stall the group with many scripts,
//!   the pipeline ends once they have used up one limit together. Its remaining commands are *deferred*: the session
//!   sends them again.
//! * A **transaction** cannot end early, so it is rolled back if it exceeds a limit.
//!
//! Both rules hold from [`level::MEASURED_WORK`] on. Below that level, the commands of a unit share the limits, and
//! those that exceed them fail one by one.

use crate::base::deferred;
use crate::base::entry_budget::{NO_HEADROOM, OnExcess};
use crate::base::error::{CmdError, Corrupt};
use crate::base::level::{self, Level};
use crate::base::reply::{LARGEST, ReplyBuf};
use crate::base::settings::Setting;
use crate::commands;
use crate::cx::Moment;
use crate::cx::read_replies::Blocking;
use crate::entry::Commands;
use crate::keyspace::scripts::NEEDS_VIEW;
use crate::scripts::End;
use crate::spec::Handler;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::scripts::account::NO_WORK_LEFT;
use crate::state::scripts::cache::ScriptUse;
use crate::steps::TOO_MUCH_TO_GATHER;
use crate::work::{Decoded, SHORT_UNIT, next_decoded};

/// The incarnation of the member and the id of the client that have sent a unit. The log names them only if the unit's
/// effects need them, as those of CLIENT TRACKING do.
pub(super) type Sender = Option<(u128, u64)>;

/// Why a transaction is rolled back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Abort {
    /// Its scripts exceed `script-work-limit`.
    Work,
    /// It exceeds `write-memory-limit`, or a script exceeds the memory limit of the interpreter.
    Memory,
    /// It exceeds the entry's budget. A pipeline ends for this reason, too; then only its last command is undone, and
    /// is deferred.
    EntryBudget,
    /// It makes the shard store more than the tenant's quota allows.
    Quota,
    /// It has reached a long script. Reads must neither wait for the script nor see half a transaction. So the shard
    /// rolls the transaction back, shows that state to reads, and runs the transaction again.
    Long,
    /// It is a cross-shard transaction, and its changes to the keys of other shards are too large to send to them.
    Changes,
}

impl Abort {
    /// The abort that the error of a command causes. `None` for an ordinary error, which is only that command's reply.
    pub(super) fn of(error: &CmdError, args: &[&[u8]], level: Level) -> Option<Self> {
        // Below that level, reads run only on members that need their replies, so their errors must not decide
        // anything.
        let is_read =
            || commands::lookup_full(args).is_ok_and(|(command, _)| matches!(command.handler, Handler::Read(_)));
        let is_replicated = || level >= level::CHARGED_READS || !is_read();

        match error {
            error if *error == NEEDS_VIEW => Some(Self::Long),
            error if *error == NO_WORK_LEFT || *error == End::Budget.into() => Some(Self::Work),
            error if *error == CmdError::OVER_QUOTA => Some(Self::Quota),
            error if *error == End::Memory.into() => Some(Self::Memory),
            error if *error == CmdError::TOO_MUCH_MEMORY && is_replicated() => Some(Self::Memory),
            error if *error == NO_HEADROOM && is_replicated() => Some(Self::EntryBudget),
            _ => None,
        }
    }
}

const WORK_LIMIT: &str = "the work limit (script-work-limit)";
const MEMORY_LIMIT: &str = "the memory limit of a script or of a transaction (write-memory-limit)";

/// The reply to a transaction that has exceeded a limit at some place, such as "at command 3".
fn discarded(limit: &str, place: &str) -> CmdError {
    CmdError::new(format!(
        "EXECABORT Transaction discarded because it exceeds {limit} {place}. Nothing was changed: split the \
         transaction or raise the limit"
    ))
}

/// The reply to an EXEC across shards, if one of them has refused its part with the error of a command that exceeds a
/// limit of work or memory. `None` for all other errors, which are the reply themselves.
pub fn discarded_by_shard(error: &CmdError) -> Option<CmdError> {
    let limit = match Abort::of(error, &[], level::LEVEL)? {
        Abort::Work => WORK_LIMIT,
        Abort::Memory => MEMORY_LIMIT,
        _ => return None,
    };
    Some(discarded(limit, "in one of its shards"))
}

impl KeyspaceState {
    /// Runs a pipeline or a transaction, and then the blocking calls for which it has brought elements.
    pub(super) fn run_unit<'e>(
        &mut self,
        mut commands: Commands<'e>,
        sender: Sender,
        args: &mut Vec<&'e [u8]>,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        out.set_proto(commands.proto);

        // The check draws no random numbers, so the seed of its `Moment` is 0.
        if commands.watches() > 0
            && let Some(unmet) = self.first_unmet(&Moment::new(self.now_ms, 0), &mut commands)?
            && commands.transaction
        {
            unmet.reply(out);
            return Ok(());
        }

        let can_roll_back = commands.transaction && self.level >= level::MEASURED_WORK;
        if can_roll_back {
            // The change log keeps the transaction's commands together. No other shard takes part, so any changes fit.
            let record_start = self.effects.recorder.begin_atomic();
            self.run_transaction(&commands, sender, args, out, &mut |_| true)?;
            self.effects.recorder.end_atomic(record_start);
        } else {
            let abort = self.run_commands(&mut commands, sender, args, out)?;

            // `commands` now holds those that have not run. If there are any, their number follows the replies, and the
            // session sends them again.
            let is_last_undone = abort == Some(Abort::EntryBudget);
            deferred::put(commands.len() + usize::from(is_last_undone), out);
        }

        self.serve_ready()
    }

    /// Runs all commands of a transaction, or none.
    ///
    /// `fits` sees the state after the last command, while a rollback is still possible. A cross-shard transaction
    /// collects its changes to the keys of other shards there, and returns false if they are too large.
    pub(super) fn run_transaction<'e>(
        &mut self,
        commands: &Commands<'e>,
        sender: Sender,
        args: &mut Vec<&'e [u8]>,
        out: &mut ReplyBuf,
        fits: &mut dyn FnMut(&Self) -> bool,
    ) -> Result<(), Corrupt> {
        // The rollback point of `keep_changes` covers the keys and the effects, but not these values.
        let reply_start = out.mark();
        let rng_before = self.rng.clone();
        let script_time_before = self.script_us;
        let script_cache_before = self.scripts.clone();
        self.account.is_atomic = true;
        self.keep_changes();

        // The quota is checked at the end, too: several small writes can exceed it together. `has_outgrown(0, 0)` means
        // that the keys have grown at all, and that the shard is above its ceiling.
        let mut remaining = commands.clone();
        let abort = match self.run_commands(&mut remaining, sender, args, out)? {
            Some(abort) => Some(abort),
            None if self.has_outgrown(0, 0) => Some(Abort::Quota),
            None if !fits(self) => Some(Abort::Changes),
            None => None,
        };

        let is_complete = abort.is_none();
        self.stop_keeping(is_complete);
        let Some(abort) = abort else { return Ok(()) };

        // The keys are rolled back. Restore the script cache with its index (`script_use`), and the last time that a
        // script has seen. Then reset the unit's limits.
        self.script_use = ScriptUse::of(&script_cache_before)?;
        self.view.script_us = script_time_before;
        self.view.scripts = script_cache_before;
        self.open_account();

        let place = || format!("at command {}", commands.len() - remaining.len());
        let error = match abort {
            Abort::Long => {
                // A replica without `ApplyOptions::show` runs the transaction only once. Invariant: the second run
                // draws the same random numbers as such a single run. It cannot abort for this reason again, because
                // the state is shown only once.
                self.rng = rng_before;
                self.show_state();
                out.truncate(reply_start);
                return self.run_transaction(commands, sender, args, out, fits);
            }
            Abort::Work => discarded(WORK_LIMIT, &place()),
            Abort::Memory => discarded(MEMORY_LIMIT, &place()),
            Abort::EntryBudget => {
                self.entry_budget.has_stopped_unit = true;
                NO_HEADROOM
            }
            Abort::Quota => CmdError::OVER_QUOTA,
            Abort::Changes => TOO_MUCH_TO_GATHER,
        };
        out.replace(reply_start, &error);
        Ok(())
    }

    /// Runs commands until none is left, a pipeline has to end, or a transaction has to be rolled back. Commands that
    /// have not run stay in `commands`.
    pub(super) fn run_commands<'e>(
        &mut self,
        commands: &mut Commands<'e>,
        sender: Sender,
        args: &mut Vec<&'e [u8]>,
        out: &mut ReplyBuf,
    ) -> Result<Option<Abort>, Corrupt> {
        if commands.transaction {
            out.array(commands.len());
        }
        let unit_len = commands.len();

        // A long unit is decoded in batches, whose keys are fetched into the CPU cache together. The estimate of the
        // entry's work has done that for short units. Invariant: no command changes the colocation rules or the hash
        // seed, so the computed places stay valid.
        let mut prefetched = Vec::new().into_iter();
        loop {
            if prefetched.len() == 0 && commands.len() > SHORT_UNIT {
                prefetched = self.prefetch(commands.clone(), args).into_iter();
            }
            let Some(Decoded { db, args, place }) = next_decoded(commands, &mut prefetched, args)? else { break };

            // The sender is set only while its own command runs: the blocking calls that are served afterwards belong
            // to other clients.
            let reply_start = out.mark();
            self.entry_budget.begin_command();
            self.effects.set_sender(sender);
            let answered = self.answer(db, args, place, out, Blocking::Never);
            self.effects.set_sender(None);
            let abort = answered?.and_then(|error| Abort::of(&error, args, self.level));

            // A transaction that can be rolled back stops at the first limit.
            if self.account.is_atomic {
                if abort.is_some() {
                    return Ok(abort);
                }
                let lacks_work_for_rest = commands.len() > 0 && self.work_left() == 0;
                if lacks_work_for_rest {
                    return Ok(Some(Abort::Work));
                }
                continue;
            }
            // A transaction without a rollback runs to its end, such as the part of one across shards. No blocking call
            // may run in between.
            if commands.transaction {
                continue;
            }

            // This is a pipeline. A command that exceeds the budget has changed nothing, so only its error has to be
            // taken back.
            let is_first = commands.len() + 1 == unit_len;
            if abort == Some(Abort::EntryBudget) && self.may_fit_later_entry(is_first) {
                self.entry_budget.note_deferral();
                out.truncate(reply_start);
                return Ok(abort);
            }

            // The first command keeps its error. The others are deferred, so that the executor can send the whole unit
            // again.
            if abort == Some(Abort::EntryBudget) && is_first {
                self.entry_budget.has_stopped_unit = true;
                break;
            }

            // As in Redis, a waiting client gets a pushed element before the pipeline's next command can take it.
            self.serve_ready()?;

            let has_run_scripts = self.unit_work() > 0;
            if has_run_scripts && self.level >= level::MEASURED_WORK {
                // The work so far does not count against the limit of the next script.
                self.account.earlier_work = self.unit_work();
                if self.have_scripts_used_up_a_limit() {
                    break;
                }
            }
        }
        Ok(None)
    }

    /// Whether a command of a pipeline that has exceeded the budget should be deferred, and not fail. A retry helps
    /// only if earlier commands, of this unit or of others, have used the budget.
    fn may_fit_later_entry(&self, is_first_of_unit: bool) -> bool {
        let budget = &self.entry_budget;
        budget.on_excess == OnExcess::Defer && (budget.is_shared() || !is_first_of_unit)
    }

    /// Whether the scripts of a pipeline together have used as much work or memory as a single script may.
    #[inline]
    fn have_scripts_used_up_a_limit(&self) -> bool {
        let most_bytes = self.settings.limit(Setting::WriteMemoryLimit).min(LARGEST) as u64;
        self.unit_work() >= self.script_work_limit() || self.account.bytes >= most_bytes
    }
}
