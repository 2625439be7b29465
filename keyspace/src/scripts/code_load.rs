//! Recognizes calls of SCRIPT LOAD and FUNCTION LOAD that would change nothing, so that a member can answer them
//! without the log.

use bytes::Bytes;

use crate::base::admission::Admission;
use crate::base::args::is;
use crate::base::error::CmdError;
use crate::base::reply::{Proto, ReplyBuf};
use crate::state::view::View;

/// A call of SCRIPT LOAD or FUNCTION LOAD.
pub struct CodeLoad<'a> {
    source: &'a [u8],
    sha1: String,
    kind: LoadKind<'a>,
}

enum LoadKind<'a> {
    Script,
    /// FUNCTION LOAD of the library with this name.
    NewLibrary(&'a [u8]),
    /// FUNCTION LOAD REPLACE of the library with this name.
    Replacement(&'a [u8]),
}

impl<'a> CodeLoad<'a> {
    /// Returns `None` for any other command.
    pub fn of(args: &'a [Bytes]) -> Option<Self> {
        let [command, subcommand, options @ .., source] = args else { return None };
        let kind = match options {
            _ if !is(subcommand, "load") => return None,
            [] if is(command, "script") => LoadKind::Script,
            [] if is(command, "function") => LoadKind::NewLibrary(library_name(source)?),
            [option] if is(command, "function") && is(option, "replace") => {
                LoadKind::Replacement(library_name(source)?)
            }
            _ => return None,
        };
        Some(Self { source, sha1: quorate_lua::sha1(source), kind })
    }

    /// The code that the call loads.
    pub fn source(&self) -> &'a [u8] {
        self.source
    }

    /// Whether a shard has the code already. A script that only EVAL has cached does not count, because it can be
    /// evicted.
    pub fn is_stored_in(&self, view: &View) -> bool {
        match self.kind {
            LoadKind::Script => view.script_and_permanence(self.sha1.as_bytes()).is_some_and(|(_, stays)| stays),
            LoadKind::NewLibrary(name) | LoadKind::Replacement(name) => {
                view.library(name).as_deref() == Some(self.source)
            }
        }
    }

    /// The reply that the call would get from the log, if the shard has the code already and would accept the call.
    pub fn reply_if_stored(&self, view: &View, admission: &Admission<'_>) -> Option<Bytes> {
        let is_user_current = view.restricted_user(admission).is_ok();
        if !is_user_current || !self.is_stored_in(view) {
            return None;
        }

        // These replies are the same in both protocols.
        let mut out = ReplyBuf::new(Proto::Resp2);
        match self.kind {
            LoadKind::Script => out.bulk(self.sha1.as_bytes()),
            _ if view.read_only().is_some() => return None,
            LoadKind::NewLibrary(name) => out.fail(&CmdError::library_exists(name)),
            LoadKind::Replacement(name) => out.bulk(name),
        }
        Some(out.take())
    }
}

/// The name in the first line of a library. A wrong guess does no harm, because the stored source must be equal too.
fn library_name(source: &[u8]) -> Option<&[u8]> {
    let first_line = source.split(|byte| *byte == b'\n').next()?;
    first_line.split(u8::is_ascii_whitespace).find_map(|word| word.strip_prefix(b"name="))
}
