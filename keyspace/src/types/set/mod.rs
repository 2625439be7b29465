//! Sets and the commands on them.

mod algebra;
pub(crate) mod commands;
mod encoding;
mod exchange;
mod member;
mod small;
mod value;

pub(crate) use self::algebra::{Combination, Operation};
pub(crate) use self::member::Member;
pub(crate) use self::value::{Set, SetLimits, SetRef};
