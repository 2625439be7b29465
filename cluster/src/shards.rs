//! Runs the placer on the leader of the meta group, and answers requests about shards.
//!
//! The leader surveys the members, and writes new placements into the catalog. Each shard's leader then changes its
//! membership (`raft/src/group/dependents.rs`), and each member opens or deletes its replica (`src/node/replicas.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_keyspace::View;
use quorate_keyspace::level::SHARED_TRANSACTIONS;
use quorate_raft::{Catalog, CatalogChange, ChangeError, GroupId, MemberId, Role, Trouble};
use quorate_shard::catalog::{DEFAULT_TENANT, TenantRecord};
use quorate_shard::shard::executor::Executor;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::api::{
    ApiError, HostView, NO_DATA, ProgressView, ReplicaView, Request, ShardRequest, ShardView, ShardsView,
};
use crate::cluster::Cluster;
use crate::placer::{Health, Host, Move, Placer, Plan, Shard, Sighting, is_damaged};
use crate::resharder::Ownership;

/// The pause between two rounds of the placer while replicas move, and at other times. It polls, because it has to ask
/// the other members for their progress. A change of the catalog shortens the calm pause.
const BUSY_PAUSE: Duration = Duration::from_millis(200);
const CALM_PAUSE: Duration = Duration::from_secs(2);
/// How long a member may take to report.
pub const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long it may take to transfer leaderships.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(6);
/// A member gets no replica and no leadership until it has served for this time.
const PROBATION: Duration = Duration::from_secs(3);
/// A member whose disk was too full for a copy gets no other one for this time.
const FULL_FOR: Duration = Duration::from_secs(300);

/// A replica that lacks more entries cannot stand in for another.
const SOUND_LAG: u64 = 1000;

/// What a member tells the placer.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Report {
    zone: Option<String>,
    /// It has loaded `default`, does not stop, and has room on its disk.
    is_fit: bool,
    is_disk_full: bool,
    /// The groups whose last checkpoint did not fit on its disk.
    unsaved: Vec<GroupId>,
    /// The groups of which it has loaded a replica.
    loaded: Vec<GroupId>,
    /// The loaded groups whose replica waits for a repair.
    damaged: Vec<GroupId>,
    /// The groups whose replica builds a search index. A paused rescan does not count, because waiting would not
    /// complete it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    indexing: Vec<GroupId>,
    used: u64,
    evictable: u64,
    limit: u64,
    priority: u32,
    flash: u64,
    flash_limit: u64,
    /// The groups that it leads.
    leads: Vec<Lead>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Lead {
    group: GroupId,
    term: u64,
    bytes: u64,
    /// See [`Shard::ram`].
    ram: Option<u64>,
    is_changing: bool,
    replicas: Vec<Listed>,
    #[serde(default)]
    ownership: Ownership,
}

#[derive(Clone, Serialize, Deserialize)]
struct Listed {
    member: MemberId,
    votes: bool,
    is_wanted: bool,
    lacks_disk: bool,
    /// See [`Quorum::sound`].
    #[serde(default)]
    is_sound: bool,
    progress: Option<ProgressView>,
}

/// What the leader of a shard knows about its majority.
pub(crate) struct Quorum {
    pub(crate) shard: String,
    /// Without a leader, the members that may have a replica.
    pub(crate) voters: Vec<MemberId>,
    /// The voters that have caught up, and can store entries. Empty without a leader, or while the voters change.
    pub(crate) sound: Vec<MemberId>,
    /// The voters that would be sound, but are damaged or unloaded.
    pub(crate) damaged: Vec<MemberId>,
    /// The voters that build a search index.
    pub(crate) indexing: Vec<MemberId>,
}

