//! The format of redis.conf, and what its lines mean to Redis where that differs from a flag of the same name.

use std::fmt::Write;
use std::io;
use std::path::{Path, PathBuf};

use quorate_keyspace::glob;

use super::file::{FILE_BYTES, FileError, Given, lookalike, read_bounded, without_mark};
use super::settings::specs;
use super::shapes::INSTEAD_OF_RENAMING;
use super::spec::WORDS;
use crate::resp::split_args;

/// Maximum depth of `include`.
const DEPTH: usize = 16;

/// Settings of Redis and Valkey whose loss would leave the member less secure, or without commands, and what to do
/// instead.
const UNSUPPORTED: &[(&str, &str)] = &[
    ("loadmodule", "Quorate runs no modules, and has JSON and Bloom filters built in"),
    ("sentinel", "this is the file of a Sentinel, and members answer Sentinel clients on 'sentinel-port'"),
    ("unixsocketgroup", "put the socket into a directory of that group with the setgid bit"),
    ("tls-protocols", "Quorate accepts TLS 1.2 and 1.3"),
    ("tls-ciphers", "Quorate accepts only ciphers with forward secrecy and authenticated encryption"),
    ("tls-ciphersuites", "Quorate accepts the three standard suites of TLS 1.3"),
    ("tls-ca-cert-dir", "put the certificates into one file, and set 'tls-ca-cert-file'"),
    ("tls-client-cert-file", "members use 'tls-cert-file' in both directions"),
    ("tls-client-key-file", "members use 'tls-key-file' in both directions"),
    ("tls-key-file-pass", "decrypt the key with 'openssl pkey', and protect it with the permissions of its file"),
    ("tls-client-key-file-pass", "members use 'tls-key-file' in both directions"),
];

/// Other settings of Redis 8.8 and Valkey 9.1 that CONFIG does not know here. They tune what Quorate does not have. The
/// last two lines have the obsolete settings that those versions still skip, and the settings of modules.
const WITHOUT_EFFECT: &str = "active-defrag-* aof-* array-* cluster-* rdma-* repl-* replica-* slot-migration-* \
    stream-idmp-* tls-session-* *cpulist dual-channel-replication-enabled extended-redis-compatibility gopher-enabled hash-seed \
    hide-user-data-from-log import-mode key-memory-histograms locale-collate log-timestamp-format lookahead \
    max-new-connections-per-cycle max-new-tls-connections-per-cycle mptcp prefetch-batch-max-size primaryauth primaryuser \
    rdb-version-check slowlog-entry-max-* syslog-facility tls-auto-reload-interval tls-dh-params-file \
    tls-prefer-server-ciphers vset-force-single-threaded-execution debug-context enable-debug-assert io-threads-always-active \
    lazyexpire-nested-arbitrary-keys lua-enable-*-api min-*-avoid-copy-reply* use-exit-on-panic \
    events-per-io-thread list-max-ziplist-entries list-max-ziplist-value lua-replicate-commands \
    *.* bf-* cf-* search-* ts-*";

const APPENDFSYNC_IGNORED: &str = "appendfsync (to sync less often than 'always', and risk acknowledged writes, use \
    --appendfsync, QUORATE_APPENDFSYNC or a TOML file)";

/// The content of a file and of those that it includes.
#[derive(Default)]
pub(super) struct RedisConf {
    /// In their order; a later one overrides an earlier one.
    pub(super) settings: Vec<Given>,
    pub(super) problems: Vec<FileError>,
    pub(super) without_effect: Vec<String>,
    bytes: usize,
}

/// The name of a line's setting in lower case, unless the line is empty or a comment.
pub(super) fn name_of(line: &[u8]) -> Option<String> {
    let word = without_mark(line).trim_ascii().split(u8::is_ascii_whitespace).next()?;
    (!word.is_empty() && !word.starts_with(b"#")).then(|| String::from_utf8_lossy(word).to_ascii_lowercase())
}

/// A word as Redis reads it back.
pub(super) fn quoted(word: &str) -> String {
    if !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"'\\".contains(&byte)) {
        return word.to_owned();
    }
    let mut out = String::from('"');
    for letter in word.chars() {
        let _ = match letter {
            '"' | '\\' => write!(out, "\\{letter}"),
            _ if letter.is_ascii_control() => write!(out, "\\x{:02x}", u32::from(letter)),
            _ => write!(out, "{letter}"),
        };
    }
    out + "\""
}

impl RedisConf {
    pub(super) fn parse(path: &Path, text: &[u8]) -> Self {
        let mut conf = Self { settings: vec![Given::new("the default of Redis", "port", "6379")], ..Self::default() };
        conf.add_file(path, text, 0);

        // Redis' stock file says `everysec`, so that line is no choice to risk acknowledged writes.
        let is_risky = |given: &Given| given.name == "appendfsync" && !given.value.eq_ignore_ascii_case("always");
        if conf.settings.iter().any(is_risky) {
            conf.settings.retain(|given| !is_risky(given));
            conf.without_effect.push(APPENDFSYNC_IGNORED.to_owned());
        }
        conf
    }

    pub(super) fn last(&self, name: &str) -> Option<&str> {
        self.settings.iter().rfind(|given| given.name == name).map(|given| &given.value[..])
    }

