//! Native functions: safe Rust that scripts call.
//!
//! Lua raises errors with `longjmp`, which must not pass Rust values that need to be dropped. So a [`Native`] returns
//! its errors, and [`enter`] raises them once everything is dropped. A [`Frame`] offers only what cannot raise. Panics
//! unwind through Lua, which cannot catch them, and the interpreter is discarded.

#![allow(unsafe_code)]

mod buffer;
mod entry;

use std::ffi::{CStr, c_int, c_void};
use std::marker::PhantomData;
use std::ops::Range;
use std::ptr;

use mlua_sys::*;

pub use self::buffer::Buffer;
pub use self::entry::{enter, enter_with};
use crate::arena::{self, Ending, Header};
use crate::context::Context;
use crate::numbers;
use crate::stack::Stack;

unsafe extern "C-unwind" {
    fn quorate_protect(state: *mut lua_State, index: c_int, readonly: c_int);
    fn quorate_readonly(state: *mut lua_State, index: c_int) -> c_int;
    fn quorate_has_nodes(state: *mut lua_State, index: c_int) -> c_int;
    fn quorate_pair(state: *mut lua_State, index: c_int, place: c_int) -> c_int;
    fn quorate_checkstack(state: *mut lua_State, values: c_int) -> c_int;
    fn quorate_rawset(state: *mut lua_State, table: c_int) -> c_int;
    fn quorate_pcall(state: *mut lua_State, arguments: c_int, results: c_int) -> c_int;
}

/// The nanoseconds that an operation of a [`Frame`] takes, roughly.
const OPERATION: usize = 5;
/// A native function asks the host before it takes more memory than this in one step.
const UNASKED_BYTES: usize = 64 << 10;

/// A function that scripts can call. Returns how many of the topmost values are its results.
pub type Native = for<'a> fn(&mut Frame<'a>) -> Result<usize, Error>;

/// The errors that a native function can raise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// A message. The position of the call comes before it, as `luaL_error` does.
    Message(Vec<u8>),
    /// An argument (the first is 1) with a wrong value: `bad argument #1 to 'f' (…)`.
    Argument(i32, Vec<u8>),
    /// An argument of a wrong type, with the name of the expected one:
    /// `bad argument #1 to 'f' (number expected, got nil)`.
    Type(i32, &'static str),
    /// The topmost value.
    Value,
    /// The topmost value, which [`Frame::call`] caught.
    Caught,
    /// The whole script ends.
    Stop,
}

impl From<&str> for Error {
    fn from(message: &str) -> Error {
        Error::Message(message.into())
    }
}

impl From<String> for Error {
    fn from(message: String) -> Error {
        Error::Message(message.into())
    }
}

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// No such argument.
    None,
    Nil,
    Boolean,
    /// An address, as `cjson.null` is.
    Pointer,
    Number,
    String,
    Table,
    Function,
    Userdata,
    Thread,
}

/// The view that a native function has of its call. Its arguments have the indices from 1 on; negative indices count
/// from the topmost value (-1).
///
/// Texts of arguments live as long as the call, because nothing can replace an argument.
pub struct Frame<'a> {
    state: *mut lua_State,
    arguments: c_int,
    call: PhantomData<&'a mut ()>,
}

