//! The state of a site, for operators. The leader of each shard knows a part, and the leader of the primary shard adds
//! them up.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use quorate_keyspace::sites::{Cursor, Site};
use quorate_keyspace::{ALL_BUCKETS, View};
use quorate_raft::services::{SENDERS, service_fn};
use quorate_raft::{GroupId, blocking};
use quorate_shard::shard::executor::Executor;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::error::shown;
use crate::links::Links;
use crate::peer::SenderStatus;

/// The backlog is counted up to this number of keys.
pub const BACKLOG_KEYS: usize = 10_000;
/// A peer whose last round is older does not count as connected.
const SILENCE_MS: u64 = 10_000;
/// How long the leader of a shard may take to report its part.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long it may take to estimate its growth.
const ESTIMATE_TIMEOUT: Duration = Duration::from_secs(30);
/// Follows the id of a shard in a request for that estimate.
const ESTIMATE: u8 = 1;
/// The clocks of two sites may differ by this much. `QuorateSiteClockSkew` has the same limit.
const CLOCK_SKEW_MS: u64 = 3000;

/// The state of a site, for operators.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SiteView {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: u16,
    /// Where other sites reach it.
    pub addresses: Vec<String>,
    /// `recording`, `active`, `rolled-back`, `leaving` or `removed`.
    pub state: String,
    /// Whether it is active, but lacks its first copy.
    #[serde(default)]
    pub is_joining: bool,
    /// The keys that have a shadow, including deleted ones that wait for collection.
    pub recorded_keys: u64,
    /// The estimated memory of the shadows.
    pub shadow_bytes: u64,
    /// Deleted elements that wait until all peers have acknowledged them.
    pub tombstones: u64,
    /// Concurrent writes that merges have found.
    pub conflicts: u64,
    /// The age of the time before which all writes have arrived. Unknown until every peer has sent a round.
    pub horizon_age_ms: Option<u64>,
    /// The names of removed sites.
    pub removed: Vec<String>,
    /// The other sites, ordered by name.
    pub peers: Vec<PeerView>,
    /// What the request that has changed the site has found.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// Another site, as this one sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PeerView {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: u16,
    /// Where this site reaches it.
    pub addresses: Vec<String>,
    /// `connecting`, `copying`, `connected` or `rolled-back`; `unknown` on a member that does not lead.
    pub state: String,
    /// The age of its last complete round here. Unknown before the first.
    pub lag_ms: Option<u64>,
    /// The keys with changes that it has not acknowledged, at most [`BACKLOG_KEYS`]. Only the leader counts them.
    pub backlog_keys: u64,
    /// The bytes that the leaders of all shards have sent to it.
    pub sent_bytes: u64,
    /// Why changes do not flow.
    pub error: Option<String>,
    /// By how much its clock is ahead of this site's, if that is known.
    #[serde(default)]
    pub clock_skew_ms: Option<i64>,
}

/// Which peers count for [`Links::check_site`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counted {
    /// All.
    All,
    /// Not those that are down. Clients must be able to fail over to the last site.
    Reachable,
}

impl SiteView {
    /// Whether clients can use the site: it accepts writes, and exchanges changes with all peers.
    pub fn is_ready(&self) -> bool {
        self.state == "active" && !self.is_joining && self.peers.iter().all(PeerView::is_connected)
    }

