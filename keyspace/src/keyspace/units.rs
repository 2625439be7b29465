//! Units of commands: pipelines and transactions, and what happens when their scripts reach a limit.
//!
//! From [`level::MEASURED_WORK`] on, each script of a pipeline has the whole limit. So that one client cannot stall the group
//! with many, a pipeline ends once its scripts have used up one limit together, and the session sends the rest again. A
//! transaction cannot end early: one that exceeds a limit is rolled back. Below that level, the commands of a unit share the
//! limits, and those that exceed them fail one by one.

use crate::base::deferred;
use crate::base::entry_budget::{NO_HEADROOM, OnExcess};
use crate::base::error::{CmdError, Corrupt};
use crate::base::level;
use crate::base::reply::{LARGEST, ReplyBuf};
use crate::base::settings::Setting;
use crate::commands;
use crate::cx::Moment;
use crate::entry::Commands;
use crate::keyspace::scripts::NEEDS_VIEW;
use crate::scripts::End;
use crate::spec::Handler;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::scripts::account::NO_WORK_LEFT;
use crate::state::scripts::cache::ScriptUse;
use crate::steps::TOO_MUCH_TO_GATHER;
use crate::work::{Decoded, SHORT_UNIT, next_decoded};

/// The member and the client that have sent a unit, if the log names them.
pub(super) type Sender = Option<(u128, u64)>;

/// Why a transaction is rolled back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Abort {
    Work,
    Memory,
    /// It exceeds the entry's budget. In a pipeline, only the last command was undone, and is deferred.
    EntryBudget,
    /// It exceeds the ceiling.
    Quota,
    /// It takes long, so readers get the state before it, and it runs again.
    Long,
    /// Its changes to the keys of other shards are too large.
    Changes,
}

impl Abort {
    /// What the error of a command means for its transaction.
    fn of(error: &CmdError, args: &[&[u8]]) -> Option<Self> {
        // Reads run only on members that need their replies, so they must not decide anything.
        let is_read =
            || commands::lookup_full(args).is_ok_and(|(command, _)| matches!(command.handler, Handler::Read(_)));
        match error {
            error if *error == NEEDS_VIEW => Some(Self::Long),
            error if *error == NO_WORK_LEFT || *error == End::Budget.into() => Some(Self::Work),
            error if *error == CmdError::OVER_QUOTA => Some(Self::Quota),
            error if *error == End::Memory.into() => Some(Self::Memory),
            error if *error == CmdError::TOO_MUCH_MEMORY && !is_read() => Some(Self::Memory),
            error if *error == NO_HEADROOM && !is_read() => Some(Self::EntryBudget),
            _ => None,
        }
    }
}

