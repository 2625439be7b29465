//! Reports the leader's own writes to openraft together with the answer of a follower.
//!
//! The leader's disk is usually done first, but that alone commits nothing. Reporting it at once would cost a wake-up
//! of the consensus thread and a round of openraft for each entry. A late report is always safe: it looks like a slower
//! disk.

use std::io;

use openraft::storage::IOFlushed;
use parking_lot::Mutex;

use crate::types::{LeaderId, LogId, TypeConfig};

#[derive(Default)]
pub(crate) struct OwnFlush(Mutex<FlushState>);

#[derive(Default)]
struct FlushState {
    /// This member's leadership, if its commits need other voters.
    leadership: Option<LeaderId>,
    /// The last entry that any follower has acknowledged.
    acknowledged: Option<LogId>,
    reported: Option<LogId>,
    /// The latest write that openraft does not know of. Its report covers all earlier ones.
    held: Option<(Option<LogId>, IOFlushed<TypeConfig>)>,
}

impl OwnFlush {
    /// The log has written the entries up to `last`.
    pub(super) fn completed(&self, last: Option<LogId>, report: IOFlushed<TypeConfig>, result: io::Result<()>) {
        let mut state = self.0.lock();
        let is_own = last.is_some_and(|id| Some(*id.committed_leader_id()) == state.leadership);
        if result.is_ok() && is_own && state.acknowledged <= state.reported {
            state.held = Some((last, report));
            return;
        }
        (state.reported, state.held) = (last, None);
        drop(state);
        report.io_completed(result);
    }

    /// A follower has the entries up to `last`.
    pub(super) fn acknowledged(&self, last: LogId) {
        self.release(|state| state.acknowledged = state.acknowledged.max(Some(last)));
    }

    /// Returns whether openraft knows that this member has written the entries up to `last`.
    pub(super) fn has_reported(&self, last: LogId) -> bool {
        self.0.lock().reported >= Some(last)
    }

    /// Call this regularly, so that no report waits for followers that are gone.
    pub(crate) fn set_leadership(&self, leadership: Option<LeaderId>) {
        self.release(|state| state.leadership = leadership);
    }

    fn release(&self, change: impl FnOnce(&mut FlushState)) {
        let mut state = self.0.lock();
        change(&mut state);
        if let Some((last, report)) = state.held.take() {
            state.reported = last;
            drop(state);
            report.io_completed(Ok(()));
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::type_config::TypeConfigExt;

    use super::*;

    const LEADER: LeaderId = LeaderId { term: 2, node_id: 1 };

    /// Returns a function that says whether the write was reported.
    fn complete(flush: &OwnFlush, index: u64, result: io::Result<()>) -> impl FnMut() -> bool + use<> {
        let (report, mut reported) = TypeConfig::oneshot();
        flush.completed(Some(LogId::new(LEADER, index)), IOFlushed::signal(report), result);
        move || reported.try_recv().is_ok()
    }

    #[test]
    fn a_report_waits_only_while_it_could_commit_nothing() {
        let flush = OwnFlush::default();
        assert!(complete(&flush, 1, Ok(()))(), "a follower, or the only voter");
        flush.set_leadership(Some(LEADER));
        let mut second = complete(&flush, 2, Ok(()));
        assert!(!second());
        flush.acknowledged(LogId::new(LEADER, 3));
        assert!(second() && complete(&flush, 4, Ok(()))(), "a follower was faster");
        let mut fifth = complete(&flush, 5, Ok(()));
        assert!(!fifth());
        flush.set_leadership(Some(LEADER));
        assert!(fifth() && complete(&flush, 6, Err(io::Error::other("failed")))());
    }
}
