//! `string.gfind`, the old name of `string.gmatch`.
//!
//! Under [`Rules::Estimated`](crate::Rules::Estimated) it was Lua's C function, whose matching is not charged. Scripts
//! can observe charges and allocations, so this module makes the same calls of Lua as that function. Only the matcher
//! differs: it needs no stack, avoids exponential time where it can, and stops when the script is killed.

#![allow(unsafe_code)]

use std::ffi::c_int;

use mlua_sys::*;

use crate::arena;
use crate::frame::{Frame, enter_with};
use crate::libs::pattern::{Captured, Fault, MAX_CAPTURES, Matcher};
use crate::libs::string::gmatch;

unsafe extern "C-unwind" {
    fn quorate_stop(state: *mut lua_State) -> !;
}

/// Far more choices than the C function had stack for.
const CHOICES: usize = 1 << 20;
/// Maximum memory for remembering failed attempts, in bytes.
const MEMORY: usize = 64 << 20;

/// Returns the iterator, with the text, the pattern and the position to continue from as its upvalues.
pub unsafe extern "C-unwind" fn gfind(state: *mut lua_State) -> c_int {
    // Safety: plain calls of Lua, and nothing to drop.
    unsafe {
        if (*arena::header(state)).measured {
            return enter_with(state, gmatch);
        }
        luaL_checkstring(state, 1);
        luaL_checkstring(state, 2);
        lua_settop(state, 2);
        lua_pushinteger(state, 0);
        lua_pushcclosure(state, next, 3);
        1
    }
}

/// A match. It needs no drop, so errors may pass it.
struct Found {
    /// Where the search continues.
    next: usize,
    count: usize,
    captures: [Result<Captured, Fault>; MAX_CAPTURES],
}

/// Searches with twice as many steps in each round, until it has a result or the script is killed.
fn search(text: &[u8], pattern: &[u8], from: usize, is_killed: impl Fn() -> bool) -> Result<Option<Found>, Fault> {
    let mut steps = 1 << 16;
    let mut matcher = Matcher::new(text, pattern, true);
    matcher.max_choices = CHOICES;
    let whole = loop {
        matcher.steps = steps;
        match matcher.find(from) {
            Err(Fault::Exhausted) if !is_killed() => steps = steps.saturating_mul(2),
            result => break result?,
        }
        matcher.skip_repeated_attempts(MEMORY.min(steps as usize));
    };
    Ok(whole.map(|whole| Found {
        next: whole.end.max(whole.start + 1),
        count: matcher.captures().max(1),
        captures: std::array::from_fn(|index| matcher.capture(index, &whole)),
    }))
}

/// The iterator.
pub unsafe extern "C-unwind" fn next(state: *mut lua_State) -> c_int {
    // Safety: `gfind` made the upvalues, which keep both strings alive. Nothing here has to be dropped.
    unsafe {
        let [text, pattern] = [1, 2].map(|upvalue| {
            let mut length = 0;
            let start = lua_tolstring(state, lua_upvalueindex(upvalue), &mut length);
            std::slice::from_raw_parts(start.cast::<u8>(), length)
        });
        let from = lua_tointeger_(state, lua_upvalueindex(3)) as usize;
        let found = match search(text, pattern, from, || Frame::new(state).context().host.is_killed()) {
            Ok(Some(found)) => found,
            Ok(None) => return 0,
            Err(fault) => return raise(state, &fault),
        };
        lua_pushinteger(state, found.next as lua_Integer);
        lua_replace(state, lua_upvalueindex(3));
        luaL_checkstack_(state, found.count as c_int, c"too many captures".as_ptr());
        for capture in &found.captures[..found.count] {
            match capture {
                Ok(Captured::Part(part)) => lua_pushlstring_(state, text[part.start..].as_ptr().cast(), part.len()),
                Ok(Captured::Position(position)) => lua_pushinteger(state, *position as lua_Integer),
                Err(fault) => return raise(state, fault),
            }
        }
        found.count as c_int
    }
}

/// Raises the error of a search.
///
/// # Safety
/// Only for [`next`].
unsafe fn raise(state: *mut lua_State, fault: &Fault) -> c_int {
    let Fault::Malformed(message) = fault else {
        // Safety: the state lives in an arena.
        unsafe {
            (*arena::header(state)).kill();
            quorate_stop(state)
        }
    };
    // The message is the format, as in the C function: Lua allocates a string for each part of a format.
    let mut format = [0u8; 64];
    let bytes = message.bytes().flat_map(|byte| std::iter::repeat_n(byte, if byte == b'%' { 2 } else { 1 }));
    format[..63].iter_mut().zip(bytes).for_each(|(to, byte)| *to = byte);
    // Safety: the format ends with a zero and takes no arguments.
    unsafe { luaL_error(state, format.as_ptr().cast()) }
}
