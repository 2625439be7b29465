//! Reads the configuration file: TOML with one key per setting, named as in redis.conf.

use std::path::{Path, PathBuf};

use thiserror::Error;
use toml_edit::{DocumentMut, Value as TomlValue};

use super::spec::REPEATED;
use super::table::LIVE;

/// Why the file cannot be used.
#[derive(Debug, Error)]
pub enum FileError {
    /// The file cannot be read.
    #[error("{path}: {why}", path = .path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause. Not marked as the source, or its text would be printed twice.
        why: std::io::Error,
    },
    /// The file is not valid TOML.
    #[error("{path}: {why}", path = .path.display())]
    Syntax {
        /// The file.
        path: PathBuf,
        /// Position and cause.
        why: Box<toml_edit::TomlError>,
    },
    /// The value has a type that no setting has.
    #[error("{path}: {key} must be a string, a number, true, false, or an array of these", path = .path.display())]
    Shape {
        /// The file.
        path: PathBuf,
        /// The key.
        key: String,
    },
}

/// A name with its value.
type Line = Result<(String, String), FileError>;

/// Reads names and values in the order of the file. Each value may have an error of its own.
pub(super) fn read(path: &Path) -> Result<Vec<Line>, FileError> {
    let text = std::fs::read_to_string(path).map_err(|why| FileError::Read { path: path.to_path_buf(), why })?;
    let document: DocumentMut =
        text.parse().map_err(|why| FileError::Syntax { path: path.to_path_buf(), why: Box::new(why) })?;
    let separator = |key: &str| if LIVE.iter().any(|spec| spec.has(REPEATED) && spec.name == key) { "\n" } else { " " };
    let lines =
        document.iter().map(|(key, item)| match item.as_value().and_then(|value| joined(value, separator(key))) {
            Some(value) => Ok((key.to_owned(), value)),
            None => Err(FileError::Shape { path: path.to_path_buf(), key: key.to_owned() }),
        });
    Ok(lines.collect())
}

/// A value as the command line and CONFIG SET take it.
pub(super) fn as_text(value: &TomlValue) -> Option<String> {
    joined(value, " ")
}

fn joined(value: &TomlValue, separator: &str) -> Option<String> {
    match value {
        TomlValue::String(text) => Some(text.value().clone()),
        TomlValue::Integer(number) => Some(number.value().to_string()),
        TomlValue::Boolean(truth) => Some(if *truth.value() { "yes" } else { "no" }.to_owned()),
        TomlValue::Array(values) => {
            let words: Option<Vec<String>> = values.iter().map(as_text).collect();
            words.map(|words| words.join(separator))
        }
        _ => None,
    }
}
