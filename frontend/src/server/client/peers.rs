//! Answers the requests of other members about this member's clients (`crate::remote`).

use std::sync::{Arc, Weak};

use bytes::Bytes;
use quorate_common::wire::Malformed;
use quorate_raft::MemberId;
use tokio::time::Instant;

use super::filter::{Filter, Purpose};
use crate::context::Shared;
use crate::remote::{Request, Response};

/// No client has this id.
const NOBODY: u64 = 0;

/// Starts to answer the other members, and returns the task that goes with it. Call it once the tenant's primary shard
/// is open.
pub fn serve_peers(shared: Arc<Shared>) -> impl Future<Output = ()> {
    shared.groups().primary().group().serve(Arc::downgrade(&shared), answer);

    async move {
        let limit = shared.settings.staleness_limit();
        shared.arrivals.limit_staleness(limit, &shared.clients, &shared.hub).await;
    }
}

async fn answer(shared: Weak<Shared>, from: MemberId, request: Result<Request, Malformed>) -> Response {
    let (Some(shared), Ok(request)) = (shared.upgrade(), request) else { return Response(None) };

    Response(match request {
        Request::Find(mut ids) => {
            ids.retain(|id| shared.clients.connected(*id).is_some());
            Some(ids)
        }
        Request::Kill(filters) => kill(&shared, &filters).map(|killed| vec![killed]),
        Request::Unblock { client, with_error } => match shared.clients.connected(client) {
            Some(client) => Some(vec![client.blocking.unblock(with_error).await.into()]),
            None => Some(vec![0]),
        },
        Request::CatchUp(revision) => {
            shared.groups().primary().until_applied(revision).await;
            Some(Vec::new())
        }
        Request::Invalidate(batch) => Some(shared.arrivals.deliver(from, batch, &shared.clients, &shared.hub)),
    })
}

/// Closes the connections that match, and returns their number. `None` if this member rejects the filters, for example
/// because it does not know their user yet.
fn kill(shared: &Shared, filters: &[Bytes]) -> Option<u64> {
    let filter = Filter::parse(filters, Purpose::Kill, &shared.users, shared.databases()).ok()?;
    let doomed = filter.select(&shared.clients, NOBODY, Instant::now());
    doomed.iter().for_each(|client| client.kill());
    Some(doomed.len() as u64)
}
