//! Lists and the commands on them.

pub(crate) mod commands;
mod encoding;
mod exchange;
mod small;
mod value;

pub(crate) use self::value::{End, List, ListLimits, ListRef};
