//! JSON documents and the commands on them. [`quorate_json`] has their text and their paths.

pub(crate) mod commands;
mod encoding;
mod exchange;
mod page;
mod value;

pub(crate) use self::value::{Json, JsonRef};
