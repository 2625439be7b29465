//! Lowers the settings of tenants that exceed their caps, which are the values of `default`.
//!
//! The leader of a tenant's primary shard proposes the lower value. A tenant that is not enforced follows only a cap
//! that was lowered while this member was running, so that an upgrade alone changes nothing.

use std::sync::Arc;

use quorate_common::config::{CAPPED_SETTINGS, Id, Settings};
use quorate_keyspace::encode_setting_unit;
use quorate_keyspace::settings::Settings as GroupSettings;
use quorate_raft::Backoff;

use super::Member;
use crate::shard::executor::Executor;
use crate::tenant::Tenant;

type Caps = [i64; CAPPED_SETTINGS.len()];

impl Member {
    /// Makes [`Member::enforce_caps`] check again whenever one of these settings changes.
    pub(super) fn watch_caps(&self, settings: &Settings) {
        let changed = self.caps_changed.clone();
        settings.follow(&CAPPED_SETTINGS.map(|(id, _)| id), move |_| changed.notify_one());
    }

    /// Runs until the task is aborted.
    pub async fn enforce_caps(self: Arc<Self>) {
        self.watch_caps(&self.settings);
        let mut highest = None;
        loop {
            self.caps_changed.notified().await;

            let mut backoff = Backoff::patient();
            while !self.lower_to_caps(&mut highest).await {
                backoff.pause().await;
            }
        }
    }

    /// Returns whether nothing was left to do. `highest` has the highest value of each cap that this member has seen.
    async fn lower_to_caps(&self, highest: &mut Option<Caps>) -> bool {
        let mut tenants = self.tenants.all();
        tenants.retain(|tenant| !tenant.controls_member());
        if tenants.is_empty() {
            return true;
        }
        // After a start, the log replays old values.
        if highest.is_none() && !self.has_current_caps().await {
            return false;
        }
        let (highest, mut is_done) = (highest.get_or_insert([0; CAPPED_SETTINGS.len()]), true);
        for ((id, name), highest) in CAPPED_SETTINGS.into_iter().zip(highest) {
            let cap = self.settings.number(id);
            *highest = cap.max(*highest);
            for tenant in &tenants {
                if tenant.settings.number(id) > cap && (tenant.metrics.is_enforced() || cap < *highest) {
                    is_done = false;
                    self.lower(tenant, id, name).await;
                }
            }
        }
        is_done
    }

    async fn lower(&self, tenant: &Tenant, id: Id, name: &str) {
        let may_propose = tenant.router().filter(|router| router.primary().group().is_leader());
        let Some(router) = may_propose.filter(|router| GroupSettings::level_of(name) <= router.level()) else { return };
        // A moment ago, the cap may have been raised, or the tenant may have chosen less.
        if self.has_current_caps().await
            && is_current(router.primary()).await
            && tenant.settings.number(id) > self.settings.number(id)
        {
            // The next round repeats what fails.
            let _ = router.change_metadata(encode_setting_unit(name, self.settings.number(id))).await;
        }
    }

    async fn has_current_caps(&self) -> bool {
        let Some(meta) = self.meta() else { return false };
        is_current(meta).await
    }
}

/// Waits until this member has applied the acknowledged changes of a shard. Returns false if that fails.
async fn is_current(shard: &Executor) -> bool {
    let Ok(revision) = shard.catch_up().await else { return false };
    shard.engine().applied() >= revision
}
