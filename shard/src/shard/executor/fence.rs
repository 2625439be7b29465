//! A *fence* keeps new writes of a shard out of the log for a moment, so that a member can take a view of several busy
//! shards (`tenant/read_view.rs`).
//!
//! A fence exists only in the leader's memory, and only progress depends on it: the member checks afterwards that no
//! shard has changed. So a fence may end early, and a write may pass it after a long wait.
//!
//! | unit | at a raised fence |
//! |---|---|
//! | commands, expiry, eviction, the changes of links, sites and event streams | waits |
//! | the first lock of a transaction across shards | waits |
//! | any other step | passes, so that the transactions that have begun can end |
//! | a blocking call | returns to its member for a retry. If it waited, its cancellation could overtake it |
//! | all others, which change no key as a rule | passes |

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_common::metrics::waits::Cause;
use quorate_keyspace::SlotClaim;
use quorate_keyspace::entry::{changes_keys_directly, is_call, is_step};
use quorate_raft::{MemberId, Signal};
use tokio::time::{Instant, timeout};

use super::{Executor, left};

/// A member counts as a user of the fence for this long after its last use.
const REMEMBERED: Duration = Duration::from_secs(1);

/// The fence of one shard. It is raised while any member wants that.
#[derive(Default)]
pub(super) struct Fence {
    /// The last use by each member.
    uses: Mutex<BTreeMap<MemberId, FenceUse>>,
    /// Invariant: this is set while the fence is raised, and changes only under the lock of `uses`.
    may_be_raised: AtomicBool,
    lowered: Signal,
    /// The number of [`Passage`]s, and the signal that none is left.
    passages: AtomicUsize,
    drained: Signal,
}

struct FenceUse {
    id: u64,
    ends_at: Instant,
}

/// A write that has passed the lowered fence. Drop it when the write is applied.
pub(super) struct Passage<'a>(&'a Fence);

/// A blocking call has met the raised fence, and has not been proposed.
pub(super) struct TurnedBack;

impl Drop for Passage<'_> {
    fn drop(&mut self) {
        let was_last = self.0.passages.fetch_sub(1, SeqCst) == 1;
        if was_last && self.0.may_be_raised.load(SeqCst) {
            self.0.drained.notify();
        }
    }
}

impl Fence {
    /// Lets a write pass, unless the fence is raised.
    pub(super) fn try_pass(&self) -> Option<Passage<'_>> {
        // In this order, a member that raises the fence meanwhile waits for the write.
        self.passages.fetch_add(1, SeqCst);
        let passage = Passage(self);
        self.raised_until().is_none().then_some(passage)
    }

    /// When the fence falls by itself. `None` unless it is raised.
    fn raised_until(&self) -> Option<Instant> {
        if !self.may_be_raised.load(SeqCst) {
            return None;
        }

        let uses = self.uses.lock();
        let ends_at = uses.values().map(|one| one.ends_at).max().filter(|ends_at| *ends_at > Instant::now());
        self.may_be_raised.store(ends_at.is_some(), SeqCst);
        ends_at
    }

    /// Returns the number of members that have used the fence lately, including this one.
    fn raise(&self, member: MemberId, id: u64, lifetime: Duration) -> usize {
        let now = Instant::now();
        let mut uses = self.uses.lock();
        uses.retain(|_, other| other.ends_at + REMEMBERED > now);
        uses.insert(member, FenceUse { id, ends_at: now + lifetime });
        self.may_be_raised.store(true, SeqCst);
        uses.len()
    }

    /// Ends a member's use of the fence, unless the member has begun another one.
    pub(super) fn lower(&self, member: MemberId, id: u64) {
        if let Some(own) = self.uses.lock().get_mut(&member).filter(|own| own.id == id) {
            own.ends_at = own.ends_at.min(Instant::now());
        }
        self.lowered.notify();
    }

    async fn pass(&self) -> Passage<'_> {
        loop {
            if let Some(passage) = self.try_pass() {
                return passage;
            }
            if let Some(ends_at) = self.raised_until() {
                let _ = timeout(left(ends_at), self.lowered.until(|| self.raised_until() != Some(ends_at))).await;
            }
        }
    }
}

impl Executor {
    /// Raises the fence for a member. Then waits for the writes that have passed it, and for the transactions that have
    /// a lock. Returns the number of members that have used the fence lately.
    ///
    /// Once this has returned in all shards, all transactions across shards are decided.
    pub(super) async fn raise_fence_here(&self, member: MemberId, id: u64, lifetime: Duration) -> usize {
        let fence = &self.fence;
        let members = fence.raise(member, id, lifetime);

        let settled = async {
            fence.drained.until(|| fence.passages.load(SeqCst) == 0).await;
            self.end_of_present_locks().await;
        };
        let _ = timeout(lifetime, settled).await;
        members
    }

    /// Takes a unit that has found the fence raised to its other side.
    pub(super) async fn pass_raised_fence(
        &self,
        unit: &[u8],
        deadline: Instant,
    ) -> Result<Option<Passage<'_>>, TurnedBack> {
        if is_call(unit) {
            return Err(TurnedBack);
        }

        let coordinator = || SlotClaim::under(&self.engine.colocation(), unit)?.coordinator();
        let must_wait =
            if is_step(unit) { coordinator() == Some(self.group.id()) } else { changes_keys_directly(unit) };
        Ok(if must_wait { self.pass_fence(deadline).await } else { None })
    }

    /// Waits while the fence is raised. `None`: the write has waited for half of its time, and goes on regardless.
    pub(super) async fn pass_fence(&self, deadline: Instant) -> Option<Passage<'_>> {
        if let Some(passage) = self.fence.try_pass() {
            return Some(passage);
        }

        let _wait = self.metrics.waits.begin(Cause::Lock);
        timeout(left(deadline) / 2, self.fence.pass()).await.ok()
    }
}
