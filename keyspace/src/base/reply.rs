//! Replies, encoded directly as RESP2 or RESP3.
//!
//! A muted buffer discards everything, so that followers can apply entries without the cost of replies. A buffer can
//! also have a limit, which it checks before it allocates memory. If a follower needs the size of a reply, its buffer
//! only *counts*.
//!
//! Every handler gets a buffer, so the buffer also holds the meter for the work of its command.

pub(crate) mod scratch;

use std::fmt;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use crate::base::error::CmdError;
use crate::base::meter::{Meter, cost};
use crate::base::number;

/// The protocol version of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Proto {
    /// The default.
    #[default]
    Resp2,
    /// After HELLO 3.
    Resp3,
}

/// Maximum size of a reply; a string of 512 MB fits. Redis has no such limit, and runs out of memory.
pub const LARGEST: usize = 513 << 20;

/// Decides whether a buffer may allocate this many more bytes. The caller does the accounting.
#[derive(Clone)]
pub struct Grant(Arc<dyn Fn(usize) -> bool + Send + Sync>);

impl Grant {
    /// Creates a grant with this function.
    pub fn new(decide: impl Fn(usize) -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(decide))
    }

    /// Asks the function.
    pub(crate) fn allows(&self, bytes: usize) -> bool {
        (self.0)(bytes)
    }
}

impl fmt::Debug for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Grant")
    }
}

/// Why a reply was not written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overflow {
    /// It exceeds the buffer's limit.
    Bound,
    /// The grant refused the memory.
    NoMemory,
}

/// A buffer with a grant consists of pieces of this size. A single large buffer would be copied as it grows, and the
/// allocator does not return such memory if another thread frees it.
const PIECE: usize = 1 << 20;

/// How a buffer keeps its bytes.
#[derive(Debug)]
enum Storage {
    Whole,
    /// Like `Whole`, but the buffer raises its bound up to [`LARGEST`] if the grant allows the new one.
    Growing(Grant),
    /// In pieces. The grant is asked before each allocation.
    Pieces(Grant),
    /// Only their number is kept. Invariant: it equals the size of the whole reply, so a limit has the same effect.
    Count,
}

/// A buffer for replies; see the module's documentation.
#[derive(Debug)]
pub struct ReplyBuf {
    /// The full pieces, and the number of bytes before `buf`. [`Storage::Whole`] uses neither.
    full: Vec<Bytes>,
    full_bytes: usize,
    buf: BytesMut,
    proto: Proto,
    muted: bool,
    /// Maximum size of the buffer.
    bound: usize,
    storage: Storage,
    /// A reply did not fit. Nothing more is written until the caller takes this.
    overflow: Option<Overflow>,
    meter: Meter,
}

/// A position in a reply buffer to return to.
#[derive(Clone, Copy, Debug)]
pub struct Mark(usize);

impl ReplyBuf {
    /// An empty buffer.
    pub fn new(proto: Proto) -> Self {
        Self::over(BytesMut::new(), proto)
    }

    /// A buffer that discards everything.
    pub fn muted() -> Self {
        Self { muted: true, ..Self::new(Proto::Resp2) }
    }

    /// From now on, discards everything or not.
    pub fn mute(&mut self, muted: bool) {
        self.muted = muted;
    }

    /// Continues an existing buffer.
    pub fn over(buf: BytesMut, proto: Proto) -> Self {
        Self {
            full: Vec::new(),
            full_bytes: 0,
            buf,
            proto,
            muted: false,
            bound: usize::MAX,
            storage: Storage::Whole,
            overflow: None,
            meter: Meter::UNLIMITED,
        }
    }

    /// The protocol version.
    #[inline]
    pub fn proto(&self) -> Proto {
        self.proto
    }

    /// Changes the protocol version for the following replies.
    #[inline]
    pub fn set_proto(&mut self, proto: Proto) {
        self.proto = proto;
    }

    /// Whether output is discarded, so that costly replies need not be computed.
    #[inline]
    pub fn is_muted(&self) -> bool {
        self.muted || self.overflow.is_some()
    }

    /// Limits the total size of the buffer, including its current content.
    #[inline]
    pub fn bound(&mut self, bytes: usize) {
        self.bound = bytes;
    }

    /// The value of the last [`ReplyBuf::bound`].
    pub(crate) fn present_bound(&self) -> usize {
        self.bound
    }

    /// An empty buffer that asks before it allocates. Take its bytes with [`ReplyBuf::take_pieces`].
    pub fn asking(grant: Grant) -> Self {
        Self { storage: Storage::Pieces(grant), ..Self::new(Proto::Resp2) }
    }

