//! Writes in flight whose clients wait for a reply.
//!
//! Usually the leader's response brings the reply. If that is lost, the log shows whether the write has run. For this,
//! each write carries a number and the epoch in which it was sent ([`Origin::once`](quorate_keyspace::Origin::once)).
//!
//! A member that lags may use an epoch as soon as the leader has confirmed it. Invariant: no entry before that epoch
//! settles such a write. These entries may belong to the previous process, which has used the same numbers.

use std::collections::btree_map::Entry;
use std::sync::Arc;

use bytes::Bytes;
use quorate_keyspace::snapshot::CallReport;
use tokio::sync::oneshot;

use super::{Calls, CallsState};

/// The outcome of a write according to the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It has run, and this is the reply.
    Done(Bytes),
    /// It has not run and never will.
    NotDone,
    /// A snapshot has replaced the entries that contain the outcome.
    Missed,
}

/// A write that was sent to the log. Drop it to stop waiting for the reply.
pub struct SentWrite {
    calls: Arc<Calls>,
    /// The epoch in which it was sent.
    pub epoch: u64,
    /// Its number.
    pub number: u64,
    fate: oneshot::Receiver<Fate>,
}

/// The other end of a [`SentWrite`].
pub(super) struct AwaitedWrite {
    epoch: u64,
    /// A revision that the group had reached before the write was sent.
    after_revision: u64,
    fate: oneshot::Sender<Fate>,
}

impl AwaitedWrite {
    /// Whether the entries after a report still show the outcome.
    pub(super) fn follows(&self, report: &CallReport) -> bool {
        report.revision < self.after_revision && report.epoch <= Some(self.epoch)
    }
}

impl SentWrite {
    /// Waits until the log shows whether the write has run. This is certain once this member has applied its next
    /// epoch.
    pub async fn fate(&mut self) -> Fate {
        (&mut self.fate).await.unwrap_or(Fate::Missed)
    }
}

impl Drop for SentWrite {
    fn drop(&mut self) {
        self.calls.state.lock().writes.remove(&self.number);
    }
}

impl Calls {
    /// Begins a write. Returns `None` if this member has no epoch, or [is behind](Self::is_behind).
    pub fn begin_write(self: &Arc<Self>) -> Option<SentWrite> {
        self.begin_write_after(0)
    }

    /// Like [`Calls::begin_write`], if the group is known to have reached a revision.
    pub(super) fn begin_write_after(self: &Arc<Self>, after_revision: u64) -> Option<SentWrite> {
        let mut state = self.state.lock();
        let epoch = state.latest_epoch().filter(|_| !state.is_behind)?;
        debug_assert!(epoch <= state.last_epoch, "invariant: a write uses an epoch of this process ({epoch})");

        let (shown, fate) = oneshot::channel();
        state.last_number += 1;
        let number = state.last_number;
        state.writes.insert(number, AwaitedWrite { epoch, after_revision, fate: shown });
        Some(SentWrite { calls: self.clone(), epoch, number, fate })
    }

    /// Records that the entry of an epoch is committed, and that a revision includes it.
    pub(super) fn confirm_epoch(&self, epoch: u64, revision: u64) {
        let mut state = self.state.lock();
        // Otherwise a higher epoch could precede this one in the log.
        if epoch == state.last_epoch {
            state.confirmed_epoch = epoch;
            state.confirmed_revision = revision;
            state.is_behind = false;
        }
        drop(state);
        self.on_confirmation.notify();
    }

    /// The epoch for the next write. This member may not have applied it yet.
    pub(super) fn latest_epoch(&self) -> Option<u64> {
        self.state.lock().latest_epoch()
    }

    /// Records that this member did not apply an epoch after `seen` in time.
    pub fn fall_behind(&self, seen: Option<u64>) {
        let mut state = self.state.lock();
        state.is_behind |= state.epoch == seen;
    }

    /// Whether this member lags so far that it did not apply its next epoch in time. Reset when it knows another one.
    pub fn is_behind(&self) -> bool {
        self.state.lock().is_behind
    }

    /// A write has run, but its reply is not known.
    pub(in crate::shard) fn lose_reply(&self, number: u64) {
        self.state.lock().writes.remove(&number);
    }

    /// Whether a client waits for the reply to a write.
    pub(in crate::shard) fn awaits(&self, number: u64) -> bool {
        self.state.lock().writes.contains_key(&number)
    }
}

impl CallsState {
    fn latest_epoch(&self) -> Option<u64> {
        if self.confirmed_epoch > self.reached_epoch { Some(self.confirmed_epoch) } else { self.epoch }
    }