    fn add_file(&mut self, path: &Path, text: &[u8], depth: usize) {
        // Empty files count too, so that includes which multiply come to an end.
        self.bytes += text.len().max(64);
        for (line, number) in without_mark(text).split(|byte| *byte == b'\n').zip(1..) {
            if name_of(line).is_none() || self.bytes > FILE_BYTES && !self.problems.is_empty() {
                continue;
            }
            if let Err(problem) = self.add_line(path, number, line, depth) {
                let cause =
                    lookalike(&String::from_utf8_lossy(line)).map_or_else(String::new, |cause| format!("; {cause}"));
                let why = io::Error::other(format!("line {number}: {problem}{cause}"));
                self.problems.push(FileError::Read { path: path.to_owned(), why });
            }
        }
    }

    fn add_line(&mut self, path: &Path, number: usize, line: &[u8], depth: usize) -> Result<(), String> {
        let words = split_args(line).ok_or("its quotes are unbalanced")?;
        let words: Vec<_> =
            words.into_iter().map(String::from_utf8).collect::<Result<_, _>>().map_err(|_| "it is not UTF-8")?;
        let Some((name, values)) = words.split_first() else { return Ok(()) };
        let (name, mut value) = (name.to_ascii_lowercase().replace('_', "-"), values.join(" "));
        if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
            || value.starts_with("= ")
            || values.is_empty()
        {
            return Err("write the name of the setting, a space, and the value".to_owned());
        }
        if let Some((_, advice)) = UNSUPPORTED.iter().find(|(unsupported, _)| *unsupported == name) {
            let allows_ours = name == "tls-protocols" && value.contains("TLSv1.2");
            if !value.is_empty() && !allows_ours {
                return Err(format!("Quorate cannot honour '{name}': {advice}. Then remove the line"));
            }
            self.without_effect.push(name);
            return Ok(());
        }
        let spec = specs().find(|spec| [spec.name, spec.alias].contains(&&name[..]));
        let is_foreign = |pattern: &str| glob::matches_nocase(pattern.as_bytes(), name.as_bytes());
        match (&name[..], spec) {
            ("include", _) => return self.include(path, &value, depth),
            (_, None) if WITHOUT_EFFECT.split_whitespace().any(is_foreign) => {
                self.without_effect.push(name);
                return Ok(());
            }
            ("user", _)
                if values.iter().any(|rule| rule.starts_with(['>', '<']) && rule.contains(char::is_whitespace)) =>
            {
                return Err("a password with a space must be given as '#' and its SHA-256 digest".to_owned());
            }
            ("user", _) => value = self.last("user").map_or(value.clone(), |earlier| format!("{earlier}\n{value}")),
            ("rename-command", _) if !matches!(values, [_, new] if new.is_empty()) => {
                return Err(format!("Quorate cannot honour '{name}' in this form: {INSTEAD_OF_RENAMING}"));
            }
            ("save" | "initial-members" | "join", _) if !value.is_empty() && self.last(&name) != Some(&value) => {
                value = self.last(&name).map_or(value.clone(), |earlier| format!("{earlier} {value}"));
            }
            (_, Some(spec)) if values.len() != 1 && !spec.has(WORDS) && spec.kind.is_text() => {
                return Err(format!("'{name}' takes one value: put it in quotes if it is empty or has spaces"));
            }
            _ if values.iter().any(|word| word == "#") => return Err("a comment needs a line of its own".to_owned()),
            _ => {}
        }
        if matches!(&name[..], "user" | "save" | "initial-members" | "join") {
            self.settings.retain(|given| given.name != name);
        }
        self.settings.push(Given::new(&format!("{}: line {number}", path.display()), &name, &value));
        Ok(())
    }

    /// Reads the files that a pattern names. Redis looks in its working directory; people also mean that of the
    /// including file.
    fn include(&mut self, from: &Path, pattern: &str, depth: usize) -> Result<(), String> {
        if depth == DEPTH {
            // Ends all other includes, too.
            self.bytes = usize::MAX / 2;
            return Err("the files include each other".to_owned());
        }
        let places = [Path::new(self.last("dir").unwrap_or(".")), from.parent().unwrap_or(Path::new("."))];
        let found = places.map(|place| matching(&place.join(pattern))).into_iter().find(|files| !files.is_empty());
        let literal = || if has_wildcard(Path::new(pattern)) { Vec::new() } else { vec![PathBuf::from(pattern)] };
        for file in found.unwrap_or_else(literal) {
            let text = read_bounded(&file, FILE_BYTES.saturating_sub(self.bytes)).map_err(|error| error.to_string())?;
            self.add_file(&file, &text, depth + 1);
        }
        Ok(())
    }
}

/// The files that match a path with wildcards, in their order.
fn matching(pattern: &Path) -> Vec<PathBuf> {
    let (Some(parent), Some(name), true) = (pattern.parent(), pattern.file_name(), has_wildcard(pattern)) else {
        return Vec::from_iter(Path::new(".").join(pattern).exists().then(|| pattern.to_owned()));
    };
    let mut found = Vec::new();
    for dir in matching(parent) {
        let names =
            std::fs::read_dir(Path::new(".").join(&dir)).into_iter().flatten().flatten().map(|file| file.file_name());
        found.extend(
            names
                .filter(|file| glob::matches(name.as_encoded_bytes(), file.as_encoded_bytes()))
                .map(|file| dir.join(file)),
        );
    }
    found.sort();
    found
}

fn has_wildcard(path: &Path) -> bool {
    path.to_string_lossy().contains(['*', '?', '['])
}
