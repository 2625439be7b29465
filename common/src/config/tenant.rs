//! The settings of a tenant on one member: some are its own, and the others follow those of the member.

use super::settings::Settings;
use super::spec::{INERT, REPLICATED, Value};
use super::table::Id;
use super::typed::Appendfsync;

/// Settings of a member that each tenant has for itself. They start with the member's values.
const OWN: [Id; 19] = [
    Id::AclPubsubDefault,
    Id::AcllogMaxLen,
    Id::CommandlogRequestLargerThan,
    Id::CommandlogReplyLargerThan,
    Id::CommandlogLargeRequestMaxLen,
    Id::CommandlogLargeReplyMaxLen,
    Id::LatencyMonitorThreshold,
    Id::LatencyTracking,
    Id::LatencyTrackingInfoPercentiles,
    Id::NotifyKeyspaceEvents,
    Id::SlowlogLogSlowerThan,
    Id::SlowlogMaxLen,
    Id::Timeout,
    // Tools set these, so a tenant may too. Only the member's values have an effect.
    Id::Activedefrag,
    Id::ActiveDefragIgnoreBytes,
    Id::ActiveDefragThresholdLower,
    Id::ActiveDefragThresholdUpper,
    Id::ActiveDefragCycleMin,
    Id::ActiveDefragCycleMax,
];
/// Settings whose values for a tenant are never the member's.
const ASSIGNED: [Id; 9] = [
    Id::AdvertiseClient,
    Id::Aclfile,
    Id::BackupDir,
    Id::Dir,
    Id::Maxmemory,
    Id::Port,
    Id::Requirepass,
    Id::SentinelMasterName,
    Id::User,
];
/// Settings that a tenant may only read, because client libraries do.
const READABLE: [Id; 7] =
    [Id::Appendfsync, Id::Appendonly, Id::ClusterEnabled, Id::Databases, Id::Maxclients, Id::Maxmemory, Id::Port];
/// Group settings that protect the member, with their names. A tenant starts with the member's values, and cannot
/// exceed them.
pub const CAPPED_SETTINGS: [(Id, &str); 3] = [
    (Id::IdempotencyMemoryLimit, "idempotency-memory-limit"),
    (Id::ScriptWorkLimit, "script-work-limit"),
    (Id::WriteMemoryLimit, "write-memory-limit"),
];

fn is_among(ids: &[Id], index: usize) -> bool {
    ids.iter().any(|id| *id as usize == index)
}

impl Settings {
    /// The initial settings of a tenant of this member. The caller [assigns](Settings::assign) its directory, quota and
    /// port.
    #[must_use]
    pub fn for_tenant(&self) -> Self {
        let tenant = Self::default();
        for id in OWN.into_iter().chain(CAPPED_SETTINGS.map(|(id, _)| id)) {
            tenant.store(id as usize, self.value_at(id as usize));
        }
        tenant.inherit(self);
        tenant
    }

    /// Copies the member's values of all settings that are not a tenant's own.
    pub fn inherit(&self, member: &Self) {
        let is_inherited = |index: &usize| {
            !self.is_tenants_own(*index) && !is_among(&ASSIGNED, *index) && *index != Id::Appendfsync as usize
        };
        for index in (0..self.count()).filter(is_inherited) {
            let value = member.value_at(index);
            if value != self.value_at(index) {
                self.store_and_notify(index, value);
            }
        }
        self.update_appendfsync(member, |_| {});
    }

    /// Gives a tenant an `appendfsync` of its own. With `None`, it follows the member's.
    #[doc(hidden)]
    pub fn set_own_appendfsync(&self, own: Option<Appendfsync>, member: &Self) {
        self.update_appendfsync(member, |stored| *stored = own.map(Appendfsync::word));
    }

    /// The `appendfsync` of a tenant that does not follow the member's.
    #[doc(hidden)]
    pub fn own_appendfsync(&self) -> Option<Appendfsync> {
        let own = self.inner.own_appendfsync.read();
        own.map(|_| self.appendfsync())
    }

    /// Stores the value that holds for the tenant after `change`. The lock orders changes of the tenant and the member.
    fn update_appendfsync(&self, member: &Self, change: impl FnOnce(&mut Option<&'static str>)) {
        let index = Id::Appendfsync as usize;
        let mut own = self.inner.own_appendfsync.write();
        change(&mut own);

        let own_value = own.and_then(|word| self.spec_at(index).read(word, word).ok());
        let value = own_value.unwrap_or_else(|| member.value_at(index));
        if value != self.value_at(index) {
            self.store(index, value);
            drop(own);
            self.notify(index);
        }
    }

    /// Sets a value that CONFIG SET could not. Ignores an invalid one.
    pub fn assign(&self, id: Id, text: &str) {
        if let Ok(value) = self.spec_at(id as usize).read(text, text) {
            self.store_and_notify(id as usize, value);
        }
    }

    fn store_and_notify(&self, index: usize, value: Value) {
        self.store(index, value);
        self.notify(index);
    }

    fn notify(&self, index: usize) {
        self.hooks_of(index).iter().for_each(|hook| drop(hook(self)));
    }

    fn is_tenants_own(&self, index: usize) -> bool {
        self.spec_at(index).has(REPLICATED | INERT) || is_among(&OWN, index) || index == Id::Requirepass as usize
    }

    /// Whether the users of a tenant may read a setting.
    pub fn tenant_may_read(&self, name: &str) -> bool {
        self.index(name).is_some_and(|index| self.is_tenants_own(index) || is_among(&READABLE, index))
    }

    /// Why the users of a tenant of this member may not set a value, if that is so. Accepts unknown names and invalid
    /// values, which [`Settings::plan`] reports.
    pub fn refusal_for_tenant(&self, name: &str, value: &str) -> Option<String> {
        let index = self.index(name)?;
        if !self.is_tenants_own(index) || index == Id::FlashRam as usize {
            return Some("only the operator of the cluster can change this setting".to_owned());
        }
        let limit = self.value_at(index).number;
        (is_among(&CAPPED_SETTINGS.map(|(id, _)| id), index) && self.replicated_number(name, value)? > limit)
            .then(|| format!("the cluster allows at most {limit}"))
    }
}
