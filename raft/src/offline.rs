//! Works on the directory of a node that does not run: reads what it holds, and creates a new group with one member.
//!
//! A new group begins with a state at one position, as if its log had been purged up to there: a checkpoint, and an
//! empty log that continues after it. It has its own UUID, so it rejects members of the old group. This never changes a
//! member's directory: it creates the new group beside it, and the caller moves it.

mod logs;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_storage::checkpoint::{CheckpointConfig, CheckpointStore};
use quorate_storage::disk::Disk;
use quorate_storage::wal::{Inspection, RecoveredGroup, Wal, WalConfig};
use uuid::Uuid;

pub use self::logs::ReplicaLog;
use self::logs::{Stretch, newest_history, recency};
use crate::api::{StateMachine, View};
use crate::codec::catalog::Catalog;
use crate::codec::manifest::encode_manifest;
use crate::codec::repair::decode_position;
use crate::codec::system::{SystemCommand, SystemState};
use crate::config::{Identity, LoadProgress};
use crate::consensus::checkpoint::Checkpoints;
use crate::consensus::consistency::{gap, lost, of_another_group};
use crate::consensus::evidence;
use crate::consensus::log_store::{DELETED, Durable, LogStore};
use crate::consensus::marker::Marker;
use crate::consensus::panics::Panics;
use crate::consensus::state_machine::StateMachineAdapter;
use crate::error::NodeError;
use crate::placement::listing;
use crate::types::{
    Data, GroupId, LeaderId, Listing, LogId, Member, MemberId, Membership, Payload, SnapshotMeta, StoredMembership,
    Vote,
};

/// A node's data directory, and the configuration of its files.
#[derive(Clone)]
pub struct NodeDir {
    /// The data directory.
    pub dir: PathBuf,
    /// Its disk.
    pub disk: Arc<dyn Disk>,
    /// The layout of the log.
    pub wal: WalConfig,
    /// The configuration of the checkpoint store.
    pub checkpoint: CheckpointConfig,
}

/// The data of a group in a directory.
pub struct Survey {
    /// Term, leader and index of the last entry in the log.
    pub last: (u64, MemberId, u64),
    /// The last entry that this member knew to be committed. The group may have committed more.
    pub committed: Option<u64>,
    /// The last entry in the checkpoint on disk.
    pub checkpoint: Option<u64>,
    /// Why the log is not used, if it is damaged or lost. Then everything here comes from the checkpoint.
    pub lost_log: Option<String>,
    /// All known members, and whether each votes.
    pub members: Vec<(MemberId, Member, bool)>,
    /// The state after the last entry.
    pub view: Arc<dyn View>,
    /// The members that have lost a dispute in the entries after the checkpoint.
    pub losers: BTreeSet<MemberId>,
    system: SystemState,
}

/// A new group with one member.
pub struct NewGroup {
    /// The identity of its only member, with the new group's UUID.
    pub identity: Identity,
    /// The member's addresses.
    pub member: Member,
    /// Term, leader and index of the last entry in the state.
    pub at: (u64, MemberId, u64),
    /// Members of the old group, which are no longer members.
    pub gone: BTreeSet<MemberId>,
    /// The first id for a new member.
    pub next_member: MemberId,
}

impl NewGroup {
    /// A dependent group of this member.
    pub fn dependent(identity: Identity, at: (u64, MemberId, u64)) -> Self {
        let identity = Identity { incarnation: listing(0).incarnation, ..identity };
        Self { identity, member: Member::default(), at, gone: BTreeSet::new(), next_member: 0 }
    }
}

impl Survey {
    /// Returns the catalog after the last entry.
    pub fn catalog(&self) -> &Catalog {
        &self.system.catalog
    }

    /// Returns the first id that no member of this group ever had.
    pub fn next_member(&self) -> MemberId {
        self.system.next_member
    }

    /// Returns whether a dispute is open after the last entry.
    pub fn is_disputed(&self) -> bool {
        self.system.dispute.is_some()
    }

    /// Returns the removed members.
    pub fn removed(&self) -> &BTreeSet<MemberId> {
        &self.system.removed
    }
}

fn storage(error: impl std::fmt::Display) -> NodeError {
    NodeError::Storage(error.to_string())
}

/// Returns whether this directory has held a log of the group.
pub fn has_begun(disk: &Arc<dyn Disk>, dir: &Path, group: GroupId) -> bool {
    Marker::begun(disk.clone(), dir, group).exists()
}

