//! Finds the memory limit of this process's control group, in version 1 or 2. The limits of its parents apply too.

use std::path::{Path, PathBuf};

/// The lowest limit that applies to this process, if it has one. `read` returns the text of a file.
pub(super) fn memory_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let memberships = read(Path::new("/proc/self/cgroup"))?;
    let files = memberships.lines().flat_map(limit_files);

    // Without a limit, version 2 has the word `max`, and version 1 a number beyond any machine.
    files.filter_map(|file| read(&file)?.trim().parse().ok()).min()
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

    fn limit_with(memberships: &str, files: &[(&str, &str)]) -> Option<u64> {
        memory_limit(|path| match path.strip_prefix("/sys/fs/cgroup") {
            Ok(path) => files.iter().find(|(name, _)| Path::new(name) == path).map(|(_, text)| format!("{text}\n")),
            Err(_) => Some(memberships.to_owned()),
        })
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
