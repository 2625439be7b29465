//! Slows entries down so that the free memory lasts until the member can take back what they waste.
//!
//! *Waste* is the memory that entries leave behind: gaps, and old data that a view keeps. It comes back in large steps.
//! A pass frees most pages near its end, and cannot begin while a checkpoint has its view. At full speed, entries would
//! use up the free memory early, and then wait for the whole rest of that time. So the pacer spreads the free memory
//! over the time, and [`write_rate`] decides how. Entries that waste nothing are not slowed down.
//!
//! The rate only makes the waits even. If it is too high, entries still stop before the memory is exhausted
//! (`shard/engine/memory_limit.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use super::policy::{Memory, Outcome};
use super::replicas;
use crate::member::Member;
use crate::shard::engine::Engine;

/// The least time between two decisions.
const INTERVAL: Duration = Duration::from_millis(20);
/// The growth of the waste is an average over about this time.
const GROWTH_WINDOW: Duration = Duration::from_millis(400);
/// The waste of an entry comes back with the pass after the running one.
const PASSES_UNTIL_RELIEF: u32 = 2;
/// A pass is expected to take at least this long, which is also the guess for the first one.
const LEAST_PASS_TIME: Duration = Duration::from_millis(250);
/// The memory that a checkpoint takes for its store, whatever the entries do.
const STORE_BYTES: u64 = 40 << 20;
/// Entries always get this rate, also on an exhausted member. They include elections, the catalog and deletions, which
/// may be what frees the memory.
const LEAST_BYTES_PER_SECOND: f64 = (256 << 10) as f64;
/// The rate is limited once the waste grows at this part of the affordable speed. A later limit would lift itself by
/// working.
const LEAST_STRAIN: f64 = 0.125;
/// From this part on, entries get only the affordable rate. At worst, an entry wastes about its own size.
const FULL_STRAIN: f64 = 0.5;

/// What the rate of entries depends on.
#[derive(Clone, Copy, Debug)]
struct Outlook {
    /// The bytes that are left below the critical mark.
    free_bytes: u64,
    /// The part of them that the running checkpoint, or else the next one, will take for its store.
    store_bytes: u64,
    /// What entries may take in any case. Beyond the critical mark, it comes from the reserve.
    least_bytes: u64,
    /// How fast the waste has grown lately.
    waste_per_second: u64,
    /// The time until the waste comes back.
    time_to_relief: Duration,
}

/// The bytes of entries that the member should apply in a second. `None`: any amount.
fn write_rate(outlook: Outlook) -> Option<u64> {
    let room = outlook.free_bytes.saturating_sub(outlook.store_bytes).max(outlook.least_bytes);
    let affordable = (room as f64 / outlook.time_to_relief.as_secs_f64()).max(LEAST_BYTES_PER_SECOND);
    let strain = outlook.waste_per_second as f64 / affordable;

    // Entries without a rate stop at the critical mark, so no growth means nothing there.
    if outlook.free_bytes == 0 || strain >= FULL_STRAIN {
        return Some(affordable as u64);
    }
    (strain >= LEAST_STRAIN).then(|| (affordable * FULL_STRAIN / strain) as u64)
}

/// The average growth of the waste.
#[derive(Default)]
struct Growth {
    last_bytes: Option<u64>,
    bytes_per_second: f64,
}

impl Growth {
    /// Adds a sample, which is this much later than the last one.
    fn record(&mut self, waste_bytes: u64, elapsed: Duration) {
        let last_bytes = self.last_bytes.replace(waste_bytes).unwrap_or(waste_bytes);
        let latest = (waste_bytes as f64 - last_bytes as f64) / elapsed.as_secs_f64();
        let weight = elapsed.div_duration_f64(GROWTH_WINDOW).min(1.0);

        // What a pass has freed must not hide the growth after it.
        self.bytes_per_second = (self.bytes_per_second + weight * (latest - self.bytes_per_second)).max(0.0);
    }
}

