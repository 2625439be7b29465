//! A selector: commands, together with the keys and channels on which they may run.

use std::collections::BTreeSet;

use super::{CheckCost, Named, RuleError, Vocabulary, has_spaces};
use crate::base::args::is;
use crate::base::flags::{acl, flag, key};
use crate::base::glob;
use crate::base::number::parse_int;

pub(super) const READ: u8 = 1;
pub(super) const WRITE: u8 = 2;

/// Categories of Redis 8.8 and of its modules. They have no commands here.
const ABSENT_CATEGORIES: [&str; 6] = ["array", "cms", "cuckoo", "tdigest", "timeseries", "topk"];

/// A call, as far as permissions concern it.
pub struct Request<'a> {
    /// The arguments, starting with the name.
    pub args: &'a [&'a [u8]],
    /// The command's [`flag`] bits.
    pub flags: u32,
    /// Its [`acl`] bits.
    pub categories: u32,
    /// The position of each key, with its [`key`] bits.
    pub keys: Vec<(usize, u32)>,
}

impl Request<'_> {
    /// The positions of the channels, and whether they are patterns. Anybody may unsubscribe.
    fn channels(&self) -> (std::ops::Range<usize>, bool) {
        let is = |name: &str| self.flags & flag::PUBSUB != 0 && self.args[0].eq_ignore_ascii_case(name.as_bytes());
        match () {
            () if is("publish") || is("spublish") => (1..self.args.len().min(2), false),
            () if is("subscribe") || is("ssubscribe") => (1..self.args.len(), false),
            () if is("psubscribe") => (1..self.args.len(), true),
            () => (0..0, false),
        }
    }
}

/// Why a call is not permitted. The order is that of the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Denial {
    /// Because of the command.
    Command,
    /// Because of the database in this argument; 0: because of one that the call does not name.
    Database(usize),
    /// Because of the key in this argument.
    Key(usize),
    /// Because of the channel in this argument.
    Channel(usize),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Target {
    /// One of the [`acl`] bits.
    Category(u32),
    /// One of [`ABSENT_CATEGORIES`].
    AbsentCategory(&'static str),
    /// A command, with a subcommand or a first argument if the rule names one. In lower case.
    Command(Vec<u8>, Option<Vec<u8>>),
}

impl Target {
    fn parse(name: &[u8], permits: bool, vocabulary: Vocabulary<'_>) -> Result<Self, RuleError> {
        let lookup = |name: &[u8]| (vocabulary.lookup)(name).ok_or(RuleError::UnknownName);
        if let Some(name) = name.strip_prefix(b"@") {
            let found = acl::NAMES.iter().find(|(_, known)| known.as_bytes() == name);
            let absent = ABSENT_CATEGORIES.into_iter().find(|known| known.as_bytes() == name).map(Self::AbsentCategory);
            return found.map(|(bit, _)| Self::Category(*bit)).or(absent).ok_or(RuleError::UnknownName);
        }
        let Some(bar) = name.iter().rposition(|byte| *byte == b'|') else {
            return lookup(name).map(|_| Self::Command(name.to_vec(), None));
        };
        let (command, argument) = (&name[..bar], &name[bar + 1..]);
        match lookup(command)? {
            Named::Subcommand if permits => return Err(RuleError::ArgumentOfSubcommand),
            _ if permits && (argument.is_empty() || has_spaces(argument)) => return Err(RuleError::Syntax),
            // Any first argument can be permitted, but only a subcommand can be denied.
            Named::Command if permits => {}
            _ => _ = lookup(name)?,
        }
        Ok(Self::Command(command.to_vec(), Some(argument.to_vec())))
    }

    fn covers(&self, request: &Request<'_>) -> bool {
        let is = |at: usize, name: &[u8]| request.args.get(at).is_some_and(|arg| arg.eq_ignore_ascii_case(name));
        match self {
            Self::Category(bit) => request.categories & bit != 0,
            Self::AbsentCategory(_) => false,
            Self::Command(name, argument) => is(0, name) && argument.as_ref().is_none_or(|argument| is(1, argument)),
        }
    }

    /// Whether a rule about this makes an earlier one about `other` pointless.
    fn replaces(&self, other: &Self) -> bool {
        self == other || matches!((self, other), (Self::Command(name, None), Self::Command(other, _)) if name == other)
    }

    fn name(&self) -> Vec<u8> {
        match self {
            Self::Category(bit) => {
                let name = acl::NAMES.iter().find(|(known, _)| known == bit).map_or("", |(_, name)| name);
                format!("@{name}").into_bytes()
            }
            Self::AbsentCategory(name) => format!("@{name}").into_bytes(),
            Self::Command(name, None) => name.clone(),
            Self::Command(name, Some(argument)) => [&name[..], b"|", argument].concat(),
        }
    }
}

/// See the module's documentation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selector {
    /// Whether a command is permitted if no rule covers it.
    all_commands: bool,
    /// The last rule that covers a call decides whether it is permitted.
    commands: Vec<(bool, Target)>,
    /// Patterns, each with [`READ`] and [`WRITE`]. `None`: all keys.
    keys: Option<Vec<(u8, Vec<u8>)>>,
    /// `None`: all channels.
    channels: Option<Vec<Vec<u8>>>,
    /// `None`: all databases.
    databases: Option<Databases>,
}

