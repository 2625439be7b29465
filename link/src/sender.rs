//! The task of a shard's leader that sends the shard's changes to the other sites.
//!
//! After any error, and on a new leader, it asks the peer where to continue. It only remembers how far it has got
//! within large buckets.
//! Invariant: it sends only what a majority has synced, because the revisions of a site must never go back.

use std::convert::Infallible;
use std::iter::Peekable;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use quorate_common::metrics::local::Purpose;
use quorate_keyspace::sites::{Page, Progress, Reply, Round, Site, Sites, Step};
use quorate_keyspace::{Buckets, Layout, View, level, steps};
use quorate_raft::Backoff;
use quorate_shard::shard::engine::{until_revoked, until_too_costly};
use quorate_shard::shard::executor::Executor;
use tokio::time::{Instant, sleep, timeout};

use crate::address::Credentials;
use crate::error::{Error, Result};
use crate::links::Links;
use crate::peer::{Peer, SenderStatus};
use crate::window::{PACE, SMALLEST_PAGE, Window};

/// The time after a round with this many bytes of changes, or one that only acknowledges the peer's. Each round costs
/// the peer a log entry, and makes concurrent writes copy what its view shares.
const BUSY_PACE: Duration = Duration::from_millis(30);
const BUSY_BYTES: usize = 4 << 10;
/// The time between two rounds without changes. They carry acks and time.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// The time in such a round is at most this old.
const STALE_MS: u64 = 250;
/// At most this many [heavy](Page::is_heavy) pages have no reply.
const HEAVY_PAGES: usize = 2;
/// How often a sender asks whether an older peer was upgraded.
const UPGRADE_PACE: Duration = Duration::from_secs(10);
/// A sender has at most this many pages in memory: the one that it sends, and the next one with its body.
const PAGE_COPIES: usize = 3;
/// The first pause before a sender tries its peer again. Nothing signals that another site has recovered.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// The limit up to which that pause doubles. A site that cannot record its keys also retries after this time.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// The longest pause if an operator has to act. After a connection that has lasted longer, the pauses start again with
/// the first.
const FATAL_PAUSE: Duration = Duration::from_secs(5);
/// Minimum time between two checks of the list of sites.
const LIST_PACE: Duration = Duration::from_millis(50);
/// Interval of the requests that keep the group awake. An idle group would sleep, and delay the next write by a round
/// trip.
const WAKE_EVERY: Duration = Duration::from_millis(250);

/// Runs on every member, as long as the shard is open. It wakes only on the leader of a site's shard.
pub async fn run(links: Arc<Links>, shard: Arc<Executor>) {
    let (engine, group) = (shard.engine(), shard.group());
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
        for (_, status) in links.senders.lock().range_mut((group.id(), 0)..=(group.id(), u16::MAX)) {
            *status = SenderStatus { sent_bytes: status.sent_bytes, ..SenderStatus::default() };
        }
    }
}

/// Records the keys that all shards of the first site had before.
async fn record(links: &Links) {
    // A second site can join only afterwards.
    while links.sites().is_some_and(|sites| sites.list().len() == 1) {
        let recording = links.recording.lock().await;
        let done = links.record(Duration::ZERO).await;
        drop(recording);
        match done {
            Ok(true) => return,
            Ok(false) => sleep(PACE).await,
            Err(error) => {
                tracing::warn!(%error, "the site cannot record its keys");
                sleep(LONGEST_PAUSE).await;
            }
        }
    }
}

/// Runs a sender for each peer. Returns when the list of sites or the credentials have changed, or when the shard has
/// got its first bucket or lost its last.
async fn lead(links: &Links, shard: &Executor) {
    let (engine, group) = (shard.engine(), shard.group());
    if engine.is_primary() {
        record(links).await;
    }
    let (sites, has_buckets) = engine.with(|view| (view.sites().cloned(), view.layout().buckets != 0));
    let is_peer = |id: u16| sites.as_ref().is_some_and(|sites| sites.cursor(id).is_some());
    links.senders.lock().retain(|(shard, peer), _| *shard != group.id() || is_peer(*peer));
    let Some(sites) = sites else { return sleep(LIST_PACE).await };
    let is_same = |now: &Sites| now.list() == sites.list() && now.credentials() == sites.credentials();
    let changed = async {
        loop {
            let applied = engine.progress().next();
            if !engine.with(|view| view.sites().is_some_and(is_same) && has_buckets == (view.layout().buckets != 0)) {
                return;
            }
            sleep(LIST_PACE).await;
            applied.await;
        }
    };
    // A group that sleeps would delay the next write and the next page by a round trip.
    let stay_awake = async {
        while has_buckets && sites.peers().next().is_some() {
            let _ = group.read_index().await;
            sleep(WAKE_EVERY).await;
        }
    };
    let mut senders = Vec::new();
    for peer in sites.peers().filter(|_| has_buckets) {
        senders.push(Sender { links, shard, sites: &sites, peer }.run());
    }
    let work = async {
        join(join_all(senders), stay_awake).await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        biased;
        () = changed => {}
        () = work => {}
    }
}

