//! Libraries of functions: `redis.register_function`, and the globals that are visible to a library while it loads.

use crate::api::{Flags, Function};
use crate::arena::{Ending, MEMORY};
use crate::convert::push_error;
use crate::frame::{Error, Frame, Kind};
use crate::redis;

/// What [`Frame::keep`] keeps: the globals of functions, those of a library that loads, and their metatable.
const GLOBALS: i32 = 2;
const LOADING: i32 = 3;
const METATABLE: i32 = 4;
/// The first function of a library, or a script. Others of the library follow.
pub const CODE: i32 = 10;
/// Functions of a library. More would not have numbers of their own.
const MOST: usize = 1 << 20;
/// Maximum total size of a library's descriptions, each of which is a copy outside the arena. It is so high because
/// [`Rules::Estimated`](crate::Rules::Estimated) had no limit; otherwise it is [`MEMORY`].
const DESCRIPTIONS: usize = 1 << 30;

/// The error for an invalid name of a library or function.
pub const NAME_ERROR: &str =
    "Library names can only contain letters, numbers, or underscores(_) and must be at least one character long";

/// Whether a library or function may have this name.
pub fn is_name(name: &[u8]) -> bool {
    !name.is_empty() && name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
}

/// Adds a flag by its name. Returns whether there is such a flag.
pub fn add_flag(flags: &mut Flags, name: &[u8]) -> bool {
    let flag = match name {
        b"no-writes" => &mut flags.no_writes,
        b"allow-oom" => &mut flags.allow_oom,
        b"allow-stale" => &mut flags.allow_stale,
        b"no-cluster" => &mut flags.no_cluster,
        b"allow-cross-slot-keys" => &mut flags.allow_cross_slot_keys,
        _ => return false,
    };
    *flag = true;
    true
}

/// Completes the set-up for libraries. The globals are on top.
///
/// Functions see them through an empty table, so that a library that loads can see others: only `redis`, with what may
/// be used then.
pub fn set_up(frame: &mut Frame, names: redis::Names) -> Result<(), Error> {
    frame.push_value(-1)?;
    frame.keep(GLOBALS)?;

    frame.push_table(0, 1)?;
    frame.push_table(0, 8)?;
    frame.push_function(register_function, 0)?;
    frame.set_field(-2, "register_function")?;
    for name in ["log", "LOG_DEBUG", "LOG_VERBOSE", "LOG_NOTICE", "LOG_WARNING", "REDIS_VERSION", "REDIS_VERSION_NUM"] {
        frame.get_field(-3, "redis")?;
        frame.get_field(-1, name)?;
        frame.insert(-2);
        frame.pop(1);
        frame.set_field(-2, name)?;
    }
    redis::refuse_missing(frame)?;
    names.add_aliases(frame)?;
    frame.protect(-1, true);
    frame.set_field(-2, "redis")?;
    redis::refuse_missing(frame)?;
    frame.protect(-1, true);
    frame.keep(LOADING)?;

    frame.push_table(0, 0)?;
    frame.push_table(0, 1)?;
    frame.push_value(-1)?;
    frame.keep(METATABLE)?;
    frame.set_metatable(-2);
    frame.protect(-1, true);
    frame.set_globals();
    show(frame, GLOBALS)
}

/// Chooses the globals that code sees.
fn show(frame: &mut Frame, globals: i32) -> Result<(), Error> {
    frame.push_kept(METATABLE)?;
    frame.protect(-1, false);
    frame.push_kept(globals)?;
    frame.set_field(-2, "__index")?;
    frame.protect(-1, true);
    frame.pop(1);
    Ok(())
}

/// Runs the code of a library, which registers functions. Returns whether that succeeded. If not, the message is on
/// top.
pub fn load(frame: &mut Frame, source: &[u8]) -> Result<bool, Error> {
    frame.context().functions = Some(Vec::new());
    show(frame, LOADING)?;
    let mut failed = None;
    if !frame.compile(source, c"@user_function")? {
        failed = Some([b"Error compiling function: ", frame.text(-1)?.unwrap_or_default()].concat());
    } else if !frame.try_call(0, 0)? {
        let prefix: &[u8] = if frame.kind(-1) == Kind::Table {
            frame.get_field(-1, "err")?;
            b"Error registering functions: "
        } else {
            b"Error registering functions: ERR "
        };
        failed = Some([prefix, frame.text(-1)?.unwrap_or(b"unknown error")].concat());
    }
    show(frame, GLOBALS)?;
    if let Some(message) = &failed {
        frame.push_string(message)?;
    }
    Ok(failed.is_none())
}

fn raise<T>(frame: &mut Frame, error: &str) -> Result<T, Error> {
    push_error(frame, error)?;
    Err(Error::Value)
}

