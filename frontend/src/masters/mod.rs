//! What each master returns to Cluster clients, which ask all masters and combine the replies.
//!
//! A Redis master keeps its slots through a failover, whereas a member gains and loses shards. So the keys that a
//! member lists also depend on *claims* (`claims.rs`), and its keyspace events on the [`EventShare`] of each
//! subscription.
//!
//! Members exchange claims without the log. Invariant: a scan records its claims before it asks the other members for
//! theirs. So of two scans that begin together, at least one covers what the other has claimed.

mod claims;
mod wire;

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{join_all, select_all};
use parking_lot::Mutex;
use quorate_common::hub::EventShare;
use quorate_common::wire::Malformed;
use quorate_keyspace::{ALL_BUCKETS, Buckets, level};
use quorate_raft::{MemberId, Signal};
use quorate_shard::shard::executor::Executor;
use quorate_shard::tenant::{Router, Routes, Tenant};

pub(crate) use self::claims::{Assignment, Pass};
use self::claims::{Claims, LIFETIME_MS, Times};
use self::wire::{MastersRequest, Response};

/// The lifetime of the claims of KEYS, which clients send to all masters at once.
const KEYS_LIFETIME_MS: u64 = 60_000;
/// How long a request waits for a member. One that does not respond has sent its claims when it made them.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Minimum time between two reports to the other members that no client waits for.
const REPORT_PAUSE: Duration = Duration::from_secs(1);

/// The leader of a shard. Without one, its first voter stands in, so that the slots always have an owner.
pub(crate) fn master_of(shard: &Executor) -> MemberId {
    let group = shard.group();
    let stand_in = || group.voters_with_data().into_iter().find(|id| group.is_alive(*id));
    group.leader().map(|(id, _)| id).or_else(stand_in).unwrap_or(group.member_id())
}

/// The shards of which this member is the master.
pub(crate) fn own_shards(routes: &Routes) -> impl Iterator<Item = (&Arc<Executor>, Buckets)> {
    routes.shards().into_iter().filter(|(shard, _)| master_of(shard) == shard.group().member_id())
}

/// Changes that the other members have not got.
#[derive(Default)]
struct Unreported {
    list: Option<Assignment>,
    has_claims: bool,
}

/// The masters of a tenant. See the module's documentation.
pub struct Masters {
    tenant: Arc<Tenant>,
    claims: Mutex<Claims>,
    unreported: Mutex<Unreported>,
    changed: Signal,
}

impl Masters {
    pub(crate) fn new(tenant: Arc<Tenant>) -> Arc<Self> {
        Arc::new(Self { tenant, claims: Mutex::default(), unreported: Mutex::default(), changed: Signal::default() })
    }

    /// Answers the other members, and notes when a list of masters becomes outdated. Call it once the primary shard is
    /// open.
    pub async fn run(self: Arc<Self>) {
        let Some(router) = self.tenant.router() else { return };
        router.primary().group().serve(Arc::downgrade(&self), Self::answer);
        // Most tenants never have a Cluster client.
        self.changed.until(|| self.claims.lock().is_in_use()).await;
        loop {
            let (changed, resharded, groups) =
                (self.changed.next(), self.tenant.shards_changed().next(), router.groups());
            let elected = select_all(groups.iter().map(|shard| Box::pin(shard.group().leadership().next())));
            let masters = self.present();
            let is_outdated = self.claims.lock().observe(&masters, self.now());
            let Unreported { list, has_claims } = std::mem::take(&mut *self.unreported.lock());
            if let Some(list) = &list {
                self.ask(MastersRequest::Listed(list.clone())).await;
            }
            if has_claims || is_outdated {
                self.exchange(masters).await;
            }
            if has_claims || list.is_some() {
                tokio::time::sleep(REPORT_PAUSE).await;
            }
            tokio::select! {
                biased;
                () = changed => {}
                () = resharded => {}
                _ = elected => {}
            }
        }
    }

    fn now(&self) -> u64 {
        self.tenant.clock.now_ms()
    }

    fn me(&self) -> MemberId {
        self.tenant.router().map_or(0, |router| router.primary().group().member_id())
    }

    /// The masters, as this member sees them.
    fn present(&self) -> Assignment {
        let Some(router) = self.tenant.router() else { return Assignment::new() };
        let Some(routes) = router.routes() else { return [(master_of(router.primary()), ALL_BUCKETS)].into() };
        let mut masters = Assignment::new();
        for (shard, buckets) in routes.shards() {
            *masters.entry(master_of(shard)).or_default() |= buckets;
        }
        masters
    }

