//! Configuration as people write it.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use quorate_storage::identity::IDENTITY_FILE;
use tempfile::TempDir;

use super::Settings;

struct Folder(TempDir);

impl Folder {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn write(&self, name: &str, text: impl AsRef<[u8]>) -> PathBuf {
        let path = self.0.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    }

    /// The folder is the data directory, too.
    fn load(&self, file: &Path) -> Result<Settings, String> {
        let flags = [("dir".to_owned(), self.0.path().display().to_string())];
        Settings::load(Some(file), &flags).map_err(|error| error.to_string())
    }
}

fn load(name: &str, text: &str) -> Result<Settings, String> {
    let folder = Folder::new();
    folder.load(&folder.write(name, text))
}

#[test]
fn usual_spellings_mean_what_they_say() {
    for (line, name, value) in [
        ("maxmemory = '8 GB'", "maxmemory", "8589934592"),
        ("maxmemory = '8GiB'", "maxmemory", "8589934592"),
        ("maxmemory = '1.5gb'", "maxmemory", "1610612736"),
        ("timeout = '300s'", "timeout", "300"),
        ("timeout = '1d'", "timeout", "86400"),
        ("timeout = '1h30m'", "timeout", "5400"),
        ("check-interval = '1 hour 30 mins 2.5s'", "check-interval", "5402500"),
        ("log_format = 'json'", "log-format", "json"),
        ("bind = '127.0.0.1,::1'", "bind", "127.0.0.1 ::1"),
    ] {
        assert_eq!(load("quorate.toml", line).unwrap().get(name).unwrap(), value, "{line}");
    }
    assert_eq!(load("a.toml", "backup-interval = '1d'").unwrap().backup_interval().as_secs(), 86_400);
    for text in ["initial-members = 'a:8001, b:8001,'", "initial-members = ['a:8001', 'b:8001']"] {
        assert_eq!(load("a.toml", text).unwrap().addresses(super::Id::InitialMembers), ["a:8001", "b:8001"]);
    }
    for time in ["1h30", "30m1h", "1h-30m", "h", "", "1.5", "9999999999999w"] {
        assert!(load("a.toml", &format!("check-interval = '{time}'")).is_err(), "{time}");
    }
    for line in ["timeout = '1500ms'", "maxmemory = '1e30gb'", "maxmemory = '-1 GB'", "advertise-peer = \"a\\u001b:1\""]
    {
        assert!(load("a.toml", line).is_err(), "{line}");
    }
}

#[test]
fn a_doubtful_value_stops_a_new_member_and_keeps_its_meaning_for_an_existing_one() {
    for (line, cause, name, meaning) in [
        ("requirepass = 1_000", "put it in quotes", "requirepass", "1000"),
        ("requirepass = \"1000\\n\"", "line break", "requirepass", "1000\n"),
        ("logfile = '~/log'", "the name '~'", "logfile", "~/log"),
        ("initial-members = 'a:8001,a:8001'", "listed twice", "port", "7001"),
        ("initial-members = 'a:7001,b:7001'", "port for clients", "port", "7001"),
    ] {
        let folder = Folder::new();
        let file = folder.write("quorate.toml", line);
        let refusal = folder.load(&file).unwrap_err();
        assert!(refusal.contains(cause) && !refusal.contains("1000\\n") && !refusal.contains("'1000"), "{refusal}");
        folder.write(IDENTITY_FILE, "");
        let settings = folder.load(&file).unwrap();
        assert_eq!(settings.get(name).unwrap(), meaning);
        assert_eq!(settings.warnings(), [refusal]);
    }
    let bare = load("a.toml", "backup-interval = 86400").unwrap();
    assert_eq!(bare.backup_interval().as_millis(), 86_400);
    assert!(bare.warnings()[0].contains("means 86.4 seconds"), "{:?}", bare.warnings());
}

#[test]
fn a_redis_conf_has_quotes_includes_and_repeated_lines() {
    let folder = Folder::new();
    folder.write("1.inc", "maxclients 5\ntimeout 1\n");
    folder.write("2.inc", "TIMEOUT\t2\n");
    let text = "\u{feff}# comment\r\nmaxclients 4\r\ninclude *.inc\n  requirepass \"a b\\x41#\"\nsave 900 1\nsave 60 9\n\
                user a on nopass\nuser b off\ncluster-node-timeout 5\nappendonly no\nappendfsync everysec\n";
    let settings = folder.load(&folder.write("redis.conf", text)).unwrap();
    let values =
        ["maxclients", "timeout", "requirepass", "port", "appendfsync"].map(|name| settings.get(name).unwrap());
    assert_eq!(values, ["5", "2", "a bA#", "6379", "always"]);
    assert_eq!(settings.user_lines().unwrap().lines().count(), 2);
    let summaries: Vec<_> = settings.warnings().into_iter().filter(|warning| warning.contains("no effect")).collect();
    assert!(
        summaries.len() == 1 && summaries[0].contains("cluster-node-timeout") && summaries[0].contains("save"),
        "{summaries:?}"
    );
}

#[test]
fn the_lines_of_a_list_of_addresses_add_up() {
    for (name, id) in [("initial-members", super::Id::InitialMembers), ("join", super::Id::Join)] {
        let settings = load("redis.conf", &format!("{name} a:8001\n{name} b:8001 c:8001\n")).unwrap();
        assert_eq!(settings.addresses(id), ["a:8001", "b:8001", "c:8001"]);
    }
}

