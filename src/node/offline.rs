//! Works on directories of stopped members: creates a new group from a backup, or from the remaining data of one
//! member.
//!
//! The new group is written to its own folder inside the directory and synced. A rename marks it as complete, and only
//! then do its parts replace the old ones. An interruption before the rename changes nothing; after it, the next call
//! finishes the work. The old content is kept.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use quorate_common::env::SystemEnv;
use quorate_common::errors::with_causes;
use quorate_common::metrics::Metrics;
use quorate_frontend::server::catalog;
use quorate_keyspace::cuts::{self, Gap, History};
use quorate_keyspace::level::SHARED_TRANSACTIONS;
use quorate_keyspace::{ALL_BUCKETS, Buckets, Keyspace, Parcel, Restore, View};
use quorate_raft::{
    Catalog, CatalogChange, GroupId, Member, MemberId, NewGroup, NewNode, NodeDir, ReplicaId, Survey, Surveyor,
};
use quorate_shard::backup::{self, Facts};
use quorate_shard::catalog::{DEFAULT_TENANT, TenantRecord};
use quorate_shard::shard::engine::{self, Engine, keyspace_of, state_of};
use quorate_shard::shard::flash::BLOCKS_DIR;
use quorate_storage::backup::Reader;
use quorate_storage::checkpoint::CheckpointConfig;
use quorate_storage::disk::{Disk as _, OsDisk};
use quorate_storage::identity::DataDir;
use quorate_storage::wal::{Inspection, WalConfig};
use serde::Serialize;

use super::environment::numbered;
use super::identity::{self, CHANGES, LOG_DIR, MemberIdentity, NEW_GROUP};
use super::rebuild::is_damage;
use super::{META_GROUP, TENANTS, replica_dir, tenant_dir, users};

const IDENTITY: &str = "IDENTITY";
const CHECKPOINT: &str = "checkpoint";
/// The parts of a member's directory, in the order in which they are moved. The identity comes last.
const PARTS: [&str; 5] = [LOG_DIR, CHECKPOINT, BLOCKS_DIR, TENANTS, IDENTITY];

/// Marker that keeps a member with damaged data from starting. `recover` may still use its data.
const DAMAGED: &str = "group-1.damaged";

/// A new single-member group.
#[derive(Clone, Debug, Serialize)]
pub struct CreatedGroup {
    /// Its UUID.
    pub group: String,
    /// The id of its member.
    pub member: u64,
    /// Index of the last entry of the old log that it contains.
    pub index: u64,
    /// Where the previous content of the directory is kept.
    pub kept: Option<PathBuf>,
}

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

/// The data of all tenants in a directory.
struct Found {
    main: Survey,
    tenants: Vec<(GroupId, TenantRecord, Option<Survey>)>,
    dropped: BTreeMap<String, Dropped>,
    partial: BTreeSet<String>,
}

impl Found {
    /// The tenants with several shards, of which one is too old to count its transactions.
    fn without_ledgers(&self) -> BTreeSet<String> {
        let is_old =
            |view: &View| view.is_created() && view.layout().is_sharded() && view.level() < SHARED_TRANSACTIONS;
        let groups = self.groups().into_iter();
        let old = groups.filter(|(.., data)| data.and_then(|data| keyspace_of(&*data.view)).is_some_and(is_old));
        old.filter_map(|(_, record, _)| record.name.split(':').next().map(str::to_owned)).collect()
    }

    /// All groups, the meta group first.
    fn groups(&self) -> Vec<(GroupId, TenantRecord, Option<&Survey>)> {
        let others = self.tenants.iter().map(|(id, tenant, data)| (*id, tenant.clone(), data.as_ref()));
        [(META_GROUP, TenantRecord::of_default(self.main.catalog()), Some(&self.main))]
            .into_iter()
            .chain(others)
            .collect()
    }
}

fn place(dir: &Path) -> NodeDir {
    NodeDir {
        dir: dir.to_owned(),
        disk: Arc::new(OsDisk),
        wal: WalConfig::default(),
        checkpoint: CheckpointConfig::default(),
    }
}

