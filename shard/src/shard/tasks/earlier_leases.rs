//! Keeps the reads of a leader of a version before 0.4.0 current while its group is upgraded.
//!
//! Such a leader takes its lease from its own `election-timeout-ms`, and does not report it. So this member asks for
//! the setting.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_common::resp::parse_reply;
use quorate_keyspace::level::STATED_PROMISES;
use quorate_keyspace::reply::Proto;
use quorate_raft::Backoff;

use crate::shard::executor::Executor;

/// Asks each new leader. Returns at the first change of leaders after the upgrade.
pub(super) async fn honour(executor: Arc<Executor>) {
    let group = executor.group();
    let other_leader = || Some((group.leader()?.0, group.term())).filter(|(id, _)| *id != group.member_id());
    let mut asked = None;
    let mut backoff = Backoff::brief();
    loop {
        let leader = group.leadership().find(|| other_leader().filter(|leader| Some(*leader) != asked)).await;
        if executor.engine().level() >= STATED_PROMISES {
            return;
        }
        let request = ["CONFIG", "GET", "election-timeout-ms"].map(Bytes::from);
        let Ok(reply) = executor.run_on_leader(Proto::Resp2, 0, &request).await else {
            backoff.pause().await;
            continue;
        };
        if let Some(timeout) = reply.as_ref().and_then(timeout_in) {
            executor.node().honour_earlier_lease(timeout * 3 / 2).await;
        }
        asked = Some(leader);
        backoff.reset();
    }
}

fn timeout_in(reply: &Bytes) -> Option<Duration> {
    let (reply, _) = parse_reply(reply).ok()??;
    let value = std::str::from_utf8(reply.elements()?.get(1)?.text()?).ok()?;
    value.parse().ok().map(Duration::from_millis)
}
