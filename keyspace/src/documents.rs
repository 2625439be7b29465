//! The hashes and JSON documents of database 0, as search indexes read them.
//!
//! A document is seen at the time of its view's last entry, so all replicas agree on what has expired. Reading one may
//! wait for flash, and caches nothing.

use std::borrow::Cow;

use quorate_json::Text;

use crate::base::buckets::BUCKET_SLOTS;
use crate::item::{Item, NEVER};
use crate::schema::Source;
use crate::state::view::View;
use crate::trie::Keyed;
use crate::types::value::ValueRef;

/// A key that holds a hash or a JSON document, and has not expired.
pub struct Document<'a> {
    item: Cow<'a, Item>,
    source: Source,
    now_ms: u64,
}

impl<'a> Document<'a> {
    fn of(item: Cow<'a, Item>, now_ms: u64) -> Option<Self> {
        // Unlike the value, the name of its type needs nothing from flash.
        let source = match item.type_name() {
            "hash" => Source::Hash,
            "ReJSON-RL" => Source::Json,
            _ => return None,
        };
        (!item.is_expired(now_ms)).then_some(Self { item, source, now_ms })
    }

    /// Its key.
    pub fn key(&self) -> &[u8] {
        self.item.key()
    }

    /// Its type.
    pub fn source(&self) -> Source {
        self.source
    }

    /// The revision of its last change.
    pub fn revision(&self) -> u64 {
        self.item.revision()
    }

    /// Whether the key itself has a TTL.
    pub fn has_ttl(&self) -> bool {
        self.item.expire_at().is_some()
    }

    /// When the key or the next of its fields expires, in milliseconds since 1970.
    pub fn next_expiry_ms(&self) -> Option<u64> {
        let next = match self.item.due_at() {
            // Some fields have expired, but are still stored.
            due if due <= self.now_ms => {
                let ValueRef::Hash(hash) = self.item.value() else { return self.item.expire_at() };
                let ends = hash.iter().map(|field| field.end).filter(|end| *end > self.now_ms);
                ends.chain(self.item.expire_at()).min()?
            }
            due => due,
        };
        (next != NEVER).then_some(next)
    }

    /// The value of a hash's field.
    pub fn field(&self, name: &[u8]) -> Option<&[u8]> {
        let ValueRef::Hash(hash) = self.item.value() else { return None };
        hash.get(name, self.now_ms).map(|field| field.value)
    }

    /// The names and values of a hash's fields.
    pub fn fields(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let hash = if let ValueRef::Hash(hash) = self.item.value() { Some(hash) } else { None };
        let live = hash.into_iter().flat_map(|hash| hash.iter()).filter(|field| field.is_live(self.now_ms));
        live.map(|field| (field.name, field.value))
    }

    /// The text of a JSON document.
    pub fn json(&self) -> Option<impl Text> {
        if let ValueRef::Json(text) = self.item.value() { Some(text) } else { None }
    }
}

impl View {
    /// The document with this key.
    pub fn document(&self, key: &[u8]) -> Option<Document<'_>> {
        let item = match self.dbs[0].peek(self.place(key))? {
            Cow::Borrowed(item) => item.detached(),
            owned => owned,
        };
        Document::of(item, self.now_ms)
    }

    /// Passes the documents among about `count` keys of a bucket to `each`. The first cursor is 0. Returns the next
    /// cursor, or `None` at the end. A scan across several views finds every key that stays unchanged throughout.
    pub fn scan_documents(
        &self,
        bucket: u8,
        cursor: u64,
        count: usize,
        mut each: impl FnMut(Document<'_>),
    ) -> Option<u64> {
        let first_slot = usize::from(bucket) * usize::from(BUCKET_SLOTS);
        let end_slot = first_slot + usize::from(BUCKET_SLOTS);

        // The slot is in the upper half of a cursor.
        let from = cursor.max((first_slot as u64) << 32);
        let next = self.dbs[0].scan_before(end_slot, from, count, |item| {
            if let Some(document) = Document::of(item, self.now_ms) {
                each(document);
            }
        });

        let is_within_bucket = next > from && next < (end_slot as u64) << 32;
        is_within_bucket.then_some(next)
    }
}
