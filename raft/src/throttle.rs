//! Limits how often the same problem is logged. [`Throttle`] counts its occurrences per minute; other limits build on
//! that count.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::runtime::Instant;

/// The length of a [`Period`].
const PERIOD: Duration = Duration::from_secs(60);

/// Counts how often the latest problem has occurred.
#[derive(Debug)]
pub struct Throttle<K>(Option<Period<K>>);

/// Begins with a problem's first occurrence, and ends early if another kind occurs.
#[derive(Debug)]
struct Period<K> {
    kind: K,
    began: Instant,
    occurrences: u32,
}

impl<K> Default for Throttle<K> {
    fn default() -> Self {
        Self(None)
    }
}

impl<K: PartialEq> Throttle<K> {
    /// Returns whether to log this problem now. A problem of another kind than the last one is logged at once.
    pub fn is_due(&mut self, kind: K) -> bool {
        self.count(kind) == 1
    }

    /// Counts an occurrence, and returns its number in the current minute, from 1.
    pub fn count(&mut self, kind: K) -> u32 {
        self.count_at(kind, Instant::now())
    }

    fn count_at(&mut self, kind: K, now: Instant) -> u32 {
        self.0.take_if(|period| period.kind != kind || now - period.began >= PERIOD);
        let period = self.0.get_or_insert(Period { kind, began: now, occurrences: 0 });
        period.occurrences = period.occurrences.saturating_add(1);
        period.occurrences
    }

    /// Returns whether any problem would be logged now.
    fn is_over(&self) -> bool {
        self.0.as_ref().is_none_or(|period| period.began.elapsed() >= PERIOD)
    }
}

/// Throttles the log lines about rejected connections, for each address and reason.
#[derive(Default)]
pub struct RejectionThrottle(BTreeMap<(String, String), Throttle<()>>);

impl RejectionThrottle {
    /// Maximum number of lines a minute, so that clients with ever new addresses or reasons fill neither memory nor
    /// log.
    const CAPACITY: usize = 256;

    /// Returns whether to log this rejection now: once a minute.
    pub fn is_due(&mut self, address: &str, reason: &str) -> bool {
        let key = (address.to_owned(), reason.to_owned());
        if self.0.len() >= Self::CAPACITY && !self.0.contains_key(&key) {
            self.0.retain(|_, throttle| !throttle.is_over());
            if self.0.len() >= Self::CAPACITY {
                return false;
            }
        }
        self.0.entry(key).or_default().is_due(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn occurrences_are_counted_per_minute_and_kind() {
        let mut throttle = Throttle::default();
        let start = Instant::now();
        let occurrences = [('a', 0), ('a', 1), ('a', 59), ('a', 60), ('a', 119), ('b', 119)];
        let counts = occurrences.map(|(kind, second)| throttle.count_at(kind, start + Duration::from_secs(second)));
        assert_eq!(counts, [1, 2, 3, 1, 2, 1]);
    }

    #[test]
    fn a_rejection_is_logged_once_a_minute_for_each_address_and_reason() {
        let mut throttle = RejectionThrottle::default();
        let rejections = [("1.2.3.4", "secret"), ("1.2.3.4", "group"), ("1.2.3.5", "group")];
        for (address, reason) in rejections {
            assert!(throttle.is_due(address, reason));
        }
        for (address, reason) in rejections.into_iter().cycle().take(30) {
            assert!(!throttle.is_due(address, reason), "{address} {reason}");
        }
        let logged = (0..10_000).filter(|n| throttle.is_due(&n.to_string(), "")).count();
        assert_eq!((logged + rejections.len(), throttle.0.len()), (256, 256));
    }
}
