//! Finds what would stop a start, without starting: `--check-config`.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use quorate_common::acl::{DEFAULT, digest};
use quorate_common::config::Settings;
use quorate_common::errors::with_causes;
use quorate_common::metrics::process::format_size;
use quorate_keyspace::acl::Passwords;
use quorate_shard::{objects, packing};
use quorate_storage::disk::OsDisk;
use rustix::fs::{Access, access};

use super::{Start, identity, ports};

/// A smaller `maxmemory` has probably lost its unit.
const PLAUSIBLE_MAXMEMORY_BYTES: u64 = 1 << 20;

/// The problems of valid settings on this machine. Changes nothing, and accepts that the member runs already.
pub fn problems(settings: &Settings, start: &Start) -> Vec<String> {
    let mut found = unwritable(settings);
    let identity = identity::find(&OsDisk, settings);
    let check_new = || if *start == Start::Resume { Ok(()) } else { identity::check_new(settings, start) };
    let startable = identity.and_then(|member| member.map_or_else(check_new, |_| Ok(())));
    found.extend(startable.err().filter(|_| found.is_empty()).map(|error| with_causes(&error)));
    found.extend(unbindable(settings));
    found.extend(settings.unixsocket().and_then(|(path, _)| unfit_socket(&path)));
    found.extend(quorate_frontend::server::configured_users(settings).err());
    found.extend(quorate_frontend::server::check_disabled_commands(settings).err());
    found.extend(quorate_keyspace::check_script_memory().err().map(|failure| failure.0));
    found
}

/// Why an empty directory would get no member. Only a warning: scripts check a file without the flags of the first
/// start.
pub fn missing_origin(settings: &Settings, start: &Start) -> Option<String> {
    let is_new = *start == Start::Resume && matches!(identity::find(&OsDisk, settings), Ok(None));
    identity::check_new(settings, start).err().filter(|_| is_new).map(|error| error.to_string())
}

/// A warning if the configured user `default` does not have `requirepass` as its password.
pub(crate) fn overridden_password(settings: &Settings) -> Option<String> {
    let password = digest(settings.requirepass()?.as_bytes());
    let users = quorate_frontend::server::configured_users(settings).ok()??;
    let result = match &users.get(DEFAULT.as_bytes()).filter(|user| user.is_enabled)?.passwords {
        Passwords::Any => "has 'nopass', so clients need no password",
        Passwords::Listed(passwords) if !passwords.contains(&password) => "does not have that password",
        _ => return None,
    };
    let place = settings.aclfile().map_or_else(|| "the configuration".to_owned(), |file| file.to_string());
    Some(format!(
        "the line 'user default' in {place} overrides 'requirepass' in a new cluster and after ACL LOAD, and it \
         {result}: delete that line, or give it the password as '>PASSWORD'"
    ))
}

/// A warning if `maxmemory` leaves no room for data.
pub(crate) fn tiny_maxmemory(settings: &Settings) -> Option<String> {
    let bytes = settings.maxmemory();
    (1..PLAUSIBLE_MAXMEMORY_BYTES).contains(&bytes).then(|| {
        let size = format_size(bytes);
        format!("'maxmemory' is only {size}, and a size without a unit means bytes: set a size such as 512mb or 8gb")
    })
}

/// Why `backup-dir` is a URL that cannot work.
pub(crate) fn unusable_store(settings: &Settings) -> Option<String> {
    let error = objects::check(&settings.backup_dir()?).err()?;
    Some(format!("no backup would reach the URL in 'backup-dir': {error}"))
}

/// Why `backup-key-file` cannot work.
pub(crate) fn unusable_backup_key(settings: &Settings) -> Option<String> {
    let error = packing::check_key_file(&settings.backup_key_file()?).err()?;
    Some(format!("no backup would be written with this 'backup-key-file': {error}"))
}

/// A warning if earlier releases have taken the URL in `backup-dir` for a local folder.
pub(crate) fn mistaken_folder(settings: &Settings) -> Option<String> {
    let url = settings.backup_dir().filter(|dir| objects::is_url(dir))?;
    let folder =
        [PathBuf::from("."), settings.dir()].into_iter().map(|base| base.join(&url)).find(|dir| dir.is_dir())?;
    Some(format!(
        "the backups in the local folder {} have never reached a store: copy those that you need, and then delete the folder",
        folder.canonicalize().ok()?.display()
    ))
}

