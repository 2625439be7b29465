//! The commands of RedisJSON 8.8. Clients match its replies and errors, however irregular they are.

mod access;
mod arithmetic;
mod read;
mod record;
mod set;
mod table;
mod update;

pub(crate) use self::set::show;
pub(crate) use self::table::COMMANDS;
