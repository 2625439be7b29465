//! Maps keys to the shard that owns them.
//!
//! The routes come from the catalog. A stale one costs a retry, because a shard refuses what it does not own ([`ExecError::MOVED`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::RwLock;
use quorate_keyspace::base::buckets::BUCKET_SLOTS;
use quorate_keyspace::{ALL_BUCKETS, Buckets, Level, View, bucket_of};
use quorate_raft::{GroupId, spawn};
use tokio::time::{Instant, sleep};

#[cfg(doc)]
use super::ExecError;
use super::{ClientCommand, Executor};
use crate::sharding::{MAX_SHARDS, Sharding};

/// The registry of a tenant's groups on this member. Sessions, Pub/Sub, backups and the admin service all look them up here.
pub struct Router {
    home: Arc<Executor>,
}

impl Router {
    /// The router of a tenant with this first group.
    pub fn new(home: Arc<Executor>) -> Self {
        Self { home }
    }

    /// The group that runs a command, while the tenant has one shard.
    #[deprecated = "use `routes`, which knows all shards"]
    pub fn of_call<'a>(&self, _call: &impl ClientCommand<'a>) -> &Arc<Executor> {
        &self.home
    }

    /// The group that holds a key, while the tenant has one shard.
    #[deprecated = "use `routes`, which knows all shards"]
    pub fn of_key(&self, _key: &[u8]) -> &Arc<Executor> {
        &self.home
    }

    /// All groups, while the tenant has one shard.
    #[deprecated = "use `groups`, which knows all shards"]
    pub fn all(&self) -> impl Iterator<Item = &Arc<Executor>> {
        std::iter::once(&self.home)
    }

    /// The tenant's first group. It has the definitions, and represents the member in INFO, ROLE and HELLO.
    pub fn main(&self) -> &Arc<Executor> {
        &self.home
    }

    /// The routes, unless the first group owns all buckets.
    #[inline]
    pub fn routes(&self) -> Option<Arc<Routes>> {
        self.home.routes()
    }

    /// The group that owns a slot.
    pub fn of_slot(&self, slot: u16) -> Arc<Executor> {
        self.routes().map_or_else(|| self.home.clone(), |routes| routes.of_slot(slot).clone())
    }

    /// All groups, including those that have no bucket.
    pub fn groups(&self) -> Vec<Arc<Executor>> {
        self.home
            .shards
            .get()
            .map_or_else(|| vec![self.home.clone()], |routes| routes.groups.values().cloned().collect())
    }

    /// Follows the catalog. `shards` are all other groups of the tenant, and no group from `next_group` on exists yet. Returns false, and
    /// keeps the routes, if one that they need is missing.
    pub fn follow(&self, sharding: &Sharding, shards: Vec<Arc<Executor>>, next_group: GroupId) -> bool {
        let (home, has_shards) = (self.home.group.id(), !shards.is_empty());
        let groups: BTreeMap<_, _> =
            shards.into_iter().chain([self.home.clone()]).map(|group| (group.group.id(), group)).collect();
        let owners = std::array::from_fn(|bucket| sharding.owners.get(bucket).copied().unwrap_or(home));
        let moving = sharding.moving.as_ref().map(|open| (sharding.moves, open.from, open.to, open.set()));
        let is_complete = owners.iter().chain(moving.iter().map(|(_, _, to, _)| to)).all(|id| groups.contains_key(id));
        if is_complete {
            moving.iter().for_each(|(_, from, to, _)| prepare_target(groups.get(from), &groups[to]));
            self.home.shards.set(has_shards.then(|| Arc::new(Routes { home, groups, owners, moving })), next_group);
        }
        is_complete
    }

    /// The feature level that all groups have reached.
    pub fn level(&self) -> Level {
        self.home.engine().level()
    }
}

/// Opens an epoch in the target of a move if this member writes to its source. Otherwise its clients would wait for that, too.
fn prepare_target(source: Option<&Arc<Executor>>, target: &Arc<Executor>) {
    let has_epoch = |shard: &Arc<Executor>| shard.engine.calls().epoch().is_some();
    if !has_epoch(target) && source.is_some_and(|source| has_epoch(source) || source.group.is_leader()) {
        let target = target.clone();
        // If it fails, the first write tries again.
        spawn(async move { _ = target.open_epoch(None).await });
    }
}

/// The present routes of a tenant, which all its groups share.
#[derive(Default)]
pub(crate) struct Shards {
    is_set: AtomicBool,
    /// With the id of the first group that did not exist when they were set.
    routes: RwLock<(Option<Arc<Routes>>, GroupId)>,
}

impl Shards {
    #[inline]
    pub(crate) fn get(&self) -> Option<Arc<Routes>> {
        self.is_set.load(Relaxed).then(|| self.routes.read().0.clone())?
    }

