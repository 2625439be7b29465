//! What one member reports for the dashboard: about all its tenants together, or about one.

use std::cmp::Reverse;

use quorate_cluster::api::TenantView;
use quorate_common::acl::User;
use quorate_common::metrics::Metrics;
use quorate_common::metrics::process::resident_bytes;
use quorate_common::metrics::slowlog::SlowEntry;
use quorate_shard::member::Member;
use serde_json::{Value, json};

use crate::flash;
use crate::inventory::{OpenTenant, open_tenants};
use crate::largest::largest_keys;
use crate::load::{Load, used_buckets};
use crate::tenant_events::TenantEvents;
use crate::threads::Saturation;
use crate::{event_streams, indexes};

const SLOW_COMMANDS: usize = 10;
const USERS: usize = 50;

/// The last minutes of this member.
#[derive(Default)]
pub(crate) struct Activity {
    pub(crate) load: Load,
    pub(crate) tenant_events: TenantEvents,
    pub(crate) saturation: Saturation,
}

/// The newest slow commands of these tenants.
fn slow_commands(tenants: &[OpenTenant]) -> Vec<Value> {
    let mut all: Vec<(&str, SlowEntry)> = Vec::new();
    for tenant in tenants {
        all.extend(tenant.metrics.slowlog.newest(SLOW_COMMANDS).into_iter().map(|entry| (tenant.name(), entry)));
    }
    all.sort_by_key(|(_, entry)| Reverse(entry.at_s));
    let view = |(tenant, SlowEntry { at_s, took_us, args, addr, .. }): (&str, SlowEntry)| {
        let words: Vec<_> = args.iter().map(|word| String::from_utf8_lossy(word)).collect();
        json!({ "at_ms": at_s * 1000, "took_us": took_us, "command": words.join(" "), "client": addr, "tenant": tenant })
    };
    all.into_iter().take(SLOW_COMMANDS).map(view).collect()
}

/// What a client needs to connect to a tenant on this member.
fn access(member: &Member, tenant: &OpenTenant) -> Value {
    json!({
        "tls": member.settings.client_port() == member.settings.tls_port(),
        "password": !tenant.controls_member() || tenant.users.has_password(),
        "port": tenant.port_with(member.settings.tenant_port_offset()),
    })
}

/// A user without the digests of its passwords.
fn user_view(tenant: &OpenTenant, user: &User) -> Value {
    let mut rules = tenant.users.effective(user).rules();
    rules.retain(|rule| !rule.starts_with(b"#"));
    json!({ "name": format!("{:.100}", user.name()), "rules": format!("{:.200}", String::from_utf8_lossy(&rules.join(&b' '))) })
}

/// The local memory of these tenants, by their names.
fn local_bytes(tenants: &[OpenTenant]) -> Value {
    tenants.iter().map(|tenant| (tenant.name(), tenant.metrics.local_bytes())).collect()
}

/// The member's memory: the bytes of each account, and the unexplained ones.
fn memory(metrics: &Metrics) -> Value {
    metrics.memory_accounts().into_iter().chain([("unexplained", metrics.unexplained_bytes())]).collect()
}

/// The resident memory of the member's process, and its limits.
fn process(member: &Member) -> Value {
    // Simulated members share one process, and the size of their messages must not depend on it.
    let resident = if cfg!(madsim) { 0 } else { resident_bytes() };
    json!({
        "resident_bytes": resident,
        "memory_limit": member.metrics.process_limit(),
        "maxmemory": member.settings.maxmemory(),
        "data_limit": member.metrics.effective_maxmemory(),
    })
}

/// Raises the local memory of each tenant to what another member has reported as its activity.
pub(crate) fn raise_local_bytes(tenants: &mut [TenantView], activity: &Value) {
    for TenantView { name, local_bytes, .. } in tenants.iter_mut().filter(|tenant| tenant.local_bytes.is_some()) {
        *local_bytes = activity["local_bytes"][name.as_str()].as_u64().max(*local_bytes);
    }
}

impl Activity {
    /// The report about all tenants together.
    pub(crate) fn of_member(&self, member: &Member) -> Value {
        let (tenants, backups) = (open_tenants(member), &member.metrics.backups);
        json!({
            "samples": self.load.history.samples(),
            "day": self.load.history.day(),
            "rates": *self.load.rates.lock(),
            "events": member.metrics.history.events(),
            "tenant_events": self.tenant_events.all(),
            "slow": slow_commands(&tenants),
            "local_bytes": local_bytes(&tenants),
            "memory": memory(&member.metrics),
            "process": process(member),
            "damaged": crate::repairs::damaged_replicas(member),
            "disputed": crate::repairs::disputed_replicas(member),
            "lost_writes": crate::repairs::replicas_with_lost_writes(member),
            "witness_logs": crate::witnesses::logs(member),
            "flash": flash::report(member, &tenants),
            "indexes": indexes::report(&tenants),
            "clients": tenants.iter().map(|tenant| tenant.metrics.clients.get()).sum::<u64>(),
            "backups": member.settings.backup_dir().map(|dir| json!({
                "dir": dir.to_string_lossy(),
                "last_ms": backups.last_s.get() * 1000,
                "last_bytes": backups.last_bytes.get(),
                "running": backups.running(),
                "failed": backups.last_failed(),
            })),
        })
    }

    /// The report about one tenant; null unless it is open on this member.
    pub(crate) fn of_tenant(&self, member: &Member, name: &str) -> Value {
        let Some(tenant) = member.tenants.get(name).and_then(OpenTenant::of) else {
            return Value::Null;
        };
        let (metrics, shards, mut events) = (tenant.metrics.clone(), tenant.shards(), Vec::new());
        for shard in &shards {
            let id = (shards.len() > 1).then(|| shard.id());
            for event in shard.metrics.history.events() {
                events.push(json!({ "at_ms": event.at_ms, "text": event.text, "shard": id }));
            }
        }
        // Whole histograms, because the percentiles of several members cannot be combined.
        let latencies = metrics
            .commands
            .iter()
            .filter_map(|(index, stat)| Some((metrics.name(index).to_owned(), json!(used_buckets(stat.latency()?)))));
        let latencies: serde_json::Map<_, _> = latencies.collect();
        let mut tenant_events = self.tenant_events.all();
        tenant_events.retain(|event| event.tenant == name);
        let rate = self.load.rates.lock().get(name).copied().unwrap_or(0);
        json!({
            "samples": metrics.history.samples(),
            "day": metrics.history.day(),
            "rates": { name: rate },
            "access": access(member, &tenant),
            "damaged": crate::repairs::damaged_replicas(member),
            "disputed": crate::repairs::disputed_replicas(member),
            "lost_writes": crate::repairs::replicas_with_lost_writes(member),
            "witness_logs": crate::witnesses::logs(member),
            "users": Vec::from_iter(tenant.users.all().take(USERS).map(|user| user_view(&tenant, &user))),
            "user_count": tenant.users.all().len(),
            "client_kinds": metrics.usage.clients.get().map(|list| list()),
            "largest": largest_keys(tenant.shared()),
            "busiest": metrics.usage.busiest(member.env.wall_ms(), rate),
            "events": events,
            "tenant_events": tenant_events,
            "local_bytes": { name: metrics.local_bytes() },
            "flash": flash::report(member, std::slice::from_ref(&tenant)),
            "indexes": indexes::report(std::slice::from_ref(&tenant)),
            "event_streams": event_streams::report(&tenant),
            "slow": slow_commands(&[tenant]),
            "clients": metrics.clients.get(),
            "latencies": latencies,
        })
    }
}