    fn of(view: &View, now_ms: u64, sender: impl Fn(u16) -> SenderStatus) -> Option<Self> {
        let (sites, counts) = (view.sites()?, view.site_counts());
        let peer = |peer: &Site| {
            let view = PeerView::of(peer, sites.cursor(peer.id).unwrap_or_default(), sender(peer.id), now_ms);
            if sites.is_rolled_back(peer.id) { view.rolled_back() } else { view }
        };
        let (own, mut peers) = (sites.get(sites.own())?, Vec::from_iter(sites.peers().map(peer)));
        peers.sort_by(|one, other| one.name.cmp(&other.name));
        Some(Self {
            name: own.name.clone(),
            id: own.id,
            addresses: addresses_of(own),
            state: view.site_state().replace("joining", "active"),
            is_joining: view.site_state() == "joining",
            recorded_keys: counts.shadows,
            shadow_bytes: counts.shadow_bytes,
            tombstones: counts.tombstones,
            conflicts: counts.conflicts,
            horizon_age_ms: age(sites.horizon_ms(now_ms), now_ms),
            removed: sites.list().iter().filter(|site| site.is_removed).map(|site| site.name.clone()).collect(),
            peers,
            warnings: Vec::new(),
        })
    }

    /// Adds the part of another shard. Counts add up, and the worst state and the highest age win.
    fn add(&mut self, part: Self) {
        let older = |one: Option<u64>, other: Option<u64>| Some(one?.max(other?));
        if self.state == "active" {
            self.state = part.state;
        }
        self.is_joining |= part.is_joining;
        self.recorded_keys += part.recorded_keys;
        self.shadow_bytes += part.shadow_bytes;
        self.tombstones += part.tombstones;
        self.conflicts += part.conflicts;
        self.horizon_age_ms = older(self.horizon_age_ms, part.horizon_age_ms);
        for peer in &mut self.peers {
            // A change of the list may not have reached that shard yet.
            let unknown = || PeerView { state: "connecting".to_owned(), ..PeerView::default() };
            let other = part.peers.iter().find(|other| other.id == peer.id).cloned().unwrap_or_else(unknown);
            if peer.is_connected() || other.state == "connecting" && !peer.is_rolled_back() {
                peer.state = other.state;
            }
            peer.lag_ms = older(peer.lag_ms, other.lag_ms);
            peer.backlog_keys = (peer.backlog_keys + other.backlog_keys).min(BACKLOG_KEYS as u64);
            peer.clock_skew_ms = peer.clock_skew_ms.max(other.clock_skew_ms);
            peer.error = peer.error.take().or(other.error);
        }
    }
}

impl PeerView {
    /// Whether both sites have copied each other, and changes flow in both directions.
    pub fn is_connected(&self) -> bool {
        self.state == "connected"
    }

    /// Whether its disks went back to an earlier state, so that it must join again.
    pub fn is_rolled_back(&self) -> bool {
        self.state == "rolled-back"
    }

    /// What is wrong with the clocks, if they differ too much.
    pub fn clock_error(&self) -> Option<String> {
        let skew_ms = self.clock_skew_ms.filter(|skew| skew.unsigned_abs() > CLOCK_SKEW_MS)?;
        let (seconds, side) = (skew_ms.unsigned_abs() / 1000, if skew_ms > 0 { "ahead of" } else { "behind" });
        Some(format!("its clock is {seconds} s {side} this site's, so keys expire at different times"))
    }

    fn rolled_back(self) -> Self {
        let error = "its disks went back to an earlier state, so the sites exchange no changes: remove it, and let it join again";
        Self { state: "rolled-back".to_owned(), error: Some(error.to_owned()), ..self }
    }

    fn of(site: &Site, cursor: Cursor, sender: SenderStatus, now_ms: u64) -> Self {
        let lag_ms = age(cursor.time_ms, now_ms);
        let is_copied = cursor.revision > 0 && cursor.ack > 0;
        // A long first round is no silence, nor is a peer whose clock is behind.
        let has_advanced = sender.advanced_at.is_some_and(|at| at.elapsed() < Duration::from_millis(SILENCE_MS));
        let is_silent = !has_advanced && lag_ms.is_some_and(|lag| lag > SILENCE_MS);
        let state = match () {
            () if !sender.is_connected || is_silent => "connecting",
            () if !is_copied || lag_ms.is_none() => "copying",
            () => "connected",
        };
        let silence = "its changes arrive late or not at all: run 'quorate site status' there";
        Self {
            name: site.name.clone(),
            id: site.id,
            addresses: addresses_of(site),
            state: state.to_owned(),
            lag_ms,
            backlog_keys: 0,
            sent_bytes: sender.sent_bytes,
            error: sender.error.or_else(|| is_silent.then(|| silence.to_owned())),
            // This is all that a peer of version 0.4.0 reveals.
            clock_skew_ms: cursor.time_ms.checked_sub(now_ms).map(u64::cast_signed),
        }
    }
}

