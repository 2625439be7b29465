//! What requests tell the task that puts a dependent group to sleep, and what it tells them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::types::Vote;

/// Shared by the requests of one group and its watching task.
#[derive(Default)]
pub(crate) struct Activity {
    /// Asks the task to look at the group now.
    pub(crate) look: Notify,
    is_requested: AtomicBool,
    may_sleep: AtomicBool,
    heard_term: AtomicU64,
    has_leader: AtomicBool,
    /// The latest leader that has contacted this process, and the run of its own process.
    leader_run: Mutex<Option<(Vote, u128)>>,
}

impl Activity {
    /// Records a request, and wakes a leader that sleeps.
    pub(crate) fn request(&self) {
        self.is_requested.store(true, SeqCst);
        if self.may_sleep.load(SeqCst) {
            self.look.notify_one();
        }
    }

    /// Returns whether there was a request since the last call. Invariant: if the leader `may_sleep`, each later
    /// request notifies [`Activity::look`].
    pub(crate) fn take_request(&self, may_sleep: bool) -> bool {
        self.may_sleep.store(may_sleep, SeqCst);
        self.is_requested.swap(false, SeqCst)
    }

    /// Records that a leader has sent entries or a heartbeat.
    pub(crate) fn hear(&self, term: u64) {
        if self.heard_term.fetch_max(term, SeqCst) < term {
            self.look.notify_one();
        }
    }

    /// The last term in which a leader has contacted this process.
    pub(crate) fn heard_term(&self) -> u64 {
        self.heard_term.load(SeqCst)
    }

    pub(crate) fn set_run_of(&self, leader: Vote, run: u128) {
        let mut known = self.leader_run.lock();
        if known.is_none_or(|(earlier, _)| earlier < leader) {
            *known = Some((leader, run));
        }
    }

    /// The run of the process that has won this leadership. No later run continues it.
    pub(crate) fn run_of(&self, leader: Vote) -> Option<u128> {
        self.leader_run.lock().filter(|(known, _)| *known == leader).map(|(_, run)| run)
    }

    pub(crate) fn set_has_leader(&self, has_leader: bool) {
        self.has_leader.store(has_leader, SeqCst);
    }

    /// Whether a leader is known to be alive, although it may send no heartbeats.
    pub(crate) fn has_leader(&self) -> bool {
        self.has_leader.load(SeqCst)
    }
}
