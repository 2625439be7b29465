//! Scripts in the log's entries.
//!
//! A script is part of its unit, like a command: what it changes becomes visible at once, and waiting calls run after
//! it. If it exceeds a limit, everything that it changed is rolled back, on all members alike. As in Redis, an error
//! that the script raises rolls back nothing. `script_memory` charges its memory to the entry's budget.

use std::mem::replace;
use std::sync::Arc;

use super::script_memory::ScriptMemory;
use crate::base::args::Args;
use crate::base::entry_budget::NO_HEADROOM;
use crate::base::error::CmdError;
use crate::base::level;
use crate::base::reply::ReplyBuf;
use crate::base::settings::Setting;
use crate::cx::read_replies::Blocking;
use crate::effects::ScriptCalls;
use crate::scripts::{End, Invocation, Runner};
use crate::spec::{Command, Handler, Script, flag};
use crate::state::db::Place;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::scripts::cache::Kept;
use crate::state::scripts::programs;
use crate::state::users::StoredUser;
use crate::state::view::View;

/// Work after which a script is stopped, to show readers the state before it, and then run again. About a millisecond.
const LONG: u64 = 1000;
/// Like [`LONG`], for the scripts of an entry together, none of which runs again. It exceeds a typical batch of short
/// scripts, because every write after the view copies the path to its key.
const LONG_TOGETHER: u64 = 15 * LONG;
/// Like [`LONG`], for loading the code of a unit's scripts. Most of that work is charged, but not done: the code is
/// cached.
const LONG_LOADS: u64 = 100 * LONG;

/// Makes a transaction start again, after readers have got the state before it. No client sees it.
pub(super) const NEEDS_VIEW: CmdError = CmdError::fixed("ERR the transaction takes long");

/// One run of a script.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    db: u16,
    /// The place of a key that the caller has already hashed.
    known: Option<Place<'a>>,
    seed: u64,
    /// The work that this run may do, and the script's whole limit. A run with a smaller budget is a trial.
    budget: u64,
    limit: u64,
}

impl KeyspaceState {
    /// Adds a script to the cache, if it compiles.
    pub(super) fn keep_script(&mut self, source: &[u8]) {
        if let Ok(program) = programs::program(source) {
            // Scripts of this kind make room for each other.
            let _ = self.cache_script(program.sha1(), program.source(), Kept::ForNow);
        }
    }

    /// Runs a script and writes its reply. `known`: the place of its first key, if a prefetch has computed it.
    pub(super) fn run_script(
        &mut self,
        script: Script,
        db: u16,
        args: &mut Args<'_>,
        known: Option<Place<'_>>,
        out: &mut ReplyBuf,
    ) -> Result<(), CmdError> {
        if self.entry_budget.defers_scripts() {
            return Err(NO_HEADROOM);
        }

        // Loading the code counts towards the unit's work, but not towards the script's.
        let limit = self.work_left().min(self.work_of_one_script());
        let invocation = Invocation::new(&self.view, script, args, &mut self.account.loads)?;
        if let Some(program) = invocation.program_to_cache().filter(|_| !self.stages_scripts()) {
            self.cache_script(program.sha1(), program.source(), Kept::ForNow)?;
        }
        // Invariant: no two scripts get the same time, even after a restart, because some use it as an id.
        self.view.script_us = (self.view.now_ms.saturating_mul(1000)).max(self.view.script_us + 1);
        let seed = self.rng.next_u64();
        if self.script_work > LONG_TOGETHER || self.account.loads.work > LONG_LOADS {
            self.show_before_script()?;
        }
        let has_own_memory = self.level >= level::MEASURED_WORK && !self.account.is_atomic;
        let of_unit = self.memory_left;
        let own = (self.settings.limit(Setting::WriteMemoryLimit) as u64).saturating_mul(self.account.margin());
        if has_own_memory {
            self.memory_left = own;
        }
        let (rng, mut reply) = (self.rng.clone(), Vec::new());
        let budget = if self.show.is_some() { limit.min(LONG) } else { limit };
        let attempt = Attempt { db, known, seed, budget, limit };
        let (mut ended, mut calls) = self.attempt_script(&invocation, attempt, out, &mut reply);
        if ended == Err(End::Budget) && budget < limit {
            // Invariant: the state is that after a single run, whether anybody wants to see an earlier one or not.
            self.rng = rng;
            self.show_before_script()?;
            (ended, calls) = self.attempt_script(&invocation, Attempt { budget: limit, ..attempt }, out, &mut reply);
        }
        let may_be_undone = self.rollback.is_some() || self.guard || self.in_link;
        self.effects.script(calls, !may_be_undone);
        if has_own_memory {
            self.account.bytes += own - replace(&mut self.memory_left, of_unit) + reply.len() as u64;
        }
        // A script that runs out of memory may have used nearly all of its budget, too.
        let work = ended.unwrap_or(limit);
        self.account.work = self.account.work.saturating_add(work);
        self.script_work = self.script_work.saturating_add(work);
        ended?;
        out.bound(self.bound_of_write());
        out.raw(&reply);
        Ok(())
    }

