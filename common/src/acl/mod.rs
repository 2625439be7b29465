//! Users and what they may do.
//!
//! `dispatch::admit` checks every command here before it runs. There is one user, `default`, who may run every command
//! but has to authenticate if `requirepass` is set.
//!
//! To add a permission rule, give it a field in [`Rules`]. [`User::may_run`] checks rules on commands. A rule on keys or
//! channels needs a method of its own here; `dispatch::admit::denial` passes it the keys of each call.

mod attempts;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;

pub use self::attempts::{Attempts, TooManyAttempts};
use crate::config::{Id, Settings};

/// The name of the user that exists in every group.
pub const DEFAULT: &str = "default";

/// A user. Connections share it, so new rules apply to them from their next command on.
#[derive(Debug)]
pub struct User {
    name: String,
    /// The rules forbid nothing. For most commands, only this is checked.
    unrestricted: AtomicBool,
    rules: RwLock<Rules>,
}

/// What a user may not do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// Full names of the commands that the user may not run: `get`, `config|set`.
    pub denied_commands: BTreeSet<String>,
}

impl User {
    /// A user who may do everything.
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), unrestricted: AtomicBool::new(true), rules: RwLock::default() }
    }

    /// The user's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns whether the user may do everything.
    pub fn is_unrestricted(&self) -> bool {
        self.unrestricted.load(Ordering::Acquire)
    }

    /// A copy of the user's rules.
    pub fn rules(&self) -> Rules {
        self.rules.read().clone()
    }

    /// Replaces the rules, also for the connections that the user has open.
    pub fn set_rules(&self, rules: Rules) {
        let mut current = self.rules.write();
        self.unrestricted.store(rules == Rules::default(), Ordering::Release);
        *current = rules;
    }

    /// Whether the user may run a command, given by its full name.
    pub fn may_run(&self, command: &str) -> bool {
        self.is_unrestricted() || !self.rules.read().denied_commands.contains(command)
    }
}

/// The users of this member.
pub struct Users {
    default: Arc<User>,
    member: User,
    settings: Settings,
    /// The setting with the password.
    password: Id,
    /// Attempts to authenticate.
    pub attempts: Attempts,
}

impl Users {
    /// The user `default`, with the password that the settings hold.
    pub fn new(settings: Settings) -> Self {
        Self::with_password(settings, Id::Requirepass)
    }

    /// The user `default`, with the password in this setting.
    pub fn with_password(settings: Settings, password: Id) -> Self {
        Self {
            password,
            default: Arc::new(User::new(DEFAULT)),
            member: User::new("member"),
            settings,
            attempts: Attempts::default(),
        }
    }

    /// All users.
    pub fn all(&self) -> impl ExactSizeIterator<Item = &Arc<User>> {
        std::iter::once(&self.default)
    }

    /// Returns the user with this name.
    pub fn get(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.all().find(|user| user.name().as_bytes() == name)
    }

    /// The other members of the group. They have checked what they forward against the rules of their client's user.
    pub fn member(&self) -> &User {
        &self.member
    }

    /// The user of a new connection. `None`: the client has to authenticate first.
    pub fn initial(&self) -> Option<Arc<User>> {
        (!self.has_password()).then(|| self.default.clone())
    }

    /// Whether the user `default` has a password.
    pub fn has_password(&self) -> bool {
        !self.settings.text(self.password).is_empty()
    }

    /// Returns the user with this name if the password is correct. A user without a password accepts any.
    pub fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<Arc<User>> {
        let user = self.get(name)?;
        let wanted = self.settings.text(self.password);
        (wanted.is_empty() || same_secret(password, wanted.as_bytes())).then(|| user.clone())
    }
}

/// Compares in a time that does not depend on the position of the difference.
fn same_secret(given: &[u8], wanted: &[u8]) -> bool {
    let difference = given.iter().zip(wanted).fold(0, |seen, (a, b)| seen | (a ^ b));
    difference == 0 && given.len() == wanted.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_rules_apply_to_those_who_share_the_user() {
        let users = Users::new(Settings::with_file(None));
        let connected = users.initial().unwrap();
        assert!(connected.may_run("get"));
        let rules = Rules { denied_commands: BTreeSet::from(["get".to_owned()]) };
        users.get(b"default").unwrap().set_rules(rules);
        assert!(!connected.may_run("get") && connected.may_run("set"));
        connected.set_rules(Rules::default());
        assert!(connected.is_unrestricted());
    }

    #[test]
    fn a_password_is_asked_for_where_one_is_set() {
        let open = Users::new(Settings::with_file(None));
        assert!(open.authenticate(b"default", b"any").is_some() && open.authenticate(b"eve", b"any").is_none());
        let closed = Users::new(Settings::of(&[("requirepass", "hunter2")]).unwrap());
        assert!(closed.initial().is_none());
        for wrong in [&b""[..], b"hunter", b"hunter22", b"Hunter2"] {
            assert!(closed.authenticate(b"default", wrong).is_none());
        }
        assert_eq!(closed.authenticate(b"default", b"hunter2").unwrap().name(), DEFAULT);
    }
}
