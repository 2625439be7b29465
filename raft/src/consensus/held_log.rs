//! Keeps a voter's log at the length that it has reported to a candidate, until that candidate's vote request has
//! arrived.
//!
//! In a fast failover (`group/failover.rs`), the voters compare their logs in a *canvass*, before one of them starts an
//! election. The suspected leader can return in between. With one more of its entries, the voter would reject the
//! candidate, whose log is then shorter (dissertation, §3.6.1). The candidate's higher term would still depose the
//! leader, and the group would have none.
//!
//! Safety: to Raft, an entry that is held back looks like an entry that the network delays.

use std::time::Duration;

use parking_lot::Mutex;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use crate::runtime::{Instant, sleep};
use crate::types::Vote;

/// Delays the entries of one suspected leader. `requests.rs` calls [`HeldLog::admit`] before each append.
#[derive(Default)]
pub(crate) struct HeldLog(Mutex<Option<Hold>>);

/// The leader whose entries wait, and until when.
#[derive(Clone, Copy)]
struct Hold {
    /// A leader's vote names its member and its term.
    leader: Vote,
    until: Instant,
}

impl HeldLog {
    /// Holds back the entries of this leader for some time. Its heartbeats pass, and so do the entries of its
    /// successor.
    pub(crate) fn hold(&self, leader: Vote, time: Duration) {
        #[cfg(madsim)]
        if mutants::on(Mutant::SupporterTakesEntries) {
            return;
        }
        *self.0.lock() = Some(Hold { leader, until: Instant::now() + time });
    }

    /// Waits until the log may take entries of this leader.
    pub(crate) async fn admit(&self, leader: Vote) {
        // Another canvass can extend the hold during the sleep.
        while let Some(time) = self.time_left(leader) {
            // Boxed, to keep the future of every append request small.
            Box::pin(sleep(time)).await;
        }
    }

    /// Returns for how long the entries of this leader must still wait, or `None` if they may pass.
    fn time_left(&self, leader: Vote) -> Option<Duration> {
        let hold = self.0.lock().filter(|hold| hold.leader == leader)?;
        let left = hold.until - Instant::now();
        if left.is_zero() { None } else { Some(left) }
    }
}
