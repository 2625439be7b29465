//! The types of earlier releases. New code does not use them.

use crate::state::locks::ShardLock;

/// A [`ShardLock`] with only the fields of version 0.3.0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock<'a> {
    /// See [`ShardLock::coordinator`].
    pub coordinator: u64,
    /// See [`ShardLock::slots`].
    pub slots: Option<Vec<u16>>,
    /// See [`ShardLock::gathers`].
    pub gathers: bool,
    /// See [`ShardLock::part`].
    pub part: &'a [u8],
}

impl<'a> From<Lock<'a>> for ShardLock<'a> {
    fn from(Lock { coordinator, slots, gathers, part }: Lock<'a>) -> Self {
        Self { coordinator, slots, gathers, part, ..Self::default() }
    }
}
