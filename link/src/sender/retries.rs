//! The outer loop of a [`Sender`]: it connects to the addresses of its peer in turn, and reports why each connection
//! has ended.

use std::convert::Infallible;
use std::time::Duration;

use quorate_raft::Backoff;
use tokio::time::{Instant, sleep};

use super::Sender;
use super::exchange::Exchange;
use super::window::Window;
use crate::address::Credentials;
use crate::error::{Error, Result};
use crate::peer::Peer;

/// The first pause before a sender tries its peer again. Nothing signals that another site has recovered.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// The limit up to which that pause doubles.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// The longest pause if an operator has to act. After a connection that has lasted longer, the pauses start again with
/// the first.
const FATAL_PAUSE: Duration = Duration::from_secs(5);
/// The number of attempts whose errors are not logged while a peer joins.
const QUIET_ATTEMPTS: usize = 4;
/// Maximum number of different errors that are logged until a connection lasts.
const MOST_LOGGED: usize = 32;

impl Sender<'_> {
    /// Sends changes to the peer. Never returns.
    pub(super) async fn run(self) {
        let mut pauses = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        let mut logged = Vec::new();
        let mut window = Window::new(Instant::now());
        for attempt in 0..=usize::MAX {
            let began = Instant::now();
            let address = self.peer.addresses.get(attempt % self.peer.addresses.len().max(1));
            let Err(error) = self.connect_and_send(address.map_or("", String::as_str), &mut window).await;

            let text = explain(&error, &window);
            window.restart();
            let was_connected = self.update_status(|status| {
                status.error = Some(text.clone());
                std::mem::take(&mut status.is_connected)
            });

            let has_lasted = was_connected && began.elapsed() > FATAL_PAUSE;
            if has_lasted {
                pauses.reset();
                logged.clear();
            }

            // A peer is listed a moment before it becomes a site, and rejects the token until then.
            let is_joining = self.sites.cursor(self.peer.id).is_some_and(|cursor| cursor.revision == 0);
            let is_expected = is_joining && attempt < QUIET_ATTEMPTS;
            if !is_expected && !logged.contains(&text) && logged.len() < MOST_LOGGED {
                tracing::warn!(peer = %self.peer.name, error = %text, "cannot send changes to another site; retrying");
                logged.push(text);
            }

            let longest = if matches!(error, Error::Fatal(_)) { FATAL_PAUSE } else { LONGEST_PAUSE };
            sleep(pauses.next_pause_up_to(longest)).await;
        }
    }

    /// Connects to one address, and sends changes until something fails.
    async fn connect_and_send(&self, address: &str, window: &mut Window) -> Result<Infallible> {
        let credentials = self.credentials().await?;
        let peer = Peer::open(address, &credentials, self.sites.token()).await?;
        Exchange { sender: self, peer, window }.run().await
    }

    /// Returns exactly the credentials that this shard's state names. Other credentials could send the token without
    /// TLS.
    async fn credentials(&self) -> Result<Credentials> {
        // This member may know an older or a newer state of the primary shard.
        let are_current = || self.links.has_credentials_of(self.sites);
        if !are_current() {
            self.links.primary.catch_up().await?;
        }

        let were_current = are_current();
        let credentials = self.links.site_credentials().await?;
        if !were_current || !are_current() {
            return Err(Error::Temporary("the credentials of the site have changed".into()));
        }
        Ok(credentials)
    }
}

/// Returns the text of the error that has ended a connection, with a hint if a huge page may have caused it.
fn explain(error: &Error, window: &Window) -> String {
    // A server closes the connection without a reply if a request exceeds that limit.
    if matches!(error, Error::Temporary(_)) && window.has_oversized_page() {
        return format!("{error}. One element is very large: check client-query-buffer-limit at the peer");
    }
    error.to_string()
}
