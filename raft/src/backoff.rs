//! The pauses between retries.

use std::time::Duration;

/// Pauses that double up to a limit. They have no jitter, and the caller sleeps on its own clock.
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
