//! When written data is synced: redis.conf's `appendfsync`.
//!
//! | policy | an operation is acknowledged | a power loss may lose |
//! |---|---|---|
//! | always | once it is synced | nothing |
//! | everysec | once it is written | entries of the last second (of two on a slow disk) |
//! | no | once it is written | entries that the kernel has not written back |
//!
//! Votes, truncations and purge marks are synced before they are acknowledged whatever the policy: a lost vote would
//! break Raft's safety, not only lose writes. Killing only the process loses nothing under any policy.
//!
//! An append can override the policy with its [`SyncNeed`]. While the log gets both kinds of entries, it syncs in the
//! background, and only the callbacks that need the sync wait for it ([`Unanswered`]).

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::time::{Duration, Instant};

use super::background::{Background, Work};
use super::segment::Segment;
use super::{Done, WalError};

/// Maximum time between the acknowledgement of an entry and its sync under [`SyncPolicy::EverySecond`].
pub(super) const SYNC_EVERY: Duration = Duration::from_secs(1);
/// Duration after which a background sync blocks the log. This bounds what a power loss can lose.
pub(super) const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// When entries are synced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncPolicy {
    /// Before they are acknowledged.
    #[default]
    Always,
    /// In the background, at most a second after they are acknowledged.
    EverySecond,
    /// When the kernel writes them back, and where the log itself needs it.
    Never,
}

/// When the entries of one append are synced. The variants are ordered by strictness.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SyncNeed {
    /// As the log's [`SyncPolicy`] says.
    Policy,
    /// As under [`SyncPolicy::EverySecond`].
    Soon,
    /// As under [`SyncPolicy::Always`].
    Now,
}

impl SyncNeed {
    /// Replaces [`SyncNeed::Policy`] with [`SyncNeed::Now`] if the policy demands that.
    #[must_use]
    pub fn under(self, policy: SyncPolicy) -> Self {
        if self == Self::Policy && policy == SyncPolicy::Always { Self::Now } else { self }
    }
}

const POLICIES: [SyncPolicy; 3] = [SyncPolicy::Always, SyncPolicy::EverySecond, SyncPolicy::Never];

/// The current policy; it can change at any time.
pub(super) struct Policy(AtomicU8);

impl Policy {
    pub(super) fn new(policy: SyncPolicy) -> Self {
        Self(AtomicU8::new(policy as u8))
    }

    pub(super) fn get(&self) -> SyncPolicy {
        POLICIES.get(usize::from(self.0.load(Relaxed))).copied().unwrap_or_default()
    }

    pub(super) fn set(&self, policy: SyncPolicy) {
        self.0.store(policy as u8, Relaxed);
    }
}

/// A sync of a segment that holds batches up to `number`.
pub(super) struct Job {
    segment: Arc<Segment>,
    number: u64,
    begun: Instant,
}

/// The outcome of a sync.
pub(super) struct Synced {
    pub(super) segment: Arc<Segment>,
    /// Every batch up to this one was written before the sync began.
    pub(super) number: u64,
    pub(super) begun: Instant,
    pub(super) took: Duration,
    pub(super) result: io::Result<()>,
}

impl Job {
    pub(super) fn new(segment: Arc<Segment>, number: u64) -> Self {
        Self { segment, number, begun: Instant::now() }
    }
}

impl Work for Job {
    type Outcome = Synced;

    fn run(self) -> Synced {
        let Job { segment, number, begun } = self;
        let result = segment.file.sync_data();
        Synced { segment, number, begun, took: begun.elapsed(), result }
    }
}

/// Syncs in the background, while the log writes further batches.
pub(super) type Syncer = Background<Job>;

/// The callbacks of written operations that wait for a sync in the background, oldest first.
#[derive(Default)]
pub(super) struct Unanswered(Vec<Callback>);

struct Callback {
    group: u64,
    /// The batch that must be synced first.
    batch: u64,
    done: Done,
}

impl Unanswered {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The last batch for whose sync a callback of this group waits.
    pub(super) fn awaited_by(&self, group: u64) -> Option<u64> {
        self.0.iter().rev().find(|callback| callback.group == group).map(|callback| callback.batch)
    }

    pub(super) fn push(&mut self, group: u64, batch: u64, done: Done) {
        self.0.push(Callback { group, batch, done });
    }

    /// Runs the callbacks that wait for no batch after `synced`.
    pub(super) fn answer(&mut self, synced: u64) {
        for callback in self.0.extract_if(.., |callback| callback.batch <= synced) {
            (callback.done)(Ok(()));
        }
    }

    pub(super) fn fail(&mut self, error: &WalError) {
        for callback in self.0.drain(..) {
            (callback.done)(Err(error.clone().into()));
        }
    }
}

impl Drop for Unanswered {
    fn drop(&mut self) {
        self.fail(&WalError::Closed);
    }
}
