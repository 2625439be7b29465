//! Clients of sites that check their own results: a consumer group, WAITSITES, and the operator's comparison.

use std::sync::Arc;
use std::time::Duration;

use quorate::cluster::api::{Request, SiteRequest};
use quorate::resp::Reply;
use serde_json::from_value;
use tokio::time::sleep;

use crate::invariants::sites::{CONFIRMED, DELIVERY, SETTLED, VERIFIED};
use crate::plan::chance::Chance;
use crate::record::coverage;
use crate::workloads::caller::Caller;
use crate::world::admin;
use crate::world::machine::ADMIN_PORT;
use crate::world::run::Run;

/// A site that joins may not have the group yet, so each creates it.
const READ: &str = "XGROUP CREATE jobs g 0 MKSTREAM; XREADGROUP GROUP g worker";

/// The ids of all entries in a reply.
fn ids_in(reply: &Reply) -> Vec<String> {
    match reply {
        Reply::Array(items) => items.iter().flat_map(ids_in).collect(),
        Reply::Map(pairs) => pairs.iter().flat_map(|(_, value)| ids_in(value)).collect(),
        Reply::Bulk(text) if text.contains(&b'-') => vec![String::from_utf8_lossy(text).into_owned()],
        _ => Vec::new(),
    }
}

/// Adds a job, or takes some. One site only adds, and consumers abandon some jobs.
pub async fn use_queue(client: &mut Caller) {
    if client.run.plan.site == 1 || client.chance.one_in(3) {
        client.ask("XADD jobs * f v").await;
        return;
    }
    let options = *client.chance.pick(&["STREAMS jobs 0", "COUNT 4 STREAMS jobs >", "BLOCK 50 STREAMS jobs >"]);
    let ids = client.ask(&format!("{READ} {options}")).await.map(|replies| ids_in(&replies[1])).unwrap_or_default();
    if !ids.is_empty() && !client.chance.one_in(8) {
        client.run.cover(coverage::SITE_JOBS);
        client.run.oracles.sites.lock().finished_jobs.extend(ids.iter().cloned());
        // With a second key, the script often runs on a copy of the stream.
        let script = "EVAL redis.call('xack',KEYS[1],'g',unpack(ARGV)) 2 jobs other";
        let ack = *client.chance.pick(&["XACK jobs g", "XACK jobs g", script]);
        client.ask(&format!("{ack} {}", ids.join(" "))).await;
    }
}

/// After the sites have converged, each must offer all jobs that no consumer has finished.
pub async fn check_queue(mut client: Caller) {
    let text = format!("{READ} STREAMS jobs >; XPENDING jobs g - + 1000000 worker; XRANGE jobs - +");
    for _ in 0..20 {
        let replies = client.ask(&text).await.filter(|all| all[1..].iter().all(|reply| reply.error().is_none()));
        if let Some([_, _, offered, all]) = replies.as_deref() {
            let (offered, history) = (ids_in(offered), client.run.oracles.sites.lock());
            if let Some(id) =
                ids_in(all).iter().find(|id| !offered.contains(id) && !history.finished_jobs.contains(*id))
            {
                client.violation(DELIVERY, &format!("site {} never delivers {id}", client.run.plan.site));
            }
            return;
        }
        sleep(Duration::from_millis(500)).await;
    }
    client.violation(DELIVERY, "the group cannot be read");
}

/// Calls WAITSITES after an acknowledged increment. `ids` are those of all sites before it. Returns whether a peer has
/// it.
pub async fn confirm(client: &mut Caller, nth: usize, sites: &[Arc<Run>], ids: &[Option<u16>]) -> bool {
    let text = format!("WAITSITES {} {}", client.chance.between(1, 2), client.chance.between(1, 300));
    let Some(&[Reply::Int(count @ 1..)]) = client.ask(&text).await.as_deref() else { return false };
    let run = &client.run;
    if !sites.iter().map(|site| site.site_id()).eq(ids.iter().copied()) || run.oracles.sites.lock().was_flushed {
        return false;
    }
    run.cover(coverage::SITE_CONFIRMATIONS);
    let holders = sites.iter().filter(|site| site.shards().times_counted(nth) != Some(0)).count();
    if holders <= count as usize {
        client.violation(CONFIRMED, &format!("{text} returns {count}, but {holders} sites in all have the write"));
    }
    true
}

/// Compares the sites until the faults end. Faults may make a comparison fail, but never find a difference.
pub async fn verify(sites: Vec<Arc<Run>>) {
    let (first, mut chance) = (&sites[0], Chance::new(sites[0].plan.seed.rotate_left(11)));
    while !first.is_healed() {
        sleep(chance.millis(200, 2000)).await;
        let machines = chance.pick(&sites).machines();
        let (address, mut next) = (chance.pick(&machines).address(ADMIN_PORT), Some(Default::default()));
        while let Some(cursor) = next
            && let Ok(report) = admin::ask(&address, &Request::Site(SiteRequest::Verify(cursor)), SETTLED / 6).await
        {
            first.cover(coverage::SITE_COMPARISONS);
            if report["different"] != 0 {
                return first.trace.violation(VERIFIED, format!("{address} reports {report}"));
            }
            next = from_value(report["next"].clone()).expect("a cursor");
        }
    }
}
