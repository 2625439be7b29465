//! What the admin service shows about flash: the figures of tenants, their troubles, a member's warning, and metrics.

use quorate_cluster::api::{FlashView, TenantView};
use quorate_common::metrics::process::format_size;
use quorate_common::metrics::text::{Page, Unit};
use quorate_shard::member::Member;
use quorate_shard::shard::Shard;
use quorate_shard::shard::flash::{FlashStats, INDEX_PERCENT};
use serde_json::{Value, json};

use crate::inventory::OpenTenant;
use crate::trouble_code::TroubleCode;

/// A member warns above this percentage of its `flash-max-bytes`.
const FULL_PERCENT: u64 = 90;

fn uses_flash(tenant: &&OpenTenant) -> bool {
    tenant.shards().iter().any(|shard| shard.executor().engine().uses_flash())
}

/// This member's part of the figures of each tenant with flash, by name. Only a shard's leader counts its data.
pub(crate) fn report(member: &Member, tenants: &[OpenTenant]) -> Value {
    let full = member.meta().filter(|_| warning(member).is_some()).map(|meta| meta.group().member_id());
    let of_leader = |shard: &Shard| shard.group().is_leader().then(|| shard.executor().engine().flash_stats());
    let part = |tenant: &OpenTenant| {
        let led: FlashStats = tenant.shards().iter().filter_map(|shard| of_leader(shard)).sum();
        json!(FlashView {
            memory_bytes: led.memory(),
            index_bytes: led.index + led.fixed,
            flash_bytes: led.on_flash,
            loads: tenant.flash.loads(),
            accesses: tenant.flash_accesses(),
            load_p99_us: tenant.flash.latency().quantile(0.99).div_ceil(1000),
            full_members: Vec::from_iter(full),
        })
    };
    tenants.iter().filter(uses_flash).map(|tenant| (tenant.name(), part(tenant))).collect()
}

/// Adds one member's [`report`] to the tenants.
pub(crate) fn add_report(tenants: &mut [TenantView], report: &Value) {
    for tenant in tenants {
        let Ok(part) = serde_json::from_value::<FlashView>(report[tenant.name.as_str()].clone()) else { continue };
        let sum = tenant.flash.get_or_insert_default();
        sum.memory_bytes += part.memory_bytes;
        sum.index_bytes += part.index_bytes;
        sum.flash_bytes += part.flash_bytes;
        sum.loads += part.loads;
        sum.accesses += part.accesses;
        sum.load_p99_us = sum.load_p99_us.max(part.load_p99_us);
        sum.full_members.extend(part.full_members);
    }
}

/// The problems of a tenant, each with its code.
pub(crate) fn troubles(tenant: &TenantView) -> Vec<(TroubleCode, String)> {
    let Some(flash) = &tenant.flash else { return Vec::new() };
    let small = tenant.ram.filter(|ram| flash.index_bytes > ram / 100 * INDEX_PERCENT).map(|ram| {
        let (index, ram) = (format_size(flash.index_bytes), format_size(ram));
        (
            TroubleCode::FlashRam,
            format!("its index takes {index} of its {ram} of RAM: raise it with 'quorate tenant set --ram'"),
        )
    });
    let full = |id: &u64| (TroubleCode::FlashDisk, format!("the flash of member {id} is nearly full, or fails"));
    small.into_iter().chain(flash.full_members.iter().map(full)).collect()
}

/// A warning if this member's flash fails, or is near its limit.
pub(crate) fn warning(member: &Member) -> Option<String> {
    let device = member.flash.stats();
    if device.is_failing {
        return Some("cannot write the flash file, so keys stay in memory: free disk space, or check the disk".into());
    }
    if let Some(why) = member.flash.dir_error() {
        return Some(format!("{why}: correct that setting, and restart the member"));
    }
    (device.max_bytes > 0 && device.data_bytes > device.max_bytes / 100 * FULL_PERCENT).then(|| {
        let (data, limit) = (format_size(device.data_bytes), format_size(device.max_bytes));
        format!("the replicas with flash hold {data}; above flash-max-bytes ({limit}), writes evict keys or get -OOM")
    })
}

/// Tenants without a replica with flash on this member get no series.
pub(crate) fn metrics(page: &mut Page, member: &Member, tenants: &[OpenTenant]) {
    let rows: Vec<_> = tenants.iter().filter(uses_flash).map(|tenant| (tenant, tenant.flash_stats())).collect();
    let label = |tenant: &OpenTenant| vec![("tenant", tenant.name().to_owned())];
    type Size = fn(&FlashStats) -> u64;
    let sizes: [(&str, &str, Size); 4] = [
        ("budget", "The share of a tenant's RAM that its replicas on this member may use.", |stats| stats.budget),
        ("memory", "Estimated memory of a tenant's replicas with flash on this member.", FlashStats::memory),
        ("index", "The part of that memory that cannot move to flash.", |stats| stats.index + stats.fixed),
        ("data", "Data of a tenant that is on this member's flash.", |stats| stats.on_flash),
    ];
    for (name, help, size) in sizes {
        let values = rows.iter().map(|(tenant, stats)| (label(tenant), size(stats) as f64));
        page.gauges(&format!("quorate_tenant_flash_{name}_bytes"), help, values);
    }
    page.counters(
        "quorate_tenant_flash_loads_total",
        "Keys and values of a tenant that this member has loaded from flash.",
        rows.iter().map(|(tenant, _)| (label(tenant), tenant.flash.loads() as f64)),
    );
    page.counters(
        "quorate_tenant_flash_accesses_total",
        "Reads that found their key, and writes, of a tenant on this member. The hit ratio is 1 - loads / accesses.",
        rows.iter().map(|(tenant, _)| (label(tenant), tenant.flash_accesses() as f64)),
    );
    page.histograms(
        "quorate_tenant_flash_load_seconds",
        "Time to read one batch of a tenant's blocks from flash.",
        Unit::Nanoseconds,
        rows.iter().map(|(tenant, _)| (label(tenant), tenant.flash.latency())),
    );
    let device = member.flash.stats();
    for (name, help, value) in [
        (
            "quorate_flash_file_bytes",
            "Size of the files with the keys on flash, without the copies in flash-dir.",
            device.file_bytes,
        ),
        ("quorate_flash_used_bytes", "The part of those files that is in use.", device.used_bytes),
        ("quorate_flash_counted_bytes", "All data of this member's replicas with flash.", device.data_bytes),
        ("quorate_flash_limit_bytes", "The effective `flash-max-bytes`; 0: none.", device.max_bytes),
        ("quorate_flash_failing", "1 if the last write to the flash file has failed.", u64::from(device.is_failing)),
    ] {
        page.gauge(name, help, value as f64);
    }
    page.counter("quorate_flash_reads_total", "Blocks read from flash.", device.reads);
    page.counter("quorate_flash_writes_total", "Blocks written to flash.", device.writes);
    page.counter(
        "quorate_flash_write_failures_total",
        "Blocks that could not be written to flash.",
        device.failed_writes,
    );
}
