//! Commits the pipelined pages of another site together. One by one, they would queue up whenever a commit takes longer
//! than the time between two rounds.

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_common::hub::Take;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use tokio::time::Instant;

use super::Session;
use super::gate::Check;
use crate::dispatch::{Admitted, Entry, Permit, ServerCx};

pub(super) fn is_merge(entry: &Entry) -> bool {
    entry.full_name == "site|merge"
}

async fn merge(cx: &ServerCx<'_>, permit: Permit<'_>) -> Bytes {
    // Its replies are the same in both protocols.
    let mut out = ReplyBuf::new(Proto::Resp2);
    if let Err(error) = permit.run(cx, &mut out).await {
        out.fail(&error);
    }
    out.take()
}

impl Session {
    /// Runs adjacent calls of SITE MERGE.
    pub(super) async fn merges(&mut self, run: Admitted<'_>) {
        if self.gate().requires(Check::Pause) && !self.may_begin(run).await {
            return;
        }
        self.client.count_as_replica(&self.shared.metrics);
        let began = Instant::now();
        let start = self.out.bytes().len();
        let notices = self.may_notify(Take::All);
        let shared = self.shared.clone();
        let client = self.client.clone();
        let cx = ServerCx::new(&shared, Some(&client), self.state.db, &run.first());
        let mut merges = Vec::new();
        for permit in run.iter() {
            merges.push(merge(&cx, permit));
        }
        let replies = self.socket.meanwhile(notices, join_all(merges)).await;
        for (at, mut reply) in replies.into_iter().enumerate() {
            // A page that has overtaken an earlier round changes nothing, and returns the cursors.
            if at > 0 && reply.starts_with(b"$") {
                reply = merge(&cx, run.range(at..at + 1).first()).await;
            }
            self.out.raw(&reply);
        }
        self.account(run, began, start);
    }
}
