//! Limits the log lines that clients cause, so that they cannot fill a member's disk.

use parking_lot::Mutex;
use quorate_raft::Throttle;

/// Maximum number of lines in a minute.
const LINES: u32 = 100;
/// Maximum length of a client's text in a line.
const TEXT_BYTES: usize = 1024;

/// Limits the rate of one kind of lines.
#[derive(Debug, Default)]
pub struct LogLimit(Mutex<Throttle<()>>);

impl LogLimit {
    /// Returns whether to log another line now. Logs a warning in place of the first one that it drops in a minute.
    pub fn admits(&self) -> bool {
        let line = self.0.lock().count(());
        if line == LINES + 1 {
            tracing::warn!(
                "clients have caused {LINES} log lines within a minute: dropping more such lines until it ends"
            );
        }
        line <= LINES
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
    fn lines_are_limited_and_cut_between_characters() {
        let limit = LogLimit::default();
        assert_eq!((0..1000).filter(|_| limit.admits()).count(), 100);
        assert_eq!(shortened(&"€".repeat(1000)).len(), 1023);
    }
}
