//! Takes a *survey*: the catalog and the reports of all voters at about one moment. The placer, the resharder and the
//! stop permit decide by a survey, and `GET /v1/shards` shows one (`views.rs`).
//!
//! A survey is outdated as soon as it exists. So code that changes the catalog because of a survey first checks that
//! the records on which it relies are still the same.

mod views;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_raft::{Catalog, Group, GroupId, MemberId, ReplicaRole};
use quorate_shard::catalog::{RecordExtension, TenantRecord};
use tokio::time::Instant;

use crate::api::{ApiError, Request, ShardRequest};
use crate::cluster::Cluster;
use crate::placer::{Host, HostKind, ShardState};
use crate::report::{LeaderReport, ListedReplica, MemberReport};
use crate::resharder::{Ownership, Resharder, ReshardingStep};
use crate::sightings::{Contact, Observation};

/// How long a member may take to report.
pub const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The cluster at one moment.
pub(crate) struct Survey {
    pub(crate) catalog: Catalog,
    /// In milliseconds since 1970.
    pub(crate) now_ms: u64,
    /// The meta group, which is the primary group of `default`.
    pub(crate) meta: GroupId,
    /// The record of the meta group.
    pub(crate) default: TenantRecord,
    /// The records of all other groups: those of tenants, and those of shards that are not primary.
    pub(crate) records: BTreeMap<GroupId, TenantRecord>,
    /// The extensions of all records, including that of the meta group.
    pub(crate) extensions: BTreeMap<GroupId, RecordExtension>,
    /// The state of each group in `records`.
    pub(crate) shards: BTreeMap<GroupId, ShardState>,
    /// All voters, and while a tenant has read replicas, also the learners.
    pub(crate) hosts: BTreeMap<MemberId, Host>,
    /// The hosts that do not respond.
    pub(crate) silent: Vec<MemberId>,
    /// The leader of each group that has one, including the meta group.
    pub(crate) leaders: BTreeMap<GroupId, Leader>,
    /// The part of the leaders' reports that the resharder reads.
    pub(crate) ownerships: BTreeMap<GroupId, Ownership>,
    /// The reports of the hosts that have sent one.
    reports: BTreeMap<MemberId, MemberReport>,
}

/// The member that leads a group, and what it reports.
pub(crate) struct Leader {
    pub(crate) id: MemberId,
    pub(crate) report: LeaderReport,
}

/// A tenant whose shards or buckets have to change.
pub(crate) struct PendingResharding<'a> {
    pub(crate) primary: GroupId,
    pub(crate) tenant: &'a TenantRecord,
    pub(crate) step: ReshardingStep,
    pub(crate) buckets_left: u32,
}

impl Cluster {
    /// Asks all hosts for their reports. Leader only.
    pub(crate) async fn survey(&self) -> Result<Survey, ApiError> {
        let meta = self.meta()?.group();
        let term = meta.leading_term().ok_or_else(ApiError::not_leader)?;
        let catalog = meta.catalog();
        let groups = catalog.records.keys().copied().chain([meta.id()]);
        let extensions: BTreeMap<_, _> = groups.map(|group| (group, RecordExtension::of(&catalog, group))).collect();
        let kinds = host_kinds(meta, &extensions);

        let requests: Vec<_> = kinds.keys().map(|id| self.fetch_report(meta, *id)).collect();
        let answers = join_all(requests).await;
        let reports = kinds.keys().zip(answers).filter_map(|(id, report)| Some((*id, report?))).collect();

        let mut survey = Survey::new(catalog, extensions, meta.id(), reports, self.member.env.wall_ms());
        self.add_hosts(&mut survey, meta, term, &kinds);
        survey.add_shards();
        survey.pin_resharding_tenants();
        survey.expect_imports();
        Ok(survey)
    }

    /// Returns `None` if the member sends no report in time.
    async fn fetch_report(&self, meta: &Group, id: MemberId) -> Option<MemberReport> {
        if id == meta.member_id() {
            return Some(self.own_report().await);
        }

        let answer = self.ask(id, &Request::Shards(ShardRequest::Report), REPORT_TIMEOUT).await.ok()?;
        serde_json::from_value(answer).ok()
    }

