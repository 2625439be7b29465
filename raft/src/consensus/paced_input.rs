//! Decides when an append stream takes its next request from openraft.
//!
//! openraft builds a request when it is asked, from all new entries and the latest commit index. So asking later saves
//! both messages and the work of building them.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::{FutureExt, Stream, StreamExt};
use quorate_storage::wal::GroupLog;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::codec::entry::payload_bytes;
use crate::codec::rpc::Append;
use crate::runtime::branch::Branch;

/// How long a new commit index waits for the next entry, to be sent in the same message. Followers do not reply to
/// writes, so they may learn of a commit slightly later. A separate message for each commit would double the traffic of
/// a busy group.
const COMMIT_DELAY: Duration = Duration::from_millis(2);
/// Time between two requests to a member that the majority does not need. It then writes and syncs several entries at
/// once. If a needed member stalls, commits wait at most this long, and the two change roles.
const SPARE_INTERVAL: Duration = Duration::from_millis(3);
/// A request of this size, or with this many entries, shows that the member lags, so the next one follows at once.
const SPARE_BYTES: usize = 512 << 10;
const SPARE_ENTRIES: usize = 64;

pub(super) struct PacedInput<S> {
    requests: S,
    /// The time between entries, on a member that is busy or lacks CPU time. Both pauses grow with it, so that they
    /// still last until the next entries.
    pub(super) interval: Duration,
    branch: Branch,
    /// Whether the member's last answer was not needed; see
    /// [`Followers::is_spare`](super::followers::Followers::is_spare).
    pub(super) is_spare: bool,
    /// When a spare member gets its next request.
    spare_until: Option<Instant>,
    /// The end of the log, as the last request had it.
    last_index: Option<u64>,
    /// openraft had nothing at the last poll. Invariant: only then may a pause follow, because only then does a new
    /// entry wake the task.
    was_empty: bool,
    held_until: Option<Instant>,
    /// One timer for all pauses. Moving it is cheap, while a new one would wake the runtime with a system call.
    timer: Option<Pin<Box<Sleep>>>,
}

impl<S: Stream<Item = Append> + Unpin> PacedInput<S> {
    pub(super) fn new(requests: S) -> Self {
        let (interval, branch, spare_until, last_index, held_until, timer) = Default::default();
        Self {
            requests,
            interval,
            branch,
            is_spare: false,
            spare_until,
            last_index,
            was_empty: false,
            held_until,
            timer,
        }
    }

    pub(super) fn next(&mut self, log: &GroupLog) -> impl Future<Output = Option<Append>> {
        poll_fn(|cx| self.poll_next(log, cx))
    }

    fn poll_next(&mut self, log: &GroupLog, cx: &mut Context<'_>) -> Poll<Option<Append>> {
        if self.branch.is_asleep(cx) {
            return Poll::Pending;
        }
        if let Some(until) = self.spare_until.filter(|_| self.was_empty && self.is_spare) {
            ready!(self.poll_pause(until, cx));
            self.spare_until = None;
        }
        if self.was_empty && log.last_index() <= self.last_index {
            let until = *self.held_until.get_or_insert_with(|| Instant::now() + COMMIT_DELAY + 2 * self.interval);
            ready!(self.poll_pause(until, cx));
        }
        self.held_until = None;
        let request = self.branch.poll(cx, |cx| self.requests.poll_next_unpin(cx));
        self.was_empty = request.is_pending();
        if let Poll::Ready(Some(Append { entries, prev_log_id, .. })) = &request {
            self.last_index = entries.last().map(|entry| entry.log_id).or(*prev_log_id).map(|id| id.index);
            let is_short = (1..SPARE_ENTRIES).contains(&entries.len())
                && entries.iter().map(payload_bytes).sum::<usize>() < SPARE_BYTES;
            self.spare_until = is_short.then(|| Instant::now() + SPARE_INTERVAL + 4 * self.interval);
        }
        request
    }

    fn poll_pause(&mut self, until: Instant, cx: &mut Context<'_>) -> Poll<()> {
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(until)));
        if timer.deadline() != until {
            timer.as_mut().reset(until);
        }
        timer.poll_unpin(cx)
    }
}
