//! One call, as its session and the thread that applies entries share it.
//!
//! A call that blocks passes the phases `New`, `Proposed`, `Waiting`, `Done` and `Over`. A call that finds an element
//! at once usually gets its reply in the leader's response, and goes from `Proposed` through `Answered` to `Over`.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The state of a call, as far as this member knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The call is not in the log, or the group has removed it. It must be proposed.
    New,
    /// The call was proposed, but this member has not seen it in the log yet.
    Proposed {
        /// The epoch of the proposal. Once this member has applied a later epoch, the call can no longer reach the log.
        epoch: u64,
        /// This member has skipped a part of the log, which may have contained the outcome.
        missed: bool,
    },
    /// The call waits in the group's state, with this timeout in milliseconds.
    Waiting(u64),
    /// This member will never see the outcome, for example because a snapshot has replaced it. The call may have run.
    Missed,
    /// The call has run, and its session has not taken the reply yet. `call` is the encoded call, which shows how to
    /// undo a pop.
    Done { reply: Bytes, call: Bytes },
    /// The client has received the reply from the leader. The log will show the outcome later.
    Answered,
    /// The client has received the reply, and the log has shown the outcome.
    Over,
    /// The call was cancelled before it ran, or its ticket was dropped.
    Cancelled,
}

/// The record of one call. It has nothing to do with the hash slots of keys.
pub(super) struct Slot {
    pub(super) phase: Mutex<Phase>,
    /// The encoded call, as it first began to wait.
    pub(super) call: OnceLock<Bytes>,
    /// The call changes nothing, so it can run twice.
    pub(super) is_read: bool,
    /// A revision by which the last proposal had begun to wait, according to the leader; 0 if unknown.
    pub(super) waited_by: AtomicU64,
    /// Set once this member has seen that the group holds elements for the call, or has asked to cancel the call. An
    /// acknowledgement or a cancellation may then be on its way. After either, the group no longer puts popped elements
    /// back.
    pub(super) may_be_final: AtomicBool,
    /// For a call that pops nothing, and only watches its keys (`notifying.rs`): one of the keys has something for the
    /// client.
    pub(super) is_ready: AtomicBool,
    /// Wakes the session after a change of `phase` or `is_ready`.
    pub(super) changed: Notify,
}

impl Slot {
    /// A call that has not been proposed yet.
    pub(super) fn new(is_read: bool) -> Self {
        Self {
            phase: Mutex::new(Phase::New),
            call: OnceLock::new(),
            is_read,
            waited_by: AtomicU64::new(0),
            may_be_final: AtomicBool::new(false),
            is_ready: AtomicBool::new(false),
            changed: Notify::new(),
        }
    }

    /// Keeps the form in which the call first began to wait. If the call is proposed again, it must wait for the same
    /// thing. For example, the `$` of XREAD must still stand for the entry that was the last one at first.
    pub(super) fn remember_call(&self, call: &Bytes) {
        self.call.get_or_init(|| call.clone());
    }

    /// Whether the call waits in the group's state.
    pub(super) fn is_waiting(&self) -> bool {
        matches!(*self.phase.lock(), Phase::Waiting(_))
    }

    /// Changes the phase, and wakes the session.
    pub(super) fn set(&self, phase: Phase) {
        *self.phase.lock() = phase;
        self.changed.notify_waiters();
    }
}
