//! The libraries that scripts have, besides Lua's basic functions.
//!
//! To add one, write a file like `bit.rs` and add its [`Module`] to [`MODULES`].

mod bit;
mod cjson;
mod cmsgpack;
pub mod gfind;
mod json_text;
pub mod math;
mod pattern;
mod string;
mod structs;
#[cfg(test)]
mod tests;

use crate::frame::{Error, Frame, Native};

/// Values that a function may have on the stack.
pub const MAX_STACK: i32 = 8000;

/// A library: a global table of functions.
pub struct Module {
    pub name: &'static str,
    pub functions: &'static [(&'static str, Native)],
    /// Completes the table, which is its argument, with what is no function (`math.pi`, the metatable of strings).
    pub complete: Option<Native>,
}

/// `os`: the clock shows the script's work, because members would measure its time differently.
const OS: Module = Module { name: "os", functions: &[("clock", clock)], complete: None };

fn clock(frame: &mut Frame) -> Result<usize, Error> {
    let work = frame.context().budget - frame.left() as i64;
    frame.push_number(work as f64 / 1e9)?;
    Ok(1)
}

/// All libraries.
pub const MODULES: &[Module] =
    &[string::MODULE, math::MODULE, cjson::MODULE, structs::MODULE, cmsgpack::MODULE, bit::MODULE, OS];

/// Checks that this many more values fit on the stack.
fn check_stack(frame: &Frame, values: usize, message: &str) -> Result<(), Error> {
    if frame.top() as usize + values > MAX_STACK as usize {
        return Err(format!("stack overflow ({message})").into());
    }
    Ok(())
}
