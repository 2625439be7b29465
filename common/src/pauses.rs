//! The pauses that delay a tenant's clients on this member.
//!
//! One is this member's copy of the tenant's pause, which CLIENT PAUSE stores in the metadata. The other concerns only
//! this member: that of DEBUG SLEEP, of the Sentinel port, or of a cluster whose feature level has no shared pauses.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_keyspace::base::pause::{Pause, PauseChange, PauseKind};
use quorate_raft::{GroupClock, Signal};
use tokio::time::timeout;

/// Maximum time between two readings of the clock during a wait, because group time can jump.
const CLOCK_EVERY: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Known {
    of_tenant: Option<Pause>,
    of_member: Option<Pause>,
}

/// See the module's documentation.
pub struct Pauses {
    clock: Arc<GroupClock>,
    known: Mutex<Known>,
    /// Whether `known` has a pause. Every command reads it, so it needs no lock.
    has_any: AtomicBool,
    changed: Signal,
}

impl Pauses {
    /// No pause, until one is adopted or begun.
    pub fn new(clock: Arc<GroupClock>) -> Self {
        Self { clock, known: Mutex::default(), has_any: AtomicBool::new(false), changed: Signal::default() }
    }

    /// Copies the tenant's pause from the replicated state.
    pub fn adopt(&self, pause: Option<Pause>) {
        self.update(|known, _| known.of_tenant = pause);
        self.changed.notify();
    }

    /// Changes the pause that concerns only this member.
    pub fn change_own(&self, change: PauseChange) {
        self.update(|known, now_ms| known.of_member = change.applied_to(known.of_member, now_ms));
        self.changed.notify();
    }

    /// Whether a pause may last. It can have ended since a command has last [asked](Pauses::time_left).
    #[inline]
    pub fn has_any(&self) -> bool {
        self.has_any.load(SeqCst)
    }

    /// How long a command must still wait, if pauses of the kind `least` and stricter ones delay it.
    pub fn time_left(&self, least: PauseKind) -> Option<Duration> {
        self.update(|known, now_ms| {
            let delaying = [known.of_tenant, known.of_member].into_iter().flatten().filter(|pause| pause.kind >= least);
            delaying.map(|pause| Duration::from_millis(pause.end_ms - now_ms)).max()
        })
    }

    /// Waits until no pause of the kind `least`, or of a stricter one, lasts.
    pub async fn until_over(&self, least: PauseKind) {
        loop {
            let changed = self.changed.next();
            let Some(time_left) = self.time_left(least) else { return };
            let _ = timeout(time_left.min(CLOCK_EVERY), changed).await;
        }
    }

    /// Drops the pauses that have ended, and passes the others to `change`, with the present time.
    fn update<T>(&self, change: impl FnOnce(&mut Known, u64) -> T) -> T {
        let mut known = self.known.lock();
        let now_ms = self.clock.now_ms();
        known.of_tenant.take_if(|pause| !pause.lasts_at(now_ms));
        known.of_member.take_if(|pause| !pause.lasts_at(now_ms));

        let result = change(&mut known, now_ms);
        self.has_any.store(known.of_tenant.is_some() || known.of_member.is_some(), SeqCst);
        result
    }
}
