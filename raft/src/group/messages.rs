//! Requests between members that are not part of consensus.

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::comparison::{ComparisonRequest, Digest};
use crate::codec::repair::RepairRequest;
use crate::codec::wire::{Reader, put_member, put_vote};
use crate::codec::witness::SyncRequest;
use crate::types::{GroupId, Member, MemberId, Vote};

/// The text of the answer to a request that this version does not know.
pub(crate) const MALFORMED: &[u8] = b"the request is malformed";
/// The text of the answer of a member without a replica.
pub(crate) const NOT_OPEN: &[u8] = b"the group is not open on this member";

/// Codes of the answers. A text may follow.
pub(crate) mod outcome {
    pub(crate) const DONE: u8 = 0;
    pub(crate) const REJECTED: u8 = 1;
    /// Ask again later.
    pub(crate) const NOT_YET: u8 = 2;
}

/// A request from one member to another, about a group.
pub(crate) enum GroupRequest {
    /// Asks the leader to remove a member.
    Remove(MemberId),
    /// Tells the leader the sender's addresses.
    Addresses(Member),
    /// Asks for the digest of a member's state at a position. Only for comparisons with members before 0.7.0.
    Digest(u64),
    /// Tells a member that differs what the majority has at that position. Only for comparisons with members before
    /// 0.7.0.
    Verdict(u64, Digest),
    /// Compares the replicas' states.
    Comparison(ComparisonRequest),
    /// Asks a replica for help with the sender's damaged one.
    Repair(RepairRequest),
    /// Asks whether a member is fit to lead: its disk has room, and it has applied this index, or soon does. Released
    /// builds ignore the index.
    Fit(u64),
    /// Asks a member to pause the writes of all its groups. It answers with the id and the last index of those that it
    /// leads.
    Pause,
    /// Ends that pause.
    Resume,
    /// Asks the leader to confirm that the group does not have the replica of a member with this placement number, or
    /// with any.
    Lacks(MemberId, Option<u32>),
    /// Asks the replica with this placement number to remove the entries up to an index from its log.
    Compact(u64, u32),
    /// Asks a voter whether it agrees to replace this leader.
    Replace(Vote),
    /// Asks a replica to sync its log.
    Sync(SyncRequest),
    /// Asks a witness for its [`KeptLog`](crate::KeptLog).
    KeptLog,
}

impl GroupRequest {
    pub(crate) fn encode(&self, group: GroupId) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u64(group);
        match self {
            GroupRequest::Remove(id) => {
                out.put_u8(1);
                out.put_u64(*id);
            }
            GroupRequest::Addresses(member) => {
                out.put_u8(2);
                put_member(&mut out, member);
            }
            GroupRequest::Digest(index) => {
                out.put_u8(3);
                out.put_u64(*index);
            }
            GroupRequest::Verdict(index, digest) => {
                out.put_u8(4);
                out.put_u64(*index);
                out.put_slice(digest);
            }
            GroupRequest::Repair(request) => {
                out.put_u8(16);
                request.put(&mut out);
            }
            GroupRequest::Comparison(request) => {
                out.put_u8(17);
                request.put(&mut out);
            }
            GroupRequest::Fit(index) => {
                out.put_u8(5);
                out.put_u64(*index);
            }
            GroupRequest::Compact(index, number) => {
                out.put_u8(9);
                out.put_u64(*index);
                out.put_u32(*number);
            }
            GroupRequest::Replace(leader) => {
                out.put_u8(10);
                put_vote(&mut out, leader);
            }
            GroupRequest::Pause => out.put_u8(6),
            GroupRequest::Resume => out.put_u8(7),
            GroupRequest::Sync(request) => return request.encode(group),
            GroupRequest::KeptLog => out.put_u8(19),
            GroupRequest::Lacks(id, number) => {
                out.put_u8(8);
                out.put_u64(*id);
                number.inspect(|number| out.put_u32(*number));
            }
        }
        out.freeze()
    }

    pub(crate) fn decode(body: Bytes) -> Option<(GroupId, GroupRequest)> {
        let mut reader = Reader(body);
        let group = reader.u64().ok()?;
        let request = match reader.u8().ok()? {
            1 => GroupRequest::Remove(reader.u64().ok()?),
            2 => GroupRequest::Addresses(reader.member().ok()?),
            3 => GroupRequest::Digest(reader.u64().ok()?),
            4 => GroupRequest::Verdict(reader.u64().ok()?, reader.rest()[..].try_into().ok()?),
            5 => GroupRequest::Fit(reader.u64().unwrap_or(0)),
            6 => GroupRequest::Pause,
            7 => GroupRequest::Resume,
            8 => GroupRequest::Lacks(reader.u64().ok()?, reader.u32().ok()),
            9 => GroupRequest::Compact(reader.u64().ok()?, reader.u32().ok()?),
            10 => GroupRequest::Replace(reader.vote().ok()?),
            16 => GroupRequest::Repair(RepairRequest::read(&mut reader).ok()?),
            17 => GroupRequest::Comparison(ComparisonRequest::read(&mut reader).ok()?),
            SyncRequest::KIND => GroupRequest::Sync(SyncRequest::read(&mut reader).ok()?),
            19 => GroupRequest::KeptLog,
            _ => return None,
        };
        Some((group, request))
    }
}