    /// Delivers the reply of an applied write.
    pub(super) fn replied(&mut self, number: u64, reply: &Bytes, revision: u64) {
        if let Entry::Occupied(write) = self.writes.entry(number)
            && write.get().epoch <= self.reached_epoch
            && write.get().after_revision <= revision
        {
            let _ = write.remove().fate.send(Fate::Done(reply.clone()));
        }
    }

    /// Handles an epoch in the log: the writes of the epochs that it ends can never run.
    pub(super) fn end_epochs_before(&mut self, epoch: u64) {
        if self.proposed.contains(&epoch) {
            self.reached_epoch = self.reached_epoch.max(epoch);
        }
        let reached = self.reached_epoch;
        self.settle_writes(|write| write.epoch < epoch && write.epoch <= reached, &Fate::NotDone);
    }

    pub(super) fn settle_writes(&mut self, is_settled: impl Fn(&AwaitedWrite) -> bool, fate: &Fate) {
        for (_, write) in self.writes.extract_if(.., |_, write| is_settled(write)) {
            let _ = write.fate.send(fate.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_keyspace::Effect;

    use super::super::tests::snapshot;
    use super::*;

    /// The calls of a member in its first epoch.
    fn begun() -> Arc<Calls> {
        let calls = Arc::new(Calls::default());
        calls.begin(7);
        assert!(calls.begin_write().is_none(), "it has no epoch");
        next_epoch(&calls);
        calls
    }

    fn next_epoch(calls: &Calls) {
        let (epoch, _) = calls.next_epoch(1);
        calls.applied(&[Effect::Epoch(Some(epoch))]);
    }

    fn reply(to: &SentWrite) -> Effect {
        Effect::Reply { number: to.number, reply: Bytes::from_static(b"+OK\r\n") }
    }

    #[tokio::test]
    async fn the_next_epoch_shows_which_writes_have_run() {
        let calls = begun();
        let (mut ran, mut lost, answered) =
            (calls.begin_write().unwrap(), calls.begin_write().unwrap(), calls.begin_write().unwrap());
        assert!(calls.awaits(ran.number) && calls.awaits(lost.number) && calls.awaits(answered.number));
        let late = reply(&answered);
        drop(answered);
        calls.applied(&[reply(&ran), late]);
        assert!(!calls.awaits(ran.number) && calls.awaits(lost.number));
        next_epoch(&calls);
        assert_eq!((ran.fate().await, lost.fate().await), (Fate::Done(Bytes::from_static(b"+OK\r\n")), Fate::NotDone));
        assert!(calls.begin_write().unwrap().epoch > lost.epoch);
    }

    #[tokio::test]
    async fn nothing_before_its_epoch_settles_the_write_of_a_member_that_lags() {
        let calls = Arc::new(Calls::default());
        calls.begin(7);
        let (epoch, _) = calls.next_epoch(10);
        calls.confirm_epoch(epoch, 1000);
        let mut write = calls.begin_write_after(1000).unwrap();

        calls.replaced(&snapshot(&[]), quorate_keyspace::LEVEL);
        let of_previous_process = Effect::Reply { number: write.number, reply: Bytes::from_static(b":1\r\n") };
        calls.applied(&[Effect::Epoch(Some(epoch + 5)), of_previous_process, Effect::Epoch(None)]);
        calls.apply(&[Effect::Epoch(Some(epoch)), reply(&write)], 1001);
        assert_eq!(write.fate().await, Fate::Done(Bytes::from_static(b"+OK\r\n")));
    }

    #[test]
    fn a_member_that_is_behind_numbers_no_writes_until_its_next_epoch() {
        let calls = begun();
        calls.fall_behind(None);
        assert!(calls.begin_write().is_some(), "the epoch came meanwhile");
        calls.fall_behind(calls.epoch());
        assert!(calls.begin_write().is_none() && calls.is_behind());
        calls.applied(&[Effect::Epoch(calls.epoch())]);
        assert!(calls.is_behind(), "it is the same epoch");
        next_epoch(&calls);
        assert!(calls.begin_write().is_some() && !calls.is_behind());
    }

    #[tokio::test]
    async fn nothing_is_known_of_writes_before_a_snapshot_or_of_a_removed_member() {
        let calls = begun();
        let mut write = calls.begin_write().unwrap();
        calls.replaced(&snapshot(&[]), quorate_keyspace::LEVEL);
        assert_eq!(write.fate().await, Fate::Missed);
        next_epoch(&calls);
        let mut write = calls.begin_write().unwrap();
        calls.end();
        assert_eq!(write.fate().await, Fate::Missed);
    }
}
