//! Lets *listings* (KEYS, DBSIZE, RANDOMKEY and SCAN) include the transactions across shards that clients have already
//! seen.
//!
//! A client can see one part of a transaction while the other shards still hold their locks, and have not run their
//! parts. A read of a key waits until its hash slot is unlocked. A listing cannot wait for all slots, because a busy
//! shard always has locks.
//!
//! Invariant: a transaction has locked all its shards before any part runs. So it is enough that the leader waits for
//! the locks that it finds when the listing arrives. Buckets move only without locks, so no part that has yet to run
//! can escape to another shard.
//!
//! That wait alone does not hide a transaction that begins later. A read view does (`tenant/read_view.rs`).

use quorate_common::config::ReadMode;
use quorate_keyspace::entry::{UnitHead, UnitKind, encode_admitted_unit};
use quorate_keyspace::{Admission, Probe, Proto, SlotClaim, View};
use tokio::time::{Instant, timeout};

use super::{Attempt, ExecError, Executor, Refusal, Unit};

/// The locks for which reads wait.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AwaitedLocks {
    /// The locks on the keys that the reads name.
    OfKeys,
    /// Also all locks that the leader finds when the reads arrive.
    AllPresent,
}

impl AwaitedLocks {
    /// Chooses the locks for an encoded unit of reads.
    pub(super) fn of(mode: ReadMode, unit: &[u8]) -> Self {
        #[cfg(madsim)]
        if quorate_storage::mutants::on(quorate_storage::mutants::Mutant::ListingsIgnoreLocks) {
            return Self::OfKeys;
        }

        // A local read promises no recent state, so it need not include any transaction.
        let may_be_stale = mode == ReadMode::Local;
        if !may_be_stale && SlotClaim::is_listing(unit) { Self::AllPresent } else { Self::OfKeys }
    }
}

impl Executor {
    /// Waits until this shard has run its part of each transaction that a client has seen. Call this before a listing
    /// that does not pass [`Executor::read_unit`].
    ///
    /// # Errors
    /// Like [`Executor::read`].
    pub async fn prepare_listing(&self, mode: ReadMode) -> Result<(), ExecError> {
        // DBSIZE is the cheapest listing, and only its wait matters.
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        let dbsize = encode_admitted_unit(head, &Admission::MEMBER, std::iter::once((0, &["DBSIZE"][..])));

        // A plain read of the whole database is rejected while any lock exists. A *probe*, which is one shard's part of
        // a read across shards, is not. So the locks that begin after the wait do not delay this unit.
        self.read_unit(mode, Unit::of_member(Probe::unit(&dbsize))).await?;
        Ok(())
    }

    /// On the leader: waits until the locks that exist now have ended. Returns the result of the attempt if that fails,
    /// otherwise `None`.
    pub(super) async fn pass_present_locks<T>(&self, mode: ReadMode, deadline: Instant) -> Option<Attempt<T>> {
        // A new or deposed leader may not have applied all locks.
        let failure = self.confirm_leadership(mode, deadline).await;
        if failure.is_some() {
            return failure;
        }
        if !self.engine.with(View::has_locks) {
            return None;
        }

        // A waiting read may occupy one of the requests that another member can have in flight, and the steps that end
        // the locks need those too. So the number of waiting reads is limited.
        let Some(_place) = self.lock_queue.try_add_reader() else { return Some(Attempt::Again) };

        // The client's member must get the refusal before its own timeout.
        let longest_wait = self.write_timeout() * 9 / 10;
        tokio::select! {
            biased;
            () = self.group.leadership().until(|| !self.group.is_leader()) => Some(Attempt::Again),
            waited = timeout(longest_wait, self.end_of_present_locks()) => match waited {
                Ok(()) => None,
                Err(_) => Some(Attempt::Done(Err(ExecError::NotDone(Refusal::Locked)))),
            },
        }
    }
}
