//! The task of a shard's leader that sends the shard's changes to the other sites.
//!
//! It runs one `Sender` for each peer. A *round* has all changes of one view that the peer lacks, and consists of
//! *pages*. `docs/internals/sites.md` follows a write from one site to another.
//!
//! | module | contents |
//! |---|---|
//! | `retries` | connects to the peer again after any error |
//! | `exchange` | one connection: the lists of sites, the probe, and the replies to pages |
//! | `rounds` | when a round begins, and how its pages are sent |
//! | `window` | the pages that have no reply yet |
//! | `rollback` | detects a site whose disks went back to an earlier state |
//!
//! After any error, and on a new leader, a sender asks the peer where to continue. It only remembers how far it has got
//! within large buckets.
//!
//! Invariant: it sends only what a majority has synced, because the revisions of a site must never go back.

mod exchange;
mod retries;
mod rollback;
mod rounds;
mod window;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use quorate_keyspace::sites::{Site, Sites};
use quorate_keyspace::{View, steps};
use quorate_shard::shard::executor::Executor;
use tokio::time::sleep;

use crate::error::{Error, Result};
use crate::links::Links;
use crate::peer_status::SenderStatus;
use crate::sites::has_same_setup;

/// The time in a round without changes is at most this old.
const STALE_MS: u64 = 250;
/// Minimum time between two checks of the list of sites.
const LIST_PACE: Duration = Duration::from_millis(50);
/// The pause between two steps of recording the keys of the first site, and the pause after a step has failed.
const RECORD_PAUSE: Duration = Duration::from_millis(10);
const RECORD_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Interval of the requests that keep the group awake. An idle group would sleep, and delay the next write by a round
/// trip.
const WAKE_EVERY: Duration = Duration::from_millis(250);

/// Runs on every member, as long as the shard is open. It wakes only on the leader of a site's shard.
pub async fn run(links: Arc<Links>, shard: Arc<Executor>) {
    let engine = shard.engine();
    let group = shard.group();
    loop {
        // Either the feed or the replica can learn of the site first.
        let is_site = |view: &View| view.sites().is_some();
        engine.reconfigured().until(|| engine.known(is_site) || engine.with(is_site)).await;
        group.leadership().until(|| group.is_leader()).await;

        tokio::select! {
            biased;
            () = group.leadership().until(|| !group.is_leader()) => {}
            () = lead(&links, &shard) => {}
        }

        // Only the count of bytes outlasts the senders.
        for (_, status) in links.senders.lock().range_mut((group.id(), 0)..=(group.id(), u16::MAX)) {
            *status = SenderStatus { sent_bytes: status.sent_bytes, ..SenderStatus::default() };
        }
    }
}

/// Runs a sender for each peer. Returns when the list of sites or the credentials have changed, or when the shard has
/// got its first bucket or lost its last.
async fn lead(links: &Links, shard: &Executor) {
    let engine = shard.engine();
    if engine.is_primary() {
        finish_recording(links).await;
    }

    let (sites, has_buckets) = engine.with(|view| (view.sites().cloned(), owns_buckets(view)));
    let is_peer = |id: u16| sites.as_ref().is_some_and(|sites| sites.cursor(id).is_some());
    links.senders.lock().retain(|(group, peer), _| *group != shard.group().id() || is_peer(*peer));
    let Some(sites) = sites else { return sleep(LIST_PACE).await };

    let is_unchanged = |view: &View| has_same_setup(view, &sites) && owns_buckets(view) == has_buckets;
    let changed = async {
        loop {
            let applied = engine.progress().next();
            if !engine.with(is_unchanged) {
                return;
            }
            sleep(LIST_PACE).await;
            applied.await;
        }
    };

    let mut senders = Vec::new();
    if has_buckets {
        for peer in sites.peers() {
            senders.push(Sender { links, shard, sites: &sites, peer }.run());
        }
    }
    if senders.is_empty() {
        return changed.await;
    }

    tokio::select! {
        biased;
        () = changed => {}
        _ = join(join_all(senders), keep_awake(shard)) => {}
    }
}

fn owns_buckets(view: &View) -> bool {
    view.layout().buckets != 0
}

/// Keeps the shard's group from sleeping. Never returns.
async fn keep_awake(shard: &Executor) {
    loop {
        let _ = shard.group().read_index().await;
        sleep(WAKE_EVERY).await;
    }
}

/// Records the rest of the keys that the first site had before it became one. A second site can join only afterwards.
async fn finish_recording(links: &Links) {
    while links.is_only_site() {
        let recording = links.recording_lock.lock().await;
        let is_complete = links.record_keys(Duration::ZERO).await;
        drop(recording);

        match is_complete {
            Ok(true) => return,
            Ok(false) => sleep(RECORD_PAUSE).await,
            Err(error) => {
                tracing::warn!(%error, "the site cannot record its keys");
                sleep(RECORD_RETRY_PAUSE).await;
            }
        }
    }
}

/// Sends the changes of one shard to one peer. The submodules add its methods.
struct Sender<'a> {
    links: &'a Links,
    shard: &'a Executor,
    /// The sites when this sender has started. Their cursors are outdated.
    sites: &'a Sites,
    peer: &'a Site,
}

impl Sender<'_> {
    fn update_status<T>(&self, change: impl FnOnce(&mut SenderStatus) -> T) -> T {
        change(self.links.senders.lock().entry((self.shard.group().id(), self.peer.id)).or_default())
    }

    /// Waits until this member has applied and synced all that any leader of the shard has sent so far.
    async fn catch_up_with_leaders(&self) -> Result<()> {
        self.shard.group().read_index().await.map_err(not_leading)?;
        self.synced_view().await.map(drop)
    }

    /// Returns a view with a recent time, whose entries a majority has synced.
    async fn synced_view(&self) -> Result<View> {
        let engine = self.shard.engine();
        let group = self.shard.group();
        // The step must not be forwarded: another leader may lack the entries of the view.
        let commit_sync_step = || group.propose_upkeep(steps::Step::SYNC.encode());

        // Only an entry advances the time of the state.
        let has_stale_time = engine.now_ms() > engine.with(View::now_ms) + STALE_MS;
        if has_stale_time {
            commit_sync_step().await.map_err(not_leading)?;
        }

        let view = engine.progress().find(|| engine.between_entries()).await;
        // A wrong value would stay at the other sites.
        self.shard.check_undisputed().map_err(|disputed| Error::Temporary(disputed.to_string()))?;
        if !group.commits_synced() {
            commit_sync_step().await.map_err(not_leading)?;
        }
        Ok(view)
    }
}

fn list_changed() -> Error {
    Error::Temporary("the list of sites has changed".into())
}

fn not_leading(error: impl std::fmt::Display) -> Error {
    Error::Temporary(format!("this site's own shard does not confirm its changes: {error}"))
}
