//! Reaches the clients of other members. Behind a load balancer, the connections of one application end on different
//! members, but name each other by their ids.
//!
//! An id does not say which member has the connection (`connection/registry.rs`). So a member asks all others about an
//! id that it does not have itself. `server/client/peers.rs` answers the requests.
//!
//! | file | job |
//! |---|---|
//! | `wire.rs` | the requests and responses |
//! | `relays.rs` | sends invalidations to the member of the client that CLIENT TRACKING REDIRECT names |
//! | `arrivals.rs` | delivers them there, and invalidates everything if their sender falls silent |

mod arrivals;
mod relays;
mod wire;

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use quorate_keyspace::error::CmdError;
use quorate_raft::MemberId;
use quorate_shard::shard::executor::Executor;

pub(crate) use self::arrivals::Arrivals;
pub(crate) use self::relays::Relays;
pub(crate) use self::wire::{Request, Response};

/// The other members of a tenant. The executor is that of its primary shard.
#[derive(Clone, Copy)]
pub(crate) struct OtherMembers<'a>(pub(crate) &'a Executor);

impl OtherMembers<'_> {
    fn ids(self) -> Vec<MemberId> {
        let group = self.0.group();
        group.members().into_iter().map(|(id, ..)| id).filter(|id| *id != group.member_id()).collect()
    }

    /// Returns the numbers of a member's response. `None` if none arrives in time.
    async fn ask(self, member: MemberId, request: &Request, timeout: Duration) -> Option<Vec<u64>> {
        self.0.group().ask(member, request, timeout).await.ok()?.0
    }

    /// Returns the members that have any of these clients.
    ///
    /// # Errors
    /// If a client was not found, and may be on a member that has not responded.
    pub(crate) async fn owners(self, mut clients: BTreeSet<u64>) -> Result<Vec<MemberId>, CmdError> {
        let request = &Request::Find(clients.iter().copied().collect());
        let ask = |member| async move { (member, self.ask(member, request, self.0.write_timeout()).await) };
        let mut responses: FuturesUnordered<_> = self.ids().into_iter().map(ask).collect();

        let mut owners = Vec::new();
        let mut silent = None;
        while !clients.is_empty() {
            match responses.next().await {
                Some((_, Some(found))) if found.is_empty() => {}
                Some((member, Some(found))) => {
                    found.iter().for_each(|client| _ = clients.remove(client));
                    owners.push(member);
                }
                Some((member, None)) => silent = Some(member),
                None => return silent.map_or(Ok(owners), |member| Err(may_have_client(member))),
            }
        }
        Ok(owners)
    }

    /// Runs CLIENT KILL or CLIENT UNBLOCK on a member, and returns the number of clients that it has affected.
    pub(crate) async fn count(self, member: MemberId, request: &Request) -> Result<u64, CmdError> {
        // CLIENT UNBLOCK itself may wait for `write-timeout`.
        match self.ask(member, request, 2 * self.0.write_timeout()).await.as_deref() {
            Some([count]) => Ok(*count),
            _ => Err(CmdError::new(format!(
                "UNKNOWN Member {member} has the client, but did not respond: the command may or may not take effect. \
                 Repeat it"
            ))),
        }
    }

    /// Waits until the members have applied a revision of the primary shard, at most for `timeout`.
    pub(crate) async fn until_applied(self, revision: u64, timeout: Duration) {
        let request = &Request::CatchUp(revision);
        join_all(Vec::from_iter(self.ids().into_iter().map(|member| self.ask(member, request, timeout)))).await;
    }
}

fn may_have_client(member: MemberId) -> CmdError {
    CmdError::new(format!(
        "ERR member {member} may have the client with this id, but did not respond; nothing was changed. Try again"
    ))
}
