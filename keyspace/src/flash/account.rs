//! Counts the memory of handles and their caches.
//!
//! Each bucket of a database has an account, so the counts follow moves and flushes. They never influence a result.

use std::sync::atomic::{AtomicI64, AtomicU32, Ordering::Relaxed};

use triomphe::Arc;

use crate::base::hasher::Hasher;

/// The memory of a bucket's live handles. A count can be negative for a moment, while a load races with the sweep.
pub(crate) struct Account {
    /// Decoding needs it, and a handle has no other way to its view.
    pub(crate) hasher: Hasher,
    index: AtomicI64,
    cached: AtomicI64,
}

impl Account {
    pub(crate) fn new(hasher: Hasher) -> Arc<Self> {
        Arc::new(Self { hasher, index: AtomicI64::new(0), cached: AtomicI64::new(0) })
    }

    pub(crate) fn index_bytes(&self) -> u64 {
        self.index.load(Relaxed).max(0).unsigned_abs()
    }

    pub(crate) fn cached_bytes(&self) -> u64 {
        self.cached.load(Relaxed).max(0).unsigned_abs()
    }
}

/// In place of the cached bytes of a charge that has ended.
const RETIRED: u32 = u32::MAX;

/// What one handle counts in an account. It is *retired* when the live keyspace drops the handle, because the sweep cannot
/// free what only a view holds.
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
        if self.cached.fetch_update(Relaxed, Relaxed, |cached| cached.checked_add(bytes)).is_ok() {
            self.account.cached.fetch_add(bytes.into(), Relaxed);
        }
    }

    /// Needs `&mut`, so that no other thread can retire the charge meanwhile.
    pub(crate) fn remove_cached(&mut self, bytes: u64) {
        let cached = self.cached.get_mut();
        if *cached != RETIRED {
            let bytes = bytes.min(u64::from(*cached)) as u32;
            *cached -= bytes;
            self.account.cached.fetch_sub(bytes.into(), Relaxed);
        }
    }

    pub(crate) fn retire(&self) {
        let cached = self.cached.swap(RETIRED, Relaxed);
        if cached != RETIRED {
            self.account.cached.fetch_sub(cached.into(), Relaxed);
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
