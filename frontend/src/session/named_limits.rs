//! Names the real limit in the `-OOM` that a shard returns for a script, or for a command with an idempotency key.
//!
//! Only the shard can tell whether such a command needs memory. Its unit says that the member has reached a limit, but
//! not which one, so the shard's error has Redis' text about `maxmemory`. The session knows the limit, and replaces
//! that text.

use bytes::Bytes;
use memchr::memmem::find;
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

/// Replaces the beginning of errors, also within arrays. The rest of an error stays, such as the place in a script.
fn replace_errors(mut replies: &[u8], old: &CmdError, new: &CmdError) -> Vec<u8> {
    let old = [b"-", old.text().as_bytes()].concat();
    let new = [b"-", new.text().as_bytes()].concat();

    let mut replaced = Vec::with_capacity(replies.len());
    while !replies.is_empty() {
        let (element, rest) = replies.split_at(element_len(replies));
        // The new text may begin with the old one.
        match element.strip_prefix(&old[..]).filter(|_| !element.starts_with(&new)) {
            Some(end) => replaced.extend_from_slice(&[&new, end].concat()),
            None => replaced.extend_from_slice(element),
        }
        replies = rest;
    }
    replaced
}

/// The length of the first line, with the bytes that follow it if it begins a string.
fn element_len(replies: &[u8]) -> usize {
    let Some(line_end) = find(replies, b"\r\n") else { return replies.len() };

    let string_len = match &replies[..line_end] {
        [b'$' | b'=', digits @ ..] => str::from_utf8(digits).ok().and_then(|digits| digits.parse::<usize>().ok()),
        _ => None,
    };
    let after_line = string_len.map_or(0, |len| len.saturating_add(2));
    (line_end + 2).saturating_add(after_line).min(replies.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_are_replaced_and_only_once() {
        let old = CmdError::fixed("OOM old.");
        let new = CmdError::fixed("OOM old. New");
        let replies = "*4\r\n$13\r\n\r\n-OOM old.\r\n\r\n$-1\r\n-OOM old. script: 1\r\n-ERR OOM old.\r\n-OOM old.\r\n";
        let named =
            "*4\r\n$13\r\n\r\n-OOM old.\r\n\r\n$-1\r\n-OOM old. New script: 1\r\n-ERR OOM old.\r\n-OOM old. New\r\n";

        assert_eq!(replace_errors(replies.as_bytes(), &old, &new), named.as_bytes());
        assert_eq!(replace_errors(named.as_bytes(), &old, &new), named.as_bytes());
    }
}
