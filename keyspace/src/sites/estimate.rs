//! How much a tenant would grow if it became a site.

use crate::base::hasher::Rng;
use crate::item::{Head, Item, NEVER};
use crate::state::sites::shadow::{Rules, Shadow, why_unsupported};
use crate::state::sites::touches::Touched;
use crate::state::view::View;
use crate::trie::Keyed;
use crate::types::cells::{Author, Cells, Encoding};

/// About this many small keys get a shadow on trial.
const SAMPLES: u64 = 2000;
/// A collection with more elements is no sample. It takes too long, and one such key can outweigh all others.
const SAMPLED_ELEMENTS: usize = 1024;

/// The size of a shard's keys, and the size that their shadows would add.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Growth {
    /// The keys, as a quota counts them.
    pub stored_bytes: u64,
    /// The shadows, likewise.
    pub added_stored_bytes: u64,
    /// The shadows in memory.
    pub added_heap_bytes: u64,
}

impl View {
    /// Estimates the shadows of all keys. It reads each key, and may wait for flash.
    pub fn growth_as_site(&self) -> Growth {
        let (every, mut rng) = (self.keys().div_ceil(SAMPLES).max(1), Rng::new(self.revision));
        let (mut stored, mut heap) = (0, 0);
        for item in self.dbs.iter().flat_map(|keys| keys.scan()) {
            let (bytes, weight) = if item.as_str().is_none() && item.elements() > SAMPLED_ELEMENTS {
                ([self.large_shadow_bytes(&item); 2], 1)
            } else if rng.below(every) == 0 && why_unsupported(&item).is_none() {
                (self.shadow_bytes(&item), every)
            } else {
                continue;
            };
            (stored, heap) = (stored + bytes[0] * weight, heap + bytes[1] * weight);
        }
        Growth { stored_bytes: self.stored_bytes(), added_stored_bytes: stored, added_heap_bytes: heap }
    }

    /// Builds the shadow of a key. Returns its stored size, and its size in memory.
    fn shadow_bytes(&self, item: &Item) -> [u64; 2] {
        let author = Author { site: u16::MAX, revision: self.revision + 1, now_ms: self.now_ms };
        let mut cells = Cells::new(author.revision);
        let rules = Rules { hasher: self.hasher, level: self.level, is_copy: false };
        Shadow::new(&mut cells, author, rules, &|_, _| true).record(Some(item), &Touched::WHOLE, false);

        let sizes = Item::object(Head::new(item.key(), author.revision, NEVER, 0, 0), item.key(), cells.into()).sizes();
        [sizes.stored, sizes.heap]
    }

    /// Estimates the size of a large key's shadow from the number of its elements, and the bytes that cells repeat of
    /// them.
    fn large_shadow_bytes(&self, item: &Item) -> u64 {
        let each = if Encoding::at(self.level) == Encoding::Packed { 5 } else { 36 };
        let mut names = 0;
        if !matches!(item.type_name(), "list" | "stream") {
            item.for_each_element(|parts| names += parts.first().map_or(0, |name| name.len()));
        }
        (names + each * item.elements()) as u64
    }
}
