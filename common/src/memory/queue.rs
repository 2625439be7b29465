//! The work that waits for memory. It waits in a *line* for each need and class, in the order of its arrival.
//!
//! Only the first in a line asks the policy and has a timer, so a line of thousands costs no more than a short one.
//! Work waits for as long as its line moves. If the line stands still, each piece of work is refused at its own
//! deadline. No timeout ever admits anything.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::count::Count;
use super::policy::{Class, Decision, Limit, Need, Shortage};
use super::relief::Reliefs;
use super::reservation::{Books, Reservation, limit_of};

/// How long work waits in a line that does not move. An election or a slow disk must not exceed it.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long freed memory may take to show in the samples.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// The work of one need and class that waits.
#[derive(Debug, Default)]
pub(super) struct Line {
    /// When work has last been admitted from this line. The first in the line holds the lock, which is fair.
    last_admission: tokio::sync::Mutex<Option<Instant>>,
    length: Count,
}

/// Where the clients of one tenant wait for their turn to join a [`Line`].
#[derive(Debug, Default)]
pub(super) struct Turns([[tokio::sync::Mutex<()>; Class::COUNT]; Need::COUNT]);

impl Turns {
    pub(super) async fn take(&self, need: Need, class: Class) -> tokio::sync::MutexGuard<'_, ()> {
        self.0[need as usize][class as usize].lock().await
    }
}

impl Line {
    pub(super) fn is_empty(&self) -> bool {
        self.length.get() == 0
    }

    /// Waits behind the earlier work, and then until `attempt` succeeds or `shortage` lets the work fail.
    pub(super) async fn wait(
        &self,
        books: &Books,
        reliefs: &Reliefs,
        shortage: Shortage,
        arrival: Instant,
        mut attempt: impl FnMut() -> Result<Reservation, Decision>,
    ) -> Result<Reservation, Limit> {
        let _place = self.length.add_one();
        let mut last_admission = self.last_admission.lock().await;

        let outcome = match attempt() {
            Ok(reservation) => Ok(reservation),
            Err(decision) => {
                // Work that does not fit even alone can only hope for memory that is being freed right now.
                let patience = if matches!(decision, Decision::Wait(_)) { PATIENCE } else { SETTLE_TIME };
                let waiting_since = last_admission.map_or(arrival, |admission| admission.max(arrival));
                let deadline = (shortage != Shortage::WaitsForever).then_some(waiting_since + patience);

                tokio::select! {
                    biased;
                    reservation = books.room_changed.find(|| attempt().ok()) => Ok(reservation),
                    () = until_hopeless(reliefs, deadline) => Err(limit_of(decision)),
                }
            }
        };

        if outcome.is_ok() {
            *last_admission = Some(Instant::now());
        }
        outcome
    }
}

/// Returns once the deadline has passed, and the work that was giving memory back at that time has ended.
async fn until_hopeless(reliefs: &Reliefs, deadline: Option<Instant>) {
    let Some(deadline) = deadline else { return std::future::pending().await };

    // The deadline has passed while this work waited behind earlier work, which was not admitted either.
    if deadline <= Instant::now() {
        return;
    }

    sleep_until(deadline).await;
    if reliefs.running() == 0 {
        return;
    }

    // One relief can lead to another: defragmenting only begins when a checkpoint has dropped its view.
    for _ in 0..2 {
        reliefs.until_ended(|_| true).await;
        sleep(SETTLE_TIME).await;
    }
}
