//! Gives a new shard its hash seed, its feature level and the tenant's metadata, and keeps the level up to date.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_keyspace::settings::Settings as GroupSettings;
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

    pub(super) async fn turn(&self) -> MutexGuard<'_, ()> {
        self.turn.lock().await
    }

    /// Takes the missing steps while this member leads: the member that has created the group may have failed before
    /// them.
    pub(super) async fn keep_initialized(self: Arc<Self>) {
        let (group, mut rounds) = (self.shard.group(), Rounds::new(&self.shard, CHECK_EVERY));
        loop {
            group.leadership().until(|| group.is_leader()).await;
            let had_work = self.initialize(false, self.turn().await).await;
            rounds.next(had_work).await;
        }
    }

    /// Returns whether a step was missing. `is_founder`: this member begins the group and has served no client yet, so
    /// an earlier start may have ended between two of the entries.
    pub(super) async fn initialize(&self, is_founder: bool, _turn: MutexGuard<'_, ()>) -> bool {
        let (users, is_new) = (&self.tenant.users, !self.shard.engine().with(View::is_created));
        // A replica that has dropped its damaged state only looks new.
        if self.shard.engine().integrity().is_damaged() {
            return true;
        }
        if !Arc::ptr_eq(&self.shard, self.router.primary()) {
            // It gets the metadata with its first buckets.
            if is_new && let Some(first) = self.router.primary().engine().known(View::founding) {
                // If it fails, the next round tries again.
                let _ = self.shard.commit(Unit::of_member(first.encode())).await;
            }
            return is_new;
        }
        if is_founder || is_new {
            let mut backoff = RETRY_PAUSES;
            while let Err(error) = self.create_keyspace().await {
                tracing::warn!(%error, "cannot initialize the keyspace yet, retrying");
                backoff.pause().await;
            }
        }
        let had_changes = self.share_disabled_commands().await;
        if let Some(initial) = users.initial_users.get().filter(|_| users.awaits_seeding())
            && let Err(error) =
                self.router.change_users(&Admission::MEMBER, NewUsers::replacing(Some(0), initial)).await
        {
            tracing::warn!(%error, "cannot store the users of the configuration yet, retrying");
        }
        had_changes || users.awaits_seeding()
    }

    /// Makes scripts obey this member's `rename-command`. Every member runs them, so they cannot read a member's own
    /// list. Returns whether the group had another one.
    async fn share_disabled_commands(&self) -> bool {
        if self.shard.engine().level() < level::DISABLED_COMMANDS {
            return false;
        }
        let wanted = self.tenant.settings.disabled_commands();
        let changes = self.shard.engine().known(|view| view.settings().changes_to_disable(&wanted));
        let write = |(name, value): &(String, i64)| self.router.change_metadata(encode_setting_unit(name, *value));
        // The next round repeats what fails, and the member's status warns meanwhile.
        join_all(changes.iter().map(write).collect::<Vec<_>>()).await;
        !changes.is_empty()
    }

    /// Gives the primary shard its secret hash seed, its databases, and the settings of this member. Repeating it
    /// changes nothing that has been done.
    async fn create_keyspace(&self) -> Result<(), ExecError> {
        let (Tenant { env, settings, configured, .. }, engine) = (&*self.tenant, self.shard.engine());
        // Zero means that the keyspace is not initialized.
        let seed = [env.random() | 1, env.random()];
        self.shard.commit(Unit::of_member(encode_create_unit(settings.databases(), seed))).await?;
        // A single-member group starts with the newest level.
        self.next_level().await?;
        let level = engine.level();
        for (name, text) in configured.iter().filter(|(name, _)| GroupSettings::level_of(name) <= level) {
            let (default, value) = (GroupSettings::default().by_name(name), settings.replicated_number(name, text));
            // Another member may have stored a client's value already.
            let is_untouched =
                engine.with(|view| view.get_setting(name)) == default && !engine.integrity().is_damaged();
            if let Some(value) = value.filter(|_| is_untouched && value != default) {
                self.router.change_metadata(encode_setting_unit(name, value)).await?;
            }
        }
        Ok(())
    }

    /// The meta group asks all members. The others take its level, which all members support, even if some do not run
    /// now.
    async fn next_level(&self) -> Result<(), ExecError> {
        if !self.shard.group().is_dependent() {
            return self.shard.raise_level().await;
        }
        let level = self.tenant.meta.get().map_or(0, |meta| meta.engine().level());
        if level > self.shard.engine().level() && self.shard.engine().with(View::is_created) {
            self.shard.commit(Unit::of_member(encode_level_unit(level))).await?;
        }
        Ok(())
    }

    /// Returns when the group has reached the level that this member supports.
    pub(super) async fn raise_level(self: Arc<Self>) {
        let (group, engine) = (self.shard.group(), self.shard.engine());
        // A member that creates the group raises the level itself.
        group.leadership().until(|| group.is_leader()).await;
        drop(self.turn().await);
        while engine.level() < engine.known_level() {
            if group.is_leader()
                && let Err(error) = self.next_level().await
            {
                tracing::info!(%error, "cannot raise the feature level yet, retrying");
            }
            sleep(LEVEL_EVERY).await;
        }
    }
}
