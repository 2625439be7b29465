//! The global table `redis`: commands, and the other functions that Redis offers to scripts.

use sha1::{Digest, Sha1};

use crate::arena::Ending;
use crate::convert::{push_error, push_error_bytes, push_reply, write_integer};
use crate::frame::{Error, Frame, Kind, Native};

/// The version of Redis that scripts see.
pub const VERSION: &str = "7.2.5";
const VERSION_NUMBER: i32 = 0x0007_0205;

/// A command with up to this many arguments needs no allocation for them.
const FEW_ARGUMENTS: usize = 8;
/// A larger one of the [`CallBuffers`](crate::context::CallBuffers) is freed after its call.
const KEPT_BUFFER_BYTES: usize = 64 << 10;
/// Follows the text of each number among the arguments. No such text contains it.
const END_OF_NUMBER: u8 = b' ';

/// The functions in `redis` for scripts and for libraries of functions.
pub const FUNCTIONS: &[(&str, Native)] = &[
    ("call", |frame| command(frame, true)),
    ("pcall", |frame| command(frame, false)),
    ("log", log),
    ("setresp", setresp),
    ("sha1hex", sha1hex),
    ("error_reply", error_reply),
    ("status_reply", status_reply),
    ("set_repl", set_repl),
    ("acl_check_cmd", acl_check_cmd),
];

/// The functions in `redis` for scripts only.
pub const SCRIPT_FUNCTIONS: &[(&str, Native)] = &[
    ("breakpoint", |frame| frame.push_boolean(false).map(|()| 1)),
    ("debug", |_| Ok(0)),
    ("replicate_commands", |frame| frame.push_boolean(true).map(|()| 1)),
];

/// Numbers in `redis`.
pub const NUMBERS: &[(&str, i32)] = &[
    ("LOG_DEBUG", 0),
    ("LOG_VERBOSE", 1),
    ("LOG_NOTICE", 2),
    ("LOG_WARNING", 3),
    ("REDIS_VERSION_NUM", VERSION_NUMBER),
    ("REPL_NONE", 0),
    ("REPL_AOF", 1),
    ("REPL_SLAVE", 2),
    ("REPL_REPLICA", 2),
    ("REPL_ALL", 3),
];

/// The names under which code finds this table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Names {
    Redis,
    /// The names of both Redis and Valkey.
    Both,
}

impl Names {
    /// The names that a script may use. Most scripts get by with the image in which they were first compiled.
    pub fn used_by(source: &[u8]) -> Self {
        let is_valkeys = |word: &[u8]| matches!(word, b"server" | b"SERVER" | b"VALKEY");
        if source.windows(6).any(is_valkeys) { Self::Both } else { Self::Redis }
    }

    /// Completes the table on top, and the globals below it.
    pub fn add_aliases(self, frame: &mut Frame) -> Result<(), Error> {
        if self == Self::Redis {
            return Ok(());
        }

        for (name, text) in [("SERVER_NAME", "valkey"), ("VALKEY_VERSION", VERSION)] {
            frame.push_string(text.as_bytes())?;
            frame.set_field(-2, name)?;
        }
        frame.push_number(VERSION_NUMBER.into())?;
        frame.set_field(-2, "VALKEY_VERSION_NUM")?;

        frame.push_value(-1)?;
        frame.set_field(-3, "server")
    }
}

