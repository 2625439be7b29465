//! The interface between the interpreter and the keyspace.
//!
//! Scripts can observe their addresses and charges, so both belong to a feature level. Lua's source is unchanged;
//! `shim.h` adds the charges and the security fixes.

/// The functions that a script can call outside its interpreter.
pub trait Host {
    /// Runs a command for `redis.call` or `redis.pcall`, and appends its reply to `reply`: in RESP3 if `resp3` is set,
    /// which `redis.setresp(3)` does. A command that fails replies with an error, as it would to a client.
    ///
    /// Returns the command's work in units of the budget.
    ///
    /// # Errors
    /// [`Stop`] ends the whole script. It cannot catch that.
    fn call(&mut self, args: &[&[u8]], resp3: bool, reply: &mut Vec<u8>) -> Result<u64, Stop>;

    /// Whether the script must end, as after [`Stop`]. Called every few microseconds.
    fn is_killed(&self) -> bool {
        false
    }

    /// Whether the interpreter may hold this many bytes in total: its heap, the buffers of native functions, and the
    /// result. Otherwise the script ends, as after [`Stop`].
    ///
    /// The interpreter asks before its heap grows by a megabyte, and before it builds a long string or a large table.
    /// So a small script never asks. The questions depend only on the script and on the replies to its calls.
    #[doc(hidden)]
    fn may_hold(&mut self, _bytes: usize) -> bool {
        true
    }

    /// Whether results become replies as before version 0.4.0: arrays are searched for fields such as `err`, which is
    /// charged, and the reply for a weak table can have fewer elements than it announces.
    fn has_legacy_replies(&self) -> bool {
        true
    }

    /// Returns whether the user may run a command (`redis.acl_check_cmd`), or `None` if there is no such command.
    fn may_run(&mut self, args: &[&[u8]]) -> Option<bool>;

    /// Logs a message (`redis.log`) with a level from 0 (debug) to 3 (warning).
    fn log(&mut self, level: u8, message: &[u8]);

    /// Formats a number for command arguments and replies, more precisely than Lua's own format.
    fn format_double(&self, number: f64) -> String;
}

/// Ends a script from within [`Host::call`]. The host keeps the reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stop;

/// How the interpreter charges work. Scripts can observe charges, so the rules of a release never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rules {
    /// Some library functions are charged their worst case, and `string.gfind` is not charged for matching.
    Estimated,
    /// Library functions are charged the work that they did.
    Measured,
    /// Like [`Self::Measured`], with Valkey's names, such as `server`.
    Aliased,
}

/// One run of a script.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    /// `KEYS`.
    pub keys: &'a [&'a [u8]],
    /// `ARGV`.
    pub argv: &'a [&'a [u8]],
    /// Seeds `math.random`, unless the script does.
    pub seed: u64,
    /// The work that the script may do, including that of its commands. A unit is about a microsecond of a typical
    /// machine.
    pub budget: u64,
    /// Whether the client that gets the reply speaks RESP3.
    pub resp3: bool,
    /// How the work is charged.
    pub rules: Rules,
}

/// The flags that a script or a function declares (`#!lua flags=…`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flags {
    /// `no-writes`: never writes.
    pub no_writes: bool,
    /// `allow-oom`: may run when memory is short.
    pub allow_oom: bool,
    /// `allow-stale`: may run on a member with stale data.
    pub allow_stale: bool,
    /// `no-cluster`: refuses to run in cluster mode.
    pub no_cluster: bool,
    /// `allow-cross-slot-keys`: may access keys of several slots.
    pub allow_cross_slot_keys: bool,
}

/// Why a script ended early. The caller reverts what it wrote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Halt {
    /// It used up its budget.
    Budget,
    /// It needed more memory than a script may use.
    Memory,
    /// [`Host::call`] returned [`Stop`], or the host refused memory.
    Host,
}

/// The text of an error reply, without the leading `-`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error(pub Vec<u8>);

impl Error {
    /// Makes the reply of a message without a code.
    pub(crate) fn new(message: &[u8]) -> Error {
        Error([b"ERR ", message].concat())
    }
}

/// A function of a library.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Function {
    /// The name that `FCALL` gives.
    pub name: Vec<u8>,
    /// The description, if the library has one.
    pub description: Option<Vec<u8>>,
    /// The declared flags.
    pub flags: Flags,
}

/// A failure of this machine, such as a refused mapping. Other machines would get a result, so it must never become
/// one.
///
/// It is a panic with this type as the payload. Code that turns panics into errors must let it pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalFailure(pub String);

impl LocalFailure {
    /// Panics. A server's panic hook ends the process before anything unwinds.
    pub fn raise(reason: impl Into<String>) -> ! {
        std::panic::panic_any(LocalFailure(reason.into()))
    }
}
