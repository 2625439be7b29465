//! The interpreter: loads code into it and runs scripts. `state/globals.rs` sets up what they see.
//!
//! Every run starts from an [`Image`]: of the state after the set-up, with a script or a library in it. Compiling again
//! instead leads to the same memory, so it does not matter which images the [`cache`] has.

#![allow(unsafe_code)]

mod globals;
#[cfg(test)]
pub mod tests;

use std::cell::Cell;
use std::ffi::c_void;
use std::ptr;
use std::sync::Arc;

use mlua_sys::*;

use self::globals::{HANDLER, set_up};
use crate::api::{Call, Function, Halt, Host, LocalFailure, Rules, Stop};
use crate::arena::{self, Arena, Constants, Ending, Header, Image};
use crate::base::{self, STEP, STEP_TIME};
use crate::cache;
use crate::context::{CallBuffers, Context};
use crate::convert::{write_error, write_value};
#[cfg(test)]
use crate::frame::Native;
use crate::frame::{Error, Frame, Kind};
use crate::functions::{self, CODE};
use crate::libs::math::seeded;
use crate::redis::Names;

unsafe extern "C-unwind" {
    fn quorate_stop(state: *mut lua_State) -> !;
    fn quorate_memory(state: *mut lua_State) -> usize;
    fn quorate_constants(state: *mut lua_State, report: Report, constants: *mut c_void);
}

type Report = unsafe extern "C-unwind" fn(constants: *mut c_void, block: *const c_void, bytes: usize);

/// Adds a block to the [`Constants`] at an address.
unsafe extern "C-unwind" fn add_constant(constants: *mut c_void, block: *const c_void, bytes: usize) {
    // Safety: `quorate_constants` passes on the address that it got.
    unsafe { (*constants.cast::<Constants>()).add(block, bytes) };
}

/// Maximum memory of a library that has loaded, in bytes. Each call of its functions copies it.
const LIBRARY: usize = 16 << 20;
/// Nanoseconds that a script may take to compile, and for each byte of its source.
const COMPILE: i64 = 10_000_000;
const COMPILE_BYTE: i64 = 200;

