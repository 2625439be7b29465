//! Raises the fences of a tenant's shards (`shard/executor/fence.rs`) for this member's reads, in *turns*.
//!
//! All reads that wait share the next turn. After a turn, the member leaves the fences down for so long that all
//! members together delay writes for at most half of the time. No turn waits for that of another member, so none can
//! deadlock.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::{Mutex, oneshot};
use tokio::time::{Instant, sleep, timeout};

use crate::shard::executor::{Executor, RaisedFence};

/// The least lifetime of fences. If their member dies, writes wait this long.
const SHORTEST_LIFETIME: Duration = Duration::from_millis(250);
/// Fences live this many times as long as the last turn has taken, so that slow disks or indexers starve no read.
const LIFETIME_PER_DURATION: u32 = 4;

/// The turns of one tenant on this member.
#[derive(Default)]
pub(super) struct Fences {
    /// The number of turns whose fences were raised.
    turns: AtomicU64,
    /// The read that begins a turn holds this lock until the fences are raised. The other reads wait for it.
    last: Mutex<LastTurn>,
}

#[derive(Default)]
struct LastTurn {
    turn: Weak<Turn>,
    /// `None` once its end is known.
    running: Option<RunningTurn>,
    duration: Duration,
    /// When the next turn may begin.
    pause_ends_at: Option<Instant>,
}

struct RunningTurn {
    began: Instant,
    lifetime: Duration,
    /// The number of members that take turns.
    members: u32,
    ended: oneshot::Receiver<Instant>,
}

/// The fences stay raised until all reads have dropped this, or their lifetime ends.
pub(super) struct Turn {
    _fences: Vec<RaisedFence>,
    ended: Option<oneshot::Sender<Instant>>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some(ended) = self.ended.take() {
            let _ = ended.send(Instant::now());
        }
    }
}

impl Fences {
    /// Waits for a turn in which the fences of these shards are raised.
    pub(super) async fn turn(&self, shards: &[Arc<Executor>], write_timeout: Duration) -> Arc<Turn> {
        // Reads that joined a turn after its beginning could prolong it without end.
        let turns_at_arrival = self.turns.load(SeqCst);
        let mut last = self.last.lock().await;
        if let Some(turn) = last.turn.upgrade().filter(|_| self.turns.load(SeqCst) > turns_at_arrival) {
            return turn;
        }

        last.await_end(write_timeout / 4).await;
        if let Some(pause) = last.pause_ends_at.and_then(|ends_at| ends_at.checked_duration_since(Instant::now())) {
            sleep(pause).await;
        }

        // A write waits at a fence for half of its time.
        let lifetime = (LIFETIME_PER_DURATION * last.duration).max(SHORTEST_LIFETIME).min(write_timeout / 2);
        let began = Instant::now();
        let raising = Vec::from_iter(shards.iter().map(|shard| RaisedFence::raise(shard, lifetime)));
        let fences = join_all(raising).await;

        let members = fences.iter().map(|fence| fence.members).max().unwrap_or(1);
        let (sender, ended) = oneshot::channel();
        let turn = Arc::new(Turn { _fences: fences, ended: Some(sender) });
        last.turn = Arc::downgrade(&turn);
        last.running = Some(RunningTurn { began, lifetime, members, ended });
        self.turns.fetch_add(1, SeqCst);
        turn
    }
}

impl LastTurn {
    /// Waits until the turn has ended, and derives the pause after it.
    async fn await_end(&mut self, longest_pause: Duration) {
        let Some(RunningTurn { began, lifetime, members, ended }) = &mut self.running else { return };
        let falls_at = *began + *lifetime;
        let ended_at = match timeout(falls_at.saturating_duration_since(Instant::now()), ended).await {
            Ok(Ok(ended_at)) => ended_at.min(falls_at),
            _ => falls_at,
        };

        // Each of N members takes one part of the time, and leaves 2N - 1.
        self.duration = ended_at - *began;
        let free_parts = members.saturating_mul(2).saturating_sub(1);
        self.pause_ends_at = Some(ended_at + self.duration.saturating_mul(free_parts).min(longest_pause));
        self.running = None;
    }
}
