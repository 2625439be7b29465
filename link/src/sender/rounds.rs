//! Sends the rounds of an [`Exchange`], and decides when the next one begins.
//!
//! A round begins when something has changed and the pace allows it, or else when a heartbeat is due. Its pages are
//! encoded on a worker thread, and sent without waiting for replies as far as the window allows.

use std::iter::Peekable;
use std::time::Duration;

use futures_util::future::select;
use quorate_common::memory::local::Purpose;
use quorate_keyspace::sites::{Page, Progress, Round};
use quorate_keyspace::{Buckets, View};
use quorate_shard::shard::engine::{until_revoked, until_too_costly};
use tokio::time::{Instant, sleep, timeout};

use super::exchange::{Exchange, Probed};
use super::list_changed;
use super::window::{FASTEST_PACE, SMALLEST_PAGE};
use crate::error::{Error, Result};

/// The time after a round with [`BUSY_BYTES`] of changes, or one that only acknowledges the peer's. Each round costs
/// the peer a log entry, and makes concurrent writes copy what its view shares.
const BUSY_PACE: Duration = Duration::from_millis(30);
const BUSY_BYTES: usize = 4 << 10;
/// The time between two rounds without changes. They carry acks and time.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// At most this many [heavy](Page::is_heavy) pages have no reply.
const HEAVY_PAGES: usize = 2;
/// How often a sender asks whether an older peer was upgraded.
const UPGRADE_PACE: Duration = Duration::from_secs(10);
/// A sender has at most this many pages in memory: the one that it sends, and the next one with its body.
const PAGE_COPIES: usize = 3;

