//! The requests that a tenant with one shard has served, and that one with several would refuse with `-CROSSSLOT`, or
//! run slowly.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use quorate_keyspace::colocation::advice;

/// A kind of request is forgotten when none has run for a day.
const RECENT_MS: u64 = 24 * 3600 * 1000;

/// A kind of request that fails only below feature level 5.
pub const BLOCKING_COMMAND: &str = "a blocking command with keys of several slots";
/// The kind of the scripts for which no colocation rule is known.
pub const SCRIPT: &str = "a script that uses undeclared keys of other slots";
/// Starts the kind of the other scripts. The common prefix of the last one's keys follows.
pub const SCRIPT_WITH_PREFIX: &str = "a script that uses undeclared keys with the prefix ";
/// The kind of the requests that copy more than [`LARGE_COPY_BYTES`] between shards. The rule that avoids it follows,
/// if there is one.
pub const LARGE_COPY: &str = "a request with large values in several slots";
/// A sixteenth of what a request may copy.
pub const LARGE_COPY_BYTES: usize = 1 << 20;
/// The kind of the pipelines that would span shards. They do not fail.
pub const PIPELINE: &str = "a pipeline with keys of many slots";
/// In a tenant with one shard, these two kinds count in one of this many batches. It is a prime, to fit no client's
/// rhythm.
pub const SAMPLED_BATCHES: u64 = 61;
/// Scripts that would need further rules count as [`SCRIPT`].
const MAX_RULES: usize = 32;
/// So do scripts with a longer prefix, which this would keep for a day.
const MAX_PREFIX_BYTES: usize = 1024;

/// Counts these requests.
#[derive(Debug, Default)]
pub struct CrossSlot {
    /// For each kind of request: how many have run since the last day without any, and when the last one did.
    kinds: Mutex<BTreeMap<String, (u64, u64)>>,
    /// Scripts, by the colocation rule that they need.
    scripts: Mutex<BTreeMap<String, Scripts>>,
    batches: AtomicU64,
}

/// The colocation rule that gives these keys one slot.
pub fn common_rule<'k>(keys: impl Iterator<Item = &'k [u8]>) -> Option<String> {
    let common = |one: &'k [u8], other: &'k [u8]| &one[..one.iter().zip(other).take_while(|(a, b)| a == b).count()];
    advice::rule_for(keys.reduce(common)?)
}

#[derive(Debug, Default)]
struct Scripts {
    count: u64,
    last_ms: u64,
    last_prefix: Vec<u8>,
}

impl CrossSlot {
    /// Counts a request. `kind` must be one of a fixed set of texts.
    pub fn count(&self, kind: &str, now_ms: u64) {
        let mut kinds = self.kinds.lock();
        match kinds.get_mut(kind).filter(|(_, last_ms)| last_ms + RECENT_MS > now_ms) {
            Some((count, last_ms)) => (*count, *last_ms) = (*count + 1, now_ms),
            None => _ = kinds.insert(kind.to_owned(), (1, now_ms)),
        }
    }

    /// Counts a batch. Returns whether to look at its requests.
    #[inline]
    pub fn takes_sample(&self) -> bool {
        self.batches.fetch_add(1, Relaxed).is_multiple_of(SAMPLED_BATCHES)
    }

    /// Counts a request of the kind [`LARGE_COPY`].
    pub fn count_large_copy(&self, rule: Option<&str>, now_ms: u64) {
        let (kind, mut kinds) = (format!("{LARGE_COPY}{}", rule.unwrap_or_default()), self.kinds.lock());
        kinds.retain(|_, (_, last_ms)| *last_ms + RECENT_MS > now_ms);
        let has_room = kinds.len() < MAX_RULES || kinds.contains_key(&kind);
        drop(kinds);
        self.count(if has_room { &kind } else { LARGE_COPY }, now_ms);
    }

    /// Counts a script that has used undeclared keys. All its keys have this prefix.
    pub fn count_script(&self, prefix: &[u8], now_ms: u64) {
        if prefix.len() > MAX_PREFIX_BYTES {
            return self.count(SCRIPT, now_ms);
        }
        let mut all = self.scripts.lock();
        all.retain(|_, scripts| scripts.last_ms + RECENT_MS > now_ms);
        let Some(rule) = advice::rule_for(prefix).filter(|rule| all.len() < MAX_RULES || all.contains_key(rule)) else {
            return self.count(SCRIPT, now_ms);
        };
        let scripts = all.entry(rule).or_default();
        (scripts.count, scripts.last_ms) = (scripts.count + 1, now_ms);
        prefix.clone_into(&mut scripts.last_prefix);
    }

    /// The kinds that have run in the last day, with their numbers.
    pub fn recent(&self, now_ms: u64) -> BTreeMap<String, u64> {
        let (scripts, kinds) = (self.scripts.lock(), self.kinds.lock());
        let with_prefix =
            |scripts: &Scripts| format!("{SCRIPT_WITH_PREFIX}{}", String::from_utf8_lossy(&scripts.last_prefix));
        let scripts = scripts.values().filter(|scripts| scripts.last_ms + RECENT_MS > now_ms);
        let scripts = scripts.map(|scripts| (with_prefix(scripts), scripts.count));
        let recent = kinds.iter().filter(|(_, (_, last_ms))| last_ms + RECENT_MS > now_ms);
        recent.map(|(kind, (count, _))| (kind.clone(), *count)).chain(scripts).collect()
    }
}
