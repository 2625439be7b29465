//! Limits the memory that a unit of commands may create. The limit is the same on every member, and is checked first.
//!
//! A few bytes in the log can stand for gigabytes in memory (`BITOP`, `RESTORE`, `SETRANGE`). An entry that exceeds a
//! member's memory would crash that member, and again at each restart. So each unit has a memory budget. A command that
//! needs more memory than its arguments charges it to this budget. If the budget is exhausted, the command fails and
//! changes nothing. The budget is per unit and not per entry, because an entry contains units of many clients, and no
//! client may make the commands of others fail. The entry's [budget](crate::base::entry_budget) bounds their sum.
//!
//! From [`level::MEASURED_WORK`] on, each script of a pipeline has a budget of its own, and a transaction that exceeds
//! its budget is rolled back.
//!
//! Below [`level::BOUNDED`] members have to apply entries as earlier builds do. They reject only commands that no
//! machine could execute.

use super::read_replies::{Blocking, ReadReply};
use super::{TOO_LARGE_FOR_SITES, WriteCx};
use crate::base::ceiling::Ceiling;
use crate::base::error::CmdError;
use crate::base::level;
use crate::base::meter::Meter;
use crate::base::reply::ReplyBuf;
use crate::base::reply::scratch::Scratch;
use crate::base::settings::Setting;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::sites::shadow::ELEMENT_BYTES;
use crate::types::string::{LONG, PAGE};

/// Budget of a unit in a group with earlier builds, which have no limit. No member could apply more than this.
const UNBOUNDED: u64 = 1 << 40;
/// Reading this many bytes counts as creating one.
const READ_PER_BYTE: usize = 16;
/// A step of work on collections counts as creating this many bytes.
const BYTES_PER_STEP: usize = 8;

impl KeyspaceState {
    /// Resets the budgets at the start of a unit.
    pub(crate) fn open_account(&mut self) {
        self.memory_left = match self.level {
            level::BOUNDED.. => self.settings.limit(Setting::WriteMemoryLimit) as u64,
            _ => UNBOUNDED,
        };
        self.calls_memory_left = self.memory_left;
        self.account = self.account.renewed();
    }
}

