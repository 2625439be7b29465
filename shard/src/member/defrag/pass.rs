//! One pass through the replicas of all tenants. It blocks its thread.
//!
//! Invariant: a pass ends by itself, because entries may wait for it. Each wait for a lock, a view or a purge has a
//! deadline.

use std::sync::Weak;
use std::thread::sleep;
use std::time::{Duration, Instant};

use quorate_common::allocator;
use quorate_common::memory::{Pressure, Relief};
use quorate_keyspace::{DefragCursor, MoveCounts};

use super::pacer::Pacer;
use super::plan::{Census, Plan};
use super::policy::{FULL_SPEED, Memory, Outcome};
use super::replicas::{ReplicaSet, Replicas};
use crate::member::Member;
use crate::shard::engine::Engine;

/// A smaller gain is not worth a walk, and cannot be told from noise.
const LEAST_GAIN_BYTES: u64 = 1 << 20;
/// A step that takes longer has waited for the lock or for a core, which needs no pause in return.
const LONGEST_STEP: Duration = Duration::from_millis(1);
/// How long a pass waits for a view that has begun meanwhile. Under pressure, that time is for all views together.
const VIEW_PATIENCE: Duration = Duration::from_secs(1);
/// The pause between two checks for views. The pass blocks its thread, so it cannot await a signal.
const VIEW_PAUSE: Duration = Duration::from_millis(2);
/// How often a pass checks whether the emptied pages have returned to the system.
const PURGE_CHECKS: u32 = 10;
/// The pause before each of those checks. Other threads return the pages, and only a measurement shows that they have.
const PURGE_PAUSE: Duration = Duration::from_millis(25);

/// Sleeps, and returns for how long. On a busy machine, that is much longer than asked.
fn pause(duration: Duration) -> Duration {
    let start = Instant::now();
    sleep(duration);
    start.elapsed()
}

/// Asks the checkpoints of some replicas to wait, until it is dropped. A pass that a view interrupts has taken the
/// memory for its copies, but has emptied hardly any page.
struct Moving<'a>(&'a ReplicaSet);

impl<'a> Moving<'a> {
    fn begin(replicas: &'a ReplicaSet) -> Self {
        replicas.engines.iter().filter_map(Weak::upgrade).for_each(|engine| engine.set_defragmenting(true));
        Self(replicas)
    }
}

impl Drop for Moving<'_> {
    fn drop(&mut self) {
        self.0.engines.iter().filter_map(Weak::upgrade).for_each(|engine| engine.set_defragmenting(false));
    }
}

pub(super) struct Pass<'a> {
    member: &'a Member,
    pacer: &'a Pacer,
    start: Instant,
    /// The memory at the start. The copies of a pass change the gaps, which must not change its speed.
    memory: Memory,
    /// The sum of the pauses that limit its share of a core, or that wait for a view.
    paused: Duration,
    relief: Option<Relief>,
    /// Whether entries have waited for this pass, or were slowed down for it.
    is_urgent: bool,
}

impl<'a> Pass<'a> {
    pub(super) fn run(member: &'a Member, pacer: &'a Pacer, replicas: &Replicas) -> Outcome {
        let memory = Memory::of(member);
        let mut pass = Self {
            member,
            pacer,
            start: Instant::now(),
            memory,
            paused: Duration::ZERO,
            relief: None,
            is_urgent: false,
        };

        let mut plan = pass.survey(replicas);
        pacer.note_survey(plan.gap_bytes);

        let mut has_gained = false;
        if plan.gap_bytes >= LEAST_GAIN_BYTES {
            let gaps_before = Memory::of(member).gaps;
            pass.carry_out(&mut plan, &replicas.movable);
            let gaps_after = pass.purge(gaps_before.saturating_sub(plan.gap_bytes / 2));
            has_gained = gaps_after + LEAST_GAIN_BYTES <= gaps_before;
        }

        let duration = pass.start.elapsed();
        let stats = &member.metrics.defrag;
        stats.cpu_percent.set(0);
        stats.current_ms.set(0);
        stats.ended_ms.add(duration.as_millis() as u64);

        let gaps = Memory::of(member).gaps;
        tracing::debug!(gaps_before = memory.gaps, expected_gain = plan.gap_bytes, gaps, ?duration, "defragmented");
        Outcome {
            has_gained,
            gaps,
            shared_bytes: replicas.shared.data_bytes.max(Replicas::of(member).shared.data_bytes),
            was_critical: memory.pressure == Pressure::Critical,
            work: duration.saturating_sub(pass.paused),
        }
    }

