//! Reads the files of this process's control group, in version 1 or 2. The limits of its parents apply too.

use std::path::{Path, PathBuf};

/// The lines of `memory.stat` in version 2 that count memory which is neither resident in the process, nor a cache.
const KERNEL_FIGURES: [&str; 4] = ["sock", "slab_unreclaimable", "kernel_stack", "pagetables"];

/// The lowest limit that applies to this process, if it has one. `read` returns the text of a file.
pub(super) fn memory_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let memberships = read(Path::new("/proc/self/cgroup"))?;
    let files = memberships.lines().flat_map(limit_files);

    // Without a limit, version 2 has the word `max`, and version 1 a number beyond any machine.
    files.filter_map(|file| read(&file)?.trim().parse().ok()).min()
}

/// The `memory.stat` of the process's group, if version 2 limits it. Version 1 does not charge sockets to the limit. A
/// group without a limit is often shared with many other programs.
pub(super) fn statistics_file(read: impl Fn(&Path) -> Option<String>) -> Option<PathBuf> {
    let memberships = read(Path::new("/proc/self/cgroup"))?;
    let limits = limit_files(memberships.lines().find(|line| line.starts_with("0::"))?);

    let is_limit = |file: &PathBuf| read(file).is_some_and(|text| text.trim().parse::<u64>().is_ok());
    if !limits.iter().any(is_limit) {
        return None;
    }
    limits.iter().map(|file| file.with_file_name("memory.stat")).find(|file| read(file).is_some())
}

/// The kernel's memory in the text of a `memory.stat`.
pub(super) fn kernel_bytes(statistics: &str) -> u64 {
    let figures = statistics.lines().filter_map(|line| line.split_once(' '));
    let of_kernel = figures.filter(|(name, _)| KERNEL_FIGURES.contains(name));
    of_kernel.filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum()
}

/// The files that may limit a process with this line in `/proc/self/cgroup`.
fn limit_files(membership: &str) -> Vec<PathBuf> {
    let fields: Vec<&str> = membership.splitn(3, ':').collect();
    let [_, controllers, group] = fields[..] else { return Vec::new() };

    let (root, file) = if controllers.is_empty() {
        ("/sys/fs/cgroup", "memory.max")
    } else if controllers.split(',').any(|controller| controller == "memory") {
        ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
    } else {
        return Vec::new();
    };

    // A container often has its own group mounted as the root. Then only the last of these files exists.
    let groups = Path::new(group.trim_start_matches('/')).ancestors();
    groups.map(|group| Path::new(root).join(group).join(file)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reader<'a>(memberships: &'a str, files: &'a [(&str, &str)]) -> impl Fn(&Path) -> Option<String> + 'a {
        move |path| match path.strip_prefix("/sys/fs/cgroup") {
            Ok(path) => files.iter().find(|(name, _)| Path::new(name) == path).map(|(_, text)| format!("{text}\n")),
            Err(_) => Some(memberships.to_owned()),
        }
    }

    fn limit_with(memberships: &str, files: &[(&str, &str)]) -> Option<u64> {
        memory_limit(reader(memberships, files))
    }

    #[test]
    fn sockets_count_in_a_limited_group_of_version_2() {
        let statistics = "anon 251658240\nfile 73400320\nkernel 9437184\nkernel_stack 327680\npagetables 786432\n\
                          sec_pagetables 0\nsock 159383552\nslab_reclaimable 7340032\nslab_unreclaimable 983040\n";
        assert_eq!(kernel_bytes(statistics), 159_383_552 + 327_680 + 786_432 + 983_040);

        let files =
            [("pod/memory.max", "900"), ("pod/memory.stat", ""), ("pod/db/memory.stat", ""), ("memory.stat", "")];
        let file_of = |memberships| statistics_file(reader(memberships, &files));
        assert_eq!(file_of("0::/pod/db\n").unwrap(), Path::new("/sys/fs/cgroup/pod/db/memory.stat"));
        assert_eq!(file_of("0::/desktop\n"), None);
        assert_eq!(file_of("4:memory:/pod/db\n"), None);
    }

    #[test]
    fn the_lowest_limit_of_a_group_and_its_parents_applies() {
        let files = [("pods/memory.max", "900"), ("pods/db/memory.max", "500"), ("pods/db/a:b/memory.max", "max")];
        assert_eq!(limit_with("0::/pods/db/a:b\n", &files), Some(500));
        assert_eq!(limit_with("0::/pods/other\n", &files), Some(900));
        assert_eq!(limit_with("0::/system\n", &files), None);
    }

    #[test]
    fn a_container_finds_its_limit_at_the_root() {
        assert_eq!(limit_with("0::/\n", &[("memory.max", "700")]), Some(700));

        let files = [("memory/memory.limit_in_bytes", "600"), ("memory/other/memory.limit_in_bytes", "1")];
        assert_eq!(limit_with("5:cpu,cpuacct:/other\n4:memory:/docker/abc\n0::/\n", &files), Some(600));
    }
}