    /// Describes each host by its report, and by the earlier surveys of this term.
    fn add_hosts(&self, survey: &mut Survey, meta: &Group, term: u64, kinds: &BTreeMap<MemberId, HostKind>) {
        let now = Instant::now();
        let replace_after = self.member.settings.replace_after();
        let refusing_copies = survey.members_that_refuse_copies();
        let move_targets = survey.targets_of_bucket_moves();
        // A member that is about to stop should get no replica and no leadership.
        let stopping = survey.default.stop_permit.filter(|held| held.until_ms > survey.now_ms).map(|held| held.member);

        let mut sightings = self.sightings.lock();
        sightings.forget_outdated(term, &Vec::from_iter(kinds.keys().copied()));

        let no_report = MemberReport::default();
        for (&id, &kind) in kinds {
            let contact = match survey.reports.get(&id) {
                Some(report) => Contact::Reported { zone: report.zone.clone() },
                None if meta.is_alive(id) => Contact::Alive,
                None => Contact::Silent,
            };
            if contact == Contact::Silent {
                survey.silent.push(id);
            }

            let report = survey.reports.get(&id).unwrap_or(&no_report);
            let is_fit = report.is_fit && stopping != Some(id);
            let observed = Observation { contact, is_fit, refuses_copy: refusing_copies.contains(&id) };
            let sighting = sightings.record(id, observed, now);

            // Only a move repeats a failed checkpoint at once. The failure of another one may be long ago.
            let fails_move = report.unsaved.iter().any(|group| move_targets.contains(group));
            // A damaged replica that is not loaded may have moved to another member.
            let damaged = report.damaged.iter().copied().filter(|group| report.loaded.contains(group)).collect();

            let host = Host {
                kind,
                zone: sighting.zone.clone(),
                health: sighting.health(now, replace_after),
                is_draining: survey.catalog.draining.contains(&id),
                has_refused_copy: sighting.has_lately_refused_copy(now),
                is_disk_full: report.is_disk_full || fails_move,
                damaged,
                memory_used: report.used,
                memory_evictable: report.evictable,
                memory_limit: report.limit,
                flash_used: report.flash,
                flash_limit: report.flash_limit,
                leader_priority: report.priority,
            };
            survey.hosts.insert(id, host);
        }
    }
}

// What the users of a survey ask.
impl Survey {
    /// Returns each group with its record, the meta group first.
    pub(crate) fn all_records(&self) -> impl Iterator<Item = (GroupId, &TenantRecord)> {
        let others = self.records.iter().map(|(group, record)| (*group, record));
        std::iter::once((self.meta, &self.default)).chain(others)
    }

    /// Returns the groups of a tenant besides the primary one, in ascending order.
    pub(crate) fn other_groups_of(&self, primary: GroupId) -> Vec<GroupId> {
        let own = self.records.iter().filter(|(_, record)| record.shard_of == Some(primary));
        own.map(|(group, _)| *group).collect()
    }

    /// Returns the voters of the cluster, in ascending order.
    pub(crate) fn voters(&self) -> Vec<MemberId> {
        self.hosts.iter().filter(|(_, host)| host.kind != HostKind::Learner).map(|(id, _)| *id).collect()
    }

    pub(crate) fn leader_of(&self, group: GroupId) -> Option<MemberId> {
        self.leaders.get(&group).map(|leader| leader.id)
    }

    /// Returns whether a member has loaded a replica of a group, or `None` if the member has not reported.
    pub(crate) fn has_loaded(&self, id: MemberId, group: GroupId) -> Option<bool> {
        self.reports.get(&id).map(|report| report.loaded.contains(&group))
    }

    /// Returns whether a member reports that its replica of a group builds a search index.
    pub(crate) fn is_indexing(&self, id: MemberId, group: GroupId) -> bool {
        self.reports.get(&id).is_some_and(|report| report.indexing.contains(&group))
    }

    /// Returns the resharder for a tenant. `others` are its groups besides the primary one, in ascending order.
    pub(crate) fn resharder<'a>(
        &'a self,
        primary: GroupId,
        tenant: &'a TenantRecord,
        others: Vec<GroupId>,
    ) -> Resharder<'a> {
        Resharder {
            primary,
            is_default: primary == self.meta,
            tenant,
            now_ms: self.now_ms,
            others,
            hosts: &self.hosts,
            shards: &self.shards,
            reports: &self.ownerships,
        }
    }

    /// Returns the tenants whose shards or buckets have to change, each with its next step.
    pub(crate) fn pending_reshardings(&self) -> Vec<PendingResharding<'_>> {
        // One pass finds the groups of all tenants, of which there may be a thousand.
        let mut groups_by_primary: BTreeMap<GroupId, Vec<GroupId>> = BTreeMap::new();
        for (group, record) in &self.records {
            if let Some(primary) = record.shard_of {
                groups_by_primary.entry(primary).or_default().push(*group);
            }
        }

        let mut pending = Vec::new();
        for (primary, tenant) in self.all_records() {
            let is_tenant = tenant.shard_of.is_none();
            if !is_tenant || tenant.is_seeding() {
                continue;
            }

            let resharder = self.resharder(primary, tenant, groups_by_primary.remove(&primary).unwrap_or_default());
            if let Some(step) = resharder.next_step() {
                pending.push(PendingResharding { primary, tenant, step, buckets_left: resharder.buckets_left() });
            }
        }
        pending
    }
}

