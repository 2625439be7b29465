//! Changes the tenant's users, and keeps this member's copy of them current.

use std::sync::Arc;

use quorate_common::acl::{DEFAULT, UserList};
use quorate_common::config::ReadMode;
use quorate_keyspace::acl::{Definition, Digest, Passwords};
use quorate_keyspace::entry::encode_users_unit;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::{Admission, UserChange, level};
use tokio::time::{Instant, sleep, timeout};

use super::{Router, Tenant};
use crate::shard::engine::LevelError;
use crate::shard::executor::{ExecError, Executor, Refusal};

/// Number of confirmations within the time for which one holds.
const CONFIRMATIONS: u32 = 10;
/// Maximum size of all definitions together.
const ALL_BYTES: usize = 64 << 20;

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
        let primary = self.primary();
        primary.engine().require_level(level::USERS).map_err(|error| match error {
            LevelError::Loading => {
                ExecError::unavailable("This member is still loading the users; nothing was changed")
            }
            LevelError::TooOld => {
                invalid("not all members run a version that supports users; nothing was changed: upgrade them")
            }
        })?;

        let level = self.level();
        let NewUsers { follows, replaces, users } = change;
        if let Some((name, _)) = users.iter().find(|(_, user)| user.is_some_and(|user| user.required_level() > level)) {
            return Err(invalid(&format!(
                "not all members run a version that supports the rules of the user '{}' about databases or categories; \
                 nothing was changed: upgrade them",
                CmdError::shown(name)
            )));
        }
        let encoded: Vec<Vec<u8>> =
            users.iter().map(|(_, user)| user.map(Definition::encode).unwrap_or_default()).collect();
        let users: Vec<(&[u8], &[u8])> =
            users.iter().zip(&encoded).map(|((name, _), user)| (*name, &user[..])).collect();
        let stored = primary.engine().known(|keyspace| keyspace.users().clone());
        let stored_bytes = |name: &[u8]| stored.by_name.get(name).map_or(0, |user| user.bytes);
        let all: usize = stored.by_name.values().map(|user| user.bytes).sum();
        let removed = if replaces { all } else { users.iter().map(|(name, _)| stored_bytes(name)).sum() };
        let added: usize =
            users.iter().filter(|(_, user)| !user.is_empty()).map(|(name, user)| name.len() + user.len()).sum();
        if added > removed && all + added - removed > ALL_BYTES {
            return Err(invalid("the users would take more than 64 MB; nothing was changed: delete users or rules"));
        }
        let unit = encode_users_unit(admission, &UserChange { follows, replaces, users });
        if let Some(error) = CmdError::of_reply(&self.change_metadata(unit).await?.concat()) {
            return Err(ExecError::NotDone(Refusal::of(&error)));
        }
        // The client must see its change here.
        primary.until_applied(primary.acknowledged()).await;
        Ok(())
    }

    /// Lets `default` do everything again, with each member's `requirepass`.
    ///
    /// # Errors
    /// If the change could not be written to the log.
    pub async fn reset_default_user(&self) -> Result<(), ExecError> {
        self.replace_default_user(Definition::of_default()).await
    }

    /// Lets `default` do everything again, with only this password.
    ///
    /// # Errors
    /// If the change could not be written to the log.
    pub async fn reset_default_user_to(&self, password: Digest) -> Result<(), ExecError> {
        let mut definition = Definition::of_default();
        definition.passwords = Passwords::Listed(vec![password]);
        self.replace_default_user(definition).await
    }

    async fn replace_default_user(&self, definition: Definition) -> Result<(), ExecError> {
        let users = vec![(DEFAULT.as_bytes(), Some(&definition))];
        self.change_users(&Admission::MEMBER, NewUsers { follows: None, replaces: false, users }).await
    }
}

impl Tenant {
    /// Waits until this member has all changes of the users that were acknowledged before the call.
    ///
    /// # Errors
    /// If no leader confirms that in time.
    pub async fn catch_up_with_users(&self, executor: &Executor) -> Result<(), ExecError> {
        self.confirm_users(executor, self.settings.read_mode() != ReadMode::Quorum).await
    }

    /// Whether this member is sure of the users, for a client that has waited. In a tenant that sleeps, nobody else may
    /// have asked.
    pub async fn has_current_users(&self) -> bool {
        if let Some(router) = self.router().filter(|_| self.may_sleep() && self.users.is_outdated()) {
            let _ = self.catch_up_with_users(router.primary()).await;
        }
        !self.users.is_outdated()
    }

    async fn confirm_users(&self, executor: &Executor, by_lease: bool) -> Result<(), ExecError> {
        let began = Instant::now();
        let version = executor.latest_users(by_lease).await?;
        executor.engine().ask_for(version);
        let lags = "This member has not applied the latest change of the users yet; nothing was done";
        let applied = executor.within_timeout(self.users.changed.until(|| self.users.version() >= version)).await;
        applied.ok_or_else(|| ExecError::NotDone(Refusal::Unavailable(lags.to_owned())))?;
        if !(self.users.awaits_seeding() && executor.group().is_leader()) {
            self.users.confirm(began);
        }
        Ok(())
    }
}

/// Unless the users were never changed, confirms regularly that this member has the latest ones. That would keep a
/// tenant awake that may sleep, so there each command asks when it needs to, and only listeners rely on this.
pub(crate) async fn confirm_users(tenant: Arc<Tenant>, router: Router) {
    let limit = tenant.settings.staleness_limit();
    loop {
        tenant.users.changed.until(|| tenant.users.needs_confirmations()).await;
        tenant.hub.listeners_changed().until(|| !tenant.may_sleep() || tenant.hub.has_listeners()).await;
        // An attempt that takes longer would confirm nothing.
        let _ = timeout(limit / 2, tenant.confirm_users(router.primary(), true)).await;
        sleep(limit / CONFIRMATIONS).await;
    }
}
