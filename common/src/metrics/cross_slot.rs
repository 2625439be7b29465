//! The requests that a tenant with one shard has served, and that one with several would refuse with `-CROSSSLOT`.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// A kind of request is forgotten when none has run for a day.
const RECENT_MS: u64 = 24 * 3600 * 1000;

/// A kind of request that fails only below feature level 5.
pub const BLOCKING_COMMAND: &str = "a blocking command with keys of several slots";

/// For each kind of request: how many have run since the last day without any, and when the last one did.
#[derive(Debug, Default)]
pub struct CrossSlot(Mutex<BTreeMap<String, (u64, u64)>>);

impl CrossSlot {
    /// Counts a request. `kind` must be one of a fixed set of texts.
    pub fn count(&self, kind: &str, now_ms: u64) {
        let mut kinds = self.0.lock();
        match kinds.get_mut(kind).filter(|(_, last_ms)| last_ms + RECENT_MS > now_ms) {
            Some((count, last_ms)) => (*count, *last_ms) = (*count + 1, now_ms),
            None => _ = kinds.insert(kind.to_owned(), (1, now_ms)),
        }
    }

    /// The kinds that have run in the last day, with their numbers.
    pub fn recent(&self, now_ms: u64) -> BTreeMap<String, u64> {
        let kinds = self.0.lock();
        let recent = kinds.iter().filter(|(_, (_, last_ms))| last_ms + RECENT_MS > now_ms);
        recent.map(|(kind, (count, _))| (kind.clone(), *count)).collect()
    }
}
