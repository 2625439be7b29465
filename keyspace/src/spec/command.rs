//! A command: its description and its handler.

use bytes::Bytes;

use super::behavior::{Keywords, Pop, Record, Sharding, Wakes};
use super::key_spec::{Begin, Find, FindKeys, KeySpec};
use super::syntax::Arg;
use crate::base::args::Args;
use crate::base::error::CmdError;
use crate::base::flags::{acl, flag, key};
use crate::base::level::Level;
use crate::base::reply::ReplyBuf;
use crate::cx::{ReadCx, WriteCx};
use crate::state::view::View;

/// The group of a command in COMMAND DOCS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "they are Redis' own names")]
pub enum Group {
    Generic,
    String,
    List,
    Set,
    SortedSet,
    Hash,
    Pubsub,
    Transactions,
    Connection,
    Server,
    Scripting,
    Hyperloglog,
    Cluster,
    Sentinel,
    Geo,
    Stream,
    Bitmap,
    Json,
    Bloom,
    Search,
}

impl Group {
    /// The name in COMMAND DOCS.
    pub fn name(self) -> &'static str {
        match self {
            Group::Generic => "generic",
            Group::String => "string",
            Group::List => "list",
            Group::Set => "set",
            Group::SortedSet => "sorted-set",
            Group::Hash => "hash",
            Group::Pubsub => "pubsub",
            Group::Transactions => "transactions",
            Group::Connection => "connection",
            Group::Server => "server",
            Group::Scripting => "scripting",
            Group::Hyperloglog => "hyperloglog",
            Group::Cluster => "cluster",
            Group::Sentinel => "sentinel",
            Group::Geo => "geo",
            Group::Stream => "stream",
            Group::Bitmap => "bitmap",
            Group::Json => "json",
            Group::Bloom => "bf",
            Group::Search => "search",
        }
    }
}

/// How the work of a command scales.
#[derive(Clone, Copy, Debug)]
pub enum Work {
    /// Constant.
    Constant,
    /// With its arguments and its reply, which have limits of their own.
    Arguments,
    /// With its arguments. The resulting value may still be long (SETRANGE, COPY), so reads in the same entry cannot be
    /// estimated.
    Grows,
    /// With its arguments, plus the steps that the function returns for them (the name first).
    Creates(fn(&[&[u8]]) -> u64),
    /// With the size of the values at its keys.
    Values,
    /// With the number of keys in the database.
    Keys,
    /// The function returns the steps of a call with these arguments (the name first) in that database.
    Of(fn(&View, u16, &[&[u8]]) -> u64),
}

/// Marks a command as deprecated.
#[derive(Clone, Copy, Debug)]
pub struct Deprecated {
    /// Since this Redis version.
    pub since: &'static str,
    /// The replacement.
    pub replaced_by: &'static str,
}

/// Returns the arguments of a call (the name first) without its secrets.
type Redact = fn(&[Bytes]) -> Vec<Bytes>;

/// The description of a command.
#[derive(Clone, Copy, Debug)]
pub struct Meta {
    /// In lower case; without the container's name for a subcommand.
    pub name: &'static str,
    /// One line for COMMAND DOCS and redis-cli's hints.
    pub summary: &'static str,
    /// The Redis version that introduced it.
    pub since: &'static str,
    /// The group in COMMAND DOCS.
    pub group: Group,
    /// The complexity for COMMAND DOCS.
    pub complexity: &'static str,
    /// The complexity for work estimates; required unless `complexity` is `O(1)`.
    pub work: Work,
    /// Number of arguments including the name; negative for a minimum.
    pub arity: i32,
    /// [`flag`] bits, without write and readonly, which follow from the handler.
    pub flags: u32,
    /// [`acl`] bits, without those that follow from the flags.
    pub acl: u32,
    /// Rules that find the keys in the arguments.
    pub keys: &'static [KeySpec],
    /// Finds the keys if the specs cannot, or if their flags depend on the arguments.
    pub find_keys: Option<FindKeys>,
    /// The syntax.
    pub args: &'static [Arg],
    /// Hints for proxies and clients.
    pub tips: &'static [&'static str],
    /// Changes by version.
    pub history: &'static [(&'static str, &'static str)],
    /// Set if the command is deprecated.
    pub deprecated: Option<Deprecated>,
    /// The feature level that a group needs for the command.
    pub level: Level,
    /// How the change log records it.
    pub record: Record,
    /// How it runs on several shards.
    pub sharding: Sharding,
    /// Which blocking calls it can wake.
    pub wakes: Wakes,
    /// Which keys its key specs miss.
    pub keywords: Keywords,
    /// Set if it blocks, and removes the elements that it returns.
    pub pop: Option<Pop>,
    /// Set if its arguments may hold secrets, which must not reach logs or monitors.
    pub redact: Option<Redact>,
    /// It shows or changes users, so the member first brings its copy of them up to date.
    pub needs_users: bool,
    /// COMMAND DOCS marks it as `syscmd`.
    pub is_internal: bool,
}

impl Meta {
    /// Defaults for table rows: `Meta { name: "get", .., ..Meta::BASE }`.
    pub const BASE: Self = Self {
        name: "",
        summary: "",
        since: "1.0.0",
        group: Group::Generic,
        complexity: "O(1)",
        work: Work::Constant,
        arity: 1,
        flags: 0,
        acl: 0,
        keys: &[],
        find_keys: None,
        args: &[],
        tips: &[],
        history: &[],
        deprecated: None,
        level: 0,
        record: Record::Values,
        sharding: Sharding::Keys,
        wakes: Wakes::Pops,
        keywords: Keywords::First,
        pop: None,
        redact: None,
        needs_users: false,
        is_internal: false,
    };

