//! Finds the shards of a source, and the node of each that the link should replicate.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::address::{Credentials, joined};
use crate::cluster::Topology;
use crate::connection::{GREETING, Info, Reply, greet};
use crate::error::{Error, Result};
use crate::state::{Description, Shard};

/// Maximum number of nodes that are asked.
const MOST_NODES: usize = 32;
/// In the error of a link whose source does not let it replicate.
pub(crate) const REFUSES: &str = "refuses to be replicated";

/// Whether a node continues this history, or has done so before a failover.
pub(crate) fn is_related(info: &Info, history: &str) -> bool {
    // The ids of one Quorate group have the same beginning.
    let length = if info.is_quorate() { 24 } else { history.len() };
    [info.position().0, info.get("master_replid2")].iter().any(|id| id.get(..length) == history.get(..length))
}

pub(crate) async fn discover(description: &Description, credentials: &Credentials) -> Result<Topology> {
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
    let Some((connection, info)) = nodes.first() else {
        return Err(failure.unwrap_or_else(|| Error::Fatal("the link has no source".into())));
    };
    if [info.get("redis_mode"), info.get("server_mode")].contains(&"sentinel") {
        return Err(Error::Fatal(format!(
            "{} is a Sentinel: pass the addresses of the master and its replicas",
            connection.address
        )));
    }
    if info.get("cluster_enabled") == "1" && !info.is_quorate() {
        return Topology::survey(nodes, credentials).await;
    }
    let named = neighbors(info);
    let mut all: Vec<String> = nodes.iter().map(|(node, _)| node.address.clone()).chain(named).collect();
    let mut seen = BTreeSet::new();
    all.retain(|address| seen.insert(address.clone()));
    Ok(Topology::single(all))
}

/// The master and the replicas that a node names. Links have no port.
fn neighbors(info: &Info) -> Vec<String> {
    let replicas = (0..).map_while(|nth| info.0.get(&format!("slave{nth}"))).filter_map(|line| {
        let field = |name: &str| line.split(',').find_map(|pair| pair.strip_prefix(name));
        joined(field("ip=")?, field("port=")?)
    });
    replicas.chain(joined(info.get("master_host"), info.get("master_port"))).collect()
}

/// The error for a node that has rejected a command of a replica.
pub(crate) fn refusal(address: &str, command: &str, error: &str) -> String {
    match error.split(' ').next() {
        Some("ERR" | "NOPERM") => format!(
            "{address} {REFUSES}: it answers {command} with: {error}; grant the link's user +psync +replconf, or use \
             'quorate follow start --scan'"
        ),
        _ => format!("{address} answers {command} with: {error}"),
    }
}

/// Fails if a node does not accept a replica. Since Redis 7.0, this costs the node no snapshot.
pub(crate) async fn check_replication(address: &str, credentials: &Credentials) -> Result<()> {
    let (mut connection, info) = greet(address, credentials).await?;
    // Redis checks the offset after the permissions and its own state. Quorate would ignore an invalid one.
    let next = if info.is_quorate() { (info.position().1 + 1).to_string() } else { "probe".into() };
    let commands = [
        (["REPLCONF", "capa", "eof"], "Unrecognized REPLCONF option"),
        (["PSYNC", info.position().0, &next], "not an integer"),
    ];
    for (words, harmless) in commands {
        // A server may delay its answer until it begins a snapshot.
        match timeout(GREETING, connection.ask(&words)).await {
            Ok(Ok(Reply::Error(error))) if !error.contains(harmless) => {
                return Err(Error::Fatal(refusal(address, words[0], &error)));
            }
            Ok(Err(error)) => return Err(Error::Temporary(format!("{address} does not answer {}: {error}", words[0]))),
            _ => {}
        }
    }
    Ok(())
}

/// Whether the streams of these former shards may go on in the present ones.
pub(crate) async fn continues(now: &Topology, former: &[Shard], credentials: &Credentials) -> bool {
    if !have_same_slots(&now.shards, former) {
        return false;
    }
    for (shard, former) in now.shards.iter().zip(former) {
        // A master that is still alive has moved all its slots to another one.
        if shard.id != former.id
            && now.members.contains(&former.id)
            && !former.nodes.contains(&shard.nodes[0])
            && greet(&shard.nodes[0], credentials).await.is_ok_and(|(_, info)| !is_related(&info, &former.history))
        {
            return false;
        }
    }
    true
}

/// Whether the shards have the same slots.
pub(crate) fn have_same_slots(one: &[Shard], other: &[Shard]) -> bool {
    one.iter().map(|shard| &shard.slots).eq(other.iter().map(|shard| &shard.slots))
}