impl Selector {
    pub(super) fn new(all_channels: bool) -> Self {
        Self {
            all_commands: false,
            commands: Vec::new(),
            keys: Some(Vec::new()),
            channels: (!all_channels).then(Vec::new),
            databases: None,
        }
    }

    pub(super) fn everything() -> Self {
        Self { all_commands: true, commands: Vec::new(), keys: None, channels: None, databases: None }
    }

    pub(super) fn apply(&mut self, rule: &[u8], vocabulary: Vocabulary<'_>) -> Result<(), RuleError> {
        match &rule.to_ascii_lowercase()[..] {
            b"allkeys" | b"~*" => self.keys = None,
            b"resetkeys" => self.keys = Some(Vec::new()),
            b"allchannels" | b"&*" => self.channels = None,
            b"resetchannels" => self.channels = Some(Vec::new()),
            b"alldbs" => self.databases = None,
            b"resetdbs" => self.databases = Some(Databases::default()),
            [b'd', b'b', b'=', list @ ..] => self.databases = Some(Databases::parse(list)?),
            b"allcommands" | b"+@all" => (self.all_commands, self.commands) = (true, Vec::new()),
            b"nocommands" | b"-@all" => (self.all_commands, self.commands) = (false, Vec::new()),
            [b'~' | b'%', ..] => self.add_keys(rule)?,
            [b'&', ..] => {
                let (channels, pattern) = (self.channels.as_mut().ok_or(RuleError::AfterAllChannels)?, &rule[1..]);
                if has_spaces(pattern) {
                    return Err(RuleError::Syntax);
                }
                if !channels.iter().any(|known| known == pattern) {
                    channels.push(pattern.to_vec());
                }
            }
            [sign @ (b'+' | b'-'), name @ ..] => {
                let target = Target::parse(name, *sign == b'+', vocabulary)?;
                self.commands.retain(|(_, earlier)| !target.replaces(earlier));
                self.commands.push((*sign == b'+', target));
            }
            _ => return Err(RuleError::Syntax),
        }
        Ok(())
    }

    fn add_keys(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        let keys = self.keys.as_mut().ok_or(RuleError::AfterAllKeys)?;
        let tilde = rule.iter().position(|byte| *byte == b'~').ok_or(RuleError::Syntax)?;
        let access = match &rule[..tilde].to_ascii_uppercase()[..] {
            b"" | b"%RW" | b"%WR" => READ | WRITE,
            b"%R" => READ,
            b"%W" => WRITE,
            _ => return Err(RuleError::Syntax),
        };
        let pattern = &rule[tilde + 1..];
        match keys.iter_mut().find(|(_, known)| known == pattern) {
            _ if has_spaces(pattern) => return Err(RuleError::Syntax),
            Some((known, _)) => *known |= access,
            None => keys.push((access, pattern.to_vec())),
        }
        // Invariant: the rules of a selector parse again, and no pattern may follow `~*`.
        if keys.iter().any(|(access, pattern)| *access == READ | WRITE && glob::is_all(pattern)) {
            self.keys = None;
        }
        Ok(())
    }

    /// The rules about commands.
    pub fn command_rules(&self) -> Vec<Vec<u8>> {
        let signed = |permits: bool, name: &[u8]| [if permits { b"+" } else { b"-" }, name].concat();
        let others = self.commands.iter().map(|(permits, target)| signed(*permits, &target.name()));
        std::iter::once(signed(self.all_commands, b"@all")).chain(others).collect()
    }

