//! Closes the gaps that removed data leaves in the allocator's pages.
//!
//! A page holds blocks of one size, and stays resident while one of them is in use. So if the sizes of values change, a
//! few old keys can keep all their memory. All tenants and shards share the pages, so one task of the member watches
//! the gaps (`policy`). A *pass* (`pass`) scans all replicas to find the sparse pages (`plan`), and scans them again to
//! move their data. If entries leave gaps faster than passes close them, the `pacer` slows the entries down.

mod pacer;
mod pass;
mod plan;
mod policy;
mod replicas;

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_common::memory::{Frees, Pressure};

use self::pacer::Pacer;
use self::pass::Pass;
use self::policy::{Memory, PassDelay};
use self::replicas::Replicas;
use super::Member;

/// The time between two checks of the gaps, unless there is pressure or a pass waits for a view.
const INTERVAL: Duration = Duration::from_secs(1);
/// Gaps of this many shares of the headroom make checkpoints hurry.
const URGENT_SHARES: u64 = 2;

impl Member {
    /// Defragments the data whenever that is necessary. Never returns.
    pub async fn defragment(self: Arc<Self>) {
        let pacer = Arc::new(Pacer::default());
        tokio::join!(pacer.run(&self), self.run_passes(&pacer));
    }

    /// Starts a pass whenever one is due. Never returns.
    async fn run_passes(self: &Arc<Self>, pacer: &Arc<Pacer>) {
        let headroom = self.metrics.local.headroom();
        let is_urgent = || headroom.pressure() > Pressure::Low || pacer.is_limiting();
        let mut pass_delay = PassDelay::default();
        let mut last_pass = Instant::now();

        loop {
            let memory = Memory::of(self);
            let is_needed = memory.cpu_percent(&self.settings).is_some();
            // The delay is shortest without views. Before that, an idle member need not visit its shards.
            let may_be_due = is_needed && last_pass.elapsed() >= pass_delay.delay(&memory, 0);
            let replicas = if may_be_due { Replicas::of(self) } else { Replicas::default() };
            let shared_bytes = replicas.shared.data_bytes;
            let is_due = last_pass.elapsed() >= pass_delay.delay(&memory, shared_bytes);

            if is_due && replicas.movable.data_bytes > 0 {
                let member = self.clone();
                let pacer_of_pass = pacer.clone();
                let pass = move || Pass::run(&member, &pacer_of_pass, &replicas);
                let outcome = quorate_raft::blocking(pass).await.unwrap_or_default();

                pass_delay.record(&outcome);
                pacer.note_pass(&outcome);
                last_pass = Instant::now();
            } else if is_urgent() || shared_bytes > 0 {
                self.hurry_views_for(memory.gaps).await;
                // Each sample of the memory signals this, and so does the end of a checkpoint.
                headroom.changed().next().await;
            } else {
                let _ = tokio::time::timeout(INTERVAL, headroom.changed().until(is_urgent)).await;
            }
        }
    }

    /// Without writes, a checkpoint keeps its view for minutes. It runs at full speed while something waits for it.
    async fn hurry_views_for(&self, gap_bytes: u64) {
        let headroom = self.metrics.local.headroom();
        if gap_bytes / URGENT_SHARES > headroom.share() as u64 {
            let _ = tokio::time::timeout(INTERVAL, headroom.until_relieved(|frees| frees == Frees::View)).await;
        }
    }
}
