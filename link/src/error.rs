//! The error of links and sites. Its variant says whether the caller should retry.

/// Why a link or a site cannot proceed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Another attempt may succeed.
    #[error("{0}")]
    Temporary(String),
    /// The input ends within a command, a transaction or a field, which begins at this offset.
    #[error("the input is truncated: what begins at offset {0} is incomplete")]
    Truncated(u64),
    /// An operator must act.
    #[error("{0}")]
    Fatal(String),
}

impl Error {
    /// Whether a write may or may not have taken effect.
    ///
    /// This reads the code `UNKNOWN` in the text, because the enum is exhaustive and has no variant for it. Code that
    /// still has the `ExecError`, or the reply of a peer, matches on that instead.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Temporary(text) if text.starts_with("UNKNOWN ") || text.contains(": UNKNOWN "))
    }
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        Self::Temporary(error.to_string())
    }
}

/// Returns the first 200 bytes of untrusted text, with escapes that make it safe for a log line or a terminal.
pub(crate) fn shown(bytes: &[u8]) -> String {
    bytes[..bytes.len().min(200)].escape_ascii().to_string().replace("\\'", "'")
}