/// The cluster at one moment.
pub(crate) struct Survey {
    pub(crate) catalog: Catalog,
    /// The groups that each member has loaded.
    loaded: BTreeMap<MemberId, Vec<GroupId>>,
    /// The replicas that build a search index.
    indexing: BTreeSet<(MemberId, GroupId)>,
    /// In milliseconds since 1970.
    pub(crate) now_ms: u64,
    /// The meta group, which is the primary group of `default`, and its record.
    pub(crate) meta: GroupId,
    pub(crate) default: TenantRecord,
    pub(crate) tenants: BTreeMap<GroupId, TenantRecord>,
    pub(crate) reports: BTreeMap<GroupId, Ownership>,
    leads: BTreeMap<GroupId, (MemberId, Lead)>,
    /// The members that have not reported.
    pub(crate) silent: Vec<MemberId>,
    pub(crate) hosts: BTreeMap<MemberId, Host>,
    pub(crate) shards: BTreeMap<GroupId, Shard>,
}

/// The memory that a replica with flash needs: its budget, unless its data needs less or its index needs more.
fn ram_of(executor: &Executor) -> Option<u64> {
    let stats = executor.engine().flash_stats();
    let bytes = executor.engine().with(View::data_bytes);
    (stats.budget > 0).then(|| stats.budget.min(bytes).max(stats.index + stats.fixed))
}

async fn lead_of(executor: &Executor, with_sizes: bool) -> Option<Lead> {
    let trust = executor.engine().integrity().trust();
    let status = executor.group().is_leader().then(|| executor.group().status())?.await;
    let listed = |member: &quorate_raft::MemberStatus| Listed {
        member: member.id,
        votes: member.voter,
        is_wanted: member.member.wants_vote || !executor.group().is_dependent(),
        lacks_disk: !member.voter && member.trouble == Some(Trouble::NoRoom),
        is_sound: (member.id == status.id
            || member.healthy == Some(true) && member.lag.is_some_and(|lag| lag <= SOUND_LAG))
            && member.trouble.is_none()
            && member.snapshot.is_none(),
        progress: member.snapshot.map(Into::into),
    };
    let lead = (status.role == Role::Leader).then(|| Lead {
        group: executor.group().id(),
        term: status.term,
        bytes: executor.engine().with(View::data_bytes),
        ram: ram_of(executor),
        is_changing: status.membership_changing,
        ownership: executor.engine().with(|view| ownership_of(view, with_sizes)),
        replicas: status.members.iter().map(listed).collect(),
    });
    lead.filter(|_| executor.engine().integrity().holds(trust))
}

impl Cluster {
    /// Answers a request on this member.
    pub async fn answer_shards(&self, request: ShardRequest) -> Result<Value, ApiError> {
        match request {
            ShardRequest::Report => Ok(json!(self.report_shards().await)),
            ShardRequest::Lead { moves } => {
                let meta = self.meta()?;
                let groups: Vec<_> = moves.iter().filter_map(|(id, to)| Some((meta.node().group(*id)?, *to))).collect();
                // The next survey shows what has failed.
                join_all(groups.iter().map(|(group, to)| group.transfer(Some(*to))).collect::<Vec<_>>()).await;
                Ok(Value::Null)
            }
            ShardRequest::Settle { group, number } => self.settle(group, number).await,
            ShardRequest::Depart { tenant, group, rules, targets, lock } => {
                self.depart(&tenant, group, rules, &targets, lock).await
            }
            ShardRequest::Permit { id, options: Some(options) } => self.grant_stop_permit(id, options).await,
            ShardRequest::Permit { id, options: None } => self.release_stop_permit(id).await,
            ShardRequest::List => Ok(json!(self.survey().await?.view())),
            ShardRequest::Drain { id, drains } => {
                self.supports_tenants()?;
                let members = self.meta()?.group().members();
                self.change_catalog(|catalog, voters| {
                    members.iter().find(|(member, ..)| *member == id).ok_or(ChangeError::NoSuchMember(id))?;
                    if drains {
                        check_drain(catalog, catalog.hosts(&voters).into_iter().filter(|other| *other != id).count())?;
                    }
                    Ok(CatalogChange::Draining(id, drains))
                })
                .await?;
                tracing::info!(member = id, "{} on request", if drains { "draining a member" } else { "drain ended" });
                Ok(json!({ "id": id, "draining": drains }))
            }
        }
    }

