//! The facts that the admin service shows about a tenant, and about one of its shards.

use std::sync::Arc;
use std::time::Instant;

use quorate_common::metrics::text::Page;
use quorate_keyspace::{Level, View};
use quorate_raft::{ChangeError, GroupStatus, Member};
use quorate_shard::shard::Shard;
use quorate_shard::shard::executor::Executor;
use quorate_shard::shard::roster::Listed;
use quorate_shard::tenant::{Router, Tenant};

use crate::backend::Local;
use crate::metrics;

impl Local for Tenant {
    fn group(&self) -> String {
        self.facts().group.clone()
    }
    fn addresses(&self) -> Member {
        Tenant::addresses(self)
    }
    fn secret(&self) -> Arc<str> {
        self.settings.secret()
    }
    fn now_ms(&self) -> u64 {
        self.env.wall_ms()
    }
    fn started(&self) -> Instant {
        self.facts().started
    }
    fn keys(&self) -> u64 {
        self.main().and(self.router()).map_or(0, |router| router.totals().keys())
    }
    fn level(&self) -> Level {
        self.main().map_or(0, |primary| primary.engine().level())
    }
    fn disk_failure(&self) -> Option<String> {
        (self.main()?.node().wal_stats().sync_failures > 0).then(|| "a sync of the log failed".to_owned())
    }
    fn memory_warning(&self) -> Option<String> {
        self.metrics.memory_warning()
    }
    fn unapplied_settings(&self) -> Vec<String> {
        self.warnings()
    }
    fn eviction_policy(&self) -> Option<String> {
        self.main()?.engine().known(|view| view.settings().policy()).and_then(|_| self.settings.get("maxmemory-policy"))
    }
    fn metrics(&self, page: &mut Page) {
        metrics::of_tenant(page, self);
    }
    fn profiles(&self, status: &GroupStatus) -> Vec<Listed> {
        self.members(status)
    }
    fn process(&self) -> Option<&Tenant> {
        Some(self)
    }
    fn applies_configuration(&self) -> bool {
        self.configuration.get().is_some_and(|configuration| configuration.has_changes()) && self.ready().is_none()
    }
    fn main(&self) -> Option<&Executor> {
        // Every member has a replica of the meta group.
        let is_open =
            |primary: &&Executor| primary.group().is_dependent() || primary.group().replica_number().is_some();
        self.router().map(|router| &**router.primary()).filter(is_open)
    }
}

/// A shard that is not primary, with its tenant.
pub(crate) struct ShardFacts(pub(crate) Arc<Tenant>, pub(crate) Arc<Shard>);

impl Local for ShardFacts {
    fn group(&self) -> String {
        self.0.group()
    }
    fn addresses(&self) -> Member {
        self.0.addresses()
    }
    fn secret(&self) -> Arc<str> {
        self.0.secret()
    }
    fn now_ms(&self) -> u64 {
        self.0.now_ms()
    }
    fn started(&self) -> Instant {
        self.0.started()
    }
    fn keys(&self) -> u64 {
        self.1.executor().engine().known(View::keys)
    }
    fn level(&self) -> Level {
        self.1.executor().engine().level()
    }
    fn disk_failure(&self) -> Option<String> {
        self.0.disk_failure()
    }
    fn memory_warning(&self) -> Option<String> {
        self.1.metrics.memory_warning()
    }
    fn unapplied_settings(&self) -> Vec<String> {
        self.0.warnings()
    }
    fn eviction_policy(&self) -> Option<String> {
        self.0.eviction_policy()
    }
    fn metrics(&self, page: &mut Page) {
        metrics::of_shard(page, &self.0, &self.1);
    }
    fn profiles(&self, status: &GroupStatus) -> Vec<Listed> {
        self.1.roster.list(self.1.executor(), status)
    }
    fn main(&self) -> Option<&Executor> {
        Some(self.1.executor())
    }
    fn all_shards(&self) -> Result<Option<&Router>, ChangeError> {
        Err(ChangeError::Refused("this concerns all shards of a tenant: name the tenant".into()))
    }
}
