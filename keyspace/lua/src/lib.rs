//! Runs Redis' Lua scripts (Lua 5.1) with the same result, bit for bit, on every machine.
//!
//! This crate knows RESP, but no command: a script reaches the keyspace through [`Host`].

mod api;
mod arena;
mod base;
mod convert;
#[allow(dead_code, reason = "libraries use it")]
mod frame;
mod functions;
mod libs;
#[cfg(test)]
mod limits;
mod numbers;
mod program;
mod redis;
mod shebang;
mod state;

pub use api::{Call, Error, Flags, Function, Halt, Host, LocalFailure, Rules, Stop};
pub use program::{Library, Program, run, run_function};
pub use redis::sha1;
pub use shebang::declared_flags;