/// Creates a new single-member group from a backup, in a directory that belongs to no member.
///
/// # Errors
/// If the file cannot be loaded, the directory is in use, or the disk fails. The text is for operators.
pub fn restore(file: &Path, dir: &Path) -> anyhow::Result<(CreatedGroup, Facts)> {
    restore_with(file, dir, |view, _| Ok((view, 0)))
}

/// The same, after `change` has changed the backup's state. It gets that and the backup's log index, and returns the new ones.
///
/// # Errors
/// As [`restore`], and those of `change`.
pub fn restore_with(
    file: &Path,
    dir: &Path,
    change: impl FnOnce(View, u64) -> anyhow::Result<(View, u64)>,
) -> anyhow::Result<(CreatedGroup, Facts)> {
    // First, so that an unloadable file does not become a group.
    restore_loaded(file, backup::load(file)?, dir, change)
}

/// The same with the first state of the file.
pub(crate) fn restore_loaded(
    file: &Path,
    (view, mut facts): (View, Facts),
    dir: &Path,
    change: impl FnOnce(View, u64) -> anyhow::Result<(View, u64)>,
) -> anyhow::Result<(CreatedGroup, Facts)> {
    let (view, index) = change(view, facts.index)?;
    let view = backup::changes::without_link(view)?;
    facts.keys = view.keys();
    let lock = DataDir::open(Arc::new(OsDisk), dir)?;
    // Leftovers of an interrupted restore are replaced.
    let ours = ["LOCK".to_owned(), format!("{NEW_GROUP}.part")];
    for entry in fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !ours.contains(&name) {
            bail!("{} is not empty: it contains {name}. Choose an empty or new directory", dir.display());
        }
    }
    let head = Reader::open(BufReader::new(File::open(file)?))?.head().clone();
    let index = index.max(head.index);
    let found = identity::of_new_group(1);
    let new = NewGroup {
        identity: found.identity(),
        member: Member::default(),
        at: (head.term, head.leader, index),
        gone: BTreeSet::new(),
        next_member: 2,
    };
    let part = begin(dir, |node, part| {
        let (mut catalog, identity) = (Catalog::default(), found.identity());
        if !facts.tenants.is_empty() {
            let is_wanted = |name: Option<&str>| name != Some(DEFAULT_TENANT);
            backup::load_tenants(file, File::open(file)?, is_wanted, |tenant, head, view| {
                let (id, new) =
                    (catalog.next_id(), NewGroup::dependent(identity, (head.term, head.leader, head.index)));
                let state = state_of(backup::changes::without_link(view)?);
                node.add(&first_replica_dir(part, id), id, &new, Catalog::default(), &*state)?;
                catalog.apply(&CatalogChange::Create(only_on(1, tenant.context("a tenant has no name")?)));
                Ok::<(), anyhow::Error>(())
            })?;
        }
        Ok(node.add(part, META_GROUP, &new, catalog, &*state_of(view))?)
    })?;
    let (group, member) = (found.cluster.to_string(), found.member);
    let kept = finish(dir, &part, found)?;
    if Restore::new(&head.state)?.has_users() {
        users::mark(&lock)()?;
    }
    drop(lock);
    Ok((CreatedGroup { group, member, index, kept }, facts))
}

/// Reports what the directory of a stopped member holds.
///
/// # Errors
/// If it holds no member or only a part of a tenant, is in use, or is damaged. The text is for operators.
pub fn examine(dir: &Path) -> anyhow::Result<Report> {
    examine_with(dir, None)
}

/// The same. `allow_partial` names tenants that keep all entries, even if that leaves a transaction in some shards only. An empty
/// list stands for those whose transactions cannot be kept whole.
pub(crate) fn examine_with(dir: &Path, allow_partial: Option<&[String]>) -> anyhow::Result<Report> {
    let (lock, found) = member_of(dir)?;
    Ok(report(dir, &found, &look(&lock, &found, allow_partial)?))
}

