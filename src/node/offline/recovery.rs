//! Carries out the plan of a recovery (`choice.rs`): reports it to the operator, and makes a new cluster of it.
//!
//! The new cluster has one member, which keeps the id of the first directory's owner, and a new UUID, so that no member
//! of the old cluster can talk to it. Each group that stays begins with its recovered state as a checkpoint.
//! `install.rs` moves the new cluster into place, and keeps the old data beside it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use quorate_common::env::{Env, SystemEnv};
use quorate_keyspace::{Restore, View, cuts};
use quorate_raft::inspect::LogPlace;
use quorate_raft::{Catalog, CatalogChange, GroupId, Identity, NewGroup};
use quorate_shard::catalog::{RecordExtension, TenantRecord};
use quorate_shard::shard::engine::state_of;
use quorate_shard::shard::flash::BLOCKS_DIR;
use quorate_storage::disk::{Disk as _, OsDisk};
use serde::Serialize;

use super::CreatedGroup;
use super::choice::{Consent, Dropped, Recovery};
use super::install::{self, first_replica_dir, record_with_only_replica};
use super::survey::Replica;
use crate::node::identity::MemberIdentity;
use crate::node::layout::TENANTS;
use crate::node::{META_GROUP, users};

/// What a recovery has found. The member, the positions and the keys are those of the chosen replica of the meta group.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// UUID of the old cluster.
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
    /// Why a replica that supplies data is marked as damaged, if one is.
    pub damaged: Option<String>,
    /// Members of the group: id, peer address, and whether it votes.
    pub members: Vec<(u64, String, bool)>,
    /// The tenants other than `default`, and all further shards, by name. `None` for those that are lost or left out.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tenants: BTreeMap<String, Option<TenantReport>>,
    /// By the name of a shard: the end of its log that is dropped, because another shard lacks its part of a
    /// transaction.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub dropped: BTreeMap<String, Dropped>,
    /// The tenants whose cross-shard writes may be in some shards only.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub partial: Vec<String>,
}

/// The chosen replica of a tenant or a shard.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct TenantReport {
    /// Keys in all databases.
    pub keys: u64,
    /// Index of the last entry in its log.
    pub last_index: u64,
    /// Term of that entry.
    pub last_term: u64,
    /// Whether the replica votes, and the catalog places it on its member. Otherwise it may be far behind.
    pub is_current: bool,
}

/// The report, with what only the command line shows, because it can name several directories.
#[derive(Serialize)]
pub(crate) struct Findings {
    #[serde(flatten)]
    pub(crate) report: Report,
    /// The directory of each tenant and shard that stays.
    pub(crate) sources: BTreeMap<String, PathBuf>,
    /// Warnings about replicas that are unreadable or missing, but that do not prevent the recovery.
    pub(crate) warnings: Vec<String>,
}

/// Reports what the directory of a stopped member holds.
///
/// # Errors
/// If it holds no member or only a part of a tenant, is in use, or is damaged. The text is for operators.
pub fn examine(dir: &Path) -> anyhow::Result<Report> {
    // This changes nothing, and the report shows a mark.
    let consent = Consent { damaged: Some(&[]), ..Consent::default() };
    Ok(Recovery::plan(&[dir.to_owned()], &consent)?.findings().report)
}

/// Creates a single-member group from a member's directory.
///
/// # Errors
/// As [`examine`], and if a replica is marked as damaged.
pub fn recover(dir: &Path) -> anyhow::Result<(CreatedGroup, Report)> {
    let recovery = Recovery::plan(&[dir.to_owned()], &Consent::default())?;
    let report = recovery.findings().report;
    Ok((recovery.into_cluster()?, report))
}

impl Recovery {
    /// The chosen replica of the meta group. Every plan has one.
    pub(super) fn meta_replica(&self) -> &Replica {
        &self.replicas[&META_GROUP][0]
    }

    /// The position at which the new log of a group continues. A group without a replica begins as if this member had
    /// written one entry.
    pub(super) fn last_of(&self, id: GroupId) -> LogPlace {
        match self.chosen(id) {
            Some(replica) => replica.last_entry(),
            None => LogPlace { term: 1, leader: self.dirs[0].owner.member, index: 1 },
        }
    }

    /// Describes the plan, so that the operator can judge it before anything changes.
    pub(crate) fn findings(&self) -> Findings {
        let mut tenants = BTreeMap::new();
        let mut sources = BTreeMap::new();
        for (id, record) in &self.records {
            let replica = self.chosen(*id);
            if let Some(replica) = replica {
                sources.insert(record.name.clone(), replica.dir.path().to_owned());
            }

            // A shard without a replica is no loss if its tenant stays, because the other shards then have all buckets.
            let has_tenant_stayed = record.shard_of.is_some_and(|primary| self.chosen(primary).is_some());
            let is_empty_shard = replica.is_none() && has_tenant_stayed;
            if *id != META_GROUP && !is_empty_shard {
                tenants.insert(record.name.clone(), replica.map(|replica| TenantReport::of(record, replica)));
            }
        }

        let damaged = self.replicas.keys().find_map(|id| self.chosen(*id)?.mark.clone());

        let meta = self.meta_replica();
        let last = meta.last_entry();
        let members = meta.survey.members.iter().map(|(id, member, votes)| (*id, member.peer.clone(), *votes));
        let report = Report {
            group: meta.dir.owner.cluster.to_string(),
            member: meta.dir.owner.member,
            last_index: last.index,
            last_term: last.term,
            committed: meta.survey.committed,
            checkpoint: meta.survey.checkpoint,
            lost_log: meta.survey.lost_log.clone(),
            damaged,
            keys: meta.outline.keys(),
            dropped: self.dropped.clone(),
            partial: self.partial.iter().cloned().collect(),
            tenants,
            members: members.collect(),
        };
        Findings { report, sources, warnings: self.warnings.clone() }
    }

