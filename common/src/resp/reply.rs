//! Replies in RESP2 and RESP3: finds their end, and decodes them.
//!
//! Sessions only split a sequence of replies ([`split_replies`]). Links, tools and tests find the end of each with a
//! [`ReplyScanner`], and decode it with [`parse_reply`]. None of these recurses.

use bytes::Bytes;

use super::{BadReply, parse_int};

/// Maximum nesting for [`parse_reply`], because dropping a [`Reply`] recurses.
const MAX_DEPTH: usize = 128;
/// A larger number of elements cannot fit into memory, so the header must be invalid.
const MAX_ELEMENTS: i64 = 1 << 40;

/// The length of the first reply in `buf`, including line ends. `None` if it is incomplete or invalid.
pub fn skip_reply(buf: &[u8]) -> Option<usize> {
    ReplyScanner::default().next(buf).ok().flatten()
}

/// Splits a sequence of replies.
pub fn split_replies(mut replies: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || replies.split_off(..skip_reply(replies)?))
}

/// The elements of a reply, if it is an array.
pub fn split_array(reply: &[u8]) -> Option<impl Iterator<Item = &[u8]>> {
    let header = header_at(reply, 0, &mut 0).ok()??;
    let is_array = header.kind == b'*' && matches!(header.shape, Shape::Elements(_));
    is_array.then(|| split_replies(&reply[header.end..]))
}

/// Finds the end of a reply that arrives in pieces. Looks at each byte once.
#[derive(Debug)]
pub struct ReplyScanner {
    at: usize,
    searched: usize,
    /// Number of values until the end of the reply, including the current one.
    pending: u64,
}

impl Default for ReplyScanner {
    fn default() -> Self {
        ReplyScanner { at: 0, searched: 0, pending: 1 }
    }
}

impl ReplyScanner {
    /// `buf` holds what has arrived of the reply, from its start. Returns its length once it is complete. The next call
    /// then needs a buffer that starts with the next reply.
    pub fn next(&mut self, buf: &[u8]) -> Result<Option<usize>, BadReply> {
        while self.pending > 0 {
            let Some(header) = header_at(buf, self.at, &mut self.searched)? else {
                return Ok(None);
            };
            let end = match header.shape {
                Shape::Value => header.end,
                Shape::Bulk(len) => {
                    let end = header.end + len + 2;
                    if buf.len() < end {
                        return Ok(None);
                    }
                    bulk_end(buf, end)?;
                    end
                }
                Shape::Elements(count) => {
                    self.pending = self.pending.saturating_add(count);
                    header.end
                }
                // An attribute precedes a value and is none itself.
                Shape::Attribute(count) => {
                    self.pending = self.pending.saturating_add(count + 1);
                    header.end
                }
            };
            self.pending -= 1;
            self.at = end;
            self.searched = end;
        }
        let length = self.at;
        *self = Self::default();
        Ok(Some(length))
    }

    /// What `buf` is still waiting for, after [`ReplyScanner::next`] has found it incomplete. A reader of untrusted
    /// replies limits this.
    pub fn awaited(&self, buf: &[u8]) -> Awaited {
        let mut searched = self.searched;
        let (line_bytes, string_bytes) = match header_at(buf, self.at, &mut searched) {
            Ok(Some(Header { shape: Shape::Bulk(len), .. })) => (0, len),
            _ => (buf.len() - self.at, 0),
        };
        Awaited { values: self.pending, line_bytes, string_bytes }
    }
}

/// The rest of an incomplete reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Awaited {
    /// The number of values that were announced and are not complete.
    pub values: u64,
    /// The length of an unfinished line so far.
    pub line_bytes: usize,
    /// The announced length of an unfinished string.
    pub string_bytes: usize,
}

/// A decoded reply.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// `+OK`
    Simple(Bytes),
    /// `-ERR …`, and RESP3's bulk error.
    Error(Bytes),
    /// `:1`
    Int(i64),
    /// `$…`
    Bulk(Bytes),
    /// The null of RESP3, and both of RESP2.
    Null,
    /// `*…`
    Array(Vec<Reply>),
    /// `%…`
    Map(Vec<(Reply, Reply)>),
    /// `~…`
    Set(Vec<Reply>),
    /// `>…`: out-of-band data, not the reply to a request.
    Push(Vec<Reply>),
    /// `,…`
    Double(f64),
    /// `#t`
    Bool(bool),
    /// `(…`: the digits.
    BigNumber(Bytes),
    /// `=…`: the text without its three-letter format.
    Verbatim(Bytes),
}

impl Reply {
    /// The text of a string or an error, in any encoding.
    pub fn text(&self) -> Option<&[u8]> {
        match self {
            Reply::Simple(text)
            | Reply::Error(text)
            | Reply::Bulk(text)
            | Reply::BigNumber(text)
            | Reply::Verbatim(text) => Some(text),
            _ => None,
        }
    }

    /// The error line, if this is an error.
    pub fn error(&self) -> Option<&[u8]> {
        match self {
            Reply::Error(text) => Some(text),
            _ => None,
        }
    }

    /// The elements of an array, a set or a push.
    pub fn elements(&self) -> Option<&[Reply]> {
        match self {
            Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => Some(items),
            _ => None,
        }
    }
}

