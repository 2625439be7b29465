//! What a few tests need from the machine. Without it, such a test is skipped on a developer's machine, and fails in
//! CI.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A small disk in memory. It is unmounted when it is dropped.
#[derive(Debug)]
pub struct Tmpfs(PathBuf);

impl Tmpfs {
    /// Mounts a disk on an existing directory. Returns `None` if this process may not mount one.
    ///
    /// # Panics
    /// In CI, instead of returning `None`.
    #[must_use]
    pub fn mount(dir: &Path, megabytes: u32) -> Option<Tmpfs> {
        let size = format!("size={megabytes}m");
        let output = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "quorate-test"]).arg(dir).output();
        let is_mounted = output.is_ok_and(|output| output.status.success());

        required(is_mounted.then(|| Tmpfs(dir.to_path_buf())), "the right to mount a tmpfs")
    }

    /// The directory on which the disk is mounted.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // Lazily, because a member may still use the disk.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// Returns an address of this machine other than loopback, if Linux lists one.
///
/// # Panics
/// In CI, instead of returning `None`.
#[must_use]
pub fn outside_address() -> Option<Ipv4Addr> {
    let routes = std::fs::read_to_string("/proc/net/fib_trie").unwrap_or_default();
    let local = routes.lines().zip(routes.lines().skip(1)).filter(|(_, kind)| kind.trim() == "/32 host LOCAL");
    let mut addresses = local.filter_map(|(line, _)| line.rsplit(' ').next()?.parse::<Ipv4Addr>().ok());

    required(addresses.find(|address| !address.is_loopback()), "an IPv4 address other than loopback")
}

/// Reports that the machine lacks `what` if nothing was `found`.
fn required<T>(found: Option<T>, what: &str) -> Option<T> {
    if found.is_none() {
        let is_ci = std::env::var_os("CI").is_some();
        assert!(!is_ci, "this test needs {what}. It may be skipped only where the variable CI is not set");
        eprintln!("skipped in whole or in part: this test needs {what}");
    }
    found
}
