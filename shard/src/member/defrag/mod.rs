//! Closes the gaps that removed data leaves in the allocator's pages.
//!
//! A page holds blocks of one size, and stays resident while one of them is in use. So if the sizes of values change, a few old keys
//! can keep all their memory. All tenants and shards share the pages, so one task of the member watches the gaps (`policy`). A *pass*
//! (`pass`) walks through all replicas to find the sparse pages (`plan`), and walks again to move their data.

mod pass;
mod plan;
mod policy;

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_common::headroom::Pressure;

use self::pass::Pass;
use self::policy::{Backoff, Memory};
use super::Member;

/// The time between two checks of the gaps, without and with pressure.
const INTERVAL: Duration = Duration::from_secs(1);
const PRESSED_INTERVAL: Duration = Duration::from_millis(50);

impl Member {
    /// Defragments the data whenever that is necessary. Never returns.
    pub async fn defragment(self: Arc<Self>) {
        let mut backoff = Backoff::default();
        let mut last_pass = Instant::now();

        loop {
            let memory = Memory::of(&self);
            let is_needed = memory.cpu_percent(&self.settings).is_some();

            if is_needed && last_pass.elapsed() >= backoff.delay(&memory) {
                let member = self.clone();
                let outcome = quorate_raft::blocking(move || Pass::run(&member)).await;
                backoff.record(&outcome.unwrap_or_default());
                last_pass = Instant::now();
            } else if memory.pressure == Pressure::Low {
                let _ = tokio::time::timeout(INTERVAL, self.metrics.local.headroom().until_pressed()).await;
            } else {
                tokio::time::sleep(PRESSED_INTERVAL).await;
            }
        }
    }
}
