//! Turns an RDB file into the commands with which a link loads it.
//!
//! A file is a header, a sequence of *records*, and a checksum. A record begins with an opcode, or with the type of a
//! key's value. This module knows only where values end, and where a large one can be cut into *pieces*. The keyspace
//! decodes them: a value becomes the command `LOAD`, and each piece of a large one `EXTEND`.
//!
//! Invariant: memory does not grow with the file or with a collection, only with the longest element and with the
//! templates of hashes. `docs/internals/formats.md` lists the versions.
//!
//! | module | contents |
//! |---|---|
//! | `codes` | the numbers of opcodes and types |
//! | `fields` | numbers and strings, of which all records consist |
//! | `records` | the header, the records that are not keys, and the checksum |
//! | `values` | keys and their values |
//! | `long_strings`, `templates`, `modules` | the values that need more than a list of fields |

pub(crate) mod codes;
mod fields;
mod long_strings;
mod modules;
mod records;
mod templates;
mod values;

use std::collections::{BTreeMap, BTreeSet};

use quorate_keyspace::base::resp::put_command;
use serde::Serialize;

use self::templates::Templates;
use crate::error::{Error, Result, shown};
use crate::input::{Input, Sink, Source};
use crate::stream::BATCH_BYTES;

/// Maximum number of skipped keys, and of skipped indexes, that a summary names.
const MOST_NAMED: usize = 100;

/// How to read a file.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Skip values of modules and arrays, instead of failing.
    pub skips_unsupported: bool,
    /// Omit keys that have expired at this time, unless commands continue the file.
    pub now_ms: Option<u64>,
    /// Libraries replace those of the same name.
    pub replaces_functions: bool,
}

/// What was read, from one file or from several.
#[derive(Debug, Default, Serialize)]
pub struct Summary {
    /// The keys that were loaded from RDB files. Expired and skipped keys are not included.
    pub keys: u64,
    /// Keys that had expired.
    pub expired: u64,
    /// Commands in append-only files.
    pub commands: u64,
    /// The number of keys with unsupported values.
    pub skipped: u64,
    /// The first of these keys.
    pub skipped_keys: Vec<String>,
    /// The kinds of data that Quorate does not use, each with how often it occurred.
    pub ignored: BTreeMap<&'static str, u64>,
    /// The sources of the function libraries. The shards of a cluster have the same ones.
    #[serde(skip)]
    pub libraries: BTreeSet<Vec<u8>>,
    /// The search indexes that were left out, each with the feature that Quorate lacks.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub skipped_indexes: BTreeMap<String, &'static str>,
    /// The database that the replication stream has selected after the last file.
    #[serde(skip)]
    pub stream_db: u16,
}

/// Reads a file up to its checksum.
///
/// # Errors
/// If the file is damaged or unsupported. The text names the key or the offset.
pub async fn read<S: Source>(
    input: &mut Input<S>,
    sink: &mut impl Sink,
    options: Options,
    summary: &mut Summary,
) -> Result<()> {
    let mut reader = Reader {
        input,
        sink,
        options,
        summary,
        version: 0,
        crc: 0,
        commands: Vec::new(),
        piece: Vec::new(),
        expanded_bytes: 0,
        key: None,
        templates: Templates::default(),
    };
    let outcome = reader.file().await;
    outcome.map_err(|failure| reader.locate(failure))
}

/// Why the reader cannot continue.
enum Failure {
    /// The file is damaged or unsupported. [`Reader::locate`] adds the place to this text.
    Invalid(String),
    /// The input or the sink has failed.
    Transfer(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Transfer(error)
    }
}

type Parsed<T = ()> = std::result::Result<T, Failure>;

fn invalid<T>(why: impl Into<String>) -> Parsed<T> {
    Err(Failure::Invalid(why.into()))
}

/// Reads one file. The submodules add its methods.
struct Reader<'a, S, K> {
    input: &'a mut Input<S>,
    sink: &'a mut K,
    options: Options,
    summary: &'a mut Summary,
    /// The version in the file's header.
    version: u16,
    /// The checksum of all bytes that were read.
    crc: u64,
    /// Commands that were not sent to the sink yet.
    commands: Vec<u8>,
    /// Every byte that is read is appended here. So reading the fields of a value also builds its payload.
    piece: Vec<u8>,
    /// The decompressed length of the compressed strings that were read since the last flush. It counts towards the
    /// size of a piece and of a batch, because the keyspace has to decompress these strings.
    expanded_bytes: usize,
    /// The key whose value is being read, for error messages.
    key: Option<Vec<u8>>,
    templates: Templates,
}

/// The key whose value is being read.
struct Value {
    key: Vec<u8>,
    /// The time at which it expires, in decimal; 0 for none.
    expiry: String,
    state: ValueState,
}

/// How much of a value was sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ValueState {
    /// Nothing was sent yet.
    Unsent,
    /// The key was created, and further pieces extend it.
    Begun,
    /// Nothing will be sent, because the key has expired or its collection is empty.
    Omitted,
}

/// Whether more of the same value follows a piece or a block.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rest {
    Follows,
    None,
}

impl<S: Source, K: Sink> Reader<'_, S, K> {
    /// Adds a command to the batch, and sends the batch if it is full.
    async fn command(&mut self, args: &[&[u8]]) -> Parsed {
        put_command(&mut self.commands, args);
        let is_full = self.commands.len() + self.expanded_bytes >= BATCH_BYTES;
        if is_full { self.flush().await } else { Ok(()) }
    }

    /// Sends the batch to the sink.
    async fn flush(&mut self) -> Parsed {
        self.sink.send(&self.commands).await?;
        self.commands.clear();
        self.expanded_bytes = 0;
        Ok(())
    }

    /// Counts data that Quorate does not use, for the summary.
    fn ignore(&mut self, kind: &'static str) {
        *self.summary.ignored.entry(kind).or_default() += 1;
    }

    /// Turns a failure into an error that names the offset and the key.
    fn locate(&self, failure: Failure) -> Error {
        let offset = self.input.offset;
        let in_key = self.key.as_ref().map_or_else(String::new, |key| format!(", in the key \"{}\"", shown(key)));
        match failure {
            Failure::Invalid(why) => Error::Fatal(format!("{why} (offset {offset}{in_key})")),
            Failure::Transfer(Error::Truncated(_)) => {
                let end = offset + self.input.buffer.len() as u64;
                Error::Temporary(format!("the RDB file is truncated at offset {end}{in_key}"))
            }
            Failure::Transfer(error) => error,
        }
    }
}
