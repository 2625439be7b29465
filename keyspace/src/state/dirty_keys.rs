//! The *dirty set*: the keys of database 0 that have changed since this replica's indexer last looked. It is no part of
//! the state.
//!
//! Only keys with a watched prefix are listed, so a tenant without an index pays one comparison for each write.

use crate::base::wire;

/// The list stops growing at this size. The indexer then compares all keys instead.
const MAX_BYTES: usize = 16 << 20;

/// Prefixes of keys. Invariant: they are sorted, and none begins with another.
#[derive(Default)]
pub(crate) struct Prefixes(Vec<Vec<u8>>);

impl Prefixes {
    pub(crate) fn new(mut prefixes: Vec<Vec<u8>>) -> Self {
        prefixes.sort_unstable();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier));
        Self(prefixes)
    }

    /// Whether a key begins with one of them.
    #[inline]
    pub(crate) fn cover(&self, key: &[u8]) -> bool {
        // A prefix of the key sorts before it, and no other prefix can lie between the two.
        let earlier = self.0.partition_point(|prefix| prefix.as_slice() <= key);
        self.0[..earlier].last().is_some_and(|prefix| key.starts_with(prefix))
    }
}

/// The changed keys, in the order of their changes. A key can occur several times.
#[derive(Default)]
pub(crate) struct DirtyKeys {
    prefixes: Prefixes,
    /// Each key after its length.
    bytes: Vec<u8>,
    /// Where the last key begins.
    last_at: usize,
    has_overflowed: bool,
}

impl DirtyKeys {
    /// Lists the keys with these prefixes from now on.
    pub(crate) fn watch(&mut self, prefixes: Vec<Vec<u8>>) {
        self.prefixes = Prefixes::new(prefixes);
    }

    #[inline]
    pub(crate) fn is_watching(&self) -> bool {
        !self.prefixes.0.is_empty()
    }

    /// Records that a key changes.
    #[inline(never)]
    pub(crate) fn add(&mut self, key: &[u8]) {
        if !self.prefixes.cover(key) || self.has_overflowed {
            return;
        }

        let is_repeated = !self.bytes.is_empty() && wire::bytes_at(&self.bytes, self.last_at).0 == key;
        if is_repeated {
            return;
        }
        if self.bytes.len() + key.len() > MAX_BYTES {
            self.has_overflowed = true;
            self.bytes = Vec::new();
            return;
        }

        self.last_at = self.bytes.len();
        wire::put_bytes(&mut self.bytes, key);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty() && !self.has_overflowed
    }

    /// Empties the set, and returns its keys, each after its length. `None` if there were too many.
    pub(crate) fn take(&mut self) -> Option<Vec<u8>> {
        let has_overflowed = std::mem::take(&mut self.has_overflowed);
        let bytes = std::mem::take(&mut self.bytes);
        (!has_overflowed).then_some(bytes)
    }
}
