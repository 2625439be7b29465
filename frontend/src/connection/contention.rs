//! Decides how strict pipelines span shards.
//!
//! As a transaction, a pipeline takes four commits for any length, and those of one member share them. But the
//! transactions of different members wait for each other's locks. Under such *contention*, pipelines run command by
//! command instead, in units that they share with other clients. Only speed depends on the choice.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_shard::tenant::Routes;
use tokio::time::Instant;

/// Contention needs this many pipelines at once on this member, and a cluster of this size. The simulator has few
/// clients.
const PIPELINES: usize = if cfg!(madsim) { 2 } else { 8 };
const MEMBERS: usize = 4;
/// How long a verdict holds.
const PERIOD: Duration = Duration::from_millis(500);

/// Counts a strict pipeline until it is dropped.
pub(crate) type Counted = Arc<()>;

#[derive(Default)]
pub(crate) struct Contention {
    running: Counted,
    /// Whether the contention was high at the last check, and the time of that check.
    last: Mutex<Option<(bool, Instant)>>,
}

impl Contention {
    pub(crate) fn count(&self) -> Counted {
        self.running.clone()
    }

    pub(crate) fn is_high(&self, routes: &Routes) -> bool {
        let (mut last, now) = (self.last.lock(), Instant::now());
        if Arc::strong_count(&self.running) > PIPELINES && last.is_none_or(|(_, at)| now >= at + PERIOD) {
            *last = Some((routes.primary().group().members().len() >= MEMBERS, now));
        }
        // All pipelines may end at the same moment, which must not end the contention.
        last.is_some_and(|(is_high, at)| is_high && now < at + 2 * PERIOD)
    }
}
