//! The epochs of this member.
//!
//! Each proposal of a call or a write names an *epoch* of its member, and the group rejects it unless that is the
//! member's latest one. A member *opens* an epoch with an entry. So once it has applied a later epoch, it has seen
//! every proposal of an earlier one that will ever run, and may repeat the others. `proposals.rs` and `once.rs` rely on
//! this when a response is lost.
//!
//! Invariant: only epochs that this process has proposed count. The log may still deliver those of the process before a
//! restart.

use std::time::Duration;

use super::{Calls, CallsState, Phase};

impl CallsState {
    /// Adopts the epoch that the log or a report shows for this member. An epoch of an earlier process counts as
    /// `None`.
    pub(super) fn enter_epoch(&mut self, shown: Option<u64>) {
        let before = self.epoch;
        self.epoch = shown.filter(|epoch| self.is_own_epoch(*epoch));
        let Some(epoch) = self.epoch else { return };
        debug_assert!(
            before <= Some(epoch),
            "invariant: a member enters its epochs in their order ({before:?} to {epoch})"
        );

        // Writes can use a new epoch, even if the group has rejected the last one.
        if before != Some(epoch) {
            self.is_behind = false;
        }
        self.has_begun = true;
        self.reached_epoch = self.reached_epoch.max(epoch);

        // Only later epochs can still take effect.
        self.proposed = self.proposed.split_off(&(epoch + 1));
    }

    /// Whether an epoch is the present one of this process, or is on its way.
    fn is_own_epoch(&self, epoch: u64) -> bool {
        self.epoch == Some(epoch) || self.proposed.contains(&epoch)
    }
}

impl Calls {
    /// The epoch in which this member may propose calls and writes.
    pub fn epoch(&self) -> Option<u64> {
        self.state.lock().epoch
    }

    /// Whether this process uses an epoch or has proposed it. Otherwise the calls in that epoch have no clients here.
    pub fn has_named(&self, epoch: u64) -> bool {
        self.state.lock().is_own_epoch(epoch)
    }

    /// Waits until this member has applied an epoch after `seen`, or any epoch if that is `None`. Returns false after
    /// `timeout`.
    pub async fn epoch_after(&self, seen: Option<u64>, timeout: Duration) -> bool {
        let opened = async {
            loop {
                // The wait is registered before the check, so that no change in between is lost.
                let changed = self.on_epoch.notified();
                tokio::pin!(changed);
                changed.as_mut().enable();

                if self.epoch() > seen {
                    return;
                }
                changed.await;
            }
        };
        tokio::time::timeout(timeout, opened).await.is_ok()
    }

    /// Allocates the next epoch: at least `least`, and greater than all that this process has allocated. Also returns
    /// whether calls that already wait keep waiting. The caller chooses `least` above the epochs of the previous
    /// process.
    pub fn next_epoch(&self, least: u64) -> (u64, bool) {
        let mut state = self.state.lock();
        let epoch = least.max(state.last_epoch + 1);
        state.last_epoch = epoch;
        state.proposed.insert(epoch);

        // The first epoch of a process removes the calls of the previous process, whose clients are gone.
        let keeps_calls = state.has_begun;
        if !keeps_calls {
            state.last_reset = epoch;
        }
        (epoch, keeps_calls)
    }

    /// Handles the beginning of an epoch in the log. `None` means that the group has removed this member's waiting
    /// calls, and accepts no others until the member opens a new epoch.
    pub(super) fn begin_epoch(&self, state: &mut CallsState, epoch: Option<u64>) {
        state.enter_epoch(epoch);

        // An answered call was kept only to recognize its outcome. All calls of earlier epochs are now applied, or
        // never will be.
        state.slots.retain(|_, slot| *slot.phase.lock() != Phase::Answered);

        if epoch.is_none() {
            // Nothing is left to cancel, and the sessions must propose their calls again.
            state.cancelling.clear();
            for slot in state.slots.values().filter(|slot| slot.is_waiting()) {
                slot.set(Phase::New);
            }
        }

        self.on_epoch.notify_waiters();
        self.on_finish.notify();
    }
}