/// Creates a single-member group from a member's directory.
///
/// # Errors
/// As [`examine`].
pub fn recover(dir: &Path) -> anyhow::Result<(CreatedGroup, Report)> {
    recover_with(dir, None)
}

/// The same; see [`examine_with`].
pub(crate) fn recover_with(dir: &Path, allow_partial: Option<&[String]>) -> anyhow::Result<(CreatedGroup, Report)> {
    let (lock, old) = member_of(dir)?;
    let all = look(&lock, &old, allow_partial)?;
    let states = recovered_states(&all);
    let (report, survey) = (report(dir, &old, &all), &all.main);
    let found = identity::of_new_group(old.member);
    let others = survey.members.iter().map(|(id, ..)| *id).filter(|id| *id != old.member);
    let own = survey.members.iter().find(|(id, ..)| *id == old.member);
    let new = NewGroup {
        identity: found.identity(),
        member: own.map(|(_, member, _)| member.clone()).unwrap_or_default(),
        at: survey.last,
        gone: others.chain(survey.removed().iter().copied()).filter(|id| *id != old.member).collect(),
        next_member: survey.next_member(),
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
        for (id, tenant, survey) in &all.tenants {
            let Some(survey) = survey else {
                catalog.apply(&CatalogChange::Delete(*id));
                continue;
            };
            let new = NewGroup::dependent(found.identity(), survey.last);
            node.add(&first_replica_dir(part, *id), *id, &new, Catalog::default(), &*states[id])?;
            catalog.apply(&CatalogChange::Update(*id, only_on(old.member, tenant)));
        }
        Ok(node.add(part, META_GROUP, &new, catalog, &*states[&META_GROUP])?)
    })?;
    let (group, member) = (found.cluster.to_string(), found.member);
    let kept = finish(dir, &part, found)?;
    Ok((CreatedGroup { group, member, index: report.last_index, kept }, report))
}

/// The states of the recovered groups. They have no sites: those may know later writes, and revisions must never go back.
fn recovered_states(all: &Found) -> BTreeMap<GroupId, Arc<dyn quorate_raft::View>> {
    let view = |data: Option<&Survey>| Some(keyspace_of(&*data?.view)?.clone().without_sites());
    let mut views = all.groups().into_iter().filter_map(|(id, _, data)| Some((id, view(data)?))).collect();
    cuts::restart(&mut views);
    views.into_iter().map(|(id, view)| (id, state_of(view))).collect()
}

/// Returns the first entry to drop from each log that must end early, and notes the tenants that may stay partial.
fn find_cuts(
    all: &mut Found,
    mut histories: BTreeMap<GroupId, History>,
    allow_partial: Option<&[String]>,
) -> anyhow::Result<BTreeMap<GroupId, u64>> {
    let (groups, mut ends, mut partial) = (all.groups(), BTreeMap::new(), BTreeSet::new());
    let named = allow_partial.unwrap_or_default();
    for name in named {
        let is_known = groups.iter().any(|(_, tenant, _)| tenant.shard_of.is_none() && tenant.name == *name);
        ensure!(is_known, "--allow-partial names {name:?}, which is no tenant; nothing was changed");
    }
    for (primary, tenant, data) in groups.iter().filter(|(_, tenant, _)| tenant.shard_of.is_none()) {
        let own = groups.iter().filter(|(id, one, _)| one.shard_of.unwrap_or(*id) == *primary);
        let own: BTreeMap<_, _> = own.filter_map(|(id, ..)| histories.remove_entry(id)).collect();
        if data.is_none() || own.len() == 1 {
            continue;
        }
        let why = match cuts::find(own, &tenant.floors) {
            Ok(more) if more.is_empty() => continue,
            found if named.contains(&tenant.name) || found.is_err() && allow_partial == Some(&[]) => {
                partial.insert(tenant.name.clone());
                continue;
            }
            Ok(more) => {
                ends.extend(more);
                continue;
            }
            Err(Gap::Between(ahead, behind)) => format!(
                "shard {behind} lacks its part of a cross-shard write, and shard {ahead} cannot drop that write, because a \
                 checkpoint or a move has followed it"
            ),
            Err(Gap::BeforeMerge(behind)) => {
                format!("shard {behind} may lack its part of a cross-shard write with a shard that a merge has deleted")
            }
        };
        bail!(
            "in the tenant {}, {why}; nothing was changed: use the directory of another member, restore a backup, or accept \
             partial writes with --allow-partial",
            tenant.name
        );
    }
    all.partial = partial;
    Ok(ends)
}

