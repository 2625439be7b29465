//! Turns changes of the catalog into events, and notes when each resharding took its last step.
//!
//! Every member does this for itself, so the events survive the loss of the leader.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_common::metrics::process::format_size;
use quorate_raft::{Catalog, GroupId};
use quorate_shard::catalog::TenantRecord;
use quorate_shard::member::Member;
use quorate_shard::shard::executor::Executor;
use serde::Serialize;
use tokio::time::{Instant, timeout};

/// The number of events that a member keeps.
const EVENTS: usize = 100;
/// The longest pause between two attempts to reach the leader. A new leader ends it early.
const NEW_LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// Something that happened to a tenant.
#[derive(Clone, Serialize)]
pub(crate) struct TenantEvent {
    at_ms: u64,
    pub(crate) tenant: String,
    /// Continues a sentence that begins with the tenant's name.
    text: String,
}

/// See the module's documentation.
#[derive(Default)]
pub(crate) struct TenantEvents {
    events: Mutex<VecDeque<TenantEvent>>,
    /// For each tenant that is being resharded, when its records last changed.
    steps: Mutex<BTreeMap<String, Instant>>,
}

/// What the catalog records about one tenant.
#[derive(PartialEq)]
struct Records {
    tenant: TenantRecord,
    shards: Vec<TenantRecord>,
}

impl Records {
    /// All tenants, by their primary groups.
    fn of(catalog: &Catalog, meta: GroupId) -> BTreeMap<GroupId, Self> {
        let mut all = BTreeMap::from([(meta, Self { tenant: TenantRecord::of_default(catalog), shards: Vec::new() })]);
        // A shard has a higher id than its tenant.
        for (id, record) in TenantRecord::all(catalog) {
            match record.shard_of {
                None => _ = all.insert(id, Self { tenant: record, shards: Vec::new() }),
                Some(primary) => _ = all.entry(primary).and_modify(|records| records.shards.push(record)),
            }
        }
        all
    }

    fn is_resharding(&self, primary: GroupId) -> bool {
        let sharding = &self.tenant.sharding;
        // The primary group holds the keys of a tenant with one shard.
        let further = if sharding.wanted == 1 { 0 } else { sharding.wanted };
        let owners = sharding.buckets(primary);
        let has_share = |buckets: u32| buckets.abs_diff(128 / sharding.wanted.max(1) as u32) <= 1;
        let is_divided = match &self.tenant.plan {
            plan if plan.is_empty() || further == 0 => owners.values().all(|buckets| has_share(buckets.count_ones())),
            plan => sharding.as_plan(primary).as_ref() == Some(plan),
        };
        sharding.moving.is_some()
            || self.shards.len() != further
            || owners.keys().filter(|owner| **owner != primary).count() != further
            || !is_divided
    }
}

/// Describes the differences in what an operator sets.
fn changed_options(before: &TenantRecord, now: &TenantRecord) -> Vec<String> {
    let options = |tenant: &TenantRecord| {
        [
            if tenant.maxmemory == 0 { "no quota".into() } else { format!("quota {}", format_size(tenant.maxmemory)) },
            tenant
                .local_memory
                .map_or("default local memory".into(), |max| format!("local memory {}", format_size(max))),
            format!("limits {}", if tenant.enforced { "enforced" } else { "not enforced" }),
            match tenant.change_log_bytes {
                Some(bytes @ 1..) => format!("change log {}", format_size(bytes)),
                _ => "default change log".into(),
            },
            match tenant.index_memory {
                0 => "default index memory".into(),
                bytes => format!("index memory {}", format_size(bytes)),
            },
            match tenant.max_requests {
                0 => "no cap on requests".into(),
                cap => format!("at most {cap} requests/s"),
            },
            match tenant.max_write_bytes {
                0 => "no cap on writes".into(),
                cap => format!("writes of at most {}/s", format_size(cap)),
            },
            if tenant.port == 0 { "no port".into() } else { format!("port {}", tenant.port) },
            format!("{} replicas", tenant.replicas),
            format!("rebalancing {}", if tenant.rebalance { "on" } else { "off" }),
            format!("TLS {}", if tenant.tls { "on" } else { "off" }),
            format!("MIGRATE {}", if tenant.allow_migrate { "allowed" } else { "forbidden" }),
        ]
    };
    options(before).into_iter().zip(options(now)).filter(|(old, new)| old != new).map(|(_, new)| new).collect()
}

