//! Charges the memory of a script to the [budget](crate::base::entry_budget) of its entry, from
//! [`level::CHARGED_SCRIPTS`] on. An excess ends the script with [`End::EntryBudget`], which rolls it back.
//!
//! | memory | kind | counted from |
//! |---|---|---|
//! | the interpreter's heap and buffers, and the result while it is built | working | [`quorate_lua::Host::may_hold`] |
//! | the replies to calls | working | the longest one, because calls share a buffer |
//! | the undo log, and the copies of what it keeps | working; in a transaction, lasting | the [`Tally`] and the work of calls |
//! | new data | lasting | arguments, what handlers reserve, and the [`Tally`] |
//! | effects and messages | lasting | the [`Tally`] and arguments, as if every replica had listeners |
//! | records of the change log | lasting | the recorder |
//!
//! *Lasting* memory stays until the entry is applied. *Working* memory is freed when the script ends, so the script
//! then gives it back. Scripts run one after another, so each may have [`FREE_WORKING_BYTES`] without any budget. That
//! keeps small scripts working on a member that has no memory to spare.
//!
//! Invariant: every number depends only on the entry and the state. None depends on the work that the script has left,
//! so a trial that ends here has the same result as a full run.

#[cfg(test)]
mod tests;

use crate::base::level;
use crate::base::reply::ReplyBuf;
use crate::scripts::{CALL_REPLY_COPIES, End};
use crate::sequence::PAGE_WEIGHT;
use crate::spec::{Command, Group, Handler, flag};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::rollback::tally::Tally;
use crate::types::traits::ELEMENT;

/// The working memory that needs no budget.
const FREE_WORKING_BYTES: u64 = 2 << 20;
/// Effects and records are charged once they have reached this size. So a script with a few writes pays for none, like
/// a plain command.
const UNSETTLED_BYTES: u64 = 2 << 10;
/// A record is copied while its buffer grows, and when the entry ends.
const RECORD_COPIES: u64 = 3;
/// A message among the effects, apart from its channel and payload.
const MESSAGE_BYTES: u64 = 128;
/// The [`Tally`] covers the elements of a call with up to this many arguments.
const FEW_ARGUMENTS: usize = 8;
/// Readers get a view of the state before a long script. The first change of a key then copies its leaf of the
/// database's trie, until all leaves are copied.
const LEAF_BYTES: u64 = 1 << 10;
const TRIE_BYTES_PER_KEY: u64 = 24;

/// How a command changes a large collection. The undo log shares the collection, so the command copies what it touches.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Edit {
    /// It touches only the pages at the ends, or its handler reserves the pages itself.
    Covered,
    /// It may touch any page of a list or a stream.
    Pages,
    /// It touches a random leaf of a table for each element.
    Leaves,
}

impl Edit {
    fn of(command: &Command<Handler>) -> Self {
        let has = |flags: u32| command.meta.flags & flags == flags;

        match command.meta.group {
            Group::Hash | Group::Set | Group::SortedSet | Group::Geo => Self::Leaves,
            // The fast commands push and pop.
            Group::List if !has(flag::FAST) => Self::Pages,
            // The fast command that needs memory appends.
            Group::Stream if !has(flag::FAST | flag::DENYOOM) => Self::Pages,
            _ => Self::Covered,
        }
    }

    /// The bytes that the command copies for a nanosecond of its measured work. The change of an element costs 400.
    fn bytes_per_nanosecond(self) -> u64 {
        match self {
            Self::Covered => 0,
            Self::Pages => 2,
            Self::Leaves => 8,
        }
    }

    /// The bytes that the command has copied with this much work.
    fn copied_bytes(self, nanoseconds: u64) -> u64 {
        match self {
            Self::Covered => 0,
            Self::Pages | Self::Leaves => {
                nanoseconds.saturating_mul(self.bytes_per_nanosecond()).max(PAGE_WEIGHT as u64)
            }
        }
    }
}

/// The counters of the state at some moment.
#[derive(Clone, Copy)]
struct Counters {
    tally: Tally,
    recorded_bytes: u64,
    /// The used part of the budget, without the script's working memory.
    lasting_bytes: u64,
}

