//! Runs scripts. The log's entries run those that may write ([`crate::keyspace`]), and reads run the others
//! ([`crate::read`]).
//!
//! A script calls the commands of the keyspace's table, with the handlers that clients reach, and a few others that
//! depend on nothing but the script. Commands that report the state of one member are refused: every member runs the
//! script, and all must get the same replies.
//!
//! From [`level::MEASURED_WORK`] on, a call costs the work that it did ([`crate::base::meter`]). Below that level, it
//! costs its estimate ([`crate::work`]).

mod code_load;
mod read_room;
mod scope;
mod server_commands;

use std::mem::replace;
use std::sync::Arc;

use bytes::BytesMut;
use quorate_lua::{Call, Flags, Function, Halt, Host, Library, Program, Stop, declared_flags};

pub use self::code_load::CodeLoad;
pub(crate) use self::read_room::ReadRoom;
use self::scope::Scope;
pub use self::server_commands::{SERVER_COMMANDS, categories_in_scripts};
use crate::acl::Request;
use crate::base::args::{Args, is};
use crate::base::entry_budget::NO_HEADROOM;
use crate::base::error::CmdError;
use crate::base::level;
use crate::base::meter::{Meter, cost};
use crate::base::number;
use crate::base::reply::{Proto, ReplyBuf};
use crate::commands;
use crate::effects::ScriptCalls;
use crate::spec::{Command, Group, Handler, Keywords, Meta, Script, ScriptCode, flag, keys_of, resolve};
use crate::state::scripts::account::Loads;
use crate::state::scripts::programs;
use crate::state::users::StoredUser;
use crate::state::view::View;

/// A unit of the interpreter's budget is about a microsecond: this many steps of [`crate::work`].
pub(crate) const STEPS_PER_UNIT: u64 = 10;
const NANOSECONDS_PER_UNIT: u64 = 1000;
/// Most replies of scripts and of their commands fit in this many bytes.
const SHORT_REPLY: usize = 128;
/// The reply to a call is copied once before it becomes a value of the interpreter.
pub(crate) const CALL_REPLY_COPIES: usize = 2;

/// EVALSHA of a script that is not cached.
pub(crate) const NO_SCRIPT: CmdError = CmdError::fixed("NOSCRIPT No matching script. Please use EVAL.");
const UNKNOWN_COMMAND: CmdError = CmdError::fixed("ERR Unknown Redis command called from script");
const WRONG_ARGS: CmdError = CmdError::fixed("ERR Wrong number of args calling Redis command from script");
const NOT_ALLOWED: CmdError = CmdError::fixed("ERR This Redis command is not allowed from script");
const READ_ONLY: CmdError = CmdError::fixed("ERR Write commands are not allowed from read-only scripts.");
const NO_FUNCTION: CmdError = CmdError::fixed("ERR Function not found");
const NO_ROOM: CmdError = CmdError::fixed(
    "OOM the script needs more memory than this member has available (memory-limit); nothing was changed. Try again later, \
     read less data, or add memory",
);

/// Why a script ended early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The script exceeded its execution budget.
    Budget,
    /// The script exceeded the interpreter's limit of memory, or `write-memory-limit`.
    Memory,
    /// The script needs more memory than the budget of its entry has left.
    EntryBudget,
    /// The script ran as a read, and needs more memory than its [`ReadRoom`] has.
    Room,
    /// The script ran as a read, and the member lacks the memory to load its keys.
    Headroom,
    /// The script exceeded the ceiling of its tenant.
    Quota,
    /// The script ran as a read, and called a write command.
    Writes,
    /// SCRIPT KILL has stopped it.
    Killed,
}

impl From<End> for CmdError {
    fn from(end: End) -> Self {
        Self::fixed(match end {
            End::Budget => {
                "ERR the script was stopped and changed nothing: it exceeds the work limit (script-work-limit)"
            }
            End::Memory => "ERR the script was stopped and changed nothing: it needs too much memory",
            End::EntryBudget => return NO_HEADROOM,
            End::Room => return NO_ROOM,
            End::Headroom => return Self::NO_MEMORY_FOR_LOAD,
            End::Quota => return Self::OVER_QUOTA,
            End::Killed => "ERR Script killed by user with SCRIPT KILL.",
            End::Writes => "ERR the script was stopped and changed nothing: it writes",
        })
    }
}

