//! The definition of a user, in the rule language of Redis' ACL: passwords, and selectors that permit calls.
//!
//! Definitions are replicated state, and scripts check their calls against them. So the meaning of a rule belongs to a
//! feature level. Rules name commands and categories; no command table is needed to evaluate them.

mod selector;

pub use self::selector::{Denial, Request, Selector};
use crate::base::error::{CmdError, Corrupt};
use crate::base::flags;
use crate::base::level::{self, Level};

/// The name of the user that exists in every group.
pub const DEFAULT: &str = "default";

/// Stored in place of the passwords of [`Passwords::Configured`]. It is no rule that a client can send.
const CONFIGURED: &[u8] = b"requirepass";
/// Stored in place of the passwords of [`Passwords::Shared`], before the digest.
const SHARED: &[u8] = b"requirepass=";

/// The SHA-256 digest of a password, in lower-case hexadecimal digits.
pub type Digest = [u8; 64];

/// The passwords of a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Passwords {
    /// Each member's `requirepass` decides, because the cluster has stored none. Only for the user `default`.
    Configured,
    /// The cluster's `requirepass`, or `None` for an empty one. Only for the user `default`.
    Shared(Option<Digest>),
    /// Any password is accepted (`nopass`).
    Any,
    /// One of these is needed.
    Listed(Vec<Digest>),
}

impl Passwords {
    /// Whether `requirepass` decides, and no ACL rule has set the passwords.
    pub fn follow_requirepass(&self) -> bool {
        matches!(self, Self::Configured | Self::Shared(_))
    }
}

/// What a name in a rule stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Named {
    /// A command without subcommands.
    Command,
    /// A command with subcommands.
    Container,
    /// A subcommand.
    Subcommand,
}

/// What the meaning of new rules depends on.
#[derive(Clone, Copy)]
pub struct Vocabulary<'a> {
    /// Looks up `get` or `config|get`.
    pub lookup: &'a (dyn Fn(&[u8]) -> Option<Named> + Sync),
    /// `acl-pubsub-default`: whether a new selector permits all channels.
    pub all_channels: bool,
}

/// Why a rule is invalid. The texts are Redis'.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the texts describe them")]
pub enum RuleError {
    #[error("Syntax error")]
    Syntax,
    #[error("Unknown command or category name in ACL")]
    UnknownName,
    #[error(
        "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. Try \
         'resetkeys' to start with an empty list of patterns"
    )]
    AfterAllKeys,
    #[error(
        "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any effect. Try \
         'resetchannels' to start with an empty list of channels"
    )]
    AfterAllChannels,
    #[error("The password you are trying to remove from the user does not exist")]
    NoSuchPassword,
    #[error("The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters")]
    BadDigest,
    #[error("Allowing first-arg of a subcommand is not supported")]
    ArgumentOfSubcommand,
}

/// Whether a name or a pattern could not be one word of an ACL file.
pub fn has_spaces(word: &[u8]) -> bool {
    word.iter().any(|byte| matches!(byte, 0 | b'\t'..=b'\r' | b' '))
}

/// The passwords and permissions of a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Definition {
    /// Whether clients can authenticate as this user.
    pub is_enabled: bool,
    /// The passwords.
    pub passwords: Passwords,
    /// Only shown: RESTORE always validates its payload.
    skips_sanitizing: bool,
    /// A call must pass one of them as a whole. The first has the rules outside parentheses.
    selectors: Vec<Selector>,
}

impl Definition {
    /// A new user, who is disabled and may do nothing.
    pub fn new(all_channels: bool) -> Self {
        let (passwords, selectors) = (Passwords::Listed(Vec::new()), vec![Selector::new(all_channels)]);
        Self { is_enabled: false, passwords, skips_sanitizing: false, selectors }
    }

    /// The user `default` until it is changed.
    pub fn of_default() -> Self {
        let selectors = vec![Selector::everything()];
        Self { is_enabled: true, passwords: Passwords::Configured, skips_sanitizing: false, selectors }
    }