/// Fails if the directory has only a part of a tenant. Each shard has its own log, so they may also end on both sides of a move.
fn check_shards(all: &Found) -> anyhow::Result<()> {
    let groups = all.groups();
    for (home, tenant, _) in groups.iter().filter(|(_, tenant, _)| tenant.shard_of.is_none()) {
        let (number, open) = (tenant.sharding.moves, tenant.sharding.moving.as_ref());
        let target = groups.iter().find(|(id, ..)| open.is_some_and(|open| open.to == *id));
        let target = target.and_then(|(.., data)| keyspace_of(&*(*data)?.view));
        let awaits_adoption = target.is_some_and(|view| view.layout().moves < number);
        let buckets_of = |id: GroupId, data: &Survey| {
            let view = keyspace_of(&*data.view).filter(|view| id == *home || view.is_created());
            // The catalog must know all moves. The new cluster finishes the open one.
            let Some(layout) = view.map(View::layout).filter(|layout| layout.moves <= number) else { return 0 };
            let released = layout.released().filter(|released| awaits_adoption && released.number == number);
            layout.buckets | released.map_or(0, |released| released.buckets)
        };
        let own = groups.iter().filter(|(id, one, _)| id == home || one.shard_of == Some(*home));
        let found: Vec<_> = own.map(|(id, _, data)| data.map(|data| buckets_of(*id, data))).collect();
        ensure!(is_whole(&found) || found.iter().all(Option::is_none), incomplete(tenant));
    }
    Ok(())
}

/// Whether all shards are there, and each bucket is in exactly one of them.
fn is_whole(shards: &[Option<Buckets>]) -> bool {
    let add = |all: Buckets, more: &Option<Buckets>| more.filter(|more| all & more == 0).map(|more| all | more);
    shards.iter().try_fold(0, add) == Some(ALL_BUCKETS)
}

fn incomplete(tenant: &TenantRecord) -> String {
    format!(
        "the tenant {} has several shards, and this directory lacks one of them or a part of a move; nothing was changed: \
         use a member that holds all of them, or restore a backup",
        tenant.name
    )
}

/// The record of a tenant whose group begins with a state on one member.
fn only_on(member: MemberId, tenant: &TenantRecord) -> Bytes {
    let (founders, floors) = Default::default();
    TenantRecord { founders, floors, placement: vec![(member, 0)], ..tenant.clone() }.encode()
}

fn first_replica_dir(dir: &Path, group: GroupId) -> PathBuf {
    replica_dir(dir, ReplicaId { group, number: 0 })
}

/// Finishes a recovery that was interrupted after its new group was complete. `None` if there was none.
pub fn resume(dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    if !dir.join(NEW_GROUP).exists() {
        return Ok(None);
    }
    let _lock = DataDir::open(Arc::new(OsDisk), dir)?;
    Ok(Some(move_in(dir)?.unwrap_or_else(|| dir.to_owned())))
}

/// Returns the reasons why the member of a directory cannot start, even if log and checkpoint are intact.
///
/// # Errors
/// If that is unknown, because another version wrote the data or the disk fails.
pub fn problems(dir: &DataDir) -> anyhow::Result<Vec<String>> {
    let wrong = match log_problem(dir) {
        Err(error) if is_damage(&error) => Some(with_causes(&error)),
        found => found?,
    };
    let nobody = "the file IDENTITY, which names the owner of the directory, is missing".to_owned();
    let nobody = matches!(dir.identity(), Ok(None)).then_some(nobody);
    let marked = damage_noted(dir.path()).map(|words| format!("this member stopped itself permanently: {words}"));
    Ok(nobody.into_iter().chain(wrong).chain(marked).collect())
}

