//! Chooses the replica of each group that a recovery uses, and where its log must end.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;

use anyhow::{Context, bail, ensure};
use quorate_common::errors::with_causes;
use quorate_keyspace::cuts::{self, Gap};
use quorate_keyspace::level::SHARED_TRANSACTIONS;
use quorate_keyspace::{ALL_BUCKETS, Buckets, Parcel, View};
use quorate_raft::GroupId;
use quorate_shard::catalog::{DEFAULT_TENANT, TenantRecord};
use serde::Serialize;

use super::survey::{Directory, Replica, blank};
use crate::node::META_GROUP;

/// The entries at the end of a log that a recovery does not apply.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Dropped {
    /// Index of the first.
    pub first_index: u64,
    /// Index of the last.
    pub last_index: u64,
    /// The time from the last entry that is kept to the end of the log.
    pub span_ms: u64,
}

/// The losses that the operator accepts.
#[derive(Default)]
pub(crate) struct Consent<'a> {
    /// Tenants that keep all entries, even if that leaves a transaction in some shards only. An empty list stands for those whose
    /// transactions cannot be kept whole.
    pub(crate) partial: Option<&'a [String]>,
    /// Tenants to leave out.
    pub(crate) without: &'a [String],
}

/// The data that some directories of one cluster can recover.
pub(crate) struct Recovery {
    /// The first one gets the new cluster.
    pub(super) dirs: Vec<Rc<Directory>>,
    /// All groups of the newest catalog.
    pub(super) records: BTreeMap<GroupId, TenantRecord>,
    /// The groups that stay, each with its replicas, the chosen one first. The new target of a move may have none.
    pub(super) replicas: BTreeMap<GroupId, Vec<Replica>>,
    pub(super) dropped: BTreeMap<String, Dropped>,
    pub(super) partial: BTreeSet<String>,
    /// About replicas that are unreadable or missing, and for which others stand in.
    pub(super) warnings: Vec<String>,
}

fn has_each_bucket_once(shards: impl IntoIterator<Item = Buckets>) -> bool {
    shards.into_iter().try_fold(0, |all, more| (all & more == 0).then_some(all | more)) == Some(ALL_BUCKETS)
}

fn describe(gap: Gap) -> String {
    match gap {
        Gap::Between(ahead, behind) => format!(
            "shard {behind} lacks its part of a cross-shard write, and shard {ahead} cannot drop that write, because a \
             checkpoint or a move has followed it"
        ),
        Gap::BeforeMerge(behind) => {
            format!("shard {behind} may lack its part of a cross-shard write with a shard that a merge has deleted")
        }
    }
}

impl Recovery {
    /// Reads all data without changing it. `paths` must not be empty.
    pub(crate) fn plan(paths: &[PathBuf], consent: &Consent<'_>) -> anyhow::Result<Self> {
        let dirs = paths.iter().map(|path| Directory::open(path)).collect::<anyhow::Result<Vec<_>>>()?;
        let first = paths[0].display();
        if let Some(other) = dirs.iter().find(|dir| dir.owner.cluster != dirs[0].owner.cluster) {
            bail!("{first} and {} belong to different clusters; nothing was changed", other.path().display());
        }

        let (records, replicas, dropped, partial, warnings) = Default::default();
        let mut recovery = Self { dirs, records, replicas, dropped, partial, warnings };
        recovery.survey(META_GROUP)?;
        let empty = || format!("{first} belongs to a member that never received data from its cluster");
        let catalog = recovery.chosen(META_GROUP).with_context(empty)?.survey.catalog().clone();
        recovery.records = TenantRecord::all(&catalog);
        recovery.records.insert(META_GROUP, TenantRecord::of_default(&catalog));

        let tenants =
            Vec::from_iter(recovery.records.clone().into_iter().filter(|(_, record)| record.shard_of.is_none()));
        for (flag, names) in [("--allow-partial", consent.partial.unwrap_or_default()), ("--without", consent.without)]
        {
            if let Some(name) = names.iter().find(|name| tenants.iter().all(|(_, tenant)| tenant.name != **name)) {
                bail!("{flag} names {name:?}, which is no tenant; nothing was changed");
            }
        }
        ensure!(
            consent.without.iter().all(|name| name != DEFAULT_TENANT),
            "--without cannot leave out 'default', which has the cluster's users; nothing was changed"
        );

        for (primary, tenant) in &tenants {
            if tenant.restoring_on.is_none() && !consent.without.contains(&tenant.name) {
                recovery.add_tenant(*primary, tenant, consent)?;
            }
        }
        Ok(recovery)
    }

