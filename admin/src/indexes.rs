//! What the admin service shows about search indexes: their figures, the troubles of their tenants, and metrics.
//!
//! Invariant: names, keys and reasons leave this module only as [`printable`] text, because clients choose them.

use std::collections::BTreeMap;

use quorate_cluster::api::{IndexFailureView, IndexView, TenantView};
use quorate_common::metrics::process::format_size;
use quorate_common::metrics::text::Page;
use quorate_search::IndexStatus;
use quorate_shard::shard::Shard;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::inventory::OpenTenant;

/// Reports and metrics have at most this many indexes of a tenant, in the order of their names.
const SHOWN_INDEXES: usize = 50;
/// The maximum number of characters of a name or a key, and of a reason.
const NAME_CHARS: usize = 100;
const REASON_CHARS: usize = 200;
/// A tenant that cannot evict is in trouble above this percentage of its `--index-memory`.
const NEAR_PERCENT: u64 = 90;

/// What a member reports about one tenant.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Part {
    /// The memory of all its indexes on the member.
    bytes: u64,
    can_evict: bool,
    indexes: Vec<IndexView>,
}

/// Escapes backslashes, invalid UTF-8 and all that a terminal would not print, and cuts the result.
pub(crate) fn printable(bytes: &[u8], most_chars: usize) -> String {
    let mut text = String::new();
    for chunk in bytes[..bytes.len().min(4 * most_chars + 1)].utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\'' | '"' => text.push(character),
                _ => text.extend(character.escape_debug()),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }

    match text.char_indices().nth(most_chars) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

/// The sums over some replicas, by the shown names. Indexes whose long names begin alike count as one.
fn sums<'a>(shards: impl Iterator<Item = &'a Shard>) -> BTreeMap<String, IndexStatus> {
    let mut sums = BTreeMap::<String, IndexStatus>::new();
    for status in shards.flat_map(|shard| shard.index_status().into_iter().take(SHOWN_INDEXES)) {
        sums.entry(printable(&status.name, NAME_CHARS)).or_default().add(&status);
    }
    sums
}

fn part_of(tenant: &OpenTenant) -> Option<Part> {
    let shards = tenant.shards();
    let replicas = || shards.iter().map(|shard| &**shard);
    let mut led = sums(replicas().filter(|shard| shard.group().is_leader()));
    let pause = replicas().find_map(Shard::rescan_pause);

    let view = |(name, held): (String, IndexStatus)| {
        let led = led.remove(&name).unwrap_or_default();
        let failure = |(key, reason): (Vec<u8>, String)| IndexFailureView {
            key: printable(&key, NAME_CHARS),
            reason: printable(reason.as_bytes(), REASON_CHARS),
        };
        IndexView {
            name,
            documents: led.documents,
            bytes: led.bytes,
            failed_documents: led.failed_documents,
            last_failure: led.failure.map(failure),
            lag_ms: held.lag_ms,
            progress: held.progress(),
            paused: pause.filter(|_| held.pending_buckets > 0).map(|shortage| shortage.explanation().to_owned()),
        }
    };
    let indexes: Vec<IndexView> = sums(replicas()).into_iter().map(view).collect();
    (!indexes.is_empty()).then(|| Part {
        bytes: tenant.metrics.index_bytes(),
        can_evict: tenant.metrics.can_evict_documents(),
        indexes,
    })
}

/// This member's part of the figures of each tenant with an index, by name. Only a shard's leader counts its documents.
pub(crate) fn report(tenants: &[OpenTenant]) -> Value {
    tenants.iter().filter_map(|tenant| Some((tenant.name(), json!(part_of(tenant)?)))).collect()
}

/// Adds one member's [`report`] to the tenants.
pub(crate) fn add_report(tenants: &mut [TenantView], report: &Value) {
    for tenant in tenants {
        let Ok(part) = Part::deserialize(&report[tenant.name.as_str()]) else { continue };
        let is_first = tenant.indexes.is_empty();
        if is_first || part.bytes > tenant.index_bytes {
            tenant.index_bytes = part.bytes;
            tenant.index_can_evict = part.can_evict;
        }

        for index in part.indexes {
            match tenant.indexes.binary_search_by(|known| known.name.cmp(&index.name)) {
                Ok(at) => add(&mut tenant.indexes[at], index),
                Err(at) => tenant.indexes.insert(at, index),
            }
        }
    }
}

