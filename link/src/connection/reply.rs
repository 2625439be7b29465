//! Reads the replies of another server. They are not trusted, so their sizes are checked before they have arrived.

use bytes::Bytes;
use quorate_common::resp::{self, Awaited, ReplyScanner, parse_reply};

use crate::error::{Error, Result, shown};
use crate::input::{Input, LONGEST_LINE, Source};
use crate::stream::LARGEST;

/// Maximum number of values that a reply may announce.
const MOST_VALUES: u64 = 1 << 20;
/// Maximum size of a reply: the largest string, and a few others around it.
const LONGEST_REPLY: usize = LARGEST + (1 << 20);

/// A reply of RESP2, with the text of errors made safe for logs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Reply {
    Null,
    /// A string or a number.
    Text(Bytes),
    Array(Vec<Reply>),
    Error(String),
}

impl Reply {
    /// Returns `None` for a type of RESP3.
    fn of(reply: resp::Reply) -> Option<Self> {
        Some(match reply {
            resp::Reply::Null => Self::Null,
            resp::Reply::Simple(text) | resp::Reply::Bulk(text) => Self::Text(text),
            resp::Reply::Int(number) => Self::Text(number.to_string().into()),
            resp::Reply::Array(items) => Self::Array(items.into_iter().map(Self::of).collect::<Option<_>>()?),
            resp::Reply::Error(text) => Self::Error(shown(&text)),
            _ => return None,
        })
    }

    /// Decodes a whole reply.
    pub(crate) fn decode(bytes: &Bytes) -> Option<Self> {
        Self::of(parse_reply(bytes).ok()??.0)
    }

    /// Returns the bytes of a string or a number, and none for any other reply.
    pub(crate) fn bytes(&self) -> &[u8] {
        if let Self::Text(bytes) = self { bytes } else { &[] }
    }

    /// Like [`Reply::bytes`], but also empty if the bytes are not UTF-8.
    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(self.bytes()).unwrap_or_default()
    }

    pub(crate) fn is_error(&self) -> bool {
        matches!(self, Self::Error(_))
    }

    /// Returns the items of an array, and none for any other reply.
    pub(crate) fn items(&self) -> &[Self] {
        if let Self::Array(items) = self { items } else { &[] }
    }
}

/// Waits for the next reply.
pub(super) async fn read_reply(input: &mut Input<impl Source>) -> Result<Reply> {
    let not_resp =
        || Error::Temporary("the server does not speak RESP: check the port, and whether it needs TLS".into());

    // A master sends empty lines while it prepares its reply to PSYNC.
    while input.peek(1).await?[0].is_ascii_whitespace() {
        input.advance(1);
    }

    let mut scanner = ReplyScanner::default();
    let length = loop {
        if let Some(length) = scanner.next(&input.buffer).map_err(|_| not_resp())? {
            break length;
        }
        let Awaited { values, line_bytes, string_bytes } = scanner.awaited(&input.buffer);
        let is_endless = input.buffer.len() > LONGEST_REPLY;
        if values > MOST_VALUES || line_bytes > LONGEST_LINE || string_bytes > LARGEST || is_endless {
            return Err(not_resp());
        }
        input.peek(input.buffer.len() + 1).await?;
    };

    Reply::decode(&input.take(length).await?).ok_or_else(not_resp)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn read(bytes: &[u8], piece_bytes: usize) -> Result<Reply> {
        read_reply(&mut Input::new((bytes, piece_bytes))).now_or_never().unwrap()
    }

    #[test]
    fn a_reply_may_arrive_in_pieces_after_empty_lines() {
        let bytes = b"\n\n*4\r\n:-7\r\n$-1\r\n*1\r\n$2\r\n\r\n\r\n-ERR \x1b\r\n";
        let inner = Reply::Array(vec![Reply::Text("\r\n".into())]);
        let expected = [Reply::Text("-7".into()), Reply::Null, inner, Reply::Error("ERR \\x1b".into())];
        for piece_bytes in 1..bytes.len() {
            assert_eq!(read(bytes, piece_bytes).unwrap().items(), expected);
        }
    }

    #[test]
    fn a_reply_beyond_the_limits_is_refused_before_it_has_arrived() {
        let long_line = "+".repeat(LONGEST_LINE + 1);
        for start in ["HTTP/1.1", "$1073741825\r\n", "*1048577\r\n", "#t\r\n", &long_line] {
            let error = read(start.as_bytes(), 100).unwrap_err().to_string();
            assert!(error.contains("does not speak RESP"), "{start:.20}: {error}");
        }
    }
}