// The steps that build a survey.
impl Survey {
    /// Returns a survey without hosts and shards.
    fn new(
        catalog: Catalog,
        extensions: BTreeMap<GroupId, RecordExtension>,
        meta: GroupId,
        reports: BTreeMap<MemberId, MemberReport>,
        now_ms: u64,
    ) -> Self {
        let leaders = latest_leaders(&reports);
        let ownerships = leaders.iter().map(|(group, leader)| (*group, leader.report.ownership.clone())).collect();

        Self {
            default: TenantRecord::of_default(&catalog),
            records: TenantRecord::all(&catalog),
            catalog,
            extensions,
            now_ms,
            meta,
            shards: BTreeMap::new(),
            hosts: BTreeMap::new(),
            silent: Vec::new(),
            leaders,
            ownerships,
            reports,
        }
    }

    fn members_that_refuse_copies(&self) -> BTreeSet<MemberId> {
        let replicas = self.reports.values().flat_map(|report| &report.leads).flat_map(|led| &led.replicas);
        replicas.filter(|replica| replica.lacks_disk).map(|replica| replica.member).collect()
    }

    fn targets_of_bucket_moves(&self) -> Vec<GroupId> {
        self.all_records().filter_map(|(_, record)| Some(record.sharding.moving.as_ref()?.to)).collect()
    }

    fn add_shards(&mut self) {
        let adopting = self.targets_of_bucket_moves();

        for (group, record) in &self.records {
            // A shard goes by the number of replicas of its tenant, which may have changed since the shard's creation.
            let tenant = match record.shard_of {
                Some(primary) if primary == self.meta => &self.default,
                Some(primary) => self.records.get(&primary).unwrap_or(record),
                None => record,
            };
            let tenant_extension = self.extensions.get(&record.shard_of.unwrap_or(*group));

            let shard = ShardState {
                wanted: tenant.replicas,
                wanted_read_replicas: tenant_extension.map_or(0, |extension| extension.read_replicas),
                is_adopting: adopting.contains(group),
                ..shard_state(record, &self.extensions[group], self.leaders.get(group))
            };
            self.shards.insert(*group, shard);
        }
    }

    /// Keeps the placer from undoing the placements of the resharder, which may give a shard additional replicas.
    fn pin_resharding_tenants(&mut self) {
        let resharding: Vec<GroupId> = self.pending_reshardings().iter().map(|pending| pending.primary).collect();

        for (group, shard) in &mut self.shards {
            let primary = self.records[group].shard_of.unwrap_or(*group);
            if resharding.contains(&primary) {
                shard.is_pinned = true;
                shard.wanted = shard.wanted.max(shard.placed.len());
            }
        }
    }

    /// Gives the shards of tenants that import a backup their final sizes.
    fn expect_imports(&mut self) {
        let with_keys = self.shards.iter().filter(|(_, shard)| shard.bytes > 0);
        let tenants_with_keys: Vec<GroupId> = with_keys.filter_map(|(group, _)| self.records[group].shard_of).collect();

        for (group, shard) in &mut self.shards {
            let Some(expected_bytes) = size_after_import(&self.records, *group) else { continue };
            let missing_bytes = expected_bytes.saturating_sub(shard.bytes);
            shard.bytes += missing_bytes;

            // Once keys arrive, the members' use includes the missing bytes too, so that full shards do not move to
            // members whose own are still empty. Before that, it would keep the shards from spreading evenly.
            let has_begun = self.records[group].shard_of.is_some_and(|primary| tenants_with_keys.contains(&primary));
            if has_begun {
                charge_holders(&mut self.hosts, shard, missing_bytes);
            }
        }
    }
}