/// What a witness has in place of a checkpoint.
#[doc(hidden)]
pub struct WitnessPosition {
    /// The entry up to which it may have purged its log. `None` if it has saved no position, or that is damaged.
    pub index: Option<u64>,
}

/// Returns `None` unless this directory has a witness of the group.
#[doc(hidden)]
pub fn witness_position(disk: &Arc<dyn Disk>, dir: &Path, group: GroupId) -> Option<WitnessPosition> {
    if !Marker::witness(disk.clone(), dir, group).exists() {
        return None;
    }
    let bytes = Marker::position(disk.clone(), dir, group).read_bytes();
    let last = bytes.and_then(|bytes| decode_position(bytes.into()).ok()?.0.last_log_id);
    Some(WitnessPosition { index: last.map(|last| last.index()) })
}

/// Loads the checkpoint and applies all entries of the log after it, committed or not. Returns `None` if there is no
/// entry of this group. Blocks.
///
/// This only reads the log. If it is damaged or lost, or `wrong` says why it does not belong to this directory, the
/// result comes from the checkpoint alone. The checkpoint is opened in `copy`, because opening a store changes it.
///
/// # Errors If the checkpoint is damaged, or log and checkpoint do not fit each other.
pub fn survey(
    place: &NodeDir,
    copy: &Path,
    wrong: Option<String>,
    cluster: Uuid,
    group: GroupId,
    machine: Arc<dyn StateMachine>,
) -> Result<Option<Survey>, NodeError> {
    Surveyor::new(place, wrong, cluster)?.survey(&place.dir, copy, group, machine)
}

/// Reads the log of a directory once, for several of its groups.
pub struct Surveyor {
    place: NodeDir,
    log: Inspection,
    lost_log: Option<String>,
    cluster: Uuid,
}

impl Surveyor {
    /// See [`survey`].
    pub fn new(place: &NodeDir, wrong: Option<String>, cluster: Uuid) -> Result<Self, NodeError> {
        let log = Inspection::read(place.disk.clone(), &place.dir.join("wal")).map_err(storage)?;
        let damage = log.damage.first().map(|damage| format!("the log is corrupt: {damage}"));
        Ok(Self { place: place.clone(), log, lost_log: wrong.or(damage), cluster })
    }

    /// See [`survey`]. `dir` has the group's markers.
    pub fn survey(
        &self,
        dir: &Path,
        copy: &Path,
        group: GroupId,
        machine: Arc<dyn StateMachine>,
    ) -> Result<Option<Survey>, NodeError> {
        self.survey_only(dir, copy, group, machine, &mut |_| true)
    }

    /// Like [`Surveyor::survey`], but asks `applies` before each entry of the state machine, with its index. An entry
    /// that it declines counts as empty.
    pub fn survey_only(
        &self,
        dir: &Path,
        copy: &Path,
        group: GroupId,
        machine: Arc<dyn StateMachine>,
        applies: &mut dyn FnMut(u64) -> bool,
    ) -> Result<Option<Survey>, NodeError> {
        self.survey_with(dir, copy, group, machine, applies, &[])
    }

    /// Returns the log of the replica in `dir`, unless it is damaged or missing. Its state does not matter.
    #[doc(hidden)]
    pub fn log_of(&self, dir: &Path, group: GroupId) -> Result<Option<ReplicaLog<'_>>, NodeError> {
        if self.lost_log.is_some() {
            return Ok(None);
        }

