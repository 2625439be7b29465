//! Turns an RDB file into the commands with which a link loads it.
//!
//! This module knows only where values end, and where a large one can be cut. The keyspace decodes them. So memory does not
//! grow with the file or with a collection, only with the longest string. `docs/formats.md` lists the versions.

use std::collections::{BTreeMap, BTreeSet};

use quorate_keyspace::base::resp::put_command;
use quorate_keyspace::rdb::{NEWEST_VERSION, VALKEY_VERSION, crc64_after, decompress};
use serde::Serialize;

use crate::error::{Error, Result, shown};
use crate::input::{Input, Sink, Source};
use crate::stream::{BATCH_BYTES, LARGEST};

/// LZF expands three bytes to 264 at most.
const MOST_EXPANSION: u64 = 88;
/// Maximum number of skipped keys that a summary names.
const NAMED: usize = 100;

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
    /// Keys in RDB files, without those below.
    pub keys: u64,
    /// Keys that had expired.
    pub expired: u64,
    /// Commands in append-only files.
    pub commands: u64,
    /// The number of keys with unsupported values.
    pub skipped: u64,
    /// The first of these keys.
    pub skipped_keys: Vec<String>,
    /// What has no meaning here, and how often it occurred.
    pub ignored: BTreeMap<&'static str, u64>,
    /// The sources of the function libraries. The shards of a cluster have the same ones.
    #[serde(skip)]
    pub libraries: BTreeSet<Vec<u8>>,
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
    let (out, piece) = (Vec::new(), Vec::new());
    let mut reader = Reader { input, sink, options, summary, version: 0, crc: 0, out, piece, weight: 0, key: None };
    let done = reader.file().await;
    let at = reader.input.offset;
    let place = reader.key.map_or_else(String::new, |key| format!(", in the key \"{}\"", shown(&key)));
    done.map_err(|error| match error {
        Stop::Other(Error::Truncated(_)) => Error::Temporary(format!(
            "the RDB file is truncated at offset {}{place}",
            at + reader.input.buffer.len() as u64
        )),
        Stop::Invalid(why) => Error::Fatal(format!("{why} (offset {at}{place})")),
        Stop::Other(error) => error,
    })
}

enum Stop {
    Invalid(String),
    Other(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Other(error)
    }
}

type Step<T = ()> = std::result::Result<T, Stop>;

fn invalid<T>(why: impl Into<String>) -> Step<T> {
    Err(Stop::Invalid(why.into()))
}

/// The start of a string.
enum Head {
    /// An integer of this many bytes.
    Int(usize),
    Plain(usize),
    /// The stored size, and the length.
    Compressed(usize, usize),
}

struct Reader<'a, S, K> {
    input: &'a mut Input<S>,
    sink: &'a mut K,
    options: Options,
    summary: &'a mut Summary,
    version: u16,
    crc: u64,
    /// Commands that were not sent yet.
    out: Vec<u8>,
    /// The bytes that were read since it was last cleared.
    piece: Vec<u8>,
    /// How much their strings grow when they are decompressed, plus the same for the commands in `out`.
    weight: usize,
    key: Option<Vec<u8>>,
}