/// Finds a function, and loads its library.
fn function(view: &View, name: &[u8], loads: &mut Loads) -> Result<(Library, Function), CmdError> {
    let source = view.library_of(name).and_then(|library| view.library(&library)).ok_or(NO_FUNCTION)?;
    let library = loads.library(&source, view.level())?;
    let found = library.functions().iter().find(|function| function.name.eq_ignore_ascii_case(name)).cloned();
    Ok((library, found.ok_or(NO_FUNCTION)?))
}

impl View {
    /// The flags of a call, whose arguments start with the name of the command. They are those of the command, except
    /// that a script can declare that it does not write, or that it may need memory.
    pub fn flags_of_call(&self, command: &Command<Handler>, args: &[&[u8]]) -> u32 {
        let flags = command.flags();
        let (Handler::Script(script), Some(named)) = (command.handler, args.get(1)) else { return flags };
        let declared = match script.code {
            ScriptCode::Source => declared_flags(named),
            ScriptCode::Digest => self.script(named).and_then(|source| declared_flags(&source)),
            ScriptCode::Function => {
                function(self, named, &mut Loads::default()).ok().map(|(_, function)| function.flags)
            }
        };
        match declared {
            Some(Flags { no_writes: true, .. }) => flags & !flag::MAY_REPLICATE,
            Some(Flags { allow_oom: false, .. }) => flags | flag::DENYOOM,
            _ => flags,
        }
    }

    /// The script of an EVAL or EVAL_RO, unless it is cached: EVALSHA must find it, but a script that only reads does
    /// not run through the log, which would cache it. `args` starts with the name of the command.
    pub fn uncached_script<'a>(&self, command: &Command<Handler>, args: &[&'a [u8]]) -> Option<&'a [u8]> {
        let Handler::Script(Script { code: ScriptCode::Source, .. }) = command.handler else {
            return None;
        };
        let source = args.get(1)?;
        (!self.has_script(&quorate_lua::sha1(source))).then_some(source)
    }
}

enum Code {
    Script(Program),
    Function(Library, Vec<u8>),
}

/// A call of EVAL, FCALL or a similar command.
pub(crate) struct Invocation<'a> {
    code: Code,
    keys: &'a [&'a [u8]],
    argv: &'a [&'a [u8]],
    /// What the script declares; `None` if it declares nothing.
    flags: Option<Flags>,
    read_only: bool,
    /// The cache keeps the script until SCRIPT FLUSH.
    is_permanent: bool,
}

impl<'a> Invocation<'a> {
    /// Parses the arguments after the name of the command, and finds the script.
    pub(crate) fn new(view: &View, script: Script, args: &mut Args<'a>, loads: &mut Loads) -> Result<Self, CmdError> {
        let named = args.next()?;
        let function = match script.code {
            ScriptCode::Function => Some(function(view, named, loads)?),
            ScriptCode::Digest if named.len() != 40 => return Err(NO_SCRIPT),
            _ => None,
        };
        let count = match args.int() {
            Err(_) if function.is_some() => return Err(CmdError::fixed("ERR Bad number of keys provided")),
            count => count?,
        };
        if count > args.remaining() as i64 {
            return Err(CmdError::fixed("ERR Number of keys can't be greater than number of args"));
        }
        let count = usize::try_from(count).map_err(|_| CmdError::fixed("ERR Number of keys can't be negative"))?;
        let (keys, argv) = args.rest().split_at(count);
        let (flags, code, is_permanent) = match (function, script.code) {
            (Some((library, function)), _) => (Some(function.flags), Code::Function(library, function.name), false),
            (None, ScriptCode::Digest) => {
                let (source, is_permanent) = view.script_and_permanence(named).ok_or(NO_SCRIPT)?;
                let program = loads.program(&source)?;
                (program.flags(), Code::Script(program), is_permanent)
            }
            (None, _) => {
                let program = loads.program(named)?;
                (program.flags(), Code::Script(program), false)
            }
        };
        Ok(Self { code, keys, argv, flags, read_only: script.read_only, is_permanent })
    }