fn add(sum: &mut IndexView, part: IndexView) {
    sum.documents += part.documents;
    sum.bytes += part.bytes;
    sum.failed_documents += part.failed_documents;
    sum.last_failure = sum.last_failure.take().or(part.last_failure);
    sum.lag_ms = sum.lag_ms.max(part.lag_ms);
    sum.progress = sum.progress.min(part.progress);
    sum.paused = sum.paused.take().or(part.paused);
}

/// The trouble of a tenant with a paused rescan.
pub(crate) fn pause_trouble(tenant: &TenantView) -> Option<String> {
    let (name, why) = tenant.indexes.iter().find_map(|index| Some((&index.name, index.paused.as_ref()?)))?;
    Some(format!("a member has paused building the index {name}, because {why}"))
}

/// The trouble of a tenant that cannot evict documents, if its indexes are near their limit.
pub(crate) fn limit_trouble(tenant: &TenantView) -> Option<String> {
    if tenant.index_can_evict {
        return None;
    }

    let limit = tenant.index_memory.filter(|limit| tenant.index_bytes > limit / 100 * NEAR_PERCENT)?;
    let state = if tenant.index_bytes > limit { "over" } else { "near" };
    let used = format_size(tenant.index_bytes);
    let limit = format_size(limit);
    Some(format!("its indexes are {state} their limit on a member ({used} of {limit}), and it cannot evict documents"))
}

/// Tenants without an index on this member get no series.
pub(crate) fn metrics(page: &mut Page, tenants: &[OpenTenant]) {
    let indexes_of = |tenant: &OpenTenant| sums(tenant.shards().iter().map(|shard| &**shard));
    let mut rows: Vec<_> = tenants.iter().map(|tenant| (tenant, indexes_of(tenant))).collect();
    rows.retain(|(_, indexes)| !indexes.is_empty());
    let label = |tenant: &OpenTenant| ("tenant", tenant.name().to_owned());

    type OfTenant = fn(&OpenTenant) -> u64;
    let of_tenants: [(&str, &str, OfTenant); 4] = [
        ("bytes", "Memory of all search indexes of a tenant on this member.", |tenant| tenant.metrics.index_bytes()),
        ("can_evict", "1 if a tenant's policy lets it evict some documents of its indexes on this member.", |tenant| {
            tenant.metrics.can_evict_documents().into()
        }),
        ("limit_bytes", "The limit of the memory of a tenant's indexes; 0: none.", |tenant| {
            tenant.metrics.index_limit()
        }),
        ("paused", "1 while this member lacks the memory to build an index of a tenant.", |tenant| {
            tenant.shards().iter().any(|shard| shard.rescan_pause().is_some()).into()
        }),
    ];
    for (name, help, value) in of_tenants {
        let values = rows.iter().map(|(tenant, _)| (vec![label(tenant)], value(tenant) as f64));
        page.gauges(&format!("quorate_tenant_index_{name}"), help, values);
    }

    type OfIndex = fn(&IndexStatus) -> f64;
    let of_indexes: [(&str, &str, OfIndex); 6] = [
        ("bytes", "Estimated memory of a search index on this member.", |index| index.bytes as f64),
        ("documents", "Documents of an index in this member's replicas.", |index| index.documents as f64),
        ("failed_documents", "Documents that an index leaves out, because one of their values is invalid.", |index| {
            index.failed_documents as f64
        }),
        ("lag_seconds", "Time for which the oldest change has been waiting for the indexer.", |index| {
            index.lag_ms as f64 / 1e3
        }),
        ("progress_ratio", "The part of an index that is built; below 1 during a rescan.", IndexStatus::progress),
        ("unlinked_vectors", "Vectors that queries compare one by one, because their graph lacks them.", |index| {
            index.unlinked_vectors as f64
        }),
    ];
    for (name, help, value) in of_indexes {
        let values = rows.iter().flat_map(|(tenant, indexes)| {
            indexes.iter().map(move |(name, index)| (vec![label(tenant), ("index", name.clone())], value(index)))
        });
        page.gauges(&format!("quorate_index_{name}"), help, values);
    }
}

#[cfg(test)]
mod tests {
    use super::printable;

    #[test]
    fn a_name_cannot_control_a_terminal() {
        assert_eq!(printable("Bücher 'a'".as_bytes(), 20), "Bücher 'a'");
        assert_eq!(printable(b"\x1b[2J\n\xff\\", 20), r"\u{1b}[2J\n\xff\\");
        assert_eq!(printable("ä".repeat(100).as_bytes(), 3), "äää...");
    }
}
