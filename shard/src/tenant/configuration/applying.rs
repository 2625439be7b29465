//! Writes the changed lines of the configuration into the log, after each start.

use std::sync::Arc;
use std::time::Duration;

use quorate_common::acl::DEFAULT;
use quorate_common::config::{EVENTS, specs};
use quorate_keyspace::acl::{Definition, Passwords};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::settings::Settings as GroupSettings;
use quorate_keyspace::{Admission, View, encode_setting_unit, level};
use quorate_raft::Backoff;

use super::Configuration;
use super::lines::{REQUIREPASS, USER, name_of_user};
use crate::shard::executor::{ExecError, Refusal};
use crate::tenant::{NewUsers, Router, Tenant};

/// The pauses after an attempt that has found no majority. Only another attempt shows whether there is one.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

/// Applies the configuration of one start.
struct Applier<'a> {
    tenant: &'a Tenant,
    router: &'a Router,
    configuration: &'a Configuration,
}

impl Tenant {
    /// Applies the lines of [`Tenant::configuration`] that have changed. Returns once the cluster agrees with all
    /// lines.
    pub async fn apply_configuration(self: Arc<Self>) {
        if let Some((router, configuration)) = self.router().zip(self.configuration.get()) {
            Applier { tenant: &self, router, configuration }.run().await;
        }
    }
}

