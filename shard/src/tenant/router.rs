//! Maps keys to the shard that owns them.
//!
//! The routes come from the catalog. A stale one costs a retry, because a shard refuses what it does not own
//! ([`ExecError::MOVED`]).
//!
//! A [`Router`] lasts as long as its tenant, and replaces its [`Routes`] whenever the catalog changes. A request keeps
//! the routes with which it has begun. Even those follow the move that was open then, because its buckets change their
//! owner before the catalog records that.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::RwLock;
use quorate_keyspace::base::buckets::BUCKET_SLOTS;
use quorate_keyspace::{ALL_BUCKETS, Buckets, Colocation, Level, View, bucket_of, level};
use quorate_raft::{GroupId, spawn};
use tokio::time::{Instant, sleep};

use super::fences::Fences;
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
    followed: RwLock<Followed>,
    /// See [`Router::link_window`].
    link_window: AtomicUsize,
    large_slots: Arc<LargeSlots>,
    fences: Fences,
}

/// What a router has last taken from the catalog.
#[derive(Default)]
struct Followed {
    /// `None` if the primary shard is the only one.
    routes: Option<Arc<Routes>>,
    /// The routes have all of the tenant's groups with lower ids.
    first_unknown_group: GroupId,
    /// The number of the last move that had begun; 0 if a shard was not open.
    moves: u64,
}