    /// Runs a script with a part of its limit or with all of it. Returns its work. If it exceeds that, undoes its
    /// changes, unless its transaction is going to do so.
    fn attempt_script(
        &mut self,
        invocation: &Invocation<'_>,
        attempt: Attempt<'_>,
        out: &ReplyBuf,
        reply: &mut Vec<u8>,
    ) -> (Result<u64, End>, ScriptCalls) {
        let Attempt { db, known, seed, budget, limit } = attempt;
        let calls = self.effects.begin_script(!out.is_muted() && !self.account.is_muted);
        let is_alone = !self.account.is_atomic;
        if is_alone {
            self.keep_changes();
        }
        self.account.in_script = true;
        let memory = ScriptMemory::begin(self);
        let mut writing = Writing { state: self, calls, known, is_trial: budget < limit, memory };
        let mut ended = invocation.run(&mut writing, db, seed, budget, out.proto(), reply);
        if let Some(memory) = &writing.memory {
            memory.end(writing.state);
            ended = ended.and_then(|work| memory.keep_undo_log(writing.state).map(|()| work));
        }
        let calls = writing.calls;
        self.account.in_script = false;

        if ended.is_ok() && !self.entry_budget.take_for_reply(reply.len()) {
            ended = Err(End::Memory);
        }
        if is_alone {
            if ended.is_ok() && self.has_outgrown(0, 0) {
                ended = Err(End::Quota);
            }
            self.stop_keeping(ended.is_ok());
        }
        (ended, calls)
    }

    /// Like [`KeyspaceState::show_state`]. Readers must see no part of a transaction, so that has to be undone first.
    fn show_before_script(&mut self) -> Result<(), CmdError> {
        if self.account.is_atomic && self.show.is_some() {
            return Err(NEEDS_VIEW);
        }
        self.show_state();
        Ok(())
    }

    /// Shows readers the present state, unless they see an earlier one.
    pub(super) fn show_state(&mut self) {
        if let Some(show) = self.show.take() {
            show(self.view.clone());
        }
    }
}

struct Writing<'s> {
    state: &'s mut KeyspaceState,
    calls: ScriptCalls,
    /// The place of a key that the script is likely to use.
    known: Option<Place<'s>>,
    is_trial: bool,
    memory: Option<ScriptMemory>,
}

impl Writing<'_> {
    /// Why a call ends its script if its reply is too long.
    #[cold]
    fn end_of_overflow(&self) -> End {
        let is_budget_tighter = self.state.longest_call_reply < self.state.longest_reply_of_unit();
        if is_budget_tighter { End::EntryBudget } else { End::Memory }
    }

    /// Why a call ends its script if it has failed for lack of memory.
    #[cold]
    fn end_of_lack(&self) -> End {
        let is_budget_tighter = self.state.entry_budget.may_have_failed(self.state.memory_left);
        if self.memory.is_some() && is_budget_tighter { End::EntryBudget } else { End::Memory }
    }
}

impl Runner for Writing<'_> {
    fn view(&self) -> &View {
        &self.state.view
    }

    fn user(&self) -> Option<Arc<StoredUser>> {
        self.state.account.user.clone()
    }

    fn now_us(&self) -> u64 {
        self.state.script_us
    }

    fn calls(&mut self) -> &mut ScriptCalls {
        &mut self.calls
    }

    fn is_trial(&self) -> bool {
        self.is_trial
    }

    /// The source of a link has run the script already.
    fn disables(&self, command: &[u8]) -> bool {
        !self.state.in_link && self.view().settings().disables(command)
    }

    fn has_no_memory(&self) -> bool {
        self.state.account.has_no_memory
    }

    fn gathers(&self) -> bool {
        self.state.account.gathers
    }

    fn hold(&mut self, bytes: usize) -> Result<(), End> {
        self.memory.as_mut().map_or(Ok(()), |memory| memory.hold(self.state, bytes))
    }

    #[inline]
    fn prepare(&mut self, db: u16, command: &Command<Handler>, args: &[&[u8]]) -> Result<(), End> {
        if self.state.rounds.is_some() {
            self.state.prepare_command(db, command, args);
        }
        Ok(())
    }

    fn run(
        &mut self,
        db: u16,
        command: &'static Command<Handler>,
        mut args: Args<'_>,
        out: &mut ReplyBuf,
    ) -> Result<(), End> {
        // Handlers do not charge their arguments, because a client's request is admitted with them. Those of a script
        // were not.
        if command.meta.flags & flag::DENYOOM != 0 {
            let argument_bytes: usize = args.all().iter().map(|argument| argument.len()).sum();
            if !self.state.entry_budget.take(argument_bytes as u64) {
                return Err(End::Memory);
            }
        }
        if let Some(memory) = &mut self.memory {
            memory.begin_call(self.state, db, command, args.all(), out)?;
        }

        // The interpreter has its own copy of the key.
        let known = self.known.zip(args.peek()).filter(|(known, key)| known.key == *key);
        let known = known.map(|(known, key)| Place { key, ..known });
        let done = self.state.run_handler(db, command, &mut args, known, out, Blocking::Never);

        if self.memory.is_some() {
            // `begin_call` may have restricted the meter. If the script lacks the work too, the caller reports that.
            out.meter().check().map_err(|_| End::EntryBudget)?;
            // Errors and the replies of server commands use this buffer, too.
            out.bound(usize::MAX);
        }

        // An error would end the script without undoing its writes, and its client would not get what these have
        // removed.
        let undoes_overflow = self.state.level >= level::CHARGED_READS && !self.state.in_link;
        if undoes_overflow && out.take_overflow().is_some() {
            return Err(self.end_of_overflow());
        }

        match self.state.with_overflow(done, out, Blocking::Never) {
            Ok(()) => {}
            Err(error) if error == CmdError::TOO_MUCH_MEMORY => return Err(self.end_of_lack()),
            Err(error) if error == CmdError::OVER_QUOTA => return Err(End::Quota),
            Err(error) => {
                out.clear();
                out.fail(&error);
            }
        }

        self.memory.as_mut().map_or(Ok(()), |memory| memory.end_call(self.state, db, command, out))
    }
}
