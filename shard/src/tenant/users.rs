//! Changes the tenant's users, and keeps this member's copy of them current.
//!
//! The users are metadata, so a change commits in all shards at once. Sessions check permissions against this member's
//! copy, which may lag. So the member regularly *confirms* with the leader that it has the latest version, and treats
//! the copy as outdated if it could not do so for a while.

use std::sync::Arc;

use quorate_common::acl::{DEFAULT, UserList, digest};
use quorate_keyspace::acl::{Definition, Passwords};
use quorate_keyspace::entry::encode_users_unit;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::{Admission, UserChange, level};
use tokio::time::{Instant, sleep, timeout};

use super::{Router, Tenant};
use crate::shard::engine::LevelError;
use crate::shard::executor::{ExecError, Executor, Refusal};

/// Number of confirmations within the time for which one of them is valid.
const CONFIRMATIONS: u32 = 10;
/// Maximum size of all definitions together.
const ALL_BYTES: usize = 64 << 20;

const LOADING: ExecError = ExecError::NotDone(Refusal::Loading);

/// A change of the users: [`UserChange`] with definitions that are not encoded yet. `None` removes a user.
pub struct NewUsers<'a> {
    /// The version of the users from which it was computed. `None`: it does not depend on them.
    pub follows: Option<u64>,
    /// Whether to remove all other users.
    pub replaces: bool,
    /// The users by name.
    pub users: Vec<(&'a [u8], Option<&'a Definition>)>,
}

impl<'a> NewUsers<'a> {
    /// Exactly these users.
    pub fn replacing(follows: Option<u64>, all: &'a UserList) -> Self {
        Self { follows, replaces: true, users: all.iter().map(|(name, user)| (&name[..], Some(user))).collect() }
    }
}

fn invalid(why: &str) -> ExecError {
    ExecError::NotDone(Refusal::Invalid(why.to_owned()))
}

impl Router {
    /// Changes users through the log.
    ///
    /// # Errors
    /// [`Refusal::UsersChanged`] if the change was computed from other users, or if the admission no longer holds.
    pub async fn change_users(&self, admission: &Admission<'_>, change: NewUsers<'_>) -> Result<(), ExecError> {
        self.check_level_of_users(&change)?;

        // An empty definition removes a user.
        let NewUsers { follows, replaces, users } = change;
        let definitions: Vec<Vec<u8>> =
            users.iter().map(|(_, user)| user.map(Definition::encode).unwrap_or_default()).collect();
        let users = users.iter().zip(&definitions).map(|((name, _), definition)| (*name, &definition[..])).collect();
        let change = UserChange { follows, replaces, users };
        self.check_size_of_users(&change)?;

        let reply = self.change_metadata(encode_users_unit(admission, &change)).await?;
        if let Some(error) = CmdError::of_reply(&reply.concat()) {
            return Err(ExecError::NotDone(Refusal::of(&error)));
        }

        // The client's next command must see its change on this member.
        let primary = self.primary();
        primary.until_applied(primary.acknowledged()).await;
        Ok(())
    }

    /// Checks that all members support users, and the rules of these.
    fn check_level_of_users(&self, change: &NewUsers<'_>) -> Result<(), ExecError> {
        self.primary().engine().require_level(level::USERS).map_err(|error| match error {
            LevelError::Loading => {
                ExecError::unavailable("This member is still loading the users; nothing was changed")
            }
            LevelError::TooOld => {
                invalid("not all members run a version that supports users; nothing was changed: upgrade them")
            }
        })?;

        let level = self.level();
        let too_new = change.users.iter().find(|(_, user)| user.is_some_and(|user| user.required_level() > level));
        if let Some((name, _)) = too_new {
            return Err(invalid(&format!(
                "not all members run a version that supports the rules of the user '{}' about databases or categories; \
                 nothing was changed: upgrade them",
                CmdError::shown(name)
            )));
        }
        Ok(())
    }

    /// Checks that the users stay within [`ALL_BYTES`]. A change that does not add to their size always passes.
    fn check_size_of_users(&self, change: &UserChange<'_>) -> Result<(), ExecError> {
        let stored = self.primary().engine().known(|view| view.users().clone());
        let stored_bytes: usize = stored.by_name.values().map(|user| user.bytes).sum();

        let bytes_of = |name: &[u8]| stored.by_name.get(name).map_or(0, |user| user.bytes);
        let removed_bytes =
            if change.replaces { stored_bytes } else { change.users.iter().map(|(name, _)| bytes_of(name)).sum() };

        let added = change.users.iter().filter(|(_, definition)| !definition.is_empty());
        let added_bytes: usize = added.map(|(name, definition)| name.len() + definition.len()).sum();

        if added_bytes > removed_bytes && stored_bytes + added_bytes - removed_bytes > ALL_BYTES {
            return Err(invalid("the users would take more than 64 MB; nothing was changed: delete users or rules"));
        }
        Ok(())
    }