    pub(super) fn chosen(&self, id: GroupId) -> Option<&Replica> {
        self.replicas.get(&id)?.first()
    }

    /// The groups of a tenant that stay, the primary one first.
    pub(super) fn groups_of(&self, primary: GroupId) -> Vec<GroupId> {
        self.replicas.keys().copied().filter(|id| self.records[id].shard_of.unwrap_or(*id) == primary).collect()
    }

    /// The state of a group that stays.
    pub(super) fn load(&self, id: GroupId) -> anyhow::Result<View> {
        self.chosen(id).map_or_else(|| Ok(blank()), |replica| Ok(self.read_again(id, replica.end)?.1))
    }

    fn read_again(&self, id: GroupId, end: u64) -> anyhow::Result<(Replica, View)> {
        self.replicas[&id][0].dir.read(id, end, self.parcel_for(id)?)?.context("a directory has changed meanwhile")
    }

    /// The log of a move's target cannot be replayed without the buckets that its source has released.
    fn parcel_for(&self, id: GroupId) -> anyhow::Result<Option<Parcel>> {
        let mut moves =
            self.records.values().filter_map(|one| Some((one.sharding.moves, one.sharding.moving.as_ref()?)));
        let Some((number, open)) = moves.find(|(_, open)| open.to == id) else { return Ok(None) };
        Ok(self.load(open.from)?.released(number).map(|released| Parcel::of(number, &released)))
    }

    /// Finds the replicas of a group, the newest first.
    fn survey(&mut self, id: GroupId) -> anyhow::Result<()> {
        let (mut found, mut errors) = (Vec::new(), Vec::new());
        for dir in &self.dirs {
            match dir.read(id, u64::MAX, self.parcel_for(id)?) {
                Ok(read) => found.extend(read.map(|(replica, _)| replica)),
                Err(error) => errors.push(error),
            }
        }
        if found.is_empty() && !errors.is_empty() {
            return Err(errors.swap_remove(0));
        }
        self.warnings.extend(errors.iter().map(with_causes));

        // An older replica can stand in only if the catalog and the moves still fit.
        found.sort_by_key(|replica| Reverse((replica.survey.last.0, replica.survey.last.2)));
        let place = |replica: &Replica| (replica.survey.catalog().version, replica.outline.layout());
        let newest = found.first().map(place);
        found.retain(|replica| Some(place(replica)) == newest);
        self.replicas.insert(id, found);
        Ok(())
    }

    fn add_tenant(&mut self, primary: GroupId, tenant: &TenantRecord, consent: &Consent<'_>) -> anyhow::Result<()> {
        let target = tenant.sharding.moving.as_ref().map(|open| open.to);
        let own = self.records.iter().filter(|(id, record)| record.shard_of.unwrap_or(**id) == primary);
        let mut own = Vec::from_iter(own.map(|(id, _)| *id));
        own.sort_by_key(|id| Some(*id) == target);
        for id in own.iter().filter(|id| **id != META_GROUP) {
            self.survey(*id).with_context(|| format!("cannot read {}", self.records[id].name))?;
        }

        // A shard without data is missed only if it had buckets.
        let is_lost = own.iter().all(|id| self.chosen(*id).is_none());
        self.replicas.retain(|id, found| !own.contains(id) || !found.is_empty() || Some(*id) == target && !is_lost);
        ensure!(is_lost || self.is_whole(primary, tenant), self.describe_incomplete(primary, tenant));
        if is_lost {
            self.warnings.push(format!(
                "no directory has the tenant {}, which was on {}",
                tenant.name,
                self.holders_of(&own)
            ));
        }
        if let Some(open) = tenant.sharding.moving.as_ref().filter(|open| self.chosen(open.to).is_none())
            && self.chosen(open.from).is_some_and(|source| source.outline.layout().released().is_some())
        {
            let name = &self.records[&open.to].name;
            let holders = self.holders_of(&[open.to]);
            self.warnings.push(format!(
                "no directory has {name}, so its keys return to the moment of their move; it was on {holders}"
            ));
        }
        if self.groups_of(primary).len() > 1 { self.reconcile(primary, tenant, consent) } else { Ok(()) }
    }

