//! Builds the [`Topology`] of a cluster by asking each of its masters.
//!
//! No single node knows it. CLUSTER SLOTS omits masters without slots, although they may have received keys already,
//! and only a node's own line in CLUSTER NODES shows its open migrations.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use futures_util::future::{join_all, try_join_all};

use super::Topology;
use super::mark::{Mark, read_owners, slots_of};
use crate::address::{Credentials, join_address};
use crate::connection::{Info, Node, Reply, greet};
use crate::description::{SLOTS, SourceShard};
use crate::error::{Error, Result};

/// How a cluster names its nodes to clients. A certificate may be valid only for the host name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Naming {
    IpAddresses,
    HostNames,
}

/// A master's answers about itself.
struct MasterReport {
    info: Info,
    mark: Mark,
    has_atomic_migration: bool,
    /// Its reply to CLUSTER NODES.
    nodes: Reply,
}

impl MasterReport {
    /// Asks the master of a shard. Connects to it, unless it is `connected` already.
    async fn ask(shard: &SourceShard, connected: Option<Node>, credentials: &Credentials) -> Result<Self> {
        let Node { mut connection, info } = match connected {
            Some(node) => node,
            None => greet(shard.address(), credentials).await?,
        };

        // The mark comes first, so that a migration is either open below, or changes the mark later.
        let mark = Mark::read(&mut connection, &shard.id).await?;
        let nodes = connection.ask(&["CLUSTER", "NODES"]).await?;
        let cluster = Info::of(&connection.ask(&["CLUSTER", "INFO"]).await?);

        // One field of Valkey, and two of Redis.
        let activity = [
            info.get("mem_cluster_slot_import"),
            cluster.get("cluster_slot_migration_active_tasks"),
            cluster.get("cluster_slot_migration_active_trim_running"),
        ];
        let has_atomic_migration = activity.iter().any(|value| !matches!(*value, "" | "0"));
        Ok(Self { info, mark, has_atomic_migration, nodes })
    }
}

impl Topology {
    /// Asks every master of the cluster. `nodes` are connected already; the most trusted comes first.
    pub(crate) async fn survey(mut nodes: Vec<Node>, credentials: &Credentials) -> Result<Self> {
        let owners = complete_owners(&mut nodes).await?;
        let has_ip_addresses = owners[0].address().parse::<SocketAddr>().is_ok();
        let naming = if has_ip_addresses { Naming::IpAddresses } else { Naming::HostNames };

        let mut requests = Vec::new();
        for shard in &owners {
            let connected = nodes.iter().position(|node| node.connection.address == shard.address());
            requests.push(MasterReport::ask(shard, connected.map(|at| nodes.swap_remove(at)), credentials));
        }
        let reports = try_join_all(requests).await?;

        let mut topology = Self::default();
        let mut slotless = BTreeMap::new();
        for (shard, report) in owners.iter().zip(reports) {
            slotless.extend(topology.read_nodes(shard, &report.nodes, naming));
            topology.add(shard.clone(), report, &owners)?;
        }

        topology.survey_slotless(slotless, &owners, naming, credentials).await?;
        Ok(topology)
    }

    /// Asks the masters without slots, whose `addresses` are given by id. Those that may have keys become shards.
    async fn survey_slotless(
        &mut self,
        addresses: BTreeMap<String, String>,
        owners: &[SourceShard],
        naming: Naming,
        credentials: &Credentials,
    ) -> Result<()> {
        let mut masters = Vec::new();
        for (id, address) in addresses {
            let is_owner = owners.iter().any(|owner| owner.id == id);
            let is_relevant = self.live_nodes.contains(&id) || self.is_migration_target(&id);
            if !is_owner && is_relevant {
                masters.push(SourceShard { nodes: vec![address], id, ..SourceShard::default() });
            }
        }

        let mut requests = Vec::new();
        for shard in &masters {
            requests.push(MasterReport::ask(shard, None, credentials));
        }
        let reports = join_all(requests).await;

        for (shard, report) in masters.into_iter().zip(reports) {
            let report = match report {
                Ok(report) if report.info.is_master() => report,
                // The target of a migration may have keys, so the link needs its answer.
                Err(error) if self.is_migration_target(&shard.id) => return Err(error),
                _ => continue,
            };
            self.read_nodes(&shard, &report.nodes, naming);

            let has_keys = report.info.fields.values().any(|line| line.starts_with("keys="));
            let claims_slots = !report.mark.slots.is_empty();
            if has_keys || claims_slots || self.is_migration_target(&shard.id) {
                self.add(shard, report, owners)?;
            } else {
                self.empty_masters.push(shard);
            }
        }
        Ok(())
    }