/// The working memory of a script.
#[derive(Clone, Copy, Default)]
struct Working {
    interpreter_bytes: u64,
    longest_reply: u64,
    /// The undo log with its copies.
    undo_bytes: u64,
}

impl Working {
    fn bytes(self) -> u64 {
        self.interpreter_bytes + CALL_REPLY_COPIES as u64 * self.longest_reply + self.undo_bytes
    }
}

/// The memory of the running script.
pub(super) struct ScriptMemory {
    /// The used part of the entry's budget can grow to this while the script runs.
    most_used_bytes: u64,
    working: Working,
    /// The part of the working memory that the script has taken from the budget.
    borrowed_bytes: u64,
    /// What earlier commands of the script's transaction have changed.
    tally_at_start: Tally,
    /// The script has paid for the changes up to here.
    settled: Counters,
    /// The sum of [`Edit::copied_bytes`].
    touched_bytes: u64,
    /// The most keys that a changed database has had.
    database_keys: u64,
}

fn tally_of(state: &KeyspaceState) -> Tally {
    state.rollback.as_ref().map_or_else(Tally::default, |point| point.tally())
}

fn take(state: &mut KeyspaceState, bytes: u64) -> Result<(), End> {
    if state.entry_budget.take(bytes) { Ok(()) } else { Err(End::EntryBudget) }
}

impl ScriptMemory {
    /// Begins a script, after its rollback point. `None` if its memory is not charged.
    #[inline]
    pub(super) fn begin(state: &KeyspaceState) -> Option<Self> {
        let left = state.entry_budget.left();
        if state.level < level::CHARGED_SCRIPTS || left == u64::MAX {
            return None;
        }

        let tally = tally_of(state);
        let used = state.entry_budget.used;
        let recorded_bytes = state.effects.recorder.recorded_bytes();
        Some(Self {
            most_used_bytes: used + left,
            working: Working::default(),
            borrowed_bytes: 0,
            tally_at_start: tally,
            settled: Counters { tally, recorded_bytes, lasting_bytes: used },
            touched_bytes: 0,
            database_keys: 0,
        })
    }

    /// Charges the interpreter, which is about to hold this many bytes in total.
    pub(super) fn hold(&mut self, state: &mut KeyspaceState, bytes: usize) -> Result<(), End> {
        self.working.interpreter_bytes = bytes as u64;
        self.borrow(state)
    }

    /// Limits what the next call may take before [`ScriptMemory::end_call`] can look at it.
    #[inline]
    pub(super) fn begin_call(
        &mut self,
        state: &mut KeyspaceState,
        db: u16,
        command: &Command<Handler>,
        args: &[&[u8]],
        out: &mut ReplyBuf,
    ) -> Result<(), End> {
        if let Handler::Publish(_) = command.handler {
            let message_bytes: usize = args.iter().map(|arg| arg.len()).sum();
            take(state, MESSAGE_BYTES + message_bytes as u64)?;
        }
        if args.len() > FEW_ARGUMENTS && command.meta.flags & flag::DENYOOM != 0 {
            take(state, (ELEMENT * (args.len() - FEW_ARGUMENTS)) as u64)?;
        }

        let room = self.room(state);
        let longest_reply = self.working.longest_reply + room / CALL_REPLY_COPIES as u64;
        state.longest_call_reply = usize::try_from(longest_reply).unwrap_or(usize::MAX);

        let could_copy_too_much = state.dbs[usize::from(db)].stored_bytes() > room;
        if could_copy_too_much && matches!(command.handler, Handler::Write(_)) {
            restrict_edit(state, db, Edit::of(command), args, room, out);
        }
        Ok(())
    }