    async fn report_shards(&self) -> Report {
        let (member, meta, mut leads, mut unsaved) = (&self.member, self.meta().ok(), Vec::new(), Vec::new());
        let mut loaded = Vec::new();
        let mut damaged = Vec::new();
        let mut indexing = Vec::new();
        for tenant in member.tenants.all() {
            let TenantRecord { rebalance, sharding, .. } = tenant.record();
            for shard in tenant.shards() {
                leads.extend(lead_of(shard.executor(), rebalance && sharding.wanted > 1).await);
                loaded.extend(shard.group().replica_number().map(|_| shard.id()));
                damaged.extend(shard.executor().engine().integrity().is_damaged().then(|| shard.id()));
                indexing.extend((shard.is_rescanning() && shard.rescan_pause().is_none()).then(|| shard.id()));
                if shard.group().lacks_room_for_checkpoint() {
                    unsaved.push(shard.id());
                }
            }
        }
        let is_fit = match meta {
            Some(meta) => meta.node().has_room() && meta.group().status().await.disk_hangs.is_none(),
            None => false,
        };
        let with_policy = meta.filter(|meta| meta.engine().has_policy());
        let evictable = with_policy.map_or(0, |meta| match meta.engine().uses_flash() {
            true => meta.engine().flash_stats().memory(),
            false => meta.engine().with(View::data_bytes),
        });
        let device = member.flash.stats();
        Report {
            zone: member.settings.zone().map(|zone| zone.to_string()),
            is_fit: is_fit && !member.roster.is_stopping(),
            is_disk_full: meta.is_some_and(|meta| meta.node().is_disk_full()),
            unsaved,
            loaded,
            damaged,
            indexing,
            used: (member.metrics.all_allocated_bytes() + member.metrics.shared_bytes()).saturating_sub(evictable),
            evictable,
            limit: member.metrics.effective_maxmemory(),
            priority: member.settings.leader_priority(),
            flash: device.data_bytes,
            flash_limit: device.max_bytes,
            leads,
        }
    }

