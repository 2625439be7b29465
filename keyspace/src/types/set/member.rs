//! Members of sets: as commands see them, and as a table stores them.

use std::borrow::Cow;
use std::ops::Deref;

use crate::base::error::Corrupt;
use crate::base::hasher::Hasher;
use crate::base::number::{self, INT_LEN};
use crate::base::wire::{self, Reader};
use crate::chunking::ElementItems;
use crate::rdb::Text;
use crate::trie::{Keyed, Packed, Packing};

/// A member of a set. It dereferences to its bytes, also if the set stores it as an integer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Member<'a> {
    Bytes(&'a [u8]),
    /// An integer with its digits, from `start` on.
    Int {
        value: i64,
        start: u8,
        digits: [u8; INT_LEN],
    },
}

impl<'a> Member<'a> {
    pub(super) fn of(entry: Entry<'a>) -> Self {
        Self::Bytes(entry.0)
    }

    pub(super) fn of_int(value: i64) -> Self {
        let mut digits = [0; INT_LEN];
        let start = INT_LEN - number::write_int(value, &mut digits).len();
        Self::Int { value, start: start as u8, digits }
    }
}

impl<'a> From<Member<'a>> for Text<'a> {
    fn from(member: Member<'a>) -> Self {
        match member {
            Member::Bytes(bytes) => Text::new(bytes),
            Member::Int { value, .. } => Text::Int(value),
        }
    }
}

impl Deref for Member<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Int { start, digits, .. } => &digits[usize::from(*start)..],
        }
    }
}

/// A member of a table.
#[derive(Clone, Copy)]
pub(crate) struct Entry<'a>(pub(super) &'a [u8]);

impl Keyed for Entry<'_> {
    type Summary = ();

    fn key(&self) -> &[u8] {
        self.0
    }

    fn weight(&self) -> usize {
        /// The weight of a member in addition to its bytes.
        const HEAD: usize = 4;
        self.0.len() + HEAD
    }
}

/// How a table stores its members.
pub(crate) enum Bytes {}

impl Packing for Bytes {
    type Summary = ();
    type Item<'a> = Entry<'a>;

    /// Members are short, so more of them must share the four allocations of a leaf.
    const LEAF_MAX: usize = 256;

    fn bytes(member: Self::Item<'_>) -> Cow<'_, [u8]> {
        member.0.into()
    }

    fn item(bytes: &[u8]) -> Entry<'_> {
        Entry(bytes)
    }
}

/// The members in a leaf of a table.
pub(crate) type PackedMembers = Packed<Bytes>;

impl ElementItems for PackedMembers {
    const KIND: u8 = 4;

    fn put(member: Entry<'_>, _tag: u32, out: &mut Vec<u8>) {
        wire::put_bytes(out, member.0);
    }

    fn touch(member: Entry<'_>) -> u8 {
        member.0.first().copied().unwrap_or(0)
    }

    fn read(&mut self, reader: &mut Reader<'_>, hasher: &Hasher) -> Result<u32, Corrupt> {
        let member = reader.bytes()?;
        self.push(Entry(member));
        Ok(hasher.hash(member))
    }
}