impl<S: Source, K: Sink> Reader<'_, S, K> {
    /// Reads bytes, and adds them to the piece.
    async fn bytes(&mut self, count: usize) -> Step<&[u8]> {
        let start = self.piece.len();
        if start + count > LARGEST {
            return invalid("a string or an element exceeds 1 GB");
        }
        while let left @ 1.. = start + count - self.piece.len() {
            let bytes = self.input.peek(left.min(BATCH_BYTES)).await?;
            self.crc = crc64_after(self.crc, bytes);
            self.piece.extend_from_slice(bytes);
            self.input.advance(left.min(BATCH_BYTES));
        }
        Ok(&self.piece[start..])
    }

    async fn byte(&mut self) -> Step<u8> {
        Ok(self.bytes(1).await?[0])
    }

    async fn little_endian(&mut self, size: usize) -> Step<u64> {
        Ok(self.bytes(size).await?.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    async fn number(&mut self) -> Step<u64> {
        let first = self.byte().await?;
        self.number_after(first).await
    }

    async fn number_after(&mut self, first: u8) -> Step<u64> {
        let (start, size) = match first {
            0..0x40 => return Ok(first.into()),
            0x40..0x80 => (first & 0x3f, 1),
            0x80 => (0, 4),
            0x81 => (0, 8),
            _ => return invalid("the file is damaged: a length is invalid"),
        };
        Ok(self.bytes(size).await?.iter().fold(start.into(), |number, byte| number << 8 | u64::from(*byte)))
    }

    async fn head(&mut self) -> Step<Head> {
        let (stored, length) = match self.byte().await? {
            first @ 0xc0..=0xc2 => return Ok(Head::Int(1 << (first - 0xc0))),
            0xc3 => (Some(self.number().await?), self.number().await?),
            first => (None, self.number_after(first).await?),
        };
        match stored {
            _ if length.max(stored.unwrap_or(0)) > LARGEST as u64 => {
                invalid("a string exceeds 1 GB, or the file is damaged")
            }
            Some(stored) if length > stored * MOST_EXPANSION => {
                invalid("the file is damaged: a compressed string is too long")
            }
            Some(stored) => Ok(Head::Compressed(stored as usize, length as usize)),
            None => Ok(Head::Plain(length as usize)),
        }
    }

    /// Reads the rest of a string without decoding it.
    async fn body(&mut self, head: &Head) -> Step<&[u8]> {
        let (Head::Int(size) | Head::Plain(size) | Head::Compressed(size, _)) = *head;
        if let Head::Compressed(_, length) = head {
            self.weight += length;
        }
        self.bytes(size).await
    }

    async fn decoded(&mut self, head: Head) -> Step<Vec<u8>> {
        let bytes = self.body(&head).await?;
        match head {
            Head::Int(size) => {
                let number = bytes.iter().rfold(0, |number: i64, byte| number << 8 | i64::from(*byte));
                Ok((number << (64 - 8 * size) >> (64 - 8 * size)).to_string().into_bytes())
            }
            Head::Plain(_) => Ok(bytes.to_vec()),
            Head::Compressed(_, length) => {
                decompress(bytes, length).map_or_else(|| invalid("a compressed string is damaged"), Ok)
            }
        }
    }

    async fn string(&mut self) -> Step<Vec<u8>> {
        let head = self.head().await?;
        self.decoded(head).await
    }

    /// Reads one field for each letter: a `s`tring, a `n`umber, a score as `t`ext, or `4`, `8` or 16 (`i`) bytes.
    async fn fields(&mut self, shape: &str) -> Step {
        for field in shape.bytes() {
            let size = match field {
                b's' => {
                    let head = self.head().await?;
                    self.body(&head).await.map(|_| 0)?
                }
                b'n' => self.number().await.map(|_| 0)?,
                b't' => Some(self.byte().await?).filter(|size| *size < 253).unwrap_or(0),
                b'i' => 16,
                digit => digit - b'0',
            };
            self.bytes(size.into()).await?;
        }
        Ok(())
    }

    /// Reads a count, and these fields that often. Returns the count.
    async fn repeated(&mut self, shape: &str) -> Step<u64> {
        let count = self.number().await?;
        for _ in 0..count {
            self.fields(shape).await?;
        }
        Ok(count)
    }

    async fn command(&mut self, args: &[&[u8]]) -> Step {
        put_command(&mut self.out, args);
        if self.out.len() + self.weight >= BATCH_BYTES { self.flush().await } else { Ok(()) }
    }

    async fn flush(&mut self) -> Step {
        self.sink.send(&self.out).await?;
        self.out.clear();
        self.weight = 0;
        Ok(())
    }

    fn ignore(&mut self, what: &'static str) {
        *self.summary.ignored.entry(what).or_default() += 1;
    }

    async fn file(&mut self) -> Step {
        let header = self.bytes(9).await?.to_vec();
        let number = |digits: &[u8]| std::str::from_utf8(digits).ok()?.parse::<u16>().ok();
        self.version =
            match (header.strip_prefix(b"REDIS").and_then(number), header.strip_prefix(b"VALKEY").and_then(number)) {
                (Some(version @ 1..=NEWEST_VERSION), _) | (_, Some(version @ VALKEY_VERSION)) => version,
                (Some(version), _) | (_, Some(version)) => {
                    return invalid(format!(
                        "RDB version {version} is not supported; the newest are those of Redis 8.8 and Valkey 9.1"
                    ));
                }
                _ => return invalid("this is no RDB file"),
            };
        self.command(&[b"SELECT", b"0"]).await?;
        self.summary.stream_db = 0;
        let mut expiry = 0;
        loop {
            (self.key, self.piece) = (None, Vec::with_capacity(256));
            match self.byte().await? {
                255 => break,
                254 => {
                    let db = self.number().await?.to_string();
                    self.command(&[b"SELECT", db.as_bytes()]).await?;
                }
                253 => expiry = (self.little_endian(4).await? * 1000).max(1),
                252 => expiry = self.little_endian(8).await?.cast_signed().max(1).cast_unsigned(),
                251 => self.fields("nn").await?,
                250 => self.property().await?,
                249 => self.byte().await.map(|_| self.ignore("access frequencies"))?,
                248 => self.number().await.map(|_| self.ignore("idle times"))?,
                247 => self.module_data("nnn").await.map(|()| self.ignore("global data of modules"))?,
                245 => {
                    let source = self.string().await?;
                    if self.summary.libraries.insert(source.clone()) {
                        let replace = self.options.replaces_functions.then_some(&b"REPLACE"[..]);
                        self.command(&[&[&b"FUNCTION"[..], b"LOAD"], replace.as_slice(), &[&source]].concat()).await?;
                    }
                }
                244 => self.fields("nnn").await?,
                243 if self.version == VALKEY_VERSION => {
                    self.fields("s").await?;
                    self.repeated("nn").await.map(|_| self.ignore("slot migrations"))?;
                }
                243 => {
                    for _ in 0..self.number().await? {
                        self.module_data("4").await.map(|()| self.ignore("metadata of modules"))?;
                    }
                }
                rdb_type => self.key_and_value(rdb_type, std::mem::take(&mut expiry)).await?,
            }
        }
        let computed = self.crc;
        if self.version >= 5 && ![0, computed].contains(&self.little_endian(8).await?) {
            return invalid("the file is damaged: its checksum is wrong");
        }
        self.flush().await
    }

    async fn property(&mut self) -> Step {
        match (&self.string().await?[..], &self.string().await?[..]) {
            (b"aof-base" | b"aof-preamble", b"1") => self.options.now_ms = None,
            (b"repl-stream-db", db) => self.summary.stream_db = shown(db).parse().unwrap_or(0),
            // Servers before 7.0 may name such a script in the commands that follow.
            (b"lua", script) if self.options.now_ms.is_none() => self.command(&[b"SCRIPT", b"LOAD", script]).await?,
            _ => {}
        }
        Ok(())
    }

    /// Skips these fields, and then what a module has written.
    async fn module_data(&mut self, mut shape: &'static str) -> Step {
        loop {
            self.fields(shape).await?;
            self.piece.clear();
            shape = match self.number().await? {
                0 => return Ok(()),
                1 | 2 => "n",
                3 => "4",
                4 => "8",
                5 => "s",
                _ => return invalid("the data of a module is damaged"),
            };
        }
    }

    async fn key_and_value(&mut self, rdb_type: u8, expiry: u64) -> Step {
        let is_valkey = self.version == VALKEY_VERSION;
        // The fields at the start of each piece, and those of each element.
        let (start, element) = match rdb_type {
            0 | 7 => ("", ""),
            1 | 2 | 14 => ("", "s"),
            3 => ("", "st"),
            4 | 15 | 19 | 21 => ("", "ss"),
            5 => ("", "s8"),
            9..=13 | 16 | 17 | 20 => ("s", ""),
            18 => ("", "ns"),
            22 if is_valkey => ("", "ss8"),
            22 => ("", "nss"),
            23 if !is_valkey => ("s", ""),
            24 if !is_valkey => ("8", "nss"),
            25 if !is_valkey => ("8s", ""),
            26 | 27 if !is_valkey => ("", "ss"),
            28 if !is_valkey => ("", ""),
            6 | 246 if !is_valkey => {
                return invalid(format!("type {rdb_type} is that of a release candidate of Redis"));
            }
            107 => {
                return invalid("opcode 107 of Redis Enterprise (RAM LRU) is not supported: export the database again");
            }
            _ => return invalid(format!("the type or opcode {rdb_type} is unknown, or the file is damaged")),
        };
        let key = self.string().await?;
        self.key = Some(key.clone());
        if matches!(rdb_type, 7 | 28) {
            return self.unsupported(rdb_type, &key).await;
        }
        let is_wanted = expiry == 0 || self.options.now_ms.is_none_or(|now_ms| expiry > now_ms);
        let mut value = Value { key, expiry: expiry.to_string(), is_wanted, is_split: false };
        self.piece = match rdb_type {
            // Release candidates of Redis 7.4 lack the time to which the others are relative.
            22 | 23 if !is_valkey => [&[rdb_type + 2][..], &1u64.to_le_bytes()].concat(),
            _ => vec![rdb_type],
        };
        self.fields(start).await?;
        if rdb_type == 0 {
            self.string_value(&mut value).await?;
        } else if !element.is_empty() {
            self.elements(&mut value, element).await?;
        }
        self.send_piece(&mut value, true).await?;
        self.summary.keys += u64::from(value.is_wanted);
        self.summary.expired += u64::from(!is_wanted);
        Ok(())
    }

    async fn send_piece(&mut self, value: &mut Value, is_last: bool) -> Step {
        let (piece, Value { key, expiry, .. }) = (std::mem::take(&mut self.piece), &*value);
        match (value.is_wanted, value.is_split) {
            (false, _) => return Ok(()),
            (true, false) if is_last => return self.command(&[b"LOAD", key, expiry.as_bytes(), &piece]).await,
            (true, false) => self.command(&[b"LOAD", key, b"0", b""]).await?,
            (true, true) => {}
        }
        self.command(&[b"EXTEND", key, &piece]).await?;
        if is_last && expiry != "0" {
            self.command(&[b"PEXPIREAT", key, expiry.as_bytes()]).await?;
        }
        value.is_split = true;
        Ok(())
    }

    /// Leaves the last piece unsent.
    async fn string_value(&mut self, value: &mut Value) -> Step {
        let (length, whole) = match self.head().await? {
            Head::Plain(length) if length > BATCH_BYTES => (length, None),
            head @ Head::Compressed(_, length) if length > BATCH_BYTES => (length, Some(self.decoded(head).await?)),
            head => return self.body(&head).await.map(drop),
        };
        for start in (0..length).step_by(BATCH_BYTES) {
            if start > 0 {
                self.send_piece(value, false).await?;
            }
            let size = BATCH_BYTES.min(length - start);
            self.piece = [&[0, 0x80][..], &(size as u32).to_be_bytes()].concat();
            match &whole {
                Some(whole) => self.piece.extend_from_slice(&whole[start..start + size]),
                None => self.bytes(size).await.map(drop)?,
            }
        }
        Ok(())
    }

    /// Leaves the last piece unsent.
    async fn elements(&mut self, value: &mut Value, shape: &str) -> Step {
        let start = self.piece.clone();
        let (is_stream, mut left) = (matches!(start[0], 15 | 19 | 21 | 26 | 27), self.number().await?);
        // Like Redis, skip an empty collection.
        value.is_wanted &= left > 0 || is_stream;
        loop {
            let (mut count, weight) = (0u32, self.weight);
            self.piece = [&start[..], &[0x80, 0, 0, 0, 0]].concat();
            while left > 0 && self.piece.len() + self.weight - weight < BATCH_BYTES {
                self.fields(shape).await?;
                (left, count) = (left - 1, count + 1);
            }
            self.piece[start.len() + 1..][..4].copy_from_slice(&count.to_be_bytes());
            if left == 0 {
                return if is_stream { self.rest_of_stream(start[0]).await } else { Ok(()) };
            }
            self.send_piece(value, false).await?;
        }
    }

    async fn rest_of_stream(&mut self, rdb_type: u8) -> Step {
        self.fields(if rdb_type == 15 { "nnn" } else { "nnnnnnnn" }).await?;
        for _group in 0..self.number().await? {
            self.fields(if rdb_type == 15 { "snn" } else { "snnn" }).await?;
            self.repeated("i8n").await?;
            for _consumer in 0..self.number().await? {
                self.fields(if rdb_type < 21 { "s8" } else { "s88" }).await?;
                self.repeated("i").await?;
            }
            if rdb_type == 27 {
                self.repeated("i").await?;
            }
        }
        if rdb_type >= 26 {
            self.fields("nn").await?;
            for _producer in 0..self.number().await? {
                self.fields("s").await?;
                self.repeated("snn").await.map(|_| self.ignore("producers of streams"))?;
            }
            self.fields("nn").await?;
        }
        Ok(())
    }

    async fn unsupported(&mut self, rdb_type: u8, key: &[u8]) -> Step {
        if !self.options.skips_unsupported {
            let what = if rdb_type == 7 { "values of modules" } else { "arrays" };
            return invalid(format!("{what} are not supported: pass --skip-unsupported to leave out such keys"));
        }
        self.summary.skipped += 1;
        if self.summary.skipped_keys.len() < NAMED {
            self.summary.skipped_keys.push(shown(key));
        }
        if rdb_type == 7 {
            return self.module_data("n").await;
        }
        let count = self.number().await?;
        if self.number().await? != 0 {
            self.number().await?;
        }
        for _ in 0..count {
            self.number().await?;
            let is_number = matches!(self.number().await?, 1 | 2);
            self.fields(if is_number { "8" } else { "s" }).await?;
            self.piece.clear();
        }
        Ok(())
    }
}

/// The value that is being read.
struct Value {
    key: Vec<u8>,
    /// In decimal; 0 for none.
    expiry: String,
    is_wanted: bool,
    /// A piece was sent.
    is_split: bool,
}
