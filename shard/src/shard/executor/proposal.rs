//! The last part of a write, on the leader: [`Executor::write_here`] waits until a unit may enter the log, and proposes
//! it.
//!
//! A unit passes these waits in this order. Most units skip all but the last. A *step* is a unit of a protocol between
//! shards, such as the lock of a transaction or the release of buckets (`keyspace/src/steps.rs`).
//!
//! | | wait | who waits | for what | at most | holds afterwards |
//! |---|---|---|---|---|---|
//! | 1 | eviction | a very large unit | room below the tenant's ceiling | until the deadline | |
//! | 2 | memory | a large unit, unless it is a step | room for its copies in this process | half of its time | a *reservation* |
//! | 3 | indexer | a unit that may write documents, unless it is a step | an indexer that is behind | a fixed delay | |
//! | 4 | fence | a unit that begins to change keys | a member that takes a view of all shards | half of its time | a *passage* |
//! | 5 | locks | a unit whose keys may be locked | earlier units and locks on its keys | 3/4 of `write-timeout` | a *place* |
//! | 6 | log share | a large unit, unless it is a step or has a place | the tenant's earlier large units | half of its time | a *turn* |
//! | 7 | commit | every unit | a majority, and this replica | until the deadline | |
//!
//! # Why the waits cannot deadlock
//!
//! A deadlock needs a circle of units, each of which holds something that the next one waits for.
//!
//! * Waits 1 and 2 come before the unit holds anything of this list. Evictions go to the proposer directly. Memory is
//!   held by units further down this list, and by requests. A request gives it up if its client stalls, but keeps it
//!   while its own unit waits here. So wait 2 has a timeout.
//! * What ends wait 3 needs no unit of this list: the indexer needs only entries that are already applied.
//! * Wait 4 ends with the lifetime of the fence. A member that raises the fence waits for the passages, and then for
//!   the locks. The steps that end those do not wait.
//! * A unit with a place or a turn goes straight to wait 7, which depends only on consensus. So it never holds one of
//!   them while it waits for the other. Within wait 5, a unit waits only for earlier places and for locks.
//! * That leaves cross-shard transactions, which hold a turn and locks while their *steps* pass this list. So a step
//!   never waits for a turn. It also skips waits 2 and 3, because it may end a lock for which others wait.
//!   `lock_queue.rs` shows that the locks themselves form no lasting circle.
//!
//! A new wait belongs before wait 5, unless the unit must hold something for it. Steps must skip it, unless it ends
//! without any other unit.

use bytes::Bytes;
use quorate_common::memory::{Need, Reservation, no_room_for_request};
use quorate_common::metrics::waits::Cause;
use quorate_keyspace::Obstacle;
use quorate_keyspace::entry::{exposes_keys, is_step};
use quorate_raft::{Chain, ProposeError};
use tokio::time::{Instant, timeout};

use super::eviction::LARGE_WRITE_BYTES;
use super::fence::TurnedBack;
use super::lock_queue::{GaveWay, Place};
use super::{Attempt, ExecError, Executor, OnLock, Refusal, left};
use crate::shard::log_share::{LARGE_UNIT_BYTES, Turn};

/// The leader accepts a smaller unit however little memory it has, so that deletions always work.
const CHECKED_UNIT_BYTES: usize = 24 << 10;
/// A unit is copied into the log, and into the data.
const UNIT_COPIES: usize = 2;