/// The text of the value on top, if it is a string or a number.
fn name_on_top(frame: &mut Frame, error: &str) -> Result<Vec<u8>, Error> {
    match frame.text(-1)?.map(<[u8]>::to_vec) {
        Some(text) => Ok(text),
        None => raise(frame, error),
    }
}

fn register_function(frame: &mut Frame) -> Result<usize, Error> {
    if frame.context().functions.is_none() {
        return raise(frame, "redis.register_function can only be called on FUNCTION LOAD command");
    }
    let function = match frame.arguments() {
        1 => named_arguments(frame)?,
        2 => {
            frame.push_value(1)?;
            let name = name_on_top(frame, "first argument to redis.register_function must be a string")?;
            if frame.kind(2) != Kind::Function {
                return raise(frame, "second argument to redis.register_function must be a function");
            }
            frame.push_value(2)?;
            Function { name, description: None, flags: Flags::default() }
        }
        _ => return raise(frame, "wrong number of arguments to redis.register_function"),
    };
    if !is_name(&function.name) {
        return raise(frame, NAME_ERROR);
    }
    let bytes = |function: &Function| function.description.as_ref().map_or(0, Vec::len);
    let known = frame.context().functions.as_deref().unwrap_or_default();
    let compared = known.iter().filter(|other| other.name.len() == function.name.len()).count();
    let described = known.iter().map(bytes).sum::<usize>() + bytes(&function);
    frame.measure(function.name.len() * (32 + compared) / 16)?;
    if described > if frame.is_measured() { MEMORY } else { DESCRIPTIONS } {
        return Err(frame.end(Ending::Memory));
    }
    frame.measure(bytes(&function) / 2)?;
    let functions = frame.context().functions.get_or_insert_default();
    if functions.iter().any(|other| other.name == function.name) {
        return raise(frame, "Function already exists in the library");
    }
    if functions.len() >= MOST {
        return raise(frame, "Too many functions in the library");
    }
    functions.push(function);
    let number = functions.len() as i32 - 1;
    frame.charge(10 * number as usize)?;
    // The callback is on top.
    frame.keep(CODE + number)?;
    Ok(0)
}

/// Reads the fields of the only argument. The callback is on top afterwards.
fn named_arguments(frame: &mut Frame) -> Result<Function, Error> {
    if frame.kind(1) != Kind::Table {
        return raise(
            frame,
            "calling redis.register_function with a single argument is only applicable to Lua table (representing named \
             arguments).",
        );
    }
    let (mut name, mut description, mut flags, mut callback) = (None, None, Flags::default(), false);
    frame.push_nil()?;
    let mut place = 0;
    while let Some(next) = frame.pair(1, place)? {
        place = next;
        if !matches!(frame.kind(-2), Kind::String | Kind::Number) {
            return raise(frame, "named argument key given to redis.register_function is not a string");
        }
        // A copy, because the text of a number would take the key's place.
        frame.push_value(-2)?;
        let key = frame.text(-1)?.unwrap_or_default().to_ascii_lowercase();
        frame.pop(1);
        match &key[..] {
            b"function_name" => {
                let error = "function_name argument given to redis.register_function must be a string";
                name = Some(name_on_top(frame, error)?);
            }
            b"description" => {
                let error = "description argument given to redis.register_function must be a string";
                description = Some(name_on_top(frame, error)?);
            }
            b"callback" => {
                if frame.kind(-1) != Kind::Function {
                    return raise(frame, "callback argument given to redis.register_function must be a function");
                }
                // The callback replaces the `nil` below the pair.
                callback = true;
                frame.insert(-3);
                frame.pop(2);
                frame.push_nil()?;
                frame.push_nil()?;
            }
            b"flags" => {
                if frame.kind(-1) != Kind::Table {
                    let error = "flags argument to redis.register_function must be a table representing function flags";
                    return raise(frame, error);
                }
                read_flags(frame, &mut flags)?;
            }
            _ => return raise(frame, "unknown argument given to redis.register_function"),
        }
        frame.pop(2);
    }
    let Some(name) = name else {
        return raise(frame, "redis.register_function must get a function name argument");
    };
    if !callback {
        return raise(frame, "redis.register_function must get a callback argument");
    }
    Ok(Function { name, description, flags })
}

/// Reads the flags in the table on top.
fn read_flags(frame: &mut Frame, flags: &mut Flags) -> Result<(), Error> {
    for element in 1.. {
        frame.get(-1, element)?;
        if frame.kind(-1) == Kind::Nil {
            break;
        }
        let known = frame.text(-1)?.is_some_and(|name| add_flag(flags, &name.to_ascii_lowercase()));
        if !known {
            return raise(frame, "unknown flag given");
        }
        frame.pop(1);
    }
    frame.pop(1);
    Ok(())
}
