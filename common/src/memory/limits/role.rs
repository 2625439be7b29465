//! Says whose figures a [`Metrics`] holds.
//!
//! A member has one `Metrics` for each tenant, which also serves the tenant's primary shard, and one for each further
//! shard. That of `default` is the member's own. The same method often means something else for each [`Role`]:
//!
//! | role | its field `memory_limit` | that limit applies to | [`Metrics::shard_sizes`] |
//! |---|---|---|---|
//! | `Member` | `maxmemory` | what the ledger counts | `None` |
//! | `ShardOfDefault` | `maxmemory` | the same, so it asks the member | `None` |
//! | `OtherTenant` | the tenant's quota | the size of the tenant's data | `Some` |
//!
//! Despite its name, that field is never the setting `memory-limit`, which [`Metrics::process_limit`] returns.
//!
//! A figure that the member adds up is a [`Summed`]. Each replica reads its part with `own()`. Invariant: `total()` is
//! valid only in the member's metrics, so reach it through [`Metrics::of_member`] unless the role is known.

use std::sync::Arc;

use crate::memory::figures::Summed;
use crate::metrics::Metrics;

/// The owner of a [`Metrics`].
#[derive(Clone, Copy)]
pub(super) enum Role<'a> {
    /// The member, and so `default` and its primary shard.
    Member,
    /// A further shard of `default`.
    ShardOfDefault { member: &'a Metrics },
    /// A tenant other than `default`, or one of its shards.
    OtherTenant { member: &'a Metrics },
}

impl Metrics {
    #[inline]
    pub(super) fn role(&self) -> Role<'_> {
        match self.member.as_deref() {
            None => Role::Member,
            Some(member) if self.accounting.shares_limit => Role::ShardOfDefault { member },
            Some(member) => Role::OtherTenant { member },
        }
    }

    /// Whether these belong to `default`, in any of its shards. That is not the opposite of
    /// [`Metrics::is_of_tenant`], which also holds for [`Role::ShardOfDefault`].
    #[inline]
    pub(super) fn is_of_default(&self) -> bool {
        !matches!(self.role(), Role::OtherTenant { .. })
    }

    /// Whether the memory is that of the whole process, as the allocator counts it. Otherwise it is the estimated size
    /// of the data.
    pub fn measures_process(&self) -> bool {
        self.member.is_none()
    }

    /// The member's statistics, which are those of `default`.
    #[inline]
    pub(super) fn of_member(&self) -> &Self {
        self.member.as_deref().unwrap_or(self)
    }

    /// Metrics that account for the memory of a further shard of this tenant.
    #[must_use]
    pub fn for_shard(self: &Arc<Self>) -> Self {
        let mut shard = self.member.as_ref().unwrap_or(self).for_tenant();
        shard.accounting.shares_limit = self.member.is_none();
        shard.accounting.shard_sizes = self.accounting.shard_sizes.for_sibling();
        shard.accounting.stored_sizes = self.accounting.stored_sizes.for_sibling();
        shard.limits = self.limits.clone();
        shard.local = self.local.clone();
        shard
    }

    /// Records this replica's part of a figure, and updates the member's total.
    #[inline]
    pub(super) fn note(&self, figure: fn(&Self) -> &Summed, bytes: u64) {
        if figure(self).own() != bytes {
            figure(self).set(figure(self.of_member()), bytes);
        }
    }
}
