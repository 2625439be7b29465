//! The task of every member that talks to the other sites about anything but changes: messages, reads and clocks.
//!
//! It has its own connections, so none of this delays a change. Invariant: it sends no message twice.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all, select_ok};
use quorate_common::hub::outbound::{Item, Lane};
use quorate_keyspace::sites::{Site, Sites};
use tokio::time::{Instant, sleep, timeout};

use crate::error::{Error, Result};
use crate::links::Links;
use crate::peer::{Answerer, Contact, Peer};

/// The time between two looks at the list of sites and at the lag, and between two attempts to reach a peer.
const PACE: Duration = Duration::from_millis(250);
/// The time between two comparisons of the clocks.
const SLOW_PACE: Duration = Duration::from_secs(2);
/// A peer counts as down if no member answers within this time. It also bounds the error of a measured skew.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// A member that does not lead asks a peer only above this lag. An idle peer has up to a second.
const SUSPICIOUS_LAG_MS: u64 = 1500;
/// Messages wait at most this long for the writes that were acknowledged before them.
const WRITES_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs as long as the tenant is open. It wakes only at a site.
pub async fn run(links: Arc<Links>) {
    let engine = links.executor.engine();
    loop {
        let sites = engine.reconfigured().find(|| links.sites()).await;
        links.contacts.lock().retain(|id, _| sites.cursor(*id).is_some());
        let is_same = |now: &Sites| now.list() == sites.list() && now.credentials() == sites.credentials();
        let changed = async {
            loop {
                let applied = engine.progress().next();
                if !engine.known(|view| view.sites().is_some_and(is_same)) {
                    return;
                }
                sleep(PACE).await;
                applied.await;
            }
        };

        let mut tasks = Vec::new();
        for peer in sites.peers() {
            let channel = || Channel { links: &links, sites: &sites, peer, connection: None };
            tasks.push(join(channel().forward(), channel().watch()));
        }
        tokio::select! {
            biased;
            () = changed => {}
            _ = join(join_all(tasks), std::future::pending::<()>()) => {}
        }
    }
}

/// A connection to any member of a peer that serves requests.
struct Channel<'a> {
    links: &'a Links,
    sites: &'a Sites,
    peer: &'a Site,
    connection: Option<Peer>,
}

impl Channel<'_> {
    /// Tries all addresses at once. Returns the first member that answers, if it knows these requests.
    async fn connect(&mut self) -> Result<Option<Answerer>> {
        let credentials = self.links.site_credentials().await?;
        if self.links.site_credentials_id().unwrap_or(0) != self.sites.credentials() || self.peer.addresses.is_empty() {
            return Err(Error::Temporary("the site has changed".into()));
        }

        let (token, mut attempts) = (self.sites.token(), Vec::new());
        for address in &self.peer.addresses {
            let credentials = &credentials;
            attempts.push(Box::pin(async move {
                let mut connection = Peer::open(address, credentials, token).await?;
                connection.time().await.map(|answerer| (connection, answerer))
            }));
        }
        let ((connection, answerer), _) = select_ok(attempts).await?;

        if answerer.is_some_and(|answerer| answerer.site != self.peer.id) {
            return Err(Error::Temporary("another site answers".into()));
        }
        self.connection = answerer.map(|_| connection);
        Ok(answerer)
    }

    /// Sends what this member has for the peer. Never returns.
    async fn forward(mut self) {
        let (links, peer) = (self.links, self.peer.id);
        let (lane, mut batch) = (links.tenant.hub.outbound().lane(), Vec::new());
        loop {
            (batch, ()) = join(next_batch(links, &lane, peer), self.deliver(&lane, batch)).await;
        }
    }

    async fn deliver(&mut self, lane: &Lane<'_>, batch: Vec<Item>) {
        let (mut messages, mut reads) = (Vec::<&[u8]>::new(), Vec::<&[u8]>::new());
        for item in &batch {
            match item {
                Item::Message { sharded, channel, payload } => {
                    messages.extend([if *sharded { &b"1"[..] } else { b"0" }, channel, payload]);
                }
                Item::Reads(bytes) => reads.push(bytes),
            }
        }

        for (name, args, count) in [("PUBLISH", &messages, messages.len() / 3), ("TOUCH", &reads, 0)] {
            if !args.is_empty() && self.call(name, args).await.is_err() {
                // Otherwise those that wait would arrive minutes late.
                let waiting = if self.connect().await.is_err() { lane.clear() } else { 0 };
                self.links.tenant.metrics.messages_lost.add((count + waiting) as u64);
                sleep(PACE).await;
            }
        }
    }

    async fn call(&mut self, name: &str, args: &[&[u8]]) -> Result<()> {
        // The peer may have closed it while it was idle.
        if self.connection.as_mut().is_none_or(Peer::is_readable) {
            self.connection = None;
            self.connect().await?;
        }
        let Some(mut connection) = self.connection.take() else {
            sleep(SLOW_PACE).await;
            return Err(Error::Fatal("the peer needs an upgrade".into()));
        };

        connection.call(name, args).await?;
        self.connection = Some(connection);
        Ok(())
    }

    /// Keeps the peer's entry in [`Links::contacts`] current. Never returns.
    async fn watch(mut self) {
        let (links, id) = (self.links, self.peer.id);
        let update = |change: &dyn Fn(&mut Contact)| change(links.contacts.lock().entry(id).or_default());
        let mut compare_at = Instant::now();
        loop {
            let is_lagging = links.lag_ms(id).is_none_or(|lag| lag > SUSPICIOUS_LAG_MS);
            if !is_lagging {
                // If it falls silent now, this site must not fail its check until a request times out.
                update(&|contact| contact.is_down = true);
            }

            if is_lagging || links.executor.group().is_leader() && compare_at <= Instant::now() {
                let skew = timeout(ANSWER_TIMEOUT, self.measure_skew()).await.ok().and_then(Result::ok);
                update(&|contact| {
                    (contact.is_down, contact.clock_skew_ms) = (skew.is_none() || !is_lagging, skew.flatten())
                });
                compare_at = Instant::now() + SLOW_PACE;
            }
            sleep(PACE).await;
        }
    }

    /// `None` if the peer is too old to tell its time.
    async fn measure_skew(&mut self) -> Result<Option<i64>> {
        let (engine, mut connection) = (self.links.executor.engine(), self.connection.take());
        let began_ms = engine.now_ms();
        let mut answerer = match &mut connection {
            Some(connection) => connection.time().await.ok().flatten(),
            None => None,
        };
        match answerer {
            Some(_) => self.connection = connection,
            None => answerer = self.connect().await?,
        }

        let middle_ms = began_ms.midpoint(engine.now_ms());
        Ok(answerer.map(|answerer| answerer.now_ms.wrapping_sub(middle_ms).cast_signed()))
    }
}

/// A message often announces a write, so it follows the writes before it.
async fn next_batch(links: &Links, lane: &Lane<'_>, peer: u16) -> Vec<Item> {
    let batch = lane.take().await;
    if batch.iter().any(|item| matches!(item, Item::Message { .. })) {
        let until = Instant::now() + WRITES_TIMEOUT;
        let _ = links.router.wait_for_site(peer, until).await;
    }
    batch
}
