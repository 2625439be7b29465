//! Decides which data survives a recovery: which groups stay, and which replica of each is used.
//!
//! [`Recovery::plan`] reads the directories that the operator has named (`survey.rs`), in these steps:
//!
//! 1. It chooses the newest intact replica of the meta group (`candidates.rs`). That replica's catalog lists all
//!    tenants and shards.
//! 2. For each tenant, it chooses the newest intact replica of each shard. A tenant of which no directory has anything
//!    is dropped, with a warning.
//! 3. It checks that the chosen replicas hold each of the tenant's buckets exactly once (`completeness.rs`).
//! 4. It shortens their logs until each cross-shard transaction is in all its shards or in none
//!    (`whole_transactions.rs`).
//!
//! `recovery.rs` and `to_backup.rs` then write the result. Invariant: planning changes no data, so every error leaves
//! the directories usable.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;

use anyhow::{Context, bail, ensure};
use quorate_keyspace::{Parcel, View};
use quorate_raft::{GroupId, MemberId};
use quorate_shard::catalog::{DEFAULT_TENANT, TenantRecord};
use serde::Serialize;

use super::candidates::{Candidates, MarkedUse, Search};
use super::survey::{Directory, Replica, blank};
use crate::node::META_GROUP;

/// The entries at the end of a log that a recovery does not apply.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Dropped {
    /// Index of the first dropped entry.
    pub first_index: u64,
    /// Index of the last dropped entry.
    pub last_index: u64,
    /// The time from the last entry that is kept to the end of the log.
    pub span_ms: u64,
}

/// The losses that the operator accepts.
#[derive(Default)]
pub(crate) struct Consent<'a> {
    /// `--allow-partial`: tenants that keep all entries, even if that leaves a transaction in some shards only. The
    /// flag without names gives an empty list, which stands for all tenants whose transactions cannot be kept whole.
    pub(crate) partial: Option<&'a [String]>,
    /// `--allow-damaged`: tenants that may use a replica that is marked as damaged, also to keep more entries. The
    /// flag without names gives an empty list, which stands for all shards without an intact replica.
    pub(crate) damaged: Option<&'a [String]>,
    /// `--without`: tenants to leave out.
    pub(crate) without: &'a [String],
    /// `--trust`: the names of shards, each with the member whose replica it must get.
    pub(crate) trusted: &'a [(String, MemberId)],
}

impl Consent<'_> {
    /// Rejects the names of unknown tenants, which are probably misspelled, and an attempt to leave out `default`.
    fn check(&self, records: &BTreeMap<GroupId, TenantRecord>) -> anyhow::Result<()> {
        for (name, id) in self.trusted {
            let is_shard = records.values().any(|record| record.name == *name);
            ensure!(is_shard, "--trust names {name:?}, which is no shard; nothing was changed");
            ensure!(self.trusted_for(name) == Some(*id), "--trust names two members for {name}; nothing was changed");
        }

        let is_tenant =
            |name: &String| records.values().any(|record| record.shard_of.is_none() && record.name == *name);
        let flags = [
            ("--allow-partial", self.partial.unwrap_or_default()),
            ("--allow-damaged", self.damaged.unwrap_or_default()),
            ("--without", self.without),
        ];
        for (flag, names) in flags {
            if let Some(name) = names.iter().find(|name| !is_tenant(name)) {
                bail!("{flag} names {name:?}, which is no tenant; nothing was changed");
            }
        }

        ensure!(
            self.without.iter().all(|name| name != DEFAULT_TENANT),
            "--without cannot leave out 'default', which has the cluster's users; nothing was changed"
        );
        Ok(())
    }

    fn trusted_for(&self, shard: &str) -> Option<MemberId> {
        self.trusted.iter().find(|(name, _)| name == shard).map(|(_, id)| *id)
    }

    fn marked_use(&self, tenant: &str) -> MarkedUse {
        match self.damaged {
            Some(names) if names.iter().any(|name| name == tenant) => MarkedUse::IfNewer,
            Some([]) => MarkedUse::IfAlone,
            _ => MarkedUse::Never,
        }
    }
}

/// The plan of a recovery: the data that some directories of one cluster can recover.
pub(crate) struct Recovery {
    /// The directories, in the operator's order. The first one gets the new cluster.
    pub(super) dirs: Vec<Rc<Directory>>,
    /// All groups of the newest catalog. The record of a tenant's primary group describes the tenant; those of its
    /// other shards name that group in `shard_of`.
    pub(super) records: BTreeMap<GroupId, TenantRecord>,
    /// The groups that stay, each with its usable replicas, the chosen one first. The target of an open move may have
    /// none, and then begins empty.
    pub(super) replicas: BTreeMap<GroupId, Vec<Replica>>,
    /// By the name of a shard: the entries that it loses to keep transactions whole.
    pub(super) dropped: BTreeMap<String, Dropped>,
    /// The tenants that may keep a transaction in some shards only.
    pub(super) partial: BTreeSet<String>,
    /// Warnings about replicas that are unreadable or missing, but that do not prevent the recovery.
    pub(super) warnings: Vec<String>,
}

