//! Sites that cannot reach each other. The clients of the plan write at all sites meanwhile.

use std::sync::Arc;

use super::script::{ScenarioResult, Stage, expect, number_in, say};
use crate::faults::sites::{around, cut, remove};
use crate::plan::chance::Chance;
use crate::world::run::Run;

/// The oracle of sites covers this key.
const COUNTER: &str = "s:counter";

async fn add(site: &Arc<Run>, amount: &str) -> ScenarioResult {
    let s = Stage::new(site.clone());
    let leader = s.leader().await?;
    let reply = say(&mut s.connection(leader).await?, &["INCRBY", COUNTER, amount]).await?;
    expect(reply.error().is_none(), format!("site {} replied {reply:?}", site.plan.site))
}

/// Waits until the counter has this value at a site.
async fn shows(site: &Arc<Run>, sum: u64) -> ScenarioResult {
    let s = Stage::new(site.clone());
    let deadline = s.deadline();
    loop {
        let leader = s.leader().await?;
        let reply = say(&mut s.connection(leader).await?, &["GET", COUNTER]).await?;
        if reply.error().is_none() && number_in(&reply).unwrap_or(0) == sum {
            return Ok(());
        }
        expect(site.trace.now() < deadline, format!("site {} returns {reply:?}, and not {sum}", site.plan.site))?;
        s.wait(20).await;
    }
}

/// An isolated site accepts writes, and keeps them and its tombstones through a failover. After the partition, all
/// increments add up.
pub async fn sites_add_up_increments_after_a_partition_and_a_failover(s: Stage) -> ScenarioResult {
    let sites = s.run.sites();
    cut(&sites, &around(&sites, 0));
    for (site, amount) in sites.iter().zip(["1", "10", "100"]) {
        add(site, amount).await?;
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

/// A write reaches one peer, and then its site is removed. That peer relays the write. In the end, the removed site joins again.
pub async fn sites_relay_the_writes_of_a_removed_site(s: Stage) -> ScenarioResult {
    let sites = s.run.sites();
    let id = sites[2].site_id().ok_or("site 2 has not joined")?;
    cut(&sites, &around(&sites, 1));
    add(&sites[2], "5").await?;
    shows(&sites[0], 5).await?;
    cut(&sites, &[around(&sites, 1), around(&sites, 2)].concat());
    remove(&sites[0], id, &mut Chance::new(s.run.plan.seed)).await?;
    shows(&sites[1], 0).await?;
    cut(&sites, &around(&sites, 2));
    shows(&sites[1], 5).await?;
    cut(&sites, &[]);
    s.until("site 2 learns of its removal", || !sites[2].is_active_site()).await
}
