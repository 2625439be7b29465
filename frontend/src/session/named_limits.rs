//! Names the real limit in the `-OOM` that a shard returns for a script, or for a command with an idempotency key.
//!
//! Only the shard can tell whether such a command needs memory. Its unit says that the member has reached a limit, but
//! not which one, so the shard's error has Redis' text about `maxmemory`. The session knows the limit, and replaces
//! that text.

use bytes::Bytes;
use memchr::memmem::find;
use quorate_common::resp::replace_errors;
use quorate_keyspace::error::CmdError;
use quorate_raft::Pieces;

use super::Session;

/// Longer replies are not searched, because that would copy them. A refused command has a short reply, so this concerns
/// only one that shares its unit with a long one.
const SEARCHED_BYTES: usize = 64 << 10;

impl Session {
    /// Returns complete replies, with the real limit in their errors.
    #[inline]
    pub(super) fn with_named_limit(&self, replies: Pieces) -> Pieces {
        if !self.memory_is_used_up() || replies.iter().map(Bytes::len).sum::<usize>() > SEARCHED_BYTES {
            return replies;
        }
        self.name_limit(&replies.concat()).map_or(replies, |named| vec![named.into()])
    }

    /// Replaces the text in complete replies, while a limit is exceeded. `None` if they stay as they are.
    #[cold]
    pub(super) fn name_limit(&self, replies: &[u8]) -> Option<Vec<u8>> {
        find(replies, CmdError::OUT_OF_MEMORY.text().as_bytes())?;
        self.memory().exceeded_limit()?;

        Some(replace_errors(replies, &CmdError::OUT_OF_MEMORY, &self.memory().out_of_memory()))
    }
}
