//! Damages the files or the memory of a member, or fills its disk, and has it repaired.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::replies::ok;
use crate::{Cluster, Conn, Member, Value, wait_until};

/// The file and offset of these bytes in the member's log.
pub fn find(dir: &Path, needle: &[u8]) -> (PathBuf, usize) {
    let mut files: Vec<PathBuf> = fs::read_dir(dir.join("wal")).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    let found = files.into_iter().find_map(|path| {
        let bytes = fs::read(&path).unwrap();
        Some((path, bytes.windows(needle.len()).position(|window| window == needle)?))
    });
    found.expect("the log holds what was written")
}

/// Changes one bit of the byte at this offset.
pub fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

/// Turns a `balance` of 4000 into 5000 in the member's memory, which no checksum shows. Needs
/// `--enable-debug-command yes`.
pub fn falsify_balance(member: &Member) {
    ok(&mut member.conn(), "DEBUG DAMAGE-MEMORY balance");
}

/// Reads a key from the replica of the connection's own member. The connection stays `READONLY`.
pub fn local_value(conn: &mut Conn, key: &str) -> Value {
    ok(conn, "READONLY");
    conn.cmd(&format!("GET {key}")).unwrap()
}

/// Adds the files below a directory to `out`.
pub fn all_files(dir: &Path, out: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap()) {
        match entry.file_type().unwrap().is_dir() {
            true => all_files(&entry.path(), out),
            false => out.push(entry.path()),
        }
    }
}

/// Limits the size of the member's files, which acts like a full disk. `None` removes the limit.
pub fn limit(member: &mut Member, bytes: Option<u64>) {
    let pid = Pid::from_raw(member.process().pid() as i32);
    prlimit(Some(pid.expect("a process")), Resource::Fsize, Rlimit { current: bytes, maximum: None }).expect("a limit");
}

/// Waits until a member has completed this many repairs since its start, and has no damaged replica.
pub fn wait_repaired(member: &Member, repairs: u64) {
    let wanted = [format!("quorate_replica_repairs_total {repairs}"), "quorate_replicas_damaged 0".to_owned()];
    wait_until("it has repaired itself", || {
        let page = member.ask("/metrics").ok()?.body;
        wanted.iter().all(|wanted| page.lines().any(|line| line == wanted)).then_some(())
    });
}

/// Restarts the member with `--rebuild`, joining through all others.
pub fn tell_to_rebuild(cluster: &mut Cluster, at: usize) {
    let others = cluster.members.iter().enumerate().filter(|(other, _)| *other != at);
    let joins: Vec<String> = others.flat_map(|(_, other)| ["--join".to_owned(), other.admin_url()]).collect();
    let command = cluster.members[at].command_mut();
    command.retain(|word| word != "--bootstrap");
    while let Some(place) = command.iter().position(|word| word == "--join") {
        command.drain(place..place + 2);
    }
    command.push("--rebuild".to_owned());
    command.extend(joins);
}