/// Decodes the first reply in `buf`. Returns it with its length, or `None` if it is incomplete. Skips attributes. Texts
/// are slices of `buf`.
pub fn parse_reply(buf: &Bytes) -> Result<Option<(Reply, usize)>, BadReply> {
    let Some(length) = ReplyScanner::default().next(buf)? else {
        return Ok(None);
    };
    let mut open: Vec<Open> = Vec::new();
    let mut at = 0;
    loop {
        let mut searched = at;
        // The scanner has seen the whole reply, so nothing is missing.
        let header = header_at(buf, at, &mut searched)?.ok_or(BadReply::Number)?;
        at = header.end;
        let mut value = match header.shape {
            Shape::Bulk(len) => {
                let text = buf.slice(at..at + len);
                at += len + 2;
                bulk_value(header.kind, text)
            }
            Shape::Value => line_value(header.kind, buf, &header)?,
            Shape::Elements(count) | Shape::Attribute(count) => {
                if open.len() == MAX_DEPTH {
                    return Err(BadReply::Depth);
                }
                open.push(Open { kind: header.kind, left: count, items: Vec::with_capacity(count.min(1024) as usize) });
                match close(&mut open) {
                    Some(value) => value,
                    None => continue,
                }
            }
        };
        // The value may complete several nested aggregates.
        loop {
            let Some(around) = open.last_mut() else {
                return Ok(Some((value, length)));
            };
            around.left -= 1;
            around.items.push(value);
            match close(&mut open) {
                Some(closed) => value = closed,
                None => break,
            }
        }
    }
}

/// An aggregate whose elements are being decoded.
struct Open {
    kind: u8,
    left: u64,
    items: Vec<Reply>,
}

/// Removes the innermost aggregate if it is complete. Drops attributes, which are followed by the actual value.
fn close(open: &mut Vec<Open>) -> Option<Reply> {
    if open.last()?.left > 0 {
        return None;
    }
    let done = open.pop()?;
    match done.kind {
        b'%' => {
            let mut items = done.items.into_iter();
            let mut pairs = Vec::with_capacity(items.len() / 2);
            while let (Some(key), Some(value)) = (items.next(), items.next()) {
                pairs.push((key, value));
            }
            Some(Reply::Map(pairs))
        }
        b'~' => Some(Reply::Set(done.items)),
        b'>' => Some(Reply::Push(done.items)),
        b'|' => None,
        _ => Some(Reply::Array(done.items)),
    }
}

fn bulk_value(kind: u8, text: Bytes) -> Reply {
    match kind {
        b'!' => Reply::Error(text),
        b'=' => Reply::Verbatim(if text.len() >= 4 { text.slice(4..) } else { text }),
        _ => Reply::Bulk(text),
    }
}

fn line_value(kind: u8, buf: &Bytes, header: &Header) -> Result<Reply, BadReply> {
    let text = buf.slice(header.text..header.end - 2);
    Ok(match kind {
        b'+' => Reply::Simple(text),
        b'-' => Reply::Error(text),
        b':' => Reply::Int(parse_int(&text).ok_or(BadReply::Number)?),
        b'#' => Reply::Bool(&text[..] == b"t"),
        b'(' => Reply::BigNumber(text),
        b',' => {
            let number = std::str::from_utf8(&text).ok().and_then(|text| text.parse().ok());
            Reply::Double(number.ok_or(BadReply::Number)?)
        }
        _ => Reply::Null,
    })
}

/// The first line of a value.
struct Header {
    kind: u8,
    /// Start of the line's text.
    text: usize,
    /// Position after the line end.
    end: usize,
    shape: Shape,
}

/// The data that follows the line.
enum Shape {
    /// Nothing: the line is the whole value.
    Value,
    /// This many bytes and a line end.
    Bulk(usize),
    /// This many values.
    Elements(u64),
    /// This many values, then the value that they describe.
    Attribute(u64),
}

/// Parses the line at `at`. Returns `None` if it is incomplete, and stores in `searched` how far its end was searched.
fn header_at(buf: &[u8], at: usize, searched: &mut usize) -> Result<Option<Header>, BadReply> {
    let Some(&kind) = buf.get(at) else {
        return Ok(None);
    };
    if !b"+-:$*_#,(!=%~>|".contains(&kind) {
        return Err(BadReply::Kind(kind));
    }
    let from = (*searched).max(at + 1).min(buf.len());
    let Some(line_end) = memchr::memchr(b'\r', &buf[from..]).map(|found| from + found) else {
        *searched = buf.len();
        return Ok(None);
    };
    *searched = line_end;
    match buf.get(line_end + 1) {
        None => return Ok(None),
        Some(b'\n') => {}
        Some(_) => return Err(BadReply::BulkEnd),
    }
    let shape = match kind {
        b'$' | b'!' | b'=' => match length(&buf[at + 1..line_end])? {
            None => Shape::Value,
            Some(len) => Shape::Bulk(len as usize),
        },
        b'*' | b'~' | b'>' | b'%' | b'|' => match (length(&buf[at + 1..line_end])?, kind) {
            (None, _) => Shape::Value,
            (Some(pairs), b'%') => Shape::Elements(pairs * 2),
            (Some(pairs), b'|') => Shape::Attribute(pairs * 2),
            (Some(count), _) => Shape::Elements(count),
        },
        _ => Shape::Value,
    };
    Ok(Some(Header { kind, text: at + 1, end: line_end + 2, shape }))
}

/// Parses a length; -1 is RESP2's null.
fn length(digits: &[u8]) -> Result<Option<u64>, BadReply> {
    match parse_int(digits) {
        Some(-1) => Ok(None),
        Some(len @ 0..=MAX_ELEMENTS) => Ok(Some(len as u64)),
        _ => Err(BadReply::Number),
    }
}

fn bulk_end(buf: &[u8], end: usize) -> Result<(), BadReply> {
    if &buf[end - 2..end] == b"\r\n" { Ok(()) } else { Err(BadReply::BulkEnd) }
}
