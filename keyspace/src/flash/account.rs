//! Counts the memory of handles and their caches.
//!
//! Each bucket of a database has an account, so the counts follow moves and flushes. They never influence a result.

use std::sync::atomic::{AtomicI64, AtomicU32, Ordering::Relaxed};

use triomphe::Arc;

use crate::base::hasher::Hasher;

/// A larger value that loads as a whole stays in memory while it is in use, unless the member is short of memory.
pub(crate) const LARGE_VALUE: u64 = 16 << 20;

/// The memory of a bucket's live handles. A count can be negative for a moment, while a load races with the sweep.
pub(crate) struct Account {
    /// Decoding needs it, and a handle has no other way to its view.
    pub(crate) hasher: Hasher,
    index: AtomicI64,
    /// The caches, without those of large values.
    cached: AtomicI64,
    large: AtomicI64,
}

impl Account {
    pub(crate) fn new(hasher: Hasher) -> Arc<Self> {
        Arc::new(Self { hasher, index: AtomicI64::new(0), cached: AtomicI64::new(0), large: AtomicI64::new(0) })
    }

    pub(crate) fn index_bytes(&self) -> u64 {
        self.index.load(Relaxed).max(0).unsigned_abs()
    }

    pub(crate) fn cached_bytes(&self) -> u64 {
        self.cached.load(Relaxed).max(0).unsigned_abs()
    }

    pub(crate) fn large_bytes(&self) -> u64 {
        self.large.load(Relaxed).max(0).unsigned_abs()
    }

    /// Records that the cache of a handle has changed its size.
    fn resize_cache(&self, before: u32, after: u32) {
        let count_of = |bytes: u32| if u64::from(bytes) > LARGE_VALUE { &self.large } else { &self.cached };
        count_of(after).fetch_add(after.into(), Relaxed);
        count_of(before).fetch_sub(before.into(), Relaxed);
    }
}

/// In place of the cached bytes of a charge that has ended.
const RETIRED: u32 = u32::MAX;

/// What one handle counts in an account. It is *retired* when the live keyspace drops the handle, because the sweep
/// cannot free what only a view holds.
pub(crate) struct Charge {
    pub(crate) account: Arc<Account>,
    index: u32,
    cached: AtomicU32,
}

impl Charge {
    pub(crate) fn new(account: &Arc<Account>, index_bytes: usize) -> Self {
        let index = index_bytes as u32;
        account.index.fetch_add(index.into(), Relaxed);
        Self { account: account.clone(), index, cached: AtomicU32::new(0) }
    }

    /// A charge for a temporary handle, which counts nothing.
    pub(crate) fn retired(account: &Arc<Account>) -> Self {
        Self { account: account.clone(), index: 0, cached: AtomicU32::new(RETIRED) }
    }

    pub(crate) fn add_cached(&self, bytes: u64) {
        let bytes = bytes as u32;
        // The sum overflows if the charge is retired.
        if let Ok(before) = self.cached.try_update(Relaxed, Relaxed, |cached| cached.checked_add(bytes)) {
            self.account.resize_cache(before, before + bytes);
        }
    }

    /// Needs `&mut`, so that no other thread can retire the charge meanwhile.
    pub(crate) fn remove_cached(&mut self, bytes: u64) {
        let cached = self.cached.get_mut();
        if *cached != RETIRED {
            let bytes = bytes.min(u64::from(*cached)) as u32;
            self.account.resize_cache(*cached, *cached - bytes);
            *cached -= bytes;
        }
    }

    pub(crate) fn retire(&self) {
        let cached = self.cached.swap(RETIRED, Relaxed);
        if cached != RETIRED {
            self.account.resize_cache(cached, 0);
            self.account.index.fetch_sub(self.index.into(), Relaxed);
        }
    }

    /// A rollback can make a retired handle live again. The sweep then replaces it.
    pub(crate) fn is_retired(&self) -> bool {
        self.cached.load(Relaxed) == RETIRED
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.retire();
    }
}
