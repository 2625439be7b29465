//! Maps keys to the shard that owns them.
//!
//! The routes come from the catalog. A stale one costs a retry, because a shard refuses what it does not own
//! ([`ExecError::MOVED`]).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::RwLock;
use quorate_keyspace::base::buckets::BUCKET_SLOTS;
use quorate_keyspace::{ALL_BUCKETS, Buckets, Colocation, Level, View, bucket_of, level};
use quorate_raft::{GroupId, spawn};
use tokio::time::{Instant, sleep};

use super::large_slots::LargeSlots;
use crate::catalog::{MAX_SHARDS, Sharding};
use crate::shard::engine::LevelError;
use crate::shard::executor::{ExecError, Executor};

/// Finds the shards of a tenant. Sessions, Pub/Sub, links, backups and the admin service all use it. A clone is the
/// same router.
#[derive(Clone)]
pub struct Router(Arc<Table>);

struct Table {
    primary: Arc<Executor>,
    /// Whether there are routes, readable without the lock.
    has_routes: AtomicBool,
    /// With the id of the first group that did not exist when they were set.
    routes: RwLock<(Option<Arc<Routes>>, GroupId)>,
    /// The number of the last move that had begun by then; 0 if a shard is not open. Changes under the same lock.
    moves: AtomicU64,
    link_window: AtomicUsize,
    large_slots: Arc<LargeSlots>,
}

/// A router that its shards can hold without a cycle.
#[derive(Clone)]
pub(super) struct WeakRouter(Weak<Table>);

impl WeakRouter {
    pub(super) fn upgrade(&self) -> Option<Router> {
        self.0.upgrade().map(Router)
    }
}

impl Router {
    /// The router of a tenant that has only this shard so far.
    pub(crate) fn of(primary: Arc<Executor>) -> Self {
        Self(Arc::new(Table {
            primary,
            has_routes: AtomicBool::new(false),
            routes: RwLock::default(),
            moves: 0.into(),
            link_window: AtomicUsize::new(0),
            large_slots: Arc::default(),
        }))
    }

    /// The size at which a link that follows ends its next batch. It adapts to the speed of the shards.
    pub(super) fn link_window(&self) -> &AtomicUsize {
        &self.0.link_window
    }

    pub(super) fn downgrade(&self) -> WeakRouter {
        WeakRouter(Arc::downgrade(&self.0))
    }

    /// For `compat.rs`: lets [`Router::attached_to`] find this router from one of its shards, without keeping it alive.
    pub(crate) fn attach_to(&self, shard: &Executor) {
        shard.attachments.insert(&self.0);
    }

    pub(crate) fn attached_to(shard: &Executor) -> Option<Self> {
        shard.attachments.get().map(Self)
    }

    /// The tenant's primary shard. It has the metadata, and represents the member in INFO, ROLE and HELLO.
    #[inline]
    pub fn primary(&self) -> &Arc<Executor> {
        &self.0.primary
    }

    /// Repeats an attempt while it fails with [`ExecError::MOVED`], until `write-timeout`.
    pub(crate) async fn through_moves<T, F: Future<Output = Result<T, ExecError>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, ExecError> {
        let mut retries = Retries::default();
        loop {
            let done = attempt().await;
            if done.as_ref().err() != Some(&ExecError::MOVED) || !retries.pause(self.primary().write_timeout()).await {
                return done;
            }
        }
    }

    /// The routes, unless the primary shard owns all buckets.
    #[inline]
    pub fn routes(&self) -> Option<Arc<Routes>> {
        self.any_routes().filter(|routes| routes.is_split())
    }

    /// The routes, unless the primary shard is the only one.
    #[inline]
    fn any_routes(&self) -> Option<Arc<Routes>> {
        let routes = self.0.has_routes.load(Relaxed).then(|| self.0.routes.read().0.clone())??;
        let is_current = routes.colocation.version() == self.primary().engine().colocation_version();
        if is_current { Some(routes) } else { self.with_new_rules() }
    }

    /// Replaces the colocation rules of the routes. They come from the primary shard's log, and not from the catalog.
    #[cold]
    fn with_new_rules(&self) -> Option<Arc<Routes>> {
        let mut held = self.0.routes.write();
        Arc::make_mut(held.0.as_mut()?).colocation = self.colocation();
        held.0.clone()
    }

    /// The tenant's colocation rules, as far as this member knows them.
    #[inline]
    pub fn colocation(&self) -> Colocation {
        self.primary().engine().colocation()
    }

