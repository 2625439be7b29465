//! Recognizes errors by their text. Replies of log entries and of other members carry nothing else.
//!
//! Invariant: the texts in this file never change, because members of older versions send and expect them.

use bytes::Bytes;

use super::CmdError;

/// The first word of an error, with the text after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorCode<'a> {
    /// `ERR`: a retry would fail again.
    Invalid(&'a str),
    /// `TRYAGAIN`: a retry may succeed.
    TryAgain(&'a str),
    /// `NOTBUSY`: no script is running.
    NotBusy,
    /// Any other code.
    Other,
}

impl CmdError {
    /// The shard does not own the keys.
    pub const KEYS_MOVING: Self = Self::fixed("TRYAGAIN The keys are moving to another shard; nothing was done");
    /// A load has two values for one key.
    pub const DUPLICATE_KEY: Self = Self::fixed("ERR the key occurs twice");
    /// A joining site has drawn the id of another site, and must draw again.
    #[doc(hidden)]
    pub const SITE_ID_TAKEN: Self =
        Self::fixed("ERR the site was not added, because its random id was used before. Join again");
    /// FUNCTION DELETE names no library.
    pub const NO_LIBRARY: Self = Self::fixed("ERR Library not found");

    /// Whether a reply is an error.
    #[inline]
    pub fn is_in(reply: &[u8]) -> bool {
        reply.first() == Some(&b'-')
    }

    /// This error as a reply.
    pub fn to_reply(&self) -> Bytes {
        format!("-{}\r\n", self.text()).into()
    }

    /// The error in a single reply, if it is one.
    #[inline]
    pub fn of_reply(reply: &[u8]) -> Option<Self> {
        Some(Self::new(String::from_utf8_lossy(reply.strip_prefix(b"-")?.trim_ascii_end())))
    }

    /// The code of this error.
    pub fn code(&self) -> ErrorCode<'_> {
        match self.text().split_once(' ') {
            Some(("ERR", why)) => ErrorCode::Invalid(why),
            Some(("TRYAGAIN", why)) => ErrorCode::TryAgain(why),
            Some(("NOTBUSY", _)) => ErrorCode::NotBusy,
            _ => ErrorCode::Other,
        }
    }

    /// The text for use in another message: without the code `ERR`, but with any other.
    pub fn reason(&self) -> &str {
        if let ErrorCode::Invalid(why) = self.code() { why } else { self.text() }
    }

    /// Whether this is [`CmdError::unknown_command`].
    pub fn is_unknown_command(&self) -> bool {
        self.text().starts_with("ERR unknown command ")
    }

    pub(crate) fn library_exists(name: &[u8]) -> Self {
        Self::new(format!("ERR Library '{}' already exists", Self::shown(name)))
    }

    /// Whether FUNCTION RESTORE has failed because a library exists.
    pub fn is_library_conflict(&self) -> bool {
        self.text().starts_with("ERR Library ") && self.text().ends_with(" already exists")
    }

    /// The name of the library, if FUNCTION LOAD has failed because it exists.
    pub fn existing_library(&self) -> Option<&str> {
        self.text().strip_prefix("ERR Library '")?.strip_suffix("' already exists")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_recognized_in_replies() {
        let error = |reply: &str| CmdError::of_reply(reply.as_bytes()).unwrap();
        assert_eq!(CmdError::of_reply(b"+ERR no\r\n"), None);
        assert_eq!(error("-ERR Library not found\r\n"), CmdError::NO_LIBRARY);
        assert_eq!(error("-TRYAGAIN a b\r\n").code(), ErrorCode::TryAgain("a b"));
        assert_eq!(error("-ERROR a\r\n").code(), ErrorCode::Other);
        assert_eq!([error("-ERR a b\r\n").reason(), error("-OOM a\r\n").reason()], ["a b", "OOM a"]);
        assert_eq!(CmdError::library_exists(b"lib").existing_library(), Some("lib"));
        assert!(CmdError::unknown_command(&[b"x"]).is_unknown_command());
        assert!(!CmdError::unknown_subcommand("acl", b"x").is_unknown_command());
    }
}