    fn survey(&mut self, replicas: &Replicas) -> Plan {
        let mut census = Census::for_bytes(self.memory.allocated + self.memory.gaps);
        self.walk(&replicas.movable, |engine, cursor| engine.survey(cursor, &mut |found| census.count(found)));
        self.walk(&replicas.shared, |engine, cursor| engine.survey(cursor, &mut |found| census.exclude(found)));
        census.plan(self.budget())
    }

    /// The most bytes to copy. Without free bytes, they come from the reserve.
    fn budget(&self) -> u64 {
        let headroom = self.member.metrics.local.headroom();
        let from_reserve = headroom.share() as u64 / if headroom.is_exhausted() { 4 } else { 2 };
        let room = from_reserve.max(headroom.free_bytes() / 2);

        // With plenty of headroom, the copies still should not double the resident memory.
        room.min(self.memory.allocated / 4)
    }

    fn carry_out(&mut self, plan: &mut Plan, replicas: &ReplicaSet) {
        let metrics = &self.member.metrics;
        let _moving = Moving::begin(replicas);
        let mut waited = Duration::ZERO;
        let mut paused = Duration::ZERO;

        self.walk(replicas, |engine, cursor| {
            if engine.has_views() {
                paused += pause(VIEW_PAUSE);
                waited += VIEW_PAUSE;
                return (waited < VIEW_PATIENCE).then_some(cursor);
            }
            if metrics.local.headroom().pressure() == Pressure::Low {
                waited = Duration::ZERO;
            }

            let mut counts = MoveCounts::default();
            let next = engine.defragment(cursor, plan, &mut counts);
            metrics.defrag.add(counts);
            next
        });
        self.paused += paused;
    }

    /// Returns the emptied pages to the system, which only the threads that own them can do. Waits a little for the
    /// gaps to reach `goal`, and returns them.
    fn purge(&self, goal: u64) -> u64 {
        allocator::collect(true);
        allocator::PURGE_REQUESTS.notify_one();

        for _ in 0..PURGE_CHECKS {
            sleep(PURGE_PAUSE);
            if Memory::of(self.member).gaps <= goal {
                break;
            }
        }
        Memory::of(self.member).gaps
    }

    /// Takes steps through some replicas. Ends early if a changed setting makes the pass unnecessary.
    fn walk(&mut self, replicas: &ReplicaSet, mut step: impl FnMut(&Engine, DefragCursor) -> Option<DefragCursor>) {
        for engine in &replicas.engines {
            let mut next = Some(DefragCursor::default());
            while let Some(cursor) = next {
                let Some(percent) = self.adjust_speed() else { return };
                let start = Instant::now();
                next = engine.upgrade().and_then(|engine| step(&engine, cursor));

                self.paused += pause(start.elapsed().min(LONGEST_STEP) * (FULL_SPEED - percent) / percent);
            }
        }
    }

    /// Returns the share of a core for the next step. Once it delays entries, the rest of the pass runs at
    /// full speed.
    fn adjust_speed(&mut self) -> Option<u32> {
        let headroom = self.member.metrics.local.headroom();
        // Entries wait for a relief, which is in vain if the gaps are a small part of the memory.
        let may_relieve = self.memory.gaps > headroom.share() as u64;
        if self.relief.is_none() && may_relieve && headroom.pressure() > Pressure::Low {
            self.relief = Some(headroom.begin_relief());
        }

        self.is_urgent |= self.relief.is_some() || self.pacer.is_limiting();
        let percent = if self.is_urgent { FULL_SPEED } else { self.memory.cpu_percent(&self.member.settings)? };

        let stats = &self.member.metrics.defrag;
        stats.cpu_percent.set(percent.into());
        stats.current_ms.set(self.start.elapsed().as_millis() as u64);
        Some(percent)
    }
}
