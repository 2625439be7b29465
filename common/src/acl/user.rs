//! A user, as its connections share it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::RwLock;
use quorate_keyspace::StoredUser;
use quorate_keyspace::acl::{CheckCost, Definition, Named, Request, Vocabulary};

/// The group time of the change that has replaced a definition; 0 if it is unknown.
pub(super) type Superseded = Arc<OnceLock<u64>>;

/// A user. Connections share it, so new rules apply to them from their next command on.
#[derive(Debug)]
pub struct User {
    name: Bytes,
    /// The name as text.
    shown: String,
    stored: RwLock<(Arc<StoredUser>, Superseded, CheckCost)>,
    /// The rules forbid nothing. For most commands, only this is checked.
    unrestricted: AtomicBool,
    is_stored: AtomicBool,
    is_removed: AtomicBool,
}

/// The commands that a user may not run. [`Definition`] has all rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// Full names: `get`, `config|set`.
    pub denied_commands: BTreeSet<String>,
}

pub(super) fn unstored(name: Bytes, definition: Definition) -> Arc<StoredUser> {
    Arc::new(StoredUser { name, definition, created: 0, revision: 0, changed_at_ms: 0, bytes: 0 })
}

impl User {
    /// A user who may do everything.
    pub fn new(name: &str) -> Self {
        Self::of(unstored(Bytes::copy_from_slice(name.as_bytes()), Definition::of_default()))
    }

    pub(super) fn of(stored: Arc<StoredUser>) -> Self {
        let cost = stored.definition.check_cost();
        Self {
            name: stored.name.clone(),
            shown: String::from_utf8_lossy(&stored.name).into_owned(),
            unrestricted: AtomicBool::new(stored.definition.is_unrestricted()),
            is_stored: AtomicBool::new(stored.revision > 0),
            is_removed: AtomicBool::new(false),
            stored: RwLock::new((stored, Superseded::default(), cost)),
        }
    }

    pub(super) fn replace(&self, stored: Arc<StoredUser>, changed_at_ms: u64) {
        let cost = stored.definition.check_cost();
        let mut current = self.stored.write();
        self.unrestricted.store(stored.definition.is_unrestricted(), SeqCst);
        self.is_stored.store(stored.revision > 0, SeqCst);
        let _ = current.1.set(changed_at_ms);
        *current = (stored, Superseded::default(), cost);
    }

    /// Its remaining connections may do nothing.
    pub(super) fn remove(&self) {
        self.is_removed.store(true, SeqCst);
        self.replace(unstored(self.name.clone(), Definition::new(false)), 0);
    }

    /// The user's name as text.
    pub fn name(&self) -> &str {
        &self.shown
    }

    /// The user's name.
    #[inline]
    pub fn raw_name(&self) -> &Bytes {
        &self.name
    }

    /// Returns whether the user may do everything.
    #[inline]
    pub fn is_unrestricted(&self) -> bool {
        self.unrestricted.load(SeqCst)
    }

    /// Whether the replicated state has the user. That is false for `default` until it is changed.
    #[inline]
    pub fn is_stored(&self) -> bool {
        self.is_stored.load(SeqCst)
    }

    /// Whether ACL DELUSER or ACL LOAD has removed the user.
    #[inline]
    pub fn is_removed(&self) -> bool {
        self.is_removed.load(SeqCst)
    }

    /// The present definition.
    pub fn stored(&self) -> Arc<StoredUser> {
        self.stored.read().0.clone()
    }

    /// An upper bound for the work of checking calls against it.
    pub fn check_cost(&self) -> CheckCost {
        self.stored.read().2
    }

    pub(super) fn superseded(&self) -> Superseded {
        self.stored.read().1.clone()
    }

    /// The commands that the rules outside selectors deny by name.
    pub fn rules(&self) -> Rules {
        let rules = self.stored().definition.selectors()[0].command_rules();
        let denied = rules.iter().filter_map(|rule| rule.strip_prefix(b"-")).filter(|name| !name.starts_with(b"@"));
        Rules { denied_commands: denied.map(|name| String::from_utf8_lossy(name).into_owned()).collect() }
    }

    /// Permits all but these commands, in this process only, and until the group changes its users.
    pub fn set_rules(&self, rules: Rules) {
        let vocabulary = Vocabulary { lookup: &|_| Some(Named::Command), all_channels: true };
        let mut definition = Definition::of_default();
        for name in rules.denied_commands {
            // A name that is no rule is no command either.
            let _ = definition.apply(format!("-{name}").as_bytes(), vocabulary);
        }
        self.replace(unstored(self.name.clone(), definition), u64::MAX);
    }

    /// Whether the user may run a command, given by its full name. Ignores the rules about categories, keys and
    /// channels.
    pub fn may_run(&self, command: &str) -> bool {
        let args: Vec<&[u8]> = command.split('|').map(str::as_bytes).collect();
        self.stored().definition.check(&Request { args: &args, flags: 0, categories: 0, keys: Vec::new() }).is_ok()
    }
}