    /// Applies a rule. A selector is one rule, and passwords are digests already.
    ///
    /// # Errors
    /// If the rule is invalid. The definition must then be discarded.
    pub fn apply(&mut self, rule: &[u8], vocabulary: Vocabulary<'_>) -> Result<(), RuleError> {
        match &rule.to_ascii_lowercase()[..] {
            b"" => {}
            b"on" => self.is_enabled = true,
            b"off" => self.is_enabled = false,
            b"sanitize-payload" => self.skips_sanitizing = false,
            b"skip-sanitize-payload" => self.skips_sanitizing = true,
            b"nopass" => self.passwords = Passwords::Any,
            b"resetpass" => self.passwords = Passwords::Listed(Vec::new()),
            b"clearselectors" => self.selectors.truncate(1),
            b"reset" => *self = Self::new(vocabulary.all_channels),
            [b'#' | b'!', ..] => self.change_password(rule[0] == b'#', &rule[1..])?,
            [b'(', .., b')'] => {
                let mut selector = Selector::new(vocabulary.all_channels);
                let words = rule[1..rule.len() - 1].split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
                for word in words {
                    selector.apply(word, vocabulary)?;
                }
                self.selectors.push(selector);
            }
            _ => self.selectors[0].apply(rule, vocabulary)?,
        }
        Ok(())
    }

    fn change_password(&mut self, adds: bool, digest: &[u8]) -> Result<(), RuleError> {
        let is_hex = |digest: &Digest| digest.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
        let digest = Digest::try_from(digest).ok().filter(is_hex).ok_or(RuleError::BadDigest)?;
        let before = std::mem::replace(&mut self.passwords, Passwords::Any);
        let mut listed = if let Passwords::Listed(digests) = before { digests } else { Vec::new() };
        match (adds, listed.iter().position(|known| *known == digest)) {
            (true, None) => listed.push(digest),
            (true, Some(_)) => {}
            (false, Some(at)) => _ = listed.remove(at),
            (false, None) => return Err(RuleError::NoSuchPassword),
        }
        self.passwords = Passwords::Listed(listed);
        Ok(())
    }

    /// The digests of the listed passwords.
    pub fn digests(&self) -> &[Digest] {
        if let Passwords::Listed(digests) = &self.passwords { digests } else { &[] }
    }

