//! Partitions between sites, and the operator who lets sites join and leave.
//!
//! A request can time out and still take effect. So the operator decides each step by the state of the clusters, not by
//! replies.

use std::sync::Arc;
use std::time::Duration;

use quorate::cluster::api::{Request, SiteRequest};
use serde_json::{from_value, json};
use tokio::time::sleep;

use crate::faults::network::set_link;
use crate::plan::chance::Chance;
use crate::record::coverage;
use crate::record::trace::{Impairment, Kind, Lane};
use crate::workloads::client::Connection;
use crate::world::admin;
use crate::world::machine::{ADMIN_PORT, CLIENT_PORT, TENANT_PORT};
use crate::world::run::Run;

const TOKEN: &str = "00112233445566778899aabbccddeeff";
const VALID: &str = "the body is that of the admin API";
const TIMEOUT: Duration = Duration::from_secs(4);
/// The time between two steps of the operator.
pub const PAUSE: Duration = Duration::from_millis(100);

/// Cuts all links from the first site of each pair to the second one, and restores the other links between sites.
pub fn cut(sites: &[Arc<Run>], pairs: &[(usize, usize)]) {
    sites[0].record_fault(format!("network: links cut between the sites {pairs:?}"));
    let nodes = |site: usize| sites[site].machines().iter().filter_map(|machine| machine.built()).collect::<Vec<_>>();
    for (from, to) in all_pairs(sites) {
        for a in nodes(from) {
            nodes(to).into_iter().for_each(|b| set_link(a, b, pairs.contains(&(from, to))));
        }
    }
}

fn all_pairs(sites: &[Arc<Run>]) -> Vec<(usize, usize)> {
    let pairs = (0..sites.len()).flat_map(|from| (0..sites.len()).map(move |to| (from, to)));
    pairs.filter(|(from, to)| from != to).collect()
}

/// The pairs that separate a site from all others.
pub fn around(sites: &[Arc<Run>], site: usize) -> Vec<(usize, usize)> {
    all_pairs(sites).into_iter().filter(|(from, to)| *from == site || *to == site).collect()
}

/// Keeps isolating a site, or cutting some directions between sites.
pub async fn partition(sites: Vec<Arc<Run>>) {
    let mut chance = Chance::new(sites[0].plan.seed.rotate_left(60));
    loop {
        sleep(chance.millis(200, 2500)).await;
        let pairs: Vec<(usize, usize)> = if chance.one_in(2) {
            around(&sites, chance.below(sites.len() as u64) as usize)
        } else {
            all_pairs(&sites).into_iter().filter(|_| chance.one_in(3)).collect()
        };
        let time = chance.millis(200, 4000);
        sites[0].trace.mark_impairment(Lane::Run, Impairment::Network, time, format!("sites cut: {pairs:?}"));
        cut(&sites, &pairs);
        sleep(time).await;
        cut(&sites, &[]);
    }
}

/// Sends a request to any machine of a site.
async fn ask(site: &Run, chance: &mut Chance, text: &str, request: SiteRequest) -> Result<(), String> {
    let address = chance.pick(&site.machines()).address(ADMIN_PORT);
    let answer = admin::ask(&address, &Request::Site(request), TIMEOUT).await.map(drop);
    site.trace.record(Lane::Run, Kind::Fault, format!("site {}: {text}: {answer:?}", site.plan.site));
    answer
}

/// The client addresses of a site's first machines.
fn addresses(site: &Run) -> Vec<String> {
    let port = if site.plan.has_tenant { TENANT_PORT } else { CLIENT_PORT };
    site.machines().iter().take(site.plan.machines).map(|machine| machine.address(port)).collect()
}

/// Creates the first site, or joins through another one. Each attempt has a new name, so a late removal affects no
/// later one.
async fn begin(site: &Run, via: Option<&Run>, chance: &mut Chance) -> Result<(), String> {
    let name = format!("site{}-{}", site.plan.site, site.trace.now().as_millis());
    let via = via.map(addresses).unwrap_or_default();
    let body = json!({ "name": name, "addresses": addresses(site), "token": TOKEN, "via": via });
    let new = from_value(body).expect(VALID);
    if via.is_empty() {
        ask(site, chance, "create", SiteRequest::Create(new)).await
    } else {
        ask(site, chance, "join", SiteRequest::Join(new)).await
    }
}

