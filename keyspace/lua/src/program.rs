//! Scripts and libraries of functions, as the keyspace keeps them.

use std::sync::Arc;

use crate::api::{Call, Error, Flags, Function, Halt, Host, LocalFailure, Rules};
use crate::arena::{Arena, MEMORY};
use crate::redis::{Names, sha1};
use crate::shebang;
use crate::state::{Code, with_interpreter};

/// A script that compiles. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Program(Arc<Script>);

#[derive(Debug)]
struct Script {
    source: Box<[u8]>,
    sha1: String,
    /// Where the code starts, after the shebang.
    start: usize,
    flags: Option<Flags>,
    names: Names,
}

impl Program {
    /// Compiles a script, which starts with a shebang (`#!lua flags=…`) or not.
    ///
    /// # Errors
    /// The reply for a script that does not compile, or whose shebang is wrong.
    pub fn compile(source: &[u8]) -> Result<Program, Error> {
        let (start, flags) = shebang::of_script(source).map_err(|message| Error::new(&message))?;
        let script = Script { source: source.into(), sha1: sha1(source), start, flags, names: Names::used_by(source) };
        with_interpreter(|interpreter| interpreter.compile(&source[start..]))
            .map_err(|message| Error::new(&[b"Error compiling script (new function): ", &message[..]].concat()))?;
        Ok(Program(Arc::new(script)))
    }

    /// The source, as it was compiled.
    pub fn source(&self) -> &[u8] {
        &self.0.source
    }

    /// The SHA-1 digest of the source: 40 lower-case hexadecimal digits.
    pub fn sha1(&self) -> &str {
        &self.0.sha1
    }

    /// The flags of the shebang, or `None` if the script has no shebang.
    pub fn flags(&self) -> Option<Flags> {
        self.0.flags
    }
}

/// A library of functions that loads. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Library(Arc<Functions>);

#[derive(Debug)]
struct Functions {
    source: Box<[u8]>,
    /// Where the code starts, after the shebang.
    start: usize,
    name: Vec<u8>,
    /// In the order in which the library registers them.
    functions: Vec<Function>,
    work: u64,
    rules: Rules,
}

impl Library {
    /// Loads a library: its source starts with `#!lua name=…` and registers functions.
    ///
    /// # Errors
    /// The reply for a library that does not load within `budget`, and the work of the attempt.
    pub fn load(source: &[u8], budget: u64, rules: Rules) -> Result<Library, (Error, u64)> {
        let (start, name) = shebang::of_library(source).map_err(|message| (Error::new(&message), 0))?;
        let budget = i64::try_from(budget.saturating_mul(1000)).unwrap_or(i64::MAX);
        let (functions, left) = with_interpreter(|interpreter| {
            (interpreter.load(Code::Library(&source[start..], rules), budget), interpreter.budget_left())
        });
        let work = (budget - left).cast_unsigned().div_ceil(1000);
        let functions = functions.map_err(|message| (Error::new(&message), work))?;
        if functions.is_empty() {
            return Err((Error::new(b"No functions registered"), work));
        }
        Ok(Library(Arc::new(Functions { source: source.into(), start, name, functions, work, rules })))
    }

    /// The work of loading it, in units of [`Call::budget`]. It is the same on every machine.
    pub fn work(&self) -> u64 {
        self.0.work
    }

    /// The rules under which it was loaded.
    pub fn rules(&self) -> Rules {
        self.0.rules
    }

    /// The source, as it was loaded.
    pub fn source(&self) -> &[u8] {
        &self.0.source
    }

    /// The name that the shebang gives.
    pub fn name(&self) -> &[u8] {
        &self.0.name
    }

    /// The functions, in the order in which the library registers them.
    pub fn functions(&self) -> &[Function] {
        &self.0.functions
    }
}

/// Checks that this process can map as much memory as one script may hold.
///
/// # Errors
/// The failure that such a script would raise.
pub fn check_memory() -> Result<(), LocalFailure> {
    Arena::new()?.reserve(MEMORY)
}

/// Runs a script and appends its result to `out` as one RESP reply. An error that the script raises or returns is an
/// error reply.
///
/// Returns the work of the run.
///
/// # Errors
/// [`Halt`] if the script ended early. Then `out` is as before.
pub fn run(program: &Program, call: &Call, host: &mut dyn Host, out: &mut Vec<u8>) -> Result<u64, Halt> {
    let script = &*program.0;
    let name = (script.sha1.as_bytes(), 0);
    let code = match (call.rules, script.names) {
        (Rules::Aliased, Names::Both) => Code::AliasedScript(&script.source[script.start..]),
        _ => Code::Script(&script.source[script.start..]),
    };
    with_interpreter(|interpreter| interpreter.run(code, name, call, host, out))
}

