//! Errors, and the limit that all modules check.

/// A document has at most this many levels of arrays and objects.
pub const MAX_DEPTH: usize = 127;

/// The text of an error reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error(pub String);

impl From<&str> for Error {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

pub(crate) type Result<T> = std::result::Result<T, Error>;
