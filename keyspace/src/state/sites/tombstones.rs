//! The memory of a site's tombstones. Eviction cannot free it: an evicted key leaves its shadow behind until all peers
//! have acknowledged the removal.

use crate::state::db::Slots;
use crate::state::view::View;

/// The approximate size of an element's tombstone.
const ELEMENT_BYTES: u64 = 32;
/// Tombstones are excessive above one of this many parts of the keys and shadows, which is a quarter of the rest.
const EXCESSIVE_PARTS: u64 = 5;

/// An estimate of a site's tombstones, up to the size at which they are excessive. Not part of the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tombstones {
    /// Their part of [`View::stored_bytes`].
    pub stored_bytes: u64,
    /// Their part of [`View::heap_bytes`].
    pub heap_bytes: u64,
    /// Whether there are more, so that further evictions would replace all keys with tombstones.
    pub is_excessive: bool,
}

impl View {
    /// All 0 unless the tenant is a site.
    pub fn tombstone_sizes(&self) -> Tombstones {
        let Some(sites) = &self.sites else { return Tombstones::default() };
        let shadows: u64 = self.shadows.iter().map(Slots::len).sum();
        let deleted_keys = shadows.saturating_sub(self.keys());
        let elements = self.shadow_state.tombstones(sites.buckets).saturating_sub(deleted_keys);

        // The shadow of a deleted key counts like the average one.
        let measure = |size: fn(&Slots) -> u64| {
            let of_shadows: u64 = self.shadows.iter().map(size).sum();
            let bytes = of_shadows.min(of_shadows / shadows.max(1) * deleted_keys + elements * ELEMENT_BYTES);
            let most = self.charged().map(size).sum::<u64>() / EXCESSIVE_PARTS;
            (bytes.min(most), bytes > most)
        };
        let ((stored_bytes, exceeds_stored), (heap_bytes, exceeds_heap)) =
            (measure(Slots::stored_bytes), measure(Slots::heap_bytes));
        Tombstones { stored_bytes, heap_bytes, is_excessive: exceeds_stored || exceeds_heap }
    }
}