    /// The rules about keys.
    pub fn key_rules(&self) -> Vec<Vec<u8>> {
        let Some(keys) = &self.keys else { return vec![b"~*".to_vec()] };
        let prefix = |access: u8| ["", "%R~", "%W~", "~"][usize::from(access)].as_bytes();
        keys.iter().map(|(access, pattern)| [prefix(*access), pattern].concat()).collect()
    }

    /// The rules about channels.
    pub fn channel_rules(&self) -> Vec<Vec<u8>> {
        let Some(channels) = &self.channels else { return vec![b"&*".to_vec()] };
        channels.iter().map(|pattern| [b"&", &pattern[..]].concat()).collect()
    }

    /// The rule about databases, unless all are permitted.
    pub fn database_rule(&self) -> Option<Vec<u8>> {
        self.databases.as_ref().map(Databases::rule)
    }

    pub(super) fn rules(&self) -> Vec<Vec<u8>> {
        let reset = self.channels.iter().map(|_| b"resetchannels".to_vec()).collect();
        let databases = self.database_rule().into_iter().collect();
        [self.key_rules(), reset, self.channel_rules(), databases, self.command_rules()].concat()
    }

    pub(super) fn has_newer_rules(&self) -> bool {
        self.databases.is_some()
            || self.commands.iter().any(|(_, target)| {
                matches!(target, Target::AbsentCategory(_) | Target::Category(acl::JSON | acl::BLOOM | acl::SEARCH))
            })
    }

    pub(super) fn permits_everything(&self) -> bool {
        let denies_none = self.all_commands && self.commands.iter().all(|(permits, _)| *permits);
        denies_none && self.keys.is_none() && self.channels.is_none() && self.databases.is_none()
    }

    pub(super) fn check(&self, db: u16, request: &Request<'_>) -> Result<(), Denial> {
        let rule = self.commands.iter().rfind(|(_, target)| target.covers(request));
        if request.flags & flag::NO_AUTH == 0 && !rule.map_or(self.all_commands, |(permits, _)| *permits) {
            return Err(Denial::Command);
        }
        if request.flags & flag::READS_ALL_KEYS != 0 && !self.may_read_everything(request) {
            return Err(Denial::Command);
        }
        if let Some(databases) = &self.databases {
            databases.check(db, request)?;
        }
        for (at, flags) in &request.keys {
            let reads = if flags & key::ACCESS == 0 { 0 } else { READ };
            let writes = if flags & (key::INSERT | key::UPDATE | key::DELETE) == 0 { 0 } else { WRITE };
            if !self.permits_key(request.args[*at], reads | writes) {
                return Err(Denial::Key(*at));
            }
        }
        let (mut channels, are_patterns) = request.channels();
        channels
            .find(|at| !self.permits_channel(request.args[*at], are_patterns))
            .map(Denial::Channel)
            .map_or(Ok(()), Err)
    }

    /// A grant by name or through `@admin` overrides the rules about keys and databases. A wider category, such as
    /// `@blocking`, was not meant to.
    fn may_read_everything(&self, request: &Request<'_>) -> bool {
        let is_wider = |target: &Target| matches!(target, Target::Category(bit) if *bit != acl::ADMIN);
        let rule =
            self.commands.iter().rfind(|(permits, target)| target.covers(request) && !(*permits && is_wider(target)));
        rule.map_or(self.all_commands, |(permits, _)| *permits) || self.reads_all_keys() && self.databases.is_none()
    }

    pub(super) fn permits_key(&self, key: &[u8], needed: u8) -> bool {
        let permits = |(access, pattern): &(u8, Vec<u8>)| access & needed == needed && glob::matches(pattern, key);
        self.keys.as_ref().is_none_or(|keys| keys.iter().any(permits))
    }

    pub(super) fn may_read(&self, key: &[u8]) -> bool {
        self.permits_key(key, READ)
    }

    /// Whether the selector permits this access to all keys of a database that begin with a prefix.
    pub(super) fn permits_prefix(&self, db: u16, prefix: &[u8], needed: u8) -> bool {
        // A pattern that matches the prefix matches all longer keys too, if it ends with a star that is no literal.
        let is_open_ended =
            |pattern: &[u8]| pattern.ends_with(b"*") && glob::matches(pattern, &[prefix, b"\0"].concat());
        let permits = |(access, pattern): &(u8, Vec<u8>)| {
            access & needed == needed && glob::matches(pattern, prefix) && is_open_ended(pattern)
        };
        let permits_database = self.databases.as_ref().is_none_or(|databases| databases.0.contains(&db.into()));
        permits_database && self.keys.as_ref().is_none_or(|keys| keys.iter().any(permits))
    }