/// Keeps room for the store of a checkpoint, which may begin at any time.
#[derive(Default)]
struct StoreRoom {
    /// The most free bytes since the last sample without a checkpoint.
    most_free_bytes: u64,
}

impl StoreRoom {
    fn record(&mut self, free_bytes: u64, has_checkpoint: bool) {
        self.most_free_bytes = if has_checkpoint { self.most_free_bytes.max(free_bytes) } else { free_bytes };
    }

    /// What the store has not taken yet. It grows early in a checkpoint, so the first growth counts as its own.
    fn bytes_to_come(&self, free_bytes: u64) -> u64 {
        STORE_BYTES.saturating_sub(self.most_free_bytes.saturating_sub(free_bytes))
    }
}

/// Sets the rates of all replicas. Passes report to it what they achieve, and hurry while it limits the entries.
#[derive(Default)]
pub(super) struct Pacer {
    is_limiting: AtomicBool,
    /// The duration of the last pass, without its pauses.
    pass_ms: AtomicU64,
    /// The gain that the last survey has expected.
    expected_gain_bytes: AtomicU64,
    /// The gaps that the last pass has left. `u64::MAX` while a pass moves data, because its copies look like new gaps.
    left_gap_bytes: AtomicU64,
}

impl Pacer {
    /// Whether entries are being slowed down.
    pub(super) fn is_limiting(&self) -> bool {
        self.is_limiting.load(Relaxed)
    }

    /// Records that a pass begins to move data.
    pub(super) fn note_survey(&self, expected_gain_bytes: u64) {
        self.expected_gain_bytes.store(expected_gain_bytes, Relaxed);
        self.left_gap_bytes.store(u64::MAX, Relaxed);
    }

    /// Records that a pass has ended.
    pub(super) fn note_pass(&self, outcome: &Outcome) {
        self.pass_ms.store(outcome.work.as_millis() as u64, Relaxed);
        self.left_gap_bytes.store(outcome.gaps, Relaxed);
    }

    /// The part of these gaps that a pass can be expected to close. Some tens of megabytes always stay.
    fn closable_bytes(&self, gap_bytes: u64) -> u64 {
        let new_bytes = gap_bytes.saturating_sub(self.left_gap_bytes.load(Relaxed));
        new_bytes.max(self.expected_gain_bytes.load(Relaxed))
    }

    /// Follows the samples of the member's memory. Never returns.
    pub(super) async fn run(&self, member: &Member) {
        let headroom = member.metrics.local.headroom();
        let mut growth = Growth::default();
        let mut store = StoreRoom::default();
        let mut last_sample = Instant::now();

        loop {
            headroom.changed().until(|| last_sample.elapsed() >= INTERVAL).await;
            let memory = Memory::of(member);
            let free_bytes = headroom.free_bytes();
            growth.record(memory.gaps + member.metrics.held_bytes(), last_sample.elapsed());
            last_sample = Instant::now();

            // Each checkpoint holds a relief. Without one, an idle member need not visit its shards.
            let may_matter = headroom.running_reliefs() > 0 || self.is_limiting();
            let is_short = growth.bytes_per_second >= 1.0 || free_bytes == 0;
            let share = headroom.share() as u64;
            let has_gaps_to_close = self.closable_bytes(memory.gaps) >= share / 2;
            let needs_pass = is_short && has_gaps_to_close && memory.cpu_percent(&member.settings).is_some();
            let engines = if may_matter || needs_pass { replicas::engines(member) } else { Vec::new() };
            // A member without data has gaps too, but runs no pass.
            let expects_pass = needs_pass && engines.iter().any(|engine| engine.memory().own_data() > 0);

            // Near the limit, checkpoints are written one after another.
            let checkpoint_time: Duration = engines.iter().map(|engine| engine.pace().checkpoint_time_left()).sum();
            let has_checkpoint = !checkpoint_time.is_zero();
            store.record(free_bytes, has_checkpoint);

            let outlook = Outlook {
                free_bytes,
                store_bytes: store.bytes_to_come(free_bytes),
                least_bytes: (headroom.last_bytes() / 2).min(share),
                waste_per_second: growth.bytes_per_second as u64,
                time_to_relief: checkpoint_time + self.pass_time() * PASSES_UNTIL_RELIEF,
            };
            // A delay is in vain if nothing will free the waste.
            let rate = if has_checkpoint || expects_pass { write_rate(outlook) } else { None };
            if rate.is_some() != self.is_limiting() {
                tracing::debug!(?outlook, ?rate, "changed the limit on the rate of entries");
            }
            self.set_rates(&engines, rate);
        }
    }