    /// Asks all voters for their reports. Leader only.
    pub(crate) async fn survey(&self) -> Result<Survey, ApiError> {
        let (member, meta) = (&self.member, self.meta()?);
        let (group, request) = (meta.group(), Request::Shards(ShardRequest::Report));
        let term = group.leading_term().ok_or_else(ApiError::not_leader)?;
        let (catalog, voters) = (group.catalog(), group.voters());
        let ask = async |id: &MemberId| match *id == group.member_id() {
            true => Some(self.report_shards().await),
            false => serde_json::from_value(self.ask(*id, &request, REPORT_TIMEOUT).await.ok()?).ok(),
        };
        let reports: Vec<Option<Report>> = join_all(voters.iter().map(ask).collect::<Vec<_>>()).await;

        let (default, tenants) = (TenantRecord::of_default(&catalog), TenantRecord::all(&catalog));
        let moves = tenants.values().chain([&default]).filter_map(|tenant| tenant.sharding.moving.as_ref());
        let targets: Vec<GroupId> = moves.map(|open| open.to).collect();
        let (now, mut sightings) = (Instant::now(), self.sightings.lock());
        if sightings.0 != term {
            *sightings = (term, BTreeMap::new());
        }
        sightings.1.retain(|id, _| voters.contains(id));
        let (mut hosts, mut leads, mut silent) = (BTreeMap::new(), BTreeMap::<_, (_, Lead)>::new(), Vec::new());
        let listed = reports.iter().flatten().flat_map(|report| &report.leads).flat_map(|lead| &lead.replicas);
        let full: Vec<MemberId> = listed.filter(|listed| listed.lacks_disk).map(|listed| listed.member).collect();
        let loaded =
            voters.iter().zip(&reports).filter_map(|(id, one)| Some((*id, one.as_ref()?.loaded.clone()))).collect();
        let reported = voters.iter().zip(&reports).filter_map(|(id, one)| Some((*id, one.as_ref()?)));
        let indexing = reported.flat_map(|(id, one)| one.indexing.iter().map(move |group| (id, *group))).collect();
        // It should get no replica and no leadership.
        let stopping = default.stop_permit.filter(|held| held.until_ms > member.env.wall_ms()).map(|held| held.member);
        for (id, report) in voters.into_iter().zip(reports) {
            let new = Sighting { zone: None, answered_at: now, unfit_at: None, full_at: None };
            let seen = sightings.1.entry(id).or_insert(new);
            seen.full_at = if full.contains(&id) { Some(now) } else { seen.full_at.filter(|at| now - *at < FULL_FOR) };
            match &report {
                Some(report) => (seen.zone, seen.answered_at) = (report.zone.clone(), now),
                // A member of an earlier version, or a busy one, may not report.
                None if group.is_alive(id) => seen.answered_at = now,
                None => silent.push(id),
            }
            let Report {
                is_fit,
                is_disk_full,
                unsaved,
                loaded,
                mut damaged,
                used,
                evictable,
                limit,
                priority,
                flash,
                flash_limit,
                leads: led,
                ..
            } = report.unwrap_or_default();
            // A damaged replica may have moved to another member.
            damaged.retain(|group| loaded.contains(group));
            // Only a move repeats a failed checkpoint at once. The failure of another one may be long ago.
            let is_disk_full = is_disk_full || unsaved.iter().any(|group| targets.contains(group));
            seen.unfit_at = if is_fit && stopping != Some(id) { seen.unfit_at } else { Some(now) };
            let health = match member.settings.replace_after() {
                Some(limit) if now - seen.answered_at >= limit => Health::Lost,
                _ if seen.unfit_at.is_some_and(|at| now - at < PROBATION) => Health::Down,
                _ => Health::Up,
            };
            let (zone, is_draining) = (seen.zone.clone(), catalog.draining.contains(&id));
            let lacks_disk = seen.full_at.is_some();
            hosts.insert(
                id,
                Host {
                    zone,
                    health,
                    is_draining,
                    lacks_disk,
                    is_disk_full,
                    damaged,
                    used,
                    limit,
                    evictable,
                    flash,
                    flash_limit,
                    priority,
                },
            );
            for lead in led {
                if leads.get(&lead.group).is_none_or(|(_, known)| known.term < lead.term) {
                    leads.insert(lead.group, (id, lead));
                }
            }
        }
        let replicas: BTreeMap<_, _> =
            tenants.iter().chain([(&group.id(), &default)]).map(|(id, one)| (*id, one.replicas)).collect();
        // The placer goes by the number of replicas of a shard's tenant.
        let with_replicas = |one: &TenantRecord| TenantRecord {
            replicas: one.shard_of.and_then(|primary| replicas.get(&primary).copied()).unwrap_or(one.replicas),
            ..one.clone()
        };
        let shards = tenants
            .iter()
            .map(|(group, tenant)| (*group, shard_of(&with_replicas(tenant), leads.get(group))))
            .collect();
        let reports = leads.iter().map(|(group, (_, lead))| (*group, lead.ownership.clone())).collect();
        let now_ms = member.env.wall_ms();
        let mut survey = Survey {
            catalog,
            loaded,
            indexing,
            now_ms,
            meta: group.id(),
            default,
            tenants,
            reports,
            leads,
            silent,
            hosts,
            shards,
        };
        let busy: Vec<GroupId> = survey.resharding().into_iter().map(|(primary, ..)| primary).collect();
        for (group, shard) in &mut survey.shards {
            shard.is_pinned = busy.contains(&survey.tenants[group].shard_of.unwrap_or(*group));
            shard.wanted = shard.wanted.max(if shard.is_pinned { shard.placed.len() } else { 0 });
        }
        survey.expect_imports();
        Ok(survey)
    }

