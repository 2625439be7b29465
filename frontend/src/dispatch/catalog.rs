//! All commands of the process by name, each with a number for statistics.
//!
//! The catalogue is built once from the tables; a look-up allocates nothing. It only describes commands:
//! [`super::admit`] gives access to their code.

use quorate_keyspace::commands;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::spec::{self, Command, Handler, HasAccess, Meta};

use super::cx::{Place, ServerHandler, SessionOp};

/// How a command is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// A read of the keyspace, behind the read barrier.
    Read,
    /// A write to the keyspace, through the log.
    Write,
    /// PUBLISH or SPUBLISH: like a write in a transaction or a script, and otherwise without the log.
    Publish,
    /// A server command, or one that the session runs itself.
    Server,
    /// Only its subcommands can be called.
    Container,
}

/// The code of a command.
#[derive(Clone, Copy)]
pub(super) enum Code {
    Keyspace(&'static Command<Handler>),
    /// This module or the session.
    Server(&'static Command<ServerHandler>),
}

/// A command or subcommand.
pub struct Entry {
    /// The command's number, counted from 0 without gaps, and constant for the life of the process.
    pub index: usize,
    /// In lower case; `config|get` for a subcommand.
    pub full_name: String,
    /// Its row in the command table.
    pub meta: &'static Meta,
    /// Flags, including those derived from its handler.
    pub flags: u32,
    /// ACL categories, including those derived from the flags.
    pub acl: u32,
    /// How it is run.
    pub class: Class,
    /// Whether it runs a script.
    pub runs_script: bool,
    pub(super) code: Code,
    /// Indexes of its subcommands.
    pub subcommands: Vec<usize>,
    /// True for a subcommand.
    pub is_sub: bool,
}

impl Entry {
    /// Returns whether the command has any of these flags.
    pub fn has(&self, flags: u32) -> bool {
        self.flags & flags != 0
    }

    /// Its row in the keyspace's table, unless it is a server command. For finding its keys.
    #[inline]
    pub(crate) fn keyspace_row(&self) -> Option<&'static Command<Handler>> {
        if let Code::Keyspace(command) = self.code { Some(command) } else { None }
    }

    /// Whether it is a server command that can wait as long as the client wants.
    pub fn blocks(&self) -> bool {
        matches!(self.code, Code::Server(Command { handler: ServerHandler::Blocking(_), .. }))
    }

    /// Whether it is a server command that the leader answers.
    pub fn runs_on_leader(&self) -> bool {
        use ServerHandler::{Later, Now};
        matches!(self.code, Code::Server(Command { handler: Now(Place::Leader, _) | Later(Place::Leader, _), .. }))
    }

    /// Whether its handler needs the state of the connection.
    pub fn concerns_client(&self) -> bool {
        use ServerHandler::{Client, ClientLater};
        matches!(self.code, Code::Server(Command { handler: Client(_) | ClientLater(_), .. }))
    }

    /// Which of the session's own commands it is, if any.
    pub fn session_op(&self) -> Option<SessionOp> {
        match self.code {
            Code::Server(Command { handler: ServerHandler::Session(op), .. }) => Some(*op),
            _ => None,
        }
    }

    /// Whether the command ends a transaction (EXEC, DISCARD and the like).
    pub fn ends_multi(&self) -> bool {
        use SessionOp::{Discard, Exec, Quit, Reset};
        matches!(self.session_op(), Some(Exec | Discard | Quit | Reset))
    }

    /// Whether the command runs at once between MULTI and EXEC.
    pub fn runs_in_multi(&self) -> bool {
        use SessionOp::{Multi, Watch};
        self.ends_multi() || matches!(self.session_op(), Some(Multi | Watch))
    }
}

impl Code {
    fn class(self) -> Class {
        match self {
            Code::Keyspace(command) => match command.handler {
                Handler::Read(_) => Class::Read,
                Handler::Write(_) => Class::Write,
                Handler::Publish(_) => Class::Publish,
                Handler::Script(script) if script.read_only => Class::Read,
                Handler::Script(_) => Class::Write,
                Handler::Container => Class::Container,
            },
            Code::Server(Command { handler: ServerHandler::Container, .. }) => Class::Container,
            Code::Server(_) => Class::Server,
        }
    }
}

/// All commands.
pub struct Catalog {
    entries: Vec<Entry>,
    /// Hash table of the top-level names: open addressing, at most a quarter full.
    places: Vec<u16>,
    mask: usize,
}

const EMPTY: u16 = u16::MAX;

impl HasAccess for ServerHandler {
    fn access(&self) -> spec::Access {
        spec::Access::None
    }
}

impl Catalog {
    /// The commands of the keyspace and those of the server.
    pub fn new(server: &[&'static [Command<ServerHandler>]]) -> Self {
        let mut entries = Vec::new();
        for command in commands::table().iter().copied().flatten() {
            add(&mut entries, command, None, Code::Keyspace);
        }
        Self::extending(entries, server.iter().copied().flatten())
    }

    /// Only these server commands.
    pub fn without_keyspace(server: impl Iterator<Item = &'static Command<ServerHandler>>) -> Self {
        Self::extending(Vec::new(), server)
    }

    /// Adds a subcommand to one of the containers.
    pub(crate) fn with_subcommand(mut self, container: &str, sub: &'static Command<ServerHandler>) -> Self {
        let index = self.lookup(container.as_bytes()).expect("the tables have the container").index;
        let added = add(&mut self.entries, sub, Some(container), Code::Server);
        self.entries[index].subcommands.push(added);
        self
    }

    fn extending(mut entries: Vec<Entry>, server: impl Iterator<Item = &'static Command<ServerHandler>>) -> Self {
        for command in server {
            // The subcommands of a container can be split between the keyspace and the server.
            let container = entries.iter().position(|entry| !entry.is_sub && entry.full_name == command.meta.name);
            let Some(container) = container else {
                add(&mut entries, command, None, Code::Server);
                continue;
            };
            for sub in command.subcommands {
                let added = add(&mut entries, sub, Some(command.meta.name), Code::Server);
                entries[container].subcommands.push(added);
            }
        }
        let mask = (entries.len() * 4).next_power_of_two() - 1;
        let mut places = vec![EMPTY; mask + 1];
        for entry in entries.iter().filter(|e| !e.is_sub) {
            let mut at = hash(entry.full_name.as_bytes()) & mask;
            while places[at] != EMPTY {
                at = (at + 1) & mask;
            }
            places[at] = entry.index as u16;
        }
        Self { entries, places, mask }
    }

    /// All entries, ordered by index. A command precedes its subcommands.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Commands without the subcommands.
    pub fn commands(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|e| !e.is_sub)
    }

