//! Errors that are replies: deterministic, the same on every member, with Redis' texts.
//!
//! Problems of the member itself, such as damaged bytes, are [`Corrupt`] and stop the member.

mod decode;

use std::borrow::Cow;

pub use self::decode::ErrorCode;

/// The error reply of a command, without the leading `-`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CmdError(Cow<'static, str>);

impl CmdError {
    /// The key holds a value of another type.
    pub const WRONG_TYPE: Self = Self::fixed("WRONGTYPE Operation against a key holding the wrong kind of value");
    /// Invalid or contradictory options.
    pub const SYNTAX: Self = Self::fixed("ERR syntax error");
    /// Not a 64-bit integer.
    pub const NOT_INTEGER: Self = Self::fixed("ERR value is not an integer or out of range");
    /// Not a number.
    pub const NOT_FLOAT: Self = Self::fixed("ERR value is not a valid float");
    /// The command needs an existing key.
    pub const NO_SUCH_KEY: Self = Self::fixed("ERR no such key");
    /// A number outside the valid range.
    pub const OUT_OF_RANGE: Self = Self::fixed("ERR value is out of range");
    /// A number that must be positive.
    pub const NOT_POSITIVE: Self = Self::fixed("ERR value is out of range, must be positive");
    /// A database number that does not exist.
    pub const DB_RANGE: Self = Self::fixed("ERR DB index is out of range");
    /// An invalid cursor.
    pub const BAD_CURSOR: Self = Self::fixed("ERR invalid cursor");
    /// The result exceeds 64 bits.
    pub const OVERFLOW: Self = Self::fixed("ERR increment or decrement would overflow");
    /// The result is not a finite number.
    pub const NAN_OR_INF: Self = Self::fixed("ERR increment would produce NaN or Infinity");
    /// A string longer than `proto-max-bulk-len`.
    pub const TOO_LONG: Self = Self::fixed("ERR string exceeds maximum allowed size (proto-max-bulk-len)");
    /// The command, or the transaction up to it, needs more memory than `write-memory-limit`.
    pub const TOO_MUCH_MEMORY: Self = Self::fixed(
        "ERR command not executed: it exceeds the memory limit of one command or transaction (write-memory-limit)",
    );
    /// The command may need memory, and the member uses more than `maxmemory`.
    pub const OUT_OF_MEMORY: Self = Self::fixed("OOM command not allowed when used memory > 'maxmemory'.");
    /// The command, script or transaction would exceed the [`Ceiling`](crate::Ceiling) of its tenant.
    pub const OVER_QUOTA: Self = Self::fixed(
        "OOM command not allowed: it would exceed the tenant's quota ('maxmemory'); nothing was changed. Delete data, or ask \
         for a larger quota",
    );
    /// The command panicked.
    pub const PANICKED: Self =
        Self::fixed("PANIC The command triggered a bug in the server and changed nothing; see the server's log");

    /// An error with a fixed text, usable in constants.
    pub const fn fixed(text: &'static str) -> Self {
        Self(Cow::Borrowed(text))
    }

    /// An error with a composed text. Replaces line breaks by blanks, because an error reply is one line.
    pub fn new(text: impl Into<String>) -> Self {
        let mut text: String = text.into();
        if text.contains(['\r', '\n']) {
            text = text.replace(['\r', '\n'], " ");
        }
        Self(Cow::Owned(text))
    }

    /// The reply exceeds the maximum size of a reply.
    pub fn reply_too_large(limit: usize) -> Self {
        Self::new(format!("ERR the command was executed, but its reply was not sent because it exceeds {limit} bytes"))
    }

    /// The member has no memory for the reply of a read.
    pub const NO_MEMORY_FOR_REPLY: Self = Self::fixed(
        "OOM the reply exceeds the available memory (reply-memory-limit, memory-limit): try again later, or read less data",
    );

    /// A read needs more keys from flash than the member has room for.
    pub(crate) const NO_MEMORY_FOR_LOAD: Self = Self::fixed(
        "OOM the command has to load more from flash than fits into memory-limit; nothing was changed. Try again later, read \
         less data, or raise the limit",
    );