    /// Lets `default` do everything again, with only these passwords.
    ///
    /// # Errors
    /// If the change could not be written to the log.
    pub async fn reset_default_user(&self, passwords: Passwords) -> Result<(), ExecError> {
        let mut definition = Definition::of_default();
        definition.passwords = passwords;
        self.replace_default_user(None, &definition).await
    }

    async fn replace_default_user(&self, follows: Option<u64>, definition: &Definition) -> Result<(), ExecError> {
        let users = vec![(DEFAULT.as_bytes(), Some(definition))];
        self.change_users(&Admission::MEMBER, NewUsers { follows, replaces: false, users }).await
    }
}

impl Tenant {
    /// Replaces the passwords of `default` on all members, as `requirepass` does. An empty one removes them.
    ///
    /// # Errors
    /// If the change could not be written to the log.
    pub async fn set_requirepass(&self, password: &[u8]) -> Result<(), ExecError> {
        let follows = Some(self.users.version());
        let mut definition = self.users.default_user().stored().definition.clone();
        let digest = (!password.is_empty()).then(|| digest(password));

        if self.can_share_password() {
            definition.passwords = Passwords::Shared(digest);
        } else if definition.passwords == Passwords::Configured {
            // Each member still has its own.
            return Ok(());
        } else {
            definition.passwords = digest.map_or(Passwords::Any, |digest| Passwords::Listed(vec![digest]));
        }
        self.router().ok_or(LOADING)?.replace_default_user(follows, &definition).await
    }

    /// Lets `default` do everything again, with this password as the cluster's `requirepass`.
    ///
    /// # Errors
    /// If the change could not be written to the log.
    pub async fn reset_default_user(&self, password: &[u8]) -> Result<(), ExecError> {
        let digest = digest(password);
        let passwords =
            if self.can_share_password() { Passwords::Shared(Some(digest)) } else { Passwords::Listed(vec![digest]) };
        self.router().ok_or(LOADING)?.reset_default_user(passwords).await
    }

    /// Only the tenant `default` has a `requirepass`.
    fn can_share_password(&self) -> bool {
        self.controls_member && self.router().is_some_and(|router| router.level() >= level::SHARED_PASSWORD)
    }

    /// Completes the users of a configuration. If it has no password for `default`, that user gets the cluster's
    /// `requirepass`, or else this member's.
    pub fn with_requirepass(&self, mut users: UserList) -> UserList {
        let default = users.get_mut(DEFAULT.as_bytes()).filter(|user| user.passwords == Passwords::Configured);
        let own = self.settings.requirepass().map(|password| digest(password.as_bytes()));
        let shared = match self.users.default_user().stored().definition.passwords {
            Passwords::Shared(Some(digest)) => Some(digest),
            _ => own.filter(|_| self.can_share_password()),
        };

        if let Some((default, digest)) = default.zip(shared) {
            default.passwords = Passwords::Shared(Some(digest));
        }
        users
    }

    /// Waits until this member has all changes of the users that were acknowledged before the call, and records
    /// that.
    ///
    /// # Errors
    /// If no leader confirms that in time.
    pub async fn catch_up_with_users(&self, executor: &Executor) -> Result<(), ExecError> {
        // The confirmation counts from the request on, because the users may change right after the leader's answer.
        let began = Instant::now();
        let version = executor.latest_users(self.settings.read_mode()).await?;

        executor.engine().ask_for(version);
        let applied = self.users.changed.until(|| self.users.version() >= version);
        if executor.within_timeout(applied).await.is_none() {
            let why = "This member has not applied the latest change of the users yet; nothing was done";
            return Err(ExecError::NotDone(Refusal::Unavailable(why.to_owned())));
        }

        // Such a leader is about to store the users of its configuration, so the present ones must not count as valid.
        let is_about_to_seed = self.users.awaits_seeding() && executor.group().is_leader();
        if !is_about_to_seed {
            self.users.confirm(began);
        }
        Ok(())
    }

    /// Whether this member is sure of the users, for a client that has waited. In a tenant that sleeps, nobody else may
    /// have asked.
    pub async fn has_current_users(&self) -> bool {
        if let Some(router) = self.router().filter(|_| self.may_sleep() && self.users.is_outdated()) {
            let _ = self.catch_up_with_users(router.primary()).await;
        }
        !self.users.is_outdated()
    }
}

/// If the users have rules, confirms regularly that this member has the latest ones. That would keep a
/// tenant awake that may sleep, so there each command asks when it needs to, and only listeners rely on this.
pub(crate) async fn confirm_users(tenant: Arc<Tenant>, router: Router) {
    let limit = tenant.settings.staleness_limit();
    loop {
        tenant.users.changed.until(|| tenant.users.needs_confirmations()).await;
        tenant.hub.listeners_changed().until(|| !tenant.may_sleep() || tenant.hub.has_listeners()).await;

        // An attempt that takes longer would confirm nothing.
        let _ = timeout(limit / 2, tenant.catch_up_with_users(router.primary())).await;
        sleep(limit / CONFIRMATIONS).await;
    }
}
