//! What a transaction requires of a key before it runs: a key of WATCH, or a condition of EXEC.
//!
//! Both travel in the list of a unit's watched keys, so that routing, locks and reads treat them alike. An element of
//! that list has bytes and a number. For WATCH, these are the key and its revision. A condition has its kind in the
//! highest byte of the number, which no revision reaches, and may have a value after the key.

/// The kinds in the highest byte. They need [`REVISIONS`](crate::level::REVISIONS).
const HAS_REVISION: u8 = 0x61;
const EXISTS: u8 = 0x62;
const EQUALS: u8 = 0x63;
const DIFFERS: u8 = 0x64;
/// This kind needs [`EXACT_WATCHES`](crate::level::EXACT_WATCHES).
const STILL_MISSING: u8 = 0x65;

const KIND_SHIFT: u32 = 56;
/// The rest of the number: a revision, or the length of the key.
const OPERAND: u64 = (1 << KIND_SHIFT) - 1;

/// See the module's documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Condition<'a> {
    /// WATCH would still find this revision.
    Unchanged(u64),
    /// The key still has the mark that WATCH has left at this revision, so it has been missing ever since.
    StillMissing(u64),
    /// OBJECT REVISION would return this number.
    HasRevision(u64),
    /// The key exists.
    Exists,
    /// The key has this string.
    Equals(&'a [u8]),
    /// The key is missing, or has another string.
    Differs(&'a [u8]),
}

impl<'a> Condition<'a> {
    /// The key does not exist now, whatever has happened before.
    pub const MISSING: Self = Self::Unchanged(0);

    /// Returns the bytes and the number for a unit.
    pub(crate) fn encode(self, key: &[u8]) -> (Vec<u8>, u64) {
        let number = |kind: u8, operand: u64| u64::from(kind) << KIND_SHIFT | operand.min(OPERAND);
        let with_value = |kind: u8, value: &[u8]| ([key, value].concat(), number(kind, key.len() as u64));

        match self {
            Self::Unchanged(revision) => (key.to_vec(), revision),
            Self::StillMissing(since) => (key.to_vec(), number(STILL_MISSING, since)),
            Self::HasRevision(revision) => (key.to_vec(), number(HAS_REVISION, revision)),
            Self::Exists => (key.to_vec(), number(EXISTS, 0)),
            Self::Equals(value) => with_value(EQUALS, value),
            Self::Differs(value) => with_value(DIFFERS, value),
        }
    }

    /// The inverse of [`Condition::encode`]. Returns the key, and its condition.
    #[inline]
    pub(crate) fn decode(bytes: &'a [u8], number: u64) -> (&'a [u8], Self) {
        let kind = (number >> KIND_SHIFT) as u8;
        let operand = number & OPERAND;
        let key_and_value = || usize::try_from(operand).ok().and_then(|length| bytes.split_at_checked(length));

        match kind {
            STILL_MISSING => (bytes, Self::StillMissing(operand)),
            HAS_REVISION => (bytes, Self::HasRevision(operand)),
            EXISTS => (bytes, Self::Exists),
            EQUALS if let Some((key, value)) = key_and_value() => (key, Self::Equals(value)),
            DIFFERS if let Some((key, value)) = key_and_value() => (key, Self::Differs(value)),
            _ => (bytes, Self::Unchanged(number)),
        }
    }

    /// Whether the check compares the key's value.
    pub(crate) fn needs_value(self) -> bool {
        matches!(self, Self::Equals(_) | Self::Differs(_))
    }
}
