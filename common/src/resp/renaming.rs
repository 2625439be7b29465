//! Gives the errors in finished replies a more precise text.

use memchr::memmem::find;
use quorate_keyspace::error::CmdError;

/// Replaces the beginning of errors, also within arrays. The rest of an error stays, such as the place in a script.
#[doc(hidden)]
pub fn replace_errors(mut replies: &[u8], old: &CmdError, new: &CmdError) -> Vec<u8> {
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
