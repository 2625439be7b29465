//! Bounds the replies of the reads in an entry, such as that of LRANGE in a transaction. SORT without STORE is such a
//! read, too.
//!
//! A transaction may delete what it has read, so a read must not fail for lack of memory while the writes commit. From
//! [`level::CHARGED_READS`] on, a read therefore pays for its reply as a pop does: to `write-memory-limit`, and to the
//! entry's budget. An excess rolls a transaction back, and defers the rest of a pipeline. All replicas must decide that
//! alike, so each runs the read. Those that need no reply only count its bytes.
//!
//! Invariant: the reply of a read in an entry depends only on the entry and the state (`ReadCx::is_local`).
//!
//! Below that level, only the members that need the reply run a read, within a budget of their own. So does a blocking
//! read at any level: it is a unit by itself, and changes nothing.

use crate::base::error::CmdError;
use crate::base::level;
use crate::base::reply::{self, ReplyBuf};
use crate::base::settings::Setting;
use crate::state::keyspace_state::KeyspaceState;

/// Room for everything around the longest value.
const FRAMING_BYTES: usize = 1024;

/// Whether a command may wait if it finds nothing, as BLPOP or XREAD BLOCK can.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Blocking {
    /// The command is a blocking call. It leaves the keys that it waits for in [`KeyspaceState::wait`]. Waiting calls
    /// are replicated state, so even a read runs on every replica.
    Allowed,
    /// The command replies at once.
    Never,
}

/// The limit that the reply of a read reaches first.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Limit {
    /// What the unit has left of `write-memory-limit`.
    Unit,
    /// The entry's budget.
    Entry,
    /// The member's own budget for reads.
    Member,
    /// The bound that the buffer had before. The caller handles its overflow.
    Buffer,
}

/// The reply of a read, while it is written.
pub(crate) struct ReadReply {
    /// The size of the buffer before the reply.
    start: usize,
    /// The buffer's bound before the reply.
    outer_bound: usize,
    limit: Limit,
}

impl KeyspaceState {
    /// Whether every replica runs a read, and charges its reply. A script pays for its own reply instead, and a link
    /// has none.
    #[inline]
    pub(crate) fn charges_read(&self, blocking: Blocking) -> bool {
        self.level >= level::CHARGED_READS && blocking == Blocking::Never && !self.account.in_script && !self.in_link
    }

    /// Bounds a buffer for the reply of a read. [`KeyspaceState::end_read_reply`] must follow. Returns `None` in a
    /// script, which pays for the replies to its calls itself.
    #[inline]
    pub(crate) fn begin_read_reply(&self, out: &mut ReplyBuf, blocking: Blocking) -> Option<ReadReply> {
        if self.account.in_script {
            out.bound(out.present_bound().min(self.longest_call_reply));
            return None;
        }
        let start = out.written();
        let outer_bound = out.present_bound();

        let (limit, bound) = if self.charges_read(blocking) {
            // The bound counts from `start`, because a replica that only counts lacks the unit's earlier replies.
            let of_unit = self.memory_left.saturating_add(FRAMING_BYTES as u64).min(reply::LARGEST as u64);
            let of_entry = self.entry_budget.longest_reply();
            out.begin_count();
            (if of_entry < of_unit { Limit::Entry } else { Limit::Unit }, start + of_unit.min(of_entry) as usize)
        } else {
            let of_member = self.entry_budget.reads.bound(start);
            if of_member < outer_bound { (Limit::Member, of_member) } else { (Limit::Buffer, outer_bound) }
        };

        out.bound(bound);
        Some(ReadReply { start, outer_bound, limit })
    }

    /// Restores the buffer's bound, and charges the reply. Fails if it has not fit.
    #[inline]
    pub(crate) fn end_read_reply(&mut self, reply: Option<ReadReply>, out: &mut ReplyBuf) -> Result<(), CmdError> {
        let Some(ReadReply { start, outer_bound, limit }) = reply else { return Ok(()) };
        let length = out.written().saturating_sub(start);
        let has_overflowed = limit != Limit::Buffer && out.take_overflow().is_some();
        out.end_count();
        out.bound(outer_bound);

        match limit {
            Limit::Unit | Limit::Entry if has_overflowed => {
                // `KeyspaceState::answer` then names the budget in the error.
                self.entry_budget.has_refused |= limit == Limit::Entry;
                return Err(CmdError::TOO_MUCH_MEMORY);
            }
            Limit::Unit | Limit::Entry => {
                self.memory_left = self.memory_left.saturating_sub(length as u64);
                let fits = self.entry_budget.take_for_reply(length);
                debug_assert!(fits, "invariant: the bound keeps a reply within the budget");
            }
            Limit::Member if has_overflowed => return Err(CmdError::NO_MEMORY_FOR_REPLY),
            Limit::Member | Limit::Buffer => self.entry_budget.reads.take_for_reply(length),
        }
        Ok(())
    }

    /// The bound of a buffer for the reply of a write or a script. An overflow would replace the reply after the
    /// change. So from [`level::CHARGED_READS`] on, the only limits are those that are checked before. A call within a
    /// script is the exception: its overflow undoes the whole script, and nothing else bounds the reply of its SORT.
    #[inline]
    pub(crate) fn bound_of_write(&self) -> usize {
        if self.level < level::CHARGED_READS {
            2 * reply::LARGEST
        } else if self.account.in_script {
            self.longest_reply_of_unit().min(self.longest_call_reply)
        } else {
            usize::MAX
        }
    }

    /// The longest reply that `write-memory-limit` allows.
    pub(crate) fn longest_reply_of_unit(&self) -> usize {
        self.settings.limit(Setting::WriteMemoryLimit).saturating_add(FRAMING_BYTES).min(reply::LARGEST)
    }
}
