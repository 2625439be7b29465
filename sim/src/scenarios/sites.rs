//! Sites that cannot reach each other. The clients of the plan write at all sites meanwhile.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate::cluster::api::{Request, SiteRequest};
use quorate::resp::Reply;

use super::script::{ScenarioResult, Stage, expect, number_in, say};
use crate::faults::sites::{around, cut, remove};
use crate::plan::chance::Chance;
use crate::world::admin;
use crate::world::machine::ADMIN_PORT;
use crate::world::run::Run;

/// The oracle of sites covers this key.
const COUNTER: &str = "s:counter";

async fn write(site: &Arc<Run>, words: &[&str]) -> ScenarioResult {
    let s = Stage::new(site.clone());
    let leader = s.leader().await?;
    let reply = say(&mut s.connection(leader).await?, words).await?;
    expect(reply.error().is_none(), format!("site {} replied {reply:?}", site.plan.site))
}

/// Waits until a command returns this number at a site.
async fn returns(site: &Arc<Run>, words: &[&str], number: u64) -> ScenarioResult {
    let s = Stage::new(site.clone());
    let deadline = s.deadline();
    loop {
        let leader = s.leader().await?;
        let reply = say(&mut s.connection(leader).await?, words).await?;
        let found = if let Reply::Int(count) = reply { count.unsigned_abs() } else { number_in(&reply).unwrap_or(0) };
        if reply.error().is_none() && found == number {
            return Ok(());
        }
        expect(site.trace.now() < deadline, format!("site {} returns {reply:?}, and not {number}", site.plan.site))?;
        s.wait(20).await;
    }
}

async fn shows(site: &Arc<Run>, sum: u64) -> ScenarioResult {
    returns(site, &["GET", COUNTER], sum).await
}

/// An isolated site accepts writes, and keeps them and its tombstones through a failover. After the partition, all
/// increments add up.
pub async fn sites_add_up_increments_after_a_partition_and_a_failover(s: Stage) -> ScenarioResult {
    let sites = s.run.sites();
    cut(&sites, &around(&sites, 0));
    for (site, amount) in sites.iter().zip(["1", "10", "100"]) {
        write(site, &["INCRBY", COUNTER, amount]).await?;
    }
    let leader = s.leader().await?;
    s.cut_power(leader)?;
    s.leader_besides(leader).await?;
    s.wait(3000).await;
    for (site, sum) in sites.iter().zip([1, 110, 110]) {
        shows(site, sum).await?;
        let tombstones = site.latest().map_or(0, |view| view.site_counts().tombstones);
        expect(tombstones > 0, format!("site {} keeps no tombstone for its unreachable peer", site.plan.site))?;
    }
    cut(&sites, &[]);
    for site in &sites {
        shows(site, 111).await?;
    }
    Ok(())
}

/// A write reaches one peer, and then its site is removed. That peer relays the write. In the end, the removed site
/// joins again.
pub async fn sites_relay_the_writes_of_a_removed_site(s: Stage) -> ScenarioResult {
    let sites = s.run.sites();
    let id = sites[2].site_id().ok_or("site 2 has not joined")?;
    cut(&sites, &around(&sites, 1));
    write(&sites[2], &["INCRBY", COUNTER, "5"]).await?;
    shows(&sites[0], 5).await?;
    cut(&sites, &[around(&sites, 1), around(&sites, 2)].concat());
    remove(&sites[0], id, &mut Chance::new(s.run.plan.seed)).await?;
    shows(&sites[1], 0).await?;
    cut(&sites, &around(&sites, 2));
    shows(&sites[1], 5).await?;
    cut(&sites, &[]);
    s.until("site 2 learns of its removal", || !sites[2].is_active_site()).await
}

/// A set hides a concurrent string. Then two sites each remove one of its members, and the string must not reappear.
pub async fn sites_cancel_the_types_that_a_written_key_hides(s: Stage) -> ScenarioResult {
    let (sites, key) = (s.run.sites(), "s:mixed");
    cut(&sites, &around(&sites, 0));
    write(&sites[0], &["SET", key, "text"]).await?;
    write(&sites[0], &["INCRBY", COUNTER, "1"]).await?;
    write(&sites[1], &["SADD", key, "a"]).await?;
    write(&sites[1], &["SADD", key, "b"]).await?;
    cut(&sites, &[]);
    returns(&sites[0], &["SCARD", key], 2).await?;
    shows(&sites[1], 1).await?;
    cut(&sites, &around(&sites, 0));
    write(&sites[0], &["SREM", key, "a"]).await?;
    write(&sites[1], &["SREM", key, "b"]).await?;
    cut(&sites, &[]);
    for site in &sites {
        returns(site, &["EXISTS", key], 0).await?;
    }
    Ok(())
}

/// Waits until the peers of a site are this many minutes ahead of it, in any order.
async fn reports_skews(site: &Arc<Run>, minutes: [i64; 2]) -> ScenarioResult {
    let s = Stage::new(site.clone());
    let (deadline, address) = (s.deadline(), site.machines()[0].address(ADMIN_PORT));
    loop {
        let asked = site.operator().spawn({
            let address = address.clone();
            async move { admin::ask(&address, &Request::Site(SiteRequest::Status), Duration::from_secs(2)).await }
        });
        let status = asked.await.ok().and_then(Result::ok).unwrap_or_default();
        let peers = status["peers"].as_array().into_iter().flatten();
        let mut found =
            Vec::from_iter(peers.filter_map(|peer| Some((peer["clock_skew_ms"].as_f64()? / 6e4).round() as i64)));
        found.sort_unstable();
        if found == minutes {
            return Ok(());
        }
        expect(site.trace.now() < deadline, format!("site {} reports {status}", site.plan.site))?;
        s.wait(200).await;
    }
}

/// All clocks of one site are set an hour ahead. Each site reports that, whether it is the wrong one or not.
pub async fn sites_report_a_clock_that_is_an_hour_ahead(s: Stage) -> ScenarioResult {
    let sites = s.run.sites();
    reports_skews(&sites[0], [0, 0]).await?;
    sites[2].machines().iter().for_each(|machine| machine.skew_us.store(3_600_000_000, Relaxed));
    reports_skews(&sites[0], [0, 60]).await?;
    reports_skews(&sites[2], [-60, -60]).await
}
