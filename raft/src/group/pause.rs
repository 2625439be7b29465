//! Holds back the new entries of all groups for a moment, so that a member can read them at one instant.
//!
//! A pause ends by itself after a timeout, and a new leader knows nothing of it. So its caller must check that no group
//! has changed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::join_all;

use super::Group;
use super::messages::GroupRequest;
use super::replica::Replica;
use crate::codec::wire::Reader;
use crate::services::GROUPS;
use crate::types::{GroupId, MemberId};

/// Maximum duration of a pause.
const LIMIT: Duration = Duration::from_secs(1);

impl Group {
    /// Pauses the writes of all groups on all members. Returns the last index of each group whose leader has answered.
    pub async fn pause_all_writes(&self) -> BTreeMap<GroupId, u64> {
        let mut indexes = BTreeMap::new();
        let Some(replica) = self.handle.replica() else { return indexes };
        for answer in self.ask_all(GroupRequest::Pause, replica.pause_here()).await {
            let mut reader = Reader(answer);
            let _outcome = reader.u8();
            while let (Ok(group), Ok(index)) = (reader.u64(), reader.u64()) {
                indexes.insert(group, index);
            }
        }
        indexes
    }

    /// Ends the pauses of all members.
    pub async fn resume_all_writes(&self) {
        self.handle.with(|replica| replica.resumed.notify());
        self.ask_all(GroupRequest::Resume, std::future::ready(Bytes::new())).await;
    }

    async fn ask_all(&self, request: GroupRequest, here: impl Future<Output = Bytes>) -> Vec<Bytes> {
        let replica = &self.handle;
        let body = request.encode(self.id());
        let is_there = |id: &MemberId| *id != self.member_id() && replica.siblings.is_alive(*id);
        let others = self.members().into_iter().map(|(id, ..)| id).filter(is_there);
        let calls = join_all(others.map(|id| replica.transport.call(id, GROUPS, body.clone(), LIMIT)));
        let (answers, own) = futures_util::future::join(calls, here).await;
        answers.into_iter().flatten().chain([own]).collect()
    }
}

impl Replica {
    /// Pauses the groups of this member. Returns the answer to [`GroupRequest::Pause`].
    pub(super) async fn pause_here(self: &Arc<Self>) -> Bytes {
        let catalog = self.consensus.machine.applied().system.catalog;
        let dependents = catalog.records.keys().filter_map(|id| self.siblings.get(*id)?.replica());
        let groups: Vec<Arc<Replica>> = dependents.chain([self.clone()]).collect();
        let gates: Vec<_> = groups.iter().map(|group| group.consensus.proposer.gate().close()).collect();
        let main = self.clone();
        crate::runtime::spawn(async move {
            let _ = tokio::time::timeout(LIMIT, main.resumed.next()).await;
            drop(gates);
        });
        let drained = join_all(groups.iter().map(|group| group.consensus.proposer.gate().drained()));
        let _ = tokio::time::timeout(LIMIT / 2, drained).await;
        let mut out = BytesMut::from(&[super::messages::outcome::DONE][..]);
        for group in groups.iter().filter(|group| group.consensus.raft.is_leader()) {
            out.put_u64(group.id);
            out.put_u64(group.consensus.machine.applied_index().unwrap_or(0));
        }
        out.freeze()
    }
}