    /// Whether a group of the tenant was deleted. Otherwise this member may only not know it yet.
    pub(crate) fn is_deleted(&self, id: GroupId) -> bool {
        let (routes, next_group) = &*self.routes.read();
        id < *next_group && routes.as_ref().is_none_or(|routes| routes.group(id).is_none())
    }

    /// The routes hold the groups, so set `None` when the tenant closes.
    pub(crate) fn set(&self, routes: Option<Arc<Routes>>, next_group: GroupId) {
        let mut held = self.routes.write();
        self.is_set.store(routes.is_some(), Relaxed);
        *held = (routes, next_group);
    }
}

/// The groups of a tenant with several, and what they own.
pub struct Routes {
    home: GroupId,
    groups: BTreeMap<GroupId, Arc<Executor>>,
    owners: [GroupId; MAX_SHARDS],
    /// The number, the source, the target and the buckets of the open move.
    moving: Option<(u64, GroupId, GroupId, Buckets)>,
}

impl Routes {
    /// The tenant's first group.
    pub fn home(&self) -> &Arc<Executor> {
        &self.groups[&self.home]
    }

    /// A group of the tenant.
    pub fn group(&self, id: GroupId) -> Option<&Arc<Executor>> {
        self.groups.get(&id)
    }

    /// The id of the group that owns a slot. The target of a move does so as soon as the source has released it.
    pub fn owner(&self, slot: u16) -> GroupId {
        match self.moving {
            Some((number, from, to, buckets))
                if buckets & bucket_of(slot) != 0 && self.groups[&from].moves() >= number =>
            {
                to
            }
            _ => self.owners[usize::from(slot / BUCKET_SLOTS) % MAX_SHARDS],
        }
    }

    /// The group that owns a slot.
    pub fn of_slot(&self, slot: u16) -> &Arc<Executor> {
        &self.groups[&self.owner(slot)]
    }

    /// Whether each shard has a known leader.
    pub fn have_leaders(&self) -> bool {
        self.shards().iter().all(|(shard, _)| shard.group().leader().is_some())
    }

    /// The groups that own buckets, in the order of their ids.
    pub fn shards(&self) -> Vec<(&Arc<Executor>, Buckets)> {
        let mut owned: BTreeMap<GroupId, Buckets> = BTreeMap::new();
        for slot in (0..MAX_SHARDS as u16).map(|bucket| bucket * BUCKET_SLOTS) {
            *owned.entry(self.owner(slot)).or_default() |= bucket_of(slot);
        }
        owned.into_iter().map(|(id, buckets)| (&self.groups[&id], buckets)).collect()
    }

    /// The same groups, and the home before them: all that have the definitions.
    pub fn defined(&self) -> Vec<&Arc<Executor>> {
        let others = self.shards().into_iter().map(|(shard, _)| shard).filter(|shard| shard.group.id() != self.home);
        [self.home()].into_iter().chain(others).collect()
    }

    fn is_split(&self) -> bool {
        // With several shards and no move, the home has no bucket.
        self.owner(0) != self.home || self.shards()[0].1 != ALL_BUCKETS
    }
}

impl Executor {
    /// See [`Router::routes`].
    #[inline]
    pub fn routes(&self) -> Option<Arc<Routes>> {
        self.shards.get().filter(|routes| routes.is_split())
    }

    /// The group's state as far as this member knows it, for statistics. That of the home has the totals of all shards.
    pub fn totals(&self) -> View {
        let mut totals = self.engine.known(View::clone);
        for shard in self
            .routes()
            .iter()
            .filter(|_| self.engine.is_home())
            .flat_map(|routes| routes.defined().into_iter().skip(1))
        {
            shard.engine.known(|view| totals.add_totals(view));
        }
        totals
    }

    /// The number of the last move in which this group is known to have released or adopted buckets.
    pub fn moves(&self) -> u64 {
        self.heard_moves.load(Relaxed).max(self.engine.moves())
    }
}

/// The pauses between the attempts of a request whose keys are moving. A move takes about two writes.
#[derive(Default)]
pub struct Retries {
    began: Option<Instant>,
    has_retried: bool,
}

impl Retries {
    /// Whether an attempt has been refused.
    pub fn have_begun(&self) -> bool {
        self.began.is_some()
    }

    /// Ends a request. Returns the time since its first refusal, if it has had one.
    #[inline]
    pub fn end(&mut self) -> Option<Duration> {
        self.began.take().map(|began| began.elapsed())
    }

    /// Waits before the next attempt. Returns false if the attempts have taken longer than `limit`.
    pub async fn pause(&mut self, limit: Duration) -> bool {
        let Some(began) = self.began else {
            // The refusal has corrected the route.
            *self = Self { began: Some(Instant::now()), has_retried: false };
            return true;
        };
        // The attempt has only just overtaken the adoption, most likely.
        if !std::mem::replace(&mut self.has_retried, true) {
            return true;
        }
        sleep((began.elapsed() / 8).clamp(Duration::from_micros(500), Duration::from_millis(50))).await;
        began.elapsed() < limit
    }
}
