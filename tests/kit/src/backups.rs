//! Takes backups, on request or automatically, and finds their files.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value as Json;

use crate::cli::said;
use crate::{Cluster, Member, wait_until};

/// A key for encrypted backups, only for tests.
pub const KEY: &str = "AGE-SECRET-KEY-1V6785GTQ556XL5Q4FWYKQVWLZ4QFF3X4TH5AQ57U0JS6S7SPK2LSYRPKAE";
/// The first bytes of an encrypted file.
pub const AGE: &[u8] = b"age-encryption.org/v1\n";

/// Takes a backup through the member at `at`. Returns its report.
pub fn take(cluster: &Cluster, at: usize, file: &Path) -> Json {
    let url = cluster.members[at].admin_url();
    let output = cluster.members[at].command_line(&["backup", "--admin", &url, "--json", &file.display().to_string()]);
    assert!(output.status.success(), "{}", said(&output));
    serde_json::from_slice(&output.stdout).expect("JSON")
}

/// Restarts a member with a `backup-dir`.
pub fn take_backups(cluster: &mut Cluster, at: usize) {
    let member = &mut cluster.members[at];
    let dir = member.dir.with_extension("backups").display().to_string();
    member.stop();
    member.command_mut().extend(["--backup-dir".to_owned(), dir]);
    member.start();
    cluster.wait_healthy();
}

/// The files and folders in a member's `backup-dir` whose names have this end, the oldest backup first.
pub fn files(member: &Member, suffix: &str) -> Vec<String> {
    let found = files_in(&member.dir.with_extension("backups"), suffix);
    Vec::from_iter(found.iter().map(|path| path.display().to_string()))
}

/// Waits for a file or folder in the member's `backup-dir` whose name has this end. Returns the path of the oldest.
pub fn wait_file(member: &Member, suffix: &str) -> String {
    wait_until(suffix, || files(member, suffix).into_iter().next())
}

/// Writes a key file, and returns its path.
pub fn key_file(dir: &Path, name: &str, keys: &[&str]) -> String {
    let file = dir.join(name);
    let part = file.with_extension("part");
    fs::write(&part, format!("# a comment\r\n\n{}\n", keys.join("\n"))).unwrap();
    fs::rename(part, &file).unwrap();
    file.display().to_string()
}

/// The files in a folder whose names have this end, sorted by name.
pub fn files_in(dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(dir).into_iter().flatten().map(|file| file.unwrap().path());
    let mut found = Vec::from_iter(all.filter(|file| file.to_string_lossy().ends_with(suffix)));
    found.sort();
    found
}