    fn is_migration_target(&self, id: &str) -> bool {
        self.open_migrations.values().any(|target| target == id)
    }

    /// Adds a shard. Fails if its master claims other slots than `owners` gives it.
    fn add(&mut self, shard: SourceShard, report: MasterReport, owners: &[SourceShard]) -> Result<()> {
        if report.mark.slots != slots_of(owners, &shard.id) {
            let node = shard.address();
            return Err(Error::Temporary(format!("the cluster does not agree yet on the slots of {node}")));
        }

        self.has_atomic_migration |= report.has_atomic_migration;
        self.marks.push(report.mark);
        self.shards.push(shard);
        Ok(())
    }

    /// Records the live nodes and the open migrations in a master's reply to CLUSTER NODES. Returns the addresses of
    /// the masters without slots, by id.
    fn read_nodes(&mut self, shard: &SourceShard, reply: &Reply, naming: Naming) -> BTreeMap<String, String> {
        if let Reply::Error(error) = reply {
            self.visibility_warning = Some(format!(
                "{} rejects CLUSTER NODES ({error}), so the link cannot find keys that have moved to a master without \
                 slots: grant its user +cluster|nodes",
                shard.address()
            ));
        }

        let mut slotless = BTreeMap::new();
        for line in reply.text().lines() {
            let words: Vec<_> = line.split(' ').collect();
            let [id, address, flags, _, _, _, _, _, ref slots @ ..] = words[..] else { continue };
            let has_flag = |flag: &str| flags.split(',').any(|other| other == flag);

            if !has_flag("fail") {
                self.live_nodes.insert(id.to_owned());
            }
            if has_flag("master")
                && slots.is_empty()
                && let Some(address) = client_address(address, naming)
            {
                slotless.insert(id.to_owned(), address);
            }
            self.open_migrations.extend(slots.iter().filter_map(|word| parse_migration(word, id)));
        }
        slotless
    }
}

/// Returns the masters with slots, according to the first node that knows an owner for every slot.
async fn complete_owners(nodes: &mut [Node]) -> Result<Vec<SourceShard>> {
    let mut first_failure = None;
    for Node { connection, .. } in nodes {
        let owners = read_owners(connection).await?;
        let slots: u64 = owners.iter().map(SourceShard::slot_count).sum();
        if slots == SLOTS {
            return Ok(owners);
        }
        first_failure
            .get_or_insert(format!("the cluster at {} serves only {slots} of 16384 slots", connection.address));
    }
    Err(Error::Temporary(first_failure.unwrap_or_default()))
}

/// Parses `[SLOT->-TARGET]` or `[SLOT-<-SOURCE]` in the line of the node `own_id`. Returns the slot, and the id of its
/// target.
fn parse_migration(word: &str, own_id: &str) -> Option<(u16, String)> {
    let migration = word.strip_prefix('[')?.strip_suffix(']')?;
    let (slot, target) = match migration.split_once("->-") {
        Some(outgoing) => outgoing,
        None => (migration.split_once("-<-")?.0, own_id),
    };
    Some((slot.parse().ok()?, target.to_owned()))
}

/// Returns the address for clients in `IP:PORT[@BUS[,NAME]]`.
fn client_address(text: &str, naming: Naming) -> Option<String> {
    let (ip, port) = text.split('@').next()?.rsplit_once(':')?;
    let name = text.split(',').nth(1).filter(|name| naming == Naming::HostNames && !name.is_empty());
    join_address(name.unwrap_or(ip), port)
}
