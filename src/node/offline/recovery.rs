//! Reports what a recovery has found, and makes a new cluster of it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use quorate_keyspace::{Restore, View, cuts};
use quorate_raft::{Catalog, CatalogChange, GroupId, NewGroup};
use quorate_shard::catalog::TenantRecord;
use quorate_shard::shard::engine::state_of;
use quorate_shard::shard::flash::BLOCKS_DIR;
use quorate_storage::disk::{Disk as _, OsDisk};
use serde::Serialize;

use super::choice::{Consent, Dropped, Recovery};
use super::survey::Replica;
use super::{CreatedGroup, begin, damage_noted, finish, first_replica_dir, only_on};
use crate::node::{META_GROUP, TENANTS, identity, users};

/// The data in the directory of a stopped member.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// UUID of the group.
    pub group: String,
    /// The member's id.
    pub member: u64,
    /// Index of the last entry in its log.
    pub last_index: u64,
    /// Term of that entry.
    pub last_term: u64,
    /// Index of the last entry known to be committed.
    pub committed: Option<u64>,
    /// Index of the last entry in its checkpoint.
    pub checkpoint: Option<u64>,
    /// Why the log is unusable, if it is damaged or missing. The entries above are then those of the checkpoint.
    pub lost_log: Option<String>,
    /// Keys in all databases.
    pub keys: u64,
    /// Why the member stopped itself permanently, if it did.
    pub damaged: Option<String>,
    /// Members of the group: id, peer address, and whether it votes.
    pub members: Vec<(u64, String, bool)>,
    /// The other tenants; `None` if this member has no data of one, which is then lost.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tenants: BTreeMap<String, Option<TenantReport>>,
    /// By the name of a shard: the end of its log that is dropped, because another shard lacks its part of a transaction.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub dropped: BTreeMap<String, Dropped>,
    /// The tenants whose cross-shard writes may be in some shards only.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub partial: Vec<String>,
}

/// What a directory has of a tenant.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct TenantReport {
    /// Keys in all databases.
    pub keys: u64,
    /// Index of the last entry in its log.
    pub last_index: u64,
    /// Term of that entry.
    pub last_term: u64,
    /// Whether the replica votes and is placed here. Otherwise it may be far behind.
    pub is_current: bool,
}

/// The data in several directories.
#[derive(Serialize)]
pub(crate) struct Findings {
    #[serde(flatten)]
    pub(crate) report: Report,
    /// The directory of each tenant and shard that stays.
    pub(crate) sources: BTreeMap<String, PathBuf>,
    /// About replicas that are unreadable or missing, and for which others stand in.
    pub(crate) warnings: Vec<String>,
}

/// Reports what the directory of a stopped member holds.
///
/// # Errors
/// If it holds no member or only a part of a tenant, is in use, or is damaged. The text is for operators.
pub fn examine(dir: &Path) -> anyhow::Result<Report> {
    Ok(Recovery::plan(&[dir.to_owned()], &Consent::default())?.findings().report)
}

/// Creates a single-member group from a member's directory.
///
/// # Errors
/// As [`examine`].
pub fn recover(dir: &Path) -> anyhow::Result<(CreatedGroup, Report)> {
    let recovery = Recovery::plan(&[dir.to_owned()], &Consent::default())?;
    let report = recovery.findings().report;
    Ok((recovery.into_cluster()?, report))
}

impl Recovery {
    pub(super) fn main(&self) -> &Replica {
        &self.replicas[&META_GROUP][0]
    }

    /// The term, the leader and the index of a group's last entry.
    pub(super) fn last_of(&self, id: GroupId) -> (u64, u64, u64) {
        self.chosen(id).map_or((1, self.dirs[0].owner.member, 1), |replica| replica.survey.last)
    }

