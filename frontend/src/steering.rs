//! Which clients see a cluster, and the addresses of the members for them.

use quorate_common::config::FollowerMode;
use quorate_raft::MemberId;

use crate::connection::registry::Client;
use crate::context::Shared;

impl Shared {
    #[inline]
    pub(crate) fn is_on_cluster_port(&self, client: &Client) -> bool {
        self.settings.cluster_client_port().is_some_and(|port| port == client.local.port())
    }

    /// Whether a client sees a cluster, and gets `-MOVED` from members that do not lead.
    #[inline]
    pub(crate) fn redirects(&self, client: Option<&Client>) -> bool {
        self.settings.follower_mode() == FollowerMode::Redirect
            || client.is_some_and(|client| self.is_on_cluster_port(client))
    }

    /// The address at which a client reaches a member, given the member's client address.
    pub(crate) fn address_for(&self, client: Option<&Client>, id: MemberId, address: &str) -> String {
        let port = if id == self.facts().member {
            self.settings.cluster_client_port()
        } else {
            self.member().roster.cluster_port(id)
        };
        let moved =
            address.rsplit_once(':').zip(port).filter(|_| client.is_some_and(|client| self.is_on_cluster_port(client)));
        moved.map_or_else(|| address.to_owned(), |((host, _), port)| format!("{host}:{port}"))
    }
}
