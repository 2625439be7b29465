//! Reads the configuration file: TOML with one key per setting, or the format of redis.conf.
//!
//! Invariant: no error contains a value or a whole line, because that may be a password.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use thiserror::Error;
use toml_edit::{DocumentMut, Value as TomlValue};

use super::spec::REPEATED;
use super::table::LIVE;

/// Maximum size of a file, together with those that it includes.
pub(super) const FILE_BYTES: usize = 1 << 20;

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
    #[error("{path}: {}", position_and_cause(.why), path = .path.display())]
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

/// The error's own text also quotes the line.
fn position_and_cause(error: &toml_edit::TomlError) -> String {
    format!("{}: {}", error.to_string().lines().next().unwrap_or_default(), error.message().replace('\n', "; "))
}

/// A setting as the operator has given it.
pub(super) struct Given {
    /// The file and perhaps its line, or "flag".
    pub(super) origin: String,
    pub(super) name: String,
    pub(super) value: String,
    /// Whether TOML has changed the characters of the value, as in `1_000` or `true`.
    pub(super) is_converted: bool,
}

impl Given {
    pub(super) fn new(origin: &str, name: &str, value: &str) -> Self {
        Self { origin: origin.to_owned(), name: name.to_owned(), value: value.to_owned(), is_converted: false }
    }
}

/// Reads a file of at most `limit` bytes.
pub(super) fn read_bounded(path: &Path, limit: usize) -> Result<Vec<u8>, FileError> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(limit as u64 + 1).read_to_end(&mut bytes));
    let why = match read {
        Err(why) => why,
        Ok(length) if length > limit => {
            io::Error::other("the configuration is larger than 1 MB: is this the right file?")
        }
        Ok(_) if let Some(encoding) = wide_encoding(&bytes) => {
            io::Error::other(format!("the file is encoded as {encoding}: save it as UTF-8"))
        }
        Ok(_) if bytes.contains(&0) => io::Error::other("the file contains a zero byte, so it is not UTF-8 text"),
        Ok(_) if bytes.contains(&b'\n') => return Ok(bytes),
        // If lines end with CR alone, a comment would hide the rest of the file.
        Ok(_) => return Ok(bytes.into_iter().map(|byte| if byte == b'\r' { b'\n' } else { byte }).collect()),
    };
    Err(FileError::Read { path: path.to_owned(), why })
}

/// Recognizes UTF-16 and UTF-32 by their byte order mark, or by the zero bytes in ASCII text.
pub(crate) fn wide_encoding(text: &[u8]) -> Option<&'static str> {
    match text {
        [0xff, 0xfe, 0, 0, ..]
        | [0, 0, 0xfe, 0xff, ..]
        | [0, 0, 0, 1..=127, ..]
        | [1..=127, 0, 0, 0, 1..=127, 0, 0, 0, ..] => Some("UTF-32"),
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [1..=127, 0, 1..=127, 0, ..] | [0, 1..=127, 0, 1..=127, ..] => {
            Some("UTF-16")
        }
        _ => None,
    }
}

/// The text without the byte order mark that some editors write.
pub(super) fn without_mark(text: &[u8]) -> &[u8] {
    text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text)
}

/// Whether a file has the format of redis.conf. Its first setting decides, and without one, its name.
pub(super) fn is_redis_conf(path: &Path, text: &[u8]) -> bool {
    let text = String::from_utf8_lossy(without_mark(text));
    match text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#')) {
        _ if path.extension().is_some_and(|extension| extension == "toml") => false,
        None => path.ends_with("redis.conf") || path.ends_with("valkey.conf"),
        Some(line) => {
            let is_name = |name: &str| name.split_whitespace().count() == 1;
            !line.starts_with('[') && !line.split_once('=').is_some_and(|(name, _)| is_name(name))
        }
    }
}

pub(super) fn parse_toml(path: &Path, text: &[u8]) -> Result<DocumentMut, FileError> {
    let not_text = |error: std::str::Utf8Error| {
        let line = text[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
        let why = io::Error::other(format!("line {line}: it is not UTF-8: save the file in that encoding"));
        FileError::Read { path: path.to_owned(), why }
    };
    let text = std::str::from_utf8(text).map_err(not_text)?;
    text.parse().map_err(|why: toml_edit::TomlError| {
        let number =
            why.span().and_then(|span| text.get(..span.start)).map_or(0, |before| before.matches('\n').count());
        match text.lines().nth(number).and_then(lookalike) {
            Some(cause) => {
                let why = io::Error::other(format!("{}; {cause}", position_and_cause(&why)));
                FileError::Read { path: path.to_owned(), why }
            }
            None => FileError::Syntax { path: path.to_owned(), why: Box::new(why) },
        }
    })
}

/// Names a character that only looks like a space or a quote, as in text from a web page.
pub(super) fn lookalike(line: &str) -> Option<&'static str> {
    line.chars().find_map(|letter| match letter {
        '\u{a0}' | '\u{202f}' => Some("the line has a no-break space: replace it with a plain one"),
        '\u{2018}' | '\u{2019}' | '\u{201c}' | '\u{201d}' => {
            Some("the line has curly quotes: replace them with straight ones")
        }
        _ => None,
    })
}

/// The settings of a TOML file, in their order. Each may have an error of its own.
pub(super) fn settings_of(path: &Path, document: &DocumentMut) -> Vec<Result<Given, FileError>> {
    let separator = |key: &str| if LIVE.iter().any(|spec| spec.has(REPEATED) && spec.name == key) { "\n" } else { " " };
    let setting = |(key, item): (&str, &toml_edit::Item)| {
        let shape = || FileError::Shape { path: path.to_owned(), key: key.to_owned() };
        let value = item.as_value().and_then(|value| joined(value, separator(key))).ok_or_else(shape)?;
        let is_converted = match item.as_value() {
            Some(TomlValue::Integer(number)) => number.display_repr() != value,
            Some(TomlValue::Float(number)) => number.display_repr() != value,
            Some(TomlValue::Boolean(_)) => true,
            _ => false,
        };
        Ok(Given { is_converted, ..Given::new(&path.display().to_string(), key, &value) })
    };
    document.iter().map(setting).collect()
}

fn joined(value: &TomlValue, separator: &str) -> Option<String> {
    match value {
        TomlValue::String(text) => Some(text.value().clone()),
        TomlValue::Integer(number) => Some(number.value().to_string()),
        TomlValue::Float(number) => Some(number.value().to_string()),
        TomlValue::Boolean(truth) => Some(if *truth.value() { "yes" } else { "no" }.to_owned()),
        TomlValue::Array(values) => {
            let words: Option<Vec<String>> = values.iter().map(|value| joined(value, " ")).collect();
            words.map(|words| words.join(separator))
        }
        _ => None,
    }
}
