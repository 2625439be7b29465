//! Time and randomness as dependencies.
//!
//! Code that needs the wall clock or a random number uses this trait, so that the simulator can control both. Intervals
//! are measured with `tokio::time::Instant`, which the simulator controls anyway.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Wall clock and randomness.
pub trait Env: Send + Sync + 'static {
    /// Wall clock in microseconds since 1970. It may jump.
    fn wall_us(&self) -> u64;
    /// A random number.
    fn random(&self) -> u64;

    /// Duration of one step of work (`quorate_keyspace::work`) in nanoseconds. Simulated machines are slower.
    fn step_ns(&self) -> u64 {
        100
    }

    /// Called after a thread has been busy for a while. The simulator, which has only one thread, pauses the member for
    /// that time.
    fn was_busy(&self, _time: Duration) {}

    /// Ends the process at once, because this machine has refused a resource that a command needs. Whatever the member
    /// replied instead, other members would reply something else. `reason` ends with the remedy.
    fn stop(&self, reason: &str) {
        tracing::error!(
            "this member stopped itself: {reason}. Then start it again: its log and checkpoints are intact"
        );
        std::process::exit(1);
    }

    /// Stands for the mapping of an interpreter's memory, which simulated machines share.
    #[cfg(madsim)]
    fn map_script_memory(&self) {}

    /// The resident memory of the process in bytes, as far as the kernel cannot take it back.
    fn resident_bytes(&self) -> u64 {
        crate::memory::sample::needed_resident_bytes()
    }

    /// The kernel's memory that counts towards the limit of the process, in bytes.
    #[doc(hidden)]
    fn kernel_bytes(&self) -> u64 {
        if cfg!(madsim) { 0 } else { crate::memory::sample::kernel_bytes() }
    }

    /// Stands for the kernel, which kills a process above its limit. `accounted_bytes` is the highest sum of the
    /// member's accounts since the last call.
    #[cfg(madsim)]
    fn enforce_memory_limit(&self, _accounted_bytes: u64) {}

    /// Wall clock in milliseconds since 1970.
    fn wall_ms(&self) -> u64 {
        self.wall_us() / 1000
    }
}

/// The system clock and the thread's random number generator.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemEnv;

impl Env for SystemEnv {
    fn wall_us(&self) -> u64 {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        since_epoch.as_micros() as u64
    }

    fn random(&self) -> u64 {
        rand::random()
    }
}
