//! Tells the other members, and the other sites, which keys this member's clients read.

use std::sync::Arc;

use bytes::Bytes;
use quorate_common::hub::outbound::Item;
use quorate_keyspace::{KeyUse, sites};
use quorate_raft::services::{KEY_USES, service_fn};
use tokio::task::yield_now;
use tokio::time::sleep;

use crate::shard::engine::{Engine, USES_AT_ONCE};
use crate::shard::executor::{Executor, USES_PACE};

/// An eviction deletes a key at all sites, so each must know of all reads.
async fn tell_sites(engine: &Engine, reads: &[KeyUse]) {
    let Some(outbound) = engine.hub.get().map(|hub| hub.outbound()).filter(|outbound| outbound.has_lanes()) else {
        return;
    };
    for reads in reads.chunks(USES_AT_ONCE).take_while(|_| engine.known(|view| view.settings().ranks_by_use())) {
        let mut named = Vec::new();
        engine.with(|view| reads.iter().for_each(|read| sites::reads::put(view, read, &mut named)));
        if outbound.push(&Item::Reads(named.into())) == outbound.lanes() {
            return;
        }
        yield_now().await;
    }
}

/// Sends the reads that this member has served to the others, so that any leader knows which keys are in use.
pub(super) async fn share_reads(executor: Arc<Executor>) {
    let engine = executor.engine().clone();
    let merge = move |_, body: Bytes| {
        let engine = engine.clone();
        async move {
            engine.merge_uses(body.as_chunks().0).await;
            Vec::new()
        }
    };
    executor.node().serve(executor.group().service(KEY_USES), service_fn(merge));

    loop {
        let reads = executor.engine().uses().take().await;
        tokio::join!(executor.send_uses(&reads), tell_sites(executor.engine(), &reads), sleep(USES_PACE));
    }
}
