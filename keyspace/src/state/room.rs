//! Keeps what a shard stores below the [`Ceiling`] of the entry.
//!
//! A command, script or transaction that makes the keys larger and ends above the ceiling is rolled back. That copies
//! what a command changes, so a single command gets a rollback point only if its arguments or its reservations may not
//! fit. If it grows more than these show, such as by a change of the encoding, the next command finds no room.
//!
//! Scripts, users, records and waiting calls are checked before they are added. Each of these kinds may always use the
//! ceiling's spare room, so that clients can still wait for elements and delete keys.
//!
//! All shards of a tenant may get the same room at the same moment, so an entry may use only a share of it
//! ([`KeyspaceState::withhold_room`]).
//!
//! Invariant: every number here depends only on the entry and on the contents of the state.

use std::mem::take;

use crate::base::buckets::ALL_BUCKETS;
use crate::base::ceiling::Ceiling;
use crate::base::error::CmdError;
use crate::base::flags::flag;
use crate::state::db::Slots;
use crate::state::garbage::Garbage;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::records::RECORD_HEAD;
use crate::state::view::View;
use crate::types::traits::ELEMENT;

/// A shard may always use this many bytes of the room for each byte of a request.
const STORED_PER_REQUEST_BYTE: u64 = 2;

/// The most that a command stores of its own arguments.
pub(crate) fn bytes_of_arguments(args: &[&[u8]]) -> u64 {
    args.iter().map(|arg| (arg.len() + ELEMENT) as u64).sum()
}

impl View {
    /// The size of all that counts towards a quota: keys, scripts, functions, users, idempotency records, waiting
    /// calls, and the pages that a site holds back. Unlike [`View::footprint`], it is equal on all members.
    pub fn stored_bytes(&self) -> u64 {
        self.key_bytes() + self.record_bytes() + self.other_bytes
    }

    pub(crate) fn key_bytes(&self) -> u64 {
        self.charged().map(Slots::stored_bytes).sum()
    }

    pub(crate) fn record_bytes(&self) -> u64 {
        self.records.stored_bytes() + self.records.len() * RECORD_HEAD as u64
    }
}

impl KeyspaceState {
    fn count_other_bytes(&self) -> u64 {
        self.script_use.bytes() + self.user_bytes + self.waiters.stored_bytes() + self.held.bytes
    }

    /// Updates [`View::stored_bytes`]. Call it at the end of each entry.
    pub(crate) fn note_other_bytes(&mut self) {
        self.view.other_bytes = self.count_other_bytes();
    }

    /// [`View::stored_bytes`] within an entry.
    pub(crate) fn size(&self) -> u64 {
        self.key_bytes() + self.record_bytes() + self.count_other_bytes()
    }

    /// Whether these bytes fit below the ceiling.
    pub(crate) fn has_room(&self, bytes: u64) -> bool {
        bytes == 0 || self.room.ceiling.is_none_or(|ceiling| self.size().saturating_add(bytes) <= ceiling.bytes)
    }

    /// Checks that an addition to a kind other than keys fits below the ceiling, or in the spare room. That kind has
    /// the size `of_kind`.
    pub(crate) fn check_room_beside(&self, of_kind: u64, bytes: u64) -> Result<(), CmdError> {
        let fits = self.room.ceiling.is_none_or(|ceiling| of_kind.saturating_add(bytes) <= ceiling.spare());
        if fits || self.has_room(bytes) { Ok(()) } else { Err(CmdError::OVER_QUOTA) }
    }

    /// Raises the ceiling for the rest of the unit.
    pub(crate) fn raise_ceiling(&mut self, bytes: u64) {
        if let Some(ceiling) = &mut self.room.ceiling {
            ceiling.bytes = ceiling.bytes.saturating_add(bytes);
        }
    }

    /// Begins an entry of this length, or its rest after an adoption. It may add the shard's size, its buckets' part of
    /// the room, and what the requests hold.
    ///
    /// Invariant: over all shards, the first two add up to the tenant's ceiling, and local accounts limit the requests.
    pub(crate) fn withhold_room(&mut self, ceiling: Option<Ceiling>, entry_bytes: usize) {
        self.room.withheld = 0;
        let Some(ceiling) = ceiling.filter(|_| self.layout.is_sharded()) else { return };
        let (size, buckets) = (self.size(), u64::from(self.layout.buckets.count_ones()));
        let room = ceiling.bytes.saturating_sub(size);
        let of_others = room - room / u64::from(ALL_BUCKETS.count_ones()) * buckets;
        self.room.withheld = of_others.saturating_sub(size + STORED_PER_REQUEST_BYTE * entry_bytes as u64);
    }

