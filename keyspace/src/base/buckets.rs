//! Buckets, the unit in which shards own keys, and the replies of a shard that cannot run a unit now.
//!
//! A bucket is 128 adjacent slots in all databases. A set of buckets has one bit for each.

use std::ops::RangeInclusive;

use crate::base::number::parse_int;
use crate::base::reply::ReplyBuf;

/// A set of buckets.
pub type Buckets = u128;

/// All buckets.
pub const ALL_BUCKETS: Buckets = Buckets::MAX;
/// The number of slots in a bucket.
pub const BUCKET_SLOTS: u16 = 128;

/// The set with the bucket of a slot.
#[inline]
pub const fn bucket_of(slot: u16) -> Buckets {
    1 << (slot / BUCKET_SLOTS % 128)
}

/// The slots of a set of buckets, in as few ranges as possible.
pub fn slot_ranges(mut buckets: Buckets) -> impl Iterator<Item = RangeInclusive<u16>> {
    std::iter::from_fn(move || {
        let first = buckets.lowest_one()?;
        let end = first + (buckets >> first).trailing_ones();
        buckets &= ALL_BUCKETS.checked_shl(end).unwrap_or(0);
        Some(first as u16 * BUCKET_SLOTS..=end as u16 * BUCKET_SLOTS - 1)
    })
}

/// Why a shard has not run a unit. It is the unit's whole reply, which [`Rejection`](crate::Rejection) decodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The shard does not own all that the unit needs. Holds the number of the last move that it has taken part in.
    Moved(u64),
    /// A transaction or a move holds some of it for a moment.
    Locked,
}

// No reply of a command equals these, because those end with a newline.
const MOVED: &[u8] = b"-MOVED";
const LOCKED: &[u8] = b"-LOCKED";

impl Obstacle {
    /// No longer reply is an obstacle.
    pub const MAX_BYTES: usize = MOVED.len() + 20;

    /// The reply that stands for [`Obstacle::Locked`].
    pub const LOCKED_REPLY: &[u8] = LOCKED;

    /// The obstacle that a reply stands for, if any.
    #[inline]
    pub fn of(reply: &[u8]) -> Option<Self> {
        match reply.strip_prefix(MOVED) {
            Some(number) => Some(Self::Moved(parse_int(number)?.cast_unsigned())),
            None => (reply == LOCKED).then_some(Self::Locked),
        }
    }

    #[cold]
    pub(crate) fn put(self, out: &mut ReplyBuf) {
        out.bound(usize::MAX);
        match self {
            Self::Moved(number) => out.raw(&[MOVED, number.to_string().as_bytes()].concat()),
            Self::Locked => out.raw(LOCKED),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_buckets_form_one_range() {
        assert_eq!(slot_ranges(ALL_BUCKETS).map(|range| range.into_inner()).collect::<Vec<_>>(), [(0, 16383)]);
        assert_eq!(slot_ranges(0b1101 | 1 << 127).collect::<Vec<_>>(), [0..=127, 256..=511, 16256..=16383]);
        assert_eq!(slot_ranges(0).count(), 0);
    }

    #[test]
    fn an_error_of_a_script_is_no_obstacle() {
        assert_eq!(Obstacle::of(b"-MOVED7"), Some(Obstacle::Moved(7)));
        assert_eq!([b"-MOVED7\r\n", b"-LOCKED\r\n"].map(|reply| Obstacle::of(reply)), [None; 2]);
    }
}