/// The age of a time, unless that is still 0.
fn age(time_ms: u64, now_ms: u64) -> Option<u64> {
    (time_ms > 0).then(|| now_ms.saturating_sub(time_ms))
}

fn addresses_of(site: &Site) -> Vec<String> {
    site.addresses.iter().map(|address| shown(address.as_bytes())).collect()
}

async fn own_growth(shard: &Executor) -> Option<[u64; 3]> {
    let view = shard.group().is_leader().then(|| shard.engine().current())?;
    let growth = timeout(ESTIMATE_TIMEOUT, blocking(move || view.growth_as_site())).await.ok()?.ok()?;
    Some([growth.stored_bytes, growth.added_stored_bytes, growth.added_heap_bytes])
}

impl Links {
    /// The state of the site, if the tenant is one. Only the leader knows the state of the connections, and counts the
    /// backlog.
    pub async fn site(&self) -> Option<SiteView> {
        if !self.executor.group().is_leader() {
            return self.site_without_backlog();
        }
        self.executor.engine().known(|view| view.sites().map(drop))?;
        let shards = self.router.owners(ALL_BUCKETS);
        let mut parts = join_all(Vec::from_iter(shards.iter().map(|shard| self.part_of(shard)))).await.into_iter();
        let mut site = parts.next()??;
        for part in parts {
            site.add(part?);
        }
        if !shards.iter().any(|shard| Arc::ptr_eq(shard, &self.executor)) {
            // It keeps those from the time when it had buckets.
            site.conflicts += self.executor.engine().known(View::site_counts).conflicts;
        }
        let mut traffic = self.traffic.lock();
        traffic.retain(|id, _| site.peers.iter().any(|peer| peer.id == *id));
        for peer in &mut site.peers {
            peer.sent_bytes = traffic.get(&peer.id).map_or(0, |traffic| traffic.total);
            let measured = self.contacts.lock().get(&peer.id).and_then(|contact| contact.clock_skew_ms);
            peer.clock_skew_ms = measured.or(peer.clock_skew_ms);
        }
        Some(site)
    }

    /// The part of [`Links::site`] that any member knows at once. The states of the peers are `unknown`.
    pub fn site_without_backlog(&self) -> Option<SiteView> {
        self.executor.engine().known(|view| view.sites().map(drop))?;
        let mut site =
            SiteView::of(&self.router.totals(), self.executor.engine().now_ms(), |_| SenderStatus::default())?;
        let peers = site.peers.iter_mut().filter(|peer| !peer.is_rolled_back());
        peers.for_each(|peer| (peer.state, peer.error) = ("unknown".to_owned(), None));
        Some(site)
    }

    /// The cursors of a peer in all shards, as far as this member knows them.
    fn cursors_of(&self, peer: u16) -> impl Iterator<Item = Cursor> {
        let cursor = move |shard: Arc<Executor>| shard.engine().known(|view| view.sites()?.cursor(peer));
        self.router.owners(ALL_BUCKETS).into_iter().map(cursor).map(Option::unwrap_or_default)
    }

    /// The lag of a peer in the worst shard.
    pub(crate) fn lag_ms(&self, peer: u16) -> Option<u64> {
        let round_ms = self.cursors_of(peer).map(|cursor| cursor.time_ms).min()?;
        let mut contacts = self.contacts.lock();
        let contact = contacts.entry(peer).or_default();
        contact.round_ms = contact.round_ms.max(round_ms);
        age(contact.round_ms, self.executor.engine().now_ms())
    }

