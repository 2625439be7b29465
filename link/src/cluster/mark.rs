//! Reads which slots the masters of a cluster own, and the values that reveal a migration.

use std::collections::BTreeMap;

use crate::address::{host_of, join_address};
use crate::connection::{Connection, Reply};
use crate::description::{SlotRange, SourceShard};
use crate::error::Result;

/// The values that change on a master when keys leave it. If two marks agree in these, no key has left between them.
#[derive(Clone)]
pub(super) struct Mark {
    /// The slots that the master claims.
    pub(super) slots: Vec<SlotRange>,
    /// How often the master has run MIGRATE.
    pub(super) migrations: u64,
    /// The end of its stream before the other fields were read. So the mark covers the stream up to here.
    pub(super) offset: u64,
}

impl Mark {
    /// Asks the master with this id for its mark.
    pub(super) async fn read(connection: &mut Connection, id: &str) -> Result<Self> {
        let offset = connection.section("replication").await?.offset();
        let migrations = connection.section("commandstats").await?.calls("migrate");
        let slots = slots_of(&read_owners(connection).await?, id);
        Ok(Self { slots, migrations, offset })
    }
}

/// Returns the masters with slots, as one node sees them, in the order of their slots.
pub(super) async fn read_owners(connection: &mut Connection) -> Result<Vec<SourceShard>> {
    let ranges = connection.call(&["CLUSTER", "SLOTS"]).await?;

    // Each node is a host, a port and an id. An empty host stands for that of the node that replies.
    let own_host = host_of(&connection.address).unwrap_or_default();
    let address_of = |node: &Reply| {
        let [host, port, ..] = node.items() else { return None };
        join_address(if host.text().is_empty() { own_host } else { host.text() }, port.text())
    };

    let mut by_address = BTreeMap::<String, SourceShard>::new();
    for range in ranges.items() {
        let [first, last, master, replicas @ ..] = range.items() else { continue };
        let (Ok(first), Ok(last)) = (first.text().parse(), last.text().parse()) else { continue };
        let Some(address) = address_of(master) else { continue };

        let shard = by_address.entry(address.clone()).or_default();
        // Before Redis 4.0, the reply has no ids.
        shard.id = master.items().get(2).map_or("", Reply::text).to_owned();
        shard.nodes = [address].into_iter().chain(replicas.iter().filter_map(address_of)).collect();
        shard.slots.push((first, last));
        shard.slots.sort_unstable();
    }

    let mut shards: Vec<SourceShard> = by_address.into_values().collect();
    shards.sort_by(|one, other| one.slots.cmp(&other.slots));
    Ok(shards)
}

/// Returns the slots of the master with this id.
pub(super) fn slots_of(owners: &[SourceShard], id: &str) -> Vec<SlotRange> {
    owners.iter().filter(|shard| shard.id == id).flat_map(|shard| shard.slots.clone()).collect()
}