/// How much of the catalog's list of a tenant's shards is open on this member.
#[derive(Clone, Copy)]
pub(super) enum OpenGroups {
    /// All are open. The catalog will give its next group this id.
    All { next_group: GroupId },
    /// This is the first one that is not open.
    Before(GroupId),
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
            followed: RwLock::default(),
            link_window: AtomicUsize::new(0),
            large_slots: Arc::default(),
            fences: Fences::default(),
        }))
    }

    /// The size at which a link that follows a source ends its next batch. It adapts to the speed of the shards.
    pub(super) fn link_window(&self) -> &AtomicUsize {
        &self.0.link_window
    }

    pub(super) fn fences(&self) -> &Fences {
        &self.0.fences
    }

    pub(super) fn downgrade(&self) -> WeakRouter {
        WeakRouter(Arc::downgrade(&self.0))
    }

    /// For `compat.rs`: lets [`Router::attached_to`] find this router from one of its shards, without keeping it alive.
    pub(crate) fn attach_to(&self, shard: &Executor) {
        shard.attachments.insert(&self.0);
    }

    /// The router that [`Router::attach_to`] has given to a shard, while it exists.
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
            let result = attempt().await;
            let has_moved = result.as_ref().err() == Some(&ExecError::MOVED);
            if !has_moved || !retries.pause(self.primary().write_timeout()).await {
                return result;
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
        if !self.0.has_routes.load(Relaxed) {
            return None;
        }

        let routes = self.0.followed.read().routes.clone()?;
        let has_current_rules = routes.colocation.version() == self.primary().engine().colocation_version();
        if has_current_rules { Some(routes) } else { self.with_new_rules() }
    }

    /// Replaces the colocation rules of the routes. They come from the primary shard's log, and not from the catalog.
    #[cold]
    fn with_new_rules(&self) -> Option<Arc<Routes>> {
        let mut followed = self.0.followed.write();
        let routes = followed.routes.as_mut()?;
        Arc::make_mut(routes).colocation = self.colocation();
        Some(routes.clone())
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

    /// Groups items by the shards that own their slots. Each item comes with its slot.
    pub(super) fn by_shard<T>(&self, items: impl Iterator<Item = (u16, T)>) -> Vec<(Arc<Executor>, Vec<T>)> {
        let routes = self.routes();
        let mut by_id = BTreeMap::new();
        for (slot, item) in items {
            let shard = routes.as_ref().map_or(self.primary(), |routes| routes.of_slot(slot));
            let (_, own_items) = by_id.entry(shard.group().id()).or_insert_with(|| (shard.clone(), Vec::new()));
            own_items.push(item);
        }
        by_id.into_values().collect()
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
        let followed = self.0.followed.read();
        let all = followed.routes.iter().flat_map(|routes| routes.groups.values());
        let others = all.filter(|shard| !shard.engine().is_primary()).cloned().collect();
        (others, followed.moves)
    }

    /// The shards that own some of these buckets.
    pub fn owners(&self, buckets: Buckets) -> Vec<Arc<Executor>> {
        let Some(routes) = self.routes() else { return vec![self.primary().clone()] };
        routes.shards().into_iter().filter(|(_, owned)| owned & buckets != 0).map(|(shard, _)| shard.clone()).collect()
    }

    /// Whether a shard of the tenant was deleted. Otherwise this member may only not know it yet.
    pub(super) fn is_deleted(&self, id: GroupId) -> bool {
        let followed = self.0.followed.read();
        let is_listed = followed.routes.as_ref().is_some_and(|routes| routes.group(id).is_some());
        id < followed.first_unknown_group && !is_listed
    }

    /// Follows the catalog. `shards` are all other groups of the tenant, and no group from `next_group` on exists yet.
    /// Returns false, and keeps the routes, if one that they need is missing.
    pub fn follow(&self, sharding: &Sharding, shards: Vec<Arc<Executor>>, next_group: GroupId) -> bool {
        self.follow_open(sharding, shards, OpenGroups::All { next_group })
    }

    /// Like [`Router::follow`], with only the shards that are open.
    pub(super) fn follow_open(&self, sharding: &Sharding, shards: Vec<Arc<Executor>>, open: OpenGroups) -> bool {
        let primary = self.primary().group().id();
        let has_routes = !shards.is_empty();
        let groups: BTreeMap<_, _> =
            shards.into_iter().chain([self.primary().clone()]).map(|group| (group.group().id(), group)).collect();

        // A tenant that was never split has no list of owners.
        let owners: [GroupId; MAX_SHARDS] =
            std::array::from_fn(|bucket| sharding.owners.get(bucket).copied().unwrap_or(primary));
        let moving = sharding.moving.as_ref().map(|moving| OpenMove {
            number: sharding.moves,
            source: moving.from,
            target: moving.to,
            buckets: moving.set(),
        });

        let mut needed = owners.iter().copied().chain(moving.map(|moving| moving.target));
        if !needed.all(|id| groups.contains_key(&id)) {
            return false;
        }

        if let Some(moving) = moving {
            prepare_target(groups.get(&moving.source), &groups[&moving.target]);
        }

        let buckets = groups.keys().map(|id| buckets_of(*id, &owners)).collect();
        let large_slots = self.0.large_slots.clone();
        let (first_unknown_group, moves) = match open {
            OpenGroups::All { next_group } => (next_group, sharding.moves),
            OpenGroups::Before(missing) => (missing, 0),
        };

        let mut followed = self.0.followed.write();
        let colocation = self.colocation();
        let routes =
            has_routes.then(|| Arc::new(Routes { primary, groups, owners, buckets, moving, colocation, large_slots }));
        self.0.has_routes.store(has_routes, Relaxed);
        *followed = Followed { routes, first_unknown_group, moves };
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

/// The buckets that a group owns, given the owner of each bucket.
fn buckets_of(group: GroupId, owners: &[GroupId]) -> Buckets {
    let mut buckets = 0;
    for (index, owner) in (0u16..).zip(owners) {
        if *owner == group {
            buckets |= bucket_of(index * BUCKET_SLOTS);
        }
    }
    buckets
}

/// Opens an epoch in the target of a move if this member writes to its source. A member needs an epoch in a shard
/// before it can write there exactly once (`shard/calls/once.rs`). Otherwise its clients would wait for that after the
/// move.
fn prepare_target(source: Option<&Arc<Executor>>, target: &Arc<Executor>) {
    let has_epoch = |shard: &Arc<Executor>| shard.engine().calls().epoch().is_some();
    let writes_to_source = source.is_some_and(|source| has_epoch(source) || source.group().is_leader());
    if writes_to_source && !has_epoch(target) {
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
    /// The owner of each bucket, before the open move.
    owners: [GroupId; MAX_SHARDS],
    /// The buckets that each group owns, in the order of `groups`. It follows from `owners`.
    buckets: Vec<Buckets>,
    moving: Option<OpenMove>,
    colocation: Colocation,
    pub(super) large_slots: Arc<LargeSlots>,
}

/// A move that the catalog has begun, and not ended.
#[derive(Clone, Copy)]
struct OpenMove {
    number: u64,
    source: GroupId,
    target: GroupId,
    buckets: Buckets,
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
        match &self.moving {
            Some(moving) if moving.buckets & bucket_of(slot) != 0 && self.is_released(moving) => moving.target,
            _ => self.owners[usize::from(slot / BUCKET_SLOTS) % MAX_SHARDS],
        }
    }

    /// Whether this member knows that the source of a move has released its buckets.
    #[inline]
    fn is_released(&self, moving: &OpenMove) -> bool {
        self.groups[&moving.source].moves() >= moving.number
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
        let released = self.moving.as_ref().filter(|moving| self.is_released(moving));
        let after_move = |id: GroupId, buckets: Buckets| match released {
            Some(moving) if id == moving.target => buckets | moving.buckets,
            Some(moving) => buckets & !moving.buckets,
            None => buckets,
        };

        let all =
            self.groups.iter().zip(&self.buckets).map(|((id, group), buckets)| (group, after_move(*id, *buckets)));
        all.filter(|(_, buckets)| *buckets != 0).collect()
    }

    /// The groups that have the metadata: the primary one, and then the others that own buckets.
    pub fn with_metadata(&self) -> Vec<&Arc<Executor>> {
        let others =
            self.shards().into_iter().map(|(shard, _)| shard).filter(|shard| shard.group().id() != self.primary);
        [self.primary()].into_iter().chain(others).collect()
    }

    /// Whether any shard but the primary one owns buckets.
    fn is_split(&self) -> bool {
        // With several shards and no move, the primary has no bucket. So the first test usually decides, and is cheap.
        self.owner(0) != self.primary || self.shards()[0].1 != ALL_BUCKETS
    }
}

/// The pauses between the attempts of a request whose keys are moving. A move takes about two writes.
#[derive(Default)]
pub struct Retries {
    /// When the request was first refused.
    began: Option<Instant>,
    /// Whether the request has used its second retry, which is the last one without a pause.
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

        // The attempt has most likely reached the target just before it has adopted the buckets.
        if !std::mem::replace(&mut self.has_retried, true) {
            return true;
        }

        // The pause grows with the wait, so that it adds little to a short move, and a long one causes few attempts.
        sleep((began.elapsed() / 8).clamp(Duration::from_micros(500), Duration::from_millis(50))).await;
        began.elapsed() < limit
    }
}
