//! Keeps this member's clients from storing more than another member can hold.
//!
//! A replica applies all entries, whatever its own limit is. So each member announces its *capacity*, and the others
//! add up the shards that it has. If these reach the capacity, they count as full: they evict keys, or reject growing
//! writes. That needs no message from the full member, so it also protects a learner, a member that lags, and one that
//! is down.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_common::metrics::process::format_size;
use quorate_keyspace::View;
use quorate_raft::{MemberId, ReplicaRole};

use super::Member;
use crate::shard::Shard;

/// The memory that each replica of a shard needs. Its indexes count as far as this member has built them.
struct ShardSize {
    shard: Arc<Shard>,
    bytes: u64,
    /// It belongs to `default`, and can evict all its keys. So it makes room for all others.
    is_cache: bool,
    /// The members with a replica.
    holders: BTreeSet<MemberId>,
}

impl ShardSize {
    /// Whether the shard must fit on a member. A read replica limits no write: it unloads its data instead.
    fn must_fit_on(&self, id: MemberId) -> bool {
        self.holders.contains(&id) && self.shard.group().role_of(id) != Some(ReplicaRole::ReadReplica)
    }
}

/// A member that may run out of memory before this one.
struct Peer {
    id: MemberId,
    capacity: u64,
    data_bytes: u64,
    /// The part of the data in shards that are caches.
    cache_bytes: u64,
}

impl Peer {
    /// How large one of its shards may be. Each may grow into all the room, and has to free its part of an excess.
    fn limit_for(&self, shard: &ShardSize) -> u64 {
        let other_bytes = self.data_bytes - self.cache_bytes;
        let used = if shard.is_cache { self.cache_bytes } else { other_bytes };
        let available = if shard.is_cache { self.capacity.saturating_sub(other_bytes) } else { self.capacity };

        match available.checked_sub(used) {
            Some(room) => shard.bytes + room,
            None => (u128::from(shard.bytes) * u128::from(available) / u128::from(used)) as u64,
        }
    }

    fn is_nearly_full(&self) -> bool {
        self.data_bytes > self.capacity - self.capacity / 50
    }
}

fn can_evict_all_keys(view: &View) -> bool {
    view.policy_covers_keys() && view.settings().policy().is_some_and(|policy| !policy.is_volatile)
}

impl Member {
    /// Gives each replica the limit that follows from the other members' capacities. Returns whether any of them is
    /// half full, so that the next call should follow soon.
    pub fn follow_peer_capacities(&self) -> bool {
        let shards = self.shard_sizes();
        let peers = self.endangered_peers(&shards);

        for size @ ShardSize { shard, bytes, .. } in &shards {
            let engine = shard.executor().engine();
            let limits = peers.iter().filter(|peer| size.must_fit_on(peer.id)).map(|peer| peer.limit_for(size));
            let limit = limits.min().filter(|_| !engine.is_fed() && !engine.uses_flash());
            engine.memory().set_peer_limit(limit);
            if limit.is_some_and(|limit| *bytes > limit) {
                shard.executor().want_room();
            }
        }
        peers.iter().any(|peer| peer.data_bytes > peer.capacity / 2)
    }

    /// Tells the headroom how many other members propose entries for this member's replicas, and so spend its memory.
    pub fn count_other_leaders(&self) {
        let tenants = self.tenants.all();
        let shards = tenants.iter().flat_map(|tenant| tenant.shards());
        let replicas = shards.filter(|shard| !shard.executor().engine().is_fed());

        let mut leaders = BTreeSet::from_iter(replicas.filter_map(|shard| shard.group().leader_id()));
        leaders.remove(&self.id());
        self.metrics.local.headroom().set_other_leaders(leaders.len() as u32);
    }

    /// A warning for each other member whose capacity limits the data.
    pub fn peer_capacity_warnings(&self) -> Vec<String> {
        let warning = |Peer { id, capacity, .. }: Peer| {
            format!(
                "the memory-limit of member {id} allows only {} of data, so its shards evict keys or reject commands that need \
                 memory. Give it more memory, delete keys, or remove it",
                format_size(capacity)
            )
        };
        self.endangered_peers(&self.shard_sizes()).into_iter().filter(Peer::is_nearly_full).map(warning).collect()
    }

    fn shard_sizes(&self) -> Vec<ShardSize> {
        let size_of = |shard: Arc<Shard>| {
            let group = shard.group();
            let replicas: BTreeSet<MemberId> = match group.is_dependent() {
                true => group.placement().replicas.into_keys().collect(),
                false => group.members().into_iter().map(|(id, ..)| id).collect(),
            };
            let holders = &replicas - &group.witnesses();
            let engine = shard.executor().engine();
            let is_cache = engine.memory().shard_sizes().is_none() && engine.known(can_evict_all_keys);
            let bytes = engine.replica_bytes() + engine.memory().own_index_bytes();
            ShardSize { bytes, is_cache, holders, shard }
        };
        self.tenants.all().iter().flat_map(|tenant| tenant.shards()).map(size_of).collect()
    }

    /// The members with less capacity or more data than this one. Its own limits protect the others.
    fn endangered_peers(&self, shards: &[ShardSize]) -> Vec<Peer> {
        let held_by = |id: MemberId| shards.iter().filter(move |shard| shard.holders.contains(&id));
        let own_capacity = self.metrics.local.headroom().capacity().unwrap_or(u64::MAX);
        let own_data: u64 = held_by(self.id()).map(|shard| shard.bytes).sum();

        let peers = self.roster.capacities().into_iter().map(|(id, capacity)| Peer {
            id,
            capacity,
            data_bytes: held_by(id).map(|shard| shard.bytes).sum(),
            cache_bytes: held_by(id).filter(|shard| shard.is_cache).map(|shard| shard.bytes).sum(),
        });
        peers.filter(|peer| peer.capacity < own_capacity || peer.data_bytes > own_data).collect()
    }
}
