//! A tenant's two accounts of memory.
//!
//! | account | counts | limit |
//! |---|---|---|
//! | stored | the replicated state of all its shards | the quota, [`Metrics::memory_limit`] |
//! | local | what its clients cause on this member | [`Metrics::local_limit`] |
//!
//! Both are always reported. Their limits apply in full only to a tenant that is [enforced](Metrics::is_enforced).

use std::sync::atomic::Ordering::Relaxed;

use crate::metrics::Metrics;

impl Metrics {
    /// Applies the tenant's catalog record.
    pub fn set_limits(&self, is_enforced: bool, local_limit: u64) {
        self.limits.local.store(local_limit, Relaxed);
        self.limits.is_enforced.store(is_enforced, Relaxed);
        self.local.set_limit(if is_enforced { local_limit as usize } else { 0 });
        if let Some(cache) = self.limits.code.get() {
            cache.shrink();
        }
    }

    /// Applies the limit of the change log in that record.
    pub fn set_change_log_limit(&self, bytes: Option<u64>) {
        self.limits.change_log.store(bytes.unwrap_or(0), Relaxed);
    }

    /// The disk space for a member's copy of the tenant's change log, if the tenant has a limit of its own.
    #[inline]
    pub fn change_log_limit(&self) -> Option<u64> {
        Some(self.limits.change_log.load(Relaxed)).filter(|bytes| *bytes > 0)
    }

    /// Whether both accounts are enforced. Otherwise they are only reported. Never true for `default`.
    #[inline]
    pub fn is_enforced(&self) -> bool {
        self.limits.is_enforced.load(Relaxed)
    }

    /// The limit of the local account in bytes, even if it is not enforced; 0: none.
    #[inline]
    pub fn local_limit(&self) -> u64 {
        self.limits.local.load(Relaxed)
    }

    /// The bytes in the stored account, as far as this member knows them. 0 for `default`.
    pub fn stored_bytes(&self) -> u64 {
        self.accounting.stored_sizes.total()
    }

    /// The bytes in the local account.
    pub fn local_bytes(&self) -> u64 {
        self.local.bytes() as u64
    }
}
