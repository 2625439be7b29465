//! Resident memory and CPU time of this process, from the operating system. Zero if unknown.

use std::fs;

pub use crate::memory::sample::{anonymous_bytes, machine_bytes, resident_bytes};

/// Linux reports CPU time in hundredths of a second, whatever its internal clock rate is.
const TICKS_PER_SECOND: f64 = 100.0;

/// CPU seconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuTimes {
    /// In user code.
    pub user: f64,
    /// In the kernel.
    pub system: f64,
    /// In user code of ended children.
    pub user_children: f64,
    /// In the kernel for ended children.
    pub system_children: f64,
}

/// CPU time of the process.
pub fn cpu_times() -> CpuTimes {
    fs::read_to_string("/proc/self/stat").ok().and_then(|text| parse_stat(&text)).unwrap_or_default()
}

fn parse_stat(text: &str) -> Option<CpuTimes> {
    // The process name is in parentheses, and may contain blanks and parentheses itself.
    let rest = &text[text.rfind(')')? + 1..];
    let mut fields = rest.split_whitespace().skip(11).map(|f| f.parse::<f64>().map(|t| t / TICKS_PER_SECOND));
    let mut next = || fields.next()?.ok();
    Some(CpuTimes { user: next()?, system: next()?, user_children: next()?, system_children: next()? })
}

/// Formats a size for operators, in the powers of 1024 that settings use: `1.5 KB`, `100 MB`. The dashboard's `bytes`
/// does the same.
pub fn format_size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KB", "MB", "GB", "TB"];
    let power = (bytes.max(1).ilog2() as usize / 10).min(UNITS.len() - 1);
    let value = bytes as f64 / (1u64 << (10 * power)) as f64;
    let scale = match value {
        ..10.0 => 100.0,
        ..100.0 => 10.0,
        _ => 1.0,
    };
    format!("{} {}", (value * scale).round() / scale, UNITS[power])
}

/// Formats a size as Redis does in INFO: 1.50M.
pub fn human_bytes(bytes: u64) -> String {
    const STEPS: [(u64, &str); 4] = [(1 << 40, "T"), (1 << 30, "G"), (1 << 20, "M"), (1 << 10, "K")];
    STEPS
        .iter()
        .find(|(size, _)| bytes >= *size)
        .map_or_else(|| format!("{bytes}B"), |(size, letter)| format!("{:.2}{letter}", bytes as f64 / *size as f64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_memory_and_a_name_cannot_confuse_its_times() {
        assert!(resident_bytes() > 100_000);
        assert!(machine_bytes() > resident_bytes());
        let times = parse_stat("7 (a) b (c)) S 1 2 3 4 5 6 7 8 9 10 150 50 25 75 20 0 1").unwrap();
        assert_eq!([times.user, times.system, times.user_children, times.system_children], [1.5, 0.5, 0.25, 0.75]);
    }

    #[test]
    fn bytes_for_people() {
        assert_eq!(human_bytes(512), "512B");
        assert_eq!(human_bytes(1_572_864), "1.50M");
    }
}
