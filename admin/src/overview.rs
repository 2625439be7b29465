//! Collects what the dashboard shows, from all members that answer. It needs no leader.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_shard::catalog::DEFAULT_TENANT;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::activity::raise_local_bytes;
use crate::flash;
use crate::indexes;
use crate::service::AdminService;
use crate::summary::Findings;
use quorate_cluster::api::extension::RolesView;
use quorate_cluster::api::{LinkRequest, MembersView, Request, ShardRequest, ShardsView, SiteRequest, TenantRequest};
use quorate_cluster::{Cluster, REPORT_TIMEOUT};

/// A member that hangs must not hold up the page.
const TIMEOUT: Duration = Duration::from_millis(700);

/// Prepares an overview for the `viewer-token`. Keys are data, too: many name a session.
#[cfg(not(madsim))]
pub(crate) fn hide_data(overview: &mut Value) {
    overview["is_viewer"] = true.into();
    hide_link_error(&mut overview["link"]);
    let reports = overview["reports"].as_array_mut().into_iter().flatten();
    for activity in reports.filter_map(|report| report["activity"].as_object_mut()) {
        activity.retain(|part, _| !["largest", "busiest", "indexes", "event_streams"].contains(&part.as_str()));
        for slow in activity.get_mut("slow").and_then(Value::as_array_mut).into_iter().flatten() {
            slow["command"] = json!(slow["command"].as_str().and_then(|command| command.split(' ').next()));
        }
    }

    let tenants = overview["tenants"].as_array_mut().into_iter().flatten();
    for index in tenants.filter_map(|tenant| tenant["indexes"].as_array_mut()).flatten() {
        index["last_failure"] = Value::Null;
    }
}

/// Prepares the state of a link for the `viewer-token`. Its error may name a key, or quote a value.
#[cfg(not(madsim))]
pub(crate) fn hide_link_error(link: &mut Value) {
    if let Some(error) = link.get_mut("error").filter(|error| error.is_string()) {
        *error = "only the admin token sees the reason".into();
    }
}

/// Joins a list in the activities of all members. Older versions may lack it.
fn listed_by<T: DeserializeOwned>(reports: &[Value], name: &str) -> Vec<T> {
    reports.iter().filter_map(|report| Vec::<T>::deserialize(&report["activity"][name]).ok()).flatten().collect()
}

impl AdminService {
    /// Records this member's load and the changes of tenants, until it is dropped.
    pub async fn record_activity(&self) {
        let Ok(Cluster { member, .. }) = self.cluster() else { return };
        let Some(meta) = member.meta() else { return };
        let activity = &self.activity;
        tokio::join!(
            activity.load.sample(member),
            activity.tenant_events.follow(member, meta),
            activity.saturation.sample(member)
        );
    }

    /// `GET /v1/overview`.
    pub async fn overview(&self) -> Value {
        self.overview_of(None).await
    }

    /// With a tenant, the activity, the link and the site are those of that tenant.
    pub(crate) async fn overview_of(&self, tenant: Option<&str>) -> Value {
        let (status, known) = (self.status().await, self.members_here(false).await);
        let member = self.cluster().ok().map(|cluster| &cluster.member);
        let ask = async |service: &Self, id: u64, request: Request, timeout| match id == status.id {
            true => service.here(request).await.ok(),
            false => service.ask(id, &request, timeout).await.ok(),
        };
        let activity =
            tenant.map_or(Request::Activity, |name| Request::Tenant(TenantRequest::Activity { name: name.into() }));
        let reports = known.members.iter().map(async |member| {
            // Older versions report their status only.
            let (status, activity) = tokio::join!(
                ask(self, member.id, Request::Status, TIMEOUT),
                ask(self, member.id, activity.clone(), TIMEOUT)
            );
            Some(json!({ "status": status?, "activity": activity }))
        });
        let members = async { ask(self, status.leader?, Request::Members, TIMEOUT).await };
        let placement = async {
            let has_tenants = !self.backend().local().main()?.group().catalog().records.is_empty();
            let leader = status.leader.filter(|_| has_tenants || tenant.is_some())?;
            // The leader itself waits for a member that hangs.
            ask(self, leader, Request::Shards(ShardRequest::List), REPORT_TIMEOUT + TIMEOUT).await
        };
        let ask_tenant = async |request: Request| {
            let Some(name) = tenant.filter(|name| *name != DEFAULT_TENANT) else {
                return ask(self, status.leader?, request, TIMEOUT).await;
            };
            let service = self.find(name)?;
            let (leader, _) = service.backend().local().main()?.group().leader()?;
            ask(&service, leader, request, TIMEOUT).await
        };
        let (link, site) =
            (ask_tenant(Request::Link(LinkRequest::Status)), ask_tenant(Request::Site(SiteRequest::Status)));
        let (reports, members, link, site, shards) = tokio::join!(join_all(reports), members, link, site, placement);
        let reports: Vec<Value> = reports.into_iter().flatten().collect();
        let group: MembersView = members.and_then(|members| serde_json::from_value(members).ok()).unwrap_or(known);
        let placement: Option<ShardsView> = shards.as_ref().and_then(|shards| ShardsView::deserialize(shards).ok());
        let roles = shards.as_ref().map(RolesView::of).unwrap_or_default();
        let mut tenants = self.cluster().ok().map(Cluster::tenants);
        for report in &reports {
            raise_local_bytes(tenants.as_deref_mut().unwrap_or_default(), &report["activity"]);
            flash::add_report(tenants.as_deref_mut().unwrap_or_default(), &report["activity"]["flash"]);
            indexes::add_report(tenants.as_deref_mut().unwrap_or_default(), &report["activity"]["indexes"]);
        }
        let memory_of = |report: &Value| report["activity"]["samples"].as_array()?.last()?["memory"].as_u64();
        let used_memory = if tenant.is_none() { reports.iter().filter_map(memory_of).sum() } else { 0 };
        let listed = tenants.as_deref().filter(|tenants| !tenants.is_empty());
        let cluster = member.zip(listed).map(|(member, tenants)| {
            let findings = Findings {
                tenants,
                members: &group,
                placement: placement.as_ref(),
                roles,
                damaged: listed_by(&reports, "damaged"),
                disputed: listed_by(&reports, "disputed"),
                lost_writes: listed_by(&reports, "lost_writes"),
                witness_logs: listed_by(&reports, "witness_logs"),
                used_memory,
            };
            self.summary(member, &findings)
        });
        let tenants = self.cluster().ok().zip(tenants).map(|(cluster, tenants)| cluster.extend_views(tenants));
        json!({
            "id": status.id,
            "now_ms": self.backend().local().now_ms(),
            "lost_majority": group.lost_majority().map(|lost| lost.to_string()),
            "group": self.with_witnesses(group),
            "cluster": cluster,
            "reports": reports,
            "tenants": tenants,
            "placement": shards,
            "knows_link": link.is_some(),
            "link": link,
            "site": site.unwrap_or_else(|| json!(self.site_of(tenant.unwrap_or(DEFAULT_TENANT)))),
        })
    }
}