/// Returns why the log in a directory does not belong to its member: it is missing, or it belongs to another one.
///
/// # Errors
/// As [`problems`], and if the directory has no readable identity.
pub fn log_problem(dir: &DataDir) -> anyhow::Result<Option<String>> {
    let Some(found) = identity::read(dir)? else { return Ok(None) };
    match identity::check_log(dir, &found) {
        Err(error) if is_damage(&error) => Ok(Some(with_causes(&error))),
        checked => checked.map(|()| None),
    }
}

fn damage_noted(dir: &Path) -> Option<String> {
    let of_tenants = tenant_replicas(dir)
        .into_iter()
        .flatten()
        .map(|id| replica_dir(dir, id).join(format!("group-{}.damaged", id.key())));
    let words = [dir.join(DAMAGED)].into_iter().chain(of_tenants).find_map(|path| fs::read_to_string(path).ok());
    words.map(|words| words.trim().to_owned())
}

/// The replicas of tenants that have a directory.
pub(crate) fn tenant_replicas(dir: &Path) -> io::Result<BTreeSet<ReplicaId>> {
    let mut all = BTreeSet::new();
    for group in numbered(&dir.join(TENANTS))?.into_iter().map(GroupId::from) {
        all.extend(numbered(&tenant_dir(dir, group))?.into_iter().map(|number| ReplicaId { group, number }));
    }
    Ok(all)
}

fn member_of(dir: &Path) -> anyhow::Result<(DataDir, MemberIdentity)> {
    if !dir.exists() {
        bail!("the directory {} does not exist", dir.display());
    }
    let lock = DataDir::open(Arc::new(OsDisk), dir)?;
    let found = identity::read(&lock)?.with_context(|| format!("{} belongs to no member", dir.display()))?;
    Ok((lock, found))
}