    /// Makes room for the part of a lock, which came with an earlier entry. The `reserved` bytes fit whatever the
    /// ceiling is now.
    pub(crate) fn make_room_for_part(&mut self, part_bytes: usize, reserved: u64) {
        let released = self.room.withheld.min(STORED_PER_REQUEST_BYTE * part_bytes as u64 + reserved);
        self.room.withheld -= released;
        self.raise_ceiling(released);
        if let Some(ceiling) = self.room.ceiling.filter(|_| reserved > 0) {
            self.raise_ceiling((self.size() + reserved).saturating_sub(ceiling.bytes));
        }
    }

    /// Prepares for the running command to store these bytes. Call it before the command changes anything.
    #[inline]
    pub(crate) fn expect_growth(&mut self, bytes: u64) {
        let Some(ceiling) = self.room.ceiling else { return };
        match self.room.sure.checked_sub(bytes) {
            Some(rest) => self.room.sure = rest,
            None => self.measure_room(ceiling, bytes),
        }
        self.room.created = self.room.created.saturating_add(bytes);
    }

    fn measure_room(&mut self, ceiling: Ceiling, bytes: u64) {
        if self.room.created > ceiling.largest() {
            // An entry can replace a value any number of times.
            (self.garbage, self.room.created) = (Garbage::default(), 0);
        }
        let rest = ceiling.bytes.saturating_sub(self.size()).checked_sub(bytes);
        if rest.is_none() && self.rollback.is_none() {
            self.keep_changes();
            self.room.undoes_command = true;
        }
        self.room.sure = rest.unwrap_or(0);
    }

    /// Begins a write under a ceiling. `flags` are those of its command. Returns the size of its database.
    #[inline]
    pub(crate) fn begin_write(&mut self, db: u16, flags: u32, args: &[&[u8]]) -> u64 {
        let bytes = bytes_of_arguments(args);
        if self.room.is_promised && flags & flag::DENYOOM != 0 && self.rollback.is_none() {
            // Other shards run their parts of the command in any case.
            let ceiling = self.room.ceiling.map_or(0, |ceiling| ceiling.bytes);
            self.raise_ceiling((self.size() + bytes).saturating_sub(ceiling));
        }
        self.expect_growth(bytes);
        self.bytes_of_database(db)
    }

    /// The size of a database with its shadow.
    #[inline]
    fn bytes_of_database(&self, db: u16) -> u64 {
        self.dbs[usize::from(db)].stored_bytes() + self.shadows.get(usize::from(db)).map_or(0, Slots::stored_bytes)
    }

    /// Ends that write. After [`CmdError::OVER_QUOTA`] it has changed nothing, or its script or transaction must be
    /// rolled back.
    #[inline]
    pub(crate) fn end_write(
        &mut self,
        db: u16,
        bytes_before: u64,
        flags: u32,
        done: Result<(), CmdError>,
    ) -> Result<(), CmdError> {
        let grown = self.bytes_of_database(db).saturating_sub(bytes_before);
        self.room.sure = self.room.sure.saturating_sub(grown);
        let Some(ceiling) =
            self.room.ceiling.filter(|_| self.room.sure == 0 || self.room.undoes_command || done.is_err())
        else {
            return done;
        };
        let is_alone = take(&mut self.room.undoes_command);
        let is_over = match is_alone {
            // Consumers need a little room to empty a queue, such as for pending entries.
            true if flags & flag::DENYOOM == 0 || flags & flag::BLOCKING != 0 => self.has_outgrown(0, ceiling.spare()),
            true => self.has_outgrown(0, 0),
            // A script may write before it deletes.
            false => self.has_outgrown(ceiling.spare(), ceiling.spare()),
        };
        if is_alone {
            self.stop_keeping(!is_over);
        }
        // The handler has got the smaller limit from `WriteCx::memory_left`.
        let is_tightest =
            || ceiling.largest() < self.memory_left && !self.entry_budget.may_have_failed(ceiling.largest());
        if is_over || done == Err(CmdError::TOO_MUCH_MEMORY) && is_tightest() {
            self.wait = None;
            return Err(CmdError::OVER_QUOTA);
        }
        done
    }

    /// Whether the keys have grown by more than `growth` since the rollback point, to more than `excess` above the
    /// ceiling.
    pub(crate) fn has_outgrown(&self, growth: u64, excess: u64) -> bool {
        let Some((ceiling, point)) = self.room.ceiling.zip(self.rollback.as_ref()) else { return false };
        self.key_bytes() > point.key_bytes.saturating_add(growth) && self.size() > ceiling.bytes.saturating_add(excess)
    }
}
