//! What the admin service shows about the rules of event streams.

use quorate_common::metrics::text::Page;
use quorate_keyspace::View;
use quorate_keyspace::event_streams::RuleStatus;
use serde_json::{Value, json};

use crate::indexes::printable;
use crate::inventory::OpenTenant;

/// The maximum number of characters of a stream's name.
const NAME_CHARS: usize = 100;

/// The figures are sums over all shards, as far as this member knows them.
fn rules_of(tenant: &OpenTenant) -> Vec<RuleStatus> {
    let router = tenant.router().filter(|router| router.primary().engine().known(View::has_event_streams));
    router.map(|router| router.totals().event_streams()).unwrap_or_default()
}

/// The rules of a tenant, for its page.
pub(crate) fn report(tenant: &OpenTenant) -> Value {
    let row = |rule: &RuleStatus| {
        let stream = printable(&rule.stream, NAME_CHARS);
        json!({ "stream": stream, "db": rule.db, "waiting": rule.waiting, "dropped": rule.dropped })
    };
    rules_of(tenant).iter().map(row).collect()
}

/// Tenants without a rule get no series.
pub(crate) fn metrics(page: &mut Page, tenants: &[OpenTenant]) {
    let mut waiting = Vec::new();
    let mut dropped = Vec::new();
    for tenant in tenants {
        for rule in rules_of(tenant) {
            let labels = vec![
                ("tenant", tenant.name().to_owned()),
                ("db", rule.db.to_string()),
                // A cut name could equal that of another rule. A rule's size limits it anyway.
                ("stream", printable(&rule.stream, 10 * rule.stream.len())),
            ];
            waiting.push((labels.clone(), rule.waiting as f64));
            dropped.push((labels, rule.dropped as f64));
        }
    }

    page.gauges("quorate_event_stream_waiting", "Events on their way to an event stream.", waiting);
    let help = "Events that a limit has removed before all consumer groups had acknowledged them.";
    page.counters("quorate_event_stream_dropped_total", help, dropped);
}