/// Returns the SHA-1 digest of a text in hexadecimal digits.
pub fn sha1(text: &[u8]) -> String {
    Sha1::digest(text).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Raises an error as Redis' functions do: as a table.
fn raise<T>(frame: &mut Frame, error: &str) -> Result<T, Error> {
    push_error(frame, error)?;
    Err(Error::Value)
}

/// Calls `use_it` with the arguments as a command. If they are none, pushes an error and returns `None`.
fn with_command<'a, T>(
    frame: &mut Frame<'a>,
    use_it: impl FnOnce(&mut Frame<'a>, &[&[u8]]) -> Result<T, Error>,
) -> Result<Option<T>, Error> {
    let count = frame.arguments();
    if count == 0 {
        push_error(frame, "Please specify at least one argument for this redis lib call")?;
        return Ok(None);
    }

    let mut numbers = std::mem::take(&mut frame.context().call_buffers.numbers);
    numbers.clear();
    let mut length = 0;
    for index in 1..=count {
        match frame.kind(index) {
            Kind::String => length += frame.len(index),
            Kind::Number => write_argument(frame, index, &mut numbers)?,
            _ => {
                push_error(frame, "Lua redis lib command arguments must be strings or integers")?;
                return Ok(None);
            }
        }
    }
    // The host copies the arguments.
    frame.check_memory(length)?;
    frame.charge(length / 8)?;
    let (mut few, mut many) = ([&[][..]; FEW_ARGUMENTS], Vec::new());
    let command = few.get_mut(..count as usize).unwrap_or_else(|| {
        many.resize(count as usize, &[][..]);
        &mut many
    });
    let mut formatted = numbers.split(|byte| *byte == END_OF_NUMBER);
    for (argument, index) in command.iter_mut().zip(1..) {
        *argument = match frame.kind(index) {
            Kind::Number => formatted.next().unwrap_or_default(),
            _ => frame.string(index)?,
        };
    }
    let result = use_it(frame, command);

    if numbers.capacity() <= KEPT_BUFFER_BYTES {
        frame.context().call_buffers.numbers = numbers;
    }
    result.map(Some)
}

/// Appends the text of an argument that is a number, and [`END_OF_NUMBER`].
fn write_argument(frame: &mut Frame, index: i32, out: &mut Vec<u8>) -> Result<(), Error> {
    let number = frame.number(index)?;
    let is_whole = number.fract() == 0.0 && number.abs() < 1e15 && (number != 0.0 || number.is_sign_positive());
    frame.measure(if is_whole { 60 } else { 300 })?;

    if is_whole {
        write_integer(out, number as i64);
    } else {
        out.extend_from_slice(frame.context().host.format_double(number).as_bytes());
    }
    out.push(END_OF_NUMBER);
    Ok(())
}

/// `redis.call` and `redis.pcall`.
fn command(frame: &mut Frame, raises: bool) -> Result<usize, Error> {
    let failed = with_command(frame, |frame, command| {
        let context = frame.context();
        let mut reply = std::mem::take(&mut context.call_buffers.reply);
        reply.clear();
        let resp3 = context.resp3;
        let work = match context.host.call(command, resp3, &mut reply) {
            Ok(work) => work,
            Err(_) => return Err(frame.end(Ending::Host)),
        };
        frame.charge(usize::try_from(work).unwrap_or(usize::MAX).saturating_mul(1000).saturating_add(200))?;
        let result = push_reply(frame, &mut &reply[..]);
        let failed = reply.first() == Some(&b'-');
        if reply.capacity() <= KEPT_BUFFER_BYTES {
            frame.context().call_buffers.reply = reply;
        }
        result.map(|()| failed)
    })?;
    if raises && failed != Some(false) { Err(Error::Value) } else { Ok(1) }
}

fn acl_check_cmd(frame: &mut Frame) -> Result<usize, Error> {
    let Some(may) = with_command(frame, |frame, command| Ok(frame.context().host.may_run(command)))? else {
        return Err(Error::Value);
    };
    let Some(may) = may else { return raise(frame, "Invalid command passed to redis.acl_check_cmd()") };
    frame.push_boolean(may)?;
    Ok(1)
}

fn log(frame: &mut Frame) -> Result<usize, Error> {
    if frame.arguments() < 2 {
        return raise(frame, "redis.log() requires two arguments or more.");
    }
    let Some(level) = frame.to_number(1) else {
        return raise(frame, "First argument must be a number (log level).");
    };
    if !(0..=3).contains(&(level as i32)) {
        return raise(frame, "Invalid debug level.");
    }
    let mut message = frame.buffer();
    for index in 2..=frame.arguments() {
        if matches!(frame.kind(index), Kind::String | Kind::Number) {
            message.extend_from_slice(if index > 2 { b" " } else { b"" });
            message.append_value(frame, index)?;
        }
    }
    frame.charge(1000 + message.len())?;
    frame.context().host.log(level as u8, &message);
    Ok(0)
}

fn setresp(frame: &mut Frame) -> Result<usize, Error> {
    if frame.arguments() != 1 {
        return raise(frame, "redis.setresp() requires one argument.");
    }
    let version = frame.to_number(1).unwrap_or(0.0) as i32;
    if version != 2 && version != 3 {
        return raise(frame, "RESP version must be 2 or 3.");
    }
    frame.context().resp3 = version == 3;
    Ok(0)
}

fn sha1hex(frame: &mut Frame) -> Result<usize, Error> {
    if frame.arguments() != 1 {
        return raise(frame, "wrong number of arguments");
    }
    let text = frame.string(1).or_else(|error| if error == Error::Stop { Err(error) } else { Ok(&[]) })?;
    frame.charge(500 + 2 * text.len())?;
    frame.push_string(sha1(text).as_bytes())?;
    Ok(1)
}

/// The only argument of a function that makes a reply. Otherwise pushes the error that is the reply then.
fn reply_text<'a>(frame: &mut Frame<'a>) -> Result<Option<&'a [u8]>, Error> {
    if frame.arguments() == 1 && frame.kind(1) == Kind::String {
        return frame.string(1).map(Some);
    }
    push_error(frame, "wrong number or type of arguments")?;
    Ok(None)
}

