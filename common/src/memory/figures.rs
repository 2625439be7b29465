//! The figures on which `limits/` decides. The `Metrics` of each member, tenant and replica hold a set of them.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use quorate_keyspace::CodeCache;
use quorate_raft::Signal;

use super::shard_sizes::ShardSizes;

/// A figure that each replica has, and that its member adds up.
#[derive(Debug, Default)]
pub(super) struct Summed {
    own: AtomicU64,
    total: AtomicU64,
}

impl Summed {
    /// Records this replica's part. `of_member` is the same figure of its member.
    #[inline]
    pub(super) fn set(&self, of_member: &Self, bytes: u64) {
        let change = bytes.wrapping_sub(self.own.swap(bytes, SeqCst));
        of_member.total.fetch_add(change, SeqCst);
    }

    #[inline]
    pub(super) fn own(&self) -> u64 {
        self.own.load(SeqCst)
    }

    /// Only for the member.
    #[inline]
    pub(super) fn total(&self) -> u64 {
        self.total.load(SeqCst)
    }
}

/// The state of `limits/ledger.rs` and `limits/unexplained.rs`.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The estimated memory of the data, and that of `default`'s.
    pub(super) data: Summed,
    pub(super) cache_data: Summed,
    /// The estimated memory of all search indexes, and that of `default`'s.
    pub(super) indexes: Summed,
    pub(super) cache_indexes: Summed,
    /// The overhead, also without a policy.
    pub(super) needs: AtomicU64,
    /// The result of `Metrics::rest` at the last sample without a `Hold`.
    pub(super) baseline: AtomicI64,
    /// The unexplained bytes at the last ticks, and those of them that have lasted.
    pub(super) ticks: Mutex<Vec<u64>>,
    pub(super) lasting: AtomicU64,
    /// With a policy: the bytes of the clients and the lasting ones, at the last correction.
    pub(super) buffers: AtomicU64,
    /// See `Metrics::feed_bytes`.
    pub(super) feed_bytes: Arc<AtomicUsize>,
}

/// The state of `limits/`, apart from the ledger.
#[derive(Debug, Default)]
pub(crate) struct Accounting {
    /// The group's policy allows to evict some key.
    pub(super) has_evictable_keys: AtomicBool,
    /// The group's policy evicts only keys with a TTL.
    pub(super) is_policy_volatile: AtomicBool,
    pub(super) documents: Mutex<Documents>,
    /// See `Metrics::note_site_backlog`.
    pub(super) backlog_ppm: AtomicU64,
    /// These are of a shard of `default`, whose limit is the member's.
    pub(super) shares_limit: bool,
    /// For a shard of another tenant: its part of the quota, or 0 while it has all of it.
    pub(super) share: AtomicU64,
    /// The estimated sizes of the shards' keys, and the sizes of all that they store.
    pub(super) shard_sizes: ShardSizes,
    pub(super) stored_sizes: ShardSizes,
    /// See `Metrics::note_excess`.
    pub(super) excess: Summed,
    /// See `Deferred`.
    pub(super) deferred_stored: Summed,
    pub(super) deferred_heap: Summed,
    /// The data of `default`'s replicas whose eviction has paused.
    pub(super) paused_data: Summed,
    /// For a member: how many shards of `default` can evict a key.
    pub(super) evictable_shards: AtomicU64,
    /// The leader's `Room`, while this member has no replica whose memory could decide. Otherwise 0.
    pub(super) fed_room: AtomicU8,
    /// See `Metrics::note_fed_indexes`.
    pub(super) has_fed_indexes: AtomicBool,
    pub(super) naming: Naming,
    /// Only voters cause evictions.
    pub(super) is_learner: AtomicBool,
    /// The limit was exceeded at some time since the last sample.
    pub(super) was_exceeded: AtomicBool,
    pub(super) history: Mutex<History>,
    /// See `Metrics::note_flash_data`.
    pub(super) flash_data: Summed,
    /// For a member: `flash-max-bytes`.
    pub(super) flash_limit: AtomicU64,
    /// See `Metrics::set_peer_limit`; 0: none.
    pub(super) peer_limit: AtomicU64,
    /// See `Metrics::memory_pressure`.
    pub(super) pressure: Signal,
}

/// What a replica or a feed has reported for the text of the error.
#[derive(Debug, Default)]
pub(super) struct Naming {
    /// The shard has reached `level::NAMED_LIMITS`.
    pub(super) is_on: AtomicBool,
    /// The leader's `DataLimit`, while this member has no replica.
    pub(super) fed_limit: AtomicU8,
}

/// The documents in a replica's indexes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Documents {
    pub(super) all: u64,
    pub(super) with_ttl: u64,
    /// The documents that the replica can evict now. The sum of its tenant includes them.
    pub(super) evictable: u64,
    /// The memory of those whose eviction its site defers. The sum of its tenant includes it.
    pub(super) deferred_bytes: u64,
}

/// When the limit was exceeded, for the log and for INFO.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The log has reported the limit, and not yet that there is room again.
    pub(super) is_reported: bool,
    /// The time of the last sample, if that was above the limit.
    pub(super) exceeded_at_ms: Option<u64>,
    /// Time above the limit: since it was last reached, and in total.
    pub(super) current_ms: u64,
    pub(super) total_ms: u64,
}

/// What the tenant's catalog record says. The statistics of a tenant and of all its shards share it.
#[derive(Debug, Default)]
pub(crate) struct TenantLimits {
    pub(super) is_enforced: AtomicBool,
    pub(super) local: AtomicU64,
    pub(super) change_log: AtomicU64,
    /// See `Metrics::index_limit` and `Metrics::index_bytes`.
    pub(super) index_limit: AtomicU64,
    pub(super) index_bytes: AtomicU64,
    /// The documents that the tenant's replicas on this member can evict from their indexes.
    pub(super) evictable_documents: AtomicU64,
    /// The part of `index_bytes` whose eviction the tenant's site defers.
    pub(super) deferred_index_bytes: AtomicU64,
    /// See `Metrics::index_limit_exceeded`.
    pub(super) index_limit_exceeded: Signal,
    /// See `Metrics::code_cache`.
    pub(super) code: OnceLock<Arc<CodeCache>>,
}
