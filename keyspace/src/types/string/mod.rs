//! Strings, and the commands on them and on their bits.

pub(crate) mod commands;
mod exchange;
mod rope;
mod value;

pub(crate) use self::rope::{LONG, PAGE, Str};
pub(crate) use self::value::{FLAT, FORMS, PARTS, RAW, RDB_TYPE, StringValue, TEXT, read_flat};