fn error_reply(frame: &mut Frame) -> Result<usize, Error> {
    if let Some(text) = reply_text(frame)? {
        frame.measure(text.len())?;
        let dash: &[u8] = if text.starts_with(b"-") { b"" } else { b"-" };
        push_error_bytes(frame, &[dash, text].concat())?;
    }
    Ok(1)
}

fn status_reply(frame: &mut Frame) -> Result<usize, Error> {
    if reply_text(frame)?.is_some() {
        frame.push_table(0, 1)?;
        frame.push_value(1)?;
        frame.set_field(-2, "ok")?;
    }
    Ok(1)
}

/// Validates the argument like Redis, without effect: all writes of a script are replicated.
fn set_repl(frame: &mut Frame) -> Result<usize, Error> {
    if frame.arguments() != 1 {
        return raise(frame, "redis.set_repl() requires one argument.");
    }
    if frame.to_number(1).unwrap_or(0.0) as i32 & !3 != 0 {
        return raise(frame, "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.");
    }
    Ok(0)
}

/// `__redis__err__handler`: makes an error a table that says where it was raised.
pub fn error_handler(frame: &mut Frame) -> Result<usize, Error> {
    let raised = frame.caller(1).filter(|caller| !caller.native).or_else(|| frame.caller(2));
    if frame.kind(1) == Kind::Table {
        frame.push_value(1)?;
    } else {
        let text = match frame.kind(1) {
            Kind::Boolean => if frame.truth(1) { "true" } else { "false" }.into(),
            Kind::String | Kind::Number => frame.string(1)?.to_vec(),
            _ => frame.type_name(1).into(),
        };
        frame.push_table(0, 3)?;
        frame.push_string(&[b"ERR ", &text[..]].concat())?;
        frame.set_field(-2, "err")?;
    }
    if let Some(raised) = raised {
        frame.push_string(&raised.source)?;
        frame.set_field(-2, "source")?;
        frame.push_number(raised.line.into())?;
        frame.set_field(-2, "line")?;
    }
    Ok(1)
}

/// Raises the error for a missing global. The arguments are the table and the name.
fn missing_global(frame: &mut Frame) -> Result<usize, Error> {
    if frame.arguments() != 2 {
        return Err("Wrong number of arguments to luaProtectedTableError".into());
    }
    if !matches!(frame.kind(2), Kind::String | Kind::Number) {
        return Err("Second argument to luaProtectedTableError must be a string or number".into());
    }
    let name = frame.string(2)?;
    Err(Error::Message([b"Script attempted to access nonexistent global variable '", name, b"'"].concat()))
}

/// Gives the table on top a metatable that refuses names without a value, and that scripts cannot change.
pub fn refuse_missing(frame: &mut Frame) -> Result<(), Error> {
    frame.push_table(0, 1)?;
    frame.push_function(missing_global, 0)?;
    frame.set_field(-2, "__index")?;
    frame.protect(-1, true);
    frame.set_metatable(-2);
    Ok(())
}
