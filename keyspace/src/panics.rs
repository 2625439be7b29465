//! Handles commands that panic. Such a bug must cause an error reply, and must not stop the group.
//!
//! A read that panics has changed nothing, so its client gets an error and the member continues. A write that panics
//! may leave half of its changes, and guarding every write would be costly. So the member drops its state, restarts,
//! and applies the entry with [`KeyspaceState::guarded`], which restores the state before a unit that panics. Every
//! member does the same, so all reach the same state.
//!
//! Invariant: a [`LocalFailure`] is never caught here. Members without that failure get the command's real result.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use quorate_lua::LocalFailure;

use crate::base::args::Args;
use crate::base::error::{CmdError, Corrupt};
use crate::base::reply::ReplyBuf;
use crate::cx::ReadCx;
use crate::entry::Bug;
use crate::flash::misses::Abandoned;
use crate::spec::ReadFn;
use crate::state::keyspace_state::KeyspaceState;

/// Runs `work`. Returns `None` if it panics because of a bug.
fn catch_bug<T>(work: impl FnOnce() -> T) -> Option<T> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Err(panic) if panic.is::<LocalFailure>() || panic.is::<Abandoned>() => resume_unwind(panic),
        done => done.ok(),
    }
}

/// Runs a read command.
pub(crate) fn read(run: ReadFn, cx: &ReadCx<'_>, args: &mut Args<'_>, out: &mut ReplyBuf) -> Result<(), CmdError> {
    // The keyspace cannot have changed, and the caller discards what was written to `out`.
    catch_bug(|| run(cx, args, out)).unwrap_or(Err(CmdError::PANICKED))
}

/// Fails on purpose, for tests of the recovery.
pub(crate) fn trigger(bug: Bug) -> ! {
    fn overflow_stack(depth: u64) -> u64 {
        let frame = std::hint::black_box([depth; 64]);
        if frame[0] == u64::MAX { 0 } else { overflow_stack(depth + 1) ^ std::hint::black_box(frame)[1] }
    }
    loop {
        match bug {
            Bug::Panic => panic!("a client asked for this (DEBUG PANIC-APPLY)"),
            Bug::Crash => _ = std::hint::black_box(overflow_stack(0)),
            Bug::Hang => std::thread::park(),
        }
    }
}

impl KeyspaceState {
    /// Runs a unit, and restores the previous state if it panics. Returns whether it panicked.
    pub(crate) fn guarded(&mut self, run: impl FnOnce(&mut Self) -> Result<(), Corrupt>) -> Result<bool, Corrupt> {
        let (before, rng, expired, heard) = (self.view.clone(), self.rng.clone(), self.expired, self.effects.mark());
        let (guard, expired_elements) = (self.guard, self.expired_elements);
        let (memory_left, calls_memory_left) = (self.memory_left, self.calls_memory_left);
        let entry_budget = self.entry_budget;
        let room = self.room;
        match catch_bug(|| run(self)) {
            Some(done) => done.map(|()| false),
            None => {
                let mut effects = std::mem::take(&mut self.effects);
                effects.truncate(heard);
                *self = Self {
                    rng,
                    expired,
                    expired_elements,
                    effects,
                    guard,
                    account: self.account.renewed(),
                    evicted: self.evicted,
                    stamped: self.stamped,
                    rounds: self.rounds.take(),
                    parcel: self.parcel.take(),
                    memory_left,
                    calls_memory_left,
                    entry_budget,
                    room,
                    ..KeyspaceState::of(&before)
                };
                Ok(true)
            }
        }
    }
}
