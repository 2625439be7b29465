//! Tells a session that the last commands of its pipeline have not run, because earlier commands have used up the time
//! or the memory.
//!
//! These commands have no replies, and the session sends them again. Their number follows the replies to the others:
//! `u32` LE, then a byte that cannot end a reply.
//!
//! Another such byte may come last. It marks a unit that has changed nothing, because it has exceeded the
//! budget of its entry (`entry_budget.rs`). The next entry may have a larger one. Clients see neither trailer.

use bytes::Bytes;

use crate::base::entry_budget::NO_HEADROOM;
use crate::base::reply::ReplyBuf;

const END: u8 = 5;
const OVER_BUDGET: u8 = 6;

/// Appends the number of deferred commands to the replies of a unit, unless it is 0.
pub(crate) fn put(commands: usize, out: &mut ReplyBuf) {
    if commands > 0 {
        out.bound(usize::MAX);
        out.raw(&(commands as u32).to_le_bytes());
        out.raw(&[END]);
    }
}

/// Removes the number of deferred commands from the replies of a unit, which are given in pieces, and returns it.
pub fn take(replies: &mut [Bytes]) -> usize {
    if replies.iter().rev().find_map(|piece| piece.last()) != Some(&END) {
        return 0;
    }
    let pop = || {
        let piece = replies.iter_mut().rfind(|piece| !piece.is_empty())?;
        Some(piece.split_off(piece.len() - 1)[0])
    };
    std::iter::from_fn(pop).take(5).skip(1).fold(0, |count, byte| count << 8 | usize::from(byte))
}

/// Puts back the number that [`take`] has removed.
#[doc(hidden)]
#[inline]
pub fn restore(commands: usize, replies: &mut Vec<Bytes>) {
    if commands > 0 {
        replies.push([&(commands as u32).to_le_bytes()[..], &[END]].concat().into());
    }
}

/// Marks the replies of a unit that has changed nothing, because it has exceeded the budget of its entry.
pub(crate) fn put_over_budget(out: &mut ReplyBuf) {
    out.bound(usize::MAX);
    out.raw(&[OVER_BUDGET]);
}

/// Removes that mark from the replies of a unit, and returns whether they had it. Call this before [`take`].
#[inline]
pub fn take_over_budget(replies: &mut [Bytes]) -> bool {
    let Some(last) = replies.iter_mut().rfind(|piece| !piece.is_empty()) else { return false };
    let is_marked = last.ends_with(&[OVER_BUDGET]);
    if is_marked {
        last.truncate(last.len() - 1);
    }
    is_marked
}

/// Whether this is the reply of a cross-shard transaction that has changed nothing, because it has exceeded the budget
/// of an entry.
#[doc(hidden)]
pub fn is_over_budget(reply: &[u8]) -> bool {
    reply.strip_prefix(b"-").is_some_and(|line| line.starts_with(NO_HEADROOM.text().as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::reply::Proto;

    #[test]
    fn the_number_is_found_in_pieces_of_any_size() {
        for (commands, size) in
            [0, 5, 70_000].into_iter().flat_map(|commands| (1..14).map(move |size| (commands, size)))
        {
            let mut out = ReplyBuf::new(Proto::Resp2);
            out.bulk(&[END]);
            put(commands, &mut out);
            let mut pieces: Vec<_> = out.bytes().chunks(size).chain([&[][..]]).map(Bytes::copy_from_slice).collect();
            assert_eq!(take(&mut pieces), commands);
            assert_eq!(pieces.concat(), b"$1\r\n\x05\r\n");

            restore(commands, &mut pieces);
            assert_eq!(pieces.concat(), out.bytes());
        }
    }
}