impl Executor {
    /// Makes one attempt to write a unit through this member's proposer. The unit may come from another member, so the
    /// result has the replies as the log encodes them (`outcome.rs`).
    pub(in crate::shard) async fn write_here(
        &self,
        unit: impl Into<Chain>,
        on_lock: OnLock,
        deadline: Instant,
    ) -> Attempt<Bytes> {
        // The rare waits are boxed, to keep the future of every session small.
        let mut unit: Chain = unit.into();

        // 1. Eviction.
        if needs_eviction_first(&unit) && !Box::pin(self.evict_before(unit.size(), deadline)).await {
            return Attempt::Again;
        }

        // 2. Memory. The unit keeps its reservation until it is applied.
        let mut _reservation = None;
        if needs_reservation(&unit) {
            _reservation = match Box::pin(self.reserve_copies(&unit, deadline)).await {
                Ok(reservation) => Some(Box::new(reservation)),
                Err(error) => return Attempt::Done(Err(error)),
            };
        }

        // 3. The indexer.
        if self.must_wait_for_indexer(&unit) {
            Box::pin(self.wait_for_indexer()).await;
        }

        // 4. The fence, which a tenant that was never split does not raise. The unit keeps its passage until it is
        // applied.
        let mut _passage = None;
        if self.engine.moves() > 0 {
            _passage = match self.fence.try_pass() {
                Some(passage) => Some(passage),
                None => match Box::pin(self.pass_raised_fence(&unit.first, deadline)).await {
                    Ok(passage) => passage,
                    Err(TurnedBack) => return Attempt::Again,
                },
            };
        }

        // 5. Locks. The unit keeps its place until it is applied, so that later units on its keys wait for it.
        let mut place = None;
        if on_lock == OnLock::Wait && self.may_queue(&unit.first) {
            place = match Box::pin(self.wait_for_locks(&mut unit)).await {
                Ok(place) => place,
                // The log would have rejected the unit with this reply.
                Err(GaveWay) => return Attempt::Done(Ok(Bytes::from_static(Obstacle::LOCKED_REPLY))),
            };
        }

        // 6. The tenant's share of the log. The unit keeps its turn until it is applied.
        let mut _turn = None;
        if place.is_none() && needs_log_turn(&unit) {
            _turn = Box::pin(self.log_turn(unit.size(), deadline)).await;
        }

        // 7. The commit. The write must not hand an element to a blocked client whose member has disconnected.
        self.follow_connections();
        let was_disputed = self.engine.integrity().is_disputed();
        if was_disputed && exposes_keys(&unit.first) {
            return Box::pin(self.refuse_in_dispute(deadline)).await;
        }

        let attempt = if self.group.lacks_room_for(unit.size()) {
            Box::pin(self.propose(self.propose_on_full_disk(unit), deadline)).await
        } else {
            let began = Instant::now();
            let attempt = self.propose(self.group.propose_chain(unit), deadline).await;
            self.record_wait_for_majority(began);
            attempt
        };

        // A dispute has begun meanwhile, or this leader is new and had not applied its beginning.
        let is_reply_disputed = !was_disputed && self.engine.integrity().is_disputed();
        if is_reply_disputed && matches!(attempt, Attempt::Done(Ok(_))) {
            return Attempt::Done(Err(ExecError::disputed_reply()));
        }
        attempt
    }

    /// Refuses a unit, unless the dispute has ended in an entry that this member had not applied yet.
    async fn refuse_in_dispute(&self, deadline: Instant) -> Attempt<Bytes> {
        if let Some(failure) = self.barrier(deadline).await {
            return failure;
        }
        match self.check_undisputed() {
            Ok(()) => Attempt::Again,
            Err(disputed) => Attempt::Done(Err(disputed)),
        }
    }

    /// Waits for room for a unit's copies in the log and in the data. The reservation of a session does not suffice: it
    /// covers one command, and may be on another member.
    async fn reserve_copies(&self, unit: &Chain, deadline: Instant) -> Result<Reservation, ExecError> {
        let _wait = self.metrics.waits.begin(Cause::Memory);
        let bytes = (UNIT_COPIES * unit.size()) as u64;
        let reserving = self.metrics.local.headroom().reserve(Need::Proposal, bytes);

        // Half of the time stays for the commit, so that a late write is refused and not left unknown.
        match timeout(left(deadline) / 2, reserving).await {
            Ok(Ok(reservation)) => Ok(reservation),
            Ok(Err(_)) | Err(_) => Err(ExecError::NotDone(Refusal::of(&no_room_for_request(bytes)))),
        }
    }