impl Exchange<'_> {
    /// Sends rounds. Returns when another probe is needed: the peer has rejected a page, buckets have moved here, or
    /// the peer may have been upgraded.
    pub(super) async fn send_rounds(&mut self, probed: &Probed) -> Result<()> {
        let sender = self.sender;
        let engine = sender.shard.engine();
        let probed_at = Instant::now();

        let mut progress = Progress::clone(&probed.progress);
        let mut sent_revision = 0;
        let mut heartbeat_at = probed_at;
        while !self.window.is_rejected {
            let began = Instant::now();
            let has_changed = engine.with(View::cells_changed_at) > sent_revision;
            let view = sender.synced_view().await?;

            let have_buckets_moved = view.layout().moves != probed.layout.moves;
            let may_upgrade = progress.may_upgrade(view.level()) && began > probed_at + UPGRADE_PACE;
            if have_buckets_moved || may_upgrade {
                break;
            }

            // From here on, only the round keeps the view's data.
            let mut round = self.round_of(&view, &progress)?;
            let must_drop_view = select(Box::pin(until_revoked(&view)), Box::pin(until_too_costly(&view)));
            sent_revision = view.revision();
            drop(view);

            // A heartbeat must reach every shard of the peer.
            let is_heartbeat = !has_changed || began >= heartbeat_at;
            if is_heartbeat {
                heartbeat_at = began + HEARTBEAT;
            } else {
                round = round.without_idle_shards();
            }
            progress = round.progress();
            self.observe_peer_cursor()?;

            let changed_bytes = tokio::select! {
                biased;
                _ = must_drop_view => {
                    Err(Error::Temporary("the round has kept too much old data; the next one continues".into()))
                }
                sent = self.send_pages(round) => sent,
            }?;

            let only_acknowledges = has_changed && changed_bytes == 0;
            let is_busy = changed_bytes >= BUSY_BYTES || only_acknowledges;
            let pace = self.window.pace.max(if is_busy { BUSY_PACE } else { FASTEST_PACE });
            let next_round_due = async {
                sleep(pace.saturating_sub(began.elapsed())).await;
                let changed = engine.progress().until(|| engine.with(View::cells_changed_at) > sent_revision);
                let _ = timeout(heartbeat_at.saturating_duration_since(Instant::now()), changed).await;
            };
            self.read_replies_until(next_round_due).await?;
        }
        Ok(())
    }

    /// Returns the round with the changes of a view that follow this progress.
    fn round_of(&self, view: &View, progress: &Progress) -> Result<Round> {
        let page_bytes = self.window.page_bytes.min(self.affordable_page_bytes(view.layout().buckets));
        let round = view.round(self.sender.peer.id, progress, page_bytes).ok_or_else(list_changed)?;
        Ok(round.after(&self.window.bookmarks))
    }

    /// Returns the size of a page at which all senders of the tenant fit into its account together.
    fn affordable_page_bytes(&self, buckets: Buckets) -> usize {
        let tenant_bytes = self.sender.shard.engine().memory().local.work_limit();
        let shard_bytes = tenant_bytes / Buckets::BITS as usize * buckets.count_ones() as usize;
        let peers = self.sender.sites.peers().count().max(1);
        (shard_bytes / PAGE_COPIES / peers).max(SMALLEST_PAGE)
    }

    /// Notes in the sender's status how far the peer's own rounds have arrived.
    fn observe_peer_cursor(&self) -> Result<()> {
        let sender = self.sender;
        let cursor =
            sender.shard.engine().with(|view| view.sites()?.cursor(sender.peer.id)).ok_or_else(list_changed)?;
        sender.update_status(|status| status.observe(cursor));
        Ok(())
    }

    /// Handles replies until the next round is `due` and the window has room, or until the peer rejects a page. So the
    /// next view is taken only when its first page can leave.
    async fn read_replies_until(&mut self, due: impl Future<Output = ()>) -> Result<()> {
        let mut due = std::pin::pin!(due);
        let mut is_due = false;
        while !self.window.is_rejected && (!is_due || self.window.is_full()) {
            let time_left = self.window.time_left(Instant::now());
            tokio::select! {
                biased;
                readable = timeout(time_left, self.peer.readable()) => {
                    readable.map_err(|_| self.peer.timeout_error())??;
                    self.read_reply().await?;
                }
                () = &mut due, if !is_due => is_due = true,
            }
        }
        Ok(())
    }

    /// Sends the pages of a round, until the peer rejects one. Returns the size of their changes.
    async fn send_pages(&mut self, round: Round) -> Result<usize> {
        let shard = self.sender.shard;
        let charge = shard.engine().memory().local.work_charge(Purpose::Pages);

        let mut changed_bytes = 0;
        let mut unsent = Some(Box::new(round.peekable()));
        while let Some(pages) = unsent {
            let Encoded { page, rest } = shard.workers().blocking(move || encode_next(pages)).await?;
            unsent = rest;
            let Some(page) = page else { break };

            // If another page follows, it is encoded already.
            let pages_in_memory = if unsent.is_some() { 2 } else { 1 };
            charge.set(page.bytes.len() * pages_in_memory);

            self.make_room_for(&page).await?;
            if self.window.is_rejected {
                break;
            }

            changed_bytes += page.changed_bytes;
            self.window.record_page(page.bytes.len(), page.receipt, Instant::now());
            let sent = timeout(self.window.timeout(), self.peer.merge(&page.bytes)).await;
            let sent_bytes = sent.map_err(|_| self.peer.timeout_error())??;
            self.sender.update_status(|status| status.sent_bytes += sent_bytes as u64);
        }
        Ok(changed_bytes)
    }

    /// Handles replies until a page may be sent.
    async fn make_room_for(&mut self, page: &Page) -> Result<()> {
        let most_unanswered = if page.must_wait {
            0
        } else if page.is_heavy {
            HEAVY_PAGES - 1
        } else {
            usize::MAX
        };

        loop {
            let unanswered = self.window.unanswered_pages();
            let has_room = !self.window.is_full() && unanswered <= most_unanswered;
            // Replies that have arrived are progress, even if the connection fails during the next page.
            if has_room && (unanswered == 0 || !self.peer.is_readable()) {
                return Ok(());
            }
            self.await_reply().await?;
        }
    }
}

/// The pages of a round that were not sent yet.
type Pages = Box<Peekable<Round>>;

/// The result of [`encode_next`].
struct Encoded {
    page: Option<Page>,
    /// `None` if no page follows.
    rest: Option<Pages>,
}

/// Encodes the next page, and the one after it. After the last page, the calling thread drops the round and its view,
/// which may take long.
fn encode_next(mut pages: Pages) -> Encoded {
    let page = pages.next();
    let rest = pages.peek().is_some().then_some(pages);
    Encoded { page, rest }
}
