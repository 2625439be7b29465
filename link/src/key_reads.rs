//! Reads single keys of the source, and compares them with the link's copy. `verify` and `scan` both do that.
//!
//! A read is two pipelined commands: one for the value, and one for the expiry.

use quorate_keyspace::base::resp::put_command;
use quorate_keyspace::keyspace::link::KeySummary;
use quorate_raft::blocking;
use quorate_shard::shard::executor::Executor;

use crate::connection::{Connection, Reply};
use crate::error::{Error, Result, shown};
use crate::stream::LARGEST;

/// A larger payload is decoded on another thread.
const INLINE_BYTES: usize = 64 << 10;
/// By how much two expiries may differ if the source is older than Redis 7.0. It replicates TTLs relative to the time
/// of their arrival.
const RELATIVE_TTL_TOLERANCE_MS: u64 = 10_000;
/// The reply to PTTL and PEXPIRETIME for a key that does not exist. A key without an expiry gives -1.
const NO_KEY: i64 = -2;

/// The command that reads the value of a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ValueCommand {
    Exists,
    Dump,
    /// The command with this name, which returns the length for the key's type.
    Length(&'static str),
}

/// The command that reads the expiry of a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExpiryCommand {
    /// PEXPIRETIME.
    Absolute,
    /// PTTL, for a source with a node that is older than Redis 7.0.
    Relative,
}

/// How a node is asked for a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Access {
    /// The node owns the key's slot.
    Owner,
    /// The slot is moving to the node, so ASKING precedes each command.
    Asking,
}

/// The commands that read one key.
#[derive(Clone, Copy)]
pub(crate) struct KeyRead {
    pub(crate) value: ValueCommand,
    pub(crate) expiry: ExpiryCommand,
}

impl KeyRead {
    /// Appends the commands to a pipeline.
    pub(crate) fn put(self, pipeline: &mut Vec<u8>, key: &[u8], access: Access) {
        let value_name = match self.value {
            ValueCommand::Exists => "EXISTS",
            ValueCommand::Dump => "DUMP",
            ValueCommand::Length(name) => name,
        };
        let expiry_name = match self.expiry {
            ExpiryCommand::Absolute => "PEXPIRETIME",
            ExpiryCommand::Relative => "PTTL",
        };

        for name in [value_name, expiry_name] {
            if access == Access::Asking {
                put_command(pipeline, &[b"ASKING"]);
            }
            put_command(pipeline, &[name.as_bytes(), key]);
        }
    }

    /// Waits for the replies to the commands that [`KeyRead::put`] has added.
    pub(crate) async fn receive(self, connection: &mut Connection, access: Access) -> Result<SourceKey> {
        let value = next_reply(connection, access).await?;
        let expiry = next_reply(connection, access).await?;
        Ok(SourceKey { read: self, value, expiry })
    }
}

/// Runs one command on a key.
pub(crate) async fn ask_for_key(connection: &mut Connection, call: &[Vec<u8>], access: Access) -> Result<Reply> {
    let mut commands = Vec::new();
    if access == Access::Asking {
        put_command(&mut commands, &[b"ASKING"]);
    }
    put_command(&mut commands, &Vec::from_iter(call.iter().map(Vec::as_slice)));
    connection.send(&commands).await?;
    next_reply(connection, access).await
}

/// Waits for the reply to the next command, after that to its ASKING.
async fn next_reply(connection: &mut Connection, access: Access) -> Result<Reply> {
    if access == Access::Asking
        && let Reply::Error(error) = connection.reply().await?
    {
        return Err(Error::Fatal(format!("the source answers ASKING with: {error}; grant the link's user +asking")));
    }
    connection.reply().await
}

/// A key of the source, as the replies to a [`KeyRead`] describe it.
pub(crate) struct SourceKey {
    pub(crate) read: KeyRead,
    pub(crate) value: Reply,
    pub(crate) expiry: Reply,
}

impl SourceKey {
    /// Returns the number in the reply for the expiry, which is negative without one. `None` if the key does not exist.
    pub(crate) fn expiry_number(&self) -> Option<i64> {
        self.expiry.text().parse::<i64>().ok().filter(|number| *number != NO_KEY)
    }

    /// Returns whether the link's copy of the key equals this one, as far as the commands of the read can show.
    pub(crate) async fn equals(&self, copy: Option<KeySummary>, primary: &Executor) -> bool {
        let engine = primary.engine();
        let now_ms = engine.now_ms();

        // The copy keeps an expired key until the source deletes it.
        let Some(expiry) = self.expiry_number() else { return copy.is_none_or(|copy| copy.last_expiry <= now_ms) };
        let Some(copy) = copy else { return false };

        let has_same_expiry = match (copy.expire_at, u64::try_from(expiry).ok()) {
            (Some(expire_at), Some(ttl_ms)) if self.read.expiry == ExpiryCommand::Relative => {
                expire_at.abs_diff(now_ms + ttl_ms) < RELATIVE_TTL_TOLERANCE_MS
            }
            (ours, theirs) => ours == theirs,
        };

        match self.read.value {
            ValueCommand::Exists => true,
            _ if !has_same_expiry => false,
            ValueCommand::Length(_) => self.value.text().parse() == Ok(copy.length),
            ValueCommand::Dump => {
                let is_small = self.value.bytes().len().max(copy.length) <= INLINE_BYTES;
                let view = engine.current();
                let payload = self.value.clone();
                let compare = move || copy.has_value_of(&view, payload.bytes(), LARGEST);
                if is_small { compare() } else { blocking(compare).await.unwrap_or(false) }
            }
        }
    }
}

/// Returns the error for a key whose read the source has rejected.
pub(crate) fn unreadable_key(key: &[u8], error: &str) -> Error {
    Error::Temporary(format!("the source does not return the key \"{}\": {error}", shown(key)))
}