    /// The flags, as ACL GETUSER lists them.
    pub fn flags(&self) -> Vec<&'static str> {
        let state = if self.is_enabled { "on" } else { "off" };
        let sanitizing = if self.skips_sanitizing { "skip-sanitize-payload" } else { "sanitize-payload" };
        [Some(state), (self.passwords == Passwords::Any).then_some("nopass"), Some(sanitizing)]
            .into_iter()
            .flatten()
            .collect()
    }

    /// The selectors. The first has the rules outside parentheses.
    pub fn selectors(&self) -> &[Selector] {
        &self.selectors
    }

    /// The rules that lead from a new user to this one, as ACL LIST shows them.
    pub fn rules(&self) -> Vec<Vec<u8>> {
        let mut rules: Vec<Vec<u8>> = self.flags().into_iter().map(Vec::from).collect();
        rules.extend(self.digests().iter().map(|digest| [b"#", &digest[..]].concat()));
        rules.extend(self.selectors[0].rules());
        let others = self.selectors[1..].iter().map(|selector| selector.rules().join(&b' '));
        rules.extend(others.map(|words| [b"(", &words[..], b")"].concat()));
        rules
    }

    /// The stored form: one rule per line, because a pattern in a selector may end with a parenthesis.
    pub fn encode(&self) -> Vec<u8> {
        let mut rules = self.rules();
        match &self.passwords {
            Passwords::Configured => rules.push(CONFIGURED.to_vec()),
            Passwords::Shared(digest) => rules.push([SHARED, digest.as_slice().as_flattened()].concat()),
            Passwords::Any | Passwords::Listed(_) => {}
        }
        rules.join(&b'\n')
    }

    /// The reverse of [`Definition::encode`].
    ///
    /// # Errors
    /// If a rule is invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, Corrupt> {
        let invalid = Corrupt::Bytes { what: "user", why: "an invalid rule" };
        // The member that wrote the rules has checked the names, and it may know more commands than this one.
        let vocabulary = Vocabulary { lookup: &|_| Some(Named::Command), all_channels: false };
        let mut definition = Self::new(false);
        for rule in bytes.split(|byte| *byte == b'\n') {
            if rule == CONFIGURED {
                definition.passwords = Passwords::Configured;
            } else if let Some(digest) = rule.strip_prefix(SHARED) {
                let Ok(digest) = (!digest.is_empty()).then(|| Digest::try_from(digest)).transpose() else {
                    return Err(invalid);
                };
                definition.passwords = Passwords::Shared(digest);
            } else if definition.apply(rule, vocabulary).is_err() {
                return Err(invalid);
            }
        }
        Ok(definition)
    }

    /// Whether every call is permitted.
    pub fn is_unrestricted(&self) -> bool {
        self.selectors.iter().any(Selector::permits_everything)
    }

    /// The feature level that a group needs to store this definition.
    pub fn required_level(&self) -> Level {
        if matches!(self.passwords, Passwords::Shared(_)) {
            return level::SHARED_PASSWORD;
        }
        if self.selectors.iter().any(Selector::has_newer_rules) { level::NEWER_RULES } else { level::USERS }
    }

    /// [`Definition::check_in`] for database 0.
    ///
    /// # Errors
    /// The denial.
    pub fn check(&self, request: &Request<'_>) -> Result<(), Denial> {
        self.check_in(0, request)
    }

    /// Checks a call in a database. If no selector permits it, the denial is that of the selector that has got
    /// furthest.
    ///
    /// # Errors
    /// The denial.
    pub fn check_in(&self, db: u16, request: &Request<'_>) -> Result<(), Denial> {
        let mut furthest = Denial::Command;
        for selector in &self.selectors {
            match selector.check(db, request) {
                Ok(()) => return Ok(()),
                Err(denial) => furthest = furthest.max(denial),
            }
        }
        Err(furthest)
    }

    /// Whether a call may read keys that it does not name.
    pub(crate) fn permits_any_read(&self, db: u16, request: &Request<'_>) -> bool {
        self.selectors.iter().any(|selector| selector.reads_all_keys() && selector.check(db, request).is_ok())
    }

    /// Whether the user may read a key with any command.
    pub fn may_read(&self, key: &[u8]) -> bool {
        self.selectors.iter().any(|selector| selector.may_read(key))
    }

    /// Checks that the user may run a command on a search index with these prefixes.
    ///
    /// # Errors
    /// Unless one selector permits both the command and the access to all keys that the index can cover.
    pub fn check_index_use(&self, args: &[&[u8]], usage: IndexUse, prefixes: &[Vec<u8>]) -> Result<(), CmdError> {
        let (category, needed) = match usage {
            IndexUse::Query => (flags::acl::READ, selector::READ),
            IndexUse::UnguardedChange => (flags::acl::WRITE, selector::READ),
            IndexUse::Change => (flags::acl::WRITE, selector::READ | selector::WRITE),
        };
        let categories = flags::acl::SEARCH | flags::acl::SLOW | category;
        let request = Request { args, flags: 0, categories, keys: Vec::new() };

        let permits = |selector: &Selector| {
            let permits_keys = prefixes.iter().all(|prefix| selector.permits_prefix(0, prefix, needed));
            permits_keys && selector.check(0, &request).is_ok()
        };
        if self.selectors.iter().any(permits) {
            return Ok(());
        }
        Err(CmdError::fixed("NOPERM User does not have the required permissions for all prefixes of the index"))
    }

    /// Checks that the user may create or drop the rule of an event stream. Without prefixes, it covers all keys.
    ///
    /// # Errors
    /// Unless one selector permits the command, writing the stream, and reading all keys that the rule covers.
    pub(crate) fn check_event_rule(
        &self,
        db: u16,
        request: &Request<'_>,
        stream: &[u8],
        prefixes: &[Vec<u8>],
    ) -> Result<(), CmdError> {
        let all_keys = [Vec::new()];
        let prefixes = if prefixes.is_empty() { &all_keys } else { prefixes };
        let permits = |selector: &Selector| {
            let reads_keys = prefixes.iter().all(|prefix| selector.permits_prefix(db, prefix, selector::READ));
            reads_keys && selector.permits_key(stream, selector::WRITE) && selector.check(db, request).is_ok()
        };
        if self.selectors.iter().any(permits) {
            return Ok(());
        }
        Err(CmdError::fixed("NOPERM User needs the permissions to write the stream, and to read all keys of the rule"))
    }

    /// Whether the user may keep a subscription.
    pub fn may_subscribe(&self, name: &[u8], is_pattern: bool) -> bool {
        self.selectors.iter().any(|selector| selector.permits_channel(name, is_pattern))
    }

    /// An upper bound for the work of checks.
    pub fn check_cost(&self) -> CheckCost {
        let mut cost = CheckCost::default();
        self.selectors.iter().for_each(|selector| selector.add_cost(&mut cost));
        cost
    }

    /// About the most steps that a check takes, each a comparison of a few bytes.
    pub(crate) fn steps(&self, request: &Request<'_>) -> u64 {
        self.selectors.iter().map(|selector| selector.steps(request)).fold(0, u64::saturating_add)
    }
}