    /// The shard that owns a slot.
    pub fn of_slot(&self, slot: u16) -> Arc<Executor> {
        self.routes().map_or_else(|| self.primary().clone(), |routes| routes.of_slot(slot).clone())
    }

    /// A shard by its id, even if it has no bucket.
    pub fn group(&self, id: GroupId) -> Option<Arc<Executor>> {
        if id == self.primary().group().id() {
            return Some(self.primary().clone());
        }
        self.any_routes()?.group(id).cloned()
    }

    /// All shards, including those that have no bucket.
    pub fn groups(&self) -> Vec<Arc<Executor>> {
        self.any_routes().map_or_else(|| vec![self.primary().clone()], |all| all.groups.values().cloned().collect())
    }

    /// Returns all shards but the primary one, and the number of moves whose shards they include.
    pub(super) fn others_and_moves(&self) -> (Vec<Arc<Executor>>, u64) {
        let held = self.0.routes.read();
        let all = held.0.iter().flat_map(|routes| routes.groups.values());
        (all.filter(|shard| !shard.engine().is_primary()).cloned().collect(), self.0.moves.load(Relaxed))
    }

    /// The shards that own some of these buckets.
    pub fn owners(&self, buckets: Buckets) -> Vec<Arc<Executor>> {
        let Some(routes) = self.routes() else { return vec![self.primary().clone()] };
        routes.shards().into_iter().filter(|(_, owned)| owned & buckets != 0).map(|(shard, _)| shard.clone()).collect()
    }

    /// Whether a shard of the tenant was deleted. Otherwise this member may only not know it yet.
    pub(super) fn is_deleted(&self, id: GroupId) -> bool {
        let (routes, next_group) = &*self.0.routes.read();
        id < *next_group && routes.as_ref().is_none_or(|routes| routes.group(id).is_none())
    }

    /// Follows the catalog. `shards` are all other groups of the tenant, and no group from `next_group` on exists yet.
    /// Returns false, and keeps the routes, if one that they need is missing.
    pub fn follow(&self, sharding: &Sharding, shards: Vec<Arc<Executor>>, next_group: GroupId) -> bool {
        self.follow_open(sharding, shards, next_group, true)
    }

    /// Like [`Router::follow`], if some groups from `next_group` on may exist, but are not open.
    pub(super) fn follow_open(
        &self,
        sharding: &Sharding,
        shards: Vec<Arc<Executor>>,
        next_group: GroupId,
        has_all: bool,
    ) -> bool {
        let (primary, has_routes) = (self.primary().group().id(), !shards.is_empty());
        let groups: BTreeMap<_, _> =
            shards.into_iter().chain([self.primary().clone()]).map(|group| (group.group().id(), group)).collect();
        let owners: [GroupId; MAX_SHARDS] =
            std::array::from_fn(|bucket| sharding.owners.get(bucket).copied().unwrap_or(primary));
        let moving = sharding.moving.as_ref().map(|open| (sharding.moves, open.from, open.to, open.set()));
        if !owners.iter().chain(moving.iter().map(|(_, _, to, _)| to)).all(|id| groups.contains_key(id)) {
            return false;
        }
        if let Some((_, from, to, _)) = &moving {
            prepare_target(groups.get(from), &groups[to]);
        }
        let buckets_of = |id: &GroupId| {
            let owned = (0..).zip(&owners).filter(|(_, owner)| *owner == id);
            owned.fold(0, |all, (bucket, _): (u16, _)| all | bucket_of(bucket * BUCKET_SLOTS))
        };
        let buckets = groups.keys().map(buckets_of).collect();
        let (mut held, colocation) = (self.0.routes.write(), self.colocation());
        self.0.moves.store(if has_all { sharding.moves } else { 0 }, Relaxed);
        self.0.has_routes.store(has_routes, Relaxed);
        let large_slots = self.0.large_slots.clone();
        *held = (
            has_routes.then(|| Arc::new(Routes { primary, groups, owners, buckets, moving, colocation, large_slots })),
            next_group,
        );
        true
    }

    /// The feature level of the primary shard. The others may reach it a moment later: see [`Routes::level`].
    pub fn level(&self) -> Level {
        self.primary().engine().level()
    }

    /// Checks that the tenant's shards have reached a feature level.
    #[doc(hidden)]
    pub fn require_level(&self, needed: Level) -> Result<(), LevelError> {
        // In this order, a level that arrives meanwhile cannot make the former 0 pass for an old level.
        let error = self.level_error();
        let lowest = self.routes().map_or(self.level(), |routes| routes.level().min(self.level()));
        if lowest >= needed { Ok(()) } else { Err(error) }
    }

