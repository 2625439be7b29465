//! The state of a site as operators see it: how it follows from the state of one shard, and how the parts of several
//! shards add up.

use std::time::Duration;

use quorate_keyspace::View;
use quorate_keyspace::sites::{Cursor, Site};
use serde::{Deserialize, Serialize};

use crate::error::shown;
use crate::peer_status::SenderStatus;

/// The backlog is counted up to this number of keys.
pub const BACKLOG_KEYS: usize = 10_000;
/// A peer whose last round is older does not count as connected.
const SILENCE_MS: u64 = 10_000;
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
    /// The warnings of the request that has returned this state.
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

impl SiteView {
    /// Whether clients can use the site: it accepts writes, and exchanges changes with all peers.
    pub fn is_ready(&self) -> bool {
        self.state == "active" && !self.is_joining && self.peers.iter().all(PeerView::is_connected)
    }

    /// Returns the state of the site in one view. `sender_to` returns the status of the sender to a peer.
    pub(super) fn of(view: &View, now_ms: u64, sender_to: impl Fn(u16) -> SenderStatus) -> Option<Self> {
        let sites = view.sites()?;
        let own = sites.get(sites.own())?;
        let counts = view.site_counts();

        let mut peers = Vec::new();
        for site in sites.peers() {
            let cursor = sites.cursor(site.id).unwrap_or_default();
            let peer = PeerView::of(site, cursor, sender_to(site.id), now_ms);
            peers.push(if sites.is_rolled_back(site.id) { peer.rolled_back() } else { peer });
        }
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
            horizon_age_ms: age_ms(sites.horizon_ms(now_ms), now_ms),
            removed: sites.list().iter().filter(|site| site.is_removed).map(|site| site.name.clone()).collect(),
            peers,
            warnings: Vec::new(),
        })
    }

    /// Adds the part of another shard. Counts add up, and the worst state and the highest age win.
    pub(super) fn add(&mut self, part: Self) {
        if self.state == "active" {
            self.state = part.state;
        }
        self.is_joining |= part.is_joining;
        self.horizon_age_ms = higher_age(self.horizon_age_ms, part.horizon_age_ms);

        self.recorded_keys += part.recorded_keys;
        self.shadow_bytes += part.shadow_bytes;
        self.tombstones += part.tombstones;
        self.conflicts += part.conflicts;

        // A change of the list may not have reached that shard yet.
        let unlisted = || PeerView { state: "connecting".to_owned(), ..PeerView::default() };
        for peer in &mut self.peers {
            let listed = part.peers.iter().find(|other| other.id == peer.id);
            peer.add(listed.cloned().unwrap_or_else(unlisted));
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

    /// The error to show if the clocks of the two sites differ too much.
    pub fn clock_error(&self) -> Option<String> {
        let skew_ms = self.clock_skew_ms.filter(|skew| skew.unsigned_abs() > CLOCK_SKEW_MS)?;
        let seconds = skew_ms.unsigned_abs() / 1000;
        let side = if skew_ms > 0 { "ahead of" } else { "behind" };
        Some(format!("its clock is {seconds} s {side} this site's, so keys expire at different times"))
    }

    fn rolled_back(self) -> Self {
        let error = "its disks went back to an earlier state, so the sites exchange no changes: remove it, \
                     and let it join again";
        Self { state: "rolled-back".to_owned(), error: Some(error.to_owned()), ..self }
    }

    /// Returns the state of a peer in one shard. `cursor` says how far the peer's rounds have arrived there.
    fn of(site: &Site, cursor: Cursor, sender: SenderStatus, now_ms: u64) -> Self {
        let lag_ms = age_ms(cursor.time_ms, now_ms);
        // A long first round is no silence, nor is a peer whose clock is behind.
        let has_advanced = sender.advanced_at.is_some_and(|at| at.elapsed() < Duration::from_millis(SILENCE_MS));
        let is_silent = !has_advanced && lag_ms.is_some_and(|lag| lag > SILENCE_MS);
        let is_copied_both_ways = cursor.revision > 0 && cursor.ack > 0 && lag_ms.is_some();

        let state = if !sender.is_connected || is_silent {
            "connecting"
        } else if is_copied_both_ways {
            "connected"
        } else {
            "copying"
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
            // A round from the future shows a clock that is ahead. A peer of version 0.4.0 reveals no more.
            clock_skew_ms: cursor.time_ms.checked_sub(now_ms).map(u64::cast_signed),
        }
    }

    /// Adds the state of the same peer in another shard.
    fn add(&mut self, part: Self) {
        let is_part_worse = self.is_connected() || (part.state == "connecting" && !self.is_rolled_back());
        if is_part_worse {
            self.state = part.state;
        }
        self.lag_ms = higher_age(self.lag_ms, part.lag_ms);
        self.backlog_keys = (self.backlog_keys + part.backlog_keys).min(BACKLOG_KEYS as u64);
        self.clock_skew_ms = self.clock_skew_ms.max(part.clock_skew_ms);
        self.error = self.error.take().or(part.error);
    }
}

/// Returns the age of a time. It is unknown while that time is still 0.
pub(super) fn age_ms(time_ms: u64, now_ms: u64) -> Option<u64> {
    (time_ms > 0).then(|| now_ms.saturating_sub(time_ms))
}

/// Returns the higher of two ages. It is unknown if either is.
fn higher_age(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    Some(one?.max(other?))
}

fn addresses_of(site: &Site) -> Vec<String> {
    site.addresses.iter().map(|address| shown(address.as_bytes())).collect()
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
