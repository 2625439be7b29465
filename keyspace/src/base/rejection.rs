//! Why a shard has not run a unit.
//!
//! The log and the messages between members carry only reply bytes, so a rejection has a reply of its own, which
//! replaces all replies of its unit. No reply of a command equals it, because those end with a newline. The executor
//! decodes it, and no client sees it.
//!
//! Invariant: these bytes never change, because members of older versions send and expect them.

use bytes::Bytes;

use crate::base::admission::USERS_CHANGED;
use crate::base::buckets::Obstacle;
use crate::base::pause::PAUSED;

/// See the module's documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// See [`Obstacle::Moved`].
    Moved(u64),
    /// See [`Obstacle::Locked`].
    Locked,
    /// The unit's user has changed since its [`Admission`](crate::Admission).
    UsersChanged,
    /// CLIENT PAUSE delays the unit.
    Paused,
}

impl Rejection {
    /// Decodes the replies to a unit. `None`: the unit has run.
    #[inline]
    pub fn of(replies: &[u8]) -> Option<Self> {
        match Obstacle::of(replies) {
            Some(Obstacle::Moved(number)) => Some(Self::Moved(number)),
            Some(Obstacle::Locked) => Some(Self::Locked),
            None if replies == PAUSED => Some(Self::Paused),
            None => (replies == USERS_CHANGED).then_some(Self::UsersChanged),
        }
    }

    /// Like [`Self::of`], for replies that have arrived in pieces.
    #[inline]
    pub fn of_pieces(pieces: &[Bytes]) -> Option<Self> {
        match pieces {
            [] => None,
            [whole] => Self::of(whole),
            _ if pieces.iter().map(Bytes::len).sum::<usize>() > Obstacle::MAX_BYTES => None,
            _ => Self::of(&pieces.concat()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejection_is_found_in_pieces_of_any_size_but_not_in_an_error_of_a_script() {
        for (reply, expected) in [
            ("-MOVED9223372036854775807", Some(Rejection::Moved(i64::MAX as u64))),
            ("-LOCKED", Some(Rejection::Locked)),
            ("-USERS", Some(Rejection::UsersChanged)),
            ("-PAUSED", Some(Rejection::Paused)),
            ("-MOVED7\r\n", None),
            ("-LOCKED\r\n", None),
            ("-USERS\r\n", None),
        ] {
            for size in 1..=reply.len() {
                let pieces: Vec<_> = reply.as_bytes().chunks(size).map(Bytes::copy_from_slice).collect();
                assert_eq!(Rejection::of_pieces(&pieces), expected, "{reply:?} in pieces of {size}");
            }
        }
    }
}