    /// The error to report if the level of some shard is too low.
    #[doc(hidden)]
    pub fn level_error(&self) -> LevelError {
        let are_levels_known = self.groups().iter().all(|shard| shard.engine().is_level_known());
        if are_levels_known { LevelError::TooOld } else { LevelError::Loading }
    }

    /// The state of the primary shard with the totals of all shards, as far as this member knows them. For statistics.
    pub fn totals(&self) -> View {
        let mut totals = self.primary().engine().known(View::clone);
        for shard in self.routes().iter().flat_map(|routes| routes.with_metadata().into_iter().skip(1)) {
            shard.engine().known(|view| totals.add_totals(view));
        }
        totals
    }
}

/// Opens an epoch in the target of a move if this member writes to its source. Otherwise its clients would wait for
/// that, too.
fn prepare_target(source: Option<&Arc<Executor>>, target: &Arc<Executor>) {
    let has_epoch = |shard: &Arc<Executor>| shard.engine().calls().epoch().is_some();
    if !has_epoch(target) && source.is_some_and(|source| has_epoch(source) || source.group().is_leader()) {
        let target = target.clone();
        // If it fails, the first write tries again.
        spawn(async move { _ = target.open_epoch(None).await });
    }
}

/// The groups of a tenant with several, and what they own.
#[derive(Clone)]
pub struct Routes {
    primary: GroupId,
    groups: BTreeMap<GroupId, Arc<Executor>>,
    owners: [GroupId; MAX_SHARDS],
    /// The buckets that each group owns, in the order of `groups`. It follows from `owners`.
    buckets: Vec<Buckets>,
    /// The number, the source, the target and the buckets of the open move.
    moving: Option<(u64, GroupId, GroupId, Buckets)>,
    colocation: Colocation,
    pub(super) large_slots: Arc<LargeSlots>,
}

impl Routes {
    /// The tenant's primary shard.
    pub fn primary(&self) -> &Arc<Executor> {
        &self.groups[&self.primary]
    }

    /// A group of the tenant.
    pub fn group(&self, id: GroupId) -> Option<&Arc<Executor>> {
        self.groups.get(&id)
    }

    /// The tenant's colocation rules. Like the owners, they may be stale.
    #[inline]
    pub fn colocation(&self) -> &Colocation {
        &self.colocation
    }

    /// The slot of a key under these rules.
    #[inline]
    pub fn slot_of(&self, key: &[u8]) -> u16 {
        self.colocation.slot_of(key)
    }

    /// The lowest feature level of the groups, as far as this member knows. Each has at least that of shards.
    pub fn level(&self) -> Level {
        self.groups.values().map(|group| group.engine().level()).min().unwrap_or(0).max(level::SHARDS)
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

    /// Whether any shard passes a test.
    pub(super) fn any(&self, test: impl Fn(&Executor) -> bool) -> bool {
        self.groups.values().any(|shard| test(shard))
    }

    /// Whether each shard has a known leader.
    pub fn have_leaders(&self) -> bool {
        self.shards().iter().all(|(shard, _)| shard.group().leader().is_some())
    }

    /// The groups that own buckets, in the order of their ids.
    pub fn shards(&self) -> Vec<(&Arc<Executor>, Buckets)> {
        let released = self.moving.filter(|(number, from, ..)| self.groups[from].moves() >= *number);
        let (target, moved) = released.map_or((self.primary, 0), |(_, _, to, buckets)| (to, buckets));
        let now = |id: GroupId, buckets: Buckets| if id == target { buckets | moved } else { buckets & !moved };
        let all = self.groups.iter().zip(&self.buckets).map(|((id, group), buckets)| (group, now(*id, *buckets)));
        all.filter(|(_, buckets)| *buckets != 0).collect()
    }

    /// The groups that have the metadata: the primary one, and then the others that own buckets.
    pub fn with_metadata(&self) -> Vec<&Arc<Executor>> {
        let others =
            self.shards().into_iter().map(|(shard, _)| shard).filter(|shard| shard.group().id() != self.primary);
        [self.primary()].into_iter().chain(others).collect()
    }

    fn is_split(&self) -> bool {
        // With several shards and no move, the primary has no bucket.
        self.owner(0) != self.primary || self.shards()[0].1 != ALL_BUCKETS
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