impl Recovery {
    /// Reads all data without changing it. `paths` must not be empty.
    pub(crate) fn plan(paths: &[PathBuf], consent: &Consent<'_>) -> anyhow::Result<Self> {
        let dirs = paths.iter().map(|path| Directory::open(path)).collect::<anyhow::Result<Vec<_>>>()?;
        let first = paths[0].display();
        if let Some(other) = dirs.iter().find(|dir| dir.owner.cluster != dirs[0].owner.cluster) {
            bail!("{first} and {} belong to different clusters; nothing was changed", other.path().display());
        }

        ensure!(
            !dirs[0].owner.is_witness(),
            "{first} belongs to a witness, which has only the log; nothing was changed. Name the directory of a member \
             with the data first, and add this one with another --dir"
        );

        let mut recovery = Self {
            dirs,
            records: BTreeMap::new(),
            replicas: BTreeMap::new(),
            dropped: BTreeMap::new(),
            partial: BTreeSet::new(),
            warnings: Vec::new(),
        };

        // The meta group comes first, because its catalog says which other groups exist.
        recovery.find_meta_replicas(consent)?;
        let meta = recovery
            .chosen(META_GROUP)
            .with_context(|| format!("{first} belongs to a member that never received data from its cluster"))?;
        let catalog = meta.survey.catalog().clone();
        recovery.records = TenantRecord::all(&catalog);
        recovery.records.insert(META_GROUP, TenantRecord::of_default(&catalog));

        let tenants =
            Vec::from_iter(recovery.records.clone().into_iter().filter(|(_, record)| record.shard_of.is_none()));
        consent.check(&recovery.records)?;

        for (primary, tenant) in &tenants {
            // A tenant whose restore had not ended has served no client, and its backup has all its data.
            let is_being_restored = tenant.restoring_on.is_some();
            let is_left_out = consent.without.contains(&tenant.name);
            if !is_being_restored && !is_left_out {
                recovery.add_tenant(*primary, tenant, consent)?;
            }
        }
        Ok(recovery)
    }

    /// The replica whose data a group gets. `None` if the group does not stay, or begins empty.
    pub(super) fn chosen(&self, id: GroupId) -> Option<&Replica> {
        self.replicas.get(&id)?.first()
    }

    /// The groups of a tenant that stay. The primary group is the oldest, so it comes first.
    pub(super) fn groups_of(&self, primary: GroupId) -> Vec<GroupId> {
        self.replicas.keys().copied().filter(|id| self.primary_of(*id) == primary).collect()
    }

    /// The primary group of the tenant that a group of the catalog belongs to.
    fn primary_of(&self, id: GroupId) -> GroupId {
        self.records[&id].shard_of.unwrap_or(id)
    }

    /// Loads the state of a group that stays, with its keys.
    pub(super) fn load(&self, id: GroupId) -> anyhow::Result<View> {
        let Some(replica) = self.chosen(id) else { return Ok(blank()) };
        let (_, view) = self.read_chosen_again(id, replica.end)?;
        Ok(view)
    }

    /// Surveys the chosen replica of a group again, up to the entry before `end`.
    pub(super) fn read_chosen_again(&self, id: GroupId, end: u64) -> anyhow::Result<(Replica, View)> {
        let Replica { dir, other_logs, .. } = &self.replicas[&id][0];
        dir.read(id, end, self.parcel_for(id)?, other_logs)?.context("a directory has changed meanwhile")
    }

    /// If a group is the target of an open move: the *parcel*, which holds the keys that the source has released. These
    /// keys are in no log entry, so the target's log cannot be replayed without the parcel.
    fn parcel_for(&self, id: GroupId) -> anyhow::Result<Option<Parcel>> {
        for record in self.records.values() {
            if let Some(open_move) = &record.sharding.moving
                && open_move.to == id
            {
                let number = record.sharding.moves;
                let source = self.load(open_move.from)?;
                return Ok(source.released(number).map(|released| Parcel::of(number, &released)));
            }
        }
        Ok(None)
    }

    /// Surveys the meta group. While `default` merges into one shard, this group is the target of a move, and its log
    /// may need a parcel.
    fn find_meta_replicas(&mut self, consent: &Consent<'_>) -> anyhow::Result<()> {
        let without_parcel = self.find_replicas(META_GROUP, DEFAULT_TENANT, consent);
        let are_all_readable = without_parcel.is_ok() && self.warnings.is_empty();
        if are_all_readable {
            return Ok(());
        }

        let Some(default) = self.newest_record_of_default() else { return without_parcel };
        let source = match &default.sharding.moving {
            Some(open_move) if open_move.to == META_GROUP => open_move.from,
            _ => return without_parcel,
        };

        // `parcel_for` needs the move and its source. The second survey repeats the warnings that still apply.
        self.records.insert(META_GROUP, default);
        let name = format!("{DEFAULT_TENANT}:{source}");
        self.find_replicas(source, &name, consent).with_context(|| format!("cannot read {name}"))?;
        self.warnings.clear();
        self.find_replicas(META_GROUP, DEFAULT_TENANT, consent)?;

        // `add_tenant` surveys the source again, if the chosen catalog has it.
        self.replicas.remove(&source);
        Ok(())
    }