/// Reads all data without changing it.
fn look(dir: &DataDir, member: &MemberIdentity, allow_partial: Option<&[String]>) -> anyhow::Result<Found> {
    let (metrics, path) = (Arc::new(Metrics::new(catalog().names())), dir.path());
    let unusable = |data: &Path| {
        let data = data.display();
        format!("the data in {data} cannot be recovered; nothing was changed. Try the directory of another member")
    };
    let log = Surveyor::new(&place(path), log_problem(dir)?, member.cluster).with_context(|| unusable(path))?;
    let replicas = tenant_replicas(path).with_context(|| unusable(path))?;
    let replica_of = |id: GroupId| replicas.iter().rfind(|replica| replica.group == id);
    // Applies the entries before `end`.
    let survey = |id: GroupId, end: u64, mut parcel: Option<Parcel>| {
        let (data, group) = &replica_of(id).map_or((path.to_owned(), id), |one| (replica_dir(path, *one), one.key()));
        let engine = Arc::new(
            Engine::new(Keyspace::new(1, [0, 0]), Arc::new(SystemEnv), metrics.clone()).with_scratch_flash(path),
        );
        engine.inspect_blocks(data).with_context(|| unusable(data))?;
        let part = new_part(path)?;
        let copy = part.join(CHECKPOINT);
        let copied = copy_store(&data.join(CHECKPOINT), &copy)
            .with_context(|| format!("cannot copy the checkpoint to {}", copy.display()));
        let mut history = History::default();
        let applies = &mut |index| {
            if let Some(parcel) = parcel.take() {
                engine.offer(parcel);
            }
            engine.with(|view| history.observe(view, Some(index)));
            index < end
        };
        let found = copied.and_then(|()| {
            log.survey_only(data, &copy, *group, engine.clone(), applies).with_context(|| unusable(data))
        });
        engine.with(|view| history.observe(view, None));
        fs::remove_dir_all(&part).with_context(|| format!("cannot delete {}", part.display()))?;
        found.map(|found| (found, history))
    };
    let empty = || format!("{} belongs to a member that never received data from its cluster", path.display());
    let (main, history) = survey(META_GROUP, u64::MAX, None)?;
    let (main, mut histories) = (main.with_context(empty)?, BTreeMap::from([(META_GROUP, history)]));
    let (records, default) = (TenantRecord::all(main.catalog()), TenantRecord::of_default(main.catalog()));
    // The log of a move's target cannot be replayed without the buckets that its source has released.
    let parcel_for = |id: GroupId| -> anyhow::Result<Option<Parcel>> {
        let mut moves = records.values().chain([&default]).filter_map(|one| Some((one, one.sharding.moving.as_ref()?)));
        let Some((tenant, open)) = moves.find(|(_, open)| open.to == id) else { return Ok(None) };
        ensure!(open.from == META_GROUP || replica_of(open.from).is_some(), incomplete(tenant));
        let (source, number) = (survey(open.from, u64::MAX, None)?.0, tenant.sharding.moves);
        Ok(source.and_then(|source| Some(Parcel::of(number, &keyspace_of(&*source.view)?.released(number)?))))
    };
    let tenants = records.clone().into_iter().map(|(id, tenant)| {
        let home = records.get(&tenant.shard_of.unwrap_or(id));
        let replica = replica_of(id).filter(|_| home.is_none_or(|home| home.restoring_on.is_none()));
        let (found, history) = replica.map(|_| survey(id, u64::MAX, parcel_for(id)?)).transpose()?.unwrap_or_default();
        histories.insert(id, history);
        Ok((id, tenant, found))
    });
    let tenants = tenants.collect::<anyhow::Result<_>>()?;
    let mut all = Found { main, tenants, dropped: BTreeMap::new(), partial: BTreeSet::new() };
    check_shards(&all)?;
    let ends = find_cuts(&mut all, histories, allow_partial)?;
    let others = all.tenants.iter_mut().filter_map(|(id, tenant, data)| Some((*id, &*tenant, data.as_mut()?)));
    for (id, record, data) in others.chain([(META_GROUP, &default, &mut all.main)]) {
        let Some(&first_index) = ends.get(&id) else { continue };
        let time_of = |data: &Survey| keyspace_of(&*data.view).map_or(0, View::now_ms);
        let end_ms = time_of(data);
        // Frees the keys before they are loaded again.
        data.view = state_of(Keyspace::new(1, [0, 0]).view());
        *data = survey(id, first_index, parcel_for(id)?)?.0.with_context(empty)?;
        let span_ms = end_ms.saturating_sub(time_of(data));
        all.dropped.insert(record.name.clone(), Dropped { first_index, last_index: data.last.2, span_ms });
    }
    Ok(all)
}

/// Copies a store, because opening it would change it.
fn copy_store(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    let entries = match fs::read_dir(from) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_store(&entry.path(), &to)?;
        } else {
            fs::copy(entry.path(), to)?;
        }
    }
    Ok(())
}

fn report(dir: &Path, found: &MemberIdentity, all: &Found) -> Report {
    let (survey, keys) = (&all.main, |survey: &Survey| engine::keys_by_database(&*survey.view).iter().sum());
    let of_tenant = |tenant: &TenantRecord, data: &Option<Survey>| {
        let data = data.as_ref()?;
        let votes = data.members.iter().any(|(id, _, votes)| *id == found.member && *votes);
        let (is_current, (last_term, _, last_index)) = (votes && tenant.number_on(found.member).is_some(), data.last);
        Some(TenantReport { keys: keys(data), last_index, last_term, is_current })
    };
    let (last_term, _, last_index) = survey.last;
    Report {
        group: found.cluster.to_string(),
        member: found.member,
        last_index,
        last_term,
        committed: survey.committed,
        checkpoint: survey.checkpoint,
        lost_log: survey.lost_log.clone(),
        damaged: damage_noted(dir),
        keys: keys(survey),
        dropped: all.dropped.clone(),
        partial: all.partial.union(&all.without_ledgers()).cloned().collect(),
        tenants: all.tenants.iter().map(|(_, tenant, data)| (tenant.name.clone(), of_tenant(tenant, data))).collect(),
        members: survey.members.iter().map(|(id, member, votes)| (*id, member.peer.clone(), *votes)).collect(),
    }
}