    /// Charges a call that has run, and whose complete reply is in `out`.
    #[inline]
    pub(super) fn end_call(
        &mut self,
        state: &mut KeyspaceState,
        db: u16,
        command: &Command<Handler>,
        out: &mut ReplyBuf,
    ) -> Result<(), End> {
        let reply_bytes = out.written() as u64;
        if reply_bytes > self.working.longest_reply {
            self.working.longest_reply = reply_bytes;
            self.borrow(state)?;
        }
        if !matches!(command.handler, Handler::Write(_)) {
            return Ok(());
        }

        let unsettled = tally_of(state) - self.settled.tally;
        let recorded_bytes = state.effects.recorder.recorded_bytes() - self.settled.recorded_bytes;
        if unsettled.large_edits > 0 {
            let copied_bytes = Edit::of(command).copied_bytes(out.meter().spent());
            self.touched_bytes = self.touched_bytes.saturating_add(copied_bytes);
        } else if unsettled.effect_bytes + recorded_bytes < UNSETTLED_BYTES {
            return Ok(());
        }
        self.settle(state, db)
    }

    /// Gives the working memory back.
    #[inline]
    pub(super) fn end(&self, state: &mut KeyspaceState) {
        state.longest_call_reply = usize::MAX;
        state.entry_budget.give_back(self.borrowed_bytes);
    }

    /// Charges the undo log of a complete script again if it belongs to a transaction, because it then stays.
    #[inline]
    pub(super) fn keep_undo_log(&self, state: &mut KeyspaceState) -> Result<(), End> {
        if state.account.is_atomic { take(state, self.working.undo_bytes) } else { Ok(()) }
    }

    /// The bytes by which the working memory may still grow.
    #[inline]
    fn room(&self, state: &KeyspaceState) -> u64 {
        let of_budget = self.most_used_bytes.saturating_sub(state.entry_budget.used);
        of_budget.saturating_add(FREE_WORKING_BYTES.saturating_sub(self.working.bytes()))
    }

    /// Adjusts the script's part of the budget to its working memory.
    #[inline]
    fn borrow(&mut self, state: &mut KeyspaceState) -> Result<(), End> {
        let needed_bytes = self.working.bytes().saturating_sub(FREE_WORKING_BYTES);
        if needed_bytes > self.borrowed_bytes {
            take(state, needed_bytes - self.borrowed_bytes)?;
        } else {
            state.entry_budget.give_back(self.borrowed_bytes - needed_bytes);
        }

        self.borrowed_bytes = needed_bytes;
        Ok(())
    }

    /// Charges the changes since the last time. `db` is the database of the last call.
    fn settle(&mut self, state: &mut KeyspaceState, db: u16) -> Result<(), End> {
        let tally = tally_of(state);
        let recorded_bytes = state.effects.recorder.recorded_bytes();
        let unsettled = tally - self.settled.tally;

        // The calls have paid for a part of the new data: for their arguments, and for what they have reserved.
        let paid_bytes = state.entry_budget.used - self.borrowed_bytes - self.settled.lasting_bytes;
        let data_bytes = unsettled.grown_bytes.saturating_sub(paid_bytes);
        let record_bytes = RECORD_COPIES * (recorded_bytes - self.settled.recorded_bytes);
        take(state, data_bytes + unsettled.effect_bytes + record_bytes)?;

        let lasting_bytes = state.entry_budget.used - self.borrowed_bytes;
        self.settled = Counters { tally, recorded_bytes, lasting_bytes };

        // No node is copied twice, so the size of a trie limits its copies. A script may also edit a large value that
        // an earlier command of its transaction has put into the undo log.
        let own = tally - self.tally_at_start;
        self.database_keys = self.database_keys.max(state.dbs[usize::from(db)].len());
        let of_database = (own.kept_keys * LEAF_BYTES).min(self.database_keys * TRIE_BYTES_PER_KEY);
        let of_values = self.touched_bytes.min(tally.kept_large_bytes);

        self.working.undo_bytes = own.kept_bytes + of_database + of_values;
        self.borrow(state)
    }
}

/// Restricts the meter of a call whose collection is larger than the room. One call can copy all of a collection, for
/// example if it removes a tenth of the members. An exhausted meter stops it before that.
#[cold]
fn restrict_edit(state: &KeyspaceState, db: u16, edit: Edit, args: &[&[u8]], room: u64, out: &mut ReplyBuf) {
    let Some(key) = args.get(1).filter(|_| edit != Edit::Covered) else { return };

    let item = state.dbs[usize::from(db)].get(state.place(key));
    if item.is_some_and(|item| item.stored_bytes() > room) {
        out.meter().restrict(room / edit.bytes_per_nanosecond());
    }
}
