//! Collects what the dashboard shows, from all members that answer. It needs no leader.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::api::{LinkRequest, MembersView, Request, ShardRequest};
use crate::service::AdminService;
use crate::shards::REPORT_TIMEOUT;

/// A member that hangs must not hold up the page.
const TIMEOUT: Duration = Duration::from_millis(700);

impl AdminService {
    /// `GET /v1/overview`.
    pub async fn overview(&self) -> Value {
        let (status, known) = (self.status().await, self.members_here(false).await);
        let ask = async |id: u64, request: Request| match id == status.id {
            true => self.here(request).await.ok(),
            false => self.ask(id, &request, TIMEOUT).await.ok(),
        };
        let of_leader = async |request: Request| ask(status.leader?, request).await;
        let reports = known.members.iter().map(async |member| {
            // Older versions report their status only.
            let (status, activity) = tokio::join!(ask(member.id, Request::Status), ask(member.id, Request::Activity));
            Some(json!({ "status": status?, "activity": activity }))
        });
        let tenants = self.backend().local().process().map(crate::tenants::list);
        // The leader itself waits for a member that hangs.
        let placement = async {
            let groups = self.backend().local().process().map(crate::tenants::list_groups)?;
            let leader = status.leader.filter(|_| groups.len() > 1)?;
            match (leader == status.id, Request::Shards(ShardRequest::List)) {
                (true, request) => self.here(request).await.ok(),
                (false, request) => self.ask(leader, &request, REPORT_TIMEOUT + TIMEOUT).await.ok(),
            }
        };
        let link = of_leader(Request::Link(LinkRequest::Status));
        let (reports, members, link, placement) =
            tokio::join!(join_all(reports), of_leader(Request::Members), link, placement);
        let group: MembersView = members.and_then(|members| serde_json::from_value(members).ok()).unwrap_or(known);
        json!({
            "id": status.id,
            "now_ms": self.backend().local().now_ms(),
            "lost_majority": group.lost_majority().map(|lost| lost.to_string()),
            "group": group,
            "reports": reports.into_iter().flatten().collect::<Vec<_>>(),
            "tenants": tenants,
            "placement": placement,
            "knows_link": link.is_some(),
            "link": link,
        })
    }
}
