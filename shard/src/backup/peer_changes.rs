//! Reads a tenant's change log from whichever member has the records.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use quorate_raft::services::{CHANGES, Malformed, PeerRequest};

use crate::shard::changes::Record;
use crate::shard::executor::Executor;

/// How long a member may take to read and send a segment.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Asks for a member's earliest records between two indexes. The response has them as in a segment.
struct Between(u64, u64);

impl PeerRequest for Between {
    const SERVICE: u8 = CHANGES;
    type Response = Bytes;

    fn encode(&self) -> Bytes {
        [self.0, self.1].map(u64::to_be_bytes).concat().into()
    }

    fn decode(mut bytes: Bytes) -> Result<Self, Malformed> {
        let mut next = || bytes.try_get_u64().map_err(|_| Malformed);
        Ok(Self(next()?, next()?))
    }
}

/// Starts to answer for a primary shard.
pub(crate) fn serve_changes(primary: &Executor) {
    primary.group().serve(Arc::downgrade(primary.engine().changes()), |log, _, request| async move {
        let (Some(log), Ok(Between(after, before))) = (log.upgrade(), request) else { return Bytes::new() };
        let records = log.between(after, before).await;
        quorate_raft::blocking(move || Record::encode_all(&records)).await.unwrap_or_default()
    });
}

/// The earliest consecutive records between two indexes that any connected member has.
#[cfg_attr(madsim, allow(dead_code, reason = "the simulator takes no automatic backups"))]
pub(super) async fn fetch(primary: &Executor, after: u64, before: u64) -> Vec<Record> {
    let (group, mut best) = (primary.group(), primary.engine().changes().between(after, before).await);
    let start = |records: &[Record]| records.first().map_or(u64::MAX, |first| first.previous);
    let mut others = group.members();
    others.retain(|(id, ..)| *id != group.member_id() && group.connected_run(*id).is_some());
    others.sort_by_key(|(.., votes)| !votes);
    for (id, ..) in others {
        if start(&best) <= after {
            break;
        }
        let request = Between(after, best.first().map_or(before, |first| first.index));
        let bytes = group.ask(id, &request, TIMEOUT).await.unwrap_or_default();
        let records = quorate_raft::blocking(move || Record::decode_all(bytes)).await.unwrap_or_default();
        if start(&records) < start(&best) {
            best = records;
        }
    }
    best
}