    /// Full names, ordered by index.
    pub fn names(&self) -> Vec<String> {
        self.entries.iter().map(|e| e.full_name.clone()).collect()
    }

    /// A command by name, ignoring case.
    pub fn lookup(&self, name: &[u8]) -> Option<&Entry> {
        let mut at = hash(name) & self.mask;
        while self.places[at] != EMPTY {
            let entry = &self.entries[usize::from(self.places[at])];
            let known = entry.full_name.as_bytes();
            if name.len() == known.len()
                && name.iter().zip(known).all(|(byte, known)| byte.to_ascii_lowercase() == *known)
            {
                return Some(entry);
            }
            at = (at + 1) & self.mask;
        }
        None
    }

    /// A subcommand by name, ignoring case.
    pub fn subcommand(&self, container: &Entry, name: &[u8]) -> Option<&Entry> {
        let mut subs = container.subcommands.iter().map(|at| &self.entries[*at]);
        subs.find(|sub| name.eq_ignore_ascii_case(sub.meta.name.as_bytes()))
    }

    /// A name as COMMAND INFO accepts it: `get`, `config|get`.
    pub fn lookup_full(&self, name: &[u8]) -> Option<&Entry> {
        match name.iter().position(|b| *b == b'|') {
            None => self.lookup(name),
            Some(bar) => self.subcommand(self.lookup(&name[..bar])?, &name[bar + 1..]),
        }
    }

    /// The command, or subcommand, that a request calls. Does not check the number of arguments.
    pub fn of_line(&self, args: &[&[u8]]) -> Option<&Entry> {
        let entry = self.lookup(args.first()?)?;
        match args.get(1) {
            Some(sub) if !entry.subcommands.is_empty() => self.subcommand(entry, sub),
            _ => Some(entry),
        }
    }

    /// The command that a request calls, and the index of the first argument for its handler. Checks the number of
    /// arguments.
    ///
    /// # Errors
    /// The error reply for the client.
    pub fn resolve(&self, args: &[&[u8]]) -> Result<(&Entry, usize), CmdError> {
        let name = args.first().copied().unwrap_or_default();
        let Some(entry) = self.lookup(name) else {
            return Err(CmdError::unknown_command(args));
        };
        let (found, at) = match args.get(1) {
            Some(sub) if !entry.subcommands.is_empty() => match self.subcommand(entry, sub) {
                Some(found) => (found, 2),
                None => return Err(CmdError::unknown_subcommand(&entry.full_name, sub)),
            },
            _ => (entry, 1),
        };
        if found.meta.arity_fits(args.len()) { Ok((found, at)) } else { Err(CmdError::arity(&found.full_name)) }
    }
}

fn add<H: HasAccess>(
    entries: &mut Vec<Entry>,
    command: &'static Command<H>,
    parent: Option<&str>,
    code: fn(&'static Command<H>) -> Code,
) -> usize {
    let index = entries.len();
    let full_name = parent.map_or_else(|| command.meta.name.to_owned(), |p| format!("{p}|{}", command.meta.name));
    entries.push(Entry {
        index,
        full_name: full_name.clone(),
        meta: &command.meta,
        flags: command.flags(),
        acl: command.acl(),
        class: code(command).class(),
        runs_script: matches!(code(command), Code::Keyspace(Command { handler: Handler::Script(_), .. })),
        code: code(command),
        subcommands: Vec::new(),
        is_sub: parent.is_some(),
    });
    let subs: Vec<usize> = command.subcommands.iter().map(|sub| add(entries, sub, Some(&full_name), code)).collect();
    entries[index].subcommands = subs;
    index
}

fn hash(name: &[u8]) -> usize {
    // FNV-1a, with the bit that makes letters lower-case. The names are fixed, so collisions cannot be provoked.
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(byte | 0x20)).wrapping_mul(0x0100_0000_01b3);
    name.iter().fold(0xcbf2_9ce4_8422_2325, step) as usize
}
