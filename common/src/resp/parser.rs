//! Parses requests: arrays of bulk strings, and inline lines.
//!
//! The parser works on the socket's buffer. It keeps its position between reads, so it looks at a large argument only
//! once even if that arrives in small pieces. It copies nothing: it splits a complete request off the buffer, and the
//! arguments are slices of it. Code that stores an argument must copy it, or the whole request stays in memory.

use std::ops::Deref;

use bytes::{Buf, Bytes, BytesMut};
use smallvec::SmallVec;

use super::{MAX_LINE_BYTES, ProtocolError, inline, parse_int};

/// Redis' limit for the arguments of an unauthenticated client.
const UNAUTHENTICATED_MAX_ARGS: usize = 10;
/// Redis' limit for the size of an argument of an unauthenticated client.
const UNAUTHENTICATED_MAX_BULK: usize = 16 * 1024;
/// Memory of an argument in the lists of a request.
const LISTED_BYTES: usize = size_of::<(usize, usize)>() + size_of::<Bytes>();
/// [`Parser::beginning`] cuts arguments to this size, which exceeds that of all names.
const NAME_BYTES: usize = 128;

/// Limits for requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of an argument (`proto-max-bulk-len`).
    pub max_bulk_bytes: usize,
    /// Maximum number of arguments.
    pub max_args: usize,
    /// False until the client has authenticated, which enforces much lower limits.
    pub authenticated: bool,
}

impl Limits {
    /// Redis' limit for the number of arguments.
    pub const MAX_ARGS: usize = i32::MAX as usize;
    /// Redis' default for `proto-max-bulk-len`.
    pub const MAX_BULK_BYTES: usize = 512 * 1024 * 1024;

    /// The limits of an authenticated client, or without a password.
    pub const DEFAULT: Limits =
        Limits { max_bulk_bytes: Self::MAX_BULK_BYTES, max_args: Self::MAX_ARGS, authenticated: true };
}

impl Default for Limits {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// A request: the command's name and its arguments. Dereferences to a slice of [`Bytes`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Command {
    args: SmallVec<[Bytes; 4]>,
    wire_bytes: usize,
}

impl Command {
    /// Creates a request that did not come from a socket.
    pub fn from_args(args: impl IntoIterator<Item = Bytes>) -> Self {
        let args: SmallVec<[Bytes; 4]> = args.into_iter().collect();
        let wire_bytes = args.iter().map(Bytes::len).sum();
        Command { args, wire_bytes }
    }

    /// Parses the request that begins at `start`, if it is a complete array in the usual form. All other input needs a
    /// [`Parser`].
    #[inline]
    pub fn parse_whole(input: &Bytes, start: usize, limits: &Limits) -> Option<Self> {
        let mut args = SmallVec::new();
        let end = scan(input, start, limits, |start, end| args.push(input.slice(start..end)))?;
        Some(Command { args, wire_bytes: end - start })
    }

    /// Size of the request on the wire, which its arguments keep in memory.
    #[inline]
    pub fn wire_bytes(&self) -> usize {
        self.wire_bytes
    }

    /// The arguments, the command's name first.
    #[inline]
    pub fn args(&self) -> &[Bytes] {
        &self.args
    }

    /// Returns the arguments.
    pub fn into_args(self) -> SmallVec<[Bytes; 4]> {
        self.args
    }
}

impl Deref for Command {
    type Target = [Bytes];

    #[inline]
    fn deref(&self) -> &[Bytes] {
        &self.args
    }
}

/// Parses the requests of one connection. See the module's documentation.
#[derive(Debug, Default)]
pub struct Parser {
    /// The first unparsed byte. Offsets count from the start of the buffer, which is the start of the request.
    at: usize,
    /// The end of the line at `at` is not before this position.
    searched: usize,
    /// Number of missing arguments; 0 between requests.
    args_left: usize,
    /// Length of the argument whose header has been read.
    bulk: Option<usize>,
    /// Positions of the complete arguments.
    found: SmallVec<[(usize, usize); 8]>,
    /// Total size of the arguments whose headers have been read.
    announced: usize,
    /// Set while a request is discarded: the missing bytes of its current argument, or 0 before a header.
    discarding: Option<usize>,
    failed: Option<ProtocolError>,
}

