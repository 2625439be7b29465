//! Finds the shards of a source, and the node of each that the link should copy from.
//!
//! The link asks every address that it knows, so it follows a failover of the source without a Sentinel.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use futures_util::future::join_all;

use crate::address::{Credentials, join_address};
use crate::cluster::Topology;
use crate::connection::{Info, Node, greet};
use crate::description::{Description, SourceShard, have_same_slots};
use crate::error::{Error, Result};

/// Maximum number of nodes that are asked.
const MOST_NODES: usize = 32;

/// How well a node suits the link. A greater value is better, and an earlier field counts more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The node continues the history that the link has copied. A replica in a cluster that has lost its master does
    /// not count.
    has_same_data: bool,
    /// It is a master, or is connected to one.
    is_live: bool,
    /// A failover has replaced the link's history there. The former master may still believe that it is one.
    has_failed_over: bool,
    is_master: bool,
}

impl Rank {
    fn of(info: &Info, history: &str) -> Self {
        let is_cut_off = info.get("cluster_enabled") == "1" && info.get("master_link_status") == "down";
        Self {
            has_same_data: info.continues(history) && !is_cut_off,
            is_live: info.is_master() || info.get("master_link_status") == "up",
            has_failed_over: info.get("master_replid2") == history,
            is_master: info.is_master(),
        }
    }
}

/// Returns the present nodes of the source, starting from the addresses in a description.
pub(crate) async fn discover(description: &Description, credentials: &Credentials) -> Result<Topology> {
    let mut nodes = greet_known_nodes(description, credentials).await?;
    let history = description.shards.first().map_or("", |shard| &shard.history);
    nodes.sort_by_key(|node| Reverse(Rank::of(&node.info, history)));

    let best = &nodes[0];
    if [best.info.get("redis_mode"), best.info.get("server_mode")].contains(&"sentinel") {
        return Err(Error::Fatal(format!(
            "{} is a Sentinel: pass the addresses of the master and its replicas",
            best.connection.address
        )));
    }
    // A Quorate tenant has one change log, even if it looks like a cluster to clients.
    if best.info.get("cluster_enabled") == "1" && !best.info.is_quorate() {
        return Topology::survey(nodes, credentials).await;
    }

    let answering = nodes.iter().map(|node| node.connection.address.clone());
    Ok(Topology::single(distinct(answering.chain(neighbors(&best.info)))))
}

/// Connects to the addresses in a description. Returns the nodes that answer, or the first error if none does.
async fn greet_known_nodes(description: &Description, credentials: &Credentials) -> Result<Vec<Node>> {
    let found_earlier = description.shards.iter().flat_map(|shard| &shard.nodes);
    let addresses = distinct(description.sources.iter().chain(found_earlier).cloned());
    let mut greetings = Vec::new();
    for address in addresses.iter().take(MOST_NODES) {
        greetings.push(greet(address, credentials));
    }

    let mut nodes = Vec::new();
    let mut first_failure = None;
    for greeted in join_all(greetings).await {
        match greeted {
            Ok(node) => nodes.push(node),
            Err(error) => first_failure = first_failure.or(Some(error)),
        }
    }

    if nodes.is_empty() {
        return Err(first_failure.unwrap_or_else(|| Error::Fatal("the link has no source".into())));
    }
    Ok(nodes)
}

/// Returns each address once, in the order of first appearance.
fn distinct(addresses: impl Iterator<Item = String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    addresses.filter(|address| seen.insert(address.clone())).collect()
}

/// Returns the replicas and the master that a node names. It omits replicas that are links, which have no port.
fn neighbors(info: &Info) -> Vec<String> {
    let replicas = (0..).map_while(|nth| info.fields.get(&format!("slave{nth}"))).filter_map(|line| {
        let field = |name: &str| line.split(',').find_map(|pair| pair.strip_prefix(name));
        join_address(field("ip=")?, field("port=")?)
    });
    replicas.chain(join_address(info.get("master_host"), info.get("master_port"))).collect()
}

/// Returns whether the streams of the `former` shards may continue in the present ones.
pub(crate) async fn continues(present: &Topology, former: &[SourceShard], credentials: &Credentials) -> bool {
    if !have_same_slots(&present.shards, former) {
        return false;
    }

    for (shard, former) in present.shards.iter().zip(former) {
        // A stranger has the slots of a master that is still alive. Unless it continues that master's stream, all slots
        // have moved to it.
        let is_stranger = shard.id != former.id && !former.nodes.iter().any(|node| node == shard.address());
        let may_have_moved = is_stranger && present.live_nodes.contains(&former.id);
        if may_have_moved
            && let Ok(node) = greet(shard.address(), credentials).await
            && !node.info.continues(&former.history)
        {
            return false;
        }
    }
    true
}
