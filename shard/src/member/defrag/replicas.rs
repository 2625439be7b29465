//! The replicas of all tenants, divided by whether their data can move now.
//!
//! A page is free only once all its blocks have moved. A view keeps some blocks in nearly every page of its replica, so
//! moving the others would only take more memory. Such a replica waits until its views have ended, which they do soon
//! under pressure.

use std::sync::{Arc, Weak};

use crate::member::Member;
use crate::shard::engine::Engine;

/// The engines of all shards of all tenants.
pub(super) fn engines(member: &Member) -> Vec<Arc<Engine>> {
    let tenants = member.tenants.all();
    tenants.iter().flat_map(|tenant| tenant.shards()).map(|shard| shard.executor().engine().clone()).collect()
}

/// Some replicas, and the size of their data.
#[derive(Default)]
pub(super) struct ReplicaSet {
    /// Weak, so that a slow pass does not keep the data of a deleted tenant.
    pub(super) engines: Vec<Weak<Engine>>,
    pub(super) data_bytes: u64,
}

#[derive(Default)]
pub(super) struct Replicas {
    pub(super) movable: ReplicaSet,
    pub(super) shared: ReplicaSet,
}

impl Replicas {
    pub(super) fn of(member: &Member) -> Self {
        let mut replicas = Self::default();
        for engine in &engines(member) {
            let set = if engine.has_views() { &mut replicas.shared } else { &mut replicas.movable };
            set.engines.push(Arc::downgrade(engine));
            set.data_bytes += engine.memory().own_data();
        }
        replicas
    }
}
