//! Bloom filters and the commands on them. They have the exact bits of RedisBloom, so that imported filters keep
//! working.

mod budget;
pub(crate) mod commands;
mod encoding;
mod value;

pub(crate) use self::value::Bloom;