    /// Sends a request to all other members that respond, and adds the claims in their responses.
    async fn ask(&self, request: MastersRequest) {
        let Some(router) = self.tenant.router().filter(|router| router.level() >= level::PER_MASTER) else { return };
        let (group, has_shards) = (router.primary().group(), self.has_shards());
        // Clients wait only in a tenant with several shards, whose members know which others hang.
        let responds = |id| if has_shards { group.is_alive(id) } else { group.connected_run(id).is_some() };
        let is_reachable = |id: &MemberId| *id != group.member_id() && responds(*id);
        let others = group.members().into_iter().map(|(id, ..)| id).filter(is_reachable);
        let calls: Vec<_> = others.map(|id| group.ask(id, &request, TIMEOUT)).collect();
        for Response(claims) in join_all(calls).await.into_iter().flatten() {
            self.claims.lock().merge(claims, self.now());
        }
    }

    async fn exchange(&self, masters: Assignment) {
        let claims = self.claims.lock().current(self.now()).clone();
        self.ask(MastersRequest::Claims(masters, claims)).await;
    }

    async fn answer(masters: Weak<Self>, _from: MemberId, request: Result<MastersRequest, Malformed>) -> Response {
        Response(masters.upgrade().map(|masters| masters.receive(request)).unwrap_or_default())
    }

    fn receive(&self, request: Result<MastersRequest, Malformed>) -> Times {
        let now = self.now();
        match request {
            Ok(MastersRequest::Claims(masters, others)) => {
                let mut claims = self.claims.lock();
                claims.compare(&masters, now);
                claims.merge(others, now);
            }
            Ok(MastersRequest::Listed(masters)) => {
                self.claims.lock().list(&masters, now);
                self.changed.notify();
            }
            Err(malformed) => tracing::warn!(%malformed, "ignored a request of another member"),
        }
        self.claims.lock().current(now).clone()
    }

    /// Records that a client gets this list of masters. Reports it even if it is not new, because a member may have
    /// missed it.
    pub(crate) fn note_list(&self, masters: Assignment) {
        self.claims.lock().list(&masters, self.now());
        self.unreported.lock().list = Some(masters);
        self.changed.notify();
    }

    async fn begin_with(&self, lifetime_ms: u64) -> Pass {
        let masters = self.present();
        let count = masters.len();
        {
            let mut claims = self.claims.lock();
            claims.compare(&masters, self.now());
            claims.claim(&masters, lifetime_ms, self.now());
        }
        self.exchange(masters).await;
        self.claims.lock().begin(count, self.now())
    }

    /// Begins to list the keys of this master. Call [`Masters::covered`] for each part, and once at the end.
    pub(crate) async fn begin(&self) -> Pass {
        self.begin_with(LIFETIME_MS).await
    }

    /// The buckets that this master must list now. Renews the claims of the scan.
    pub(crate) fn covered(&self, pass: &Pass) -> Buckets {
        let (masters, now) = (self.present(), self.now());
        let mut claims = self.claims.lock();
        let (is_extended, covered) = (claims.renew(pass, now), claims.covered(self.me(), &masters, now));
        drop(claims);
        if is_extended {
            self.unreported.lock().has_claims = true;
            self.changed.notify();
        }
        covered
    }

    /// The buckets that KEYS must list.
    pub(crate) async fn covered_by_keys(&self) -> Buckets {
        self.covered(&self.begin_with(KEYS_LIFETIME_MS).await)
    }

    /// Continues the SCAN that has returned this cursor, or begins one. `None` if its claims are lost.
    pub(crate) async fn resume(&self, cursor: u64) -> Option<Pass> {
        if let Some(pass) = self.claims.lock().resume(cursor) {
            return Some(pass);
        }
        let masters = self.present();
        // The client repeats a page, or this member has restarted. A single master lists all keys without any claim.
        if cursor != 0 && masters.len() > 1 {
            self.claims.lock().compare(&masters, self.now());
            self.exchange(masters).await;
            if self.claims.lock().current(self.now()).is_empty() {
                return None;
            }
        }
        Some(self.begin().await)
    }

    /// Keeps a SCAN until its next page. Returns the cursor for the client.
    pub(crate) fn suspend(&self, cursor: u64, pass: Pass) -> u64 {
        if cursor == 0 { 0 } else { self.claims.lock().suspend(cursor, pass, self.now()) }
    }

    fn has_shards(&self) -> bool {
        self.tenant.router().and_then(Router::routes).is_some()
    }

    /// The share of the keyspace events for a subscription that begins now.
    pub(crate) fn event_share(&self) -> EventShare {
        let member = self.me();
        // Each member has all events of a single shard, like a master of Redis and its replicas.
        let masters = if self.has_shards() { self.present() } else { [(member, ALL_BUCKETS)].into() };
        let buckets = masters.get(&member).copied().unwrap_or(0);
        EventShare { member, buckets, masters: masters.into_keys().collect() }
    }
}
