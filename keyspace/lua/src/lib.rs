//! Runs Redis' Lua scripts (Lua 5.1) with the same result, bit for bit, on every machine.
//!
//! This crate knows RESP, but no command: a script reaches the keyspace through [`Host`].

mod api;
mod arena;
mod base;
pub mod cache;
#[cfg(test)]
mod charges;
mod context;
mod convert;
#[allow(dead_code, reason = "libraries use it")]
mod frame;
mod functions;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod libs;
#[cfg(test)]
mod limits;
mod numbers;
mod program;
mod redis;
mod sanitizer;
mod shebang;
mod stack;
mod state;
#[cfg(test)]
mod stock;
mod turns;
#[cfg(test)]
mod vulnerabilities;

pub use api::{Call, Error, Flags, Function, Halt, Host, LocalFailure, Rules, Stop};
pub use program::{Library, Program, check_memory, run, run_function};
pub use redis::sha1;
pub use shebang::declared_flags;
pub use turns::limit_large_scripts;
#[doc(hidden)]
pub use turns::take as await_script_turn;