    /// The members on which the catalog has placed these groups, with their peer addresses.
    fn holders_of(&self, groups: &[GroupId]) -> String {
        let members = self.chosen(META_GROUP).into_iter().flat_map(|meta| &meta.survey.members);
        let addresses = BTreeMap::from_iter(members.map(|(id, member, _)| (*id, &member.peer)));

        let placements = groups.iter().filter_map(|id| self.records.get(id)).flat_map(|record| &record.placement);
        let mut holders = BTreeSet::from_iter(placements.map(|(member, _)| *member));
        if groups.contains(&META_GROUP) {
            holders.extend(addresses.keys());
        }

        let name = |id| format!("member {id} ({})", addresses.get(&id).map_or("removed", |peer| peer.as_str()));
        Vec::from_iter(holders.into_iter().map(name)).join(", ")
    }

    /// The error for a tenant that is not whole. It has a line for each shard for which another directory could help.
    fn describe_incomplete(&self, primary: GroupId, tenant: &TenantRecord) -> String {
        let name = &tenant.name;
        let or_without =
            if name == DEFAULT_TENANT { String::new() } else { format!(" leave it out with --without {name},") };
        let mut text = format!(
            "the directories have only a part of the tenant {name}; nothing was changed: add the directories of other members \
             with --dir,{or_without} or restore a backup"
        );

        let moving = Vec::from_iter(tenant.sharding.moving.iter().flat_map(|open| [open.from, open.to]));
        let mut needed = tenant.sharding.buckets(primary);
        for id in moving.iter().chain([&primary]) {
            needed.entry(*id).or_default();
        }

        for (id, buckets) in needed {
            let problem = match self.chosen(id).map(|replica| replica.outline.layout()) {
                None => "is missing",
                Some(_) if moving.contains(&id) => "may lack its part of a move",
                Some(layout) if layout.moves > tenant.sharding.moves => "has a move that the catalog lacks",
                Some(layout) if layout.buckets != buckets => "lacks its part of a move",
                Some(_) => continue,
            };
            text += &format!("\n  shard {id} {problem}; it was on {}", self.holders_of(&[id]));
        }
        text
    }

    /// Whether each bucket is in exactly one shard. Each has its own log, so they may end on both sides of a move.
    fn is_whole(&self, primary: GroupId, tenant: &TenantRecord) -> bool {
        let (number, open) = (tenant.sharding.moves, tenant.sharding.moving.as_ref());
        let layout_of = |id: GroupId| {
            self.chosen(id)
                .map(|replica| &replica.outline)
                .filter(|view| id == primary || view.is_created())
                .map(View::layout)
        };
        let awaits_adoption = open.is_some_and(|open| layout_of(open.to).is_none_or(|layout| layout.moves < number));
        let buckets_of = |id: GroupId| {
            // The catalog must know all moves. The new cluster finishes the open one.
            let Some(layout) = layout_of(id).filter(|layout| layout.moves <= number) else { return 0 };
            let released = layout.released().filter(|released| awaits_adoption && released.number == number);
            layout.buckets | released.map_or(0, |released| released.buckets)
        };

        [primary].into_iter().chain(open.map(|open| open.from)).all(|id| self.chosen(id).is_some())
            && has_each_bucket_once(self.groups_of(primary).into_iter().map(buckets_of))
    }

    /// A new rule moves keys between shards, so a part of it would lose old data.
    fn has_one_version_of_rules(&self, primary: GroupId) -> bool {
        let views = self.groups_of(primary).into_iter().filter_map(|id| Some((id, &self.chosen(id)?.outline)));
        let in_use = views.filter(|(id, view)| *id == primary || view.is_created() && view.layout().buckets != 0);
        BTreeSet::from_iter(in_use.map(|(_, view)| view.colocation().version())).len() <= 1
    }