    /// Whether a balancer may send the tenant's clients to this member.
    ///
    /// # Errors
    /// Why not. It names no site, because the caller needs no token.
    pub async fn check_site(&self, max_lag_ms: Option<u64>, counted: Counted) -> Result<(), &'static str> {
        const NO_SITE: &str = "the tenant is not a site";
        self.executor.engine().is_site().then_some(()).ok_or(NO_SITE)?;
        let shards = self.router.owners(ALL_BUCKETS);
        let caught_up =
            timeout(REPORT_TIMEOUT, try_join_all(Vec::from_iter(shards.iter().map(|shard| shard.catch_up()))));
        caught_up.await.ok().and_then(Result::ok).ok_or("a shard has no leader")?;

        let site = self.site_without_backlog().ok_or(NO_SITE)?;
        let is_down = |peer: &PeerView| {
            peer.is_rolled_back() || self.contacts.lock().get(&peer.id).is_some_and(|contact| contact.is_down)
        };
        // A site that has just joined must not make all others fail.
        let is_new = |peer: &PeerView| self.cursors_of(peer.id).any(|cursor| cursor.revision == 0);
        let lags = |peer: &PeerView| {
            max_lag_ms.is_some_and(|most| !is_new(peer) && self.lag_ms(peer.id).is_none_or(|lag| lag > most))
        };
        match &site.state[..] {
            _ if site.is_joining => Err("the site lacks its first copy"),
            "rolled-back" => Err("the site was rolled back"),
            "leaving" | "removed" => Err("the site rejects writes"),
            _ if site.peers.iter().any(|peer| lags(peer) && (counted == Counted::All || !is_down(peer))) => {
                Err("the site lags")
            }
            _ => Ok(()),
        }
    }

    /// Reports the shards that this member leads to other members. A request is the id of a shard, and the response is
    /// JSON.
    pub fn serve_status(self: &Arc<Self>) {
        async fn answer(links: Option<Arc<Links>>, request: Bytes) -> Option<Vec<u8>> {
            let (links, (id, rest)) = (links?, request.split_first_chunk()?);
            let shard = links.router.group(GroupId::from_be_bytes(*id))?;
            match rest {
                [ESTIMATE] => serde_json::to_vec(&own_growth(&shard).await?).ok(),
                _ => serde_json::to_vec(&links.own_part(&shard).await?).ok(),
            }
        }
        let links = Arc::downgrade(self);
        let service = service_fn(move |_, request| {
            let part = answer(links.upgrade(), request);
            async move { vec![part.await.unwrap_or_else(|| "null".into()).into()] }
        });
        self.executor.node().serve(self.executor.group().service(SENDERS), service);
    }

    /// What a shard stores, what it would add as a site, and the memory of that addition.
    pub(crate) async fn growth_of(&self, shard: &Executor) -> Option<[u64; 3]> {
        let (leader, _) = shard.group().leader()?;
        if leader == shard.group().member_id() {
            return own_growth(shard).await;
        }
        let (service, request) =
            (self.executor.group().service(SENDERS), [&shard.group().id().to_be_bytes()[..], &[ESTIMATE]].concat());
        serde_json::from_slice(&shard.node().call(leader, service, request.into(), ESTIMATE_TIMEOUT).await.ok()?).ok()
    }

    /// The part of a shard, if this member leads it.
    async fn own_part(&self, shard: &Executor) -> Option<SiteView> {
        let (id, view) = (shard.group().id(), shard.group().is_leader().then(|| shard.engine().current())?);
        let sender = |peer| self.senders.lock().get(&(id, peer)).cloned().unwrap_or_default();
        let mut part = SiteView::of(&view, shard.engine().now_ms(), sender)?;
        // After a restart, this can visit all keys.
        let count = move || {
            part.peers.iter_mut().for_each(|peer| peer.backlog_keys = view.backlog(peer.id, BACKLOG_KEYS) as u64);
            part
        };
        blocking(count).await.ok()
    }

    async fn ask_leader(&self, shard: &Executor) -> Option<SiteView> {
        let (id, (leader, _)) = (shard.group().id(), shard.group().leader()?);
        let part: SiteView = if leader == shard.group().member_id() {
            self.own_part(shard).await?
        } else {
            let (service, request) =
                (self.executor.group().service(SENDERS), Bytes::copy_from_slice(&id.to_be_bytes()));
            serde_json::from_slice(&shard.node().call(leader, service, request, REPORT_TIMEOUT).await.ok()?).ok()?
        };
        for peer in &part.peers {
            self.traffic.lock().entry(peer.id).or_default().observe((id, leader), peer.sent_bytes);
        }
        Some(part)
    }

    /// The part of a shard: from its leader, or else as far as this member knows it.
    async fn part_of(&self, shard: &Executor) -> Option<SiteView> {
        let error =
            Some(format!("the leader of shard {} does not report its state: see 'quorate status'", shard.group().id()));
        let (silent, now_ms) = (SenderStatus { error, ..SenderStatus::default() }, shard.engine().now_ms());
        let known = |shard: &Executor| shard.engine().known(|view| SiteView::of(view, now_ms, |_| silent.clone()));
        // A new shard learns of the site with its first buckets.
        let empty = || {
            Some(SiteView { recorded_keys: 0, shadow_bytes: 0, tombstones: 0, conflicts: 0, ..known(&self.executor)? })
        };
        self.ask_leader(shard).await.or_else(|| known(shard)).or_else(empty)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_connected_only_while_changes_flow_both_ways() {
        let (site, now) = (Site { id: 2, name: "us".into(), ..Site::default() }, 100_000);
        for (is_connected, revision, ack, time_ms, state, has_error) in [
            (false, 5, 5, now, "connecting", false),
            (true, 0, 0, 0, "copying", false),
            (true, 5, 0, now, "copying", false),
            (true, 5, 5, now + 30, "connected", false),
            (true, 5, 5, now - SILENCE_MS - 1, "connecting", true),
        ] {
            let sender = SenderStatus { is_connected, ..SenderStatus::default() };
            let peer = PeerView::of(&site, Cursor { revision, ack, time_ms }, sender, now);
            assert_eq!((&peer.state[..], peer.error.is_some()), (state, has_error), "{peer:?}");
            assert_eq!(peer.lag_ms.is_some(), time_ms > 0);
        }
    }

    #[test]
    fn a_peer_with_a_slow_clock_is_connected_while_its_rounds_arrive() {
        let mut sender = SenderStatus { is_connected: true, ..SenderStatus::default() };
        let states = [5, 5, 6].map(|revision| {
            let cursor = Cursor { revision, ack: 1, time_ms: 1 };
            sender.observe(cursor);
            PeerView::of(&Site::default(), cursor, sender.clone(), 10 * SILENCE_MS).is_connected()
        });
        assert_eq!(states, [false, false, true]);
    }

    #[test]
    fn the_worst_shard_decides_the_state_of_a_peer() {
        let part = |state: &str, lag_ms| {
            let peer = PeerView { state: state.into(), lag_ms, backlog_keys: 4000, ..PeerView::default() };
            SiteView { tombstones: 2, peers: vec![peer], ..SiteView::default() }
        };
        let mut site = part("connected", Some(5));
        for (added, expected) in [
            (part("connected", Some(9)), ("connected", Some(9), 8000)),
            (part("connecting", Some(1)), ("connecting", Some(9), 10_000)),
            (part("copying", None), ("connecting", None, 10_000)),
        ] {
            site.add(added);
            assert_eq!((&site.peers[0].state[..], site.peers[0].lag_ms, site.peers[0].backlog_keys), expected);
        }
        assert_eq!(site.tombstones, 8);
    }
}