impl WriteCx<'_> {
    pub(super) fn is_bounded(&self) -> bool {
        self.state.level >= level::BOUNDED
    }

    /// Charges the bytes that a command is about to create to its unit. Call it before anything has changed.
    ///
    /// # Errors
    /// If the unit would create more than `write-memory-limit`, or the command far more than the quota.
    pub fn reserve(&mut self, bytes: usize) -> Result<(), CmdError> {
        self.reserve_room(bytes as u64)?;
        self.charge_entry(bytes)?;
        self.charge(bytes)
    }

    /// Scripts and transactions stop at this error. `KeyspaceState::answer` names the limit that was exceeded.
    fn charge_entry(&mut self, bytes: usize) -> Result<(), CmdError> {
        // A command that `write-memory-limit` rejects uses nothing.
        let fits = bytes as u64 <= self.state.memory_left && self.state.entry_budget.take(bytes as u64);
        if fits { Ok(()) } else { Err(CmdError::TOO_MUCH_MEMORY) }
    }

    /// Announces bytes that will count towards the quota, whether they take memory or not. Call it before anything has
    /// changed.
    pub(crate) fn reserve_room(&mut self, bytes: u64) -> Result<(), CmdError> {
        if self.state.room.ceiling.is_some_and(|ceiling| bytes > ceiling.largest()) {
            return Err(CmdError::OVER_QUOTA);
        }
        self.state.expect_growth(bytes);
        Ok(())
    }

    /// Like [`WriteCx::reserve`], for bytes that are not stored.
    fn charge(&mut self, bytes: usize) -> Result<(), CmdError> {
        let left = self.state.memory_left.checked_sub(bytes as u64);
        self.state.memory_left = left.ok_or(CmdError::TOO_MUCH_MEMORY)?;
        Ok(())
    }

    /// Like [`WriteCx::reserve`], for a stored value in a reply.
    pub(crate) fn reserve_reply(&mut self, bytes: usize) -> Result<(), CmdError> {
        if !self.is_bounded() {
            return Ok(());
        }
        self.charge(bytes)?;

        // A script pays for the replies to its calls itself (`keyspace/script_memory.rs`).
        let fits = self.state.account.in_script || self.state.entry_budget.take_for_reply(bytes);
        if fits { Ok(()) } else { Err(CmdError::TOO_MUCH_MEMORY) }
    }

    /// Like [`WriteCx::reserve`], for a reply of `count` stored strings with `bytes` bytes in total.
    pub(crate) fn reserve_strings(&mut self, count: usize, bytes: usize) -> Result<(), CmdError> {
        /// The most that a string adds to its stored bytes. For an integer of 8 bytes, this is `$20`, two line ends and
        /// 12 more digits.
        const MOST: usize = 19;
        self.reserve_reply(count.saturating_mul(MOST).saturating_add(bytes))
    }

    /// Begins the reply of a write command that only reads, such as SORT without STORE. Its size is unknown in advance,
    /// so it is bounded like that of a read.
    pub(crate) fn begin_read_reply(&self, out: &mut ReplyBuf) -> Option<ReadReply> {
        self.state.begin_read_reply(out, Blocking::Never)
    }

    /// Ends such a reply, and fails if it has not fit.
    pub(crate) fn end_read_reply(&mut self, reply: Option<ReadReply>, out: &mut ReplyBuf) -> Result<(), CmdError> {
        self.state.end_read_reply(reply, out)
    }

    /// Like [`WriteCx::reserve`], for a result of `created` bytes that is computed from `read` bytes.
    pub(crate) fn reserve_result(&mut self, created: usize, read: usize) -> Result<(), CmdError> {
        self.reserve_room(created as u64)?;
        self.charge_entry(created)?;
        self.charge(created.saturating_add(read / READ_PER_BYTE))
    }

    /// Charges steps of work ([`crate::work`]) that a command is about to spend on stored collections: a few arguments
    /// can name a large one many times. Call it before the work begins. A script pays with its meter instead.
    pub(crate) fn reserve_work(&mut self, steps: u64, meter: &Meter) -> Result<(), CmdError> {
        if meter.is_limited() {
            return Ok(());
        }
        self.charge(usize::try_from(steps).unwrap_or(usize::MAX).saturating_mul(BYTES_PER_STEP))
    }

    /// Charges steps that a command has spent, and could not know in advance. They limit only the later commands of its
    /// unit.
    pub(crate) fn charge_spent_work(&mut self, steps: u64, meter: &Meter) {
        if !meter.is_limited() {
            self.charge_created(steps.saturating_mul(BYTES_PER_STEP as u64));
        }
    }

    /// Charges bytes that a command has created after its change, when it can no longer fail.
    pub(crate) fn charge_created(&mut self, bytes: u64) {
        self.state.memory_left = self.state.memory_left.saturating_sub(bytes);
    }

    /// Whether a command that fails for lack of memory runs again in a later entry, with more of it.
    pub(crate) fn may_defer(&self) -> bool {
        self.state.entry_budget.is_shared()
    }

    /// The working memory of the command.
    pub(crate) fn scratch(&self) -> Scratch {
        Scratch::of_write(self.state.entry_budget.left(), self.group().level)
    }

    /// The bytes that the command may still create.
    pub(crate) fn memory_left(&self) -> usize {
        let largest = self.state.room.ceiling.map_or(u64::MAX, Ceiling::largest);
        usize::try_from(self.state.memory_left.min(largest).min(self.state.entry_budget.left())).unwrap_or(usize::MAX)
    }

    /// Maximum length of a string. A string is never longer than what one unit may create, even if it is sparse,
    /// because it must fit into a reply and into the result of `BITOP`.
    pub(crate) fn longest_string(&self) -> usize {
        let longest = self.settings().limit(Setting::ProtoMaxBulkLen);
        if self.is_bounded() { longest.min(self.settings().limit(Setting::WriteMemoryLimit)) } else { longest }
    }

    /// Returns an error if a string would exceed [`WriteCx::longest_string`].
    pub(crate) fn check_length(&self, length: usize) -> Result<(), CmdError> {
        if length > self.longest_string() { Err(CmdError::TOO_LONG) } else { Ok(()) }
    }

    /// Charges the growth of a string of `length` bytes. `writes` pieces with `bytes` bytes in total are written to it,
    /// and the last one ends at `end`.
    pub(crate) fn reserve_write(
        &mut self,
        length: usize,
        end: usize,
        bytes: usize,
        writes: usize,
    ) -> Result<(), CmdError> {
        if end > ELEMENT_BYTES && self.has_sites() {
            return Err(TOO_LARGE_FOR_SITES);
        }
        self.reserve_room(end.saturating_sub(length) as u64)?;
        let created = match end.max(length) {
            ..=LONG => end.saturating_sub(length),
            // Each write creates the pages that it touches, unless they exist and no copy shares them.
            _ => writes.saturating_mul(PAGE).saturating_add(bytes),
        };
        self.charge_entry(created)?;
        self.charge(created)
    }
}