    /// The script, unless it is a function or is known to stay in the cache.
    pub(crate) fn program_to_cache(&self) -> Option<&Program> {
        match &self.code {
            Code::Script(program) => (!self.is_permanent).then_some(program),
            Code::Function(..) => None,
        }
    }

    /// Whether writes are an error.
    pub(crate) fn is_read_only(&self) -> bool {
        self.read_only || self.flags.is_some_and(|flags| flags.no_writes)
    }

    /// Runs the script and appends its reply. Returns its work.
    pub(crate) fn run(
        &self,
        runner: &mut impl Runner,
        db: u16,
        seed: u64,
        budget: u64,
        proto: Proto,
        out: &mut Vec<u8>,
    ) -> Result<u64, End> {
        if self.read_only && self.flags.is_some_and(|flags| !flags.no_writes) {
            out.extend_from_slice(b"-ERR Can not execute a script with write flag using *_ro command.\r\n");
            return Ok(0);
        }
        let resp3 = proto == Proto::Resp3;
        let rules = programs::rules(runner.view().level());
        let call = Call { keys: self.keys, argv: self.argv, seed, budget, resp3, rules };
        let reply = ReplyBuf::over(BytesMut::with_capacity(SHORT_REPLY), Proto::Resp2);
        out.reserve(SHORT_REPLY);
        let no_memory = runner.has_no_memory() && !self.flags.is_some_and(|flags| flags.allow_oom);
        let (user, read_only) = (runner.user(), self.is_read_only());
        let scope = Scope::new(self.keys, self.argv, runner.gathers());
        let mut host =
            ScriptHost { runner, user, scope, db, read_only, no_memory, left: budget, checks: 0, reply, end: None };
        let start = out.len();
        let done = match &self.code {
            Code::Script(program) => quorate_lua::run(program, &call, &mut host, out),
            Code::Function(library, name) => quorate_lua::run_function(library, name, &call, &mut host, out),
        };
        if let [b'-', line @ ..] = &out[start..] {
            host.runner.calls().passed_on(line);
        }
        done.map_err(|halt| match halt {
            Halt::Budget => End::Budget,
            Halt::Memory => End::Memory,
            Halt::Host => host.end.unwrap_or(End::Killed),
        })
    }
}

/// Runs the commands of a script.
pub(crate) trait Runner {
    /// The current keyspace, including the script's own changes.
    fn view(&self) -> &View;
    /// The script's user, if that has restrictions.
    fn user(&self) -> Option<Arc<StoredUser>>;
    /// The script's time in microseconds since 1970.
    fn now_us(&self) -> u64;
    /// Collects what the script calls.
    fn calls(&mut self) -> &mut ScriptCalls;
    /// Whether the script runs again with a higher budget if it exceeds this one. Others are waiting for it meanwhile.
    fn is_trial(&self) -> bool;
    /// Whether commands that may need memory are refused, until the script has written.
    fn has_no_memory(&self) -> bool;
    /// Whether it runs on copies of other shards' values.
    fn gathers(&self) -> bool {
        false
    }
    /// Whether `rename-command` hides this command from the script.
    fn disables(&self, command: &[u8]) -> bool {
        self.view().settings().disables(command)
    }
    /// Whether the script has to end.
    fn is_killed(&self) -> bool {
        false
    }
    /// Makes room for the interpreter, which is about to hold this many bytes in total.
    fn hold(&mut self, bytes: usize) -> Result<(), End>;
    /// Makes room for the keys that a command loads from flash, before anything looks at them.
    fn prepare(&mut self, db: u16, command: &Command<Handler>, args: &[&[u8]]) -> Result<(), End>;
    /// Runs a command and writes its reply, also that of a command that fails.
    fn run(
        &mut self,
        db: u16,
        command: &'static Command<Handler>,
        args: Args<'_>,
        out: &mut ReplyBuf,
    ) -> Result<(), End>;
}

struct ScriptHost<'h, R> {
    runner: &'h mut R,
    user: Option<Arc<StoredUser>>,
    scope: Scope<'h>,
    /// SELECT changes it for the rest of the script.
    db: u16,
    read_only: bool,
    no_memory: bool,
    /// The budget for commands. The interpreter counts theirs together with its own.
    left: u64,
    /// The work of permission checks that the next call has to pay for.
    checks: u64,
    reply: ReplyBuf,
    end: Option<End>,
}

