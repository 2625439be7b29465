//! The keyspace notifications of a source, from which a link that [scans](crate::scan) learns of changes.
//!
//! `subscription` subscribes to a master, and checks that it sends all notifications. `inbox` reads the subscriptions,
//! and collects the keys that they name. This file parses their messages.

mod inbox;
mod subscription;

pub(crate) use self::inbox::{Inbox, KeySet};
pub(crate) use self::subscription::{Channels, Subscription, check_scan, subscribe};
use crate::connection::Reply;
use crate::error::{Error, Result};

/// A subscription answers it after all earlier notifications.
const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";
/// The start of the temporary keys with which the link tests the notifications.
const PROBE_PREFIX: &str = "quorate-probe-";

/// The report that an event has happened to a key.
#[derive(PartialEq, Eq)]
struct Notification<'a> {
    db: u16,
    key: &'a [u8],
    event: &'a [u8],
}

impl<'a> Notification<'a> {
    /// Parses a `pmessage` on the channel `__keyspace@DB__:KEY` or `__keyevent@DB__:EVENT`. Its payload is the event or
    /// the key, whichever the channel lacks.
    fn parse(reply: &'a Reply) -> Option<Self> {
        let [_, _, channel, payload] = reply.items() else { return None };
        let (prefix, rest) = channel.bytes().split_at_checked("__keyspace@".len())?;
        let (digits, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'_')?);
        let db = std::str::from_utf8(digits).ok()?.parse().ok()?;
        let suffix = rest.strip_prefix(b"__:")?;

        Some(if prefix == b"__keyspace@" {
            Self { db, key: suffix, event: payload.bytes() }
        } else {
            Self { db, key: payload.bytes(), event: suffix }
        })
    }
}

/// Returns whether a message of a subscription answers [`PING`]. Fails if it is an error.
fn is_pong(reply: &Reply) -> Result<bool> {
    match reply {
        Reply::Error(error) => Err(Error::Temporary(format!("the source answers PING with: {error}"))),
        reply => Ok(reply.items().first().is_some_and(|first| first.text() == "pong")),
    }
}