impl Applier<'_> {
    async fn run(&self) {
        // A first start has nothing to apply, but must leave its record.
        self.configuration.update(|_| {}).await;
        self.apply_changed_lines().await;
        self.tenant.users.prefer_cluster_password();

        let engine = self.router.primary().engine();
        let can_share = || engine.level() >= level::SHARED_PASSWORD;
        if !can_share() {
            self.configuration.set_applied();
            engine.progress().until(can_share).await;
        }
        if let Err(why) = until_decided(|| self.share_password()).await {
            tracing::warn!("cannot give the cluster the password in 'requirepass': {why}");
        }
        self.configuration.set_applied();

        // The signal also covers the settings.
        let agrees = || engine.known(View::is_created) && self.tenant.differing_lines().is_empty();
        self.tenant.users.changed.until(agrees).await;
        self.configuration.update(|state| state.record.has_agreed = true).await;
    }

    /// Applies the changes in groups: all users at once, and then each other line.
    async fn apply_changed_lines(&self) {
        let changed = self.configuration.changed_lines();
        let (users, others): (Vec<String>, Vec<String>) = changed.into_iter().partition(|name| name.starts_with(USER));

        if !users.is_empty() {
            self.apply(&users, || self.change_users(&users)).await;
        }
        for name in others {
            if name == REQUIREPASS {
                self.apply(&[name], || self.change_password()).await;
            } else {
                self.apply(std::slice::from_ref(&name), || self.change_setting(&name)).await;
            }
        }
    }

    /// Makes a change, and records its lines. If the cluster refuses it, the status warns, and the next start tries
    /// again.
    async fn apply<F: Future<Output = Result<(), ExecError>>>(&self, names: &[String], change: impl Fn() -> F) {
        let lines = names.join(", ");
        let attempt = || async {
            self.catch_up().await?;
            change().await
        };

        match until_decided(attempt).await {
            Ok(()) => {
                tracing::info!(lines, "the cluster has taken over what was changed in this member's configuration");
                self.configuration.update(|state| names.iter().for_each(|name| state.accept(name))).await;
            }
            Err(why) => {
                tracing::warn!(lines, "cannot apply what was changed in this member's configuration: {why}");
                self.configuration.update(|state| state.record.has_agreed = false).await;
            }
        }
    }

    /// Waits until this member knows the latest users, which those of a new cluster's configuration must be among.
    async fn catch_up(&self) -> Result<(), ExecError> {
        self.tenant.catch_up_with_users(self.router.primary()).await?;
        if self.tenant.users.awaits_seeding() {
            return Err(ExecError::unavailable("The cluster does not have its first users yet"));
        }
        Ok(())
    }

    async fn change_users(&self, names: &[String]) -> Result<(), ExecError> {
        let users = &self.tenant.users;
        let follows = Some(users.version());
        let mut configured = self.configuration.state.lock().reading.users.clone().unwrap_or_default();
        configured.entry(DEFAULT.into()).or_insert_with(Definition::of_default);
        let configured = self.tenant.with_requirepass(configured);

        let stored = Vec::from_iter(users.all().map(|user| user.raw_name().to_vec()));
        let removed = stored.iter().filter(|user| !configured.contains_key(*user)).map(|user| (&user[..], None));
        let present = configured.iter().map(|(user, definition)| (&user[..], Some(definition)));
        let is_changed = |(user, _): &(&[u8], Option<&Definition>)| names.contains(&name_of_user(user));

        let change = NewUsers { follows, replaces: false, users: present.chain(removed).filter(is_changed).collect() };
        self.router.change_users(&Admission::MEMBER, change).await
    }

    /// Does nothing if a line for `default` has passwords, which override `requirepass`.
    async fn change_password(&self) -> Result<(), ExecError> {
        let users = self.configuration.state.lock().reading.users.clone().unwrap_or_default();
        if users.get(DEFAULT.as_bytes()).is_some_and(|user| matches!(user.passwords, Passwords::Listed(_))) {
            return Ok(());
        }

        let Some(password) = self.tenant.settings.requirepass() else { return Ok(()) };
        self.tenant.set_requirepass(password.as_bytes()).await
    }

    async fn change_setting(&self, name: &str) -> Result<(), ExecError> {
        let line = self.configuration.state.lock().reading.lines.get(name).cloned();
        let default = specs().find(|spec| spec.name == name).map(|spec| spec.default.to_owned());
        let text = line.map(|line| line.value).or(default);
        // The record may name a setting that this version does not have.
        let Some(value) = text.and_then(|text| self.tenant.settings.replicated_number(name, &text)) else {
            return Ok(());
        };

        let primary = self.router.primary();
        if name == EVENTS && primary.engine().known(|view| view.get_setting(EVENTS)) == Some(0) {
            // Each member still has its own value.
            return Ok(());
        }
        if name == "flash-ram" {
            return self.tenant.set_flash_ram(value.unsigned_abs()).await;
        }
        if self.router.level() < GroupSettings::level_of(name) {
            return Err(ExecError::invalid("not all members run a version that supports this setting"));
        }

        let reply = self.router.change_metadata(encode_setting_unit(name, value)).await?.concat();
        primary.until_applied(primary.acknowledged()).await;
        CmdError::of_reply(&reply).map_or(Ok(()), |error| Err(ExecError::invalid(error.reason())))
    }

    /// Gives the cluster this member's `requirepass`, unless it has a password.
    async fn share_password(&self) -> Result<(), ExecError> {
        let lacks_password = || {
            let passwords = &self.tenant.users.default_user().stored().definition.passwords;
            matches!(passwords, Passwords::Configured | Passwords::Shared(None) | Passwords::Any)
        };
        if self.tenant.settings.requirepass().is_none() || !lacks_password() {
            return Ok(());
        }

        self.catch_up().await?;
        if let Some(password) = self.tenant.settings.requirepass().filter(|_| lacks_password()) {
            self.tenant.set_requirepass(password.as_bytes()).await?;
            tracing::info!("the cluster has taken over this member's 'requirepass', because it had no password");
        }
        Ok(())
    }
}

/// Repeats a change until it succeeds, or fails for a reason that lasts.
async fn until_decided<F: Future<Output = Result<(), ExecError>>>(change: impl Fn() -> F) -> Result<(), String> {
    let mut backoff = RETRY_PAUSES;
    loop {
        match change().await {
            Ok(()) => return Ok(()),
            Err(ExecError::NotDone(Refusal::Invalid(why))) => return Err(why),
            Err(error) => tracing::debug!(%error, "cannot apply this member's configuration yet, retrying"),
        }
        backoff.pause().await;
    }
}