/// Returns the members that a survey asks. It leaves out the learners while nothing can be placed on them, so that one
/// that hangs delays no round.
fn host_kinds(meta: &Group, extensions: &BTreeMap<GroupId, RecordExtension>) -> BTreeMap<MemberId, HostKind> {
    let has_read_replicas = |extension: &RecordExtension| {
        extension.read_replicas > 0 || extension.roles.values().any(|role| *role == ReplicaRole::ReadReplica)
    };
    let needs_learners = extensions.values().any(has_read_replicas);

    let witnesses = meta.witnesses();
    let kind_of = |id: MemberId, votes: bool| match (witnesses.contains(&id), votes) {
        (true, true) => Some(HostKind::Witness),
        (true, false) => None,
        (false, true) => Some(HostKind::Voter),
        (false, false) => needs_learners.then_some(HostKind::Learner),
    };
    meta.members().into_iter().filter_map(|(id, _, votes)| Some((id, kind_of(id, votes)?))).collect()
}

/// Returns the leader of each group. A deposed leader may still report, but with an earlier term.
fn latest_leaders(reports: &BTreeMap<MemberId, MemberReport>) -> BTreeMap<GroupId, Leader> {
    let mut leaders: BTreeMap<GroupId, Leader> = BTreeMap::new();
    for (id, member) in reports {
        for report in &member.leads {
            if leaders.get(&report.group).is_none_or(|known| known.report.term < report.term) {
                leaders.insert(report.group, Leader { id: *id, report: report.clone() });
            }
        }
    }
    leaders
}

/// Compares a shard's placement with the membership that its leader reports.
fn shard_state(record: &TenantRecord, extension: &RecordExtension, leader: Option<&Leader>) -> ShardState {
    let placed = extension.members_in(record, ReplicaRole::Voter);
    let read_replicas = extension.members_in(record, ReplicaRole::ReadReplica);
    let witness = extension.members_in(record, ReplicaRole::Witness).pop();
    // A shard that a restore still seeds counts as leaderless, so that its placement stays.
    let Some(Leader { id, report }) = leader.filter(|_| !record.is_seeding()) else {
        return ShardState { placed, witness, read_replicas, ..ShardState::default() };
    };

    // The leader may not know the latest placement yet, so a replica stays only if both want it.
    let stays = |replica: &&ListedReplica| {
        let has_placed_role = replica.is_witness == (witness == Some(replica.member));
        replica.is_wanted && record.number_on(replica.member).is_some() && has_placed_role
    };
    let (staying, leaving): (Vec<&ListedReplica>, Vec<&ListedReplica>) = report.replicas.iter().partition(stays);
    let leaving_witnesses = leaving.iter().filter(|replica| replica.is_witness);
    let is_lagging = |id: &MemberId| !staying.iter().any(|replica| replica.member == *id && replica.is_sound);

    ShardState {
        placed,
        witness,
        lagging_read_replicas: read_replicas.iter().copied().filter(is_lagging).collect(),
        read_replicas,
        leader: (!report.is_changing).then_some(*id),
        voters: staying.iter().filter(|replica| replica.votes).map(|replica| replica.member).collect(),
        leaving: leaving.iter().map(|replica| replica.member).collect(),
        leaving_witnesses: leaving_witnesses.map(|replica| replica.member).collect(),
        bytes: report.bytes,
        ram: report.ram,
        ..ShardState::default()
    }
}

/// Returns the size that a shard will have, if its tenant imports a backup.
fn size_after_import(records: &BTreeMap<GroupId, TenantRecord>, shard: GroupId) -> Option<u64> {
    let primary = records.get(&shard)?.shard_of?;
    let tenant = records.get(&primary)?;
    Some(tenant.importing.as_ref()?.bytes / tenant.sharding.wanted.max(1) as u64)
}

/// Adds bytes to the use of each member that holds a shard. The placer itself counts the replicas that are being
/// copied.
fn charge_holders(hosts: &mut BTreeMap<MemberId, Host>, shard: &ShardState, bytes: u64) {
    let staying = if shard.leader.is_some() { &shard.voters } else { &shard.placed };
    let has_data = |id: &MemberId| {
        let has_replica = staying.contains(id) || shard.leaving.contains(id) || shard.read_replicas.contains(id);
        has_replica && shard.witness != Some(*id) && !shard.leaving_witnesses.contains(id)
    };
    let holders = hosts.iter_mut().filter(|(id, _)| has_data(id));

    for (_, host) in holders {
        if shard.ram.is_some() {
            host.flash_used += bytes;
        } else {
            host.memory_used += bytes;
        }
    }
}
