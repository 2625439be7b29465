//! The users as this member knows them: who may connect, and under which rules.
//!
//! Definitions are replicated state ([`quorate_keyspace::acl`]). The engine copies them here when it has applied a
//! change. `dispatch::admit` checks each command against this copy, and the group rejects a unit whose copy was
//! outdated.

mod attempts;
mod denials;
mod rules;
mod user;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quorate_keyspace::StoredUsers;
pub use quorate_keyspace::acl::DEFAULT;
use quorate_keyspace::acl::{Definition, Digest, Passwords};
use quorate_raft::Signal;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::Instant;

pub use self::attempts::{Attempts, TooManyAttempts};
pub use self::denials::{DenialLog, Denied, LoggedDenial};
pub use self::rules::{UserList, apply_rules, digest, line_of, parse_users};
pub use self::user::{Rules, User};
use self::user::{Superseded, unstored};
use crate::config::{Id, Settings};

/// How a client has shown who it is.
#[derive(Clone, Copy, Debug)]
pub enum Proof {
    /// Not at all.
    None,
    /// With the password of this digest.
    Password(Digest),
    /// With a certificate.
    Certificate,
}

/// The authentication of a connection.
#[derive(Clone, Debug)]
pub struct Login {
    /// The user.
    pub user: Arc<User>,
    proof: Proof,
    /// When the definition that has accepted the proof was replaced.
    superseded: Superseded,
    /// The group time, unless the leader has confirmed that this member had the latest users.
    pub unconfirmed_at_ms: Option<u64>,
}

/// The users of this member.
pub struct Users {
    default: Arc<User>,
    all: RwLock<BTreeMap<Bytes, Arc<User>>>,
    member: User,
    settings: Settings,
    /// The setting with the password. Without one, no password works until the group stores one.
    password: Option<Id>,
    /// This member's password is newer than the cluster's.
    prefers_own_password: AtomicBool,
    /// The cluster's password before this start, with its version of the users. A replay of the log passes through
    /// earlier ones.
    expected_password: Mutex<Option<(u64, Passwords)>>,
    version: AtomicU64,
    /// See [`StoredUsers::have_rules`].
    have_rules: AtomicBool,
    is_unknown: AtomicBool,
    is_doubted: AtomicBool,
    /// Until when the copy may be used without asking the leader.
    trusted_until: Mutex<Option<Instant>>,
    /// Signals that the users have changed.
    pub changed: Signal,
    /// The users of this member's configuration, for a new group.
    pub initial_users: OnceLock<UserList>,
    /// Attempts to authenticate.
    pub attempts: Attempts,
    /// ACL LOG.
    pub denials: DenialLog,
}

impl Users {
    /// The user `default`, with the password that the settings hold.
    pub fn new(settings: Settings) -> Self {
        Self::with_password(settings, Id::Requirepass)
    }

    /// The user `default`, with the password in this setting.
    pub fn with_password(settings: Settings, password: Id) -> Self {
        Self::governed_by(settings, Some(password))
    }

    /// The users of a tenant, who have only the passwords that its group stores.
    pub fn of_tenant(settings: Settings) -> Self {
        Self::governed_by(settings, None)
    }

    fn governed_by(settings: Settings, password: Option<Id>) -> Self {
        let default = Arc::new(User::new(DEFAULT));
        Self {
            all: RwLock::new([(Bytes::from(DEFAULT), default.clone())].into()),
            default,
            member: User::new("member"),
            password,
            prefers_own_password: AtomicBool::new(false),
            expected_password: Mutex::default(),
            version: AtomicU64::new(0),
            have_rules: AtomicBool::new(false),
            is_unknown: AtomicBool::new(false),
            is_doubted: AtomicBool::new(false),
            trusted_until: Mutex::default(),
            changed: Signal::default(),
            initial_users: OnceLock::new(),
            attempts: Attempts::default(),
            denials: DenialLog::new(settings.clone()),
            settings,
        }
    }

    /// Replaces the copy with the users of the replicated state. Connections get the new rules with their next command.
    /// `is_snapshot`: there may have been other changes before.
    pub fn adopt(&self, stored: &StoredUsers, is_snapshot: bool) {
        let mut all = self.all.write();
        all.retain(|name, user| match stored.by_name.get(name).filter(|now| now.created == user.stored().created) {
            Some(now) => {
                if now.revision != user.stored().revision {
                    user.replace(now.clone(), if is_snapshot { 0 } else { now.changed_at_ms });
                }
                true
            }
            None if name == DEFAULT => true,
            None => {
                user.remove();
                false
            }
        });
        for (name, user) in &stored.by_name {
            all.entry(name.clone()).or_insert_with(|| Arc::new(User::of(user.clone())));
        }
        if !self.needs_confirmations() && stored.have_rules() {
            self.confirm(Instant::now());
        }
        self.have_rules.store(stored.have_rules(), SeqCst);
        // Invariant: whoever reads a version finds rules that are at least as new.
        self.version.store(stored.version, SeqCst);
        self.is_unknown.fetch_and(stored.version == 0, SeqCst);
        drop(all);
        self.changed.notify();
    }