impl Parser {
    /// A parser at the start of a connection.
    pub fn new() -> Self {
        Self::default()
    }

    /// Parses the next request in the buffer. `Ok(None)` means that more bytes are needed: append them and call again,
    /// without changing the buffer otherwise. Like Redis, it skips empty requests.
    ///
    /// After an error the parser returns the same error forever: send it and close the connection.
    pub fn next(&mut self, buf: &mut BytesMut, limits: &Limits) -> Result<Option<Command>, ProtocolError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        let result = self.advance(buf, limits);
        if let Err(error) = &result {
            self.failed = Some(error.clone());
        }
        result
    }

    /// The minimum number of bytes missing for the current argument; 0 if unknown. Use it as a hint for the size of the
    /// next read, with a limit, because the client controls it.
    pub fn missing(&self, buf: &BytesMut) -> usize {
        self.bulk.map_or(0, |len| (self.at + len + 2).saturating_sub(buf.len()))
    }

    /// Approximate memory of the list of arguments of an incomplete request, in addition to the buffer.
    pub fn list_bytes(&self) -> usize {
        self.found.len() * LISTED_BYTES
    }

    /// Lower bounds for the incomplete request, from its headers so far: the size of its arguments, and the memory that
    /// it needs.
    pub fn announced(&self) -> (usize, usize) {
        if self.discarding.is_some() {
            return (0, 0);
        }
        let lists = (self.found.len() + self.args_left).saturating_mul(LISTED_BYTES);
        (self.announced + self.found.len(), lists.saturating_add(self.at + self.bulk.unwrap_or(0)))
    }

    /// The names of the command and the subcommand of the incomplete request, as far as they have arrived. It has at
    /// least one argument, which may be empty.
    pub fn beginning(&self, buf: &BytesMut) -> Command {
        let name = |&(start, end): &(usize, usize)| Bytes::copy_from_slice(&buf[start..end.min(start + NAME_BYTES)]);
        Command::from_args(self.found.iter().take(2).map(name).chain(self.found.is_empty().then(Bytes::new)))
    }

    /// Drops the incomplete request, and returns its [beginning](Parser::beginning). [`Parser::next`] drops the rest as
    /// it arrives.
    pub fn discard(&mut self, buf: &mut BytesMut) -> Command {
        let (beginning, args_left, missing) = (self.beginning(buf), self.args_left, self.bulk.map_or(0, |len| len + 2));
        buf.advance(self.at);
        self.reset();
        (self.args_left, self.discarding) = (args_left, (args_left > 0).then_some(missing));
        beginning
    }

    /// Drops what has arrived of a discarded request. Returns false if it is incomplete.
    #[cold]
    fn skip(&mut self, buf: &mut BytesMut, limits: &Limits) -> Result<bool, ProtocolError> {
        while let Some(mut missing) = self.discarding {
            if missing == 0 {
                let Some(end) = self.line_end(buf, ProtocolError::TooBigBulkCount)? else { return Ok(false) };
                missing = self.bulk_length(&buf[..end], limits)? + 2;
                buf.advance(end + 2);
                self.searched = 0;
            }
            let arrived = missing.min(buf.len());
            buf.advance(arrived);
            if arrived < missing {
                self.discarding = Some(missing - arrived);
                return Ok(false);
            }
            self.args_left -= 1;
            self.discarding = (self.args_left > 0).then_some(0);
        }
        Ok(true)
    }

    /// True if no part of the next request has been parsed.
    pub fn is_idle(&self) -> bool {
        self.args_left == 0
    }

    fn advance(&mut self, buf: &mut BytesMut, limits: &Limits) -> Result<Option<Command>, ProtocolError> {
        if self.discarding.is_some() && !self.skip(buf, limits)? {
            return Ok(None);
        }
        loop {
            if self.args_left == 0 {
                let complete = match buf.first() {
                    None => return Ok(None),
                    Some(b'*') => {
                        if let Some(end) = scan(buf, 0, limits, |start, end| self.found.push((start, end))) {
                            self.at = end;
                            return Ok(Some(self.finish(buf)));
                        }
                        self.found.clear();
                        self.array_header(buf, limits)?
                    }
                    Some(_) => match self.inline(buf)? {
                        InlineOutcome::Done(command) => return Ok(Some(command)),
                        InlineOutcome::Again => true,
                        InlineOutcome::Wait => false,
                    },
                };
                if !complete {
                    return Ok(None);
                }
            } else if self.array_items(buf, limits)? {
                return Ok(Some(self.finish(buf)));
            } else {
                return Ok(None);
            }
        }
    }

    /// Parses `*N\r\n`. Returns false if it is incomplete.
    fn array_header(&mut self, buf: &mut BytesMut, limits: &Limits) -> Result<bool, ProtocolError> {
        let Some(end) = self.line_end(buf, ProtocolError::TooBigMultibulkCount)? else {
            return Ok(false);
        };
        let count = parse_int(&buf[self.at + 1..end]).ok_or(ProtocolError::InvalidMultibulkLength)?;
        if count > limits.max_args as i64 {
            return Err(ProtocolError::InvalidMultibulkLength);
        }
        if count > UNAUTHENTICATED_MAX_ARGS as i64 && !limits.authenticated {
            return Err(ProtocolError::UnauthenticatedMultibulkLength);
        }
        if count <= 0 {
            buf.advance(end + 2);
            self.reset();
        } else {
            self.at = end + 2;
            self.searched = self.at;
            self.args_left = count as usize;
        }
        Ok(true)
    }

    /// Parses the arguments of an array. Returns false if they are incomplete.
    fn array_items(&mut self, buf: &BytesMut, limits: &Limits) -> Result<bool, ProtocolError> {
        while self.args_left > 0 {
            let len = match self.bulk {
                Some(len) => len,
                None => {
                    let Some(end) = self.line_end(buf, ProtocolError::TooBigBulkCount)? else {
                        return Ok(false);
                    };
                    let len = self.bulk_length(&buf[self.at..end], limits)?;
                    self.at = end + 2;
                    self.bulk = Some(len);
                    self.announced += len;
                    len
                }
            };
            // Like Redis, skip the two bytes after an argument without checking them.
            let end = self.at + len;
            if buf.len() < end + 2 {
                return Ok(false);
            }
            self.found.push((self.at, end));
            self.at = end + 2;
            self.searched = self.at;
            self.bulk = None;
            self.args_left -= 1;
        }
        Ok(true)
    }

    fn bulk_length(&self, header: &[u8], limits: &Limits) -> Result<usize, ProtocolError> {
        match header {
            [b'$', digits @ ..] => {
                let len = parse_int(digits)
                    .and_then(|len| usize::try_from(len).ok())
                    .filter(|len| *len <= limits.max_bulk_bytes)
                    .ok_or(ProtocolError::InvalidBulkLength)?;
                if len > UNAUTHENTICATED_MAX_BULK && !limits.authenticated {
                    return Err(ProtocolError::UnauthenticatedBulkLength);
                }
                Ok(len)
            }
            // For an empty line, this is the line end.
            other => Err(ProtocolError::ExpectedDollar(other.first().copied().unwrap_or(b'\r'))),
        }
    }

    fn inline(&mut self, buf: &mut BytesMut) -> Result<InlineOutcome, ProtocolError> {
        let window = &buf[self.searched..buf.len().min(MAX_LINE_BYTES + 1)];
        let Some(end) = memchr::memchr(b'\n', window).map(|found| self.searched + found) else {
            self.searched = buf.len().min(MAX_LINE_BYTES + 1);
            return if buf.len() > MAX_LINE_BYTES { Err(ProtocolError::TooBigInline) } else { Ok(InlineOutcome::Wait) };
        };
        let line = buf.split_to(end + 1).freeze();
        let text = &line[..end];
        let text = text.strip_suffix(b"\r").unwrap_or(text);
        self.reset();
        let mut args = SmallVec::new();
        if inline::plain_words(text, |start, end| args.push(line.slice(start..end))).is_none() {
            let words = inline::split_args(text).ok_or(ProtocolError::UnbalancedQuotes)?;
            args.extend(words.into_iter().map(Bytes::from));
        }
        if args.is_empty() {
            Ok(InlineOutcome::Again)
        } else {
            Ok(InlineOutcome::Done(Command { args, wire_bytes: line.len() }))
        }
    }

    /// Finds the `\r` of the line at `at`, once the next byte has arrived too.
    fn line_end(&mut self, buf: &BytesMut, too_long: ProtocolError) -> Result<Option<usize>, ProtocolError> {
        let limit = self.at + MAX_LINE_BYTES + 1;
        let window = &buf[self.searched..buf.len().min(limit)];
        match memchr::memchr(b'\r', window).map(|found| self.searched + found) {
            Some(end) if end + 1 < buf.len() => Ok(Some(end)),
            Some(end) => {
                self.searched = end;
                Ok(None)
            }
            None => {
                self.searched = buf.len().min(limit);
                if buf.len() >= limit { Err(too_long) } else { Ok(None) }
            }
        }
    }

    fn finish(&mut self, buf: &mut BytesMut) -> Command {
        let wire_bytes = self.at;
        let frame = buf.split_to(wire_bytes).freeze();
        let args = self.found.iter().map(|&(start, end)| frame.slice(start..end)).collect();
        self.reset();
        Command { args, wire_bytes }
    }

    fn reset(&mut self) {
        self.at = 0;
        self.searched = 0;
        self.args_left = 0;
        self.announced = 0;
        self.bulk = None;
        // Do not keep the list of an exceptionally large request.
        if self.found.capacity() > 1024 {
            self.found = SmallVec::new();
        } else {
            self.found.clear();
        }
    }
}