    /// Runs the placer whenever this member leads a cluster with tenants.
    pub async fn place_shards(&self) {
        let Some(group) = self.member.meta().map(|meta| meta.group()) else { return };
        loop {
            group
                .catalog_changed()
                .until(|| !group.catalog().records.is_empty() || !group.catalog().main.is_empty())
                .await;
            group.leadership().until(|| group.is_leader()).await;
            let is_busy = self.place_once().await.unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot change the placement now");
                true
            });
            let changed = group.catalog_changed().next();
            sleep(BUSY_PAUSE).await;
            if !is_busy {
                let _ = timeout(CALM_PAUSE - BUSY_PAUSE, changed).await;
            }
        }
    }

    /// Returns whether replicas or buckets are moving.
    async fn place_once(&self) -> Result<bool, ApiError> {
        let survey = self.survey().await?;
        let Plan { moves, leaders, .. } = Placer::new(&survey.hosts, &survey.shards).plan();
        let has_steps = !moves.is_empty();
        for (version, (group, Move { from, to, why })) in (survey.catalog.version..).zip(moves) {
            let mut tenant = survey.tenants[&group].clone();
            let number = u32::try_from(version + 1).map_err(|_| ChangeError::Refused("too many changes".into()))?;
            #[cfg(madsim)]
            let number = if mutants::on(Mutant::ReplicaIdReused) { 0 } else { number };
            tenant.placement.retain(|(id, _)| Some(*id) != from);
            tenant.placement.extend(to.map(|to| (to, number)));
            tenant.moved_because.clone_from(&why);
            self.change_catalog(|catalog, voters| {
                let is_current = catalog.version == version && to.is_none_or(|to| voters.contains(&to));
                is_current.then(|| CatalogChange::Update(group, tenant.encode())).ok_or(ChangeError::Busy.into())
            })
            .await?;
            tracing::info!(tenant = tenant.name, from, to, why, "moving a replica");
        }
        let mut by_leader: BTreeMap<MemberId, Vec<(GroupId, MemberId)>> = BTreeMap::new();
        for (group, to) in leaders.into_iter().filter(|(group, to)| !survey.waits_for_indexes(*group, *to)) {
            by_leader.entry(survey.leads[&group].0).or_default().push((group, to));
        }
        let me = self.meta()?.group().member_id();
        let transfer = async |(leader, moves)| match (leader == me, ShardRequest::Lead { moves }) {
            (true, request) => self.answer_shards(request).await,
            (false, request) => self.ask(leader, &Request::Shards(request), TRANSFER_TIMEOUT).await,
        };
        join_all(by_leader.into_iter().map(transfer).collect::<Vec<_>>()).await;
        let is_resharding = self.reshard(&survey).await?;
        Ok(has_steps
            || is_resharding
            || survey.shards.values().any(|shard| shard.leader.is_some() && !shard.is_settled()))
    }
}

/// All tenants count, not only those on the member: a replica that leaves another drained member may need this one.
fn check_drain(catalog: &Catalog, others: usize) -> Result<(), ApiError> {
    let mut tenants = TenantRecord::all(catalog).into_values();
    let why = match tenants.find(|tenant| tenant.placement.len().min(tenant.replicas) > others) {
        Some(tenant) => format!(
            "the tenant {} has {} replicas, but only {others} other members could hold them",
            tenant.name,
            tenant.placement.len()
        ),
        None if others == 0 => "no other member could take over".to_owned(),
        None => return Ok(()),
    };
    Err(ApiError::new(409, "too_few_members", why, "nothing was changed: add a member first"))
}

/// The size that a shard will have, if its tenant imports a backup.
fn expected_bytes(tenants: &BTreeMap<GroupId, TenantRecord>, shard: GroupId) -> Option<u64> {
    let tenant = tenants.get(&tenants.get(&shard)?.shard_of?)?;
    Some(tenant.importing.as_ref()?.bytes / tenant.sharding.wanted.max(1) as u64)
}

fn shard_of(tenant: &TenantRecord, lead: Option<&(MemberId, Lead)>) -> Shard {
    let placed: Vec<MemberId> = tenant.placement.iter().map(|(id, _)| *id).collect();
    let Some((leader, lead)) = lead.filter(|_| !tenant.is_seeding()) else {
        return Shard { wanted: tenant.replicas, placed, ..Shard::default() };
    };
    // The leader may not know the latest placement yet.
    let (staying, leaving): (Vec<&Listed>, _) =
        lead.replicas.iter().partition(|listed| listed.is_wanted && placed.contains(&listed.member));
    Shard {
        wanted: tenant.replicas,
        leader: Some(*leader).filter(|_| !lead.is_changing),
        voters: staying.iter().filter(|listed| listed.votes).map(|listed| listed.member).collect(),
        leaving: leaving.iter().map(|listed| listed.member).collect(),
        bytes: lead.bytes,
        ram: lead.ram,
        placed,
        is_pinned: false,
    }
}

