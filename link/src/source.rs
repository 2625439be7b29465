//! Finds the shards of a source, and the node of each that the link should replicate.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;

use crate::address::{Credentials, joined};
use crate::connection::{Connection, Info, Reply};
use crate::error::{Error, Result};
use crate::state::{Description, Shard};

/// Maximum number of nodes that are asked.
const MOST_NODES: usize = 32;

pub(crate) async fn greet(address: &str, credentials: &Credentials) -> Result<(Connection, Info)> {
    let mut connection = Connection::open(address, credentials).await?;
    let info = connection.info().await?;
    Ok((connection, info))
}

/// Whether a node continues this history, or has done so before a failover.
pub(crate) fn is_related(info: &Info, history: &str) -> bool {
    // The ids of one Quorate group have the same beginning.
    let length = if info.is_quorate() { 24 } else { history.len() };
    [info.position().0, info.get("master_replid2")].iter().any(|id| id.get(..length) == history.get(..length))
}

/// The shards as they are now, without their histories.
pub(crate) async fn discover(description: &Description, credentials: &Credentials) -> Result<Vec<Shard>> {
    let mut seen = BTreeSet::new();
    let known = description.sources.iter().chain(description.shards.iter().flat_map(|shard| &shard.nodes));
    let addresses: Vec<&str> =
        known.map(String::as_str).filter(|address| seen.insert(*address)).take(MOST_NODES).collect();
    let mut greetings = Vec::new();
    addresses.iter().for_each(|address| greetings.push(greet(address, credentials)));
    let (mut nodes, mut failure) = (Vec::new(), None);
    for greeted in join_all(greetings).await {
        match greeted {
            Ok(node) => nodes.push(node),
            Err(error) => _ = failure.get_or_insert(error),
        }
    }
    let history = description.shards.first().map_or("", |shard| &shard.history);
    // After a failover, the former master may still believe that it is one.
    nodes.sort_by_key(|(_, info)| {
        let is_live = info.get("role") == "master" || info.get("master_link_status") == "up";
        let is_newer = info.get("master_replid2") == history;
        let is_sound = info.get("cluster_enabled") != "1" || info.get("master_link_status") != "down";
        std::cmp::Reverse((is_related(info, history) && is_sound, is_live, is_newer, info.get("role") == "master"))
    });
    let Some((connection, info)) = nodes.first_mut() else {
        return Err(failure.unwrap_or_else(|| Error::Fatal("the link has no source".into())));
    };
    if [info.get("redis_mode"), info.get("server_mode")].contains(&"sentinel") {
        return Err(Error::Fatal(format!(
            "{} is a Sentinel: pass the addresses of the master and its replicas",
            connection.address
        )));
    }
    if info.get("cluster_enabled") == "1" && !info.is_quorate() {
        return shards_of_cluster(connection).await;
    }
    let named = neighbors(info);
    let mut all: Vec<String> = nodes.iter().map(|(node, _)| node.address.clone()).chain(named).collect();
    let mut seen = BTreeSet::new();
    all.retain(|address| seen.insert(address.clone()));
    Ok(vec![Shard { nodes: all, ..Shard::default() }])
}

/// The master and the replicas that a node names. Links have no port.
fn neighbors(info: &Info) -> Vec<String> {
    let replicas = (0..).map_while(|nth| info.0.get(&format!("slave{nth}"))).filter_map(|line| {
        let field = |name: &str| line.split(',').find_map(|pair| pair.strip_prefix(name));
        joined(field("ip=")?, field("port=")?)
    });
    replicas.chain(joined(info.get("master_host"), info.get("master_port"))).collect()
}

async fn shards_of_cluster(connection: &mut Connection) -> Result<Vec<Shard>> {
    let ranges = connection.call(&["CLUSTER", "SLOTS"]).await?;
    let own_host = crate::address::host_of(&connection.address).unwrap_or_default();
    let address = |node: &Reply| {
        let host = Some(node.items().first()?.text()).filter(|host| !host.is_empty()).unwrap_or(own_host);
        joined(host, node.items().get(1)?.text())
    };
    let mut by_master = BTreeMap::<String, Shard>::new();
    for range in ranges.items() {
        if let [first, last, master, replicas @ ..] = range.items()
            && let (Ok(first), Ok(last), Some(master)) = (first.text().parse(), last.text().parse(), address(master))
        {
            let shard = by_master.entry(master.clone()).or_default();
            shard.nodes = [master].into_iter().chain(replicas.iter().filter_map(address)).collect();
            shard.slots.push((first, last));
            shard.slots.sort_unstable();
        }
    }
    let mut shards: Vec<Shard> = by_master.into_values().collect();
    shards.sort_by(|one, other| one.slots.cmp(&other.slots));
    let slots: u64 = shards
        .iter()
        .flat_map(|shard| &shard.slots)
        .map(|(first, last)| u64::from(last.saturating_sub(*first)) + 1)
        .sum();
    if slots != 16384 {
        return Err(Error::Temporary(format!(
            "the cluster at {} serves only {slots} of 16384 slots",
            connection.address
        )));
    }
    Ok(shards)
}

impl Shard {
    pub(crate) fn owns(&self, key: &[u8]) -> bool {
        let slot = quorate_keyspace::slot_of(key);
        self.slots.is_empty() || self.slots.iter().any(|(first, last)| (*first..=*last).contains(&slot))
    }
}

/// Whether the shards have the same slots.
pub(crate) fn have_same_slots(one: &[Shard], other: &[Shard]) -> bool {
    one.iter().map(|shard| &shard.slots).eq(other.iter().map(|shard| &shard.slots))
}
