//! Answers requests about the tenant's site, and reports the troubles and metrics of sites.

use std::sync::Arc;

use quorate_cluster::api::{ApiError, SiteRequest};
use quorate_common::metrics::text::Page;
use quorate_link::sites::{PeerView, SiteView};
use quorate_link::{Error, Links};
use serde_json::{Value, json};
use tracing::Instrument;

use crate::link::api_error;
use crate::trouble_code::TroubleCode;

/// A site is in trouble if a peer's last round is older, or if it has more tombstones. `QuorateSiteTombstones` has the
/// same limit.
const SILENCE_MS: u64 = 60_000;
const MANY_TOMBSTONES: u64 = 100_000;

/// Works only on the leader.
pub(crate) async fn answer(links: &Arc<Links>, request: SiteRequest) -> Result<Value, ApiError> {
    let links = links.clone();
    let answer = async move {
        Ok::<_, Error>(match request {
            SiteRequest::Status => json!(links.site().await),
            SiteRequest::Create(new) => json!(links.create_site(new).await?),
            SiteRequest::Join(new) => json!(links.join_sites(new).await?),
            SiteRequest::Set(reach) => json!(links.set_site(reach).await?),
            SiteRequest::Reconnect(via) => json!(links.reconnect_sites(via).await?),
            SiteRequest::Remove(site) => json!(links.remove_site(site).await?),
            SiteRequest::Verify(cursor) => json!(links.verify_site(cursor).await?),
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

/// The problems of a site, each with its code. Any member can find them, because they show in the replicated state.
pub(crate) fn troubles(site: &SiteView) -> Vec<(TroubleCode, String)> {
    let mut found = Vec::new();
    if site.state == "removed" {
        found.push((
            TroubleCode::Site,
            "its site was removed, and rejects writes: see 'quorate site status'".to_owned(),
        ));
    }
    if site.state == "rolled-back" {
        found.push((
            TroubleCode::Site,
            "its site was rolled back, and exchanges no changes: see 'quorate site status'".to_owned(),
        ));
    }
    for peer @ PeerView { name, lag_ms, .. } in &site.peers {
        found.extend(peer.clock_error().map(|error| (TroubleCode::Site, format!("the site {name}: {error}"))));
        let since = match lag_ms {
            _ if peer.is_rolled_back() => "since that site was rolled back".to_owned(),
            None => "yet".to_owned(),
            Some(lag) if *lag > SILENCE_MS => format!("for {} min", lag / 60_000),
            Some(_) => continue,
        };
        found.push((
            TroubleCode::Site,
            format!("it has not caught up with the site {name} {since}: see 'quorate site status'"),
        ));
    }
    if site.tombstones > MANY_TOMBSTONES {
        let message = format!("it keeps {} tombstones until all sites have acknowledged them", site.tombstones);
        found.push((TroubleCode::Tombstones, message));
    }
    found
}

/// The name of a tenant, and its site.
pub(crate) type SiteRow = (String, SiteView);

/// Adds the metrics of sites.
pub(crate) fn metrics(page: &mut Page, rows: &[SiteRow]) {
    type OfSite = fn(&SiteView) -> Option<f64>;
    type OfPeer = fn(&PeerView) -> Option<f64>;
    let of_sites: [(&str, &str, OfSite); 7] = [
        ("quorate_site_peers", "Number of other sites of a tenant.", |site| Some(site.peers.len() as f64)),
        ("quorate_site_removed", "1 if this site was removed, so that it rejects writes.", |site| {
            Some(f64::from(site.state == "removed"))
        }),
        (
            "quorate_site_rolled_back",
            "1 if the disks of this site or of a peer went back to an earlier state.",
            |site| Some(f64::from(site.state == "rolled-back" || site.peers.iter().any(PeerView::is_rolled_back))),
        ),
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
    let of_peers: [(&str, &str, OfPeer); 5] = [
        ("quorate_site_peer_connected", "1 if a peer is copied, and changes flow in both directions.", |peer| {
            Some(f64::from(peer.is_connected()))
        }),
        ("quorate_site_peer_lag_seconds", "Age of a peer's last complete round; about 1 s when it is idle.", |peer| {
            Some(peer.lag_ms? as f64 / 1e3)
        }),
        ("quorate_site_peer_clock_skew_seconds", "By how much a peer's clock is ahead of this site's.", |peer| {
            Some(peer.clock_skew_ms? as f64 / 1e3)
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
        let sample = |(tenant, site): &SiteRow| Some((vec![("tenant", tenant.clone())], value(site)?));
        add(name, help, rows.iter().filter_map(sample).collect());
    }
    for (name, help, value) in of_peers {
        // Only the leader knows the state of the peers.
        let peers = rows.iter().flat_map(|(tenant, site)| site.peers.iter().map(move |peer| (tenant, peer)));
        let peers = peers.filter(|(_, peer)| peer.state != "unknown");
        let sample = |(tenant, peer): (&String, &PeerView)| {
            Some((vec![("tenant", tenant.clone()), ("peer", peer.name.clone())], value(peer)?))
        };
        add(name, help, peers.filter_map(sample).collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(state: &str, lag_ms: Option<u64>) -> SiteView {
        let (mut site, mut peer) = (SiteView::default(), PeerView::default());
        (peer.name, peer.state, peer.lag_ms) = ("us".into(), state.into(), lag_ms);
        site.peers.push(peer);
        site
    }

    #[test]
    fn a_silent_peer_and_many_tombstones_are_troubles() {
        let codes = |site: &SiteView| Vec::from_iter(troubles(site).into_iter().map(|(code, _)| code.as_str()));
        assert!(codes(&site("unknown", Some(SILENCE_MS))).is_empty());
        let mut silent = site("unknown", Some(SILENCE_MS + 1));
        silent.tombstones = MANY_TOMBSTONES + 1;
        assert_eq!(codes(&silent), ["site", "tombstones"]);
    }

    #[test]
    fn only_the_leader_reports_peers_and_unknown_ages_are_absent() {
        let row = |tenant: &str, state| (tenant.to_owned(), site(state, Some(1500)));
        let mut page = Page::new();
        metrics(&mut page, &[row("shop", "connected"), row("blog", "unknown")]);
        let text = page.finish();
        assert!(text.contains("quorate_site_peers{tenant=\"blog\"} 1\n"), "{text}");
        assert!(text.contains("quorate_site_peer_lag_seconds{tenant=\"shop\",peer=\"us\"} 1.5\n"), "{text}");
        assert!(!text.contains("tenant=\"blog\",peer") && !text.contains("horizon_age_seconds{"), "{text}");
    }
}
