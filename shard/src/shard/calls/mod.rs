//! The blocking calls of this member's clients.
//!
//! A *call* is one blocking command, such as BLPOP. Waiting calls are part of the group's state. The log determines
//! their *outcomes* ([`quorate_keyspace::Outcome`]), and each member learns those of its own calls when it applies the
//! log. So an election does not affect blocked clients. The log names a call by its *owner*, which identifies the
//! member, and by a number.
//!
//! A call is *settled* once it no longer waits. The group keeps each outcome until the member *acknowledges* it with an
//! entry. If a call pops elements after waiting, the group *holds* them until that acknowledgement, and only then
//! reports the reply. So it can put them back if the member is lost. A *report* is a summary of a member's calls and
//! their outcomes, from the leader or a snapshot.
//!
//! [`Calls`] has all state, and these files have its methods:
//!
//! | file | job |
//! |---|---|
//! | `ticket.rs` | the session's side: it holds a [`Ticket`] for its call, and waits until the call is settled |
//! | `slot.rs` | the phases of one call |
//! | `epochs.rs` | the *epochs*, which show that a lost proposal can no longer run |
//! | `effects.rs` | the log's side: passes the outcomes in applied entries to their calls |
//! | `reports.rs` | learns the outcomes from a report instead, after a snapshot or while the log does not arrive |
//! | `chores.rs` | hands the executor's tasks their work: acknowledging, cancelling, and putting elements back |
//! | `writes.rs` | the ordinary writes in flight, which use the same epochs |
//!
//! The other files extend the executor. `proposals.rs` puts calls into the log, `outcomes.rs` acknowledges their
//! outcomes, and `sweep.rs` removes those of lost members. `once.rs` runs ordinary writes exactly once. `notifying.rs`
//! serves commands with keys of several hash slots.
//!
//! Invariant: each outcome reaches its client, or this module returns it to the executor, which gives popped elements
//! back.
//!
//! Lock order: `Calls::state` comes before the phase of a slot.

mod chores;
mod connections;
mod effects;
mod epochs;
pub(crate) mod notifying;
mod once;
mod outcomes;
mod proposals;
mod reports;
mod slot;
mod sweep;
#[cfg(test)]
mod tests;
mod ticket;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_raft::Signal;
use tokio::sync::Notify;

pub use chores::UndeliveredReply;
use connections::Connections;
use slot::{Phase, Slot};
pub use ticket::{CallOutcome, CallStart, Step, Ticket};
use writes::AwaitedWrite;
pub use writes::{Fate, SentWrite};

/// The period of recurring proposals. Each costs an entry, so this limits their rate, and lets one entry cover more
/// work.
///
/// It paces the deletion of decisions about cross-shard transactions, and the search for unfinished transactions. It
/// also paces a blocking command on several hash slots while that has no waiting call to wake it.
pub(crate) const PAUSE: Duration = Duration::from_millis(100);

/// The calls and writes that this member's clients have in progress in one shard. See the module's documentation.
#[derive(Default)]
pub struct Calls {
    /// See [`Calls::owner`].
    owner: OnceLock<u128>,
    state: Mutex<CallsState>,
    /// Signals that the log or a report has shown an epoch.
    on_epoch: Notify,
    /// Signals that a leader has confirmed an epoch.
    on_confirmation: Signal,
    /// Wakes [`Calls::to_cancel`].
    on_cancel: Notify,
    /// Wakes [`Calls::undelivered`].
    on_undelivered: Notify,
    /// Wakes [`Calls::to_acknowledge`].
    on_outcome: Notify,
    /// Wakes [`Calls::until_busy`].
    on_enter: Notify,
    /// Signals that [`Calls::are_finished`] may have become true.
    on_finish: Signal,
    connections: Arc<Connections>,
    /// Held while this member opens an epoch.
    opening_epoch: tokio::sync::Mutex<()>,
}

/// The part of [`Calls`] that changes under its lock. A restart loses it, so "this process" excludes the member's
/// earlier runs.
#[derive(Default)]
struct CallsState {
    // Epochs.
    /// The member's epoch in the applied part of the log, if this process has proposed it.
    epoch: Option<u64>,
    /// The epochs that this process has proposed, but not applied yet. The log may still contain those of the previous
    /// process.
    proposed: BTreeSet<u64>,
    /// The highest epoch that this process has allocated.
    last_epoch: u64,
    /// The last epoch that this process has proposed as its first. Opening it removes all calls and outcomes.
    last_reset: u64,
    /// An epoch of this process was applied. Until then, the log shows calls of the previous process, whose clients may
    /// have received the replies.
    has_begun: bool,
    /// The last epoch of this process that a leader has confirmed.
    confirmed_epoch: u64,
    /// A revision that includes the entry of `confirmed_epoch`.
    confirmed_revision: u64,
    /// The last epoch of this process that the log or a report has shown.
    reached_epoch: u64,
    /// This member lags so far that it knows no epoch that the group accepts. Its writes go without one until it sees a
    /// new one.
    is_behind: bool,

    // Calls and writes in progress.
    /// The number of the latest call or write.
    last_number: u64,
    /// The calls, by their numbers.
    slots: BTreeMap<u64, Arc<Slot>>,
    /// Calls that wait according to the leader, and that this member may not have seen in the log yet.
    unseen: Vec<u64>,
    /// The writes that this member has not applied yet, by their numbers.
    writes: BTreeMap<u64, AwaitedWrite>,

    // Cancellations, and calls whose clients have disconnected.
    /// Calls whose cancellation has yet to be proposed.
    to_cancel: Vec<u64>,
    /// Calls without a client whose cancellation this member has not applied yet.
    cancelling: BTreeSet<u64>,
    /// Calls that have run, and whose clients have disconnected, in the order in which they ran.
    undelivered: Vec<UndeliveredReply>,
    /// The executor is putting popped elements back.
    gives_back: bool,

    // Outcomes.
    /// This member knows the outcomes up to this revision.
    seen: u64,
    /// The revision of the last report. The entries up to it show no new outcome.
    reported: Option<u64>,
    /// Size of the replies that this member has seen since its last acknowledgement.
    unacknowledged: usize,
    /// The group holds popped elements for a client, which gets them only after the next acknowledgement.
    is_held: bool,
}

impl Calls {
    /// Starts tracking the calls of this member, once the log is replayed.
    pub(super) fn begin(&self, owner: u128) {
        let _ = self.owner.set(owner);
    }

    /// The number that names this member in the log, which is called its incarnation. `None` until the log is replayed.
    pub fn owner(&self) -> Option<u128> {
        self.owner.get().copied()
    }
}