enum Refusal {
    Error(CmdError),
    End(End),
}

impl From<CmdError> for Refusal {
    fn from(error: CmdError) -> Self {
        Self::Error(error)
    }
}

/// A call for the permission check. Its command is in the keyspace's table or among those of the server.
fn request<'a>(args: &'a [&'a [u8]], level: level::Level) -> Request<'a> {
    let of_table = commands::lookup(args[0]).filter(|command| command.meta.level <= level);
    let command = of_table.or_else(|| server_commands::lookup(args));
    match command.map(|command| args.get(1).and_then(|sub| command.subcommand(sub)).unwrap_or(command)) {
        Some(command) if of_table.is_some() => command.request(args),
        command => command.map_or(&Meta::BASE, |command| &command.meta).request(0, categories_in_scripts(args), args),
    }
}

impl<R: Runner> ScriptHost<'_, R> {
    /// Checks a call against the rules of the script's user. `names` are those of the command and the subcommand.
    fn check_permission(&mut self, names: [&str; 2], args: &[&[u8]]) -> Result<(), CmdError> {
        let Some(user) = &self.user else { return Ok(()) };
        let request = request(args, self.runner.view().level());
        self.checks += user.definition.steps(&request) * cost::SCAN / NANOSECONDS_PER_UNIT;
        if self.runner.is_trial() {
            // Some patterns take much longer than the script pays for, and others must not wait for them.
            let names = request.keys.iter().map(|(at, _)| args[*at]).chain(args.get(1).copied());
            let most = user.definition.check_cost().steps(request.keys.len(), names.map(<[u8]>::len).sum());
            if most / STEPS_PER_UNIT > self.left {
                self.checks = self.checks.max(self.left + 1);
            }
        }
        if self.checks > self.left {
            // The script ends as soon as it pays.
            return Err(End::Budget.into());
        }
        let Err(denial) = user.definition.check_in(self.db, &request) else { return Ok(()) };
        let name = names.join("|");
        let object = denial.object(name.trim_end_matches('|'), args);
        self.runner.calls().deny(&user.name, denial.reason(), object);
        Err(CmdError::new(format!("ERR ACL failure in script: {}", denial.text(&user.name, object, false))))
    }

    /// Finds a command that the script may call. Returns it with the index of its first own argument.
    fn check(
        &mut self,
        command: &'static Command<Handler>,
        names: [&str; 2],
        args: &[&[u8]],
    ) -> Result<(&'static Command<Handler>, usize), CmdError> {
        let level = self.runner.view().level();
        let is_missing = |sub: &&[u8]| command.subcommand(sub).is_none_or(|sub| sub.meta.level > level);
        if !command.subcommands.is_empty() && args.get(1).is_some_and(is_missing) {
            return Err(UNKNOWN_COMMAND);
        }
        let (command, at) = resolve(command, args).map_err(|_| WRONG_ARGS)?;
        let flags = command.flags();
        if flags & flag::NOSCRIPT != 0 {
            return Err(NOT_ALLOWED);
        }
        self.check_permission(names, args)?;
        if self.read_only && flags & (flag::WRITE | flag::MAY_REPLICATE) != 0 {
            return Err(READ_ONLY);
        }
        if self.no_memory && flags & flag::DENYOOM != 0 {
            return Err(CmdError::OUT_OF_MEMORY);
        }
        if may_block(command, args) {
            let name = command.meta.name;
            return Err(CmdError::new(format!("ERR {name} command is not allowed with BLOCK option from scripts")));
        }
        if !self.scope.allows(self.runner.view().colocation(), command, args) {
            let (view, prefix) = (self.runner.view(), self.scope.shared_prefix(command, args));
            if view.layout.is_sharded() {
                // The error lists the rules.
                self.checks += view.colocation().rules().len() as u64;
                return Err(scope::refusal(view, prefix));
            }
            self.runner.calls().note_undeclared(prefix);
        }
        // As in Redis, a full memory does not leave a script half done.
        self.no_memory &= flags & flag::WRITE == 0;
        Ok((command, at))
    }

    /// Runs a command. Returns its work.
    fn run(&mut self, args: &[&[u8]]) -> Result<u64, Refusal> {
        let level = self.runner.view().level();
        let name = args.first().copied().unwrap_or_default();
        if self.runner.disables(name) {
            return Err(UNKNOWN_COMMAND.into());
        }
        let command = commands::lookup(name).or_else(|| server_commands::lookup(args));
        let Some(command) = command.filter(|command| command.meta.level <= level) else {
            return Ok(self.run_other(args).map(|()| 0)?);
        };
        let sub = args.get(1).and_then(|sub| command.subcommand(sub));
        let names = [command.meta.name, sub.map_or("", |sub| sub.meta.name)];
        let (command, at) = match self.check(command, names, args) {
            Ok(found) => found,
            Err(error) => {
                self.runner.calls().rejected(names);
                return Err(error.into());
            }
        };
        self.runner.prepare(self.db, command, args).map_err(Refusal::End)?;

        let is_measured = level >= level::MEASURED_WORK;
        // A trial does not start what may take long: some commands notice late that their meter is exhausted.
        let is_estimated = !is_measured || self.runner.is_trial();
        let steps = if is_estimated { self.runner.view().steps_of(self.db, command, args) } else { 0 };
        let estimate = 1 + steps / STEPS_PER_UNIT;
        if estimate > self.left {
            return Err(Refusal::End(End::Budget));
        }
        if is_measured {
            *self.reply.meter() = Meter::new(self.left.saturating_mul(NANOSECONDS_PER_UNIT));
            let price = self.cost_of_arguments(command, args);
            self.reply.meter().charge(price).map_err(|_| Refusal::End(End::Budget))?;
        }
        self.runner.calls().show(self.db, args);
        let done = self.runner.run(self.db, command, Args::new(args, at), &mut self.reply);
        let spent =
            replace(self.reply.meter(), Meter::UNLIMITED).spent().saturating_add(cost::bytes(self.reply.written()));
        let work = if is_measured { 1 + spent / NANOSECONDS_PER_UNIT } else { estimate };
        // A command with an exhausted meter has stopped halfway, whatever it returns.
        self.left = self.left.checked_sub(work).ok_or(Refusal::End(End::Budget))?;
        done.map_err(Refusal::End)?;
        self.runner.calls().called(names, work, self.reply.bytes().first() == Some(&b'-'));
        Ok(work)
    }

    /// The price of the arguments of a call. Most arguments name a key or an element, which the command finds or
    /// changes.
    fn cost_of_arguments(&self, command: &Command<Handler>, args: &[&[u8]]) -> u64 {
        let has_names = matches!(command.meta.group, Group::Hash | Group::Set | Group::SortedSet | Group::Geo);
        let value = args.get(1).filter(|_| has_names).and_then(|key| self.runner.view().value(self.db, key));
        let find = value.map_or(cost::FIND, |value| value.cost_to_find());
        let each = if matches!(command.handler, Handler::Read(_)) { find } else { 2 * find };
        let bytes = args.iter().map(|arg| arg.len()).sum();
        // Finding the keys costs more than short ones do.
        let keys = (bytes > 1024).then(|| keys_of(&command.meta, args)).flatten().unwrap_or_default();
        let keys: u64 = keys.iter().map(|(at, _)| cost::key(args[*at].len())).sum();
        each * (args.len() as u64 - 1) + keys + cost::bytes(bytes)
    }

    fn server_command_named(&self, name: &[u8]) -> Option<&'static str> {
        server_commands::names_at(self.runner.view().level()).find(|known| known.as_bytes() == name)
    }

    /// Runs a command that is not in the keyspace's table.
    fn run_other(&mut self, args: &[&[u8]]) -> Result<(), CmdError> {
        let name = args.first().map(|name| name.to_ascii_lowercase()).unwrap_or_default();
        let known = self.server_command_named(&name).ok_or(UNKNOWN_COMMAND)?;
        if matches!(known, "ping" | "echo" | "select" | "time" | "wait") {
            self.check_permission([known, ""], args).inspect_err(|_| self.runner.calls().rejected([known, ""]))?;
        }
        let done = self.run_server_command(known, &args[1..]);
        let calls = self.runner.calls();
        if matches!(&done, Err(error) if [WRONG_ARGS, NOT_ALLOWED].contains(error)) {
            calls.rejected([known, ""]);
        } else {
            calls.show(self.db, args);
            calls.called([known, ""], 1, done.is_err());
        }
        done
    }

    fn run_server_command(&mut self, name: &str, args: &[&[u8]]) -> Result<(), CmdError> {
        let out = &mut self.reply;
        match (name, args) {
            ("ping", []) => out.simple("PONG"),
            ("ping" | "echo", [text]) => out.bulk(text),
            ("select", [db]) => {
                let db = number::parse_int(db).ok_or(CmdError::NOT_INTEGER)?;
                let databases = self.runner.view().databases();
                self.db = u16::try_from(db).ok().filter(|db| *db < databases).ok_or(CmdError::DB_RANGE)?;
                out.ok();
            }
            ("time", []) => {
                let now_us = self.runner.now_us();
                out.array(2);
                out.bulk_int((now_us / 1_000_000) as i64);
                out.bulk_int((now_us % 1_000_000) as i64);
            }
            // The script's writes are not in the log yet.
            ("wait", [_, _]) => out.int(0),
            ("ping" | "echo" | "select" | "time" | "wait", _) => return Err(WRONG_ARGS),
            _ => return Err(NOT_ALLOWED),
        }
        Ok(())
    }
}

