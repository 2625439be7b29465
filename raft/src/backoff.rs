//! The pauses between retries.
//!
//! A loop that retries after a failure takes its pauses from a [`Backoff`]. A loop that waits for a change within this
//! process uses a `Signal` instead.

use std::time::Duration;

/// Pauses that double up to a limit. They have no jitter, so that the simulator stays deterministic.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    next: Duration,
}

impl Backoff {
    /// Starts with the pause `first`.
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self { first, longest, next: first }
    }

    /// Pauses of 10 to 100 ms, for work that a client or an operator waits for, and whose obstacle ends with an
    /// election.
    pub const fn brief() -> Self {
        Self::new(Duration::from_millis(10), Duration::from_millis(100))
    }

    /// Pauses of 100 ms to 1 s, for background work whose obstacle may last, such as a member that is down.
    pub const fn patient() -> Self {
        Self::new(Duration::from_millis(100), Duration::from_secs(1))
    }

    /// Sleeps until the next attempt is due.
    pub async fn pause(&mut self) {
        tokio::time::sleep(self.next_pause()).await;
    }

    /// Returns the pause before the next attempt, and doubles the one after it.
    pub fn next_pause(&mut self) -> Duration {
        self.next_pause_up_to(self.longest)
    }

    /// Like [`Backoff::next_pause`], but doubles up to another limit this time.
    pub fn next_pause_up_to(&mut self, longest: Duration) -> Duration {
        let pause = self.next;
        self.next = (pause * 2).min(longest);
        pause
    }

    /// Starts again with the first pause.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_limit_until_they_are_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!([(); 5].map(|()| backoff.next_pause().as_secs()), [1, 2, 4, 5, 5]);

        backoff.reset();
        assert_eq!(backoff.next_pause().as_secs(), 1);
    }
}
