//! Turns the hashes of Redis 8.10 into plain ones. Such a hash stores only its values. The names of its fields form a
//! *template*, which precedes the values, or is an earlier record that several hashes share.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_keyspace::number::parse_int;
use quorate_keyspace::rdb::listpack_items;

use super::codes::value_type::{
    HASH, HASH_OWN_NAMES, HASH_OWN_NAMES_LISTPACK, HASH_SHARED_NAMES, HASH_SHARED_NAMES_LISTPACK,
};
use super::fields::NUMBER_32;
use super::{Parsed, Reader, Rest, Value, invalid};
use crate::input::{Sink, Source};
use crate::stream::{BATCH_BYTES, LARGEST};

/// Maximum size of a listpack. Its decoded items take many times that size. Redis packs far smaller hashes.
const LISTPACK_BYTES: usize = 64 << 20;
const MISMATCH: &str = "the file is damaged: a hash does not match its template";

/// The names of the fields of a hash.
type Names = Vec<Vec<u8>>;

/// The shared templates that the file has defined so far.
#[derive(Default)]
pub(super) struct Templates {
    by_id: BTreeMap<u64, Arc<Names>>,
    /// Their estimated memory, including that of the names of the current hash.
    bytes: usize,
}

/// The part of a hash that precedes its single values.
struct HashStart {
    names: Arc<Names>,
    /// The values, if they are in a listpack. Otherwise they follow as strings.
    packed_values: Option<std::vec::IntoIter<Vec<u8>>>,
}

impl<S: Source, K: Sink> Reader<'_, S, K> {
    /// Reads a record that defines a shared template.
    pub(super) async fn template(&mut self) -> Parsed {
        let id = self.number().await?;
        let names = self.names().await?;
        if self.templates.by_id.insert(id, names.into()).is_some() {
            return invalid("the file is damaged: a template of hashes occurs twice");
        }
        Ok(())
    }

    /// Reads a hash with a template as pieces of a plain hash. Leaves the last piece unsent.
    pub(super) async fn hash_with_template(&mut self, value: &mut Value, rdb_type: u8) -> Parsed {
        let HashStart { names, mut packed_values } = self.hash_start(rdb_type).await?;

        // The encoded fields of the next piece, and their number.
        let mut fields = Vec::new();
        let mut count = 0u32;
        for (nth, name) in names.iter().enumerate() {
            let content = match &mut packed_values {
                Some(values) => values.next().unwrap_or_default(),
                None => self.string().await?,
            };
            self.piece.clear();
            put_string(&mut fields, name);
            put_string(&mut fields, &content);
            count += 1;

            let is_last = nth + 1 == names.len();
            if is_last || fields.len() >= BATCH_BYTES {
                self.piece = [&[HASH, NUMBER_32][..], &count.to_be_bytes(), &fields].concat();
                fields = Vec::new();
                count = 0;
                if !is_last {
                    self.send_piece(value, Rest::Follows).await?;
                }
            }
        }
        Ok(())
    }

    /// Reads a hash up to its single values, and finds its template.
    async fn hash_start(&mut self, rdb_type: u8) -> Parsed<HashStart> {
        let has_own_names = matches!(rdb_type, HASH_OWN_NAMES | HASH_OWN_NAMES_LISTPACK);
        let own_names = if has_own_names { Some(Arc::new(self.own_names().await?)) } else { None };

        // A listpack begins with the id of a template, even if the hash has its own names.
        let is_packed = matches!(rdb_type, HASH_OWN_NAMES_LISTPACK | HASH_SHARED_NAMES_LISTPACK);
        let mut packed_values = if is_packed { Some(self.listpack().await?.into_iter()) } else { None };
        let template_id = match &mut packed_values {
            Some(items) => items.next().and_then(|id| u64::try_from(parse_int(&id)?).ok()),
            None if rdb_type == HASH_SHARED_NAMES => Some(self.number().await?),
            None => None,
        };

        let Some(names) = own_names.or_else(|| self.templates.by_id.get(&template_id?).cloned()) else {
            return invalid(MISMATCH);
        };
        if packed_values.as_ref().is_some_and(|values| values.len() != names.len()) {
            return invalid(MISMATCH);
        }
        Ok(HashStart { names, packed_values })
    }

    /// Reads the names of a hash that shares no template. A number says how they are encoded.
    async fn own_names(&mut self) -> Parsed<Names> {
        let shared_bytes = self.templates.bytes;
        let names = match self.number().await? {
            0 => self.listpack().await?,
            1 => self.names().await?,
            _ => return invalid(MISMATCH),
        };

        // These names are freed with their hash.
        self.templates.bytes = shared_bytes;
        Ok(names)
    }

    /// Reads a count, and that many names of a template.
    async fn names(&mut self) -> Parsed<Names> {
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

    /// Reads a string that contains a listpack, and returns its items.
    async fn listpack(&mut self) -> Parsed<Vec<Vec<u8>>> {
        let bytes = self.string().await?;
        let items = if bytes.len() <= LISTPACK_BYTES { listpack_items(&bytes) } else { None };
        match items {
            Some(items) => Ok(items.into_iter().map(Cow::into_owned).collect()),
            None => invalid("a listpack is damaged, or exceeds 64 MB"),
        }
    }
}

/// Encodes a plain string.
fn put_string(out: &mut Vec<u8>, string: &[u8]) {
    out.push(NUMBER_32);
    out.extend((string.len() as u32).to_be_bytes());
    out.extend_from_slice(string);
}
