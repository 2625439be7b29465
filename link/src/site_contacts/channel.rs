//! A connection to any member of a peer, which is opened when it is needed.

use std::time::Duration;

use futures_util::future::select_ok;
use quorate_keyspace::sites::{Site, Sites};
use tokio::time::sleep;

use crate::error::{Error, Result};
use crate::links::Links;
use crate::peer::{Peer, TimeReply};

/// The pause after a request to a peer that is too old to know it.
const OLD_PEER_PAUSE: Duration = Duration::from_secs(2);

/// Sends requests to one peer.
pub(super) struct Channel<'a> {
    pub(super) links: &'a Links,
    sites: &'a Sites,
    pub(super) peer: &'a Site,
    /// It is taken out during a request. So a request that fails or is cancelled leaves no unread reply behind.
    connection: Option<Peer>,
}

impl<'a> Channel<'a> {
    pub(super) fn new(links: &'a Links, sites: &'a Sites, peer: &'a Site) -> Self {
        Self { links, sites, peer, connection: None }
    }

    /// Tries all addresses at once, and keeps the connection to the first member that answers. Returns its time, or
    /// `None` if that member is too old to know these requests.
    pub(super) async fn connect(&mut self) -> Result<Option<TimeReply>> {
        let credentials = self.links.site_credentials().await?;
        if !self.links.has_credentials_of(self.sites) || self.peer.addresses.is_empty() {
            return Err(Error::Temporary("the site has changed".into()));
        }

        let token = self.sites.token();
        let mut attempts = Vec::new();
        for address in &self.peer.addresses {
            let credentials = &credentials;
            attempts.push(Box::pin(async move {
                let mut connection = Peer::open(address, credentials, token).await?;
                connection.time().await.map(|reply| (connection, reply))
            }));
        }
        let ((connection, reply), _) = select_ok(attempts).await?;

        if reply.is_some_and(|reply| reply.site != self.peer.id) {
            return Err(Error::Temporary("another site answers".into()));
        }
        self.connection = reply.is_some().then_some(connection);
        Ok(reply)
    }

    /// Sends a subcommand of SITE once, and waits for its `OK`.
    pub(super) async fn call(&mut self, name: &str, args: &[&[u8]]) -> Result<()> {
        // An idle connection becomes readable if the peer closes it.
        if self.connection.as_mut().is_none_or(Peer::is_readable) {
            self.connection = None;
            self.connect().await?;
        }
        let Some(mut connection) = self.connection.take() else {
            sleep(OLD_PEER_PAUSE).await;
            return Err(Error::Fatal("the peer needs an upgrade".into()));
        };

        connection.call(name, args).await?;
        self.connection = Some(connection);
        Ok(())
    }

    /// Asks the peer for its time, if necessary on a new connection. Returns `None` if the peer is too old to tell it.
    pub(super) async fn time(&mut self) -> Result<Option<TimeReply>> {
        if let Some(mut connection) = self.connection.take()
            && let Ok(Some(reply)) = connection.time().await
        {
            self.connection = Some(connection);
            return Ok(Some(reply));
        }
        self.connect().await
    }
}
