//! One connection of a [`Sender`] to its peer:
//!
//! 1. The sites exchange their lists.
//! 2. The sender *probes*: it sends a page without changes, which the peer answers with its [`Progress`].
//! 3. The sender sends rounds from there (`rounds.rs`), until the peer rejects a page or buckets move.
//! 4. It waits for the remaining replies, and probes again.

use std::convert::Infallible;

use quorate_keyspace::Layout;
use quorate_keyspace::sites::{Progress, Reply, Step};
use tokio::time::{Instant, timeout};

use super::window::Window;
use super::{Sender, list_changed};
use crate::error::{Error, Result};
use crate::peer::Peer;

/// A connection to the peer, and the pages on it that have no reply.
pub(super) struct Exchange<'a> {
    pub(super) sender: &'a Sender<'a>,
    pub(super) peer: Peer,
    pub(super) window: &'a mut Window,
}

/// The result of a probe.
pub(super) struct Probed {
    /// How far the peer has the changes of this site.
    pub(super) progress: Box<Progress>,
    /// The buckets of this shard when it has sent the probe.
    pub(super) layout: Layout,
}

impl Exchange<'_> {
    /// Sends changes until something fails.
    pub(super) async fn run(mut self) -> Result<Infallible> {
        // A new leader may not have applied all that its predecessor has sent.
        self.sender.catch_up_with_leaders().await?;
        self.exchange_lists().await?;

        // The progress from which the peer has rejected a page. Another attempt from there would fail again.
        let mut rejected_progress = None;
        loop {
            let probed = self.probe().await?;
            let covers_all_buckets = probed.progress.buckets() & probed.layout.buckets == probed.layout.buckets;
            if !covers_all_buckets || rejected_progress.as_ref() == Some(&probed.progress) {
                return Err(self.fail_with(Reply::Resume(probed.progress)).await);
            }

            self.send_rounds(&probed).await?;
            rejected_progress = self.window.is_rejected.then_some(probed.progress);

            while self.window.unanswered_pages() > 0 {
                self.await_reply().await?;
            }
            self.window.is_rejected = false;
        }
    }

    /// Sends this site's list of sites, and merges the peer's if that differs.
    async fn exchange_lists(&mut self) -> Result<()> {
        let Sender { links, sites, peer: site, .. } = *self.sender;
        match self.peer.hello(sites.own(), site.id, sites.list()).await? {
            Reply::List(list) if list == sites.list() => Ok(()),
            Reply::List(list) => links.site_step(Step::Hello { from: site.id, list }).await.map(drop),
            other => Err(self.fail_with(other).await),
        }
    }

    /// Asks the peer where to continue. Fails if its answer shows that either site was rolled back.
    async fn probe(&mut self) -> Result<Probed> {
        let sender = self.sender;
        // All three come from the same state.
        let (page, sites_before, layout) =
            sender.shard.engine().with(|view| (view.probe(sender.peer.id), view.sites().cloned(), view.layout()));
        self.peer.merge(&page.ok_or_else(list_changed)?).await?;
        let reply = self.peer.reply().await?;

        sender.check_rollback(&reply, &sites_before.ok_or_else(list_changed)?).await?;
        match reply {
            Reply::Resume(progress) => Ok(Probed { progress, layout }),
            other => Err(self.fail_with(other).await),
        }
    }

    /// Waits for the reply to the oldest page, and handles it.
    pub(super) async fn await_reply(&mut self) -> Result<()> {
        let readable = timeout(self.window.time_left(Instant::now()), self.peer.readable()).await;
        readable.map_err(|_| self.peer.timeout_error())??;
        self.read_reply().await
    }

    /// Handles the reply to the oldest page, which has begun to arrive.
    pub(super) async fn read_reply(&mut self) -> Result<()> {
        let reply = self.peer.reply().await?;
        match reply {
            Reply::Done => {}
            Reply::Resume(_) => self.window.record_rejection(),
            other => return Err(self.fail_with(other).await),
        }

        let was_awaited = self.window.record_reply(Instant::now());
        if !was_awaited {
            return Err(self.fail_with(reply).await);
        }

        if reply == Reply::Done {
            self.sender.update_status(|status| {
                status.is_connected = true;
                status.error = None;
            });
        }
        Ok(())
    }

    /// Acts on a reply that ends the connection, and returns its error.
    async fn fail_with(&mut self, reply: Reply) -> Error {
        let sender = self.sender;
        let own_id = sender.sites.own();
        if let Some(id) = reply.rolled_back(sender.peer.id)
            && (id == sender.peer.id || id == own_id)
        {
            return sender.mark_rolled_back(id).await;
        }

        if reply == Reply::Removed {
            tracing::warn!(peer = %sender.peer.name, "another site has removed this one: run 'quorate site leave'");
            let removed = sender.links.site_step(Step::Remove(own_id)).await;
            return removed.err().unwrap_or_else(list_changed);
        }
        self.peer.unexpected(&reply)
    }
}
