//! Figures about the tenants that are open on this member. They come from local state only, so no idle shard wakes up.

use std::sync::Arc;
use std::time::Duration;

use quorate_keyspace::View;
use quorate_raft::GroupId;
use quorate_shard::member::Member;
use quorate_shard::tenant::{Router, Tenant};

/// A tenant whose primary shard is open. Dereferences to the tenant.
pub(crate) struct OpenTenant(Arc<Tenant>, Router);

/// How a link keeps up with its source. A tenant that follows no source has the default.
#[derive(Default)]
pub(crate) struct LinkHealth {
    pub(crate) is_stopped: bool,
    /// The time since it has applied something.
    pub(crate) age: Duration,
}

impl LinkHealth {
    pub(crate) fn of(view: &View, now_ms: u64) -> Self {
        let Some(link) = view.link().filter(|link| link.follows) else { return Self::default() };
        Self { is_stopped: !link.error.is_empty(), age: Duration::from_millis(now_ms.saturating_sub(link.changed_ms)) }
    }
}

/// All of them, `default` first.
pub(crate) fn open_tenants(member: &Member) -> Vec<OpenTenant> {
    member.tenants.all().into_iter().filter_map(OpenTenant::of).collect()
}

impl std::ops::Deref for OpenTenant {
    type Target = Tenant;

    fn deref(&self) -> &Tenant {
        &self.0
    }
}

impl OpenTenant {
    pub(crate) fn of(tenant: Arc<Tenant>) -> Option<Self> {
        let router = tenant.router()?.clone();
        Some(Self(tenant, router))
    }

    pub(crate) fn shared(&self) -> &Arc<Tenant> {
        &self.0
    }

    /// The id of its primary group. Unlike its name, no later tenant gets it.
    pub(crate) fn id(&self) -> GroupId {
        self.1.primary().group().id()
    }

    /// The estimated size of its data, wherever its shards are.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.1.totals().data_bytes()
    }

    pub(crate) fn link_health(&self) -> LinkHealth {
        LinkHealth::of(&self.1.totals(), self.1.primary().engine().now_ms())
    }

    /// Whether it makes room by eviction when it reaches its limit.
    pub(crate) fn can_evict(&self) -> bool {
        self.1.totals().has_evictable_keys()
    }
}