    /// Wrong number of arguments. `name` is the command in Redis' notation (`get`, `object|encoding`).
    pub fn arity(name: &str) -> Self {
        Self::new(format!("ERR wrong number of arguments for '{name}' command"))
    }

    /// An invalid TTL; `name` is the command.
    pub fn invalid_expire(name: &str) -> Self {
        Self::new(format!("ERR invalid expire time in '{name}' command"))
    }

    /// The command does not exist.
    pub fn unknown_command(args: &[&[u8]]) -> Self {
        Self::new(String::from_utf8_lossy(&Self::unknown_command_line(args)))
    }

    /// The text of [`CmdError::unknown_command`] with the client's bytes unchanged. Like Redis, shows at most 128 bytes
    /// of the name and of the arguments.
    pub fn unknown_command_line(args: &[&[u8]]) -> Vec<u8> {
        let name = args.first().copied().unwrap_or_default();
        let mut shown = Vec::new();
        for arg in args.iter().skip(1) {
            if shown.len() >= 128 {
                break;
            }
            let room = 128 - shown.len();
            shown.extend_from_slice(&[b"'", up_to_zero(&arg[..arg.len().min(room)]), b"' "].concat());
        }
        let name = up_to_zero(&name[..name.len().min(128)]);
        let mut line = [b"ERR unknown command '", name, b"', with args beginning with: ", &shown].concat();
        for byte in line.iter_mut().filter(|byte| matches!(byte, b'\r' | b'\n')) {
            *byte = b' ';
        }
        line
    }

    /// The subcommand does not exist; `container` is the command.
    pub fn unknown_subcommand(container: &str, sub: &[u8]) -> Self {
        let hint = container.to_ascii_uppercase();
        Self::new(format!("ERR unknown subcommand '{}'. Try {hint} HELP.", lossy(&sub[..sub.len().min(128)])))
    }

    /// A wrong subcommand, or wrong arguments for it; `container` is the command in upper case.
    pub fn subcommand_syntax(container: &str, sub: &[u8]) -> Self {
        let sub = lossy(&sub[..sub.len().min(128)]);
        Self::new(format!("ERR unknown subcommand or wrong number of arguments for '{sub}'. Try {container} HELP."))
    }

    /// An argument as error texts show it.
    pub fn shown(arg: &[u8]) -> Cow<'_, str> {
        lossy(arg)
    }

    /// The beginning of an argument that can be very long, as error texts show it.
    pub fn excerpt(arg: &[u8]) -> Cow<'_, str> {
        lossy(&arg[..arg.len().min(100)])
    }

    /// The error line without `-` and line end.
    pub fn text(&self) -> &str {
        &self.0
    }
}

/// Up to the first zero byte, where Redis' text ends, too.
fn lossy(bytes: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(up_to_zero(bytes))
}

fn up_to_zero(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// An entry or a chunk that cannot be decoded. The member must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Corrupt {
    /// The bytes are damaged.
    #[error("corrupt {what}: {why}")]
    Bytes {
        /// What was decoded.
        what: &'static str,
        /// The problem.
        why: &'static str,
    },
    /// Another version wrote the bytes.
    #[error(
        "a {what} has format version {found}, but this version of quorate supports only version {known}: run the \
         version that wrote it; nothing was changed"
    )]
    Version {
        /// What was decoded.
        what: &'static str,
        /// Version of the bytes.
        found: u8,
        /// The supported version.
        known: u8,
    },
    /// The group has a feature level that this build does not support.
    #[error(
        "a {what} needs feature level {needed}, but this version of quorate supports only levels up to {known}: run a \
         newer version ({}); nothing was changed",
        super::level::required_version(*needed)
    )]
    Level {
        /// What was decoded.
        what: &'static str,
        /// The required level.
        needed: u8,
        /// The highest supported level.
        known: u8,
    },
    /// An entry uses a feature that this build does not have.
    #[error("the group uses a {what} that this version of quorate does not support: run a newer version")]
    Unknown {
        /// The feature.
        what: &'static str,
    },
}

impl Corrupt {
    /// Whether the bytes are intact, but written by another version.
    pub fn is_of_other_version(&self) -> bool {
        !matches!(self, Corrupt::Bytes { .. })
    }
}