    /// From now on, asks for a higher bound instead of overflowing. The grant gets the new bound.
    pub(crate) fn grow_with(&mut self, grant: impl FnOnce() -> Grant) {
        if matches!(self.storage, Storage::Whole) {
            self.storage = Storage::Growing(grant());
        }
    }

    /// Makes a muted buffer count its bytes, until [`ReplyBuf::end_count`]. Any other buffer stays as it is.
    #[inline]
    pub(crate) fn begin_count(&mut self) {
        if self.muted {
            self.muted = false;
            self.storage = Storage::Count;
        }
    }

    /// Mutes the buffer again, if it counts.
    #[inline]
    pub(crate) fn end_count(&mut self) {
        if matches!(self.storage, Storage::Count) {
            self.clear();
            self.muted = true;
            self.storage = Storage::Whole;
        }
    }

    /// The meter for the work of the command that writes to this buffer.
    pub(crate) fn meter(&mut self) -> &mut Meter {
        &mut self.meter
    }

    /// Returns and clears the overflow. The caller must then remove the incomplete reply.
    #[inline]
    pub fn take_overflow(&mut self) -> Option<Overflow> {
        self.overflow.take()
    }

    /// Whether this many more bytes are within the bound. Otherwise the buffer overflows.
    #[inline]
    fn expect(&mut self, bytes: usize) -> bool {
        bytes <= self.bound.saturating_sub(self.written()) || self.raise_bound(bytes)
    }

    /// Raises the bound for this many more bytes, or else records the overflow and returns false.
    #[cold]
    fn raise_bound(&mut self, bytes: usize) -> bool {
        let needed = self.written().saturating_add(bytes);
        let overflow = match &self.storage {
            Storage::Growing(grant) if needed <= LARGEST => {
                let bound = needed.next_multiple_of(PIECE);
                if grant.allows(bound) {
                    self.bound = bound;
                    return true;
                }
                Overflow::NoMemory
            }
            _ => Overflow::Bound,
        };

        self.overflow = Some(overflow);
        false
    }

    /// Makes room for this many bytes. Returns false if they must not be written.
    #[inline]
    fn room(&mut self, bytes: usize) -> bool {
        if self.is_muted() || !self.expect(bytes) {
            return false;
        }
        match &self.storage {
            Storage::Whole | Storage::Growing(_) => self.buf.reserve(bytes),
            Storage::Pieces(grant) if grant.allows(bytes) => {}
            Storage::Pieces(_) => self.overflow = Some(Overflow::NoMemory),
            Storage::Count => {
                self.full_bytes += self.buf.len();
                self.buf.clear();
            }
        }
        self.overflow.is_none()
    }