    /// Creates a single-member cluster in the first directory.
    pub(crate) fn into_cluster(self) -> anyhow::Result<CreatedGroup> {
        let views = self.first_states()?;
        let state_of_group = |id: &GroupId| state_of(views[id].clone());

        let dir = self.dirs[0].path();
        let member = self.dirs[0].owner.member;
        let new_owner = MemberIdentity::of_new_cluster(member);
        let meta_group = self.new_meta_group(new_owner.for_raft());

        let draft = install::write_draft(dir, |node, draft| {
            // `install::commit` moves an old folder aside only if a new one replaces it. So these two must exist, even
            // if they stay empty.
            for name in [TENANTS, BLOCKS_DIR].into_iter().filter(|name| dir.join(name).exists()) {
                OsDisk.create_dir_all(&draft.join(name))?;
            }

            // The meta group is written last, when its catalog says which groups stay, and that this member has their
            // only replicas.
            let mut catalog = self.first_catalog();
            for (id, record) in self.records.iter().filter(|(id, _)| **id != META_GROUP) {
                if views.contains_key(id) {
                    // All groups but the meta group are *dependent*: the catalog decides their members.
                    let group = NewGroup::dependent(new_owner.for_raft(), self.last_of(*id).into());
                    node.add(&first_replica_dir(draft, *id), *id, &group, Catalog::default(), &*state_of_group(id))?;
                    let record = record_with_only_replica(member, record, RecordExtension::of(&catalog, *id));
                    catalog.apply(&CatalogChange::Update(*id, record));
                } else {
                    catalog.apply(&CatalogChange::Delete(*id));
                }
            }
            Ok(node.add(draft, META_GROUP, &meta_group, catalog, &*state_of_group(&META_GROUP))?)
        })?;

        // A marker file tells a member that its data has users, so that it does not trust its configured ones while it
        // loads. The first directory may lack that file, because the recovered users may come from another one.
        if Restore::new(&views[&META_GROUP].header())?.has_users() {
            users::mark(&self.dirs[0].lock)?;
        }

        let group = new_owner.cluster.to_string();
        let index = self.meta_replica().last_entry().index;
        let kept = install::commit(dir, &draft, new_owner)?;
        Ok(CreatedGroup { group, member, index, kept })
    }

    /// Loads the states with which the groups of the new cluster begin.
    fn first_states(&self) -> anyhow::Result<BTreeMap<GroupId, View>> {
        let now_ms = SystemEnv.wall_ms();
        let mut views = BTreeMap::new();
        for id in self.replicas.keys() {
            // A tenant stops being a site. Other sites may have received writes that it has now lost, and it would use
            // their revisions again.
            views.insert(*id, self.load(*id)?.without_sites().after_lost_history(now_ms));
        }

        cuts::restart(&mut views);
        Ok(views)
    }

    /// The membership of the new cluster. The ids of all other members count as removed, and are never assigned again.
    fn new_meta_group(&self, identity: Identity) -> NewGroup {
        let own_id = self.dirs[0].owner.member;
        let meta = self.meta_replica();
        let survey = &meta.survey;

        let own_addresses = survey.members.iter().find(|(id, ..)| *id == own_id).map(|(_, member, _)| member.clone());
        let known_ids = survey.members.iter().map(|(id, ..)| *id).chain(survey.removed().iter().copied());
        NewGroup {
            identity,
            member: own_addresses.unwrap_or_default(),
            at: meta.last_entry().into(),
            gone: known_ids.filter(|id| *id != own_id).collect(),
            // The chosen replica may be older than this member's joining.
            next_member: survey.next_member().max(own_id + 1),
        }
    }

    /// The old catalog without what only applied to the old cluster: its drains, and the floors of `default`
    /// ([`cuts::find`]), which refer to the old logs. `record_with_only_replica` clears the floors of the other
    /// tenants.
    fn first_catalog(&self) -> Catalog {
        let mut catalog = Catalog { draining: BTreeSet::new(), ..self.meta_replica().survey.catalog().clone() };

        let mut default = TenantRecord::of_default(&catalog);
        if !default.floors.is_empty() {
            default.floors.clear();
            catalog.main = RecordExtension::of(&catalog, META_GROUP).encode_with(&default);
        }
        catalog
    }
}

impl TenantReport {
    /// Describes the chosen replica of the group with this record.
    fn of(record: &TenantRecord, replica: &Replica) -> Self {
        let holder = replica.dir.owner.member;
        let votes = replica.survey.members.iter().any(|(id, _, votes)| *id == holder && *votes);
        let is_placed = record.number_on(holder).is_some();

        let last = replica.last_entry();
        Self {
            keys: replica.outline.keys(),
            last_index: last.index,
            last_term: last.term,
            is_current: votes && is_placed,
        }
    }
}