impl Survey {
    /// Gives the shards of restored tenants their final sizes. Once keys arrive, the members' use also includes the
    /// rest, so that full shards do not move to members whose own are still empty. Before that, it would keep the
    /// shards from spreading evenly.
    fn expect_imports(&mut self) {
        let with_keys = self.shards.iter().filter(|(_, shard)| shard.bytes > 0);
        let begun: Vec<_> = with_keys.map(|(group, _)| self.tenants[group].shard_of).collect();
        for (group, shard) in &mut self.shards {
            let Some(expected) = expected_bytes(&self.tenants, *group) else { continue };
            let rest = expected.saturating_sub(shard.bytes);
            shard.bytes += rest;
            if !begun.contains(&self.tenants[group].shard_of) {
                continue;
            }
            // The placer itself counts the replicas that are being copied.
            let holders = if shard.leader.is_some() { &shard.voters } else { &shard.placed };
            for (_, host) in self.hosts.iter_mut().filter(|(id, _)| holders.contains(id) || shard.leaving.contains(id))
            {
                *(if shard.ram.is_some() { &mut host.flash } else { &mut host.used }) += rest;
            }
        }
    }

    pub(crate) fn quorums(&self) -> impl Iterator<Item = Quorum> {
        [(&self.meta, &self.default)].into_iter().chain(&self.tenants).map(|(group, tenant)| {
            let shard = tenant.name.clone();
            let Some((_, lead)) = self.leads.get(group).filter(|(_, lead)| !lead.is_changing) else {
                // Any member may hold a replica that is leaving.
                let holds = |id: &&MemberId| self.loaded.get(id).is_none_or(|groups| groups.contains(group));
                let voters = self.hosts.keys().filter(holds).copied().collect();
                return Quorum { shard, voters, sound: Vec::new(), damaged: Vec::new(), indexing: Vec::new() };
            };

            let is_up = |id: &MemberId| {
                let is_loaded = self.loaded.get(id).is_some_and(|groups| groups.contains(group));
                is_loaded && self.hosts[id].health == Health::Up
            };
            let voters = || lead.replicas.iter().filter(|listed| listed.votes);
            let working = voters().filter(|listed| listed.is_sound).map(|listed| listed.member).filter(is_up);
            let (damaged, sound) = working.partition(|id| is_damaged(&self.hosts, *group, *id));
            let voters: Vec<MemberId> = voters().map(|listed| listed.member).collect();
            let indexing = voters.iter().copied().filter(|id| self.indexing.contains(&(*id, *group))).collect();
            Quorum { shard, voters, sound, damaged, indexing }
        })
    }

    /// Whether a transfer of leadership should wait, because the new leader could answer no query, and the present one
    /// may stay.
    fn waits_for_indexes(&self, group: GroupId, to: MemberId) -> bool {
        let may_stay = |host: &Host| host.health == Health::Up && !host.is_draining;
        let leader = self.leader_of(group).and_then(|id| self.hosts.get(&id));
        self.indexing.contains(&(to, group)) && leader.is_some_and(may_stay)
    }

    pub(crate) fn leader_of(&self, group: GroupId) -> Option<MemberId> {
        self.leads.get(&group).map(|(id, _)| *id)
    }

