//! Reads the data that Redis modules have written. Each of its fields has a tag, so it can be skipped without knowing
//! the module. Only the definitions of search indexes are decoded here.

use quorate_keyspace::schema::rdb::{self as indexes, ModuleField};

use super::fields::Field::{Fixed, Number, Text};
use super::fields::{DOUBLE, FLOAT};
use super::{MOST_NAMED, Parsed, Reader, invalid};
use crate::error::shown;
use crate::input::{Sink, Source};
use crate::stream::BATCH_BYTES;

/// Maximum memory for the fields that define the search indexes of a file.
const DEFINITIONS_BYTES: usize = 64 << 20;

/// The type of a field that a module has written.
enum Tag {
    Integer,
    Float,
    Double,
    String,
}

impl<S: Source, K: Sink> Reader<'_, S, K> {
    /// Reads data of a module that belongs to no key, and creates the search indexes that it defines.
    pub(super) async fn global_module_data(&mut self) -> Parsed {
        let module = self.number().await?;
        // Whether the data precedes or follows the keys.
        self.fields(&[Number; 2]).await?;
        if !indexes::has_definitions(module) {
            self.skip_module_fields().await?;
            self.ignore("global data of modules");
            return Ok(());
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
                None => self.commands.extend(index.commands()),
            }
            if self.commands.len() >= BATCH_BYTES {
                self.flush().await?;
            }
        }
        Ok(())
    }

    /// Counts an index that is left out, because Quorate lacks this feature.
    fn skip_index(&mut self, name: String, feature: &'static str) {
        self.ignore("search indexes with unsupported features");
        if self.summary.skipped_indexes.len() < MOST_NAMED {
            self.summary.skipped_indexes.insert(name, feature);
        }
    }

    /// Reads and decodes all fields that a module has written.
    async fn decoded_module_fields(&mut self) -> Parsed<Vec<ModuleField>> {
        let mut fields = Vec::new();
        let mut bytes = 0;
        while bytes <= DEFINITIONS_BYTES {
            self.piece.clear();
            let field = match self.module_tag().await? {
                None => return Ok(fields),
                Some(Tag::Integer) => ModuleField::Integer(self.number().await?),
                Some(Tag::Float) => ModuleField::Double(f32::from_bits(self.little_endian(4).await? as u32).into()),
                Some(Tag::Double) => ModuleField::Double(f64::from_bits(self.little_endian(8).await?)),
                Some(Tag::String) => ModuleField::String(self.string().await?),
            };

            let string_bytes = if let ModuleField::String(string) = &field { string.len() } else { 0 };
            bytes += size_of::<ModuleField>() + string_bytes;
            fields.push(field);
        }
        invalid("the definitions of search indexes exceed 64 MB")
    }

    /// Skips the metadata that modules have attached to the next key. Each part begins with the id of its class.
    pub(super) async fn skip_key_metadata(&mut self) -> Parsed {
        for _ in 0..self.number().await? {
            self.fields(&[Fixed(4)]).await?;
            self.skip_module_fields().await?;
            self.ignore("metadata of modules");
        }
        Ok(())
    }

    /// Skips all fields that a module has written.
    pub(super) async fn skip_module_fields(&mut self) -> Parsed {
        while self.module_field().await? {
            self.piece.clear();
        }
        Ok(())
    }

    /// Reads one field of a module into the piece. Returns false at the end of the fields.
    pub(super) async fn module_field(&mut self) -> Parsed<bool> {
        let field = match self.module_tag().await? {
            None => return Ok(false),
            Some(Tag::Integer) => Number,
            Some(Tag::Float) => FLOAT,
            Some(Tag::Double) => DOUBLE,
            Some(Tag::String) => Text,
        };
        self.fields(&[field]).await?;
        Ok(true)
    }

    /// Reads the tag of the next field. Returns `None` at the end of the fields.
    async fn module_tag(&mut self) -> Parsed<Option<Tag>> {
        match self.number().await? {
            0 => Ok(None),
            // Signed and unsigned.
            1 | 2 => Ok(Some(Tag::Integer)),
            3 => Ok(Some(Tag::Float)),
            4 => Ok(Some(Tag::Double)),
            5 => Ok(Some(Tag::String)),
            _ => invalid("the data of a module is damaged"),
        }
    }
}
