//! Directs a run with sites. Each site is a [`Run`] of its own, with its machines, its nemesis and the oracles of its
//! group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use madsim::runtime::Handle;
use tokio::time::sleep;

use crate::faults::nemesis;
use crate::faults::operator::reshard;
use crate::faults::sites::{PAUSE, cut, operate, partition, repair};
use crate::invariants::sites::{CONVERGENCE, Increment, SETTLED, STAYS, Shards, check_converged};
use crate::plan::chance::Chance;
use crate::record::trace::{Kind, Lane};
use crate::run::report::Figures;
use crate::run::{recovery, verdict};
use crate::workloads::caller::Caller;
use crate::workloads::search;
use crate::workloads::site_checks::{check_queue, verify};
use crate::world::run::Run;
use crate::{scenarios, workloads};

/// Runs the plan on groups that have formed.
pub async fn direct(first: &Arc<Run>) -> Figures {
    let (sites, plan, operator) = (first.sites(), &first.plan, first.operator());
    first.oracles.sites.lock().has_small_pages = plan.has_small_pages;
    let watchers: Vec<_> = sites.iter().map(|site| tokio::spawn(verdict::run_live_oracles(site.clone()))).collect();
    for site in sites.iter().filter(|site| site.plan.has_shards) {
        tokio::spawn(reshard(site.clone()));
    }
    let joins_late = plan.scenario.is_none() && Chance::new(plan.seed.rotate_left(2)).one_in(2);
    let _ = operator.spawn(settle(sites[..sites.len() - usize::from(joins_late)].to_vec(), Duration::ZERO)).await;

    let mut tasks = Vec::new();
    for site in &sites {
        for number in 1..=site.plan.clients + site.plan.searchers {
            let (name, ip) =
                (format!("client-{}-{number}", site.plan.site), [10, site.plan.site as u8, 1, number as u8]);
            let node = Handle::current().create_node().name(name).ip(ip.into()).build();
            site.client_nodes.lock().push(node.id());
            let client = Caller::new(number, site.clone());
            tasks.push(if number <= site.plan.clients {
                node.spawn(workloads::sites::work(client, sites.clone()))
            } else {
                node.spawn(search::work(client))
            });
        }
    }
    if let Some(name) = plan.scenario {
        until_all_have_their_first_copy(&sites).await;
        scenarios::named(name.0).play(first).await;
    } else {
        tasks.push(operator.spawn(operate(sites.clone())));
        tasks.push(operator.spawn(verify(sites.clone())));
        let partitions = (!plan.faults.is_empty()).then(|| tokio::spawn(partition(sites.clone())));
        let inject = |site: Arc<Run>| tokio::spawn(async move { nemesis::inject(&site).await });
        let nemeses: Vec<_> = sites.iter().cloned().map(inject).collect();
        for nemesis in nemeses {
            let _ = nemesis.await;
        }
        partitions.iter().for_each(|task| task.abort());
    }
    cut(&sites, &[]);
    for site in &sites {
        nemesis::heal(site).await;
    }
    first.trace.record(Lane::Run, Kind::Note, "all faults have ended");
    sleep(Duration::from_millis(500)).await;
    sites.iter().for_each(|site| site.stop_clients());
    for task in tasks {
        let _ = task.await;
    }

    if let Ok(Some(views)) = operator.spawn(settle(sites.clone(), STAYS)).await {
        first.oracles.sites.lock().check_increments(&views, &first.trace);
        for site in &sites {
            let _ = operator.spawn(check_queue(Caller::new(1, site.clone()))).await;
            if plan.searchers > 0 {
                let _ = operator.spawn(search::scan::close(site.clone())).await;
            }
        }
        let _ = operator.spawn(settle(sites.clone(), Duration::ZERO)).await;
    }
    let mut figures = Figures::default();
    for (site, watcher) in sites.iter().zip(&watchers) {
        watcher.abort();
        verdict::look(site).await;
        figures.add(&verdict::judge(site, u64::MAX).0);
    }
    // Killed servers keep their context alive, so this frees the history.
    let history = std::mem::take(&mut *first.oracles.sites.lock());
    for increment in &history.increments {
        match increment {
            Increment::Acknowledged(_) | Increment::Confirmed => figures.done += 1,
            Increment::Failed => figures.failed += 1,
            Increment::Unknown => figures.unknown += 1,
        }
    }
    figures
}

/// Sites without data have converged as soon as they have joined, but they refuse commands until their first copy ends.
async fn until_all_have_their_first_copy(sites: &[Arc<Run>]) {
    let trace = &sites[0].trace;
    let deadline = trace.now() + SETTLED;
    let is_joining = |site: &Arc<Run>| {
        let shards = site.shards();
        shards.0.iter().any(|view| view.sites().is_some_and(|sites| sites.is_joining()))
    };

    while sites.iter().any(is_joining) && trace.now() < deadline {
        sleep(PAUSE).await;
    }
}

/// Waits until the clusters are sites that have all of each other's writes, and stay so for a time. Returns their
/// states. Reports a violation if that takes too long.
async fn settle(sites: Vec<Arc<Run>>, stays: Duration) -> Option<Vec<Shards>> {
    let (trace, mut chance) = (&sites[0].trace, Chance::new(sites[0].plan.seed.rotate_left(6)));
    let written: BTreeMap<u16, Shards> =
        sites.iter().filter_map(|site| Some((site.site_id()?, site.shards()))).collect();
    let (deadline, mut since) = (trace.now() + SETTLED, trace.now());
    loop {
        let repaired = repair(&sites, &mut chance).await;
        let views: Vec<Shards> = sites.iter().map(|site| site.shards()).collect();
        let why = match repaired.and_then(|()| check_converged(&views, &written)) {
            Err(why) => {
                since = trace.now();
                why
            }
            Ok(()) if trace.now() < since + stays => "the sites keep changing".to_owned(),
            Ok(()) => match members_agree(&sites).await {
                Ok(()) => return Some(views),
                Err(why) => why,
            },
        };
        if trace.now() > deadline {
            trace.violation(CONVERGENCE, why);
            return None;
        }
        sleep(PAUSE).await;
    }
}

async fn members_agree(sites: &[Arc<Run>]) -> Result<(), String> {
    for site in sites {
        recovery::converged(site).await.map_err(|why| format!("site {}: {why}", site.plan.site))?;
    }
    Ok(())
}
