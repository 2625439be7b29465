//! The memory of one connection, in the [local account](quorate_common::memory::local) of its tenant. Its mailbox has
//! a charge of its own.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use quorate_common::memory::local::{Charge, LocalAccount, Purpose, STEP_BYTES};

/// Approximate memory of an idle connection.
pub(crate) const CONNECTION_BYTES: usize = 4 << 10;

/// What a connection needs memory for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Part {
    /// The read buffer.
    Input,
    /// The commands that run or block: their lists of arguments, and their copy for the log or the leader.
    Batch,
    /// The buffer for replies.
    Output,
    /// Long replies that are sent without that buffer.
    Replies,
    /// The open transaction, watched keys, and the client's names.
    State,
    /// Subscriptions with their names.
    Subscriptions,
    /// The prefixes of CLIENT TRACKING.
    Prefixes,
}

/// Only the connection's session changes it.
#[derive(Debug)]
pub(super) struct Memory {
    /// The size of each [`Part`], in steps.
    steps: [AtomicUsize; Part::Prefixes as usize + 1],
    charge: Charge,
    /// Takes its place once the client turns out to be a replica or another site.
    of_replica: OnceLock<Charge>,
    /// Takes the place of [`Part::Replies`] while the client reads long replies to writes. It is no reason to close the
    /// connection.
    pub(super) write_replies: Charge,
}

impl Memory {
    pub(super) fn new(account: &Arc<LocalAccount>) -> Self {
        let memory = Self {
            steps: Default::default(),
            charge: account.connection_charge(),
            of_replica: OnceLock::new(),
            write_replies: account.write_reply_charge(),
        };
        memory.update();
        memory
    }

    pub(super) fn bytes(&self) -> usize {
        self.charge.bytes()
    }

    /// Records the size of a part. Returns false if the connection has to be closed.
    #[inline]
    pub(super) fn set(&self, part: Part, bytes: usize) -> bool {
        let (known, steps) = (&self.steps[part as usize], bytes / STEP_BYTES);
        if known.load(Relaxed) == steps {
            return true;
        }
        known.store(steps, Relaxed);
        self.update()
    }

    /// Moves the connection to the account of [`Purpose::Replicas`].
    pub(super) fn count_as_replica(&self, account: &Arc<LocalAccount>) {
        if self.of_replica.set(account.work_charge(Purpose::Replicas)).is_ok() {
            self.charge.set(0);
            self.update();
        }
    }

    /// Empties the charge, because the connection has ended or now belongs to another tenant.
    pub(super) fn release(&self) {
        self.write_replies.set(0);
        self.charge.set(0);
    }

    fn update(&self) -> bool {
        let steps: usize = self.steps.iter().map(|steps| steps.load(Relaxed)).sum();
        self.of_replica.get().unwrap_or(&self.charge).set(CONNECTION_BYTES + steps * STEP_BYTES)
    }
}