/// An empty temporary folder. Its content does not count until it is renamed.
fn new_part(dir: &Path) -> anyhow::Result<PathBuf> {
    let part = dir.join(format!("{NEW_GROUP}.part"));
    if part.exists() {
        fs::remove_dir_all(&part).with_context(|| format!("cannot delete {}", part.display()))?;
    }
    fs::create_dir(&part).with_context(|| format!("cannot create {}", part.display()))?;
    Ok(part)
}

/// Writes the new group next to the existing data.
fn begin(dir: &Path, write: impl FnOnce(&NewNode, &Path) -> anyhow::Result<()>) -> anyhow::Result<PathBuf> {
    let part = new_part(dir)?;
    let begun = NewNode::open(&place(&part)).map_err(anyhow::Error::from).and_then(|node| {
        write(&node, &part)?;
        Ok(node.finish()?)
    });
    if begun.is_err() {
        // Probably the disk is full: remove the useless part.
        let _ = fs::remove_dir_all(&part);
    }
    begun
        .with_context(|| format!("cannot write the new cluster to {}; its partial data was deleted", part.display()))?;
    Ok(part)
}

/// Marks the new group as complete and moves it into place.
fn finish(dir: &Path, part: &Path, found: MemberIdentity) -> anyhow::Result<Option<PathBuf>> {
    let inner = DataDir::open(Arc::new(OsDisk), part)?;
    let salt = Inspection::salt(&OsDisk, &part.join(LOG_DIR))?;
    inner.save(&found.with_log(salt).stored())?;
    drop(inner);
    fs::rename(part, dir.join(NEW_GROUP)).context("cannot rename the new cluster")?;
    sync_dir(dir)?;
    move_in(dir)
}

fn move_in(dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    let new = dir.join(NEW_GROUP);
    let mut kept = None;
    for name in PARTS.into_iter().filter(|name| new.join(name).exists()) {
        let (from, to) = (new.join(name), dir.join(name));
        if to.exists() {
            let old = old_folder(dir, name)?;
            fs::rename(&to, old.join(name)).with_context(|| format!("cannot move {}", to.display()))?;
            sync_dir(&old)?;
            kept = Some(old);
        }
        fs::rename(&from, &to).with_context(|| format!("cannot move {}", from.display()))?;
        sync_dir(dir)?;
    }
    // The change log may go beyond the recovered state.
    for name in [DAMAGED, CHANGES].into_iter().filter(|name| dir.join(name).exists()) {
        fs::rename(dir.join(name), old_folder(dir, name)?.join(name)).with_context(|| format!("cannot move {name}"))?;
    }
    fs::remove_dir_all(&new).with_context(|| format!("cannot delete {}", new.display()))?;
    sync_dir(dir)?;
    Ok(kept)
}

/// A folder for the old content that does not contain this part yet.
fn old_folder(dir: &Path, part: &str) -> anyhow::Result<PathBuf> {
    let mut names = (1..).map(|n| dir.join(format!("before-recovery-{n}")));
    let old = names.find(|old| !old.join(part).exists()).context("no free directory name is left")?;
    fs::create_dir_all(&old).with_context(|| format!("cannot create {}", old.display()))?;
    Ok(old)
}

/// Makes the names in a directory durable.
fn sync_dir(dir: &Path) -> anyhow::Result<()> {
    OsDisk.sync_dir(dir).with_context(|| format!("cannot sync {}", dir.display()))
}

#[cfg(test)]
mod tests {
    use super::{ALL_BUCKETS, is_whole};

    #[test]
    fn shards_on_both_sides_of_a_move_are_not_whole() {
        assert!(is_whole(&[Some(ALL_BUCKETS)]) && is_whole(&[Some(0), Some(0b11), Some(!0b11)]));
        for (first, second) in [(Some(0b01), Some(!0b11)), (Some(0b11), Some(!0b01)), (Some(ALL_BUCKETS), None)] {
            assert!(!is_whole(&[first, second]), "{first:?} and {second:?}");
        }
    }
}
