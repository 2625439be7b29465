//! Reads a file from its header to its checksum, and handles the records that are not keys.

use quorate_keyspace::Dialect;
use quorate_keyspace::rdb::{NEWEST_VERSION, TEMPLATES_VERSION, VALKEY_VERSION};

use super::codes::opcode;
use super::fields::Field::{Number, Text};
use super::{Parsed, Reader, invalid};
use crate::error::shown;
use crate::input::{Sink, Source};

/// The size of `REDIS` or `VALKEY` together with the version in decimal.
const HEADER_BYTES: usize = 9;
/// The first version whose files end with a checksum.
const CHECKSUM_VERSION: u16 = 5;

impl<S: Source, K: Sink> Reader<'_, S, K> {
    /// Reads the whole file, and sends its commands.
    pub(super) async fn file(&mut self) -> Parsed {
        self.version = self.header().await?;
        self.command(&[b"SELECT", b"0"]).await?;
        self.summary.stream_db = 0;

        self.records().await?;
        self.checksum().await?;
        self.flush().await
    }

    /// Returns whether Valkey has written the file in its own version of the format.
    pub(super) fn is_valkey(&self) -> bool {
        self.version == VALKEY_VERSION
    }

    /// Returns whether the file's version has templates of hashes.
    pub(super) fn has_templates(&self) -> bool {
        (TEMPLATES_VERSION..=NEWEST_VERSION).contains(&self.version)
    }

    /// Reads the header, and returns the version.
    async fn header(&mut self) -> Parsed<u16> {
        let header = self.bytes(HEADER_BYTES).await?;
        let version_after = |name: &[u8]| std::str::from_utf8(header.strip_prefix(name)?).ok()?.parse::<u16>().ok();
        match (version_after(b"REDIS"), version_after(b"VALKEY")) {
            (Some(version @ 1..=NEWEST_VERSION), _) | (_, Some(version @ VALKEY_VERSION)) => Ok(version),
            (Some(version), _) | (_, Some(version)) => invalid(format!(
                "RDB version {version} is not supported; the newest are {NEWEST_VERSION} of Redis and \
                 {VALKEY_VERSION} of Valkey"
            )),
            (None, None) => invalid("this is no RDB file"),
        }
    }

    /// Reads all records, including the one that ends them.
    async fn records(&mut self) -> Parsed {
        // An expiry is a record of its own, which precedes its key.
        let mut expiry_ms = None;
        loop {
            self.key = None;
            self.piece = Vec::with_capacity(256);

            match self.byte().await? {
                opcode::END => return Ok(()),
                opcode::SELECT => {
                    let db = self.number().await?.to_string();
                    self.command(&[b"SELECT", db.as_bytes()]).await?;
                }
                // For LOAD, 0 means no expiry. So the earliest time is 1.
                opcode::EXPIRY_SECONDS => expiry_ms = Some((self.little_endian(4).await? * 1000).max(1)),
                opcode::EXPIRY_MS => {
                    expiry_ms = Some(self.little_endian(8).await?.cast_signed().max(1).cast_unsigned())
                }
                opcode::DATABASE_SIZES => self.fields(&[Number; 2]).await?,
                opcode::SLOT_SIZES => self.fields(&[Number; 3]).await?,
                opcode::PROPERTY => self.property().await?,
                opcode::LIBRARY => self.library().await?,
                opcode::MODULE_DATA => self.global_module_data().await?,
                opcode::FREQUENCY => {
                    self.byte().await?;
                    self.ignore("access frequencies");
                }
                opcode::IDLE_TIME => {
                    self.number().await?;
                    self.ignore("idle times");
                }
                opcode::SLOT_IMPORT if self.is_valkey() => {
                    // The name of the migration, and its ranges of slots.
                    self.fields(&[Text]).await?;
                    self.repeated(&[Number; 2]).await?;
                    self.ignore("slot migrations");
                }
                opcode::KEY_METADATA => self.skip_key_metadata().await?,
                opcode::HASH_TEMPLATE if self.has_templates() => self.template().await?,
                rdb_type => self.key_and_value(rdb_type, expiry_ms.take()).await?,
            }
        }
    }

    /// Reads and checks the checksum, if the file's version has one.
    async fn checksum(&mut self) -> Parsed {
        if self.version < CHECKSUM_VERSION {
            return Ok(());
        }

        let computed = self.crc;
        let stored = self.little_endian(8).await?;
        // A server with `rdbchecksum no` writes 0.
        if stored != 0 && stored != computed {
            return invalid("the file is damaged: its checksum is wrong");
        }
        Ok(())
    }

    /// Reads a name and a value that describe the file or its server.
    async fn property(&mut self) -> Parsed {
        let name = self.string().await?;
        let value = self.string().await?;
        match (&name[..], &value[..]) {
            // Commands continue the file, and may refer to keys that have expired by now.
            (b"aof-base" | b"aof-preamble", b"1") => self.options.now_ms = None,
            (b"redis-ver", version) => self.commands.extend(Dialect::of_redis(&shown(version)).announcement()),
            (b"valkey-ver", _) => self.commands.extend(Dialect::Redis7.announcement()),
            (b"repl-stream-db", db) => self.summary.stream_db = shown(db).parse().unwrap_or(0),
            // Servers before 7.0 may name such a script in the commands that follow.
            (b"lua", script) if self.options.now_ms.is_none() => self.command(&[b"SCRIPT", b"LOAD", script]).await?,
            _ => {}
        }
        Ok(())
    }

    /// Reads the source of a function library, and loads it unless an earlier file has done that.
    async fn library(&mut self) -> Parsed {
        let source = self.string().await?;
        let is_new = self.summary.libraries.insert(source.clone());

        // The commands of another shard's file may have loaded or deleted the library.
        let follows_commands = self.summary.commands > 0;
        if !is_new && !follows_commands {
            return Ok(());
        }

        if self.options.replaces_functions || follows_commands {
            self.command(&[b"FUNCTION", b"LOAD", b"REPLACE", &source]).await
        } else {
            self.command(&[b"FUNCTION", b"LOAD", &source]).await
        }
    }
}
