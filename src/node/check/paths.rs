//! Checks that this process could write the files and directories in the settings. It creates none of them.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use quorate_common::config::Settings;
use quorate_shard::objects;
use rustix::fs::{Access, access};

/// What a setting names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PathKind {
    /// The member creates it, with all missing parents.
    Directory,
    /// The member creates it, but only in an existing directory.
    File,
}

/// Describes the paths in the settings that this process could not write.
pub(super) fn unwritable(settings: &Settings) -> Vec<String> {
    let backup_dir = settings.backup_dir().filter(|dir| !objects::is_url(dir));
    let logfile = settings.logfile().map(|path| PathBuf::from(&*path));
    // The member creates `dir` before its socket.
    let socket = settings.unixsocket().map(|(path, _mode)| path).filter(|path| path.parent() != Some(&settings.dir()));

    let paths = [
        ("dir", PathKind::Directory, Some(settings.dir())),
        ("backup-dir", PathKind::Directory, backup_dir),
        ("logfile", PathKind::File, logfile),
        ("unixsocket", PathKind::File, socket),
    ];

    let mut found = Vec::new();
    for (setting, kind, path) in paths {
        let Some(path) = path.filter(|path| !path.as_os_str().is_empty()) else { continue };
        found.extend(write_problem(&path, kind).map(|problem| format!("{setting} = '{}': {problem}", path.display())));
    }
    found
}

fn write_problem(path: &Path, kind: PathKind) -> Option<String> {
    let Some(existing) = nearest_existing(path, kind) else { return Some("its directory does not exist".to_owned()) };
    let must_be_file = kind == PathKind::File && existing == path;
    let is_dir = existing.is_dir();

    let needed = if is_dir { Access::WRITE_OK | Access::EXEC_OK } else { Access::WRITE_OK };
    let problem = match access(existing, needed) {
        Err(error) => std::io::Error::from(error).to_string(),
        Ok(()) if must_be_file && is_dir => "it is a directory".to_owned(),
        Ok(()) if !must_be_file && !is_dir => "it is not a directory".to_owned(),
        Ok(()) => return None,
    };
    Some(format!("cannot write to {}: {problem}", existing.display()))
}

/// The path itself if it exists, or else the ancestor in which the member would begin to create it.
fn nearest_existing(path: &Path, kind: PathKind) -> Option<&Path> {
    let candidates = match kind {
        PathKind::Directory => usize::MAX,
        // The file and its parent.
        PathKind::File => 2,
    };

    // The last ancestor of a relative path is empty.
    let ancestors = path.ancestors().map(|path| if path.is_empty() { Path::new(".") } else { path });
    ancestors.take(candidates).find(|path| path.exists())
}

/// Why this path cannot become a Unix socket.
pub(super) fn unfit_socket(path: &Path) -> Option<String> {
    let problem = if std::os::unix::net::SocketAddr::from_pathname(path).is_err() {
        "the path is too long"
    } else if path.symlink_metadata().is_ok_and(|file| !file.file_type().is_socket()) {
        "this file exists, and is no socket"
    } else {
        return None;
    };
    Some(format!("unixsocket = '{}': {problem}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_that_cannot_become_sockets_are_found() {
        assert!(unfit_socket(Path::new(&"a".repeat(200))).unwrap().ends_with("too long"));
        assert!(unfit_socket(Path::new("Cargo.toml")).unwrap().ends_with("no socket"));
    }

    #[test]
    fn directories_that_cannot_be_written_are_found() {
        let temp = tempfile::tempdir().unwrap();
        let file = temp.path().join("file");
        std::fs::write(&file, "").unwrap();
        let check = |dir: &Path, log: &Path| {
            let [dir, log] = [dir, log].map(|path| path.display().to_string());
            unwritable(&Settings::of(&[("dir", dir.as_str()), ("logfile", log.as_str())]).unwrap())
        };
        assert_eq!(check(&temp.path().join("new/dir"), &file), Vec::<String>::new());
        assert_eq!(check(temp.path(), &temp.path().join("new.log")), Vec::<String>::new());
        assert!(!temp.path().join("new").exists(), "the check has created it");
        let found = check(&file.join("data"), temp.path());
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].starts_with("dir = ") && found[0].ends_with("file: it is not a directory"), "{found:?}");
        assert!(found[1].starts_with("logfile = ") && found[1].ends_with("it is a directory"), "{found:?}");
    }
}
