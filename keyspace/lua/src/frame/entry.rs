//! The way from Lua into a native function, and back: runs it, and raises its error once it has dropped everything.

use std::ffi::{c_int, c_void};

use mlua_sys::*;

use super::{Error, Frame, Native};
use crate::arena;

unsafe extern "C-unwind" {
    fn quorate_rethrow(state: *mut lua_State) -> !;
    fn quorate_stop(state: *mut lua_State) -> !;
}

/// What [`enter`] does once the native function has dropped everything.
#[derive(Clone, Copy)]
enum Outcome {
    Return(c_int),
    Message,
    Argument(c_int),
    Value,
    Caught,
    Stop,
}

/// Runs a native function.
///
/// # Safety
/// Only for [`enter_with`].
unsafe fn run(state: *mut lua_State, native: Native) -> Outcome {
    // Safety: the header says that native code runs.
    let mut frame = unsafe { Frame::new(state) };
    let mut result = native(&mut frame);
    if let Err(Error::Type(number, expected)) = result {
        let message = format!("{expected} expected, got {}", frame.type_name(number));
        result = Err(Error::Argument(number, message.into()));
    }
    let (message, outcome): (&[u8], _) = match &result {
        Ok(count) => {
            assert!(*count as i32 <= frame.top(), "more results than values");
            return Outcome::Return(*count as c_int);
        }
        Err(Error::Value) => return Outcome::Value,
        Err(Error::Caught) => return Outcome::Caught,
        Err(Error::Stop | Error::Type(..)) => return Outcome::Stop,
        Err(Error::Message(message)) => (message, Outcome::Message),
        Err(Error::Argument(number, message)) => (message, Outcome::Argument(*number)),
    };
    // Room for the message, even if the stack is full.
    frame.pop((frame.top() - frame.arguments).max(0));
    if frame.push_string(message).is_ok() { outcome } else { Outcome::Stop }
}

/// What Lua calls for a native function, whose address is the first upvalue.
pub unsafe extern "C-unwind" fn enter(state: *mut lua_State) -> c_int {
    // Safety: only `push_function` makes functions that lead here.
    unsafe {
        enter_with(state, std::mem::transmute::<*mut c_void, Native>(lua_touserdata(state, LUA_GLOBALSINDEX - 1)))
    }
}

/// Runs a native function in place of the C function that Lua has called. Has nothing to drop when it raises.
///
/// # Safety
/// The caller must be that C function, and have nothing to drop either.
pub unsafe fn enter_with(state: *mut lua_State, native: Native) -> c_int {
    // Safety: the state lives in an arena.
    unsafe {
        let header = arena::header(state);
        (*header).left -= 50;
        if (*header).has_ended() {
            quorate_stop(state);
        }
        (*header).native = true;
        let outcome = run(state, native);
        (*header).native = false;
        if (*header).ending.is_some() {
            quorate_stop(state);
        }
        match outcome {
            Outcome::Return(count) => count,
            Outcome::Value => lua_error(state),
            Outcome::Caught => quorate_rethrow(state),
            Outcome::Stop => quorate_stop(state),
            Outcome::Argument(number) => luaL_argerror(state, number, lua_tostring(state, -1)),
            Outcome::Message => {
                luaL_where(state, 1);
                lua_insert(state, -2);
                lua_concat(state, 2);
                lua_error(state)
            }
        }
    }
}
