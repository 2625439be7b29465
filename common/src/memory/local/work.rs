//! The memory of the member's work for a tenant. It never counts towards `maxmemory`, and closes no connection.
//! Instead, each purpose has its own limit, at which the work waits or fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tokio::time::Instant;

use super::{Charge, Holder, LocalAccount};
use crate::memory::policy::{Demand, Limit, Need, OwnLimit};
use crate::memory::queue::Line;

/// The bounds of [`LocalAccount::work_limit`].
const LEAST_LIMIT: usize = 16 << 20;
const LARGEST_LIMIT: usize = 64 << 20;

/// The account to which a tenant's work is charged. `docs/internals/memory.md` has the limit of each.
///
/// A new variant also needs a row at the end of `NAMED`, whose length is the number of accounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Purpose {
    /// The old data that views keep. The figure is an estimate.
    Views,
    /// Recorded changes: the latest records of the change log, and outboxes.
    Changes,
    /// The segments of the change log that readers hold.
    Segments,
    /// Pages on their way to other sites.
    Pages,
    /// The buffers of `default`'s connections with replicas and other sites. Other tenants count such buffers as client
    /// memory.
    Replicas,
    /// Loads from flash, and loaded keys above the budget.
    Flash,
    /// What removed documents take in search indexes until a compaction, and the buffers of the indexer.
    Indexing,
}

impl Purpose {
    /// Each with its name in INFO and in metrics.
    pub(in crate::memory) const NAMED: [(Self, &'static str); 7] = [
        (Self::Views, "views"),
        (Self::Changes, "changes"),
        (Self::Segments, "segments"),
        (Self::Pages, "pages"),
        (Self::Replicas, "replicas"),
        (Self::Flash, "flash"),
        (Self::Indexing, "indexing"),
    ];

    /// The purposes of version 0.5.0, with their names. The length is part of the released type.
    pub const ALL: [(Self, &'static str); 6] = *Self::NAMED.first_chunk().expect("no purpose is ever removed");
}

#[derive(Debug, Default)]
pub(super) struct Work {
    accounts: [Account; Purpose::NAMED.len()],
    /// In the account of `default`: the sum over all tenants and purposes, without [`Purpose::Views`].
    measured: AtomicU64,
}

#[derive(Debug, Default)]
struct Account {
    bytes: AtomicU64,
    /// In the account of `default`: the sum over all tenants.
    of_member: AtomicU64,
    /// Held from the policy's decision until the charge shows it.
    turn: tokio::sync::Mutex<()>,
    /// Where the holder of the turn waits. It is not behind the work of other tenants.
    line: Line,
}

impl LocalAccount {
    /// An empty charge for work that limits itself.
    pub fn work_charge(self: &Arc<Self>, purpose: Purpose) -> Charge {
        self.charge(Holder::Work(purpose))
    }

    /// The limit for reservations of one purpose: half of the local limit, but between 16 and 64 MB. A small headroom
    /// lowers it too.
    pub fn work_limit(&self) -> usize {
        let of_tenant = self.limit().map_or(usize::MAX, |limit| limit / 2);
        of_tenant.min(self.headroom().share()).clamp(LEAST_LIMIT, LARGEST_LIMIT)
    }

    /// Waits until these bytes fit below the limit, or nothing else is charged, and charges them. Callers continue in
    /// their order.
    pub async fn reserve(self: &Arc<Self>, purpose: Purpose, bytes: usize) -> Charge {
        let account = &self.work.accounts[purpose as usize];
        let _turn = account.turn.lock().await;

        let demand = || {
            let used = account.bytes.load(Relaxed);
            let room = if used == 0 { u64::MAX } else { (self.work_limit() as u64).saturating_sub(used) };
            Demand { own_limit: Some(OwnLimit::new(Limit::Tenant, room)), ..Demand::new(Need::Records, bytes as u64) }
        };
        // The charge takes the place of the reservation.
        let _reservation = self.headroom().reserve_in(&account.line, Instant::now(), demand).await;

        let charge = self.work_charge(purpose);
        charge.set(bytes);
        charge
    }

    /// This tenant's bytes.
    pub fn work_bytes(&self, purpose: Purpose) -> u64 {
        self.work.accounts[purpose as usize].bytes.load(Relaxed)
    }

    /// The bytes of all tenants' work with a purpose. Call it on the account of `default`.
    pub(in crate::memory) fn work_of_member(&self, purpose: Purpose) -> u64 {
        self.work.accounts[purpose as usize].of_member.load(Relaxed)
    }

    /// The bytes of all tenants' work, for the purposes whose bytes are known and not estimated. Call it on the account
    /// of `default`.
    pub(in crate::memory) fn measured_work(&self) -> u64 {
        self.work.measured.load(Relaxed)
    }

    pub(super) fn change_work(&self, purpose: Purpose, before: usize, after: usize) {
        let change = (after as u64).wrapping_sub(before as u64);
        let account = &self.work.accounts[purpose as usize];
        let member = self.member.get().map_or(self, |all| all);

        account.bytes.fetch_add(change, Relaxed);
        member.work.accounts[purpose as usize].of_member.fetch_add(change, Relaxed);
        if purpose != Purpose::Views {
            member.work.measured.fetch_add(change, Relaxed);
        }

        if after < before {
            self.headroom().note_own_room();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    const MB: usize = 1 << 20;

    #[tokio::test]
    async fn a_reservation_waits_for_its_own_tenant_and_purpose_only() {
        let (member, tenant) = (Arc::<LocalAccount>::default(), Arc::<LocalAccount>::default());
        tenant.belong_to(&member);
        tenant.set_limit(32 * MB);
        let cx = &mut Context::from_waker(Waker::noop());

        let Poll::Ready(large) = pin!(tenant.reserve(Purpose::Segments, 20 * MB)).poll(cx) else {
            panic!("the only reservation may exceed the limit");
        };
        let mut small = pin!(tenant.reserve(Purpose::Segments, MB));
        assert!(small.as_mut().poll(cx).is_pending());
        assert!(pin!(tenant.reserve(Purpose::Flash, MB)).poll(cx).is_ready());
        assert!(pin!(member.reserve(Purpose::Segments, MB)).poll(cx).is_ready());
        assert_eq!((member.work_bytes(Purpose::Segments), member.measured_work()), (0, 20 * MB as u64));
        assert_eq!(tenant.bytes(), 0, "work is no client's memory");

        drop(large);
        assert!(small.poll(cx).is_ready());
        assert_eq!(member.work_of_member(Purpose::Segments), 0);
    }
}