/// Whether a call has the option BLOCK. Commands that always block return at once in scripts.
fn may_block(command: &Command<Handler>, args: &[&[u8]]) -> bool {
    if command.meta.group != Group::Stream || command.meta.flags & flag::BLOCKING == 0 {
        return false;
    }
    let options = if command.meta.keywords == Keywords::AfterGroup { 4 } else { 1 };
    args.iter().skip(options).take_while(|arg| !is(arg, "streams")).any(|arg| is(arg, "block"))
}

impl<R: Runner> Host for ScriptHost<'_, R> {
    fn call(&mut self, args: &[&[u8]], resp3: bool, reply: &mut Vec<u8>) -> Result<u64, Stop> {
        if self.runner.is_killed() {
            self.end = Some(End::Killed);
            return Err(Stop);
        }
        self.reply.clear();
        self.reply.set_proto(if resp3 { Proto::Resp3 } else { Proto::Resp2 });
        let work = match self.run(args) {
            Ok(work) => work,
            Err(Refusal::Error(error)) => {
                self.reply.fail(&error);
                1
            }
            Err(Refusal::End(end)) => {
                self.end = Some(end);
                return Err(Stop);
            }
        };
        if let [b'-', line @ ..] = self.reply.bytes() {
            self.runner.calls().failed(line);
        }
        reply.extend_from_slice(self.reply.bytes());
        Ok(work + std::mem::take(&mut self.checks))
    }

    fn is_killed(&self) -> bool {
        self.runner.is_killed()
    }

    fn may_hold(&mut self, bytes: usize) -> bool {
        let Err(end) = self.runner.hold(bytes) else { return true };
        self.end = Some(end);
        false
    }

    fn has_legacy_replies(&self) -> bool {
        self.runner.view().level() < level::EXACT_SCRIPT_REPLIES
    }

    fn may_run(&mut self, args: &[&[u8]]) -> Option<bool> {
        let name = args.first().filter(|name| !self.runner.disables(name))?.to_ascii_lowercase();
        let is_known = commands::is_known(args) || self.server_command_named(&name).is_some();
        let Some(user) = self.user.as_ref().filter(|_| is_known) else { return is_known.then_some(true) };
        // The interpreter cannot charge this work, so it is taken from the budget for commands.
        let request = request(args, self.runner.view().level());
        let work = user.definition.steps(&request) * cost::SCAN / NANOSECONDS_PER_UNIT;
        let is_paid = work <= self.left;
        self.left = self.left.saturating_sub(work);
        Some(is_paid && user.definition.check_in(self.db, &request).is_ok())
    }

    fn log(&mut self, level: u8, message: &[u8]) {
        self.runner.calls().log(level, message);
    }

    fn format_double(&self, number: f64) -> String {
        number::format_double(number)
    }
}
