//! CONFIG REWRITE: writes the current values to the configuration file.

use std::io::Write;
use std::path::Path;

use thiserror::Error;
use toml_edit::{DocumentMut, Item, Value as TomlValue};

use super::file::{self, FILE_BYTES, FileError};
use super::redis_conf::{name_of, quoted};
use super::settings::Settings;
use super::spec::{FACT, Kind, PATH, REPEATED, REPLICATED, SENSITIVE, Spec, WORDS, is_url};
use super::table::Id;

/// Why CONFIG REWRITE fails; the texts are Redis'.
#[derive(Debug, Error)]
pub enum RewriteError {
    /// The process was started without a file.
    #[error("ERR The server is running without a config file")]
    NoFile,
    /// Reading, writing or renaming failed.
    #[error("ERR Rewriting config file: {0}")]
    Io(#[from] std::io::Error),
    /// The file has become invalid since the start.
    #[error("ERR Rewriting config file: it is no longer valid TOML")]
    Syntax,
    /// The file would contain a secret, and others can read it.
    #[error("ERR Rewriting config file: other users could read {0}: make the file readable only for its owner")]
    Readable(&'static str),
    /// The next start would ignore the line.
    #[error(
        "ERR Rewriting config file: a redis.conf cannot weaken appendfsync; nothing was written. Start the member with \
         --appendfsync or QUORATE_APPENDFSYNC"
    )]
    WeakAppendfsync,
}

impl Settings {
    /// CONFIG REWRITE: writes the current values to the file, and preserves its format, comments, order and the
    /// spelling of values that have not changed. Leaves out group settings, and secrets that came from flags. Replaces
    /// the file atomically.
    pub fn rewrite(&self) -> Result<(), RewriteError> {
        let path = self.file().ok_or(RewriteError::NoFile)?;
        let _one_at_a_time = self.inner.changing.lock();
        let text = match file::read_bounded(path, FILE_BYTES) {
            Err(FileError::Read { why, .. }) if why.kind() != std::io::ErrorKind::NotFound => return Err(why.into()),
            text => text.unwrap_or_default(),
        };
        let written = Settings::in_file(path, &text).map_err(|_| RewriteError::Syntax)?;
        let (mut changes, is_of_redis) = (Vec::new(), file::is_redis_conf(path, &text));
        for index in 0..self.count() {
            let (spec, value) = (self.spec_at(index), self.text_at(index));
            let is_of_this_start =
                spec.has(SENSITIVE) || [Id::InitialMembers as usize, Id::Join as usize].contains(&index);
            let stays_out = spec.has(REPLICATED | FACT | REPEATED) || is_of_this_start && self.is_by_flag(index);
            // Without a line, the cluster's default would apply, which may be another one.
            let overrides_cluster =
                index == Id::ReportedVersion as usize && self.is_given(index) && !written.is_given(index);
            if stays_out || value == written.text_at(index) && !overrides_cluster {
                continue;
            }
            if is_of_redis && index == Id::Appendfsync as usize {
                if self.is_by_flag(index) {
                    continue;
                }
                return Err(RewriteError::WeakAppendfsync);
            }
            // An included file may have stricter permissions.
            let mut names = text.split(|byte| *byte == b'\n').filter_map(name_of);
            let is_there =
                if is_of_redis { names.any(|name| is_name_of(spec, &name)) } else { written.is_given(index) };
            if spec.has(SENSITIVE) && !is_there && others_may_read(path) {
                return Err(RewriteError::Readable(spec.name));
            }
            // There, a relative path would start at `dir`.
            let needs_root = is_of_redis && spec.has(PATH) && !value.is_empty() && !is_url(&value);
            changes.push((
                spec,
                if needs_root { std::path::absolute(&*value)?.display().to_string() } else { value.to_string() },
            ));
        }
        let text = if is_of_redis {
            change_lines(&text, changes)
        } else {
            let mut document = file::parse_toml(path, &text).map_err(|_| RewriteError::Syntax)?;
            changes.iter().for_each(|(spec, value)| change_key(&mut document, spec, value));
            document.to_string().into_bytes()
        };
        Ok(write_whole(path, &text)?)
    }
}