    /// Whether this number of arguments, including the name, is valid.
    #[inline]
    pub fn arity_fits(&self, count: usize) -> bool {
        let wanted = self.arity.unsigned_abs() as usize;
        if self.arity >= 0 { count == wanted } else { count >= wanted }
    }
}

/// How a handler accesses the keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The handler may change the keyspace.
    Write,
    /// The handler only reads the keyspace.
    Read,
    /// The command is a container or a server command.
    None,
}

/// Implemented by the handlers of all command tables.
pub trait HasAccess {
    /// How the handler accesses the keyspace.
    fn access(&self) -> Access;
}

/// A command. `H` is the type of its handler: [`Handler`] here, another one for server commands.
pub struct Command<H: 'static> {
    /// Its description.
    pub meta: Meta,
    /// Its handler.
    pub handler: H,
    /// The subcommands of a container.
    pub subcommands: &'static [Command<H>],
}

impl<H: HasAccess> Command<H> {
    /// Its flags, including those that follow from the handler and the key specs.
    pub fn flags(&self) -> u32 {
        let access = match self.handler.access() {
            _ if self.meta.flags & flag::UNMARKED != 0 => 0,
            Access::Write => flag::WRITE,
            Access::Read => flag::READONLY,
            Access::None => 0,
        };
        let movable = self.meta.keys.iter().any(|spec| {
            !matches!((spec.begin, spec.find), (Begin::Index(_), Find::Range { .. })) && spec.flags & key::NOT_KEY == 0
        });
        self.meta.flags | access | if movable { flag::MOVABLE_KEYS } else { 0 }
    }

    /// Its ACL categories, including those that follow from the flags.
    pub fn acl(&self) -> u32 {
        let flags = self.flags();
        let mut acl = self.meta.acl;
        let mut imply = |flag: u32, category: u32| {
            if flags & flag != 0 {
                acl |= category;
            }
        };
        imply(flag::WRITE, acl::WRITE);
        if self.meta.acl & acl::SCRIPTING == 0 {
            imply(flag::READONLY, acl::READ);
        }
        imply(flag::ADMIN, acl::ADMIN | acl::DANGEROUS);
        imply(flag::PUBSUB, acl::PUBSUB);
        imply(flag::FAST, acl::FAST);
        imply(flag::BLOCKING, acl::BLOCKING);
        if acl & acl::FAST == 0 { acl | acl::SLOW } else { acl }
    }

    /// A subcommand by name, ignoring case.
    pub fn subcommand(&self, name: &[u8]) -> Option<&'static Command<H>> {
        self.subcommands.iter().find(|sub| name.eq_ignore_ascii_case(sub.meta.name.as_bytes()))
    }
}

/// A handler that reads the keyspace.
pub type ReadFn = fn(&ReadCx<'_>, &mut Args<'_>, &mut ReplyBuf) -> Result<(), CmdError>;
/// A handler that may change the keyspace.
pub type WriteFn = fn(&mut WriteCx<'_>, &mut Args<'_>, &mut ReplyBuf) -> Result<(), CmdError>;

/// The handler of a keyspace command.
#[derive(Clone, Copy)]
pub enum Handler {
    /// The command only reads.
    Read(ReadFn),
    /// The command may write.
    Write(WriteFn),
    /// The command publishes a message, and changes nothing. Only in a transaction or a script does it need the log.
    Publish(WriteFn),
    /// The command runs a script, which calls other commands.
    Script(Script),
    /// Only the subcommands can be called.
    Container,
}

/// How a command runs a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Script {
    /// What the first argument is.
    pub code: ScriptCode,
    /// The script may not write.
    pub read_only: bool,
}

/// How a call names its script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptCode {
    /// By its source.
    Source,
    /// By the SHA-1 digest of its source.
    Digest,
    /// By the name of a function.
    Function,
}

impl HasAccess for Handler {
    fn access(&self) -> Access {
        match self {
            Handler::Read(_) => Access::Read,
            Handler::Write(_) => Access::Write,
            Handler::Script(Script { read_only: true, .. }) => Access::Read,
            // Redis does not mark other scripts as writes.
            Handler::Script(_) | Handler::Publish(_) | Handler::Container => Access::None,
        }
    }
}

/// Completes [`lookup_full`](crate::commands::lookup_full) for the commands of any table.
#[inline]
pub fn resolve<H>(command: &'static Command<H>, args: &[&[u8]]) -> Result<(&'static Command<H>, usize), CmdError>
where
    H: HasAccess,
{
    if command.subcommands.is_empty() && command.meta.arity_fits(args.len()) {
        return Ok((command, 1));
    }
    resolve_subcommand(command, args)
}

#[inline(never)]
fn resolve_subcommand<H: HasAccess>(
    command: &'static Command<H>,
    args: &[&[u8]],
) -> Result<(&'static Command<H>, usize), CmdError> {
    if command.subcommands.is_empty() || args.len() < 2 {
        return Err(CmdError::arity(command.meta.name));
    }
    let Some(sub) = command.subcommand(args[1]) else {
        return Err(CmdError::unknown_subcommand(command.meta.name, args[1]));
    };
    if sub.meta.arity_fits(args.len()) {
        return Ok((sub, 2));
    }
    Err(CmdError::arity(&format!("{}|{}", command.meta.name, sub.meta.name)))
}
