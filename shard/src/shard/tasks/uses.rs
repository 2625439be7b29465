//! Tells the other members which keys this member's clients read.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_keyspace::flash::without_io;
use quorate_raft::Pieces;
use quorate_raft::services::{KEY_USES, service_fn};
use tokio::time::sleep;

use crate::shard::engine::Engine;
use crate::shard::executor::Executor;

/// Reads are collected for this long, and a member that does not take them within it misses them.
const BATCH_TIME: Duration = Duration::from_millis(100);
/// Number of reads that are merged under one acquisition of the lock.
const MERGED: usize = 256;

async fn merge_reads(engine: Arc<Engine>, body: Bytes) -> Pieces {
    for reads in body.as_chunks().0.chunks(MERGED) {
        let now_ms = engine.now_ms();
        let merge = || engine.with(|keyspace| reads.iter().for_each(|read| keyspace.merge_use(read, now_ms)));
        let ((), misses) = without_io(merge);
        engine.warm(misses).await;
        tokio::task::yield_now().await;
    }
    Vec::new()
}

/// Sends the reads that this member has served to the others, so that any leader knows which keys are in use.
pub(super) async fn share_reads(executor: Arc<Executor>) {
    let (node, group, engine) = (executor.node(), executor.group(), executor.engine().clone());
    node.serve(group.service(KEY_USES), service_fn(move |_, body| merge_reads(engine.clone(), body)));
    loop {
        let reads = Bytes::from(executor.engine().uses().take().await.into_flattened());
        let may_lead = |votes: bool| votes || !group.is_dependent();
        let others = group.members().into_iter().filter(|(id, _, votes)| *id != group.member_id() && may_lead(*votes));
        let calls = others.map(|(id, ..)| node.call(id, group.service(KEY_USES), reads.clone(), BATCH_TIME));
        tokio::join!(join_all(calls), sleep(BATCH_TIME));
    }
}
