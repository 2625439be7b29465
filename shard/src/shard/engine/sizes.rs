//! Reports a replica's memory to the accounts of its tenant and member.

use std::sync::atomic::Ordering::Relaxed;

use quorate_common::allocator;
use quorate_common::memory::{Deferred, Hold};
use quorate_keyspace::{FlashUsage, Keyspace, View};

use super::Engine;

/// Whether a replica can make room.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Eviction {
    #[default]
    NoPolicy,
    NoKeys,
    Possible,
    /// It evicts nothing while it loads an import, or while its site cannot collect its tombstones.
    Stalled,
}

/// What is read under the keyspace's lock, and [recorded](Engine::note_data) once the removed data is freed. The
/// default is that of no replica.
#[derive(Clone, Copy, Default)]
pub(super) struct DataSize {
    bytes: u64,
    outbox_bytes: u64,
    eviction: Eviction,
    is_policy_volatile: bool,
    deferred: Deferred,
    /// The merged bytes among those that a site defers, and all bytes of its data.
    backlog_bytes: u64,
    stored_bytes: u64,
}

impl Engine {
    /// The estimated memory of the replica's data. The tables of the meta group are the member's overhead instead.
    pub(in crate::shard) fn memory_of(&self, view: &View) -> u64 {
        self.memory_with(view, self.uses_flash().then(|| view.flash_usage()))
    }

    /// Like [`Engine::memory_of`], with the usage of a replica that uses flash.
    pub(super) fn memory_with(&self, view: &View, usage: Option<FlashUsage>) -> u64 {
        let tables = if cfg!(madsim) || self.memory.measures_process() { 0 } else { view.table_bytes() };
        tables + usage.map_or_else(|| view.heap_bytes(), |usage| usage.memory().saturating_sub(view.table_bytes()))
    }

    /// Measures the keyspace after a change. Call it before [`Engine::note_size`].
    pub(super) fn measure(&self, keyspace: &mut Keyspace) -> DataSize {
        let merged = keyspace.take_merged_bytes();
        let bytes = self.memory_with(keyspace, None);
        let mut size = DataSize { bytes, outbox_bytes: keyspace.outbox_bytes(), ..DataSize::default() };
        let Some(policy) = keyspace.settings().policy() else { return size };
        size.is_policy_volatile = policy.is_volatile;
        size.eviction = match () {
            () if keyspace.policy_covers_keys() => Eviction::Possible,
            () if keyspace.staged_keys() > 0 => Eviction::Stalled,
            () => Eviction::NoKeys,
        };
        let Some(sites) = keyspace.sites() else { return size };

        let mut site = self.site_eviction.lock();
        if self.memory.fits_without_deferring() && self.memory.do_indexes_fit_easily() {
            site.settle();
        }
        size.deferred = site.follow(keyspace, sites, merged);
        size.backlog_bytes = site.backlog();
        size.stored_bytes = keyspace.stored_bytes();
        if self.uses_flash() {
            // The sweep makes room for merged keys.
            size.deferred.heap_bytes = size.deferred.heap_bytes.min(keyspace.tombstone_sizes().stored_bytes);
        }
        if size.eviction == Eviction::Possible && site.has_stalled(keyspace.now_ms()) {
            size.eviction = Eviction::Stalled;
        }

        // Otherwise the new sizes would count for a moment.
        self.memory.defer_at_least(size.deferred);
        self.memory.note_site_backlog(size.backlog_bytes, size.stored_bytes);
        size
    }

    /// Records the size of the data, and whether keys can be evicted. Invariant: see
    /// [`Metrics::note_data`](super::Metrics::note_data).
    pub(super) fn note_data(&self, size: DataSize) {
        let DataSize { bytes, outbox_bytes, eviction, is_policy_volatile, deferred, backlog_bytes, stored_bytes } =
            size;

        // Otherwise `note_flash` has recorded the part that is in memory.
        if !self.uses_flash() {
            self.memory.note_data(bytes);
        }
        self.outbox_charge.set(outbox_bytes as usize);
        self.memory.note_deferred(deferred);
        self.memory.note_site_backlog(backlog_bytes, stored_bytes);
        self.memory.note_paused_data(if eviction == Eviction::Stalled { self.memory.own_data() } else { 0 });
        self.memory.note_volatile_policy(is_policy_volatile);
        self.memory.note_evictable(eviction == Eviction::Possible);

        let has_policy = eviction != Eviction::NoPolicy;
        if self.has_policy.swap(has_policy, Relaxed) != has_policy {
            self.memory.overhead.set(if has_policy { self.memory.fixed_overhead.get() } else { 0 });
            if self.memory.measures_process() {
                allocator::count_finely(has_policy);
            }
            self.reconfigured.notify();
        }
    }

    /// Follows the beginning or the end of a move. The released keys count as the other shard's data, and no longer as
    /// this one's.
    pub(super) fn hold_released(&self, view: &View) {
        let released = view.layout().released().and_then(|outgoing| view.released(outgoing.number));
        *self.released.lock() = released.map(|keys| Hold::at_most(2 * keys.heap_bytes()));
    }

    /// Records the shard's part of the tenant's data, for the quota and for `flash-ram`.
    pub(in crate::shard) fn note_size(&self, view: &View) {
        self.memory.note_size(view, !self.is_fed());
        self.note_share(view);
    }
}
