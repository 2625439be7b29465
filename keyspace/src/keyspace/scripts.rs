//! Scripts in the log's entries.
//!
//! A script is part of its unit, like a command: what it changes becomes visible at once, and waiting calls run after it. If it
//! exceeds a limit, everything that it changed is rolled back, on all members alike. As in Redis, an error that the script
//! raises rolls back nothing.

use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::reply::{self, ReplyBuf};
use crate::effects::ScriptCalls;
use crate::scripts::{End, Invocation, Runner};
use crate::spec::{Command, Handler, Script};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::programs;
use crate::state::scripts::Kept;
use crate::state::view::View;

/// Work after which a script is stopped, to show readers the state before it, and then run again. About a millisecond.
const LONG: u64 = 1000;
/// The same for the scripts of an entry together, none of which runs again. It exceeds a typical batch of short scripts,
/// because every write after the view copies the path to its key.
const LONG_TOGETHER: u64 = 15 * LONG;

impl KeyspaceState {
    /// Adds a script to the cache, if it compiles.
    pub(super) fn keep_script(&mut self, source: &[u8]) {
        if let Ok(program) = programs::program(source) {
            // Scripts of this kind make room for each other.
            let _ = self.cache_script(program.sha1(), program.source(), Kept::ForNow);
        }
    }

    /// Runs a script and writes its reply.
    pub(super) fn run_script(
        &mut self,
        script: Script,
        db: u16,
        args: &mut Args<'_>,
        out: &mut ReplyBuf,
    ) -> Result<(), CmdError> {
        let invocation = Invocation::new(&self.view, script, args)?;
        if let Some(program) = invocation.program() {
            self.cache_script(program.sha1(), program.source(), Kept::ForNow)?;
        }
        // Invariant: no two scripts get the same time, even after a restart, because some use it as an id.
        self.view.script_us = (self.view.now_ms.saturating_mul(1000)).max(self.view.script_us + 1);
        let seed = self.rng.next_u64();
        // The scripts of a transaction or a pipeline share the limit: nothing else can run before the last one ends.
        let limit = self.view.script_work_limit().saturating_sub(self.unit_script_work);
        if self.script_work > LONG_TOGETHER {
            self.show_state();
        }
        let (rng, mut reply) = (self.rng.clone(), Vec::new());
        let budget = if self.show.is_some() { limit.min(LONG) } else { limit };
        let (mut ended, mut calls) = self.attempt_script(&invocation, db, seed, budget, out, &mut reply);
        if ended == Err(End::Budget) && budget < limit {
            // Invariant: the state is that after a single run, whether anybody wants to see an earlier one or not.
            self.rng = rng;
            self.show_state();
            (ended, calls) = self.attempt_script(&invocation, db, seed, limit, out, &mut reply);
        }
        self.effects.script(calls);
        // A script that runs out of memory may have used nearly all of its budget, too.
        let work = ended.unwrap_or(limit);
        self.unit_script_work = self.unit_script_work.saturating_add(work);
        self.script_work = self.script_work.saturating_add(work);
        ended?;
        out.bound(2 * reply::LARGEST);
        out.raw(&reply);
        Ok(())
    }

    /// Runs a script, and undoes its changes if it exceeds a limit. Returns its work.
    fn attempt_script(
        &mut self,
        invocation: &Invocation<'_>,
        db: u16,
        seed: u64,
        budget: u64,
        out: &ReplyBuf,
        reply: &mut Vec<u8>,
    ) -> (Result<u64, End>, ScriptCalls) {
        let calls = self.effects.begin_script(!out.is_muted());
        self.begin_script();
        let mut writing = Writing { state: self, calls };
        let ended = invocation.run(&mut writing, db, seed, budget, out.proto(), reply);
        let calls = writing.calls;
        self.end_script(ended.is_ok());
        (ended, calls)
    }

    fn show_state(&mut self) {
        if let Some(show) = self.show.take() {
            show(self.view.clone());
        }
    }
}

struct Writing<'s> {
    state: &'s mut KeyspaceState,
    calls: ScriptCalls,
}

impl Runner for Writing<'_> {
    fn view(&self) -> &View {
        &self.state.view
    }

    fn now_us(&self) -> u64 {
        self.state.script_us
    }

    fn calls(&mut self) -> &mut ScriptCalls {
        &mut self.calls
    }

    fn run(
        &mut self,
        db: u16,
        command: &'static Command<Handler>,
        mut args: Args<'_>,
        out: &mut ReplyBuf,
    ) -> Result<(), End> {
        let done = self.state.run_handler(db, command, &mut args, out, false);
        match self.state.with_overflow(done, out, false) {
            Ok(()) => Ok(()),
            Err(error) if error == CmdError::TOO_MUCH_MEMORY => Err(End::Memory),
            Err(error) => {
                out.clear();
                out.fail(&error);
                Ok(())
            }
        }
    }
}
