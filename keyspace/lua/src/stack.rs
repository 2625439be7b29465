//! Reads and pops Lua's stack in place.
//!
//! A [`Frame`](crate::frame::Frame) checks every index, type and push. As calls of C, these checks would cost more than
//! the operations that they guard.
//!
//! Invariant: the types here match the start of Lua's own. `shim.h` asserts the same offsets.

#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::mem::offset_of;

use mlua_sys::{LUA_TNONE, LUA_TNUMBER, lua_State};

/// `TValue`.
#[repr(C)]
struct Value {
    /// Valid only for a number.
    number: f64,
    kind: c_int,
}

/// The start of `CallInfo`.
#[repr(C)]
struct CallInfo {
    _base: *mut Value,
    _function: *mut Value,
    top: *mut Value,
}

/// The start of `lua_State`.
#[repr(C)]
struct LuaStateHead {
    _head: [*mut c_void; 2],
    top: *mut Value,
    base: *mut Value,
    _global: *mut c_void,
    call: *mut CallInfo,
    _instruction: *mut c_void,
    last: *mut Value,
}

const _: () = assert!(size_of::<Value>() == 16 && offset_of!(Value, kind) == 8 && offset_of!(CallInfo, top) == 16);
const _: () = assert!(
    offset_of!(LuaStateHead, top) == 16 && offset_of!(LuaStateHead, call) == 40 && offset_of!(LuaStateHead, last) == 56
);

/// The most values of one call, as in `quorate_checkstack`.
const MOST_VALUES: c_int = 16_000;

/// The values of the function that runs.
#[derive(Clone, Copy)]
pub struct Stack(*mut LuaStateHead);

impl Stack {
    /// # Safety
    /// The state must be live, and must not run, whenever the result is used.
    #[inline]
    pub unsafe fn of(state: *mut lua_State) -> Stack {
        Stack(state.cast())
    }

    /// Like `lua_gettop`.
    #[inline]
    pub fn len(self) -> c_int {
        // Safety: both point into the stack.
        unsafe { (*self.0).top.offset_from((*self.0).base) as c_int }
    }

    /// The value at an index, which counts from 1, or from the top if it is negative.
    #[inline]
    fn value(self, index: c_int) -> Option<*const Value> {
        let len = self.len();
        let at = if index > 0 { index - 1 } else { len + index };
        // Safety: the value lies between the base and the top.
        (0..len).contains(&at).then(|| unsafe { (*self.0).base.add(at as usize).cast_const() })
    }

    /// Like `lua_type`.
    #[inline]
    pub fn kind(self, index: c_int) -> c_int {
        // Safety: every value has a type.
        self.value(index).map_or(LUA_TNONE, |value| unsafe { (*value).kind })
    }

    /// The value at an index, if it is a number.
    #[inline]
    pub fn number(self, index: c_int) -> Option<f64> {
        // Safety: the type says which field is valid.
        self.value(index).and_then(|value| unsafe { ((*value).kind == LUA_TNUMBER).then(|| (*value).number) })
    }

    /// Like `lua_pop`.
    ///
    /// # Safety
    /// There must be this many values.
    #[inline]
    pub unsafe fn pop(self, count: c_int) {
        // Safety: see above.
        unsafe { (*self.0).top = (*self.0).top.sub(count as usize) };
    }

    /// Like `quorate_checkstack`, without its charge. Returns false, and changes nothing, if the stack would have to
    /// grow.
    #[inline]
    pub fn reserve(self, values: c_int) -> bool {
        // Safety: all pointers are of the same stack, and the new top of the call is before its end.
        unsafe {
            let LuaStateHead { top, call, last, .. } = *self.0;
            let fits = (0..=MOST_VALUES - self.len()).contains(&values) && last.offset_from(top) > values as isize;
            if fits {
                (*call).top = (*call).top.max(top.add(values as usize));
            }
            fits
        }
    }
}