        // Skips belong to a tenant, whose directory holds those of its replicas.
        let home = dir.parent().filter(|_| dir != self.place.dir).unwrap_or(dir);
        ReplicaLog::open(&self.log, group, self.place.disk.clone(), home).map_err(storage)
    }

    /// Returns why the state of the replica in `dir` must not be trusted, although its checksums may be right.
    #[doc(hidden)]
    pub fn damage_mark(&self, dir: &Path, group: GroupId) -> Option<String> {
        let marker = Marker::damaged(self.place.disk.clone(), dir, group);
        marker.read().or_else(|| marker.exists().then(|| "its marker is unreadable".to_owned()))
    }

    /// Returns whether the replica in `dir` is a witness.
    #[doc(hidden)]
    pub fn is_witness(&self, dir: &Path, group: GroupId) -> bool {
        Marker::witness(self.place.disk.clone(), dir, group).exists()
    }

    /// Lists the files in which the member has kept disputed or outvoted states of a group.
    #[doc(hidden)]
    pub fn kept_files(&self, group: GroupId) -> Vec<PathBuf> {
        evidence::kept_files(&*self.place.disk, &self.place.dir, group)
    }

    /// Like [`Surveyor::survey_only`], but follows the logs of `others` as far as they lead beyond the replica's own.
    #[doc(hidden)]
    pub fn survey_with(
        &self,
        dir: &Path,
        copy: &Path,
        group: GroupId,
        machine: Arc<dyn StateMachine>,
        applies: &mut dyn FnMut(u64) -> bool,
        others: &[ReplicaLog<'_>],
    ) -> Result<Option<Survey>, NodeError> {
        let (place, log, cluster, mut lost_log) = (&self.place, &self.log, self.cluster, self.lost_log.clone());
        if log.groups.get(&group).and_then(|held| held.purged.as_ref()).is_some_and(|(upto, _)| *upto == DELETED) {
            return Ok(None);
        }
        let store = CheckpointStore::open(copy, place.checkpoint.clone()).map_err(storage)?;
        let durable = Durable::default();
        let checkpoints = Checkpoints::new(group, store, durable.clone(), Arc::default());
        let adapter =
            StateMachineAdapter::recover(machine.clone(), checkpoints, &LoadProgress::default(), Panics::guard_all())
                .map_err(storage)?;
        if let Some(words) = of_another_group(adapter.applied().system.cluster, cluster) {
            return Err(NodeError::Damaged(words));
        }
        let held = log.groups.get(&group);
        let begun = has_begun(&place.disk, dir, group);
        lost_log = lost_log.or_else(|| lost(held.is_none_or(RecoveredGroup::is_empty), begun, durable.index()));

        let own = if lost_log.is_none() { self.log_of(dir, group)? } else { None };
        let history = history_after(adapter.applied().last, own.as_ref(), others)?;
        let mut losers = BTreeSet::new();
        let entries = history.iter().flat_map(|stretch| stretch.entries(&*machine)).map(|entry| {
            let mut entry = entry?;
            if let Payload::Normal(Data::System(command)) = &entry.payload
                && let Ok(SystemCommand::Ruling(ruling)) = SystemCommand::decode(command.clone())
            {
                losers.extend(ruling.losers);
            }
            if matches!(entry.payload, Payload::Normal(Data::App(_))) && !applies(entry.log_id.index()) {
                entry.payload = Payload::Blank;
            }
            Ok(entry)
        });
        adapter.replay(entries).map_err(storage)?;
        let committed = history.last().and_then(|stretch| stretch.log.committed());

        let applied = adapter.applied();
        let Some(last) = applied.last else {
            let without = |words| storage(format!("{words}; and there is no checkpoint"));
            // A tenant without a checkpoint is lost with the log, but the others are not.
            return lost_log.filter(|_| dir == place.dir).map_or(Ok(None), |words| Err(without(words)));
        };
        let LeaderId { term, node_id } = *last.committed_leader_id();
        let membership = applied.membership.membership();
        let voters: BTreeSet<MemberId> = membership.voter_ids().collect();
        let members =
            membership.nodes().map(|(id, member)| (*id, Member::clone(member), voters.contains(id))).collect();
        Ok(Some(Survey {
            last: (term, node_id, last.index()),
            committed: committed.max(durable.index()),
            checkpoint: durable.index(),
            lost_log,
            members,
            view: machine.view(),
            losers,
            system: applied.system,
        }))
    }
}

/// Returns the entries that follow a checkpoint: those of the replica's own log, unless other logs lead further.
fn history_after<'a>(
    checkpoint: Option<LogId>,
    own: Option<&'a ReplicaLog<'a>>,
    others: &'a [ReplicaLog<'a>],
) -> Result<Vec<Stretch<'a>>, NodeError> {
    let own_gap = own.and_then(|own| gap(own.purged_index(), checkpoint.map(|id| id.index())));
    let continuing = own.filter(|_| own_gap.is_none());
    let reached = std::cmp::max_by_key(checkpoint, continuing.and_then(ReplicaLog::last), |id| recency(*id));

    let logs: Vec<&ReplicaLog<'_>> = own.into_iter().chain(others).collect();
    match (newest_history(checkpoint, reached, &logs), own_gap) {
        (Some(history), _) => Ok(history),
        (None, Some(words)) => Err(NodeError::Damaged(words)),
        (None, None) => Ok(continuing.map(|own| own.after(checkpoint)).into_iter().collect()),
    }
}