async fn leave(site: &Run, force: bool, chance: &mut Chance) -> Result<(), String> {
    let request = SiteRequest::Leave(from_value(json!({ "force": force })).expect(VALID));
    ask(site, chance, if force { "leave --force" } else { "leave" }, request).await
}

/// Lets a site remove the peer with this id. Does nothing if it has no such peer.
pub async fn remove(site: &Run, id: u16, chance: &mut Chance) -> Result<(), String> {
    let Some((_, name)) = site.peers().into_iter().find(|(peer, _)| *peer == id) else { return Ok(()) };
    let request = SiteRequest::Remove(from_value(json!({ "name": name })).expect(VALID));
    ask(site, chance, &format!("remove {name}"), request).await
}

async fn flush(site: &Run, chance: &mut Chance) -> Result<(), String> {
    let machine = chance.pick(&site.machines()).number;
    let mut connection = Connection::open(&site.plan, machine, TIMEOUT).await.ok_or("no connection")?;
    connection.send(&[vec!["FLUSHALL".to_owned()]]).await?;
    connection.reply(TIMEOUT).await.map(drop)
}

/// Succeeds if all these clusters are sites, and have no other peers. Otherwise takes one step towards that, and
/// returns what was missing.
pub async fn repair(sites: &[Arc<Run>], chance: &mut Chance) -> Result<(), String> {
    let ids: Vec<u16> = sites.iter().filter_map(|site| site.site_id()).collect();
    let active: Vec<Arc<Run>> = sites.iter().filter(|site| site.is_active_site()).cloned().collect();
    // A site that has left, or a join that was interrupted, blocks collection until it is removed.
    for site in &active {
        let stale = site.peers().into_iter().find(|(id, _)| !ids.contains(id));
        if let Some((id, name)) = stale {
            let answer = remove(site, id, chance).await;
            return Err(format!("site {} still has the peer {name}: {answer:?}", site.plan.site));
        }
    }
    let Some(site) = sites.iter().find(|site| !site.is_active_site()) else { return Ok(()) };
    let has_keys = site.shards().0.iter().any(|view| view.keys() > 0);
    let answer = if site.site_id().is_some() {
        leave(site, true, chance).await
    } else if active.is_empty() {
        begin(site, None, chance).await
    } else if has_keys {
        flush(site, chance).await
    } else {
        let via = chance.pick(&active).clone();
        begin(site, Some(&*via), chance).await
    };
    Err(format!("site {} has not joined: {answer:?}", site.plan.site))
}

/// Until the faults end: lets the last site join, and in most runs replaces one site.
pub async fn operate(sites: Vec<Arc<Run>>) {
    let first = &sites[0];
    let mut chance = Chance::new(first.plan.seed.rotate_left(52));
    sleep(chance.millis(0, 3000)).await;
    // If the site through which another has joined leaves before all know the new one, that one is lost too.
    let know_each_other = || sites.iter().all(|site| site.peers().len() == sites.len() - 1);
    while !first.is_healed() && (repair(&sites, &mut chance).await.is_err() || !know_each_other()) {
        sleep(PAUSE).await;
    }
    sleep(chance.millis(0, 4000)).await;
    let at = chance.below(sites.len() as u64) as usize;
    let (old, other) = (&sites[at], &sites[(at + 1) % sites.len()]);
    let (stays, is_removed) = (chance.one_in(4), chance.one_in(2));
    let Some(id) = old.site_id().filter(|_| !stays && !first.is_healed()) else { return };
    if is_removed {
        while !first.is_healed() && remove(other, id, &mut chance).await.is_err() {
            sleep(PAUSE).await;
        }
        // The removed site keeps writing until it learns of its removal.
        sleep(chance.millis(0, 2000)).await;
    }
    while !first.is_healed() && old.site_id() == Some(id) {
        if leave(old, is_removed, &mut chance).await.is_ok() {
            first.cover(coverage::SITES_LEFT);
            first.oracles.sites.lock().delivered.extend((!is_removed).then_some(id));
        }
        sleep(PAUSE).await;
    }
    while !first.is_healed() && repair(&sites, &mut chance).await.is_err() {
        sleep(PAUSE).await;
    }
}
