//! Derives the numbers of threads from the cores that the process may use.

use quorate_raft::ApplyThreads;

/// The number of cores within the process's affinity mask and the CPU limit of its control group. A part of a core does
/// not count.
pub fn usable_cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Consensus needs one core, and the clients may use all others.
pub(super) fn io_threads_for(cores: usize) -> usize {
    cores.saturating_sub(1).max(1)
}

/// Apply threads only help if a core is left beside those of consensus and of one IO thread. They share such cores with
/// the other IO threads, because the mix of reads and writes is not known.
pub(super) fn apply_threads_for(cores: usize) -> usize {
    cores.saturating_sub(2).min(ApplyThreads::MOST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_machine_has_no_apply_threads() {
        let threads = |cores| (io_threads_for(cores), apply_threads_for(cores));
        assert_eq!([1, 2, 3, 16, 192].map(threads), [(1, 0), (1, 0), (2, 1), (15, 14), (191, 64)]);
    }
}
