//! Gives a new shard its hash seed, its feature level and the tenant's metadata, and keeps the level up to date.
//!
//! The member that creates a group does this before it serves clients. It may fail halfway, so every leader also checks
//! for missing steps. Invariant: repeating a step changes nothing that was done before.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_keyspace::settings::{DEFAULT_REPORTED_VERSION, Settings as GroupSettings};
use quorate_keyspace::{Admission, View, encode_create_unit, encode_level_unit, encode_setting_unit, level};
use quorate_raft::Backoff;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::sleep;

use super::{NewUsers, Router, Tenant};
use crate::shard::executor::{ExecError, Executor, Rounds, Unit};

/// Minimum time between two checks whether a shard lacks a step of its initialization. Once no step is missing, the
/// leader checks only as [`Rounds`] wakes it.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// Interval at which the leader checks whether every member supports a newer feature level, until the group has reached
/// the leader's level. The meta group's leader must ask the members for their levels. The other groups follow the meta
/// group.
const LEVEL_EVERY: Duration = Duration::from_secs(1);
/// The pauses after a step of a new group's initialization has failed. Only another attempt shows whether the cause has
/// gone.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(200));

/// Who initializes a shard.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// The member that begins the group, before it has served any client. An earlier start may have ended between two
    /// of the entries, so it repeats all of them.
    Founder,
    /// Any later leader.
    Leader,
}

/// Initializes one shard.
pub(super) struct Initializer {
    tenant: Arc<Tenant>,
    router: Router,
    shard: Arc<Executor>,
    /// Held during the initialization, which takes several entries.
    turn: Mutex<()>,
}

impl Initializer {
    pub(super) fn new(tenant: Arc<Tenant>, router: Router, shard: Arc<Executor>) -> Arc<Self> {
        Arc::new(Self { tenant, router, shard, turn: Mutex::default() })
    }