/// The code in an image, in addition to the standard libraries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code<'a> {
    /// A script without its shebang.
    Script(&'a [u8]),
    /// A script without its shebang, which also sees Valkey's names.
    AliasedScript(&'a [u8]),
    /// A library without its shebang. It has registered functions under these rules.
    Library(&'a [u8], Rules),
}

impl<'a> Code<'a> {
    /// The source, the rules if it is a library's, and its names.
    fn parts(self) -> (&'a [u8], Option<Rules>, Names) {
        match self {
            Code::Script(source) => (source, None, Names::Redis),
            Code::AliasedScript(source) => (source, None, Names::Both),
            Code::Library(source, Rules::Aliased) => (source, Some(Rules::Aliased), Names::Both),
            Code::Library(source, rules) => (source, Some(rules), Names::Redis),
        }
    }
}

/// An interpreter with its memory.
pub struct Interpreter {
    arena: Arena,
    state: *mut lua_State,
    /// The memory after the set-up, for scripts and for libraries, and then by [`Names`].
    fresh: [[Image; 2]; 2],
    /// The size of the image with code that was used last.
    last_image: usize,
    call_buffers: CallBuffers,
}

/// An image with code in it. It suits every interpreter whose arena has this address.
struct Compiled {
    address: usize,
    source: Box<[u8]>,
    rules: Option<Rules>,
    names: Names,
    image: Image,
}

/// Takes the instructions since the last call from the budget.
unsafe extern "C-unwind" fn count(state: *mut lua_State, _: *mut lua_Debug) {
    // Safety: the state lives in an arena. There is nothing to drop here.
    unsafe {
        let header = arena::header(state);
        (*header).left -= STEP_TIME;
        if (*header).is_filling() {
            // Lua's collector waits until the memory in use has doubled.
            if !(*header).measured {
                (*header).left -= quorate_memory(state) as i64;
            }
            lua_gc(state, LUA_GCCOLLECT, 0);
            (*header).collected();
        }
        let context = (*header).context.cast::<Context<'_>>();
        // No native function runs that could use the context.
        if !context.is_null() && (*context).host.is_killed() {
            (*header).kill();
        }
        if (*header).has_ended() {
            quorate_stop(state);
        }
    }
}

/// A host for code that must not call commands.
struct Nobody;

impl Host for Nobody {
    fn call(&mut self, _: &[&[u8]], _: bool, _: &mut Vec<u8>) -> Result<u64, Stop> {
        Err(Stop)
    }
    fn may_run(&mut self, _: &[&[u8]]) -> Option<bool> {
        None
    }
    fn log(&mut self, _: u8, _: &[u8]) {}
    fn format_double(&self, number: f64) -> String {
        number.to_string()
    }
}

/// Calls `run` with this thread's interpreter. If `run` unwinds, the interpreter is discarded.
pub fn with_interpreter<T>(run: impl FnOnce(&mut Interpreter) -> T) -> T {
    thread_local! {
        static IDLE: Cell<Option<Box<Interpreter>>> = const { Cell::new(None) };
    }
    let _end_of_turn = crate::turns::EndOfTurn;
    // A host that runs a script itself gets another one.
    let mut interpreter = IDLE.take().unwrap_or_else(|| Box::new(Interpreter::new()));
    let result = run(&mut interpreter);
    // The next call of a large library would otherwise fault in all its pages again.
    interpreter.arena.release(interpreter.last_image.min(LIBRARY));
    IDLE.set(Some(interpreter));
    result
}

impl Interpreter {
    fn new() -> Interpreter {
        let mut arena = Arena::new().unwrap_or_else(|failure| LocalFailure::raise(failure.0));
        let empty = arena.image(|_| {});
        let mut state = ptr::null_mut();
        let mut image_for = |for_libraries, names| {
            arena.restore(&empty);
            // Safety: the arena outlives the state, and has room for all of the set-up.
            let mut frame = unsafe {
                let header = arena.header();
                (*header).native = true;
                (*header).left = i64::MAX;
                // Only C calls it, and for C both kinds of function are the same.
                let allocate = std::mem::transmute::<*const (), lua_Alloc>(arena::allocate as *const ());
                state = lua_newstate(allocate, header.cast());
                lua_sethook(state, Some(count), LUA_MASKCOUNT, STEP);
                base::open(state);
                Frame::new(state)
            };
            set_up(&mut frame, for_libraries, names).expect("an empty interpreter has room for the libraries");
            frame.collect();
            arena.image(|_| {})
        };
        let fresh =
            [false, true].map(|for_libraries| [Names::Redis, Names::Both].map(|names| image_for(for_libraries, names)));
        Interpreter { arena, state, fresh, last_image: 0, call_buffers: CallBuffers::default() }
    }

    fn header(&mut self) -> &mut Header {
        // Safety: the interpreter does not run.
        unsafe { &mut *self.arena.header() }
    }

    /// Runs `work` on the interpreter's memory as it is, with a budget in nanoseconds. Returns its result and what is
    /// left.
    fn work<T>(
        &mut self,
        budget: i64,
        rules: Rules,
        context: &mut Context,
        work: impl FnOnce(&mut Frame) -> Result<T, Error>,
    ) -> Result<(T, i64), Ending> {
        let header = self.header();
        header.left = budget;
        header.ending = None;
        header.native = true;
        header.measured = rules != Rules::Estimated;
        context.budget = budget;
        context.first_heap_bytes = header.heap_bytes();
        header.context = ptr::from_mut(context).cast();
        // Safety: the state is live, and native code runs.
        let result = work(&mut unsafe { Frame::new(self.state) });
        let header = self.header();
        header.context = ptr::null_mut();
        let ending = header.ending.or((header.left < 0).then_some(Ending::Budget));
        let left = header.left;
        match (result, ending) {
            (Ok(result), None) => Ok((result, left)),
            (_, Some(ending)) => Err(ending),
            // The stack was full.
            (Err(_), None) => Err(Ending::Memory),
        }
    }

    /// Makes the memory that of an interpreter with this code in it. Returns the functions of a library.
    ///
    /// # Errors
    /// The message, if it does not compile or load within the budget, which is in nanoseconds.
    pub fn load(&mut self, code: Code, budget: i64) -> Result<Vec<Function>, Vec<u8>> {
        let (source, rules, names) = code.parts();
        let is_library = rules.is_some();
        self.arena.restore(&self.fresh[usize::from(is_library)][names as usize]);
        let mut nobody = Nobody;
        let mut context = Context::new(&mut nobody);
        // A script compiles in the same way under all rules.
        let loaded = self.work(budget, rules.unwrap_or(Rules::Estimated), &mut context, |frame| {
            let loaded = match code {
                Code::Script(source) | Code::AliasedScript(source) => {
                    let compiled = frame.compile(source, c"@user_script")?;
                    if compiled {
                        frame.keep(CODE)?;
                    }
                    compiled
                }
                Code::Library(source, _) => functions::load(frame, source)?,
            };
            let message = if loaded { None } else { Some(frame.text(-1)?.unwrap_or_default().to_vec()) };
            frame.pop(frame.top());
            frame.collect();
            Ok(message)
        });
        match loaded {
            Ok((None, _)) => {}
            Ok((Some(message), _)) => return Err(message),
            Err(Ending::Budget) if is_library => {
                return Err(b"Error registering functions: ERR FUNCTION LOAD timeout".into());
            }
            Err(Ending::Budget) => return Err(b"the script takes too long to compile".into()),
            Err(_) => return Err(b"not enough memory".into()),
        }
        if is_library && self.arena.len() > LIBRARY {
            return Err(b"Error registering functions: ERR the library needs too much memory".into());
        }
        // Safety: the state is live, and has just been collected.
        let find =
            |found: &mut Constants| unsafe { quorate_constants(self.state, add_constant, ptr::from_mut(found).cast()) };
        let image = self.arena.image(find);
        self.last_image = image.len();
        let bytes = source.len() + image.memory();
        let compiled = Compiled { address: self.address(), source: source.into(), rules, names, image };
        cache::add(self.key(source), Arc::new(compiled), bytes);
        Ok(context.functions.unwrap_or_default())
    }

    /// The nanoseconds that the last load has left of its budget.
    pub fn budget_left(&mut self) -> i64 {
        self.header().left.max(0)
    }

    fn address(&self) -> usize {
        self.arena.header().addr()
    }

    fn key(&self, source: &[u8]) -> u64 {
        (self.address() ^ source.len()) as u64
    }

    /// The image of this code.
    fn find(&self, code: Code) -> Option<Arc<Compiled>> {
        let (source, rules, names) = code.parts();
        cache::find(self.key(source), |known: &Arc<Compiled>| {
            known.address == self.address() && (known.rules, known.names) == (rules, names) && *known.source == *source
        })
    }

    /// Compiles a script, unless there is an image of it.
    ///
    /// # Errors
    /// The message, if it does not compile.
    pub fn compile(&mut self, source: &[u8]) -> Result<(), Vec<u8>> {
        let code = Code::Script(source);
        if self.find(code).is_none() {
            self.load(code, COMPILE + COMPILE_BYTE * source.len() as i64)?;
        }
        Ok(())
    }

    /// Runs a script, or a function of a library, which has a number there. Its name appears in errors.
    pub fn run(
        &mut self,
        code: Code,
        (name, number): (&[u8], i32),
        call: &Call,
        host: &mut dyn Host,
        out: &mut Vec<u8>,
    ) -> Result<u64, Halt> {
        match self.find(code) {
            Some(compiled) => {
                self.arena.restore(&compiled.image);
                self.last_image = compiled.image.len();
            }
            // The library has loaded before, so loading it again cannot fail.
            None => drop(self.load(code, i64::MAX).map_err(|_| Halt::Memory)?),
        }
        let budget = i64::try_from(call.budget.saturating_mul(1000)).unwrap_or(i64::MAX);
        let mut context = Context::new(host);
        context.random = seeded(call.seed as u32);
        context.call_buffers = std::mem::take(&mut self.call_buffers);
        let start = out.len();
        let copied = self.arena.len();
        let result = self.work(budget, call.rules, &mut context, |frame| {
            frame.charge(copied / 8)?;
            frame.push_kept(HANDLER)?;
            frame.push_kept(CODE + number)?;
            let arguments = match code {
                Code::Script(_) | Code::AliasedScript(_) => {
                    frame.push_globals()?;
                    frame.protect(-1, false);
                    for (name, values) in [("KEYS", call.keys), ("ARGV", call.argv)] {
                        push_array(frame, values)?;
                        frame.set_field(-2, name)?;
                    }
                    frame.protect(-1, true);
                    frame.pop(1);
                    0
                }
                Code::Library(..) => {
                    push_array(frame, call.keys)?;
                    push_array(frame, call.argv)?;
                    2
                }
            };
            if frame.try_call(arguments, 1)? {
                write_value(frame, out, call.resp3, 0)
            } else {
                write_raised(frame, out, name)
            }
        });
        self.call_buffers = context.call_buffers;

        match result {
            Ok(((), left)) => Ok((budget - left).cast_unsigned().div_ceil(1000)),
            Err(ending) => {
                out.truncate(start);
                Err(match ending {
                    Ending::Budget => Halt::Budget,
                    Ending::Memory => Halt::Memory,
                    Ending::Host => Halt::Host,
                })
            }
        }
    }
}

fn push_array(frame: &mut Frame, values: &[&[u8]]) -> Result<(), Error> {
    frame.push_table(values.len(), 0)?;
    for (value, number) in values.iter().zip(1..) {
        frame.push_string(value)?;
        frame.set(-2, number)?;
    }
    Ok(())
}

/// Appends the error on top, with where it was raised.
fn write_raised(frame: &mut Frame, out: &mut Vec<u8>, name: &[u8]) -> Result<(), Error> {
    if frame.kind(-1) != Kind::Table {
        let message = frame.text(-1)?.unwrap_or(b"execution failure");
        write_error(out, &[b"ERR Error running script ", name, b", ", &message[..message.len().min(100)]].concat());
        return Ok(());
    }
    let mut field = |name| -> Result<_, Error> {
        frame.get_field(-1, name)?;
        let text = frame.text(-1)?.map(<[u8]>::to_vec);
        frame.pop(1);
        Ok(text)
    };
    let mut message = field("err")?.unwrap_or_else(|| b"ERR unknown error".into());
    if let (Some(source), Some(line)) = (field("source")?, field("line")?) {
        message.extend_from_slice(&[b" script: ", name, b", on ", &source, b":", &line, b"."].concat());
    }
    write_error(out, &message);
    Ok(())
}

/// Runs a piece of Lua and returns its result as text, or the error in brackets. For tests of libraries.
#[cfg(test)]
pub fn evaluate(source: &str) -> String {
    evaluate_with(source, Rules::Measured, false, |_| Ok(0))
}

/// Like [`evaluate`], with the globals of scripts or of libraries. The piece gets `native` as its argument.
#[cfg(test)]
pub fn evaluate_with(source: &str, rules: Rules, for_libraries: bool, native: Native) -> String {
    with_interpreter(|interpreter| {
        interpreter.arena.restore(&interpreter.fresh[usize::from(for_libraries)][0]);
        let result = interpreter.work(1_000_000_000, rules, &mut Context::new(&mut Nobody), |frame| {
            let succeeded = frame.compile(source.as_bytes(), c"@user_script")?
                && frame.push_function(native, 0).and_then(|()| frame.try_call(1, 0))?;
            let text = frame.text(-1)?.map(|text| String::from_utf8_lossy(text).into_owned());
            let text = text.unwrap_or_else(|| frame.type_name(-1).to_owned());
            Ok(if succeeded { text } else { format!("[{text}]") })
        });
        result.map_or_else(|ending| format!("[{ending:?}]"), |(text, _)| text)
    })
}
