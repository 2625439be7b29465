//! Formats the search indexes of tenants, for `quorate status` and `quorate tenant list`.

use quorate_cluster::api::{IndexView, TenantView};

use super::table::{bytes, table};

/// The number of indexes that the table has. A cluster can have thousands.
const SHOWN: usize = 50;

fn state(index: &IndexView) -> String {
    let percent = (100.0 * index.progress).floor();
    match index.paused {
        Some(_) => format!("paused at {percent} %"),
        None if index.progress < 1.0 => format!("building: {percent} %"),
        None => "ok".to_owned(),
    }
}

fn row(tenant: &TenantView, index: &IndexView) -> Vec<String> {
    vec![
        tenant.name.clone(),
        index.name.clone(),
        state(index),
        index.documents.to_string(),
        bytes(index.bytes),
        format!("{} ms", index.lag_ms),
        index.failed_documents.to_string(),
    ]
}

/// The table of the indexes, and the last failure of each. Empty unless a tenant has an index. The members have escaped
/// all texts.
pub(super) fn indexes_text(tenants: &[TenantView]) -> String {
    let all = tenants.iter().flat_map(|tenant| tenant.indexes.iter().map(move |index| (tenant, index)));
    let mut indexes: Vec<(&TenantView, &IndexView)> = all.collect();
    if indexes.is_empty() {
        return String::new();
    }

    // Incomplete indexes and indexes with failed documents come first, so that the table includes them.
    indexes.sort_by_key(|(_, index)| (index.progress >= 1.0, index.failed_documents == 0));
    let (shown, others) = indexes.split_at(indexes.len().min(SHOWN));
    let rows: Vec<_> = shown.iter().map(|(tenant, index)| row(tenant, index)).collect();
    let head = ["tenant", "index", "state", "documents", "size", "lag", "failed"];
    let mut text = format!("\nSearch indexes:\n\n{}", table(&head, &rows));

    if !others.is_empty() {
        text += &format!("  and {} more: see 'quorate status --tenant NAME'\n", others.len());
    }
    for (tenant, index) in shown {
        if let Some(failure) = &index.last_failure {
            text += &format!("  {} of {} leaves out {}: {}\n", index.name, tenant.name, failure.key, failure.reason);
        }
    }
    text
}

/// Empty unless a tenant has an index, or a limit for indexes that differs from its quota.
pub(super) fn index_memory_table(tenants: &[TenantView]) -> String {
    let has_own_limit = |tenant: &TenantView| tenant.index_memory.is_some() && tenant.index_memory != tenant.maxmemory;
    let is_listed = |tenant: &&TenantView| !tenant.indexes.is_empty() || has_own_limit(tenant);
    let row = |tenant: &TenantView| {
        let limit = tenant.index_memory.map_or_else(|| "-".to_owned(), bytes);
        vec![tenant.name.clone(), bytes(tenant.index_bytes), limit]
    };
    let rows: Vec<_> = tenants.iter().filter(is_listed).map(row).collect();
    let head = ["name", "used", "limit"];
    if rows.is_empty() { String::new() } else { format!("\nIndex memory on each member:\n\n{}", table(&head, &rows)) }
}
