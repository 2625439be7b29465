//! Tells the other members which keys this member's clients read.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_raft::{BoxFuture, MemberId, Pieces, Service};
use tokio::time::sleep;

use crate::engine::Engine;
use crate::executor::Executor;

/// The number of the service for reads between peers.
const SERVICE: u8 = 5;
/// Reads are collected for this long, and a member that does not take them within it misses them.
const BATCH_TIME: Duration = Duration::from_millis(100);
/// Number of reads that are merged under one acquisition of the lock.
const MERGED: usize = 256;

struct Receiver(Arc<Engine>);

impl Service for Receiver {
    fn call(&self, _from: MemberId, body: Bytes) -> BoxFuture<Pieces> {
        let engine = self.0.clone();
        Box::pin(async move {
            for reads in body.as_chunks().0.chunks(MERGED) {
                let now_ms = engine.now_ms();
                engine.with(|keyspace| reads.iter().for_each(|read| keyspace.merge_use(read, now_ms)));
                tokio::task::yield_now().await;
            }
            Vec::new()
        })
    }
}

/// Sends the reads that this member has served to the others, so that any leader knows which keys are in use.
pub(super) async fn share_reads(executor: Arc<Executor>) {
    let (node, group) = (executor.node(), executor.group());
    node.serve(group.service(SERVICE), Arc::new(Receiver(executor.engine().clone())));
    loop {
        let reads = Bytes::from(executor.engine().uses().take().await.into_flattened());
        let may_lead = |votes: bool| votes || !group.is_dependent();
        let others = group.members().into_iter().filter(|(id, _, votes)| *id != group.member_id() && may_lead(*votes));
        let calls = others.map(|(id, ..)| node.call(id, group.service(SERVICE), reads.clone(), BATCH_TIME));
        tokio::join!(join_all(calls), sleep(BATCH_TIME));
    }
}