    /// The version of the users; 0 if they were never changed.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.load(SeqCst)
    }

    /// See [`StoredUsers::have_rules`].
    #[inline]
    pub fn have_rules(&self) -> bool {
        self.have_rules.load(SeqCst)
    }

    /// Uses this definition of `default` until the stored one is loaded, and its password until the users have this
    /// version, or until [`Users::end_replay`].
    pub fn expect_default(&self, version: u64, definition: Definition) {
        *self.expected_password.lock() = Some((version, definition.passwords.clone()));
        self.default.replace(unstored(Bytes::from(DEFAULT), definition), u64::MAX);
    }

    /// Records that this member has replayed its log.
    pub fn end_replay(&self) {
        *self.expected_password.lock() = None;
    }

    /// Lets this member's `requirepass` hold in place of the cluster's, until [`Users::prefer_cluster_password`].
    pub fn prefer_own_password(&self) {
        self.prefers_own_password.store(true, SeqCst);
    }

    /// Ends [`Users::prefer_own_password`].
    pub fn prefer_cluster_password(&self) {
        self.prefers_own_password.store(false, SeqCst);
    }

    /// Admits nobody until this member has the users that it expects, or [knows](Users::confirm) that there are none.
    pub fn expect_stored(&self) {
        self.is_unknown.store(true, SeqCst);
    }

    /// See [`Users::expect_stored`].
    pub fn is_unknown(&self) -> bool {
        self.is_unknown.load(SeqCst)
    }

    /// Whether this member has users in its configuration, for a group that has none yet.
    pub fn awaits_seeding(&self) -> bool {
        self.is_unknown() && self.initial_users.get().is_some()
    }

    /// Treats the copy as outdated until it is confirmed, because this member is new in its group.
    pub fn doubt(&self) {
        self.is_doubted.store(true, SeqCst);
        self.changed.notify();
    }

    /// False in a group that has at most a `requirepass`. That alone must stop nothing that works without a majority.
    #[inline]
    pub fn needs_confirmations(&self) -> bool {
        self.have_rules() || self.is_doubted.load(SeqCst) || self.is_unknown()
    }

    /// Records that the copy has all changes that were acknowledged before this moment.
    pub fn confirm(&self, at: Instant) {
        let mut until = self.trusted_until.lock();
        *until = (*until).max(Some(at + self.settings.staleness_limit()));
        self.is_doubted.store(false, SeqCst);
        self.is_unknown.store(false, SeqCst);
    }

    /// When the copy becomes [outdated](Users::is_outdated) without another confirmation.
    pub fn trusted_until(&self) -> Option<Instant> {
        *self.trusted_until.lock()
    }

    /// Whether this member may have missed a change for too long.
    #[inline]
    pub fn is_outdated(&self) -> bool {
        #[cfg(madsim)]
        if mutants::on(Mutant::UsersNeverOutdated) {
            return false;
        }
        self.needs_confirmations() && self.trusted_until().is_none_or(|until| until <= Instant::now())
    }

    /// All users, in the order of their names.
    pub fn all(&self) -> impl ExactSizeIterator<Item = Arc<User>> + use<> {
        self.all.read().values().cloned().collect::<Vec<_>>().into_iter()
    }

    /// Returns the user with this name.
    pub fn get(&self, name: &[u8]) -> Option<Arc<User>> {
        self.all.read().get(name).cloned()
    }

    /// The user `default`.
    pub fn default_user(&self) -> &Arc<User> {
        &self.default
    }

    /// The other members of the group. They have checked what they forward against the rules of their client's user.
    pub fn member(&self) -> &User {
        &self.member
    }

    /// The user of a new connection. `None`: the client has to authenticate first.
    pub fn initial(&self) -> Option<Arc<User>> {
        self.accepts(&self.default, Proof::None).then(|| self.default.clone())
    }

    /// Whether the user `default` has a password.
    pub fn has_password(&self) -> bool {
        self.passwords(&self.default.stored().definition) != Passwords::Any
    }

    /// The passwords of a definition on this member.
    pub fn passwords(&self, definition: &Definition) -> Passwords {
        let expected = self.expected_password.lock().clone();
        let newer =
            expected.filter(|(version, _)| self.version() < *version && definition.passwords.follow_requirepass());
        match newer.map_or_else(|| definition.passwords.clone(), |(_, passwords)| passwords) {
            Passwords::Configured => self.own_password(),
            Passwords::Shared(_) if self.prefers_own_password.load(SeqCst) => self.own_password(),
            Passwords::Shared(Some(digest)) => Passwords::Listed(vec![digest]),
            Passwords::Shared(None) => Passwords::Any,
            passwords @ (Passwords::Any | Passwords::Listed(_)) => passwords,
        }
    }

    fn own_password(&self) -> Passwords {
        match self.password.map(|id| self.settings.text(id)) {
            None => Passwords::Listed(Vec::new()),
            Some(password) if password.is_empty() => Passwords::Any,
            Some(password) => Passwords::Listed(vec![digest(password.as_bytes())]),
        }
    }

    /// A user's definition with the passwords on this member.
    pub fn effective(&self, user: &User) -> Definition {
        let mut definition = user.stored().definition.clone();
        definition.passwords = self.passwords(&definition);
        definition
    }

    /// Whether a client with this proof may act as the user.
    pub fn accepts(&self, user: &User, proof: Proof) -> bool {
        let definition = &user.stored().definition;
        definition.is_enabled
            && match (self.passwords(definition), proof) {
                (Passwords::Any, _) | (_, Proof::Certificate) => true,
                (Passwords::Listed(wanted), Proof::Password(given)) => {
                    wanted.iter().any(|one| same_secret(&given, one))
                }
                _ => false,
            }
    }

    /// Accepts a proof at this group time, if it fits the user.
    pub fn login(&self, user: Arc<User>, proof: Proof, now_ms: u64) -> Option<Login> {
        let superseded = user.superseded();
        self.accepts(&user, proof).then_some(Login { user, proof, superseded, unconfirmed_at_ms: Some(now_ms) })
    }

    /// Returns the user with this name if the password is correct. A user without a password accepts any.
    pub fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<Arc<User>> {
        // First, so that the time does not show whether the user exists.
        let proof = Proof::Password(digest(password));
        self.get(name).filter(|user| self.accepts(user, proof))
    }

    /// Whether a connection has to end: its user was removed, or it got in only because this member learned late of a
    /// change. As in Redis, a later change of passwords ends no connection.
    pub fn is_revoked(&self, login: &Login) -> bool {
        let was_late = login.superseded.get().is_some_and(|at_ms| login.unconfirmed_at_ms > Some(*at_ms));
        login.user.is_removed() || was_late && !self.accepts(&login.user, login.proof)
    }
}

