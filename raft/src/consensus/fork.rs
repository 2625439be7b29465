//! Finds a replica whose committed entries the group has lost.
//!
//! Unless an entry is synced before it counts, a power failure can take it from a majority. The next leader then writes
//! other entries at the same indexes. A replica that has kept the lost entries, and knows that they were committed, has
//! *forked*: openraft would take the new entries for those that it has, and acknowledge them without storing them.
//!
//! Such a replica rejects the leader's requests with [`code::FORKED`], and names its last committed index. The leader
//! fills its log beyond that index and purges it (`group/maintenance.rs`), so that openraft sends a snapshot.
//!
//! A leader's blank entry is always synced. So every later leader has the blank entry of the lost entries' term, and
//! its own entries at their indexes have higher terms.
//!
//! Synced entries are lost only if disks go back, which nobody has chosen. The replica may then have the last copy of
//! acknowledged writes. Invariant: it accepts no request until its state is in a file.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use crate::consensus::evidence::KeepError;
use crate::consensus::log_store::LogStore;
use crate::consensus::state_machine::{RaftHandle, StateMachineAdapter};
use crate::runtime::{sleep, spawn};
use crate::transport::{Answers, RequestError, code};
use crate::types::{GroupId, LogId};

/// Begins the reason of a rejection. The index follows.
const REASON: &str = "the majority has lost entries that this replica has applied; it needs a snapshot after entry ";
/// The pause after the state could not be kept. Only another attempt shows whether the disk has room.
const KEEP_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// The fork of one replica.
pub(crate) struct Fork {
    group: GroupId,
    raft: RaftHandle,
    log: LogStore,
    machine: StateMachineAdapter,
    /// One more than the last index of a fork that this replica has found, or 0.
    end: AtomicU64,
    /// The state has lost writes, and is not in a file yet.
    must_keep: AtomicBool,
    is_keeping: AtomicBool,
}

impl Fork {
    pub(super) fn new(group: GroupId, raft: RaftHandle, log: LogStore, machine: StateMachineAdapter) -> Arc<Self> {
        let (must_keep, is_keeping) = Default::default();
        Arc::new(Self { group, raft, log, machine, end: AtomicU64::new(0), must_keep, is_keeping })
    }

    /// Rejects a request if one of the leader's `ids` contradicts the entries up to `committed`, or while the state
    /// must be kept. Returns true if so.
    pub(super) fn rejects(
        self: &Arc<Self>,
        committed: Option<LogId>,
        ids: impl IntoIterator<Item = LogId>,
        answers: &Answers,
    ) -> bool {
        #[cfg(madsim)]
        if mutants::on(Mutant::ForkIgnored) {
            return false;
        }
        let Some(committed) = committed else { return false };
        let index = committed.index();
        let has_forked = ids.into_iter().any(|id| id > committed && id.index() <= index);
        if has_forked && self.end.fetch_max(index + 1, SeqCst) <= index {
            self.begin(index);
        }

        if self.must_keep.load(SeqCst) {
            if !self.is_keeping.swap(true, SeqCst) {
                spawn(self.clone().keep_state(index));
            }
            answers.fail(code::BUSY, "this replica first keeps the writes that the majority has lost");
            return true;
        }
        if has_forked {
            answers.fail(code::FORKED, &format!("{REASON}{index}"));
        }
        has_forked
    }

    /// Reports a new fork that ends at this index, and decides whether the state must be kept.
    fn begin(&self, index: u64) {
        let group = self.group;
        if self.log.has_synced_at_once(index) {
            tracing::error!(
                group,
                index,
                "the other members have lost acknowledged writes that this member has, because their disks went back"
            );
            self.must_keep.store(!self.machine.has_kept_lost_writes(index), SeqCst);
        } else {
            tracing::warn!(
                group,
                index,
                "a majority has lost writes that this member has applied, because they were not synced (appendfsync): \
                 replacing this replica's data with a snapshot of the leader"
            );
        }
    }

    /// Makes one attempt to keep the state, which must include the entry `index`.
    async fn keep_state(self: Arc<Self>, index: u64) {
        let exhibit = self.machine.present_state(&self.raft).await;
        let kept = match exhibit {
            // A witness or a damaged replica has nothing to keep.
            None => Err(KeepError::Unreadable),
            Some(exhibit) if exhibit.last.index() < index => Err(std::io::Error::other("it is still replaying").into()),
            Some(exhibit) => self.machine.keep_lost_writes(exhibit).await,
        };

        if let Err(KeepError::Disk(error)) = kept {
            tracing::error!(group = self.group, %error, "cannot keep the lost writes in a file yet. Free disk space");
            sleep(KEEP_AGAIN_AFTER).await;
        } else {
            self.must_keep.store(false, SeqCst);
        }
        self.is_keeping.store(false, SeqCst);
    }

    /// The lowest applied index from which this replica's state is that of the group.
    pub(crate) fn first_valid_index(&self) -> u64 {
        self.end.load(SeqCst)
    }
}

/// Returns the last committed index of a replica that has rejected a request because it has forked.
pub(super) fn reported_in(error: &RequestError) -> Option<u64> {
    let RequestError::Rejected(code::FORKED, reason) = error else { return None };
    reason.rsplit(' ').next()?.parse().ok()
}
