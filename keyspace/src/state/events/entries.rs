//! The fields of an entry in an event stream. `docs/events.md` describes them for users.

use crate::base::number::{INT_LEN, write_int};
use crate::effects::EventEntry;
use crate::item::Item;
use crate::trie::Keyed;
use crate::types::stream::{put_string, strings};
use crate::types::value::ValueRef;

/// An entry has no larger value.
const VALUE_BYTES: usize = 64 << 10;
/// A value that stores more is not looked at. Only a hash of tiny fields can store that much without being too large.
const STORED_BYTES: u64 = 4 * VALUE_BYTES as u64;

/// The positions of the fields in an entry with a key. Those of its value follow.
const KEY: usize = 0;
const EVENT: usize = 1;
const REVISION: usize = 2;

impl EventEntry {
    /// An entry without a value.
    pub(crate) fn of_key(key: &[u8], event: &[u8], revision: u64) -> Self {
        const USUAL_BYTES: usize = 48;
        let mut entry =
            Self { names: Vec::with_capacity(USUAL_BYTES), values: Vec::with_capacity(key.len() + USUAL_BYTES) };
        entry.push(b"key", key);
        entry.push_event(event, revision);
        entry
    }

    /// An entry without a key, which says that any key may have changed.
    pub(crate) fn of_database(event: &str, revision: u64) -> Self {
        let mut entry = Self::default();
        entry.push_event(event.as_bytes(), revision);
        entry
    }

    /// The entry of a barrier that adds nothing to its stream. A queue can hold no entry without a field.
    pub(crate) fn placeholder() -> Self {
        let mut entry = Self::default();
        entry.push(b"", b"");
        entry
    }

    pub(crate) fn is_placeholder(&self) -> bool {
        strings(&self.names).all(<[u8]>::is_empty)
    }

    fn push_event(&mut self, event: &[u8], revision: u64) {
        self.push(b"event", event);
        self.push(b"revision", write_int(revision.cast_signed(), &mut [0; INT_LEN]));
    }

    fn push(&mut self, name: &[u8], value: &[u8]) {
        put_string(&mut self.names, name);
        put_string(&mut self.values, value);
    }

    /// Adds a value, or the reason why it is missing. It leaves out the fields that have expired by `cutoff_ms`.
    pub(crate) fn push_value(&mut self, item: Option<&Item>, cutoff_ms: u64) {
        let Some(item) = item else { return self.push(b"missing", b"gone") };

        // Neither the name of its type nor its size needs the value from flash.
        if !matches!(item.type_name(), "string" | "hash" | "ReJSON-RL") {
            return self.push(b"missing", b"type");
        }
        if item.stored_bytes() > STORED_BYTES + item.key().len() as u64 {
            return self.push_missing_for_size();
        }

        let (names_before, values_before) = (self.names.len(), self.values.len());
        let value_bytes = self.push_small_value(item, cutoff_ms);
        if value_bytes > VALUE_BYTES {
            self.names.truncate(names_before);
            self.values.truncate(values_before);
            self.push_missing_for_size();
        }
    }

    pub(crate) fn push_missing_for_size(&mut self) {
        self.push(b"missing", b"size");
    }

    /// Returns the size of the value.
    fn push_small_value(&mut self, item: &Item, cutoff_ms: u64) -> usize {
        let text = match item.value() {
            ValueRef::Hash(hash) => {
                let mut bytes = 0;
                for field in hash.iter().filter(|field| field.is_live(cutoff_ms)) {
                    self.push(&[b"value.", field.name].concat(), field.value);
                    bytes += field.name.len() + field.value.len();
                }
                return bytes;
            }
            ValueRef::Json(document) => document.whole(),
            _ => item.as_str().unwrap_or_default().whole(),
        };
        self.push(b"value", &text);
        text.len()
    }

    fn field(&self, position: usize) -> &[u8] {
        strings(&self.values).nth(position).unwrap_or_default()
    }

    /// The key of an entry that has one.
    pub(crate) fn key(&self) -> &[u8] {
        self.field(KEY)
    }

    /// The event of an entry with a key.
    pub(crate) fn event(&self) -> &[u8] {
        self.field(EVENT)
    }

    /// An entry with a key, at another revision.
    pub(crate) fn with_revision(&self, revision: u64) -> Self {
        let mut entry = Self::of_key(self.key(), self.event(), revision);
        for (name, value) in strings(&self.names).zip(strings(&self.values)).skip(REVISION + 1) {
            entry.push(name, value);
        }
        entry
    }
}
