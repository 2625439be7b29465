//! Measures the memory that is in use. No other code asks the kernel or the control group for it.
//!
//! The kernel kills a member by the usage of its control group, less the cache that it can drop. That is the resident
//! memory of the process, and what the kernel holds for it, above all the buffers of sockets. Asking the kernel is too
//! slow for each request. So a task asks several times a second, and the allocator's count shows the growth since then.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::control_group;

/// The code that a busy member runs. Without room for it, the member would read it from disk again and again.
const BUSY_CODE_BYTES: u64 = 20 << 20;

/// The memory that is in use.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sample {
    /// What the allocator has handed out.
    pub(super) allocated: u64,
    /// The rest: code, stacks, interpreters, gaps between keys, and the kernel's memory. It is in use now, unlike the
    /// unallocated bytes of a reservation, which work is about to allocate.
    pub(super) unallocated: u64,
    /// The part of `allocated` that the running reliefs will give back.
    pub(super) releasing: u64,
}

impl Sample {
    #[inline]
    pub(super) fn used(self) -> u64 {
        self.allocated + self.unallocated
    }
}

/// Keeps a member's last figures from the kernel.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    /// See [`Sample::unallocated`].
    unallocated: AtomicU64,
    /// The part of that which the kernel holds.
    kernel: AtomicU64,
    /// See [`Sample::releasing`].
    releasing: AtomicU64,
    /// Simulated members share one allocator. So the sum of a member's accounts stands for its allocations.
    #[cfg(madsim)]
    accounted: AtomicU64,
    /// The highest sum since the last call of [`Sampler::take_peak`].
    #[cfg(madsim)]
    peak: AtomicU64,
}

impl Sampler {
    #[inline]
    pub(super) fn sample(&self) -> Sample {
        Sample {
            allocated: self.allocated(),
            unallocated: self.unallocated.load(Relaxed),
            releasing: self.releasing.load(Relaxed),
        }
    }

    /// Records the resident memory of the process, and returns the part of it that is not allocated.
    pub(super) fn note_resident(&self, resident: u64) -> u64 {
        // In the simulator, that figure leaves out what `accounted` has.
        let unallocated = if cfg!(madsim) { resident } else { resident.saturating_sub(self.allocated()) };
        self.unallocated.store(unallocated + self.kernel(), Relaxed);
        unallocated
    }

    /// Records the kernel's memory. It counts from the next [`Sampler::note_resident`] on.
    pub(super) fn note_kernel(&self, bytes: u64) {
        self.kernel.store(bytes, Relaxed);
    }

    pub(super) fn note_releasing(&self, bytes: u64) {
        self.releasing.store(bytes, Relaxed);
    }

    pub(super) fn kernel(&self) -> u64 {
        self.kernel.load(Relaxed)
    }

    #[cfg(not(madsim))]
    #[inline]
    fn allocated(&self) -> u64 {
        allocated_bytes()
    }
}

#[cfg(madsim)]
impl Sampler {
    fn allocated(&self) -> u64 {
        self.accounted.load(Relaxed)
    }

    /// Notes that a part of an account has changed its size.
    pub(super) fn note_account(&self, before: u64, after: u64) {
        self.accounted.fetch_add(after.wrapping_sub(before), Relaxed);
        self.peak.fetch_max(self.allocated(), Relaxed);
    }

    pub(super) fn take_peak(&self) -> u64 {
        self.peak.swap(self.allocated(), Relaxed)
    }
}

/// The bytes that the process has allocated, without those that are known to take no memory.
#[inline]
pub(super) fn allocated_bytes() -> u64 {
    crate::allocator::touched_bytes()
}

/// Resident memory in bytes.
pub fn resident_bytes() -> u64 {
    kib_line("/proc/self/status", "VmRSS:")
}

/// Resident memory in bytes, without the part of the mapped program that the kernel can drop at little cost.
pub(crate) fn needed_resident_bytes() -> u64 {
    let status = read(Path::new("/proc/self/status")).unwrap_or_default();
    let droppable = kib_figure(&status, "RssFile:").saturating_sub(BUSY_CODE_BYTES);
    kib_figure(&status, "VmRSS:").saturating_sub(droppable)
}

/// Resident memory in bytes, without the program's code and other mapped files.
pub fn anonymous_bytes() -> u64 {
    kib_line("/proc/self/status", "RssAnon:")
}

/// The machine's memory in bytes.
pub fn machine_bytes() -> u64 {
    kib_line("/proc/meminfo", "MemTotal:")
}

/// The kernel's memory that counts towards the limit of the process's control group.
pub(crate) fn kernel_bytes() -> u64 {
    static STATISTICS: LazyLock<Option<PathBuf>> = LazyLock::new(|| control_group::statistics_file(read));

    let statistics = STATISTICS.as_deref().and_then(read);
    statistics.map_or(0, |text| control_group::kernel_bytes(&text))
}

/// The limit of the process's control group, or the machine's memory if that is less. 0 if both are unknown.
pub(super) fn detect_limit() -> u64 {
    let of_machine = machine_bytes();
    control_group::memory_limit(read).map_or(of_machine, |limit| limit.min(of_machine))
}

fn read(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok()
}

fn kib_line(path: &str, key: &str) -> u64 {
    kib_figure(&read(Path::new(path)).unwrap_or_default(), key)
}

fn kib_figure(text: &str, key: &str) -> u64 {
    let kib = text.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}