    /// Writes bytes for which there is room.
    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        match self.storage {
            Storage::Whole | Storage::Growing(_) => self.buf.extend_from_slice(bytes),
            Storage::Pieces(_) => self.put_in_pieces(bytes),
            Storage::Count => self.full_bytes += bytes.len(),
        }
    }

    fn put_in_pieces(&mut self, mut bytes: &[u8]) {
        while self.buf.len() + bytes.len() > PIECE {
            let (now, rest) = bytes.split_at(PIECE.saturating_sub(self.buf.len()).min(bytes.len()));
            self.buf.extend_from_slice(now);
            self.full_bytes += self.buf.len();
            self.full.push(self.buf.split().freeze());
            self.buf.reserve(PIECE);
            bytes = rest;
        }
        self.buf.extend_from_slice(bytes);
    }

    /// The content of the buffer. (With a grant, only the last piece.)
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &self.buf
    }

    /// The memory of the buffer. (With a grant, only of the last piece.)
    #[inline]
    pub fn capacity(&self) -> usize {
        self.buf.capacity()
    }

    /// Number of bytes written.
    #[inline]
    pub fn written(&self) -> usize {
        self.full_bytes + self.buf.len()
    }

    /// The current position.
    #[inline]
    pub fn mark(&self) -> Mark {
        Mark(self.written())
    }

    /// Discards everything after the mark.
    pub fn truncate(&mut self, mark: Mark) {
        while mark.0 < self.full_bytes
            && let Some(mut last) = self.full.pop()
        {
            self.full_bytes -= last.len();
            last.truncate(mark.0.saturating_sub(self.full_bytes));
            self.buf.clear();
            self.buf.extend_from_slice(&last);
        }

        // A buffer that counts has no pieces to return to.
        self.full_bytes = self.full_bytes.min(mark.0);
        self.buf.truncate(mark.0 - self.full_bytes);
    }

    /// Replaces everything after the mark by an error, which always fits.
    pub fn replace(&mut self, mark: Mark, error: &CmdError) {
        self.truncate(mark);
        let bound = std::mem::replace(&mut self.bound, usize::MAX);
        let storage = std::mem::replace(&mut self.storage, Storage::Whole);
        self.fail(error);
        (self.bound, self.storage) = (bound, storage);
    }

    /// Discards all content but keeps the memory.
    pub fn clear(&mut self) {
        self.truncate(Mark(0));
    }

    /// Takes the content, in pieces.
    pub fn take_pieces(&mut self) -> Vec<Bytes> {
        let mut pieces = std::mem::take(&mut self.full);
        self.full_bytes = 0;
        pieces.push(self.take());
        pieces
    }

    /// Takes the content. The buffer continues in the remaining memory if there is any.
    pub fn take(&mut self) -> Bytes {
        self.buf.split().freeze()
    }

    /// Returns the underlying buffer.
    pub fn into_inner(self) -> BytesMut {
        self.buf
    }

    #[inline]
    fn line(&mut self, kind: u8, n: i64) {
        if self.room(number::INT_LEN + 3) {
            self.put_line(kind, n);
        }
    }

    /// Starts a reply of `parts` other replies. Charges them in advance, and discards them if they exceed the meter's
    /// limit.
    fn begin(&mut self, kind: u8, len: usize, parts: usize) {
        if !self.meter.allows((parts as u64).saturating_mul(cost::VISIT)) {
            self.overflow = Some(Overflow::Bound);
        }
        self.line(kind, len as i64);
    }

    /// Writes a line with a number, for which there is room. Most numbers are short lengths: their lines have a
    /// constant size, so that copying them needs no call.
    #[inline]
    fn put_line(&mut self, kind: u8, n: i64) {
        let digit = |unit: i64| b'0' + (n / unit % 10) as u8;
        match n {
            0..10 => self.buf.extend_from_slice(&[kind, digit(1), b'\r', b'\n']),
            10..100 => self.buf.extend_from_slice(&[kind, digit(10), digit(1), b'\r', b'\n']),
            100..1000 => self.buf.extend_from_slice(&[kind, digit(100), digit(10), digit(1), b'\r', b'\n']),
            _ => self.put_text(kind, number::write_int(n, &mut [0; number::INT_LEN])),
        }
    }

    fn text(&mut self, kind: u8, text: &[u8]) {
        if self.room(text.len() + 3) {
            self.put_text(kind, text);
        }
    }

    fn put_text(&mut self, kind: u8, text: &[u8]) {
        self.buf.extend_from_slice(&[kind]);
        self.buf.extend_from_slice(text);
        self.buf.extend_from_slice(b"\r\n");
    }

    /// `+OK`.
    #[inline]
    pub fn ok(&mut self) {
        self.raw(b"+OK\r\n");
    }

    /// A status line.
    pub fn simple(&mut self, text: &str) {
        self.text(b'+', text.as_bytes());
    }

    /// The reply to the subcommand HELP of a container: a title, these lines, and the entry of HELP itself.
    /// Descriptions are indented by four blanks.
    pub fn help(&mut self, container: &str, lines: &[&str]) {
        self.array(lines.len() + 3);
        self.simple(&format!("{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
        lines.iter().for_each(|line| self.simple(line));
        self.simple("HELP");
        self.simple("    Print this help.");
    }

    /// An error line without its `-`.
    pub fn error(&mut self, text: &str) {
        self.text(b'-', text.as_bytes());
    }

    /// The error of a command.
    pub fn fail(&mut self, error: &CmdError) {
        self.error(error.text());
    }

    /// An integer.
    #[inline]
    pub fn int(&mut self, n: i64) {
        self.line(b':', n);
    }

    /// A length or count as an integer.
    #[inline]
    pub fn len(&mut self, n: usize) {
        self.line(b':', n as i64);
    }

    /// A string.
    #[inline]
    pub fn bulk(&mut self, bytes: &[u8]) {
        if !self.room(bytes.len() + number::INT_LEN + 5) {
            return;
        }
        self.put_line(b'$', bytes.len() as i64);
        self.put(bytes);
        self.buf.extend_from_slice(b"\r\n");
    }

    /// A string of `len` bytes, given in pieces.
    pub fn bulk_pieces<'a>(&mut self, len: usize, pieces: impl Iterator<Item = &'a [u8]>) {
        if !self.room(len + number::INT_LEN + 5) {
            return;
        }
        self.put_line(b'$', len as i64);
        pieces.for_each(|piece| self.put(piece));
        self.buf.extend_from_slice(b"\r\n");
    }

    /// An integer as a string.
    pub fn bulk_int(&mut self, n: i64) {
        let mut digits = [0; number::INT_LEN];
        self.bulk(number::write_int(n, &mut digits));
    }

    /// A string or null.
    pub fn bulk_or_null(&mut self, bytes: Option<&[u8]>) {
        match bytes {
            Some(bytes) => self.bulk(bytes),
            None => self.null(),
        }
    }

    /// Null (RESP2: the null string).
    pub fn null(&mut self) {
        match self.proto {
            Proto::Resp2 => self.raw(b"$-1\r\n"),
            Proto::Resp3 => self.raw(b"_\r\n"),
        }
    }

    /// Null in place of an array.
    pub fn null_array(&mut self) {
        match self.proto {
            Proto::Resp2 => self.raw(b"*-1\r\n"),
            Proto::Resp3 => self.raw(b"_\r\n"),
        }
    }

    /// Starts an array of `len` replies.
    pub fn array(&mut self, len: usize) {
        self.begin(b'*', len, len);
    }

    /// Starts a map of `pairs` pairs (RESP2: a flat array).
    pub fn map(&mut self, pairs: usize) {
        match self.proto {
            Proto::Resp2 => self.array(2 * pairs),
            Proto::Resp3 => self.begin(b'%', pairs, 2 * pairs),
        }
    }

    /// Starts a set of `len` replies (RESP2: an array).
    pub fn set(&mut self, len: usize) {
        match self.proto {
            Proto::Resp2 => self.array(len),
            Proto::Resp3 => self.begin(b'~', len, len),
        }
    }

    /// Starts a push message of `len` replies (RESP2: an array).
    pub fn push(&mut self, len: usize) {
        match self.proto {
            Proto::Resp2 => self.array(len),
            Proto::Resp3 => self.line(b'>', len as i64),
        }
    }

    /// A truth value (RESP2: 1 or 0).
    pub fn bool(&mut self, value: bool) {
        match (self.proto, value) {
            (Proto::Resp2, _) => self.int(i64::from(value)),
            (Proto::Resp3, true) => self.raw(b"#t\r\n"),
            (Proto::Resp3, false) => self.raw(b"#f\r\n"),
        }
    }

    /// A floating point number (RESP2: a string).
    pub fn double(&mut self, value: f64) {
        if self.muted {
            return;
        }
        self.meter.allows(cost::VISIT);
        self.number(&number::format_double(value));
    }

    /// A floating point number without an exponent, with 17 decimals.
    pub fn decimal(&mut self, value: f64) {
        if self.muted {
            return;
        }
        self.meter.allows(4 * cost::VISIT);
        self.number(&number::format_decimal(value));
    }

    /// A floating point number as text (RESP2: a string).
    pub fn number(&mut self, text: &str) {
        match self.proto {
            Proto::Resp2 => self.bulk(text.as_bytes()),
            Proto::Resp3 => self.text(b',', text.as_bytes()),
        }
    }

    /// An integer of any size, as decimal digits (RESP2: a string).
    pub fn big_number(&mut self, digits: &str) {
        match self.proto {
            Proto::Resp2 => self.bulk(digits.as_bytes()),
            Proto::Resp3 => self.text(b'(', digits.as_bytes()),
        }
    }

    /// Text with a format of three letters, such as `txt` (RESP2: a string).
    pub fn verbatim(&mut self, format: &str, text: &[u8]) {
        if self.proto == Proto::Resp2 {
            return self.bulk(text);
        }
        if !self.room(text.len() + number::INT_LEN + 9) {
            return;
        }
        self.put_line(b'=', (text.len() + 4) as i64);
        self.buf.extend_from_slice(&format.as_bytes()[..3]);
        self.buf.extend_from_slice(b":");
        self.buf.extend_from_slice(text);
        self.buf.extend_from_slice(b"\r\n");
    }

    /// Complete replies in pieces; each piece is dropped once it is copied.
    pub fn raw_pieces(&mut self, pieces: Vec<Bytes>) {
        if !self.room(pieces.iter().map(Bytes::len).sum()) {
            return;
        }
        pieces.into_iter().for_each(|piece| self.raw(&piece));
    }

    /// A complete reply as raw bytes.
    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        if self.room(bytes.len()) {
            self.buf.extend_from_slice(bytes);
        }
    }
}