    fn view(&self) -> ShardsView {
        let Plan { stuck, moves, .. } = Placer::new(&self.hosts, &self.shards).plan();
        let meta = self.leads.keys().next().filter(|group| !self.catalog.allocated().contains(group));
        let all = meta.map(|group| (group, &self.default)).into_iter().chain(&self.tenants);
        let mut shards: Vec<ShardView> =
            all.map(|(group, tenant)| self.shard_view(*group, tenant, stuck.get(group))).collect();
        // A restore imports once no shard moves, so it must also see the moves that are about to begin or to end.
        for shard in shards.iter_mut().filter(|shard| expected_bytes(&self.tenants, shard.group).is_some()) {
            if shard.state == "ok" && (moves.contains_key(&shard.group) || !self.shards[&shard.group].is_settled()) {
                "moving".clone_into(&mut shard.state);
            }
        }
        let name_of = |shard: &ShardView| shard.tenant.split(':').next().unwrap_or_default().to_owned();
        shards.sort_by_key(|shard| (name_of(shard) != DEFAULT_TENANT, name_of(shard), shard.group));
        let member = |(id, host): (&MemberId, &Host)| {
            let of_tenants = || shards.iter().filter(|shard| shard.tenant != DEFAULT_TENANT);
            let held = || of_tenants().filter(|shard| shard.replicas.iter().any(|replica| replica.member == *id));
            let state = match host.health {
                _ if host.is_draining && held().next().is_none() => "drained",
                _ if host.is_draining => "draining",
                Health::Lost => "lost",
                Health::Down => "down",
                Health::Up => "up",
            };
            HostView {
                id: *id,
                zone: host.zone.clone(),
                state: state.to_owned(),
                replicas: held().count(),
                leaders: of_tenants().filter(|shard| shard.leader == Some(*id)).count(),
                bytes: held().map(|shard| shard.bytes).sum(),
            }
        };
        ShardsView { members: self.hosts.iter().map(member).collect(), shards, resharding: self.resharding_views() }
    }

    fn shard_view(&self, group: GroupId, tenant: &TenantRecord, stuck: Option<&String>) -> ShardView {
        let (lead, is_default) = (self.leads.get(&group), tenant.name == DEFAULT_TENANT);
        let listed = |id| lead.and_then(|(_, lead)| lead.replicas.iter().find(|listed| listed.member == id));
        let mut ids: Vec<MemberId> = tenant.placement.iter().map(|(id, _)| *id).collect();
        ids.extend(lead.iter().flat_map(|(_, lead)| &lead.replicas).map(|listed| listed.member));
        ids.sort_unstable();
        ids.dedup();
        let replica = |id: MemberId| {
            let state = match listed(id) {
                Some(_) if !is_default && tenant.number_on(id).is_none() => "leaving",
                _ if self.silent.contains(&id) => "down",
                _ if is_damaged(&self.hosts, group, id) => NO_DATA,
                Some(listed) if listed.votes && listed.is_wanted => "voter",
                _ if is_default => "learner",
                _ if lead.is_none() => "unknown",
                _ => "copying",
            };
            ReplicaView { member: id, state: state.to_owned(), progress: listed(id).and_then(|listed| listed.progress) }
        };
        let replicas: Vec<ReplicaView> = ids.into_iter().map(replica).collect();
        let is_moving = replicas.iter().any(|replica| ["leaving", "copying"].contains(&&*replica.state));
        let (state, why) = match stuck {
            _ if tenant.restoring_on.is_some() => ("restoring", None),
            _ if lead.is_none() => ("no leader", None),
            Some(why) => ("waiting", Some(why.clone())),
            None if is_moving => ("moving", Some(tenant.moved_because.clone()).filter(|why| !why.is_empty())),
            None if replicas.iter().any(|replica| ["down", NO_DATA].contains(&&*replica.state)) => ("degraded", None),
            None => ("ok", None),
        };
        let primary = tenant.shard_of.unwrap_or(group);
        let owned = self.tenants.get(&primary).unwrap_or(&self.default).sharding.buckets(primary);
        ShardView {
            buckets: owned.get(&group).map_or(0, |buckets| buckets.count_ones()),
            group,
            tenant: tenant.name.clone(),
            state: state.to_owned(),
            why: why.or_else(|| self.why_unbalanced(group, tenant)),
            leader: lead.map(|(id, _)| *id),
            bytes: lead.map_or(0, |(_, lead)| lead.bytes),
            replicas,
        }
    }
}

/// What the leader of a group reports about its buckets.
fn ownership_of(view: &View, with_sizes: bool) -> Ownership {
    Ownership {
        sizes: if with_sizes { view.bucket_bytes().collect() } else { BTreeMap::new() },
        floor: (view.layout().moves > 0 && view.level() >= SHARED_TRANSACTIONS).then(|| view.revision()),
        is_created: view.founding().is_some(),
        moves: view.layout().moves,
        is_source: view.layout().outgoing.is_some(),
        has_decisions: view.decided().next().is_some(),
        refusal: view
            .why_unsplittable()
            .map(|error| format!("the tenant cannot move buckets while {}", error.reason())),
    }
}
