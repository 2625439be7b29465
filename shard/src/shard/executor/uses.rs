//! Sends records of reads to the members that may choose evictions.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_keyspace::KeyUse;
use quorate_raft::MemberId;
use quorate_raft::services::KEY_USES;

use super::Executor;

/// Reads are collected for this long, and a member that does not take them within it misses them.
pub(in crate::shard) const USES_PACE: Duration = Duration::from_millis(100);

impl Executor {
    pub(crate) async fn send_uses(&self, reads: &[KeyUse]) {
        let group = &self.group;
        let reads = Bytes::copy_from_slice(reads.as_flattened());
        let may_lead = |votes: bool| votes || !group.is_dependent();
        let witnesses = group.witnesses();
        let may_evict = |id: &MemberId, votes: bool| may_lead(votes) && !witnesses.contains(id);
        let others =
            group.members().into_iter().filter(|(id, _, votes)| *id != group.member_id() && may_evict(id, *votes));
        join_all(others.map(|(id, ..)| self.node.call(id, group.service(KEY_USES), reads.clone(), USES_PACE))).await;
    }
}