    fn pass_time(&self) -> Duration {
        Duration::from_millis(self.pass_ms.load(Relaxed)).max(LEAST_PASS_TIME)
    }

    /// Divides the member's rate among the replicas that apply entries.
    fn set_rates(&self, engines: &[Arc<Engine>], rate: Option<u64>) {
        let busy_replicas = engines.iter().filter(|engine| engine.pace().take_use()).count().max(1);
        for engine in engines {
            engine.pace().set_rate(rate.map(|rate| rate / busy_replicas as u64));
        }
        self.is_limiting.store(rate.is_some(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    fn outlook(free_megabytes: u64, waste_megabytes: u64) -> Outlook {
        Outlook {
            free_bytes: free_megabytes * MB,
            store_bytes: 40 * MB,
            least_bytes: 8 * MB,
            waste_per_second: waste_megabytes * MB,
            time_to_relief: Duration::from_secs(2),
        }
    }

    #[test]
    fn only_entries_that_would_use_up_the_free_memory_get_a_rate() {
        let rate = |free, waste| write_rate(outlook(free, waste)).map(|rate| rate / MB);
        assert_eq!(rate(10_000, 200), None, "memory is plentiful");
        assert_eq!(rate(120, 0), None, "the entries waste nothing");
        assert_eq!([10, 20, 200].map(|waste| rate(120, waste)), [Some(80), Some(40), Some(40)]);
        assert_eq!([30, 0].map(|free| rate(free, 200)), [Some(4), Some(4)]);
        assert_eq!(rate(0, 0), Some(4), "entries that have stopped continue");
    }

    #[test]
    fn an_exhausted_member_still_applies_small_entries() {
        let exhausted = Outlook { least_bytes: 0, ..outlook(0, 0) };
        assert_eq!(write_rate(exhausted), Some(256 << 10));
    }

    /// Clients that could write 300 MB a second waste all of it, and the store grows during the first second.
    #[test]
    fn the_free_memory_lasts_for_a_checkpoint_of_any_length_at_an_even_rate() {
        const TICK: Duration = Duration::from_millis(100);

        for (ticks, mut free_bytes) in [(30, 120 * MB), (600, 2000 * MB)] {
            let mut growth = Growth::default();
            let mut store = StoreRoom::default();
            let mut waste_bytes = 0;
            let mut rates = Vec::new();

            for tick in 0..ticks {
                growth.record(waste_bytes, TICK);
                store.record(free_bytes, tick > 0);
                let rate = write_rate(Outlook {
                    free_bytes,
                    store_bytes: store.bytes_to_come(free_bytes),
                    least_bytes: 0,
                    waste_per_second: growth.bytes_per_second as u64,
                    time_to_relief: TICK * (ticks - tick) + LEAST_PASS_TIME * PASSES_UNTIL_RELIEF,
                });
                rates.extend(rate);

                let grown_bytes = rate.unwrap_or(300 * MB) / 10 + if tick < 10 { STORE_BYTES / 10 } else { 0 };
                waste_bytes += grown_bytes;
                free_bytes = free_bytes.checked_sub(grown_bytes).expect("the free memory lasts");
            }

            rates.sort_unstable();
            assert!(rates[0] * 3 > rates[rates.len() - 1], "{rates:?}");
        }
    }
}
