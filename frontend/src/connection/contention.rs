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
    last_verdict: Mutex<Option<Verdict>>,
}

/// The result of one check for contention.
#[derive(Clone, Copy)]
struct Verdict {
    is_high: bool,
    at: Instant,
}

impl Contention {
    pub(crate) fn count(&self) -> Counted {
        self.running.clone()
    }

    /// The number of strict pipelines that run now. Each holds one reference, and so does `self`.
    fn running_pipelines(&self) -> usize {
        Arc::strong_count(&self.running) - 1
    }

    pub(crate) fn is_high(&self, routes: &Routes) -> bool {
        let mut last_verdict = self.last_verdict.lock();
        let now = Instant::now();

        if self.running_pipelines() >= PIPELINES && last_verdict.is_none_or(|verdict| now >= verdict.at + PERIOD) {
            let is_high = routes.primary().group().members().len() >= MEMBERS;
            *last_verdict = Some(Verdict { is_high, at: now });
        }

        // All pipelines may end at the same moment, which must not end the contention.
        last_verdict.is_some_and(|verdict| verdict.is_high && now < verdict.at + 2 * PERIOD)
    }
}