#[test]
fn no_line_of_a_redis_conf_risks_acknowledged_writes() {
    let settings = load("redis.conf", "appendonly yes\nappendfsync everysec\n").unwrap();
    assert_eq!(settings.get("appendfsync").unwrap(), "always");
    assert!(settings.warnings().concat().contains("use --appendfsync"), "{:?}", settings.warnings());
    settings.apply(&settings.plan(&[(b"appendfsync", b"everysec")]).unwrap()).unwrap();
    assert!(settings.rewrite().unwrap_err().to_string().contains("cannot weaken appendfsync"));
    assert_eq!(load("a.toml", "appendfsync = 'everysec'").unwrap().get("appendfsync").unwrap(), "everysec");
}

#[test]
fn the_sentinel_port_requires_tls_if_all_other_client_ports_do() {
    let tls = "tls-port 7002\ntls-cert-file a\ntls-key-file b\ntls-ca-cert-file c\nsentinel-port 26379\n";
    for (lines, requires_tls) in [("port 0", true), ("port 7001", false), ("port 0\ntls-sentinel no", false)] {
        let settings = load("redis.conf", &format!("{tls}{lines}")).unwrap();
        assert_eq!(settings.tls_sentinel(), requires_tls, "{lines}");
        assert_eq!(settings.get("tls-sentinel").unwrap() == "yes", requires_tls, "{lines}");
    }
}

#[test]
fn a_bad_file_is_refused_with_its_cause_and_without_its_passwords() {
    for (name, text, cause) in [
        ("redis.conf", "port 1\nrename-command CONFIG hunter2", "line 2: Quorate cannot honour 'rename-command'"),
        ("redis.conf", "tls-protocols TLSv1.3", "cannot honour"),
        ("redis.conf", "requirepass \"hunter2", "unbalanced"),
        ("redis.conf", "requirepass hunter2 hunter2", "one value"),
        ("redis.conf", "requirepas hunter2", "did you mean 'requirepass'"),
        ("redis.conf", "include redis.conf\ninclude redis.conf", "include each other"),
        ("redis.conf", "port 1\nhunter2", "line 2"),
        ("a.toml", "join = 'http://me:hunter2@a:8001'", "takes no password"),
        ("redis.conf", "include missing.conf", "missing.conf"),
        ("a.toml", "requirepass = hunter2", "line 1"),
        ("a.toml", "requirepass = \"hunter2", "line 1"),
        ("a.toml", "join = 'http://me:hunter2@a:8001\u{7f}'", "line 1"),
        ("a.toml", &"# hunter2\n".repeat(110_000), "1 MB"),
    ] {
        let refusal = load(name, text).unwrap_err();
        assert!(refusal.contains(cause) && !refusal.contains("hunter2"), "{cause}: {refusal}");
    }
}

#[test]
fn a_rewrite_keeps_the_format_and_leaves_secrets_in_their_files() {
    let folder = Folder::new();
    let secret = folder.write("secret", "hunter2\n");
    folder.write("late.conf", "maxclients 7\n");
    let text = format!(
        "# Mine.\ntimeout 1\nadmin-token-file {}\ntimeout 2\nmaxclients 6\ninclude late.conf\n",
        secret.display()
    );
    let file = folder.write("redis.conf", text);
    std::fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();
    let settings = folder.load(&file).unwrap();
    assert_eq!(settings.admin_token().as_deref(), Some("hunter2"));
    let changes = [("timeout", "3"), ("maxclients", "8"), ("requirepass", "a \"b\"\\\n c")];
    for (name, value) in changes {
        settings.apply(&settings.plan(&[(name.as_bytes(), value.as_bytes())]).unwrap()).unwrap();
    }
    settings.rewrite().unwrap();
    let written = std::fs::read_to_string(&file).unwrap();
    assert!(written.starts_with("# Mine.\n") && !written.contains("hunter2") && !written.contains('='), "{written}");
    let again = folder.load(&file).unwrap();
    assert_eq!(changes.map(|(name, _)| again.get(name).unwrap()), changes.map(|(_, value)| value));
    again.rewrite().unwrap();
    assert_eq!(std::fs::read_to_string(&file).unwrap(), written);
}

#[test]
fn no_password_is_lost_or_exposed() {
    let folder = Folder::new();
    std::fs::create_dir(folder.0.path().join("private")).unwrap();
    folder.write("private/a.conf", "# Lines end with CR.\rrequirepass one\r");
    let file = folder.write("redis.conf", "include */a.conf\n");
    std::fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
    let settings = folder.load(&file).unwrap();
    assert_eq!(settings.get("requirepass").unwrap(), "one");
    settings.apply(&settings.plan(&[(b"requirepass", b"two")]).unwrap()).unwrap();
    assert!(settings.rewrite().unwrap_err().to_string().contains("other users could read"));

    folder.write("password", "three");
    let file = folder.write("redis.conf", "dir elsewhere\nrequirepass-file password\n");
    assert_eq!(folder.load(&file).unwrap().get("requirepass").unwrap(), "three");
    let flags = [("requirepass".to_owned(), "four".to_owned())];
    assert_eq!(Settings::load(Some(&file), &flags).unwrap().get("requirepass").unwrap(), "four");
}

#[test]
fn a_path_from_a_flag_keeps_its_meaning_in_a_rewritten_file() {
    let folder = Folder::new();
    let file = folder.write("redis.conf", "dir data\naclfile users\n");
    Settings::load(Some(&file), &[("logfile".to_owned(), "log".to_owned())]).unwrap().rewrite().unwrap();
    let log = std::path::absolute("log").unwrap();
    assert_eq!(Settings::load(Some(&file), &[]).unwrap().get("logfile").unwrap(), log.to_str().unwrap());
    assert!(std::fs::read_to_string(&file).unwrap().starts_with("dir data\naclfile users\n"));
    assert_eq!(load("empty.conf", "# Nothing yet.").unwrap().get("port").unwrap(), "7001");
}
