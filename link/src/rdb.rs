//! Turns an RDB file into the commands with which a link loads it.
//!
//! This module knows only where values end, and where a large one can be cut. The keyspace decodes them. So memory does
//! not grow with the file or with a collection, only with the longest element and with the templates of hashes.
//! `docs/internals/formats.md` lists the versions.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_keyspace::Dialect;
use quorate_keyspace::base::resp::put_command;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::rdb::{
    NEWEST_VERSION, TEMPLATES_VERSION, VALKEY_VERSION, crc64_after, decompress, decompress_start, listpack_items,
};
use quorate_keyspace::schema::rdb::{self as indexes, ModuleField};
use serde::Serialize;

use crate::error::{Error, Result, shown};
use crate::input::{Input, Sink, Source};
use crate::stream::{BATCH_BYTES, LARGEST};

/// LZF expands three bytes to 264 at most.
const MOST_EXPANSION: u64 = 88;
/// Maximum number of skipped keys that a summary names.
const NAMED: usize = 100;
/// The part of a long string that one command writes. It is more than LZF refers back.
const BLOCK_BYTES: usize = 16 << 10;
/// Maximum memory for the fields that define the search indexes of a file.
const DEFINITIONS_BYTES: usize = 64 << 20;
static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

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
    let (out, piece, templates) = (Vec::new(), Vec::new(), Templates::default());
    let mut reader =
        Reader { input, sink, options, summary, version: 0, crc: 0, out, piece, weight: 0, key: None, templates };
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

type Parsed<T = ()> = std::result::Result<T, Stop>;

fn invalid<T>(why: impl Into<String>) -> Parsed<T> {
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
    templates: Templates,
}

/// The names of fields that hashes of Redis 8.10 share.
#[derive(Default)]
struct Templates {
    by_id: BTreeMap<u64, Arc<Vec<Vec<u8>>>>,
    /// Their estimated memory, including that of the names of the current hash.
    bytes: usize,
}