    /// Whether a unit is delayed, because writes arrive faster than the indexer can follow.
    #[inline]
    fn must_wait_for_indexer(&self, unit: &Chain) -> bool {
        self.indexer.is_behind() && !is_step(&unit.first) && self.indexer.is_concerned_by(&unit.first)
    }

    async fn wait_for_indexer(&self) {
        let _wait = self.metrics.waits.begin(Cause::Index);
        self.indexer.delay_write().await;
    }

    /// Waits in the lock queue, and returns the unit's place if it needs one. Fails if the unit would take locks, and
    /// has left the queue to avoid a deadlock, or after waiting in vain.
    async fn wait_for_locks(&self, unit: &mut Chain) -> Result<Option<Place<'_>>, GaveWay> {
        // The queue decodes the unit to find its keys, and needs it in one piece.
        *unit = unit.joined().into();

        let _wait = self.metrics.waits.begin(Cause::Lock);
        self.turn_of(&unit.first).await
    }

    /// Makes a large unit wait for the tenant's earlier ones while other tenants write, because all tenants share the
    /// member's log. Keep the turn until the unit is applied. `None` means that the unit proceeds without a turn.
    pub(crate) async fn log_turn(&self, bytes: usize, deadline: Instant) -> Option<Turn<'_>> {
        let share = self.engine.log_share()?;
        let must_wait = bytes >= LARGE_UNIT_BYTES && share.is_contended(self.engine.now_ms());
        if !must_wait {
            return None;
        }

        let _wait = self.metrics.waits.begin(Cause::Neighbour);
        // Fairness must not make the write fail, so half of the time stays for the write itself.
        timeout(left(deadline) / 2, share.turn(bytes)).await.ok().flatten()
    }

    /// Waits for the result of a proposal, until the deadline.
    pub(super) async fn propose(
        &self,
        proposal: impl Future<Output = Result<Bytes, ProposeError>>,
        deadline: Instant,
    ) -> Attempt<Bytes> {
        match self.within(deadline, proposal).await {
            Some(Err(ProposeError::NoRoom)) if self.group.is_kept_log_full() => {
                Attempt::Done(Err(ExecError::kept_log_is_full()))
            }
            Some(result) => from_proposal(result),
            // The entry may be in the log, and may still be committed.
            None => Attempt::Done(Err(ExecError::unknown("no majority confirmed it in time"))),
        }
    }
}

/// Whether a unit waits for eviction. Eviction usually follows the writes, but one large write could exceed the
/// tenant's ceiling by far.
#[inline]
fn needs_eviction_first(unit: &Chain) -> bool {
    unit.size() >= LARGE_WRITE_BYTES
}

/// Whether a unit reserves memory. A step belongs to work that has begun, and that must be able to end.
#[inline]
fn needs_reservation(unit: &Chain) -> bool {
    unit.size() >= CHECKED_UNIT_BYTES && !is_step(&unit.first)
}

/// Whether a unit takes a turn in the log. A cross-shard transaction has taken one turn for all its steps.
#[inline]
fn needs_log_turn(unit: &Chain) -> bool {
    unit.size() >= LARGE_UNIT_BYTES && !is_step(&unit.first)
}

/// Converts the result of a proposal for the client.
fn from_proposal(proposed: Result<Bytes, ProposeError>) -> Attempt<Bytes> {
    let error = match proposed {
        Ok(replies) => return Attempt::Done(Ok(replies)),
        // The unit has certainly not run, so the next leader may get it.
        Err(ProposeError::NotLeader { .. }) => return Attempt::Again,
        Err(ProposeError::Unknown(why)) => ExecError::unknown(why),
        Err(ProposeError::Overloaded) => ExecError::NotDone(Refusal::Overloaded),
        Err(ProposeError::NoRoom) => ExecError::NotDone(Refusal::NoRoom),
        Err(ProposeError::TooLarge { bytes, limit }) => {
            ExecError::invalid(format!("the command is too large to replicate: {bytes} bytes, the limit is {limit}"))
        }
        Err(ProposeError::Stopped) => ExecError::stopped(),
    };
    Attempt::Done(Err(error))
}
