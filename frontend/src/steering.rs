//! The master of each shard and its address, as Cluster clients see them.

use quorate_common::config::FollowerMode;
use quorate_raft::MemberId;
use quorate_shard::shard::executor::Executor;

use crate::connection::registry::Client;
use crate::context::Shared;

/// The leader of a shard. Without one, its first voter stands in, so that the slots always have an owner.
pub(crate) fn master_of(shard: &Executor) -> MemberId {
    let group = shard.group();
    let stand_in = || group.voters().into_iter().find(|id| group.is_alive(*id));
    group.leader().map(|(id, _)| id).or_else(stand_in).unwrap_or(group.member_id())
}

impl Shared {
    #[inline]
    fn is_on_cluster_port(&self, client: &Client) -> bool {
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
