//! CONFIG REWRITE: writes the current values to the configuration file.

use std::io::Write;
use std::path::Path;

use thiserror::Error;
use toml_edit::{DocumentMut, Item, Value as TomlValue};

use super::file::as_text;
use super::settings::Settings;
use super::spec::{FACT, Kind, REPEATED, REPLICATED, SENSITIVE, Spec};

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
}

impl Settings {
    /// CONFIG REWRITE: writes the current values to the file, and preserves comments, order and everything else. Adds
    /// missing settings that were set explicitly and differ from their default. Leaves out group settings, and secrets
    /// that came from flags. Replaces the file atomically.
    pub fn rewrite(&self) -> Result<(), RewriteError> {
        let path = self.file().ok_or(RewriteError::NoFile)?;
        let _one_at_a_time = self.inner.changing.lock();
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            Err(error) => return Err(error.into()),
        };
        let mut document: DocumentMut = text.parse().map_err(|_| RewriteError::Syntax)?;
        for index in 0..self.count() {
            let spec = self.spec_at(index);
            if spec.has(REPLICATED | FACT | REPEATED) {
                continue;
            }
            let value = self.text_at(index);
            let key = [spec.name, spec.alias].into_iter().find(|name| !name.is_empty() && document.contains_key(name));
            let secret = spec.has(SENSITIVE);
            if secret && self.is_by_flag(index) {
                continue;
            }
            match key {
                Some(key) => replace(&mut document[key], spec, &value),
                None if secret && *value != *spec.default_value().text && others_may_read(path) => {
                    return Err(RewriteError::Readable(spec.name));
                }
                None if self.is_given(index) && *value != *spec.default_value().text => {
                    document[spec.name] = toml_edit::value(as_toml(spec, &value));
                }
                None => {}
            }
        }
        write_whole(path, document.to_string().as_bytes())?;
        Ok(())
    }
}

/// Replaces a value and keeps the comment after it. An equivalent value keeps its notation (`1gb`, `true`).
fn replace(item: &mut Item, spec: &Spec, text: &str) {
    let Some(old) = item.as_value_mut() else {
        return;
    };
    let same = as_text(old).and_then(|written| spec.read(text, &written).ok()).is_some_and(|value| value.text == text);
    if same {
        return;
    }
    let mut new = match old {
        TomlValue::Boolean(_) => TomlValue::from(text == "yes"),
        _ => as_toml(spec, text),
    };
    *new.decor_mut() = old.decor().clone();
    *old = new;
}

fn as_toml(spec: &Spec, text: &str) -> TomlValue {
    match (spec.kind, text.parse::<i64>()) {
        (Kind::Int(..) | Kind::Memory(..) | Kind::Millis(..), Ok(number)) => TomlValue::from(number),
        _ => TomlValue::from(text),
    }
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
