//! Answers requests about the tenant's site, and reports the metrics of sites.

use std::sync::Arc;

use quorate_cluster::api::{ApiError, SiteRequest};
use quorate_common::metrics::text::Page;
use quorate_link::sites::{PeerView, SiteView};
use quorate_link::{Error, Links};
use serde_json::{Value, json};
use tracing::Instrument;

use crate::link::api_error;

/// Works only on the leader.
pub(crate) async fn answer(links: &Arc<Links>, request: SiteRequest) -> Result<Value, ApiError> {
    let links = links.clone();
    let answer = async move {
        Ok::<_, Error>(match request {
            SiteRequest::Status => json!(links.site_status().await),
            SiteRequest::Create(new) => json!(links.create_site(new).await?),
            SiteRequest::Join(new) => json!(links.join_sites(new).await?),
            SiteRequest::Set(reach) => json!(links.set_site(reach).await?),
            SiteRequest::Remove(site) => json!(links.remove_site(site).await?),
            SiteRequest::Leave(how) => json!({ "warnings": links.leave_sites(how).await? }),
        })
    };
    let unknown = |message: String| {
        ApiError::new(504, "unknown_outcome", message, "check with 'quorate site status', or repeat the request")
    };
    // In a task of its own: joining and leaving must not end half done when the client disconnects.
    match quorate_raft::spawn(answer.in_current_span()).await {
        Ok(Err(error)) if error.is_unknown() => Err(unknown(error.to_string())),
        Ok(answer) => answer.map_err(api_error),
        Err(_) => Err(unknown("the request was interrupted".into())),
    }
}

/// A tenant that is a site.
pub(crate) struct SiteRow {
    pub(crate) tenant: String,
    pub(crate) site: SiteView,
    /// Only the leader knows the state of the peers.
    pub(crate) leads: bool,
}

/// Adds the metrics of sites.
pub(crate) fn metrics(page: &mut Page, rows: &[SiteRow]) {
    type OfSite = fn(&SiteView) -> Option<f64>;
    type OfPeer = fn(&PeerView) -> Option<f64>;
    let of_sites: [(&str, &str, OfSite); 6] = [
        ("quorate_site_peers", "Number of other sites of a tenant.", |site| Some(site.peers.len() as f64)),
        ("quorate_site_removed", "1 if this site was removed, so that it rejects writes.", |site| {
            Some(f64::from(site.state == "removed"))
        }),
        ("quorate_site_tombstones", "Deleted elements that wait until all peers have acknowledged them.", |site| {
            Some(site.tombstones as f64)
        }),
        ("quorate_site_conflicts_total", "Concurrent writes that merges have found.", |site| {
            Some(site.conflicts as f64)
        }),
        ("quorate_site_shadow_bytes", "Estimated memory of a site's merge state; 0 without a replica.", |site| {
            Some(site.shadow_bytes as f64)
        }),
        (
            "quorate_site_horizon_age_seconds",
            "Age of the time before which all writes of the peers have arrived. Active expiry waits for that time.",
            |site| Some(site.horizon_age_ms? as f64 / 1e3),
        ),
    ];
    let of_peers: [(&str, &str, OfPeer); 4] = [
        ("quorate_site_peer_connected", "1 if a peer is copied, and changes flow in both directions.", |peer| {
            Some(f64::from(peer.is_connected()))
        }),
        ("quorate_site_peer_lag_seconds", "Age of a peer's last complete round; about 1 s when it is idle.", |peer| {
            Some(peer.lag_ms? as f64 / 1e3)
        }),
        ("quorate_site_peer_backlog_keys", "Changed keys that a peer has not acknowledged, up to 10,000.", |peer| {
            Some(peer.backlog_keys as f64)
        }),
        ("quorate_site_peer_sent_bytes_total", "Bytes of pages sent to a peer.", |peer| Some(peer.sent_bytes as f64)),
    ];
    let mut add = |name: &str, help: &str, samples: Vec<_>| match name.ends_with("_total") {
        true => page.counters(name, help, samples),
        false => page.gauges(name, help, samples),
    };
    for (name, help, value) in of_sites {
        let sample = |row: &SiteRow| Some((vec![("tenant", row.tenant.clone())], value(&row.site)?));
        add(name, help, rows.iter().filter_map(sample).collect());
    }
    for (name, help, value) in of_peers {
        let peers =
            rows.iter().filter(|row| row.leads).flat_map(|row| row.site.peers.iter().map(move |peer| (row, peer)));
        let sample = |(row, peer): (&SiteRow, &PeerView)| {
            Some((vec![("tenant", row.tenant.clone()), ("peer", peer.name.clone())], value(peer)?))
        };
        add(name, help, peers.filter_map(sample).collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_leader_reports_peers_and_unknown_ages_are_absent() {
        let (mut site, mut peer) = (SiteView::default(), PeerView::default());
        (peer.name, peer.state, peer.lag_ms) = ("us".into(), "connected".into(), Some(1500));
        site.peers.push(peer);
        let row = |tenant: &str, leads| SiteRow { tenant: tenant.into(), site: site.clone(), leads };
        let mut page = Page::new();
        metrics(&mut page, &[row("shop", true), row("blog", false)]);
        let text = page.finish();
        assert!(text.contains("quorate_site_peers{tenant=\"blog\"} 1\n"), "{text}");
        assert!(text.contains("quorate_site_peer_lag_seconds{tenant=\"shop\",peer=\"us\"} 1.5\n"), "{text}");
        assert!(!text.contains("tenant=\"blog\",peer") && !text.contains("horizon_age_seconds{"), "{text}");
    }
}
