//! The base layer: errors, arguments, replies, numbers, patterns, hashes, settings, byte encoding.

pub mod admission;
pub mod args;
pub mod buckets;
pub(crate) mod buffer;
pub(crate) mod ceiling;
pub mod colocation;
pub(crate) mod compact_arc;
#[doc(hidden)]
pub mod condition;
pub mod deferred;
pub(crate) mod dialect;
pub(crate) mod entry_budget;
pub mod error;
pub mod eviction;
pub(crate) mod flags;
pub mod glob;
mod grisu;
pub mod hasher;
pub mod level;
pub mod longdouble;
pub(crate) mod meter;
#[cfg(any(madsim, test))]
pub mod mutants;
pub mod number;
pub mod pause;
pub mod read_keys;
pub(crate) mod rejection;
pub(crate) mod relocate;
pub mod reply;
pub mod resp;
pub mod settings;
pub(crate) mod time;
pub(crate) mod wire;

/// Whether a deliberate fault is on. Only the simulator and this crate's unit tests have any.
#[cfg(any(madsim, test))]
macro_rules! mutant {
    ($name:ident) => {
        $crate::base::mutants::on($crate::base::mutants::Mutant::$name)
    };
}
#[cfg(not(any(madsim, test)))]
macro_rules! mutant {
    ($name:ident) => {
        false
    };
}
pub(crate) use mutant;