/// Sends to one peer.
struct Sender<'a> {
    links: &'a Links,
    shard: &'a Executor,
    sites: &'a Sites,
    peer: &'a Site,
}

impl Sender<'_> {
    /// Tries the peer's addresses in turn. Never returns.
    async fn run(self) {
        let mut pauses = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        let mut logged = Vec::new();
        let mut window = Window::new(Instant::now());
        for attempt in 0_usize.. {
            let began = Instant::now();
            let address = self.peer.addresses.get(attempt % self.peer.addresses.len().max(1));
            let Err(error) = self.connect(address.map_or("", String::as_str), &mut window).await;

            // A server closes the connection without a reply if a request exceeds that limit.
            let hint = ". One element is very large: check client-query-buffer-limit at the peer";
            let is_too_large =
                matches!(error, Error::Temporary(_)) && window.largest() > 2 * window.page_bytes.max(1 << 19);
            let text = format!("{error}{}", if is_too_large { hint } else { "" });

            window.restart();
            let was_connected = self.update(|status| {
                status.error = Some(text.clone());
                std::mem::take(&mut status.is_connected)
            });
            if was_connected && began.elapsed() > FATAL_PAUSE {
                pauses.reset();
                logged.clear();
            }

            // A peer is listed a moment before it becomes a site, and rejects the token until then.
            let is_joining = attempt < 4 && self.sites.cursor(self.peer.id).is_some_and(|cursor| cursor.revision == 0);
            if !is_joining && !logged.contains(&text) && logged.len() < 32 {
                tracing::warn!(peer = %self.peer.name, error = %text, "cannot send changes to another site; retrying");
                logged.push(text);
            }

            let longest = if matches!(error, Error::Fatal(_)) { FATAL_PAUSE } else { LONGEST_PAUSE };
            sleep(pauses.next_pause_up_to(longest)).await;
        }
    }

    fn update<T>(&self, change: impl FnOnce(&mut SenderStatus) -> T) -> T {
        change(self.links.senders.lock().entry((self.shard.group().id(), self.peer.id)).or_default())
    }

    /// This member may know an older or a newer state of the primary shard. Other credentials could send the token
    /// without TLS.
    async fn credentials(&self) -> Result<Credentials> {
        let is_current = || self.links.site_credentials_id().unwrap_or(0) == self.sites.credentials();
        let primary = &self.links.executor;
        if !is_current() {
            primary.catch_up().await?;
        }
        let (was_current, credentials) = (is_current(), self.links.site_credentials().await?);
        if was_current && is_current() {
            Ok(credentials)
        } else {
            Err(Error::Temporary("the credentials of the site have changed".into()))
        }
    }

    /// Exchanges the lists, asks where to continue, and sends rounds until something fails.
    async fn connect(&self, address: &str, window: &mut Window) -> Result<Infallible> {
        let (links, id) = (self.links, self.peer.id);
        let mut peer = Peer::open(address, &self.credentials().await?, self.sites.token()).await?;
        // A new leader may not have applied all that its predecessor has sent.
        self.shard.group().read_index().await.map_err(not_leading)?;
        drop(self.synced_view().await?);
        match peer.hello(self.sites.own(), id, self.sites.list()).await? {
            Reply::List(list) if list == self.sites.list() => {}
            Reply::List(list) => drop(links.site_step(Step::Hello { from: id, list }).await?),
            other => return Err(self.rejected(&mut peer, other).await),
        }
        let mut rejected = None;
        loop {
            let (probe, before, Layout { buckets, moves, .. }) =
                self.shard.engine().with(|view| (view.probe(id), view.sites().cloned(), view.layout()));
            peer.merge(&probe.ok_or_else(no_peer)?).await?;
            let reply = peer.reply().await?;
            let before = before.ok_or_else(no_peer)?;
            if self.find_rollback(&reply, &before).is_some() {
                // The peer may have the changes of a newer leader.
                self.shard.group().read_index().await.map_err(not_leading)?;
                drop(self.synced_view().await?);
            }
            if let Some(rolled_back) = self.find_rollback(&reply, &before) {
                return Err(self.stop_for(rolled_back).await);
            }

            match reply {
                Reply::Resume(progress)
                    if progress.buckets() & buckets == buckets && rejected.as_ref() != Some(&progress) =>
                {
                    self.send_rounds(&mut peer, (*progress).clone(), moves, window).await?;
                    // Another attempt from this position would fail again.
                    rejected = window.is_rejected.then_some(progress);
                }
                other => return Err(self.rejected(&mut peer, other).await),
            }
            while window.len() > 0 {
                self.await_reply(&mut peer, window).await?;
            }
            window.is_rejected = false;
        }
    }

    /// The site that has lost changes which the other one knows. `before` is older than the reply to the probe.
    fn find_rollback(&self, reply: &Reply, before: &Sites) -> Option<u16> {
        let ids = [self.peer.id, before.own()];
        let marked = ids.into_iter().find(|id| before.is_rolled_back(*id));
        let Reply::Resume(progress) = reply else { return marked };
        let engine = self.shard.engine();
        // A replica that has dropped its damaged state looks like one that went back.
        let is_beyond = || {
            engine.with(|view| {
                progress.is_beyond(view.layout().buckets, view.revision()) && !engine.integrity().is_damaged()
            })
        };
        marked.or(progress.is_behind_acks(before, ids[0]).then_some(ids[0])).or_else(|| is_beyond().then_some(ids[1]))
    }

    /// Records that a site was rolled back. The revisions would soon hide it.
    async fn stop_for(&self, id: u16) -> Error {
        let is_new = self.shard.engine().with(|view| view.sites().is_some_and(|sites| !sites.is_rolled_back(id)));
        if is_new
            && self.links.router.level() >= level::SITES_V2
            && let Err(error) = self.links.site_step(Step::RolledBack(id)).await
        {
            return error;
        }
        let name = self.sites.get(id).map_or("", |site| &site.name);
        Error::Fatal(format!(
            "the disks of the site {name} went back to an earlier state, so the sites exchange no changes. Remove {name}, and let \
             it leave and join again empty"
        ))
    }

    /// Returns when the sender has to ask again where to continue, because buckets have moved at either site.
    async fn send_rounds(
        &self,
        peer: &mut Peer,
        mut progress: Progress,
        moves: u64,
        window: &mut Window,
    ) -> Result<()> {
        let engine = self.shard.engine();
        let (mut sent, mut heartbeat_at, probed_at) = (0, Instant::now(), Instant::now());
        loop {
            let began = Instant::now();
            let has_changed = engine.with(View::cells_changed_at) > sent;
            let view = self.synced_view().await?;
            let may_upgrade = progress.may_upgrade(view.level()) && began > probed_at + UPGRADE_PACE;
            if view.layout().moves != moves || may_upgrade {
                return Ok(());
            }
            let page_bytes = window.page_bytes.min(self.largest_page(view.layout().buckets));
            let mut round =
                view.round(self.peer.id, &progress, page_bytes).ok_or_else(no_peer)?.after(&window.bookmarks);
            let revoked =
                futures_util::future::select(Box::pin(until_revoked(&view)), Box::pin(until_too_costly(&view)));
            sent = view.revision();
            drop(view);
            if has_changed && began < heartbeat_at {
                round = round.without_idle_shards();
            } else {
                heartbeat_at = began + HEARTBEAT;
            }
            progress = round.progress();
            let cursor = engine.with(|view| view.sites()?.cursor(self.peer.id)).ok_or_else(no_peer)?;
            self.update(|status| status.observe(cursor));
            let changed_bytes = tokio::select! {
                biased;
                _ = revoked => Err(Error::Temporary("the round has kept too much old data; the next one continues".into())),
                sent = self.send_pages(peer, round, window) => sent,
            }?;
            if window.is_rejected {
                return Ok(());
            }

            let is_busy = changed_bytes >= BUSY_BYTES || has_changed && changed_bytes == 0;
            let pace = window.pace.max(if is_busy { BUSY_PACE } else { PACE });
            let mut due = std::pin::pin!(async {
                sleep(pace.saturating_sub(began.elapsed())).await;
                let changed = engine.progress().until(|| engine.with(View::cells_changed_at) > sent);
                let _ = timeout(heartbeat_at.saturating_duration_since(Instant::now()), changed).await;
            });
            // The next view is taken only when its first page can leave.
            let mut is_due = false;
            while !is_due || window.is_full() {
                let patience = window.patience(Instant::now());
                tokio::select! {
                    biased;
                    readable = timeout(patience, peer.readable()) => readable.map_err(|_| peer.silent())??,
                    () = &mut due, if !is_due => {
                        is_due = true;
                        continue;
                    }
                }
                self.take_reply(peer, window).await?;
                if window.is_rejected {
                    return Ok(());
                }
            }
        }
    }

    /// The size of a page at which all senders of the tenant fit into its account together.
    fn largest_page(&self, buckets: Buckets) -> usize {
        let of_shard =
            self.shard.engine().memory().local.work_limit() / Buckets::BITS as usize * buckets.count_ones() as usize;
        (of_shard / PAGE_COPIES / self.sites.peers().count().max(1)).max(SMALLEST_PAGE)
    }

    /// Sends the pages of a round, until the peer rejects one. Returns the size of their changes.
    async fn send_pages(&self, peer: &mut Peer, round: Round, window: &mut Window) -> Result<usize> {
        let charge = self.shard.engine().memory().local.work_charge(Purpose::Pages);
        let (mut rest, mut changed_bytes) = (Some(Box::new(round.peekable())), 0);
        while let Some(pages) = rest {
            let (page, later) = self.shard.workers().blocking(move || next_page(pages)).await?;
            rest = later;
            let Some(page) = page else { break };
            // The next page is encoded already.
            charge.set(page.bytes.len() * if rest.is_some() { 2 } else { 1 });

            // Replies that have arrived are progress, even if the connection fails during the next page.
            let most = if page.must_wait {
                0
            } else if page.is_heavy {
                HEAVY_PAGES - 1
            } else {
                usize::MAX
            };
            while window.is_full() || window.len() > most || window.len() > 0 && peer.is_readable() {
                self.await_reply(peer, window).await?;
            }
            if window.is_rejected {
                break;
            }

            changed_bytes += page.changed_bytes;
            window.sent(page.bytes.len(), page.receipt, Instant::now());
            let sent = timeout(window.allowance(), peer.merge(&page.bytes)).await;
            let bytes = sent.map_err(|_| peer.silent())??;
            self.update(|status| status.sent_bytes += bytes as u64);
        }
        Ok(changed_bytes)
    }

    async fn await_reply(&self, peer: &mut Peer, window: &mut Window) -> Result<()> {
        timeout(window.patience(Instant::now()), peer.readable()).await.map_err(|_| peer.silent())??;
        self.take_reply(peer, window).await
    }

    async fn take_reply(&self, peer: &mut Peer, window: &mut Window) -> Result<()> {
        let reply = peer.reply().await?;
        window.is_rejected |= matches!(reply, Reply::Resume(_));
        match reply {
            Reply::Done if window.accepted(Instant::now()) => {
                self.update(|status| (status.is_connected, status.error) = (true, None));
            }
            Reply::Resume(_) if window.accepted(Instant::now()) => {}
            other => return Err(self.rejected(peer, other).await),
        }
        Ok(())
    }

    /// Handles a reply that ends the connection. It borrows the peer mutably, because a connection is not `Sync`.
    async fn rejected(&self, peer: &mut Peer, reply: Reply) -> Error {
        if let Some(id) = reply.rolled_back(self.peer.id).filter(|id| [self.peer.id, self.sites.own()].contains(id)) {
            return self.stop_for(id).await;
        }
        if reply != Reply::Removed {
            return peer.unexpected(&reply);
        }
        tracing::warn!(peer = %self.peer.name, "another site has removed this one: run 'quorate site leave'");
        let removed = self.links.site_step(Step::Remove(self.sites.own())).await;
        removed.err().unwrap_or_else(no_peer)
    }

    /// A view with a recent time, whose entries a majority has synced.
    async fn synced_view(&self) -> Result<View> {
        let (engine, group) = (self.shard.engine(), self.shard.group());
        // The step must not be forwarded: another leader may lack the entries of the view.
        let commit_step = || group.propose_upkeep(steps::Step::SYNC.encode());
        if engine.now_ms() > engine.with(View::now_ms) + STALE_MS {
            commit_step().await.map_err(not_leading)?;
        }
        let view = engine.progress().find(|| engine.between_entries()).await;
        if !group.commits_synced() {
            commit_step().await.map_err(not_leading)?;
        }
        Ok(view)
    }
}

type Pages = Box<Peekable<Round>>;

/// Encodes the next page. Also returns the rest, if there is any; otherwise this thread drops the round's view.
fn next_page(mut pages: Pages) -> (Option<Page>, Option<Pages>) {
    let page = pages.next();
    (page, pages.peek().is_some().then_some(pages))
}

fn no_peer() -> Error {
    Error::Temporary("the list of sites has changed".into())
}

fn not_leading(error: impl std::fmt::Display) -> Error {
    Error::Temporary(format!("this site's own shard does not confirm its changes: {error}"))
}