    pub(super) fn reads_all_keys(&self) -> bool {
        let is_all = |(access, pattern): &(u8, Vec<u8>)| access & READ != 0 && glob::is_all(pattern);
        self.keys.as_ref().is_none_or(|keys| keys.iter().any(is_all))
    }

    /// A subscription to a pattern needs a rule with exactly that pattern.
    pub(super) fn permits_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        let permits = |rule: &Vec<u8>| if is_pattern { rule == name } else { glob::matches(rule, name) };
        self.channels.as_ref().is_none_or(|channels| channels.iter().any(permits))
    }

    pub(super) fn add_cost(&self, cost: &mut CheckCost) {
        const RULE_NS: u64 = 10;
        cost.argument_ns += RULE_NS * (1 + self.commands.len() as u64);
        let keys = self.keys.iter().flatten().map(|(_, pattern)| pattern);
        for pattern in keys.chain(self.channels.iter().flatten()) {
            cost.argument_ns += RULE_NS + pattern.len() as u64;
            // What follows a star is compared at each position of a name.
            if pattern.split_last().is_some_and(|(_, others)| others.contains(&b'*')) {
                cost.byte_ns += RULE_NS + pattern.len() as u64;
            }
        }
    }

    pub(super) fn steps(&self, request: &Request<'_>) -> u64 {
        let steps = |at: usize| 1 + request.args[at].len() as u64 / 4;
        let keys: u64 = request.keys.iter().map(|(at, _)| steps(*at)).sum();
        let channels: u64 = request.channels().0.map(steps).sum();
        let [key_rules, channel_rules] =
            [self.keys.as_ref().map_or(0, Vec::len), self.channels.as_ref().map_or(0, Vec::len)].map(|len| len as u64);
        let databases = self.databases.as_ref().map_or(0, |_| request.args.len() as u64);
        self.commands.len() as u64 + databases + keys * key_rules + channels * channel_rules
    }
}

/// The databases that a selector permits: Valkey's rules `resetdbs` and `db=1,2`. The numbers need not exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Databases(BTreeSet<i64>);

impl Databases {
    /// Parses the part of a rule after `db=`.
    fn parse(list: &[u8]) -> Result<Self, RuleError> {
        let number = |digits: &[u8]| std::str::from_utf8(digits).ok()?.parse::<u32>().ok().map(i64::from);
        list.split(|byte| *byte == b',').map(number).collect::<Option<_>>().map(Self).ok_or(RuleError::Syntax)
    }

    fn rule(&self) -> Vec<u8> {
        let numbers: Vec<String> = self.0.iter().map(i64::to_string).collect();
        if numbers.is_empty() { b"resetdbs".to_vec() } else { format!("db={}", numbers.join(",")).into_bytes() }
    }

    /// Checks a call of a client that has selected `db`.
    fn check(&self, db: u16, request: &Request<'_>) -> Result<(), Denial> {
        let args = request.args;
        let calls = |name: &str| is(args[0], name);
        // The handler rejects what is no number.
        let is_denied = |at: &usize| args.get(*at).and_then(|arg| parse_int(arg)).is_some_and(|n| !self.0.contains(&n));
        let (named, uses_selected) = match () {
            () if calls("flushall") => return Err(Denial::Database(0)),
            () if calls("select") => ((1..2).find(is_denied), false),
            () if calls("swapdb") => ((1..3).find(is_denied), false),
            () if calls("move") => ((2..3).find(is_denied), true),
            () if calls("copy") => ((4..args.len()).filter(|at| is(args[at - 1], "db")).find(is_denied), true),
            () if calls("cluster") => {
                (None, args.get(1).is_some_and(|sub| is(sub, "countkeysinslot") || is(sub, "getkeysinslot")))
            }
            () => {
                let has_keys = !request.keys.is_empty() || request.flags & flag::NO_MANDATORY_KEYS != 0;
                (None, has_keys || request.categories & (acl::KEYSPACE | acl::READ | acl::WRITE) != 0)
            }
        };
        let selected = (uses_selected && !self.0.contains(&db.into())).then_some(0);
        named.or(selected).map(Denial::Database).map_or(Ok(()), Err)
    }
}
