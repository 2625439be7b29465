//! Protocol errors. The texts are Redis', because clients and its test suite match on them.

use thiserror::Error;

/// A violation of the protocol by a request. The connection must be closed after the reply, because the start of the
/// next request is unknown.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ProtocolError {
    /// The array length is not a number or out of range.
    #[error("invalid multibulk length")]
    InvalidMultibulkLength,
    /// A bulk's length is not a number, negative, or above `proto-max-bulk-len`.
    #[error("invalid bulk length")]
    InvalidBulkLength,
    /// An argument does not begin with `$`.
    #[error("expected '$', got '{}'", shown(*.0))]
    ExpectedDollar(u8),
    /// The array header is too long.
    #[error("too big mbulk count string")]
    TooBigMultibulkCount,
    /// The header of an argument is too long.
    #[error("too big bulk count string")]
    TooBigBulkCount,
    /// The inline request is too long.
    #[error("too big inline request")]
    TooBigInline,
    /// Quotes in an inline request are not closed, or closed inside a word.
    #[error("unbalanced quotes in request")]
    UnbalancedQuotes,
    /// More arguments than an unauthenticated client may send.
    #[error("unauthenticated multibulk length")]
    UnauthenticatedMultibulkLength,
    /// A longer argument than an unauthenticated client may send.
    #[error("unauthenticated bulk length")]
    UnauthenticatedBulkLength,
}

impl ProtocolError {
    /// The error line without the leading `-` and the line end. It is not text, because it may quote received bytes.
    pub fn reply(&self) -> Vec<u8> {
        let text = format!("ERR Protocol error: {self}");
        match self {
            Self::ExpectedDollar(byte @ 0x80..) => [&text.as_bytes()[..text.len() - 3], &[*byte, b'\'']].concat(),
            _ => text.into_bytes(),
        }
    }
}

/// Like Redis, replace a line end with a blank, because it would end the error line.
fn shown(byte: u8) -> char {
    match byte {
        b'\r' | b'\n' => ' ',
        byte => char::from(byte),
    }
}

/// A violation of the protocol by a reply.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum BadReply {
    /// No reply type begins with this byte.
    #[error("a reply cannot begin with byte 0x{0:02x}")]
    Kind(u8),
    /// The number in a header is invalid or out of range.
    #[error("a reply's length or number is not valid")]
    Number,
    /// A bulk string has no line end at its end.
    #[error("a bulk string of a reply does not end where its length says")]
    BulkEnd,
    /// The reply is nested too deeply.
    #[error("a reply is nested too deep")]
    Depth,
}
