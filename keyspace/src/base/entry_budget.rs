//! Bounds the memory that the clients' commands in one entry may create together.
//!
//! `write-memory-limit` applies to each unit, but an entry has the units of many clients, and a few bytes in each can
//! stand for a large reply or copy. So the leader writes a *budget* into the entry, which follows its free memory. A
//! write that exceeds the budget changes nothing. In a pipeline it is deferred to a later entry; if it does not fit
//! alone, it fails with [`NO_HEADROOM`]. The executor then sends its unit a few more times, because the leader divides
//! the memory among the entries in flight. `keyspace/script_memory.rs` says what a script pays for.
//!
//! Invariant: what decides about writes depends only on the entry and the state. So a read that only some members run
//! must not use this budget. Such reads have a [`ReadBudget`], which influences no write; `cx/read_replies.rs` says
//! which reads these are.

use super::error::CmdError;

/// The error of a command, script or transaction that exceeds the budget.
pub(crate) const NO_HEADROOM: CmdError = CmdError::fixed(
    "OOM the result or the reply of this request exceeds the available memory (memory-limit); nothing was changed. Try again \
     later, ask for less data, or add memory",
);

/// A reply is copied while its buffer grows, and on its way to the client.
const REPLY_COPIES: u64 = 3;
/// Requests were admitted with their copies. So each byte of an entry adds this many to its budget.
const BYTES_PER_REQUEST_BYTE: u64 = 2;
/// A unit's *allowance* is what it may create in any case, so that one client's large result does not make the
/// commands of others fail.
const ALLOWANCE_BYTES: u64 = 64 << 10;
/// The allowance once an entry has overdrawn its budget. Thousands of units must not add up to much, and a connection
/// takes more than this.
const OVERDRAWN_ALLOWANCE_BYTES: u64 = 4 << 10;
/// Several entries are in flight. So commands that can wait do so once the entry has used one of this many parts of its
/// budget.
const SHARED_PARTS: u64 = 8;

/// What happens to a write that exceeds the budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum OnExcess {
    /// It runs, because it has run on a source or on other shards, or because the entry has no budget.
    #[default]
    Run,
    Fail,
    /// Its session sends it again, if other commands have used much of the budget.
    Defer,
}

/// The budget of the running entry, and how much of it is used.
#[derive(Clone, Copy, Default)]
pub(crate) struct EntryBudget {
    /// `None`: nothing is limited.
    bytes: Option<u64>,
    /// The part that commands which can wait share.
    shared_bytes: u64,
    pub(crate) on_excess: OnExcess,
    /// What writes have used: so far, before the running unit, and before the running command.
    pub(crate) used: u64,
    used_before_unit: u64,
    used_before_command: u64,
    /// The running command has asked for more than was left.
    pub(crate) has_refused: bool,
    /// The running unit has failed as a whole, and has changed nothing.
    pub(crate) has_stopped_unit: bool,
    /// A command was deferred, because others had used the budget.
    has_deferred: bool,
    pub(crate) reads: ReadBudget,
}

/// The memory for the replies of those reads of an entry that only some members run.
#[derive(Clone, Copy, Default)]
pub(crate) struct ReadBudget {
    /// `None`: nothing is limited.
    bytes: Option<u64>,
    used: u64,
}

impl ReadBudget {
    /// Counts a reply of this length.
    pub(crate) fn take_for_reply(&mut self, length: usize) {
        self.used = self.used.saturating_add(REPLY_COPIES * length as u64);
    }

    /// The size to which a read may fill a buffer that has `written` bytes.
    pub(crate) fn bound(&self, written: usize) -> usize {
        let Some(bytes) = self.bytes else { return usize::MAX };
        let longest_reply = bytes.saturating_sub(self.used) / REPLY_COPIES;
        let bound = (written as u64).saturating_add(longest_reply).max(allowance(bytes, self.used) / REPLY_COPIES);
        usize::try_from(bound).unwrap_or(usize::MAX)
    }
}

/// The allowance of a unit, if those before it have used this much of a budget.
fn allowance(budget: u64, used: u64) -> u64 {
    if used > budget { OVERDRAWN_ALLOWANCE_BYTES } else { ALLOWANCE_BYTES }
}

