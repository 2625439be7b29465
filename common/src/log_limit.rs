//! Limits the log lines that clients cause, so that they cannot fill a member's disk.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum number of lines in a [`PERIOD`].
const LINES: u32 = 100;
const PERIOD: Duration = Duration::from_secs(60);
/// Maximum length of a client's text in a line.
const TEXT_BYTES: usize = 1024;

/// Limits the rate of one kind of lines.
#[derive(Debug, Default)]
pub struct LogLimit(Mutex<Option<(Instant, u32)>>);

impl LogLimit {
    /// Returns whether to log another line now. Logs a warning in place of the first one that it drops in a period.
    pub fn admits(&self) -> bool {
        let line = self.count(Instant::now());
        if line == LINES + 1 {
            tracing::warn!(
                "clients have caused {LINES} log lines within a minute: dropping more such lines until it ends"
            );
        }
        line <= LINES
    }

    /// Returns the number of this line in its period.
    fn count(&self, now: Instant) -> u32 {
        let mut period = self.0.lock();
        let (began, lines) = period.filter(|(began, _)| now < *began + PERIOD).unwrap_or((now, 0));
        period.insert((began, lines.saturating_add(1))).1
    }
}

/// The part of a client's text that a line may show.
pub fn shortened(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_BYTES)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_counted_per_period_and_cut_between_characters() {
        let (limit, start) = (LogLimit::default(), Instant::now());
        assert_eq!([0, 1, 59, 60, 119].map(|second| limit.count(start + Duration::from_secs(second))), [1, 2, 3, 1, 2]);
        assert_eq!(shortened(&"€".repeat(1000)).len(), 1023);
    }
}
