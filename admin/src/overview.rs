//! Collects what the dashboard shows, from all members that answer. It needs no leader.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_common::metrics::slowlog::SlowEntry;
use quorate_shard::process::ProcessCx;
use serde_json::{Value, json};

use crate::api::{LinkRequest, MembersView, Request};
use crate::service::AdminService;

/// A member that hangs must not hold up the page.
const TIMEOUT: Duration = Duration::from_millis(700);
const SLOW_COMMANDS: usize = 10;

/// The recent past of this process.
pub(crate) fn activity(process: &ProcessCx) -> Value {
    let (metrics, backups) = (&process.metrics, &process.metrics.backups);
    let slow = |entry: SlowEntry| {
        let words: Vec<_> = entry.args.iter().map(|word| String::from_utf8_lossy(word)).collect();
        json!({ "at_ms": entry.at_s * 1000, "took_us": entry.took_us, "command": words.join(" "), "client": entry.addr })
    };
    json!({
        "samples": metrics.history.samples(),
        "events": metrics.history.events(),
        "slow": metrics.slowlog.newest(SLOW_COMMANDS).into_iter().map(slow).collect::<Vec<_>>(),
        "clients": metrics.clients.get(),
        "backups": process.settings.backup_dir().map(|dir| json!({
            "dir": dir.to_string_lossy(),
            "last_ms": backups.last_s.get() * 1000,
            "last_bytes": backups.last_bytes.get(),
            "running": backups.running(),
            "failed": backups.last_failed(),
        })),
    })
}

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
        let (reports, members, link) =
            tokio::join!(join_all(reports), of_leader(Request::Members), of_leader(Request::Link(LinkRequest::Status)));
        let group: MembersView = members.and_then(|members| serde_json::from_value(members).ok()).unwrap_or(known);
        json!({
            "id": status.id,
            "now_ms": self.backend().local().now_ms(),
            "lost_majority": group.lost_majority().map(|lost| lost.to_string()),
            "group": group,
            "reports": reports.into_iter().flatten().collect::<Vec<_>>(),
            "knows_link": link.is_some(),
            "link": link,
        })
    }
}
