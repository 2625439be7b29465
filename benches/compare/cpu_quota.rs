//! Limits a process to a part of a core, so that one machine can stand in for many small ones.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

const PERIOD_US: u32 = 20_000;
/// The part of a core that each process gets.
pub const SHARE: f64 = 0.12;

/// The control group of one process. Drop it after the process has ended.
pub struct CpuQuota(PathBuf);

impl CpuQuota {
    /// Needs the right to create control groups, of version 1 or 2.
    pub fn apply(pid: u32) -> io::Result<Self> {
        let (quota_us, version_1) = ((f64::from(PERIOD_US) * SHARE).round(), Path::new("/sys/fs/cgroup/cpu"));
        let (root, files) = if version_1.exists() {
            (version_1, vec![("cpu.cfs_period_us", PERIOD_US.to_string()), ("cpu.cfs_quota_us", quota_us.to_string())])
        } else {
            (Path::new("/sys/fs/cgroup"), vec![("cpu.max", format!("{quota_us} {PERIOD_US}"))])
        };

        let group = Self(root.join(format!("quorate-compare-{pid}")));
        fs::create_dir(&group.0)?;
        for (name, text) in files.into_iter().chain([("cgroup.procs", pid.to_string())]) {
            // Outside the file system of control groups, a write would create the file.
            fs::metadata(group.0.join(name))?;
            fs::write(group.0.join(name), text)?;
        }
        Ok(group)
    }
}

impl Drop for CpuQuota {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
