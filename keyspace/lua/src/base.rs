//! Replacements for some of Lua's basic functions, for compatibility with Redis or to enforce the budget.
//!
//! These are no [`Native`](crate::frame::Native)s: they call Lua in protected mode, or Lua's own functions. Nothing in
//! them has to be dropped, so errors may pass.

#![allow(unsafe_code)]

use std::ffi::{CStr, c_int};

use mlua_sys::*;

use crate::arena;
use crate::libs::gfind::gfind;

unsafe extern "C-unwind" {
    fn quorate_readonly(state: *mut lua_State, index: c_int) -> c_int;
    fn quorate_stop(state: *mut lua_State) -> !;
    fn quorate_mark_finalized(state: *mut lua_State, index: c_int);
    fn quorate_memory(state: *mut lua_State) -> usize;
    fn quorate_prepare(state: *mut lua_State);
    fn quorate_redirect(state: *mut lua_State, index: c_int, code: lua_CFunction);
}

/// Instructions between looks at the budget, and the nanoseconds that they take.
pub const STEP: c_int = 1000;
pub const STEP_TIME: i64 = 8000;

/// Nanoseconds of a call in protected mode.
const CALL: i64 = 200;

/// Calls the function whose address is the second upvalue. A function that catches errors must not catch the end of the
/// script.
unsafe extern "C-unwind" fn guard(state: *mut lua_State) -> c_int {
    // Safety: `install` made the upvalues.
    unsafe {
        let original: lua_CFunction = std::mem::transmute(lua_touserdata(state, LUA_GLOBALSINDEX - 2));
        (*arena::header(state)).left -= CALL;
        let results = original(state);
        if (*arena::header(state)).has_ended() {
            quorate_stop(state);
        }
        results
    }
}

/// Redis' `pcall`: of a table with a field `err`, a script gets that field.
unsafe extern "C-unwind" fn pcall(state: *mut lua_State) -> c_int {
    // Safety: plain calls of Lua, with as many values as they need.
    unsafe {
        (*arena::header(state)).left -= CALL;
        luaL_checkany(state, 1);
        lua_pushboolean(state, 1);
        lua_insert(state, 1);
        let status = lua_pcall(state, lua_gettop(state) - 2, LUA_MULTRET, 0);
        if (*arena::header(state)).has_ended() {
            quorate_stop(state);
        }
        if status != 0 {
            lua_remove(state, 1);
            if lua_istable(state, -1) != 0 {
                lua_getfield_(state, -1, c"err".as_ptr());
                if lua_isstring(state, -1) != 0 {
                    lua_replace(state, -2);
                }
            }
            lua_pushboolean(state, 0);
            lua_insert(state, 1);
        }
        lua_gettop(state)
    }
}

unsafe extern "C-unwind" fn setmetatable(state: *mut lua_State) -> c_int {
    // Safety: it is a table where it is taken for one.
    unsafe {
        if lua_istable(state, 1) != 0 && quorate_readonly(state, 1) != 0 {
            lua_pushstring_(state, c"Attempt to modify a readonly table".as_ptr());
            lua_error(state);
        }
        guard(state)
    }
}

/// `coroutine.create` and `coroutine.wrap`. A coroutine may run some time before the budget's hook counts its
/// instructions. `shim.h` measures that time.
unsafe extern "C-unwind" fn new_coroutine(state: *mut lua_State) -> c_int {
    // Safety: as in `guard`.
    unsafe {
        if !(*arena::header(state)).measured {
            (*arena::header(state)).left -= STEP_TIME;
        }
        guard(state)
    }
}

unsafe extern "C-unwind" fn newproxy(state: *mut lua_State) -> c_int {
    // Safety: the function pushes its result.
    unsafe {
        let results = guard(state);
        quorate_mark_finalized(state, -1);
        results
    }
}

/// Estimates a collection, unless `shim.h` measures it. The collector's pace stays as it is: one that never rests would
/// cost more than the allocator charges.
unsafe extern "C-unwind" fn collectgarbage(state: *mut lua_State) -> c_int {
    // Safety: an option is a text, or not one of these.
    unsafe {
        let option = lua_tostring(state, 1);
        let option = if option.is_null() { c"" } else { CStr::from_ptr(option) };
        if option == c"setpause" || option == c"setstepmul" {
            lua_pushnumber(state, 200.0);
            return 1;
        }
        if option != c"count" && !(*arena::header(state)).measured {
            (*arena::header(state)).left -= quorate_memory(state) as i64 / 2;
        }
        guard(state)
    }
}

/// Replaces a function in the table on top of the stack.
///
/// # Safety
/// The state must be live, and memory must suffice. The old function must be one of Lua's own.
unsafe fn install(state: *mut lua_State, name: &CStr, function: lua_CFunction) {
    // Safety: see above.
    unsafe {
        lua_getfield_(state, -1, name.as_ptr());
        let original = lua_tocfunction(state, -1).expect("a function of Lua");
        if lua_getupvalue(state, -1, 1).is_null() {
            lua_pushnil(state);
        }
        lua_pushlightuserdata(state, original as *mut _);
        lua_pushcclosure(state, function, 2);
        lua_setfield(state, -3, name.as_ptr());
        lua_pop(state, 1);
    }
}

/// Lua's own libraries. The modules in `libs` replace some of their functions.
const LIBRARIES: &[(&CStr, lua_CFunction)] =
    &[(c"", luaopen_base), (c"table", luaopen_table), (c"string", luaopen_string), (c"math", luaopen_math)];

/// Opens the basic functions and Lua's own libraries.
///
/// # Safety
/// The state must be new, and native code must run.
pub unsafe fn open(state: *mut lua_State) {
    // Safety: memory suffices, so nothing here can fail.
    unsafe {
        quorate_prepare(state);
        for (name, library) in LIBRARIES {
            lua_pushcclosure(state, *library, 0);
            lua_pushstring_(state, name.as_ptr());
            lua_call(state, 1, 0);
        }
        lua_pushvalue(state, LUA_GLOBALSINDEX);
        for name in [c"print", c"dofile", c"loadfile"] {
            lua_pushnil(state);
            lua_setfield(state, -2, name.as_ptr());
        }
        install(state, c"pcall", pcall);
        install(state, c"xpcall", guard);
        install(state, c"setmetatable", setmetatable);
        install(state, c"newproxy", newproxy);
        install(state, c"collectgarbage", collectgarbage);
        lua_getfield_(state, -1, c"coroutine".as_ptr());
        install(state, c"resume", guard);
        install(state, c"create", new_coroutine);
        install(state, c"wrap", new_coroutine);
        lua_getfield_(state, -2, c"string".as_ptr());
        lua_getfield_(state, -1, c"gfind".as_ptr());
        quorate_redirect(state, -1, gfind);
        lua_pop(state, 4);
    }
}

/// The functions that [`install`] uses. Each has one of Lua's own as its second upvalue.
#[cfg(test)]
pub const WRAPPERS: [lua_CFunction; 6] = [guard, pcall, setmetatable, new_coroutine, newproxy, collectgarbage];