/// The addresses on which this process could not listen.
fn unbindable(settings: &Settings) -> Vec<String> {
    let problem = |addr: &str| {
        let error = TcpListener::bind(addr).err().filter(|error| error.kind() != ErrorKind::AddrInUse)?;
        Some(format!("cannot listen on {addr}: {error}"))
    };
    let mut found: Vec<_> = [settings.peer(), settings.admin()].iter().filter_map(|addr| problem(addr)).collect();
    for port in [settings.port(), settings.tls_port(), settings.sentinel_port()].into_iter().filter(|port| *port != 0) {
        let hosts = settings.bind();
        let failures =
            hosts.iter().filter_map(|(host, optional)| Some((problem(&ports::address(host, port))?, *optional)));
        let failures: Vec<_> = failures.collect();
        let all_fail = failures.len() == hosts.len();
        found.extend(failures.into_iter().filter(|(_, optional)| all_fail || !optional).map(|(problem, _)| problem));
    }
    found.extend(overlap(settings).then(|| "'bind' has addresses that overlap: list each once".to_owned()));
    found.extend(settings.bind().is_empty().then(|| ports::NO_ADDRESS.to_owned()));
    found
}

/// Whether IPv4 addresses in `bind` can be used alone, but not together.
fn overlap(settings: &Settings) -> bool {
    let required = settings.bind().into_iter().filter(|(_, optional)| !optional);
    let alone = |(host, _): (String, bool)| TcpListener::bind((host, settings.client_port())).ok()?.local_addr().ok();
    let free: Vec<_> = required.filter_map(alone).filter(SocketAddr::is_ipv4).collect();
    free.iter().map(TcpListener::bind).collect::<Result<Vec<_>, _>>().is_err()
}

/// Why this path cannot become a Unix socket.
fn unfit_socket(path: &Path) -> Option<String> {
    let is_other = path.symlink_metadata().is_ok_and(|file| !file.file_type().is_socket());
    let invalid = std::os::unix::net::SocketAddr::from_pathname(path).err().map(|_| "the path is too long");
    let problem = invalid.or(is_other.then_some("this file exists, and is no socket"))?;
    Some(format!("unixsocket = '{}': {problem}", path.display()))
}

/// The files and directories in the settings that this process could not write. Creates none of them.
fn unwritable(settings: &Settings) -> Vec<String> {
    let (logfile, socket) =
        (settings.logfile().map(|path| PathBuf::from(&*path)), settings.unixsocket().map(|(path, _)| path));
    // The member creates `dir` before its socket.
    let socket = socket.filter(|socket| socket.parent() != Some(&settings.dir()));
    let paths = [
        ("dir", Some(settings.dir())),
        ("backup-dir", settings.backup_dir().filter(|dir| !objects::is_url(dir))),
        ("logfile", logfile),
        ("unixsocket", socket),
    ];
    let check = |(name, path): (&str, Option<PathBuf>)| {
        let path = path.filter(|path| !path.as_os_str().is_empty())?;
        // The member creates directories, but not those of files.
        let depth = if name.ends_with("dir") { usize::MAX } else { 2 };
        let mut ancestors = path.ancestors().take(depth).map(|path| if path == "" { Path::new(".") } else { path });
        let Some(existing) = ancestors.find(|path| path.exists()) else {
            return Some(format!("{name} = '{}': its directory does not exist", path.display()));
        };
        let wanted = if existing.is_dir() { Access::WRITE_OK | Access::EXEC_OK } else { Access::WRITE_OK };
        let is_file = depth == 2 && existing == path;
        let problem = match access(existing, wanted) {
            Err(error) => std::io::Error::from(error).to_string(),
            Ok(()) if existing.is_dir() != is_file => return None,
            Ok(()) => if is_file { "it is a directory" } else { "it is not a directory" }.to_owned(),
        };
        Some(format!("{name} = '{}': cannot write to {}: {problem}", path.display(), existing.display()))
    };
    paths.into_iter().filter_map(check).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_that_cannot_be_bound_are_found() {
        let port = TcpListener::bind("127.0.0.9:0").unwrap().local_addr().unwrap().port().to_string();
        let with =
            |bind| Settings::of(&[("bind", bind), ("port", &port), ("peer", "127.0.0.1:1"), ("admin", "127.0.0.1:2")]);
        assert!(overlap(&with("127.0.0.9 127.0.0.9").unwrap()) && !overlap(&with("127.0.0.9 127.0.0.10").unwrap()));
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