fn is_name_of(spec: &Spec, name: &str) -> bool {
    [spec.name, spec.alias].contains(&&name.to_ascii_lowercase().replace('_', "-")[..])
}

/// Changes a file in the format of redis.conf. A value replaces its lines, or goes to the end if an `include` could
/// override it.
fn change_lines(text: &[u8], changes: Vec<(&Spec, String)>) -> Vec<u8> {
    let end = if text.windows(2).any(|pair| pair == b"\r\n") { "\r\n" } else { "\n" };
    let mut lines: Vec<Vec<u8>> = text.split_inclusive(|byte| *byte == b'\n').map(<[u8]>::to_vec).collect();
    if let Some(last) = lines.last_mut().filter(|last| !last.ends_with(b"\n")) {
        last.extend(end.bytes());
    }
    for (spec, value) in changes {
        let words = match spec.kind {
            _ if spec.has(WORDS) && !value.is_empty() => value.clone(),
            Kind::Millis(..) => format!("{value}ms"),
            _ => quoted(&value),
        };
        let is_own = |line: &Vec<u8>| name_of(line).is_some_and(|name| is_name_of(spec, &name));
        let last = lines.iter().rposition(|line| is_own(line) || name_of(line).is_some_and(|name| name == "include"));
        let at = last.filter(|at| is_own(&lines[*at])).unwrap_or(lines.len());
        lines.iter_mut().filter(|line| is_own(line)).for_each(Vec::clear);
        lines.insert(at, format!("{} {words}{end}", spec.name).into_bytes());
    }
    lines.concat()
}

/// Replaces or adds a value, and keeps the comment after it.
fn change_key(document: &mut DocumentMut, spec: &Spec, text: &str) {
    let key =
        document.iter().map(|(key, _)| key).filter(|key| is_name_of(spec, key)).last().unwrap_or(spec.name).to_owned();
    let old = document.get(&key).and_then(Item::as_value);
    let mut new = match (old, spec.kind, text.parse::<i64>()) {
        (Some(TomlValue::Boolean(_)), Kind::Bool, _) => TomlValue::from(text == "yes"),
        (_, Kind::Int(..) | Kind::Memory(..), Ok(number)) => TomlValue::from(number),
        (_, Kind::Millis(..), _) => TomlValue::from(format!("{text}ms")),
        _ => TomlValue::from(text),
    };
    if let Some(old) = old {
        *new.decor_mut() = old.decor().clone();
    }
    document[&key] = Item::Value(new);
}

/// Whether others can read the file. A new file is created for its owner only.
fn others_may_read(path: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt;
    std::fs::metadata(path).is_ok_and(|meta| meta.permissions().mode() & 0o044 != 0)
}

/// Replaces the file with the same permissions, because it may contain secrets.
///
/// # Errors
/// If the new file cannot be written. The old one is then unchanged.
pub fn write_whole(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    use std::os::unix::fs::OpenOptionsExt;
    // Replace the target of a link, not the link.
    let path = std::fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf());
    let permissions = std::fs::metadata(&path).map(|meta| meta.permissions()).ok();
    let mut name = path.file_name().unwrap_or_default().to_os_string();
    name.push(format!(".{}.new", std::process::id()));
    let temporary = path.with_file_name(name);
    let write = || {
        let mut file =
            std::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        if let Some(permissions) = permissions {
            file.set_permissions(permissions)?;
        }
        file.write_all(bytes)?;
        file.sync_all()?;
        std::fs::rename(&temporary, &path)?;
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        std::fs::File::open(parent)?.sync_all()
    };
    write().inspect_err(|_| {
        let _ = std::fs::remove_file(&temporary);
    })
}
