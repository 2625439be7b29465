//! Decodes this crate's data on disk for people: `quorate log dump` and `quorate log verify` use it.
//!
//! It only decodes bytes. Errors are texts, because callers can only display them.

use bytes::Bytes;
use openraft::entry::RaftEntry;
use openraft::vote::RaftVote;
use uuid::Uuid;

use crate::codec::entry::decode_entry;
use crate::codec::manifest::decode_manifest;
use crate::codec::system::SystemCommand;
use crate::codec::wire::{Malformed, Reader};
pub use crate::consensus::consistency::{gap, lost, of_another_group};
pub use crate::consensus::log_store::DELETED;
pub use crate::consensus::marker::damage_marker_path;
use crate::types::{Data, LogId, Membership, Payload};

/// Reads the text of the marker `group-G.damaged`. Returns the reason of the repair if the next start continues one,
/// and `None` if the marker forbids a start.
#[doc(hidden)]
pub fn unfinished_repair(marker: &str) -> Option<&str> {
    marker.strip_prefix(crate::consensus::marker::REPAIRING)
}

/// A position in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogPlace {
    /// The term of the entry.
    pub term: u64,
    /// The leader of that term.
    pub leader: u64,
    /// Its index.
    pub index: u64,
}

impl LogPlace {
    /// Orders logs by their last entries, as an election does: by the term, and then by the index. If any of several
    /// logs has a committed entry, the newest has it (Raft paper, section 5.4.1).
    #[doc(hidden)]
    pub fn recency(self) -> (u64, u64) {
        (self.term, self.index)
    }
}

/// The form that [`NewGroup`](crate::NewGroup) takes.
#[doc(hidden)]
impl From<LogPlace> for (u64, u64, u64) {
    fn from(place: LogPlace) -> Self {
        (place.term, place.leader, place.index)
    }
}

/// The payload of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// None: a new leader's first entry.
    Blank,
    /// An entry of the upper layer.
    App(Bytes),
    /// A command of this crate, as text.
    System(String),
    /// A membership, as text.
    Membership(String),
}

/// A vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoteFacts {
    /// The term.
    pub term: u64,
    /// The candidate.
    pub member: u64,
    /// Whether a majority has granted it, so that the candidate became leader.
    pub granted: bool,
}

/// The contents of a checkpoint's manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointFacts {
    /// The last entry in the checkpoint.
    pub last: Option<LogPlace>,
    /// The membership at that position, as text.
    pub members: String,
    /// The group's UUID.
    pub cluster: Uuid,
    /// The header that the state machine needs to restore the state.
    pub state: Bytes,
}

pub(crate) fn place(id: &LogId) -> LogPlace {
    let leader = id.committed_leader_id();
    LogPlace { term: leader.term, leader: leader.node_id, index: id.index() }
}

fn text(error: Malformed) -> String {
    error.to_string()
}

fn whole<T>(bytes: Bytes, read: impl FnOnce(&mut Reader) -> Result<T, Malformed>) -> Result<T, String> {
    let mut reader = Reader(bytes);
    let value = read(&mut reader).map_err(text)?;
    reader.end().map_err(text)?;
    Ok(value)
}

fn describe_membership(membership: &Membership) -> String {
    let voters: Vec<String> = membership
        .get_joint_config()
        .iter()
        .map(|config| config.iter().map(u64::to_string).collect::<Vec<_>>().join(", "))
        .collect();
    let role = |is_witness| if is_witness { " (witness)" } else { "" };
    let members: Vec<String> =
        membership.nodes().map(|(id, listed)| format!("{id} at {}{}", listed.peer, role(listed.is_witness))).collect();
    format!("voters {}; members {}", voters.join(" and "), members.join(", "))
}

/// Decodes an entry of the log.
pub fn entry(bytes: Bytes) -> Result<(LogPlace, EntryKind), String> {
    let entry = decode_entry(bytes).map_err(text)?;
    let at = place(&entry.log_id());
    let kind = match entry.payload {
        Payload::Blank => EntryKind::Blank,
        Payload::Normal(Data::App(bytes)) => EntryKind::App(bytes),
        Payload::Normal(Data::System(bytes)) => {
            EntryKind::System(match SystemCommand::decode(bytes).map_err(text)? {
                SystemCommand::Create { cluster, first } => format!("cluster {cluster} begins with member {first}"),
                SystemCommand::AllocateMember => "allocate an id for a new member".to_owned(),
                SystemCommand::Removed(id) => format!("member {id} was removed"),
                SystemCommand::Check { .. } => "the members compare their data at this position".to_owned(),
                SystemCommand::Catalog { follows, change } => format!("catalog, after version {follows}: {change:?}"),
                SystemCommand::Dispute(dispute) => {
                    format!("a dispute begins between the members {:?}", dispute.parties)
                }
                SystemCommand::Ruling(ruling) => {
                    format!("the dispute ends, and the members {:?} lose it", ruling.losers)
                }
            })
        }
        Payload::Membership(membership) => EntryKind::Membership(describe_membership(&membership)),
    };
    Ok((at, kind))
}

/// Decodes a saved vote.
pub fn vote(bytes: Bytes) -> Result<VoteFacts, String> {
    let vote = whole(bytes, Reader::vote)?;
    let leader = vote.leader_id();
    Ok(VoteFacts { term: leader.term, member: leader.node_id, granted: RaftVote::is_committed(&vote) })
}

/// Decodes a commit position.
pub fn committed(bytes: Bytes) -> Result<Option<LogPlace>, String> {
    Ok(whole(bytes, Reader::maybe_log_id)?.as_ref().map(place))
}

/// Decodes a checkpoint's manifest.
pub fn checkpoint(bytes: Bytes) -> Result<CheckpointFacts, String> {
    let (meta, system, state) = decode_manifest(bytes).map_err(text)?;
    Ok(CheckpointFacts {
        last: meta.last_log_id.as_ref().map(place),
        members: describe_membership(meta.last_membership.membership()),
        cluster: system.cluster,
        state,
    })
}
