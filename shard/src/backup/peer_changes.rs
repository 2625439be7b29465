//! Reads a tenant's change log from whichever member has the records, and its end from the leader.

#![cfg_attr(madsim, allow(dead_code, reason = "the simulator takes no automatic backups"))]

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use quorate_keyspace::{ChangePosition, View};
use quorate_raft::Group;
use quorate_raft::services::{CHANGES, Malformed, PeerRequest};

use crate::shard::changes::Record;
use crate::shard::executor::Executor;

/// How long a member may take to read and send a segment.
const TIMEOUT: Duration = Duration::from_secs(30);
/// How long the leader may take for a read barrier.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(3);
/// The body of [`ChangesRequest::Latest`].
const LATEST: &[u8] = &[1];

/// An empty response means that the member cannot answer. Version 0.5.0 knows only `Between`.
enum ChangesRequest {
    /// Asks for a member's earliest records between two indexes. The response has them as in a segment.
    Between(u64, u64),
    /// Asks the leader for its [`Latest`].
    Latest,
}

impl PeerRequest for ChangesRequest {
    const SERVICE: u8 = CHANGES;
    type Response = Bytes;

    fn encode(&self) -> Bytes {
        match *self {
            Self::Between(after, before) => [after, before].map(u64::to_be_bytes).concat().into(),
            Self::Latest => Bytes::from_static(LATEST),
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Self, Malformed> {
        if bytes == LATEST {
            return Ok(Self::Latest);
        }
        let mut next = || bytes.try_get_u64().map_err(|_| Malformed);
        Ok(Self::Between(next()?, next()?))
    }
}

/// The leader's state after a read barrier. No member has ever applied more in the present history.
struct Latest {
    log_index: u64,
    position: ChangePosition,
}

impl Latest {
    async fn here(primary: &Executor) -> Option<Self> {
        let log_index = index_after_barrier(primary.group()).await?;
        let trust = primary.engine().integrity().trust();
        let position = primary.engine().with(View::change_position);
        let is_intact = primary.engine().integrity().holds(trust) && primary.group().is_leader();
        is_intact.then_some(Self { log_index, position })
    }

    async fn of_other_leader(group: &Group) -> Option<Self> {
        let (leader, _) = group.leader().filter(|(id, _)| *id != group.member_id())?;
        let mut bytes = group.ask(leader, &ChangesRequest::Latest, 2 * BARRIER_TIMEOUT).await.ok()?;

        let mut next = || bytes.try_get_u64().ok();
        let log_index = next()?;
        let position = ChangePosition { id: next()?, index: next()?, offset: next()?, checksum: next()? };
        Some(Self { log_index, position })
    }

    fn encode(self) -> Bytes {
        let ChangePosition { id, index, offset, checksum } = self.position;
        [self.log_index, id, index, offset, checksum].map(u64::to_be_bytes).concat().into()
    }
}

async fn index_after_barrier(group: &Group) -> Option<u64> {
    tokio::time::timeout(BARRIER_TIMEOUT, group.read_index()).await.ok()?.ok()?;
    group.applied_index()
}

/// The index of the group's last entry, after a read barrier. `None` if no leader confirms it.
pub(super) async fn latest_index(group: &Group) -> Option<u64> {
    if group.is_leader() {
        return index_after_barrier(group).await;
    }
    Latest::of_other_leader(group).await.map(|latest| latest.log_index)
}

/// The end of the change log, after a read barrier. `None` if no leader confirms it.
pub(super) async fn latest_position(primary: &Executor) -> Option<ChangePosition> {
    let group = primary.group();
    let latest = if group.is_leader() { Latest::here(primary).await } else { Latest::of_other_leader(group).await };
    latest.map(|latest| latest.position)
}

/// Starts to answer for a primary shard.
pub(crate) fn serve_changes(primary: &Arc<Executor>) {
    primary.group().serve(Arc::downgrade(primary), |primary, _, request| async move {
        let (Some(primary), Ok(request)) = (primary.upgrade(), request) else { return Bytes::new() };
        match request {
            ChangesRequest::Between(after, before) => {
                let records = primary.engine().changes().between(after, before).await;
                quorate_raft::blocking(move || Record::encode_all(&records)).await.unwrap_or_default()
            }
            ChangesRequest::Latest => Latest::here(&primary).await.map(Latest::encode).unwrap_or_default(),
        }
    });
}

/// The earliest consecutive records between two indexes that any connected member has.
pub(super) async fn fetch(primary: &Executor, after: u64, before: u64) -> Vec<Record> {
    let group = primary.group();
    let mut best = primary.engine().changes().between(after, before).await;
    let start = |records: &[Record]| records.first().map_or(u64::MAX, |first| first.previous);

    let mut others = group.members();
    let witnesses = group.witnesses();
    others.retain(|(id, ..)| *id != group.member_id() && !witnesses.contains(id) && group.connected_run(*id).is_some());
    others.sort_by_key(|(.., votes)| !votes);

    for (id, ..) in others {
        if start(&best) <= after {
            break;
        }
        let request = ChangesRequest::Between(after, best.first().map_or(before, |first| first.index));
        let bytes = group.ask(id, &request, TIMEOUT).await.unwrap_or_default();
        let records = quorate_raft::blocking(move || Record::decode_all(bytes)).await.unwrap_or_default();
        if start(&records) < start(&best) {
            best = records;
        }
    }
    best
}
