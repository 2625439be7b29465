//! Hashes and the commands on them.

pub(crate) mod commands;
mod encoding;
mod exchange;
mod field;
mod packed;
mod value;

pub(crate) use self::field::{Entry, LATEST_END};
pub(crate) use self::value::{Fields, Hash, HashLimits, HashRef};