impl<S: Source, K: Sink> Reader<'_, S, K> {
    /// Reads bytes, and adds them to the piece.
    async fn bytes(&mut self, count: usize) -> Parsed<&[u8]> {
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

    async fn byte(&mut self) -> Parsed<u8> {
        Ok(self.bytes(1).await?[0])
    }

    async fn little_endian(&mut self, size: usize) -> Parsed<u64> {
        Ok(self.bytes(size).await?.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    async fn number(&mut self) -> Parsed<u64> {
        let first = self.byte().await?;
        self.number_after(first).await
    }

    async fn number_after(&mut self, first: u8) -> Parsed<u64> {
        let (start, size) = match first {
            0..0x40 => return Ok(first.into()),
            0x40..0x80 => (first & 0x3f, 1),
            0x80 => (0, 4),
            0x81 => (0, 8),
            _ => return invalid("the file is damaged: a length is invalid"),
        };
        Ok(self.bytes(size).await?.iter().fold(start.into(), |number, byte| number << 8 | u64::from(*byte)))
    }

    async fn head(&mut self) -> Parsed<Head> {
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
    async fn body(&mut self, head: &Head) -> Parsed<&[u8]> {
        let (Head::Int(size) | Head::Plain(size) | Head::Compressed(size, _)) = *head;
        if let Head::Compressed(_, length) = head {
            self.weight += length;
        }
        self.bytes(size).await
    }

    async fn decoded(&mut self, head: Head) -> Parsed<Vec<u8>> {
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

    async fn string(&mut self) -> Parsed<Vec<u8>> {
        let head = self.head().await?;
        self.decoded(head).await
    }

    /// Reads one field for each letter: a `s`tring, a `n`umber, a score as `t`ext, or `4`, `8` or 16 (`i`) bytes.
    async fn fields(&mut self, shape: &str) -> Parsed {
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
    async fn repeated(&mut self, shape: &str) -> Parsed<u64> {
        let count = self.number().await?;
        for _ in 0..count {
            self.fields(shape).await?;
        }
        Ok(count)
    }

    async fn command(&mut self, args: &[&[u8]]) -> Parsed {
        put_command(&mut self.out, args);
        if self.out.len() + self.weight >= BATCH_BYTES { self.flush().await } else { Ok(()) }
    }

    async fn flush(&mut self) -> Parsed {
        self.sink.send(&self.out).await?;
        self.out.clear();
        self.weight = 0;
        Ok(())
    }

    fn ignore(&mut self, what: &'static str) {
        *self.summary.ignored.entry(what).or_default() += 1;
    }

    async fn file(&mut self) -> Parsed {
        let header = self.bytes(9).await?.to_vec();
        let number = |digits: &[u8]| std::str::from_utf8(digits).ok()?.parse::<u16>().ok();
        self.version =
            match (header.strip_prefix(b"REDIS").and_then(number), header.strip_prefix(b"VALKEY").and_then(number)) {
                (Some(version @ 1..=NEWEST_VERSION), _) | (_, Some(version @ VALKEY_VERSION)) => version,
                (Some(version), _) | (_, Some(version)) => {
                    return invalid(format!(
                        "RDB version {version} is not supported; the newest are {NEWEST_VERSION} of Redis and \
                         {VALKEY_VERSION} of Valkey"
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
                247 => self.global_module_data().await?,
                245 => {
                    let source = self.string().await?;
                    // The commands of another shard's file may have loaded or deleted the library.
                    let follows_commands = self.summary.commands > 0;
                    if self.summary.libraries.insert(source.clone()) || follows_commands {
                        let replace = (self.options.replaces_functions || follows_commands).then_some(&b"REPLACE"[..]);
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
                242 if self.has_templates() => {
                    let (id, names) = (self.number().await?, self.names().await?);
                    if self.templates.by_id.insert(id, names.into()).is_some() {
                        return invalid("the file is damaged: a template of hashes occurs twice");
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

    fn has_templates(&self) -> bool {
        (TEMPLATES_VERSION..=NEWEST_VERSION).contains(&self.version)
    }

    async fn property(&mut self) -> Parsed {
        match (&self.string().await?[..], &self.string().await?[..]) {
            (b"aof-base" | b"aof-preamble", b"1") => self.options.now_ms = None,
            (b"redis-ver", version) => self.out.extend(Dialect::of_redis(&shown(version)).announcement()),
            (b"valkey-ver", _) => self.out.extend(Dialect::Redis7.announcement()),
            (b"repl-stream-db", db) => self.summary.stream_db = shown(db).parse().unwrap_or(0),
            // Servers before 7.0 may name such a script in the commands that follow.
            (b"lua", script) if self.options.now_ms.is_none() => self.command(&[b"SCRIPT", b"LOAD", script]).await?,
            _ => {}
        }
        Ok(())
    }

    /// Reads data of a module that belongs to no key. Only the definitions of search indexes have a meaning here.
    async fn global_module_data(&mut self) -> Parsed {
        let module = self.number().await?;
        // Whether the data precedes or follows the keys.
        self.fields("nn").await?;
        if !indexes::has_definitions(module) {
            return self.module_data("").await.map(|()| self.ignore("global data of modules"));
        }

        let fields = self.decoded_module_fields().await?;
        // RediSearch also writes an empty part after the keys.
        if fields.is_empty() {
            return Ok(());
        }
        let Some(stored) = indexes::read(module, &fields) else {
            self.skip_index("all".into(), "an unknown version of RediSearch's format");
            return Ok(());
        };

        for index in stored {
            match index.unsupported {
                Some(feature) => self.skip_index(shown(&index.definition.name), feature),
                None => self.out.extend(index.commands()),
            }
            if self.out.len() >= BATCH_BYTES {
                self.flush().await?;
            }
        }
        Ok(())
    }

    fn skip_index(&mut self, name: String, feature: &'static str) {
        self.ignore("search indexes with unsupported features");
        if self.summary.skipped_indexes.len() < NAMED {
            self.summary.skipped_indexes.insert(name, feature);
        }
    }

    /// Reads and decodes all fields that a module has written.
    async fn decoded_module_fields(&mut self) -> Parsed<Vec<ModuleField>> {
        let mut fields = Vec::new();
        let mut bytes = 0;
        while bytes <= DEFINITIONS_BYTES {
            self.piece.clear();
            let field = match self.number().await? {
                0 => return Ok(fields),
                1 | 2 => ModuleField::Integer(self.number().await?),
                3 => ModuleField::Double(f32::from_bits(self.little_endian(4).await? as u32).into()),
                4 => ModuleField::Double(f64::from_bits(self.little_endian(8).await?)),
                5 => ModuleField::String(self.string().await?),
                _ => return invalid("the data of a module is damaged"),
            };

            let string_bytes = if let ModuleField::String(string) = &field { string.len() } else { 0 };
            bytes += size_of::<ModuleField>() + string_bytes;
            fields.push(field);
        }
        invalid("the definitions of search indexes exceed 64 MB")
    }

    /// Skips these fields, and then what a module has written.
    async fn module_data(&mut self, shape: &'static str) -> Parsed {
        self.fields(shape).await?;
        while self.module_field().await? {
            self.piece.clear();
        }
        Ok(())
    }

    /// Reads one field that a module has written. Returns false at their end.
    async fn module_field(&mut self) -> Parsed<bool> {
        let shape = match self.number().await? {
            0 => return Ok(false),
            1 | 2 => "n",
            3 => "4",
            4 => "8",
            5 => "s",
            _ => return invalid("the data of a module is damaged"),
        };
        self.fields(shape).await.map(|()| true)
    }

    async fn key_and_value(&mut self, rdb_type: u8, expiry: u64) -> Parsed {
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
            29..=32 if self.has_templates() => ("", ""),
            6 | 246 if !is_valkey => {
                return invalid(format!("type {rdb_type} is that of a release candidate of Redis"));
            }
            107 => {
                return invalid("opcode 107 of Redis Enterprise (RAM LRU) is not supported: export the database again");
            }
            _ if self.has_templates() => {
                // Redis numbers its types upwards from 0, and its opcodes downwards from 255.
                let what = if rdb_type < 128 { "type" } else { "opcode" };
                if rdb_type < 128 {
                    self.key = self.string().await.ok();
                }
                return invalid(format!(
                    "{what} {rdb_type} of RDB version {} is not supported: it needs a later version of Quorate",
                    self.version
                ));
            }
            _ => return invalid(format!("the type or opcode {rdb_type} is unknown, or the file is damaged")),
        };
        let key = self.string().await?;
        self.key = Some(key.clone());
        let module = if rdb_type == 7 { self.number().await? } else { 0 };
        if rdb_type == 28 || rdb_type == 7 && !quorate_keyspace::export::knows_module(module) {
            return self.unsupported(rdb_type, &key).await;
        }
        let is_wanted = expiry == 0 || self.options.now_ms.is_none_or(|now_ms| expiry > now_ms);
        let mut value = Value { key, expiry: expiry.to_string(), is_wanted, is_split: false };
        self.piece = match rdb_type {
            // Release candidates of Redis 7.4 lack the time to which the others are relative.
            22 | 23 if !is_valkey => [&[rdb_type + 2][..], &1u64.to_le_bytes()].concat(),
            7 => [&[rdb_type, 0x81][..], &module.to_be_bytes()].concat(),
            _ => vec![rdb_type],
        };
        self.fields(start).await?;
        match rdb_type {
            0 => self.string_value(&mut value).await?,
            7 => while self.module_field().await? {},
            29..=32 => self.hash_with_template(&mut value, rdb_type).await?,
            _ if !element.is_empty() => self.elements(&mut value, element).await?,
            _ => {}
        }
        self.send_piece(&mut value, true).await?;
        self.summary.keys += u64::from(value.is_wanted);
        self.summary.expired += u64::from(!is_wanted);
        Ok(())
    }

    async fn send_piece(&mut self, value: &mut Value, is_last: bool) -> Parsed {
        let (piece, Value { key, expiry, .. }) = (std::mem::take(&mut self.piece), &*value);
        match (value.is_wanted, value.is_split) {
            (false, _) => return Ok(()),
            (true, false) if is_last => return self.command(&[b"LOAD", key, expiry.as_bytes(), &piece]).await,
            (true, false) => self.command(&[b"LOAD", key, b"0", b""]).await?,
            (true, true) => {}
        }
        if !piece.is_empty() {
            self.command(&[b"EXTEND", key, &piece]).await?;
        }
        if is_last && expiry != "0" {
            self.command(&[b"PEXPIREAT", key, expiry.as_bytes()]).await?;
        }
        value.is_split = true;
        Ok(())
    }

    /// Leaves a short string unsent. Decompresses a long one block by block.
    async fn string_value(&mut self, value: &mut Value) -> Parsed {
        let (mut left, length, is_compressed) = match self.head().await? {
            Head::Plain(length) if length > BATCH_BYTES => (length, length, false),
            Head::Compressed(stored, length) if length > BATCH_BYTES => (stored, length, true),
            head => return self.body(&head).await.map(drop),
        };
        self.piece.clear();
        self.send_piece(value, false).await?;
        let (mut decoded, mut at) = (Vec::new(), 0);
        while left > 0 {
            let next = self.input.peek(left.min(BLOCK_BYTES)).await?;
            let used = if is_compressed {
                decompress_start(next, &mut decoded).unwrap_or(0)
            } else {
                decoded.extend_from_slice(next);
                next.len()
            };
            left -= used;
            if used == 0 || at + decoded.len() > length || left == 0 && at + decoded.len() < length {
                return invalid("a compressed string is damaged");
            }
            self.bytes(used).await?;
            self.piece.clear();
            // The last complete block stays for later references.
            let ready =
                if left == 0 { decoded.len() } else { (decoded.len() / BLOCK_BYTES).saturating_sub(1) * BLOCK_BYTES };
            for block in decoded[..ready].chunks(BLOCK_BYTES) {
                if value.is_wanted {
                    self.send_block(&value.key, at, block, at + block.len() == length).await?;
                }
                at += block.len();
            }
            decoded.drain(..ready);
        }
        Ok(())
    }

    /// Omits the zeros at both ends of a block, so that a sparse string stays sparse. The last byte sets the length.
    async fn send_block(&mut self, key: &[u8], at: usize, block: &[u8], is_last: bool) -> Parsed {
        if !is_last && block == &ZEROS[..block.len()] {
            return Ok(());
        }
        let is_set = |byte: &u8| *byte != 0;
        let last = block.iter().rposition(is_set).filter(|_| !is_last).unwrap_or(block.len() - 1);
        let first = block.iter().position(is_set).unwrap_or(last);
        self.command(&[b"SETRANGE", key, (at + first).to_string().as_bytes(), &block[first..=last]]).await
    }

    /// Reads a count, and that many names of a template.
    async fn names(&mut self) -> Parsed<Vec<Vec<u8>>> {
        let mut names = Vec::new();
        for _ in 0..self.number().await? {
            let name = self.string().await?;
            self.piece.clear();
            self.templates.bytes += name.len() + 2 * size_of::<Vec<u8>>();
            if self.templates.bytes > LARGEST {
                return invalid("the templates of hashes exceed 1 GB");
            }
            names.push(name);
        }
        if names.is_empty() { invalid("the file is damaged: a template of hashes is empty") } else { Ok(names) }
    }

    async fn listpack(&mut self) -> Parsed<Vec<Vec<u8>>> {
        /// Decoded items take many times their size. Redis packs far smaller hashes.
        const MOST_BYTES: usize = 64 << 20;
        let bytes = self.string().await?;
        match Some(&bytes).filter(|bytes| bytes.len() <= MOST_BYTES).and_then(|bytes| listpack_items(bytes)) {
            Some(items) => Ok(items.into_iter().map(Cow::into_owned).collect()),
            None => invalid("a listpack is damaged, or exceeds 64 MB"),
        }
    }

    /// Turns a hash of Redis 8.10 into a plain one, and leaves the last piece unsent. Types 29 and 31 begin with their
    /// names, and 30 and 32 with the id of a template. 29 and 30 have a listpack of that id and the values.
    async fn hash_with_template(&mut self, value: &mut Value, rdb_type: u8) -> Parsed {
        const DAMAGED: &str = "the file is damaged: a hash does not match its template";
        let kept_bytes = self.templates.bytes;
        let own_names = match rdb_type {
            29 | 31 => Some(Arc::new(match self.number().await? {
                0 => self.listpack().await?,
                1 => self.names().await?,
                _ => return invalid(DAMAGED),
            })),
            _ => None,
        };
        self.templates.bytes = kept_bytes;
        let mut packed = if rdb_type <= 30 { Some(self.listpack().await?.into_iter()) } else { None };
        let id = match &mut packed {
            Some(items) => items.next().and_then(|id| u64::try_from(parse_int(&id)?).ok()),
            None if rdb_type == 32 => Some(self.number().await?),
            None => None,
        };
        let names = own_names.or_else(|| self.templates.by_id.get(&id?).cloned());
        let Some(names) = names.filter(|names| packed.as_ref().is_none_or(|items| items.len() == names.len())) else {
            return invalid(DAMAGED);
        };
        let (mut fields, mut count) = (Vec::new(), 0u32);
        for (nth, name) in names.iter().enumerate() {
            let content = match &mut packed {
                Some(items) => items.next().unwrap_or_default(),
                None => self.string().await?,
            };
            self.piece.clear();
            for string in [name, &content] {
                fields.push(0x80);
                fields.extend((string.len() as u32).to_be_bytes());
                fields.extend_from_slice(string);
            }
            count += 1;
            let is_last = nth + 1 == names.len();
            if is_last || fields.len() >= BATCH_BYTES {
                self.piece = [&[4, 0x80][..], &count.to_be_bytes(), &fields].concat();
                (fields, count) = (Vec::new(), 0);
                if !is_last {
                    self.send_piece(value, false).await?;
                }
            }
        }
        Ok(())
    }

    /// Leaves the last piece unsent.
    async fn elements(&mut self, value: &mut Value, shape: &str) -> Parsed {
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

    async fn rest_of_stream(&mut self, rdb_type: u8) -> Parsed {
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

    async fn unsupported(&mut self, rdb_type: u8, key: &[u8]) -> Parsed {
        if !self.options.skips_unsupported {
            let what = if rdb_type == 7 {
                "values of modules other than JSON documents of version 2 or later and Redis' Bloom filters"
            } else {
                "arrays"
            };
            return invalid(format!("{what} are not supported: pass --skip-unsupported to leave out such keys"));
        }
        self.summary.skipped += 1;
        if self.summary.skipped_keys.len() < NAMED {
            self.summary.skipped_keys.push(shown(key));
        }
        if rdb_type == 7 {
            return self.module_data("").await;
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