/// Finds the arguments of a complete array, and returns its end. Returns `None` for anything that is incomplete,
/// unusual or wrong.
#[inline]
fn scan(buf: &[u8], start: usize, limits: &Limits, mut found: impl FnMut(usize, usize)) -> Option<usize> {
    let (count, mut at) = length_at(buf, start, b'*')?;
    if count == 0 || count > limits.max_args || !limits.authenticated {
        return None;
    }
    for _ in 0..count {
        let (len, start) = length_at(buf, at, b'$')?;
        at = start + len + 2;
        if len > limits.max_bulk_bytes || at > buf.len() {
            return None;
        }
        found(start, start + len);
    }
    Some(at)
}

/// Parses a line with a length below a million. Returns the length and the end of the line.
#[inline(always)]
fn length_at(buf: &[u8], at: usize, kind: u8) -> Option<(usize, usize)> {
    let (mut len, mut end) = match *buf.get(at..at + 4)? {
        [first, digit @ b'0'..=b'9', b'\r', _] if first == kind => return Some((usize::from(digit - b'0'), at + 4)),
        [first, digit @ b'1'..=b'9', ..] if first == kind => (usize::from(digit - b'0'), at + 2),
        _ => return None,
    };
    loop {
        match *buf.get(end)? {
            digit @ b'0'..=b'9' if len < 100_000 => (len, end) = (len * 10 + usize::from(digit - b'0'), end + 1),
            b'\r' if end + 1 < buf.len() => return Some((len, end + 2)),
            _ => return None,
        }
    }
}

/// The result of parsing one line as an inline command.
enum InlineOutcome {
    Done(Command),
    /// The line was empty, so parsing continues with the next one.
    Again,
    /// The line is incomplete.
    Wait,
}
