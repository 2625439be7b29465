//! The metrics of all tenants and their shards. `default` is a tenant like the others, and no shard counts as one.
//!
//! Invariant: the sum of a `quorate_shard_*` size over all members counts each key once, because only a shard's leader
//! reports it.

use quorate_common::metrics::text::{Page, Unit};
use quorate_keyspace::View;
use quorate_shard::member::Member;
use quorate_shard::shard::Shard;
use quorate_shard::shard::executor::Executor;
use serde::Deserialize;

use crate::inventory::{OpenTenant, open_tenants};
use crate::service::AdminService;
use quorate_cluster::api::extension::{READ_REPLICA, RolesView};
use quorate_cluster::api::{Request, ShardRequest, ShardView, ShardsView};

type Labels = Vec<(&'static str, String)>;

fn labels(tenant: &str, shard: Option<u64>) -> Labels {
    [("tenant", tenant.to_owned())].into_iter().chain(shard.map(|id| ("shard", id.to_string()))).collect()
}

fn shard_metrics(page: &mut Page, tenants: &[OpenTenant]) {
    type Value = fn(&Executor) -> Option<u64>;
    let gauges: [(&str, &str, Value); 6] = [
        (
            "quorate_shard_outbox_bytes",
            "Changes of a shard that wait for the change log. Only its leader reports it.",
            |shard| shard.group().is_leader().then(|| shard.engine().known(View::outbox_bytes)),
        ),
        ("quorate_shard_keys", "Number of keys in a shard. Only its leader reports it.", |shard| {
            shard.group().is_leader().then(|| shard.engine().known(View::keys))
        }),
        ("quorate_shard_data_bytes", "Estimated size of a shard's data. Only its leader reports it.", |shard| {
            shard.group().is_leader().then(|| shard.engine().known(View::data_bytes))
        }),
        ("quorate_shard_is_leader", "1 if this member leads a shard.", |shard| Some(shard.group().is_leader().into())),
        ("quorate_shard_has_leader", "1 if a shard's leader is known and reachable.", |shard| {
            Some((shard.group().leader().is_some() && shard.group().cut_off().is_none()).into())
        }),
        ("quorate_replica_data_bytes", "Estimated size of this member's replica of a shard.", |shard| {
            let is_copy = shard.group().replica_number().is_some() && !shard.group().is_witness();
            is_copy.then(|| shard.engine().with(View::data_bytes))
        }),
    ];
    for (name, help, value) in gauges {
        let mut rows = Vec::new();
        for tenant in tenants {
            for shard in tenant.shards() {
                rows.extend(
                    value(shard.executor()).map(|value| (labels(tenant.name(), Some(shard.id())), value as f64)),
                );
            }
        }
        page.gauges(name, help, rows);
    }
}

/// The metrics of the same meaning without labels cover only the primary shard of `default`.
fn failure_metrics(page: &mut Page, tenants: &[OpenTenant]) {
    type Count = fn(&Shard) -> u64;
    let counters: [(&str, &str, Count); 4] = [
        ("quorate_shard_check_differences_total", "Replicas of a shard that differed from the majority.", |shard| {
            shard.group().failure_counts().check_differences
        }),
        ("quorate_shard_checks_undecided_total", "Comparisons of a shard that no majority decided.", |shard| {
            shard.group().failure_counts().checks_undecided
        }),
        ("quorate_shard_checkpoint_failures_total", "Failed checkpoints of a shard.", |shard| {
            shard.group().failure_counts().checkpoint_failures
        }),
        ("quorate_shard_panics_total", "Units of commands that panicked in a shard.", |shard| {
            shard.metrics.panics.get()
        }),
    ];
    for (name, help, count) in counters {
        let mut rows = Vec::new();
        for tenant in tenants {
            for shard in tenant.shards() {
                rows.push((labels(tenant.name(), Some(shard.id())), count(&shard) as f64));
            }
        }
        page.counters(name, help, rows);
    }
}

fn link_metrics(page: &mut Page, tenants: &[OpenTenant]) {
    let links = Vec::from_iter(tenants.iter().map(|tenant| (labels(tenant.name(), None), tenant.link_health())));
    page.gauges(
        "quorate_tenant_link_stopped",
        "1 if a tenant follows a source, and its link waits for an operator.",
        links.iter().map(|(labels, link)| (labels.clone(), f64::from(link.is_stopped))),
    );
    page.gauges(
        "quorate_tenant_link_age_seconds",
        "Time since a tenant's link has applied something of its source; 0 without one.",
        links.iter().map(|(labels, link)| (labels.clone(), link.age.as_secs_f64())),
    );
}

fn tenant_metrics(page: &mut Page, tenants: &[OpenTenant]) {
    type Value = fn(&OpenTenant) -> u64;
    let gauges: [(&str, &str, Value); 5] = [
        ("quorate_tenant_can_evict", "1 if a tenant's policy lets it evict some of its keys.", |tenant| {
            tenant.can_evict().into()
        }),
        (
            "quorate_tenant_stored_bytes",
            "Size of all that a tenant stores, for its quota; 0 for `default`.",
            |tenant| tenant.metrics.stored_bytes(),
        ),
        ("quorate_tenant_local_bytes", "Memory that a tenant's clients cause on this member.", |tenant| {
            tenant.metrics.local_bytes()
        }),
        ("quorate_tenant_local_limit_bytes", "The limit of a tenant's local memory; 0: none.", |tenant| {
            tenant.metrics.local_limit()
        }),
        ("quorate_tenant_enforced", "1 if the limits of a tenant's stored and local memory are enforced.", |tenant| {
            tenant.metrics.is_enforced().into()
        }),
    ];
    for (name, help, value) in gauges {
        page.gauges(name, help, tenants.iter().map(|tenant| (labels(tenant.name(), None), value(tenant) as f64)));
    }
    page.counters(
        "quorate_tenant_rate_delay_seconds_total",
        "Time that a tenant's clients on this member have waited for its rate caps.",
        tenants.iter().map(|tenant| (labels(tenant.name(), None), tenant.rate_caps.delay().as_secs_f64())),
    );
    // A histogram has 28 series, so tenants that have had no client here get none.
    let writers = tenants.iter().filter(|tenant| tenant.metrics.commands.total_calls() > 0);
    page.histograms(
        "quorate_tenant_write_seconds",
        "Time from proposing the writes of a tenant's clients on this member to receiving their replies.",
        Unit::Nanoseconds,
        writers.map(|tenant| (labels(tenant.name(), None), &tenant.metrics.propose)),
    );
}

fn certificate_metrics(page: &mut Page, member: &Member) {
    let (begin, end) = member.tls.as_ref().and_then(|tls| tls.validity()).unwrap_or_default();
    let help = "Unix time at which this member's TLS certificate became valid; 0 without a certificate.";
    page.gauge("quorate_certificate_start_time_seconds", help, begin as f64);
    let help = "Unix time at which this member's TLS certificate expires; 0 without a certificate.";
    page.gauge("quorate_certificate_expiry_time_seconds", help, end as f64);
}

fn background_metrics(page: &mut Page, member: &Member) {
    let help = "Completed rounds in which this member has sampled its memory and all its tenants; about one a second.";
    page.counter("quorate_samples_total", help, member.samples.get());

    page.gauges(
        "quorate_background_work",
        "Shards or tasks of this member that have unfinished background work of a kind.",
        member.background_work().map(|(kind, count)| (vec![("kind", kind.to_owned())], count as f64)),
    );
}

fn role_metrics(page: &mut Page, shards: &[ShardView], roles: &RolesView) {
    let with_read_replicas = shards.iter().zip(&roles.shards).filter(|(_, roles)| roles.read_replicas > 0);
    page.gauges(
        "quorate_shard_read_replicas_missing",
        "Read replicas that a shard should have, and that are absent, down or behind. Only the leader of `default` \
         reports it.",
        with_read_replicas.map(|(shard, roles)| {
            let working = shard.replicas.iter().filter(|replica| replica.state == READ_REPLICA).count();
            (labels(shard.tenant_name(), Some(shard.group)), roles.read_replicas.saturating_sub(working) as f64)
        }),
    );
}

impl AdminService {
    /// Adds nothing to the page of a single tenant.
    pub(crate) async fn cluster_metrics(&self, page: &mut Page) {
        let Ok((member, meta)) = self.cluster().and_then(|cluster| Ok((&cluster.member, cluster.meta()?))) else {
            return;
        };
        let tenants = open_tenants(member);
        shard_metrics(page, &tenants);
        failure_metrics(page, &tenants);
        tenant_metrics(page, &tenants);
        link_metrics(page, &tenants);
        crate::flash::metrics(page, member, &tenants);
        crate::indexes::metrics(page, &tenants);
        crate::event_streams::metrics(page, &tenants);
        crate::repairs::metrics(page, member);
        crate::witnesses::metrics(page, member);
        crate::threads::metrics(page, meta.node(), &tenants);
        certificate_metrics(page, member);
        background_metrics(page, member);

        let leads = meta.group().is_leader();
        let mut shards = Vec::new();
        let mut roles = RolesView::default();
        if leads
            && !meta.group().catalog().records.is_empty()
            && let Ok(answer) = self.here(Request::Shards(ShardRequest::List)).await
            && let Ok(view) = ShardsView::deserialize(&answer)
        {
            shards = view.shards;
            roles = RolesView::of(&answer);
        }
        role_metrics(page, &shards, &roles);
        page.gauges(
            "quorate_shard_placement_pending",
            "1 while a replica of a shard moves, or waits to move. Only the leader of `default` reports it.",
            shards.iter().map(|shard| {
                let is_pending = matches!(shard.state.as_str(), "moving" | "waiting");
                (labels(shard.tenant_name(), Some(shard.group)), f64::from(is_pending))
            }),
        );
        page.gauges(
            "quorate_tenant_resharding_step_seconds",
            "Time since a tenant's resharding took a step; 0 without one. Only the leader of `default` reports it.",
            tenants.iter().filter(|_| leads).map(|tenant| {
                (labels(tenant.name(), None), self.activity.tenant_events.since_last_step(tenant.name()).as_secs_f64())
            }),
        );
    }
}
