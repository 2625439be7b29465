//! Commands in RESP, as replication streams, append-only files and the change log hold them.

use crate::base::number::{INT_LEN, parse_int, write_int};

/// Maximum number of arguments, and size of one.
const MOST: usize = i32::MAX as usize;
/// Maximum length of a line with a number.
const LINE_BYTES: usize = 16;

/// Appends a command.
pub fn put_command(out: &mut Vec<u8>, args: &[&[u8]]) {
    let mut digits = [0; INT_LEN];
    let mut line = |out: &mut Vec<u8>, kind: u8, number: usize| {
        out.push(kind);
        out.extend_from_slice(write_int(number as i64, &mut digits));
        out.extend_from_slice(b"\r\n");
    };
    line(out, b'*', args.len());
    for arg in args {
        line(out, b'$', arg.len());
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
}

/// Why bytes do not begin with a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoCommand {
    /// The command has at least this size.
    Incomplete(usize),
    /// No further bytes can make it one.
    Malformed,
}

/// Reads the command at the start of `bytes` into `args`, and returns its size. An empty line, which servers send to
/// keep a connection alive, and the `#` line of an append-only file count as commands without arguments.
///
/// # Errors
/// If there is none.
pub fn read_command<'a>(bytes: &'a [u8], args: &mut Vec<&'a [u8]>) -> Result<usize, NoCommand> {
    /// Maximum length of a line that is no command.
    const ANNOTATION_BYTES: usize = 1024;
    args.clear();
    if let Some(b'\n' | b'\r' | b'#') = bytes.first() {
        return line_end(bytes, 0, ANNOTATION_BYTES);
    }
    let (count, mut at) = number(bytes, 0, b'*')?;
    for done in 1..=count {
        let (length, start) = number(bytes, at, b'$')?;
        at = start + length + 2;
        match bytes.get(start..at).map(|arg| arg.split_at(length)) {
            Some((arg, b"\r\n")) => args.push(arg),
            Some(_) => return Err(NoCommand::Malformed),
            None => return Err(NoCommand::Incomplete(at + (count - done) * b"$0\r\n\r\n".len())),
        }
    }
    Ok(at)
}

/// The position after the line that begins at `at`.
fn line_end(bytes: &[u8], at: usize, longest: usize) -> Result<usize, NoCommand> {
    match bytes[at..].iter().take(longest).position(|byte| *byte == b'\n') {
        Some(length) => Ok(at + length + 1),
        None if bytes.len() - at < longest => Err(NoCommand::Incomplete(bytes.len() + 1)),
        None => Err(NoCommand::Malformed),
    }
}

/// The number in a line of this kind, and the position after the line.
fn number(bytes: &[u8], at: usize, kind: u8) -> Result<(usize, usize), NoCommand> {
    if bytes.get(at).is_some_and(|first| *first != kind) {
        return Err(NoCommand::Malformed);
    }
    let end = line_end(bytes, at, LINE_BYTES)?;
    let number = bytes[at + 1..end].strip_suffix(b"\r\n").and_then(parse_int).and_then(|n| usize::try_from(n).ok());
    Ok((number.filter(|number| *number <= MOST).ok_or(NoCommand::Malformed)?, end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_prefix_of_a_command_is_incomplete_and_asks_for_no_more_than_its_size() {
        let (mut bytes, mut args) = (Vec::new(), Vec::new());
        put_command(&mut bytes, &[b"SET", b"", b"a\r\nb"]);
        for end in 0..bytes.len() {
            let found = read_command(&bytes[..end], &mut args);
            assert!(matches!(found, Err(NoCommand::Incomplete(size)) if end < size && size <= bytes.len()), "{end}");
        }
        assert_eq!(read_command(&bytes, &mut args), Ok(bytes.len()));
        assert_eq!(args, [&b"SET"[..], b"", b"a\r\nb"]);
    }

    #[test]
    fn other_bytes_are_malformed() {
        for text in ["PING\r\n", "*-1\r\n", "*1\r\n+a\r\n", "*1\r\n$1\r\nab\r\n", "*1\n", "*99999999999999999999"] {
            assert_eq!(read_command(text.as_bytes(), &mut Vec::new()), Err(NoCommand::Malformed), "{text}");
        }
    }
}