/// Creates the log and the checkpoint of a new group in an empty directory, and makes them durable. Blocks.
///
/// # Errors
/// If a chunk can't be read, or the disk fails. The directory is unusable then.
pub fn begin_group(
    place: &NodeDir,
    group: GroupId,
    new: &NewGroup,
    header: &[u8],
    chunks: impl Iterator<Item = io::Result<(u128, Vec<u8>)>>,
) -> Result<(), NodeError> {
    let node = NewNode::open(place)?;
    write_group(&node.wal, &node.open_store(&place.dir)?, group, new, Catalog::default(), header, chunks)?;
    node.finish()
}

/// An empty directory that gets several groups; see [`begin_group`].
pub struct NewNode {
    place: NodeDir,
    wal: Wal,
}

impl NewNode {
    /// Creates the log.
    pub fn open(place: &NodeDir) -> Result<Self, NodeError> {
        let (wal, _) = Wal::open(place.disk.clone(), &place.dir.join("wal"), place.wal.clone()).map_err(storage)?;
        Ok(Self { place: place.clone(), wal })
    }

    /// Adds a group, with its checkpoint in `dir`.
    pub fn add(
        &self,
        dir: &Path,
        group: GroupId,
        new: &NewGroup,
        catalog: Catalog,
        state: &dyn View,
    ) -> Result<(), NodeError> {
        write_group(&self.wal, &self.open_store(dir)?, group, new, catalog, &state.header(), chunks_of(state))
    }

    fn open_store(&self, dir: &Path) -> Result<CheckpointStore, NodeError> {
        self.place.disk.create_dir_all(dir).map_err(storage)?;
        CheckpointStore::open(&dir.join("checkpoint"), self.place.checkpoint.clone()).map_err(storage)
    }

    /// Makes everything durable.
    pub fn finish(self) -> Result<(), NodeError> {
        self.wal.close().map_err(storage)?;
        self.place.disk.sync_dir(&self.place.dir).map_err(storage)
    }
}

/// Encodes a state chunk by chunk.
pub(crate) fn chunks_of(state: &dyn View) -> impl Iterator<Item = io::Result<(u128, Vec<u8>)>> {
    let ids: Vec<u128> = state.chunks().map(|(id, _)| id).collect();
    (0..ids.len()).map(move |at| {
        if at.is_multiple_of(crate::READ_AHEAD_CHUNKS) {
            state.read_ahead(&ids[at..ids.len().min(at + crate::READ_AHEAD_CHUNKS)]);
        }
        let mut bytes = Vec::new();
        state.encode(ids[at], &mut bytes);
        Ok((ids[at], bytes))
    })
}

/// Writes the checkpoint of a new group, and an empty log that continues after it. Blocks.
pub(crate) fn write_group(
    wal: &Wal,
    store: &CheckpointStore,
    group: GroupId,
    new: &NewGroup,
    catalog: Catalog,
    header: &[u8],
    chunks: impl Iterator<Item = io::Result<(u128, Vec<u8>)>>,
) -> Result<(), NodeError> {
    let me = new.identity.member;
    let (term, node_id, index) = new.at;
    let last = LogId::new(LeaderId { term, node_id }, index);
    let member = Member { incarnation: new.identity.incarnation, wants_vote: true, ..new.member.clone() };
    let membership = Membership::new(
        vec![BTreeSet::from([me])],
        std::collections::BTreeMap::from([(me, Listing::with_data(member))]),
    )
    .map_err(storage)?;
    let meta = SnapshotMeta { last_log_id: Some(last), last_membership: StoredMembership::new(Some(last), membership) };
    let system = SystemState {
        cluster: new.identity.cluster,
        next_member: new.next_member.max(me + 1),
        removed: new.gone.clone(),
        dispute: None,
        catalog: Catalog { leaving: None, ..catalog },
    };

    let mut writer = store.begin(group).map_err(storage)?;
    for chunk in chunks {
        let (id, bytes) = chunk.map_err(storage)?;
        writer.put(id, &bytes).map_err(storage)?;
    }
    writer.commit(&encode_manifest(&meta, &system, header)).map_err(storage)?;

    let log = LogStore::new(wal.group(group), Durable::default());
    // A new term, so that no entry of the new group looks older than the last one of the old group.
    log.begin_behind(last, Vote::new(new.at.0 + 1, me)).map_err(storage)
}
