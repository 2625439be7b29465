//! When data has arrived on a connection, and since when more is overdue.
//!
//! An outage does not begin with the last data: an idle leader sends nothing between its heartbeats. Counting from
//! there would take a short outage for a long one.

use std::time::Duration;

use crate::runtime::Instant;

/// A pause between two arrivals counts as usual for at least this long.
const PERIOD: Duration = Duration::from_millis(250);

/// The recent arrivals on one connection.
pub(super) struct Arrivals {
    last: Instant,
    /// Since when this side has waited for an answer, with nothing arriving.
    awaited_since: Option<Instant>,
    period_began: Instant,
    longest_pause: Duration,
    longest_pause_of_previous_period: Duration,
}

impl Arrivals {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            last: now,
            awaited_since: None,
            period_began: now,
            longest_pause: Duration::ZERO,
            longest_pause_of_previous_period: PERIOD,
        }
    }

    pub(super) fn record(&mut self, now: Instant) {
        self.longest_pause = self.longest_pause.max(now - self.last);
        self.last = now;
        self.awaited_since = None;

        if now - self.period_began >= PERIOD {
            self.longest_pause_of_previous_period = std::mem::take(&mut self.longest_pause);
            self.period_began = now;
        }
    }

    pub(super) fn last(&self) -> Instant {
        self.last
    }

    /// Records a request to which the other side should react at once.
    pub(super) fn await_answer(&mut self) {
        self.awaited_since.get_or_insert_with(Instant::now);
    }

    /// Counts all the time since the last arrival as overdue.
    pub(super) fn excuse_no_pause(&mut self) {
        self.awaited_since = Some(self.last);
    }

    /// When the next data should arrive, or should have.
    pub(super) fn next_due(&self) -> Instant {
        let usual = self.last + self.longest_pause.max(self.longest_pause_of_previous_period);
        self.awaited_since.map_or(usual, |since| since.min(usual))
    }
}
