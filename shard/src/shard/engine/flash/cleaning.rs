//! Cleaning keeps a replica's segments from growing far beyond its data. It rewrites the blocks of the emptiest ones.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_keyspace::Sweeper;
use tokio::time::sleep;

use super::{Durable, Engine, Tier};
use crate::shard::flash::Leaving;

/// The time between two looks at the segments, while the replica is in use.
const PACE: Duration = Duration::from_secs(2);
/// A replica that writes more in that time is busy.
const BUSY_BYTES: u64 = 4 << 20;
/// A full checkpoint takes at most about this many times the memory of the index.
const INDEX_COPIES: u64 = 2;

/// When to clean, and what. Both are percentages.
#[derive(Clone, Copy)]
struct Thrift {
    /// The size of the segments, relative to the data.
    most: u64,
    /// The part of a segment that must be in use.
    least_used: u64,
}

/// Under writes most segments empty by themselves, so early cleaning would only add to them.
const BUSY: Thrift = Thrift { most: 220, least_used: 50 };
const CALM: Thrift = Thrift { most: 140, least_used: 80 };

impl Engine {
    /// Never returns.
    pub(super) async fn keep_clean(self: &Arc<Self>, tier: &Tier) {
        // The excess that the last circle could not reduce.
        let mut settled = 0;
        loop {
            tier.has_changed.notified().await;
            let Some(durable) = tier.durable() else { continue };
            let (home, written) = (&durable.home, durable.home.segments().sizes().written);
            sleep(PACE).await;

            let is_disk_full = home.segments().is_disk_full();
            durable.is_disk_full.store(is_disk_full, Relaxed);
            if is_disk_full {
                self.clean_full_disk(tier, &durable).await;
                // The next checkpoint makes room for another round.
                tier.has_changed.notify_one();
                continue;
            }

            let (sizes, data) = (home.segments().sizes(), tier.state.lock().usage.on_flash);
            let is_busy = sizes.written - written > BUSY_BYTES;
            let thrift = if is_busy { BUSY } else { CALM };
            let excess = (sizes.files - sizes.held).saturating_sub(data / 100 * thrift.most + sizes.segment / 2);
            settled = settled.min(excess);
            if excess > settled + sizes.segment / 2 {
                settled = if self.clean(&durable, thrift).await { 0 } else { excess };
            }
            if is_busy {
                tier.has_changed.notify_one();
            }
        }
    }

    /// Deletions leave all segments about equally empty, and a full disk has room to copy only a few of them at a time.
    async fn clean_full_disk(self: &Arc<Self>, tier: &Tier, durable: &Arc<Durable>) {
        let index_bytes = tier.state.lock().usage.index;
        let segments = durable.home.segments();
        let room = segments.last_room(INDEX_COPIES * index_bytes);
        let emptiest = segments.emptiest(CALM.least_used, room);

        if !emptiest.is_empty() {
            durable.home.set_leaving(Leaving::Only(emptiest));
            self.rewrite(durable, room).await;
        }
    }

    /// Empties as many segments as the disk has room for. Returns whether it has rewritten any leaf.
    async fn clean(self: &Arc<Self>, durable: &Arc<Durable>, thrift: Thrift) -> bool {
        let (home, shared) = (&durable.home, durable.clone());
        let room = self.off_thread(move |_| shared.home.segments().room_for_cleaning()).await.unwrap_or(0);
        // A block takes the others of its leaf along.
        home.set_leaving(Leaving::EmptierThan(home.segments().percent_that_fits(thrift.least_used, room / 2)));
        self.rewrite(durable, room).await
    }

    /// Visits all leaves, until their copies fill `room`. Returns whether it has rewritten any.
    async fn rewrite(self: &Arc<Self>, durable: &Durable, room: u64) -> bool {
        let home = &durable.home;
        let most = home.segments().sizes().files.saturating_add(room);
        let (mut sweeper, mut has_written) = (Sweeper::new(home.flash.clone()), false);
        while home.segments().sizes().files < most {
            // Two steps, so that entries come between them in the simulator, too.
            let write = move |engine: &Self| {
                let plan = sweeper.plan_cleaning(&engine.keyspace.read());
                (plan.ends_circle(), (!plan.is_empty()).then(|| plan.run()), sweeper)
            };
            let Some((ends_circle, batch, back)) = self.off_thread(write).await else { return false };
            sweeper = back;

            if let Some(mut batch) = batch {
                if batch.has_failed() {
                    return false;
                }
                self.off_thread(move |engine| engine.tier.as_ref().map(|tier| engine.install_batch(tier, &mut batch)))
                    .await;
                has_written = true;
            }
            if ends_circle {
                break;
            }
        }
        has_written
    }
}