    /// Waits until no other task initializes the shard.
    pub(super) async fn turn(&self) -> MutexGuard<'_, ()> {
        self.turn.lock().await
    }

    /// Takes the missing steps while this member leads: the member that has created the group may have failed before
    /// them.
    pub(super) async fn keep_initialized(self: Arc<Self>) {
        let group = self.shard.group();
        let mut rounds = Rounds::new(&self.shard, CHECK_EVERY);
        loop {
            group.leadership().until(|| group.is_leader()).await;
            let had_work = self.initialize(Role::Leader, self.turn().await).await;
            rounds.next(had_work).await;
        }
    }

    /// Takes the missing steps. Returns whether there were any, so that the caller checks again soon.
    pub(super) async fn initialize(&self, role: Role, _turn: MutexGuard<'_, ()>) -> bool {
        let is_new = !self.shard.engine().with(View::is_created);

        // A replica that has dropped its damaged state only looks new.
        if self.shard.engine().integrity().is_damaged() {
            return true;
        }

        let is_primary = Arc::ptr_eq(&self.shard, self.router.primary());
        if !is_primary {
            if is_new {
                self.found_further_shard().await;
            }
            return is_new;
        }

        if role == Role::Founder || is_new {
            let mut backoff = RETRY_PAUSES;
            while let Err(error) = self.create_keyspace(is_new).await {
                tracing::warn!(%error, "cannot initialize the keyspace yet, retrying");
                backoff.pause().await;
            }
        }

        let had_other_commands = self.share_disabled_commands().await;
        self.seed_users().await;
        had_other_commands || self.tenant.users.awaits_seeding()
    }

    /// Gives a shard the seed, the databases and the level of the primary one. It gets the metadata with its first
    /// buckets.
    async fn found_further_shard(&self) {
        if let Some(step) = self.router.primary().engine().known(View::founding) {
            // If it fails, the next round tries again.
            let _ = self.shard.commit(Unit::of_member(step.encode())).await;
        }
    }

    /// Stores the users of this member's configuration, if the tenant has never had any.
    async fn seed_users(&self) {
        let users = &self.tenant.users;
        let Some(initial) = users.initial_users.get().filter(|_| users.awaits_seeding()) else { return };

        // The change follows version 0, so it fails if another change has come first.
        let change = NewUsers::replacing(Some(0), initial);
        if let Err(error) = self.router.change_users(&Admission::MEMBER, change).await {
            tracing::warn!(%error, "cannot store the users of the configuration yet, retrying");
        }
    }

    /// Makes scripts obey this member's `rename-command`. Every member runs them, so they cannot read a member's own
    /// list. Returns whether the group had another one.
    async fn share_disabled_commands(&self) -> bool {
        if self.shard.engine().level() < level::DISABLED_COMMANDS {
            return false;
        }

        let wanted = self.tenant.settings.disabled_commands();
        let changes = self.shard.engine().known(|view| view.settings().changes_to_disable(&wanted));

        // The next round repeats what fails, and the member's status warns meanwhile.
        let write = |(name, value): &(String, i64)| self.router.change_metadata(encode_setting_unit(name, *value));
        join_all(changes.iter().map(write).collect::<Vec<_>>()).await;
        !changes.is_empty()
    }

    /// Gives the primary shard its secret hash seed, its databases, and the settings of this member. Repeating it
    /// changes nothing that has been done. Unless the shard `is_new`, it may have been restored from a backup.
    async fn create_keyspace(&self, is_new: bool) -> Result<(), ExecError> {
        let Tenant { env, settings, .. } = &*self.tenant;

        // A seed of zero means that the keyspace is not initialized.
        let seed = [env.random() | 1, env.random()];
        self.shard.commit(Unit::of_member(encode_create_unit(settings.databases(), seed))).await?;

        // A single-member group starts with the newest level, which some settings need.
        self.raise_level_once().await?;
        if is_new {
            self.store_default_version().await?;
        }
        self.store_configured_settings().await
    }

    /// Stores the default of `reported-version` in a new cluster. An existing one keeps its version through upgrades,
    /// because libraries choose their commands by it.
    async fn store_default_version(&self) -> Result<(), ExecError> {
        if self.tenant.controls_member() && self.shard.engine().level() >= level::STORED_VERSION {
            let version = self.tenant.settings.default_reported_version();
            self.router.change_metadata(encode_setting_unit(DEFAULT_REPORTED_VERSION, version)).await?;
        }
        Ok(())
    }

    /// Stores the replicated settings for which this member's configuration differs from the default.
    async fn store_configured_settings(&self) -> Result<(), ExecError> {
        let Tenant { settings, configured, .. } = &*self.tenant;
        let engine = self.shard.engine();
        let level = engine.level();

        for (name, text) in configured.iter().filter(|(name, _)| GroupSettings::level_of(name) <= level) {
            let default = GroupSettings::default().by_name(name);
            let Some(value) = settings.replicated_number(name, text) else { continue };

            // Another member may have stored a client's value already. A damaged replica would not show it.
            let is_untouched =
                engine.with(|view| view.get_setting(name)) == default && !engine.integrity().is_damaged();
            if is_untouched && Some(value) != default {
                self.router.change_metadata(encode_setting_unit(name, value)).await?;
            }
        }
        Ok(())
    }

    /// Raises the shard's level as far as all members support. The meta group asks them. The other groups take its
    /// level, so they need not wait for a member that is down.
    async fn raise_level_once(&self) -> Result<(), ExecError> {
        if !self.shard.group().is_dependent() {
            return self.shard.raise_level().await;
        }

        let level = self.tenant.meta.get().map_or(0, |meta| meta.engine().level());
        if level > self.shard.engine().level() && self.shard.engine().with(View::is_created) {
            self.shard.commit(Unit::of_member(encode_level_unit(level))).await?;
        }
        Ok(())
    }

    /// Raises the level while this member leads. Returns when the group has reached the level that this member
    /// supports.
    pub(super) async fn raise_level(self: Arc<Self>) {
        let group = self.shard.group();
        let engine = self.shard.engine();

        // A member that creates the group raises the level itself, while it has the turn.
        group.leadership().until(|| group.is_leader()).await;
        drop(self.turn().await);

        while engine.level() < engine.known_level() {
            if group.is_leader()
                && let Err(error) = self.raise_level_once().await
            {
                tracing::info!(%error, "cannot raise the feature level yet, retrying");
            }
            sleep(LEVEL_EVERY).await;
        }
    }
}