/// Compares in a time that does not depend on the position of the difference.
fn same_secret(given: &Digest, wanted: &Digest) -> bool {
    given.iter().zip(wanted).fold(0, |seen, (a, b)| seen | (a ^ b)) == 0
}

#[cfg(test)]
mod tests {
    use quorate_keyspace::StoredUser;

    use super::*;

    fn users(password: &str) -> Users {
        Users::new(Settings::of(&[("requirepass", password)]).unwrap())
    }

    /// The users after one change of `default`.
    fn with_password(password: &[u8], revision: u64, changed_at_ms: u64) -> StoredUsers {
        let mut definition = Definition::of_default();
        definition.passwords = Passwords::Listed(vec![digest(password)]);
        let user = StoredUser { name: DEFAULT.into(), definition, created: 0, revision, changed_at_ms, bytes: 0 };
        StoredUsers { by_name: [(DEFAULT.into(), user.into())].into(), version: revision, were_loaded: false }
    }

    #[test]
    fn the_setting_is_the_password_until_the_group_has_one() {
        assert!(users("").initial().is_some() && users("").authenticate(b"default", b"any").is_some());
        let users = users("secret");
        assert!(users.initial().is_none() && users.authenticate(b"default", b"secret").is_some());
        for (name, password) in [("default", "secre"), ("default", "secret!"), ("default", ""), ("eve", "secret")] {
            assert!(users.authenticate(name.as_bytes(), password.as_bytes()).is_none(), "{name} {password}");
        }
        users.adopt(&with_password(b"new", 7, 0), false);
        assert!(
            users.authenticate(b"default", b"secret").is_none() && users.authenticate(b"default", b"new").is_some()
        );
    }

    #[test]
    fn a_new_password_ends_only_the_connections_that_came_after_it() {
        for (is_snapshot, expected) in [(false, [false, false, true]), (true, [false, true, true])] {
            let users = users("");
            let login = users.login(users.initial().unwrap(), Proof::None, 0).unwrap();
            users.adopt(&with_password(b"new", 7, 1000), is_snapshot);
            users.adopt(&with_password(b"newer", 8, 2000), false);
            let logins = [None, Some(999), Some(1001)].map(|at| Login { unconfirmed_at_ms: at, ..login.clone() });
            assert_eq!(logins.map(|login| users.is_revoked(&login)), expected);
        }
    }
}