    pub(crate) fn findings(&self) -> Findings {
        let of_tenant = |record: &TenantRecord, Replica { dir, survey, outline, .. }: &Replica| {
            let ((last_term, _, last_index), member) = (survey.last, dir.owner.member);
            let votes = survey.members.iter().any(|(id, _, votes)| *id == member && *votes);
            TenantReport {
                keys: outline.keys(),
                last_index,
                last_term,
                is_current: votes && record.number_on(member).is_some(),
            }
        };
        let (mut tenants, mut sources) = (BTreeMap::new(), BTreeMap::new());
        for (id, record) in &self.records {
            let replica = self.chosen(*id);
            sources.extend(replica.map(|replica| (record.name.clone(), replica.dir.path().to_owned())));
            let is_empty_shard =
                replica.is_none() && record.shard_of.is_some_and(|primary| self.chosen(primary).is_some());
            if *id != META_GROUP && !is_empty_shard {
                tenants.insert(record.name.clone(), replica.map(|replica| of_tenant(record, replica)));
            }
        }

        let Replica { dir, survey, outline, .. } = self.main();
        let used = self.dirs.iter().map(|dir| dir.path()).filter(|path| sources.values().any(|source| source == path));
        let report = Report {
            group: dir.owner.cluster.to_string(),
            member: dir.owner.member,
            last_index: survey.last.2,
            last_term: survey.last.0,
            committed: survey.committed,
            checkpoint: survey.checkpoint,
            lost_log: survey.lost_log.clone(),
            damaged: used.filter_map(damage_noted).next(),
            keys: outline.keys(),
            dropped: self.dropped.clone(),
            partial: self.partial.iter().cloned().collect(),
            tenants,
            members: survey.members.iter().map(|(id, member, votes)| (*id, member.peer.clone(), *votes)).collect(),
        };
        Findings { report, sources, warnings: self.warnings.clone() }
    }

    /// Creates a single-member cluster in the first directory.
    pub(crate) fn into_cluster(self) -> anyhow::Result<CreatedGroup> {
        // The states have no sites: those may know later writes, and revisions must never go back.
        let views = self.replicas.keys().map(|id| Ok((*id, self.load(*id)?.without_sites())));
        let mut views: BTreeMap<GroupId, View> = views.collect::<anyhow::Result<_>>()?;
        cuts::restart(&mut views);
        let state = |id: &GroupId| state_of(views[id].clone());

        let (dir, member, survey) = (self.dirs[0].path(), self.dirs[0].owner.member, &self.main().survey);
        let (found, own) = (identity::of_new_group(member), survey.members.iter().find(|(id, ..)| *id == member));
        let known = survey.members.iter().map(|(id, ..)| *id).chain(survey.removed().iter().copied());
        let new = NewGroup {
            identity: found.identity(),
            member: own.map(|(_, member, _)| member.clone()).unwrap_or_default(),
            at: survey.last,
            gone: known.filter(|id| *id != member).collect(),
            next_member: survey.next_member().max(member + 1),
        };

        let part = begin(dir, |node, part| {
            let mut catalog = Catalog { draining: BTreeSet::new(), ..survey.catalog().clone() };
            let mut default = TenantRecord::of_default(&catalog);
            if !default.floors.is_empty() {
                default.floors.clear();
                catalog.main = default.encode();
            }
            // So that the old ones are set aside, even if nothing replaces them.
            for name in [TENANTS, BLOCKS_DIR].into_iter().filter(|name| dir.join(name).exists()) {
                OsDisk.create_dir_all(&part.join(name))?;
            }

            for (id, tenant) in self.records.iter().filter(|(id, _)| **id != META_GROUP) {
                if !views.contains_key(id) {
                    catalog.apply(&CatalogChange::Delete(*id));
                    continue;
                }
                let new = NewGroup::dependent(found.identity(), self.last_of(*id));
                node.add(&first_replica_dir(part, *id), *id, &new, Catalog::default(), &*state(id))?;
                catalog.apply(&CatalogChange::Update(*id, only_on(member, tenant)));
            }
            Ok(node.add(part, META_GROUP, &new, catalog, &*state(&META_GROUP))?)
        })?;

        // The users may come from another directory.
        if Restore::new(&views[&META_GROUP].header())?.has_users() {
            users::mark(&self.dirs[0].lock)()?;
        }
        let group = found.cluster.to_string();
        Ok(CreatedGroup { group, member, index: survey.last.2, kept: finish(dir, &part, found)? })
    }
}
