//! Streams with their consumer groups, and the commands on them.

pub(crate) mod commands;
mod encoding;
mod exchange;
mod groups;
mod id;
mod rdb;
mod records;
pub(crate) mod sites;
mod trim;
mod value;

pub(crate) use self::id::Id;
pub(crate) use self::records::{put_string, strings};
pub(crate) use self::value::Stream;