/// The events between two states of a tenant.
fn describe(primary: GroupId, before: Option<&Records>, now: &Records) -> Vec<String> {
    let (mut texts, wanted) = (Vec::new(), now.tenant.sharding.wanted);
    match (before.map(|before| &before.tenant), now.tenant.restoring_on) {
        (None, None) => texts.push("was created".to_owned()),
        (None, Some(_)) => texts.push("is being restored from a backup".to_owned()),
        (Some(before), None) if before.restoring_on.is_some() => texts.push("was restored".to_owned()),
        (Some(before), _) => {
            let options = changed_options(before, &now.tenant);
            if !options.is_empty() {
                texts.push(format!("was changed: {}", options.join(", ")));
            }
        }
    }
    let shards = format!("{wanted} shard{}", if wanted == 1 { "" } else { "s" });
    let is_new_target = before.map_or(1, |before| before.tenant.sharding.wanted) != wanted;
    if is_new_target {
        texts.push(format!("began resharding to {shards}"));
    }
    if before.is_some_and(|before| before.tenant.planned_at_ms != now.tenant.planned_at_ms) {
        texts.push("began to balance its shards by size".to_owned());
    }
    if (is_new_target || before.is_some_and(|before| before.is_resharding(primary))) && !now.is_resharding(primary) {
        texts.push(format!("finished resharding, and has {shards}"));
    }
    texts
}

impl TenantEvents {
    pub(crate) fn record(&self, at_ms: u64, tenant: &str, text: String) {
        let mut events = self.events.lock();
        if events.len() == EVENTS {
            events.pop_front();
        }
        events.push_back(TenantEvent { at_ms, tenant: tenant.to_owned(), text });
    }

    /// The events, oldest first.
    pub(crate) fn all(&self) -> Vec<TenantEvent> {
        self.events.lock().iter().cloned().collect()
    }

    /// The time since the resharding of a tenant took a step, or since this member started. Zero without a resharding.
    pub(crate) fn since_last_step(&self, tenant: &str) -> Duration {
        self.steps.lock().get(tenant).map(Instant::elapsed).unwrap_or_default()
    }

    /// Follows the catalog until it is dropped.
    pub(crate) async fn follow(&self, member: &Member, meta: &Executor) {
        // The changes that a member replays after its start are not news.
        let revision = loop {
            // A member relies on a feed until it has loaded its own data.
            meta.engine().reconfigured().until(|| !meta.engine().is_fed()).await;
            let new_leader = meta.group().leadership().next();
            if let Ok(revision) = meta.latest_revision().await {
                break revision;
            }
            let _ = timeout(NEW_LEADER_TIMEOUT, new_leader).await;
        };
        meta.engine().progress().until(|| meta.engine().applied() >= revision).await;
        let (group, mut known) = (meta.group(), None::<BTreeMap<GroupId, Records>>);
        loop {
            let catalog = group.catalog();
            let all = Records::of(&catalog, group.id());
            if let Some(known) = &known {
                self.record_differences(member.env.wall_ms(), known, &all);
            }
            self.note_steps(known.as_ref(), &all);
            known = Some(all);
            group.catalog_changed().until(|| group.catalog().version > catalog.version).await;
        }
    }

    fn record_differences(&self, at_ms: u64, known: &BTreeMap<GroupId, Records>, all: &BTreeMap<GroupId, Records>) {
        for (_, deleted) in known.iter().filter(|(id, _)| !all.contains_key(id)) {
            self.record(at_ms, &deleted.tenant.name, "was deleted".to_owned());
        }
        for (id, now) in all.iter().filter(|(id, now)| known.get(id) != Some(now)) {
            for text in describe(*id, known.get(id), now) {
                self.record(at_ms, &now.tenant.name, text);
            }
        }
    }

    fn note_steps(&self, known: Option<&BTreeMap<GroupId, Records>>, all: &BTreeMap<GroupId, Records>) {
        let mut steps = self.steps.lock();
        let before = std::mem::take(&mut *steps);
        for (id, now) in all.iter().filter(|(id, now)| now.tenant.restoring_on.is_none() && now.is_resharding(**id)) {
            let is_unchanged = known.and_then(|known| known.get(id)) == Some(now);
            let last = before.get(&now.tenant.name).filter(|_| is_unchanged);
            steps.insert(now.tenant.name.clone(), last.copied().unwrap_or_else(Instant::now));
        }
    }
}