    /// The record of `default` in the newest catalog. This needs no parcel: a survey that ends at 0 skips all entries
    /// of the keyspace, but still applies those of the catalog.
    fn newest_record_of_default(&self) -> Option<TenantRecord> {
        let replicas = self.dirs.iter().filter_map(|dir| dir.read(META_GROUP, 0, None, &self.dirs).ok().flatten());
        let newest = replicas.map(|(replica, _keys)| replica).max_by_key(|replica| replica.last_entry().recency())?;
        Some(TenantRecord::of_default(newest.survey.catalog()))
    }

    /// Surveys a group in all directories, and stores its usable replicas in `replicas`, the newest first.
    fn find_replicas(&mut self, id: GroupId, name: &str, consent: &Consent<'_>) -> anyhow::Result<()> {
        let parcel = || self.parcel_for(id);
        let search = Search { dirs: &self.dirs, id, name, trusted: consent.trusted_for(name), parcel: &parcel };
        let Candidates { replicas: mut found, warnings } = search.run(consent.marked_use(search.tenant()))?;
        self.warnings.extend(warnings);

        // Older replicas are kept in case the newest has a transaction that it cannot drop. They must have its catalog
        // and its buckets, because the rest of the plan is based on those. Only the meta group has a catalog; that of
        // other groups is empty.
        let topology = |replica: &Replica| (replica.survey.catalog().version, replica.outline.layout());
        let newest_topology = found.first().map(topology);
        found.retain(|replica| Some(topology(replica)) == newest_topology);

        self.replicas.insert(id, found);
        Ok(())
    }

    /// Adds the groups of a tenant to the plan. Fails if the directories have a part of the tenant, but not all of it.
    fn add_tenant(&mut self, primary: GroupId, tenant: &TenantRecord, consent: &Consent<'_>) -> anyhow::Result<()> {
        let move_target = tenant.sharding.moving.as_ref().map(|open_move| open_move.to);

        // The target of a move is read last, because it needs a parcel from its source. `plan` has read the meta group
        // already.
        let mut groups = Vec::from_iter(self.records.keys().copied().filter(|id| self.primary_of(*id) == primary));
        groups.sort_by_key(|id| Some(*id) == move_target);
        for id in groups.iter().filter(|id| **id != META_GROUP) {
            let name = self.records[id].name.clone();
            self.find_replicas(*id, &name, consent).with_context(|| format!("cannot read {name}"))?;
        }

        // A shard without a replica leaves the plan. If it had buckets, `is_complete` fails below. Only the target of a
        // move stays without a replica, because the new cluster finishes the move.
        let is_tenant_lost = groups.iter().all(|id| self.chosen(*id).is_none());
        for id in &groups {
            let begins_empty = Some(*id) == move_target && !is_tenant_lost;
            if self.chosen(*id).is_none() && !begins_empty {
                self.replicas.remove(id);
            }
        }

        if is_tenant_lost {
            let holders = self.holders_of(&groups);
            self.warnings.push(format!("no directory has the tenant {}, which was on {holders}", tenant.name));
            return Ok(());
        }
        ensure!(self.is_complete(primary, tenant), self.describe_incomplete(primary, tenant));
        self.warn_of_lost_move_target(tenant);

        let has_several_shards = self.groups_of(primary).len() > 1;
        if has_several_shards {
            self.keep_transactions_whole(primary, tenant, consent)?;
        }
        Ok(())
    }

    /// Warns if the target of a move is missing after the source has released the buckets. The source still has their
    /// keys, but not the writes that the target may have accepted since.
    fn warn_of_lost_move_target(&mut self, tenant: &TenantRecord) {
        let Some(open_move) = &tenant.sharding.moving else { return };
        let is_target_lost = self.chosen(open_move.to).is_none();
        let has_source_released =
            self.chosen(open_move.from).is_some_and(|source| source.outline.layout().released().is_some());

        if is_target_lost && has_source_released {
            let name = &self.records[&open_move.to].name;
            let holders = self.holders_of(&[open_move.to]);
            self.warnings.push(format!(
                "no directory has {name}, so its keys return to the moment of their move; it was on {holders}"
            ));
        }
    }

    /// The members on which the catalog has placed these groups, with their peer addresses. They tell the operator
    /// where to look for more directories.
    pub(super) fn holders_of(&self, groups: &[GroupId]) -> String {
        let members = self.chosen(META_GROUP).into_iter().flat_map(|meta| &meta.survey.members);
        let addresses = BTreeMap::from_iter(members.map(|(id, member, _votes)| (*id, &member.peer)));

        let placements = groups.iter().filter_map(|id| self.records.get(id)).flat_map(|record| &record.placement);
        let mut holders = BTreeSet::from_iter(placements.map(|(member, _replica_number)| *member));
        // Every member has the meta group.
        if groups.contains(&META_GROUP) {
            holders.extend(addresses.keys());
        }

        let name = |id| format!("member {id} ({})", addresses.get(&id).map_or("removed", |peer| peer.as_str()));
        Vec::from_iter(holders.into_iter().map(name)).join(", ")
    }
}
