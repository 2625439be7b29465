//! Configuration: one table of settings, and their current values.
//!
//! A file and flags set the initial values of [`Settings`]; CONFIG SET changes them at run time. Names, units and
//! errors are those of Redis where it has the setting. Reading a setting costs an atomic load or a short lock, so every
//! command may do it.
//!
//! This module opens no socket and never contacts the group. It returns the changes that belong in the log
//! ([`Change::replicated`]) and notifies other modules of changes ([`Settings::on_change`]).

mod accepted;
mod change;
mod check;
mod cluster;
mod cores;
mod file;
mod load;
#[cfg(test)]
mod load_tests;
mod numbers;
mod redis_conf;
mod rewrite;
mod settings;
mod shapes;
mod spec;
mod table;
mod tenant;
mod typed;

pub use change::{Change, EVENTS, SetError};
pub use cluster::GivenSetting;
pub use cores::usable_cores;
pub use file::FileError;
pub(crate) use file::wide_encoding;
pub use load::{LoadError, read_secret};
pub use numbers::parse_size;
pub use rewrite::{RewriteError, write_whole};
pub use settings::{InvalidCombination, Settings, specs};
pub use shapes::BufferLimit;
pub use spec::{
    FACT, FIXED, HIDDEN, INERT, Kind, NEVER_SHOWN, PATH, PINNED, PROTECTED, REPEATED, REPLICATED, SENSITIVE, Spec,
    Value, WORDS, is_url,
};
pub use table::Id;
pub use tenant::CAPPED_SETTINGS;
pub use typed::{Allowance, Appendfsync, FollowerMode, LogFormat, LogLevel, ReadMode, TlsMode};

#[cfg(test)]
mod tests;