impl KeyspaceState {
    /// Runs a pipeline or a transaction.
    pub(super) fn run_unit<'e>(
        &mut self,
        mut commands: Commands<'e>,
        sender: Sender,
        args: &mut Vec<&'e [u8]>,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        out.set_proto(commands.proto);
        let mut stale = false;
        while let Some((db, key, revision)) = commands.next_watch()? {
            stale |= self.has_changed(&Moment::new(self.now_ms, 0), db, key, revision);
        }
        if stale && commands.transaction {
            out.null_array();
            return Ok(());
        }
        if commands.transaction && self.level >= level::MEASURED_WORK {
            let start = self.effects.recorder.begin_atomic();
            self.run_transaction(&commands, sender, args, out, &mut |_| true)?;
            self.effects.recorder.end_atomic(start);
        } else {
            let is_last_undone = self.run_commands(&mut commands, sender, args, out)? == Some(Abort::EntryBudget);
            deferred::put(commands.len() + usize::from(is_last_undone), out);
        }
        self.serve_ready()
    }

    /// Runs all commands of a transaction, or none. `fits` says whether other shards can get its changes.
    pub(super) fn run_transaction<'e>(
        &mut self,
        commands: &Commands<'e>,
        sender: Sender,
        args: &mut Vec<&'e [u8]>,
        out: &mut ReplyBuf,
        fits: &mut dyn FnMut(&Self) -> bool,
    ) -> Result<(), Corrupt> {
        let (mark, rng, script_us, scripts) = (out.mark(), self.rng.clone(), self.script_us, self.scripts.clone());
        self.account.is_atomic = true;
        self.keep_changes();
        let mut rest = commands.clone();
        let abort = self.run_commands(&mut rest, sender, args, out)?;
        let abort = abort.or(self.has_outgrown(0, 0).then_some(Abort::Quota));
        let abort = abort.or_else(|| (!fits(self)).then_some(Abort::Changes));
        self.stop_keeping(abort.is_none());
        let Some(abort) = abort else { return Ok(()) };
        self.script_use = ScriptUse::of(&scripts)?;
        (self.view.script_us, self.view.scripts) = (script_us, scripts);
        self.open_account();
        let limit = match abort {
            Abort::Work => "the work limit (script-work-limit)",
            Abort::Memory => "the memory limit of a script or of a transaction (write-memory-limit)",
            Abort::Long => {
                // Invariant: the state is that after a single run, whether anybody wants to see an earlier one or not.
                self.rng = rng;
                self.show_state();
                out.truncate(mark);
                return self.run_transaction(commands, sender, args, out, fits);
            }
            Abort::EntryBudget => {
                out.replace(mark, &NO_HEADROOM);
                return Ok(());
            }
            Abort::Changes | Abort::Quota => {
                out.replace(mark, &if abort == Abort::Quota { CmdError::OVER_QUOTA } else { TOO_MUCH_TO_GATHER });
                return Ok(());
            }
        };
        let nth = commands.len() - rest.len();
        let error = format!(
            "EXECABORT Transaction discarded because it exceeds {limit} at command {nth}. Nothing was changed: split the \
             transaction or raise the limit"
        );
        out.replace(mark, &CmdError::new(error));
        Ok(())
    }

    /// Runs commands until a pipeline has to end, or a transaction has to be rolled back.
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
        // Invariant: no command changes the colocation rules or the seed, so the places stay valid.
        let mut batch = Vec::new().into_iter();
        loop {
            if batch.len() == 0 && commands.len() > SHORT_UNIT {
                batch = self.prefetch(commands.clone(), args).into_iter();
            }
            let Some(Decoded { db, args, place }) = next_decoded(commands, &mut batch, args)? else { break };

            let mark = out.mark();
            self.entry_budget.begin_command();
            // Waiting calls that this command serves are not its client's.
            self.effects.set_sender(sender);
            let failed = self.answer(db, args, place, out, false);
            self.effects.set_sender(None);
            let failed = failed?;
            if self.account.is_atomic {
                let is_used_up = commands.len() > 0 && self.work_left() == 0;
                let abort = failed.and_then(|error| Abort::of(&error, args)).or(is_used_up.then_some(Abort::Work));
                if abort.is_some() {
                    return Ok(abort);
                }
            } else if !commands.transaction {
                let is_first = commands.len() + 1 == unit_len;
                let may_fit_later =
                    || self.entry_budget.on_excess == OnExcess::Defer && (self.entry_budget.is_shared() || !is_first);
                if failed.is_some_and(|error| Abort::of(&error, args) == Some(Abort::EntryBudget)) && may_fit_later() {
                    out.truncate(mark);
                    return Ok(Some(Abort::EntryBudget));
                }

                self.serve_ready()?;
                if self.unit_work() > 0 && self.level >= level::MEASURED_WORK {
                    self.account.earlier_work = self.unit_work();
                    let most_bytes = self.settings.limit(Setting::WriteMemoryLimit).min(LARGEST) as u64;
                    if self.unit_work() >= self.script_work_limit() || self.account.bytes >= most_bytes {
                        break;
                    }
                }
            }
        }
        Ok(None)
    }
}
