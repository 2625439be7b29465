//! The server's view of its machine: a clock with an offset and a drift, seeded randomness, and memory that may run
//! out.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate::env::Env;
use quorate_keyspace::LocalFailure;
use tokio::time::sleep;

use crate::invariants::survival;
use crate::plan::mutant::Mutant;
use crate::record::coverage;
use crate::record::trace::Kind;
use crate::world::machine::Machine;
use crate::world::memory;

pub struct SimEnv(pub Arc<Machine>);

impl Env for SimEnv {
    fn wall_us(&self) -> u64 {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64;
        let since = self.0.context.trace.now().as_micros() as i64;
        let drift = since * (self.0.context.plan.clock_rate(self.0.number) as i64 - 1_000_000) / 1_000_000;
        now.saturating_add_signed(self.0.skew_us.load(Relaxed) + self.0.context.plan.site_skew_us() + drift)
    }

    fn random(&self) -> u64 {
        madsim::rand::random()
    }

    fn step_ns(&self) -> u64 {
        match self.0.tuning().step_us {
            0 => 100,
            us => us * 1000,
        }
    }

    fn was_busy(&self, time: Duration) {
        self.0.is_busy(time);
    }

    fn stop(&self, reason: &str) {
        self.0.record(Kind::Process, format!("stops itself: {reason}"));
        self.0.context.cover(coverage::LOCAL_FAILURES);
        survival::stopped(self.0.number, reason, &self.0.context.trace);
        restart_after(&self.0, Duration::from_millis(300));
    }

    fn resident_bytes(&self) -> u64 {
        memory::gap_bytes(&self.0)
    }

    fn kernel_bytes(&self) -> u64 {
        memory::kernel_bytes(&self.0)
    }

    fn enforce_memory_limit(&self, accounted_bytes: u64) {
        if memory::is_killed_at(&self.0, accounted_bytes) {
            restart_after(&self.0, Duration::from_millis(300));
        }
    }

    fn map_script_memory(&self) {
        if self.0.refuses_memory.load(Relaxed) && !self.0.context.is_healed() {
            assert!(!self.0.has(Mutant::LocalFailureIsPanic), "no memory for scripts");
            // Without the hook, which would print it.
            std::panic::resume_unwind(Box::new(LocalFailure("no memory for scripts".into())));
        }
    }
}

/// Ends the process from inside, and lets a supervisor start the next one. Nothing of the process runs after this call.
pub fn restart_after(machine: &Arc<Machine>, time: Duration) {
    machine.kill(false);
    let restarted = machine.clone();
    machine.context.operator().spawn(async move {
        sleep(time).await;
        restarted.start();
    });
}
