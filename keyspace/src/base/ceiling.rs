//! The limit on what a shard stores, which its leader writes into each entry. `state/room.rs` enforces it.

/// The least [`Ceiling::spare`].
const LEAST_SPARE: u64 = 256 << 10;
/// What a command may allocate in addition to the quota.
const WORKING_BYTES: u64 = 1 << 20;

/// See the module's documentation. It needs [`level::CEILING`](crate::level::CEILING).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ceiling {
    /// The most that this shard may store ([`View::stored_bytes`](crate::View::stored_bytes)). Unlike the remaining
    /// bytes, it stays right while earlier entries are in flight.
    pub bytes: u64,
    /// The quota of the whole tenant.
    pub quota: u64,
}

impl Ceiling {
    /// The room beyond the ceiling for all that a tenant needs to make room again.
    pub(crate) fn spare(self) -> u64 {
        (self.quota / 16).max(LEAST_SPARE)
    }

    /// The most that a command may allocate. That exceeds the remaining room, because the result may replace a value.
    pub(crate) fn largest(self) -> u64 {
        self.quota.max(self.bytes).saturating_add(WORKING_BYTES)
    }
}

/// What the current unit knows about its room.
#[derive(Clone, Copy, Default)]
pub(crate) struct Room {
    /// `None`: nothing is limited.
    pub(crate) ceiling: Option<Ceiling>,
    /// The unit is a committed part of a transaction across shards. Its lock has checked the arguments.
    pub(crate) is_promised: bool,
    /// The bytes that still fit without another measurement.
    pub(crate) sure: u64,
    /// The rollback point belongs to the running command.
    pub(crate) undoes_command: bool,
    /// The bytes that the entry has created since its garbage was freed.
    pub(crate) created: u64,
    /// The part of the room below the entry's ceiling that this shard leaves to the others.
    pub(crate) withheld: u64,
}

impl Room {
    pub(crate) fn begin_unit(&mut self, ceiling: Option<Ceiling>) {
        *self = Self { ceiling, created: self.created, withheld: self.withheld, ..Self::default() };
    }

    /// The ceiling for a unit of an entry that has this one.
    pub(crate) fn share_of(&self, ceiling: Option<Ceiling>) -> Option<Ceiling> {
        ceiling.map(|ceiling| Ceiling { bytes: ceiling.bytes - self.withheld, ..ceiling })
    }
}
