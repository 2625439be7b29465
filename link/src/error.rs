//! Why a link does not proceed.

/// See the module's documentation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Another attempt may succeed.
    #[error("{0}")]
    Temporary(String),
    /// The input ends in the middle of something, which begins at this offset.
    #[error("the input is truncated: what begins at offset {0} is incomplete")]
    Truncated(u64),
    /// An operator must act.
    #[error("{0}")]
    Fatal(String),
}

impl Error {
    /// Whether a write may or may not have taken effect.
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

/// Text of a source or a file, made safe for a log line or a terminal.
pub(crate) fn shown(bytes: &[u8]) -> String {
    bytes[..bytes.len().min(200)].escape_ascii().to_string().replace("\\'", "'")
}