impl EntryBudget {
    /// Begins an entry of this length. A budget of 0 is none. Reads may take `room_for_reads` instead, if this member
    /// has that much.
    pub(crate) fn new(budget: u64, entry_bytes: usize, room_for_reads: u64) -> Self {
        let of_requests = BYTES_PER_REQUEST_BYTE * entry_bytes as u64;
        let bytes = (budget > 0).then(|| budget.saturating_add(of_requests));
        let reads = ReadBudget { bytes: bytes.map(|bytes| bytes.max(room_for_reads)), used: 0 };
        Self { bytes, shared_bytes: budget / SHARED_PARTS + of_requests, reads, ..Self::default() }
    }

    /// The whole budget, however much of it is used.
    pub(crate) fn of_entry(&self) -> u64 {
        self.bytes.unwrap_or(u64::MAX)
    }

    /// A budget for reads that is the same on all members: what the writes have left.
    pub(crate) fn replicated_reads(&self) -> ReadBudget {
        ReadBudget { bytes: self.bytes, used: self.used }
    }

    #[inline]
    pub(crate) fn begin_unit(&mut self, on_excess: OnExcess) {
        self.on_excess = if self.bytes.is_some() { on_excess } else { OnExcess::Run };
        self.used_before_unit = self.used;
        self.has_stopped_unit = false;
        self.has_refused = false;
    }

    #[inline]
    pub(crate) fn begin_command(&mut self) {
        self.used_before_command = self.used;
        self.has_refused = false;
    }

    /// Whether the running command would find more room in another entry.
    pub(crate) fn is_shared(&self) -> bool {
        self.on_excess == OnExcess::Defer && self.used_before_command > self.shared_bytes
    }

    /// Records that the running command is deferred.
    pub(crate) fn note_deferral(&mut self) {
        self.has_deferred |= self.is_shared();
    }

    /// Whether a script should be deferred without an attempt. A script learns only by running that it does not fit. If
    /// hundreds of them did so in each entry, their work would grow with the square of their number.
    #[inline]
    pub(crate) fn defers_scripts(&self) -> bool {
        self.has_deferred && self.is_shared()
    }

    /// The bytes that the running write may still create.
    pub(crate) fn left(&self) -> u64 {
        let bytes = self.bytes.unwrap_or(u64::MAX);
        let of_entry = match self.on_excess {
            OnExcess::Run => return u64::MAX,
            OnExcess::Defer if self.is_shared() => 0,
            OnExcess::Defer | OnExcess::Fail => bytes,
        };
        let of_unit = self.used_before_unit.saturating_add(allowance(bytes, self.used_before_unit));
        of_entry.max(of_unit).saturating_sub(self.used)
    }

    /// The longest reply that the running command may still have.
    pub(crate) fn longest_reply(&self) -> u64 {
        self.left() / REPLY_COPIES
    }

    /// Whether the budget may have made the running command fail, if the other limits leave it this many bytes. A
    /// handler can give up after a look at [`EntryBudget::left`], without asking for the bytes.
    pub(crate) fn may_have_failed(&self, other_limit: u64) -> bool {
        self.has_refused || self.left() < other_limit
    }

    /// Gives back what an undone script or transaction has used.
    pub(crate) fn roll_back(&mut self, before: Self) {
        *self = Self { has_refused: self.has_refused, ..before };
    }

    /// Uses bytes for a write. Returns false if they do not fit.
    pub(crate) fn take(&mut self, bytes: u64) -> bool {
        let fits = bytes <= self.left();
        if fits {
            self.used = self.used.saturating_add(bytes);
        }
        self.has_refused |= !fits;
        fits
    }

    /// Returns bytes that the running command has taken and freed again.
    pub(crate) fn give_back(&mut self, bytes: u64) {
        self.used -= bytes;
    }

    /// Like [`EntryBudget::take`], for a reply of this length.
    pub(crate) fn take_for_reply(&mut self, length: usize) -> bool {
        self.take(REPLY_COPIES.saturating_mul(length as u64))
    }
}