/// Runs a function of a library. Otherwise like [`run`].
///
/// # Errors
/// As [`run`].
pub fn run_function(
    library: &Library,
    function: &[u8],
    call: &Call,
    host: &mut dyn Host,
    out: &mut Vec<u8>,
) -> Result<u64, Halt> {
    let library = &*library.0;
    let Some(number) = library.functions.iter().position(|other| other.name == function) else {
        out.extend_from_slice(b"-ERR Function not found\r\n");
        return Ok(0);
    };
    let code = Code::Library(&library.source[library.start..], library.rules);
    with_interpreter(|interpreter| interpreter.run(code, (function, number as i32), call, host, out))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::Echo;

    fn call(library: &Library, function: &str) -> String {
        let call = Call {
            keys: &[b"k"],
            argv: &[b"a", b"b"],
            seed: 0,
            budget: 1_000_000,
            resp3: false,
            rules: Rules::Measured,
        };
        let mut out = Vec::new();
        run_function(library, function.as_bytes(), &call, &mut Echo, &mut out).unwrap();
        String::from_utf8_lossy(&out).replace("\r\n", " ").trim_end().to_owned()
    }

    fn error(source: &str) -> String {
        String::from_utf8(Library::load(source.as_bytes(), 100_000, Rules::Measured).unwrap_err().0.0).unwrap()
    }

    /// Replies of Redis 7.2.
    #[test]
    fn libraries_load_and_run_like_those_of_redis() {
        let library = Library::load(
            b"#!lua name=lib\nlocal register, count = redis.register_function, 0
              register('f', function(keys, argv) count = count + 1 return {keys[1], #argv, count} end)
              register{function_name = 'g', callback = function() return redis.call('echo', 'x') end, flags = {'no-writes'},
                       description = 'what it does'}
              register('late', function() register('x', register) end)
              register('global', function() KEYS = 1 end)",
            100_000,
            Rules::Measured,
        )
        .unwrap();
        assert_eq!(library.name(), b"lib");
        assert_eq!(library.functions()[1].description, Some(b"what it does".into()));
        assert_eq!(library.functions()[1].flags, Flags { no_writes: true, ..Flags::default() });
        for (function, reply) in [
            ("f", "*3 $1 k :2 :1"),
            // Unlike in Redis, calls leave nothing behind.
            ("f", "*3 $1 k :2 :1"),
            ("g", "*1 $1 x"),
            (
                "late",
                "-ERR redis.register_function can only be called on FUNCTION LOAD command script: late, on @user_function:6.",
            ),
            ("global", "-ERR user_function:7: Attempt to modify a readonly table script: global, on @user_function:7."),
            ("none", "-ERR Function not found"),
        ] {
            assert_eq!(call(&library, function), reply, "{function}");
        }
        for (source, message) in [
            ("local x = 1", "No functions registered"),
            ("x", "Error compiling function: user_function:2: '=' expected near '<eof>'"),
            (
                "error('x')",
                "Error registering functions: ERR user_function:2: Script attempted to access nonexistent global variable 'error'",
            ),
            (
                "redis.register_function()",
                "Error registering functions: ERR wrong number of arguments to redis.register_function",
            ),
            (
                "redis.register_function{function_name = 'f', flags = {'x'}}",
                "Error registering functions: ERR unknown flag given",
            ),
            (
                "redis.register_function{function_name = 'f'}",
                "Error registering functions: ERR redis.register_function must get a callback argument",
            ),
            ("while true do end", "Error registering functions: ERR FUNCTION LOAD timeout"),
        ] {
            assert_eq!(error(&format!("#!lua name=lib\n{source}")), format!("ERR {message}"), "{source}");
        }
    }

    #[test]
    fn scripts_that_do_not_compile_are_refused() {
        for (source, message) in [
            ("return x x", "ERR Error compiling script (new function): user_script:1: '<eof>' expected near 'x'"),
            ("#!lua bad", "ERR Invalid script shebang"),
        ] {
            assert_eq!(Program::compile(source.as_bytes()).unwrap_err(), Error(message.into()));
        }
        let program = Program::compile(b"#!lua flags=no-writes\nreturn 1").unwrap();
        assert_eq!(program.flags(), Some(Flags { no_writes: true, ..Flags::default() }));
    }
}
