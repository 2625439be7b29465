//! Answers the requests of `messages.rs`.

use std::collections::BTreeMap;
use std::sync::Weak;

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;

use super::Group;
use super::messages::{GroupRequest, MALFORMED, NOT_OPEN, outcome};
use super::room::{DISK_IS_FULL, LOG_IS_FULL, kept_log_refusal};
use crate::codec::comparison::Verdict;
use crate::codec::witness::SyncRequest;
use crate::consensus::digests::DigestAt;
use crate::error::ChangeError;
use crate::types::{GroupId, MemberId};

/// The groups that a node hosts.
pub(crate) type Groups = Mutex<BTreeMap<GroupId, Group>>;

pub(crate) async fn answer(groups: Weak<Groups>, from: MemberId, body: Bytes) -> Bytes {
    let Some((group, request)) = GroupRequest::decode(body) else {
        return encode(outcome::REJECTED, MALFORMED);
    };
    let Some(replica) = groups.upgrade().and_then(|groups| groups.lock().get(&group)?.handle.replica()) else {
        return encode(outcome::REJECTED, NOT_OPEN);
    };
    let done = match request {
        GroupRequest::Remove(id) => replica.remove(id).await,
        GroupRequest::Fit(_) if !replica.consensus.log.has_room_to_delete(0) => {
            Err(ChangeError::Refused(LOG_IS_FULL.into()))
        }
        GroupRequest::Fit(_) if let Some(why) = replica.kept_log().as_ref().and_then(kept_log_refusal) => {
            Err(ChangeError::Refused(why.into()))
        }
        GroupRequest::Fit(_) if !replica.consensus.log.has_room() => Err(ChangeError::Refused(DISK_IS_FULL.into())),
        GroupRequest::Fit(_) if replica.consensus.disk.hangs() => Err(ChangeError::Refused("its disk hangs".into())),
        // A leader never names a witness as its successor, and asks it only for its room.
        GroupRequest::Fit(_) if replica.consensus.is_witness() => Err(ChangeError::Busy),
        // A leader overrides a refusal for a member that was named, but not this answer. It asks again at once, so the
        // wait paces its questions, and the one after the repair gets a fresh answer.
        GroupRequest::Fit(_) if replica.consensus.is_damaged() => {
            let repaired = replica.consensus.machine.integrity().until_intact();
            let _ = tokio::time::timeout(replica.timings.heartbeat, repaired).await;
            Err(ChangeError::Busy)
        }
        GroupRequest::Fit(0) => Ok(()),
        GroupRequest::Fit(index) => {
            let applied = replica.consensus.machine.until_applied(index);
            tokio::time::timeout(replica.timings.election_min / 2, applied).await.map_err(|_| ChangeError::Busy)
        }
        // Each member reports its addresses once after a start. They are rarely new.
        GroupRequest::Addresses(member) if replica.has_addresses(from, &member) => Ok(()),
        GroupRequest::Addresses(member) => match replica.changing.try_lock() {
            Ok(_one) => replica.set_addresses(from, &member).await,
            Err(_) => Err(ChangeError::Busy),
        },
        GroupRequest::Digest(index) => {
            return match replica.consensus.machine.digest_at(index) {
                DigestAt::Known(digest) => encode(outcome::DONE, &digest),
                DigestAt::Pending => encode(outcome::NOT_YET, b""),
                DigestAt::Missing => encode(outcome::REJECTED, b""),
            };
        }
        GroupRequest::Lacks(id, number) if replica.confirms_absence(id, number).await => Ok(()),
        GroupRequest::Compact(index, number) if number == replica.number() && replica.compact(index, true).await => {
            Ok(())
        }
        GroupRequest::Lacks(..) | GroupRequest::Compact(..) => Err(ChangeError::Busy),
        GroupRequest::Replace(leader) => return replica.answer_canvass(leader).await,
        GroupRequest::Sync(request) => match replica.consensus.sync_inquiry.answer(request).await {
            Some(applied) => return encode(outcome::DONE, &SyncRequest::encode_answer(&applied)),
            None => Err(ChangeError::Busy),
        },
        GroupRequest::KeptLog => match replica.kept_log() {
            Some(kept) => {
                let mut body = BytesMut::new();
                kept.put(&mut body);
                return encode(outcome::DONE, &body);
            }
            None => Err(ChangeError::Refused("the replica is no witness".into())),
        },
        GroupRequest::Pause => return replica.pause_here().await,
        GroupRequest::Resume => {
            replica.resumed.notify();
            Ok(())
        }
        GroupRequest::Repair(request) => match replica.answer_repair(from, request).await {
            Ok(answer) => return answer,
            Err(why) => return encode(outcome::REJECTED, why.as_bytes()),
        },
        GroupRequest::Comparison(request) => return replica.answer_about_comparison(request).await,
        // The leader that sends this lets copies vote, so its majority may be wrong.
        GroupRequest::Verdict(index, _) => {
            replica.accept_verdict(index, Verdict::Disputed).await;
            Ok(())
        }
    };
    match done {
        Ok(()) => encode(outcome::DONE, b""),
        Err(ChangeError::Busy | ChangeError::NotLeader { leader: None }) => encode(outcome::NOT_YET, b""),
        Err(error) => encode(outcome::REJECTED, error.to_string().as_bytes()),
    }
}

fn encode(code: u8, rest: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + rest.len());
    out.put_u8(code);
    out.put_slice(rest);
    out.freeze()
}