/// What a command does with a search index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum IndexUse {
    /// It reads the index.
    Query,
    /// It changes the definition or an alias, or deletes the documents.
    Change,
    /// It changes the definition or an alias at a feature level below 9, where read access suffices.
    UnguardedChange,
}

/// See [`Definition::check_cost`]. Scripts do not pay it, so it belongs to no feature level.
#[derive(Clone, Copy, Debug, Default)]
pub struct CheckCost {
    argument_ns: u64,
    byte_ns: u64,
}

impl CheckCost {
    /// The steps of checking this many arguments with this total size. See [`crate::work`].
    pub fn steps(self, arguments: usize, bytes: usize) -> u64 {
        let (arguments, bytes) = (arguments as u64, bytes as u64);
        self.argument_ns.saturating_mul(arguments).saturating_add(self.byte_ns.saturating_mul(bytes)) / 100
    }
}

impl Denial {
    /// The word for it in ACL LOG.
    pub fn reason(self) -> &'static str {
        match self {
            Denial::Command => "command",
            Denial::Database(_) => "database",
            Denial::Key(_) => "key",
            Denial::Channel(_) => "channel",
        }
    }

    /// The full name of the command, or the database, key or channel that was denied.
    pub fn object<'a>(self, command: &'a str, args: &[&'a [u8]]) -> &'a [u8] {
        match self {
            Denial::Command | Denial::Database(0) => command.as_bytes(),
            Denial::Database(at) | Denial::Key(at) | Denial::Channel(at) => args[at],
        }
    }

    /// Redis' text, without an error code. Only with `is_verbose` does it name a key or a channel.
    pub fn text(self, user: &[u8], object: &[u8], is_verbose: bool) -> String {
        let (user, object, reason) = (CmdError::shown(user), CmdError::shown(object), self.reason());
        match self {
            Denial::Command => format!("User {user} has no permissions to run the '{object}' command"),
            Denial::Database(_) if is_verbose => format!("User {user} has no permissions to access database {object}"),
            Denial::Database(_) => "No permissions to access database".to_owned(),
            _ if is_verbose => format!("User {user} has no permissions to access the '{object}' {reason}"),
            _ => format!("No permissions to access a {reason}"),
        }
    }
}
