//! Client-side caching: a client uses an outdated value from its cache for a limited time only (`docs/clients.md`,
//! "Client-side caching").
//!
//! The clients cache counters that only grow, so a smaller value is an older one.

use std::collections::BTreeMap;

use crate::record::trace::Trace;

pub const NAME: &str = "cached values are outdated for a limited time";

/// What a client has seen of a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seen {
    /// The reply to an increment.
    Counted,
    /// A value in the client's cache.
    Cached,
}

/// The value of a counter, at a time in nanoseconds.
#[derive(Clone, Debug)]
pub struct Look {
    pub client: usize,
    pub machine: usize,
    pub key: u64,
    pub seen: Seen,
    pub value: i64,
    pub at: u64,
}

/// Returns a value from a cache, and the increment that it lacks. `limit`: how long after an acknowledged increment a
/// cache may hold an earlier value.
pub fn judge(looks: &[Look], limit: u64) -> Result<(), (&Look, &Look)> {
    let mut sorted: Vec<&Look> = looks.iter().collect();
    sorted.sort_by_key(|look| if look.seen == Seen::Counted { look.at + limit } else { look.at });
    // The last increment of each counter that every cache must show.
    let mut due: BTreeMap<u64, &Look> = BTreeMap::new();
    for look in sorted {
        match (look.seen, due.get(&look.key).copied()) {
            (Seen::Counted, last) if last.is_none_or(|last| last.value < look.value) => {
                due.insert(look.key, look);
            }
            (Seen::Cached, Some(last)) if look.value < last.value => return Err((look, last)),
            _ => {}
        }
    }
    Ok(())
}

pub fn check(looks: &[Look], limit: u64, trace: &Trace) {
    if let Err((cached, counted)) = judge(looks, limit) {
        let text = format!(
            "client {} of machine {} has cached {cached:?}\n    without {counted:?}; the limit is {} ms",
            cached.client,
            cached.machine,
            limit / 1_000_000
        );
        trace.violation_by(NAME, text, vec![(cached.client, cached.at), (counted.client, counted.at)]);
    }
}