    /// Keeps each transaction of a tenant in all its shards or in none, unless the operator accepts less.
    fn reconcile(&mut self, primary: GroupId, tenant: &TenantRecord, consent: &Consent<'_>) -> anyhow::Result<()> {
        let groups = self.groups_of(primary);
        let lacks_ledger =
            |view: &View| view.is_created() && view.layout().is_sharded() && view.level() < SHARED_TRANSACTIONS;
        if groups.iter().filter_map(|id| self.chosen(*id)).any(|replica| lacks_ledger(&replica.outline)) {
            self.partial.insert(tenant.name.clone());
        }

        // If a shard is too far ahead, an older replica of it may fit.
        let mut ranks = BTreeMap::from_iter(groups.into_iter().map(|id| (id, 0)));
        let found = loop {
            let history =
                |id: &GroupId, rank: usize| self.replicas[id].get(rank).map(|replica| replica.history.clone());
            let histories = ranks.iter().map(|(id, rank)| (*id, history(id, *rank).unwrap_or_default()));
            match cuts::find(histories.collect(), &tenant.floors) {
                Err(Gap::Between(ahead, _)) if ranks[&ahead] + 1 < self.replicas[&ahead].len() => {
                    *ranks.entry(ahead).or_default() += 1;
                }
                found => break found,
            }
        };

        let is_named = consent.partial.is_some_and(|names| names.contains(&tenant.name));
        let may_be_partial = self.has_one_version_of_rules(primary);
        match found {
            Ok(ends) if ends.is_empty() && ranks.values().all(|rank| *rank == 0) => {}
            found if may_be_partial && (is_named || found.is_err() && consent.partial == Some(&[])) => {
                _ = self.partial.insert(tenant.name.clone())
            }
            Ok(ends) => {
                for (id, rank) in ranks.into_iter().filter(|(id, rank)| *rank > 0 || ends.contains_key(id)) {
                    self.cut(id, rank, ends.get(&id).copied().unwrap_or(u64::MAX))?;
                }
            }
            Err(_) if !may_be_partial => bail!(
                "in the tenant {}, only some shards have a new colocation rule; nothing was changed: add the directory of another \
                 member, or restore a backup",
                tenant.name
            ),
            Err(gap @ (Gap::Between(_, behind) | Gap::BeforeMerge(behind))) => bail!(
                "in the tenant {}, {}; nothing was changed: add the directory of another member, restore a backup, or accept \
                 partial writes with --allow-partial. Shard {behind} was on {}",
                tenant.name,
                describe(gap),
                self.holders_of(&[behind])
            ),
        }
        Ok(())
    }

    /// Chooses the replica with this rank, up to the entry before `end`.
    fn cut(&mut self, id: GroupId, rank: usize, end: u64) -> anyhow::Result<()> {
        let found = self.replicas.entry(id).or_default();
        let ((last_term, _, last_index), end_ms) = (found[0].survey.last, found[0].outline.now_ms());
        found.drain(..rank);

        let (replica, _) = self.read_again(id, end)?;
        // The log of a former leader may differ after the last entry that it knew to be committed.
        let ((term, _, index), committed) = (replica.survey.last, replica.survey.committed.unwrap_or(0));
        let shared = if term == last_term { index } else { committed };
        let (first_index, span_ms) = (end.min(shared + 1), end_ms.saturating_sub(replica.outline.now_ms()));
        if first_index <= last_index {
            self.dropped.insert(self.records[&id].name.clone(), Dropped { first_index, last_index, span_ms });
        }
        self.replicas.insert(id, vec![replica]);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{ALL_BUCKETS, has_each_bucket_once};

    #[test]
    fn shards_on_both_sides_of_a_move_are_not_whole() {
        assert!(has_each_bucket_once([ALL_BUCKETS]) && has_each_bucket_once([0, 0b11, !0b11]));
        assert!(!has_each_bucket_once([0b01, !0b11]) && !has_each_bucket_once([0b11, !0b01]));
    }
}