impl<'a> Frame<'a> {
    /// The frame of the function that runs, or the bottom one.
    ///
    /// # Safety
    /// The state must be a live one in an arena whose header says that native code runs.
    pub unsafe fn new(state: *mut lua_State) -> Frame<'a> {
        // Safety: the state is live.
        Frame { state, arguments: unsafe { Stack::of(state) }.len(), call: PhantomData }
    }

    fn header(&self) -> *mut Header {
        // Safety: states live in an arena.
        unsafe { arena::header(self.state) }
    }

    #[inline]
    fn stack(&self) -> Stack {
        // Safety: the state is live, and waits for this frame.
        unsafe { Stack::of(self.state) }
    }

    /// The state that the run shares with its native functions.
    pub fn context(&mut self) -> &mut Context<'a> {
        // Safety: a run sets it before anything is called. Only the innermost frame is in use.
        unsafe { &mut *(*self.header()).context.cast::<Context<'a>>() }
    }

    /// Takes nanoseconds of a typical machine from the script's budget. Library functions charge what depends on their
    /// arguments: about 1 for a few bytes. New strings and tables are charged already.
    #[inline]
    pub fn charge(&mut self, nanoseconds: usize) -> Result<(), Error> {
        // Safety: nothing else refers to the header now.
        let header = unsafe { &mut *self.header() };
        header.left = header.left.saturating_sub_unsigned(nanoseconds as u64);
        if header.left < 0 {
            header.ending.get_or_insert(Ending::Budget);
        }
        if header.ending.is_some() { Err(Error::Stop) } else { Ok(()) }
    }

    /// Whether the script runs under [`Rules::Measured`](crate::Rules::Measured).
    pub fn is_measured(&self) -> bool {
        // Safety: as in `charge`.
        unsafe { (*self.header()).measured }
    }

    /// Charges work that [`Rules::Estimated`](crate::Rules::Estimated) does not count.
    pub fn measure(&mut self, nanoseconds: usize) -> Result<(), Error> {
        if self.is_measured() { self.charge(nanoseconds) } else { Ok(()) }
    }

    /// The interpreter's state.
    #[cfg(test)]
    pub fn state(&self) -> *mut lua_State {
        self.state
    }

    /// The remaining budget, in nanoseconds.
    pub fn left(&self) -> u64 {
        // Safety: nothing else refers to the header now.
        unsafe { (*self.header()).left.max(0) as u64 }
    }

    /// Checks that a string of this length is within the interpreter's own limit.
    #[inline]
    pub fn check_memory(&mut self, bytes: usize) -> Result<(), Error> {
        self.check_room(bytes, 0)
    }

    /// Asks the host before the function takes these bytes, unless they are few. Allocations of native functions
    /// cannot fail, so afterwards it would be too late. This charges no work.
    #[inline]
    pub fn announce(&mut self, bytes: usize) -> Result<(), Error> {
        if bytes > UNASKED_BYTES { self.ask_host(bytes) } else { Ok(()) }
    }

    #[cold]
    fn ask_host(&mut self, bytes: usize) -> Result<(), Error> {
        // Safety: as in `charge`. The caller holds no reference to the context, because that would borrow the frame.
        let is_allowed = unsafe { (*self.header()).may_take(bytes) };
        if is_allowed { Ok(()) } else { Err(self.end(Ending::Host)) }
    }

    /// Ends the script after this function.
    pub fn end(&mut self, ending: Ending) -> Error {
        // Safety: as in `charge`.
        unsafe { (*self.header()).ending.get_or_insert(ending) };
        Error::Stop
    }

    /// Makes sure that a string of this length and some values can be added.
    #[inline]
    fn room(&mut self, bytes: usize, values: c_int) -> Result<(), Error> {
        // The interpreter's own limit comes first, because more memory on the machine would not help.
        if bytes > UNASKED_BYTES && bytes <= arena::MEMORY {
            self.ask_host(bytes)?;
        }
        self.check_room(bytes, values)
    }

    /// Like [`room`](Frame::room), without asking the host.
    #[inline]
    fn check_room(&mut self, bytes: usize, values: c_int) -> Result<(), Error> {
        // Safety: as in `charge`.
        let header = unsafe { &mut *self.header() };
        // Invariant: this is the charge of `make_room`, where `quorate_checkstack` takes 2 for each value.
        let price = OPERATION as i64 + 2 * i64::from(values);
        let may_continue = header.left >= price && header.ending.is_none() && arena::has_room(header, bytes);
        if may_continue && self.stack().reserve(values) {
            header.left -= price;
            return Ok(());
        }
        self.make_room(bytes, values)
    }

    /// Like [`check_room`](Frame::check_room), if the stack must grow or the script reaches a limit.
    #[cold]
    fn make_room(&mut self, bytes: usize, values: c_int) -> Result<(), Error> {
        self.charge(OPERATION)?;
        // Safety: as in `charge`.
        if !arena::has_room(unsafe { &*self.header() }, bytes) {
            return Err(self.end(Ending::Memory));
        }
        // Safety: the state is live, and allocations succeed now.
        if unsafe { quorate_checkstack(self.state, values) } == 0 { Err("stack overflow".into()) } else { Ok(()) }
    }

    /// Returns an index that Lua may get.
    ///
    /// # Panics
    /// If there is no such value.
    #[inline]
    fn at(&self, index: i32) -> c_int {
        let top = self.top();
        assert!(index != 0 && index >= -top, "index {index} of {top} values");
        index
    }

    /// Number of arguments that the function got.
    pub fn arguments(&self) -> i32 {
        self.arguments
    }

    /// Number of values: the arguments, and what was pushed since.
    #[inline]
    pub fn top(&self) -> i32 {
        self.stack().len()
    }

    /// The type of a value.
    #[inline]
    pub fn kind(&self, index: i32) -> Kind {
        match self.stack().kind(self.at(index)) {
            LUA_TNIL => Kind::Nil,
            LUA_TBOOLEAN => Kind::Boolean,
            LUA_TLIGHTUSERDATA => Kind::Pointer,
            LUA_TNUMBER => Kind::Number,
            LUA_TSTRING => Kind::String,
            LUA_TTABLE => Kind::Table,
            LUA_TFUNCTION => Kind::Function,
            LUA_TUSERDATA => Kind::Userdata,
            LUA_TTHREAD => Kind::Thread,
            _ => Kind::None,
        }
    }

    /// The name of a value's type, as error messages show it.
    pub fn type_name(&self, index: i32) -> &'static str {
        match self.kind(index) {
            Kind::None => "no value",
            Kind::Nil => "nil",
            Kind::Boolean => "boolean",
            Kind::Number => "number",
            Kind::String => "string",
            Kind::Table => "table",
            Kind::Function => "function",
            Kind::Pointer | Kind::Userdata => "userdata",
            Kind::Thread => "thread",
        }
    }

    /// Whether a value is neither `nil` nor `false`.
    pub fn truth(&self, index: i32) -> bool {
        // Safety: the state is live, and `at` checks the index.
        unsafe { lua_toboolean(self.state, self.at(index)) != 0 }
    }

    /// The number that a value is, or that its text shows.
    #[inline]
    pub fn to_number(&self, index: i32) -> Option<f64> {
        let index = self.at(index);
        // Safety: as in `truth`.
        let converted = || unsafe { (lua_isnumber(self.state, index) != 0).then(|| lua_tonumber(self.state, index)) };
        self.stack().number(index).or_else(converted)
    }

    /// The number that an argument is, or that its text shows.
    pub fn number(&self, index: i32) -> Result<f64, Error> {
        self.to_number(index).ok_or(Error::Type(index, "number"))
    }

    /// An argument as an integer: a number without its fraction. Numbers out of range become the least integer.
    pub fn integer(&self, index: i32) -> Result<i64, Error> {
        self.number(index).map(numbers::to_i64)
    }

    /// An integer, or the default if the argument is `nil` or missing.
    pub fn optional_integer(&self, index: i32, default: i64) -> Result<i64, Error> {
        if matches!(self.kind(index), Kind::None | Kind::Nil) { Ok(default) } else { self.integer(index) }
    }

    /// The text of an argument: a string or a number.
    #[inline]
    pub fn string(&mut self, index: i32) -> Result<&'a [u8], Error> {
        if index < 1 || index > self.arguments {
            return Err(Error::Type(index, "string"));
        }
        let text = self.text(index)?.ok_or(Error::Type(index, "string"))?;
        // Safety: no function of a frame replaces an argument, so the string lives as long as the call.
        Ok(unsafe { &*ptr::from_ref(text) })
    }

    /// The text of a value, or `None` if it is neither a string nor a number. A number becomes a string in its place.
    #[inline]
    pub fn text(&mut self, index: i32) -> Result<Option<&[u8]>, Error> {
        self.room(32, 1)?;
        let mut length = 0;
        // Safety: as in `truth`. The string lives at least until the next use of the frame.
        unsafe {
            let start = lua_tolstring(self.state, self.at(index), &mut length);
            Ok((!start.is_null()).then(|| std::slice::from_raw_parts(start.cast(), length)))
        }
    }

    /// Checks that an argument is a table.
    pub fn table(&self, index: i32) -> Result<(), Error> {
        if self.kind(index) == Kind::Table { Ok(()) } else { Err(Error::Type(index, "table")) }
    }

    /// Number of elements of a table (`#`, without metamethods) or bytes of a string.
    pub fn len(&self, index: i32) -> usize {
        if !matches!(self.kind(index), Kind::Table | Kind::String) {
            return 0;
        }
        // Safety: as in `truth`. Neither type is converted.
        unsafe { lua_objlen(self.state, self.at(index)) }
    }

    /// Pushes `nil`.
    pub fn push_nil(&mut self) -> Result<(), Error> {
        self.room(0, 1)?;
        // Safety: there is room.
        unsafe { lua_pushnil(self.state) };
        Ok(())
    }

    /// Pushes a boolean.
    pub fn push_boolean(&mut self, value: bool) -> Result<(), Error> {
        self.room(0, 1)?;
        // Safety: there is room.
        unsafe { lua_pushboolean(self.state, value.into()) };
        Ok(())
    }

    /// Pushes a number.
    #[inline]
    pub fn push_number(&mut self, value: f64) -> Result<(), Error> {
        self.room(0, 1)?;
        // Safety: there is room.
        unsafe { lua_pushnumber(self.state, value) };
        Ok(())
    }

    /// Pushes the address 0, which is `cjson.null`.
    pub fn push_null(&mut self) -> Result<(), Error> {
        self.room(0, 1)?;
        // Safety: there is room.
        unsafe { lua_pushlightuserdata(self.state, ptr::null_mut()) };
        Ok(())
    }

    /// Pushes a string.
    #[inline]
    pub fn push_string(&mut self, text: &[u8]) -> Result<(), Error> {
        self.room(text.len(), 1)?;
        // Safety: there is room. The text may lie in the arena: strings do not move.
        unsafe { lua_pushlstring_(self.state, text.as_ptr().cast(), text.len()) };
        Ok(())
    }

    /// Pushes a part of the string at an index.
    ///
    /// # Panics
    /// If the value is not a string, or too short.
    pub fn push_part(&mut self, index: i32, part: Range<usize>) -> Result<(), Error> {
        let text: *const [u8] = &self.text(index)?.expect("a string")[part];
        // Safety: the string stays where it is, so it lives while it is copied.
        self.push_string(unsafe { &*text })
    }

    /// Pushes a copy of a value.
    pub fn push_value(&mut self, index: i32) -> Result<(), Error> {
        let index = self.at(index);
        self.room(0, 1)?;
        // Safety: there is room.
        unsafe { lua_pushvalue(self.state, index) };
        Ok(())
    }

    /// Pushes a new table with room for elements and fields.
    #[inline]
    pub fn push_table(&mut self, elements: usize, fields: usize) -> Result<(), Error> {
        self.room(elements.saturating_mul(16).saturating_add(fields.saturating_mul(80)), 1)?;
        // Safety: there is room.
        unsafe { lua_createtable(self.state, elements as c_int, fields as c_int) };
        Ok(())
    }

    /// Pops values, and pushes a function that has them as its upvalues.
    pub fn push_function(&mut self, native: Native, upvalues: i32) -> Result<(), Error> {
        assert!((0..=self.top() - self.arguments.min(self.top())).contains(&upvalues) && upvalues < 200);
        self.room(0, 2)?;
        // Safety: there is room, and enough values.
        unsafe {
            lua_pushlightuserdata(self.state, native as *mut c_void);
            lua_insert(self.state, -1 - upvalues);
            lua_pushcclosure(self.state, enter, 1 + upvalues);
        }
        Ok(())
    }

    /// Pushes an upvalue of the function that runs. The first is 1.
    pub fn push_upvalue(&mut self, number: i32) -> Result<(), Error> {
        assert!((1..200).contains(&number));
        self.room(0, 1)?;
        // Safety: there is room. An upvalue that does not exist is `nil`.
        unsafe { lua_pushvalue(self.state, LUA_GLOBALSINDEX - 1 - number) };
        Ok(())
    }

    /// An upvalue that is a string.
    pub fn upvalue_string(&mut self, number: i32) -> Result<&'a [u8], Error> {
        self.push_upvalue(number)?;
        assert!(self.kind(-1) == Kind::String, "upvalue {number} is a {}", self.type_name(-1));
        let text = ptr::from_ref(self.text(-1)?.unwrap_or_default());
        self.pop(1);
        // Safety: `set_upvalue` replaces no string, so it lives as long as the function that runs.
        Ok(unsafe { &*text })
    }

    /// Pops a value and makes it an upvalue of the function that runs, in place of one that is not a string.
    pub fn set_upvalue(&mut self, number: i32) {
        self.check_pop(1);
        assert!((1..200).contains(&number));
        // Safety: there is a value. The interpreter ignores an upvalue that does not exist only in theory, so look
        // first.
        unsafe {
            let index = LUA_GLOBALSINDEX - 1 - number;
            assert!(!matches!(lua_type(self.state, index), LUA_TNONE | LUA_TSTRING), "upvalue {number} stays");
            lua_replace(self.state, index);
        }
    }

    #[inline]
    fn check_pop(&self, count: i32) {
        assert!((0..=self.top() - self.arguments).contains(&count), "arguments stay until the call ends");
    }

    /// Removes the topmost values, but no arguments.
    #[inline]
    pub fn pop(&mut self, count: i32) {
        self.check_pop(count);
        // Safety: there are as many values.
        unsafe { self.stack().pop(count) };
    }

    /// Moves the topmost value below others, down to an index that is not an argument's.
    pub fn insert(&mut self, index: i32) {
        let place = if index < 0 { self.top() + 1 + index } else { index };
        assert!(place > self.arguments && place <= self.top(), "arguments stay until the call ends");
        // Safety: the index is one of a value.
        unsafe { lua_insert(self.state, place) };
    }

    #[inline]
    fn check_table(&self, index: i32) -> c_int {
        if self.stack().kind(index) != LUA_TTABLE {
            self.panic_without_table(index);
        }
        index
    }

    /// Out of line, so that the operations on tables are small enough to inline.
    #[cold]
    #[inline(never)]
    fn panic_without_table(&self, index: i32) -> ! {
        panic!("not a table, but {}", self.type_name(index))
    }

    /// Pushes an element of a table, without metamethods.
    #[inline]
    pub fn get(&mut self, table: i32, element: i32) -> Result<(), Error> {
        let table = self.check_table(table);
        self.room(0, 1)?;
        // Safety: it is a table, and there is room.
        unsafe { lua_rawgeti_(self.state, table, element) };
        Ok(())
    }

    /// Pops a value and makes it an element of a table, without metamethods.
    #[inline]
    pub fn set(&mut self, table: i32, element: i32) -> Result<(), Error> {
        self.check_pop(1);
        self.check_writable(table)?;
        // Safety: it is a table that may change, and memory suffices.
        unsafe { lua_rawseti_(self.state, table, element) };
        Ok(())
    }

    /// Raises the same error as Lua itself, without the position of the call.
    #[cold]
    fn raise(&mut self, message: &str) -> Result<(), Error> {
        self.push_string(message.as_bytes())?;
        Err(Error::Value)
    }

    #[inline]
    fn check_writable(&mut self, table: i32) -> Result<(), Error> {
        let index = self.check_table(table);
        self.room(0, 1)?;
        // Safety: it is a table.
        if unsafe { quorate_readonly(self.state, index) } != 0 {
            return self.raise("Attempt to modify a readonly table");
        }
        Ok(())
    }

    /// Pushes a field of a table, without metamethods.
    pub fn get_field(&mut self, table: i32, name: &str) -> Result<(), Error> {
        let table = self.absolute(self.check_table(table));
        self.push_string(name.as_bytes())?;
        // Safety: it is a table, and the key is on top.
        unsafe { lua_rawget_(self.state, table) };
        Ok(())
    }

    /// Pops a value and makes it a field of a table, without metamethods.
    pub fn set_field(&mut self, table: i32, name: &str) -> Result<(), Error> {
        self.check_pop(1);
        let table = self.absolute(table);
        self.push_string(name.as_bytes())?;
        self.insert(-2);
        self.set_pair(table)
    }

    /// Replaces the topmost value, a key, by what a table has for it, without metamethods.
    pub fn get_value(&mut self, table: i32) {
        self.check_pop(1);
        // Safety: it is a table, and the key is on top.
        unsafe { lua_rawget_(self.state, self.check_table(table)) };
    }

    /// Replaces the topmost value, a key, by what a table has for it. Metamethods may run.
    ///
    /// # Errors
    /// If [`call`](Frame::call) fails.
    pub fn index(&mut self, table: i32) -> Result<(), Error> {
        unsafe extern "C-unwind" fn look_up(state: *mut lua_State) -> c_int {
            // Safety: called with a table and a key.
            unsafe { lua_gettable(state, 1) };
            1
        }
        self.check_pop(1);
        let table = self.absolute(self.check_table(table));
        if !self.metatable(table)? {
            self.get_value(table);
            return Ok(());
        }
        self.pop(1);
        self.room(0, 2)?;
        // Safety: there is room.
        unsafe { lua_pushcclosure(self.state, look_up, 0) };
        self.insert(-2);
        self.push_value(table)?;
        self.insert(-2);
        self.call(2, Some(1))
    }

    /// Pops a key and a value above it, and puts them in a table, without metamethods.
    pub fn set_pair(&mut self, table: i32) -> Result<(), Error> {
        self.check_pop(2);
        self.check_writable(table)?;
        match self.kind(-2) {
            Kind::Nil => return self.raise("table index is nil"),
            Kind::Number if self.to_number(-2).is_none_or(f64::is_nan) => return self.raise("table index is NaN"),
            _ => {}
        }
        let header = self.header();
        // Safety: it is a table that may change, with a valid key. Errors end here.
        let status = unsafe {
            (*header).native = false;
            let status = quorate_rawset(self.state, table);
            (*header).native = true;
            status
        };
        self.charge(0)?;
        if status == 0 { Ok(()) } else { Err(self.end(Ending::Memory)) }
    }

    /// Pushes a pair of a table, the key first, in the order of `next`. Starts with the place 0 and returns the place
    /// of the next pair, or `None` after the last. The table must not get new keys meanwhile.
    pub fn pair(&mut self, table: i32, place: i32) -> Result<Option<i32>, Error> {
        let table = self.check_table(table);
        self.room(0, 2)?;
        // Safety: it is a table, and there is room for two values.
        let next = unsafe { quorate_pair(self.state, table, place.max(0)) };
        Ok((next != 0).then_some(next))
    }

    /// Returns false if a table certainly has no field.
    pub fn may_have_fields(&self, table: i32) -> bool {
        // Safety: it is a table.
        unsafe { quorate_has_nodes(self.state, self.check_table(table)) != 0 }
    }

    /// Pushes the metatable of a value, if it has one.
    pub fn metatable(&mut self, index: i32) -> Result<bool, Error> {
        let index = self.at(index);
        self.room(0, 1)?;
        // Safety: there is room.
        Ok(unsafe { lua_getmetatable(self.state, index) } != 0)
    }

    /// Pops a table and makes it the metatable of a value. All strings share theirs.
    pub fn set_metatable(&mut self, index: i32) {
        self.check_pop(1);
        self.check_table(-1);
        // Safety: the topmost value is a table.
        unsafe { lua_setmetatable(self.state, self.at(index)) };
    }

    /// Makes a table read-only for scripts and for frames, or writable again.
    pub fn protect(&mut self, table: i32, readonly: bool) {
        // Safety: it is a table.
        unsafe { quorate_protect(self.state, self.check_table(table), readonly.into()) };
    }

    /// Whether a table is read-only.
    pub fn is_protected(&self, table: i32) -> bool {
        // Safety: it is a table.
        unsafe { quorate_readonly(self.state, self.check_table(table)) != 0 }
    }

    /// The index from the bottom of a value that has one from the top.
    #[inline]
    pub fn absolute(&self, index: i32) -> i32 {
        if index < 0 && index >= -self.top() { self.top() + 1 + index } else { index }
    }

    /// Pushes the table of all globals.
    #[inline]
    pub fn push_globals(&mut self) -> Result<(), Error> {
        self.room(0, 1)?;
        // Safety: there is room.
        unsafe { lua_pushvalue(self.state, LUA_GLOBALSINDEX) };
        Ok(())
    }

    /// Pops a function and arguments above it, calls it, and pushes this number of results, or all of them if it is
    /// `None`.
    ///
    /// # Errors
    /// Return them: the error value is on top.
    pub fn call(&mut self, arguments: i32, results: Option<i32>) -> Result<(), Error> {
        self.check_pop(arguments + 1);
        self.room(0, results.unwrap_or(1).max(1))?;
        let header = self.header();
        // Safety: there are a function and its arguments. Errors end here, so none passes this frame.
        let status = unsafe {
            (*header).native = false;
            let status = quorate_pcall(self.state, arguments, results.unwrap_or(LUA_MULTRET));
            (*header).native = true;
            status
        };
        self.charge(0)?;
        if status == 0 { Ok(()) } else { Err(Error::Caught) }
    }

    /// Like [`call`](Frame::call) with one result. An error goes through the function at the index `handler`, or not if
    /// that is 0. Returns whether the call succeeded. If not, the error is on top.
    pub fn try_call(&mut self, arguments: i32, handler: i32) -> Result<bool, Error> {
        self.check_pop(arguments + 1);
        self.room(0, 1)?;
        let header = self.header();
        // Safety: as in `call`.
        let status = unsafe {
            (*header).native = false;
            let status = lua_pcall(self.state, arguments, 1, handler);
            (*header).native = true;
            status
        };
        self.charge(0)?;
        Ok(status == 0)
    }

    /// Compiles a source and pushes it as a function. Returns whether that succeeded. If not, the message is on top.
    pub fn compile(&mut self, source: &[u8], name: &CStr) -> Result<bool, Error> {
        self.room(0, 1)?;
        let header = self.header();
        // Safety: errors end in `luaL_loadbuffer`.
        let status = unsafe {
            (*header).native = false;
            let status = luaL_loadbuffer(self.state, source.as_ptr().cast(), source.len(), name.as_ptr());
            (*header).native = true;
            status
        };
        self.charge(0)?;
        Ok(status == 0)
    }

    /// Pops a table and makes it the one of all globals.
    pub fn set_globals(&mut self) {
        self.check_pop(1);
        self.check_table(-1);
        // Safety: it is a table.
        unsafe { lua_replace(self.state, LUA_GLOBALSINDEX) };
    }

    /// Frees what is no longer in use.
    pub fn collect(&mut self) {
        // Safety: finalizers, which could fail, never run (see `base`).
        unsafe { lua_gc(self.state, LUA_GCCOLLECT, 0) };
    }

    /// Pops a value and keeps it where scripts have no access.
    pub fn keep(&mut self, number: i32) -> Result<(), Error> {
        self.check_pop(1);
        self.room(0, 1)?;
        // Safety: there is a value, and memory suffices.
        unsafe { lua_rawseti_(self.state, LUA_REGISTRYINDEX, number) };
        Ok(())
    }

    /// Pushes what [`keep`](Frame::keep) has kept.
    #[inline]
    pub fn push_kept(&mut self, number: i32) -> Result<(), Error> {
        self.room(0, 1)?;
        // Safety: there is room.
        unsafe { lua_rawgeti_(self.state, LUA_REGISTRYINDEX, number) };
        Ok(())
    }

    /// Where the function at a level was called: the source and the line. Level 1 is the function that called this one.
    /// `None` if there is no such level.
    pub fn caller(&self, level: i32) -> Option<Caller> {
        // Safety: plain data, which Lua fills in.
        unsafe {
            let mut about: lua_Debug = std::mem::zeroed();
            if lua_getstack(self.state, level, &mut about) == 0 {
                return None;
            }
            lua_getinfo(self.state, c"Sl".as_ptr(), &mut about);
            Some(Caller {
                native: CStr::from_ptr(about.what).to_bytes() == b"C",
                source: CStr::from_ptr(about.source).to_bytes().to_vec(),
                line: about.currentline,
            })
        }
    }
}

/// A function that has called another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// Whether the function is a native one.
    pub native: bool,
    /// The name of its source, which starts with `@` for a script.
    pub source: Vec<u8>,
    /// The line that it is at, or -1.
    pub line: i32,
}
