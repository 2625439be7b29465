//! A key for another server, as MIGRATE sends it.
//!
//! It shares the value with the keyspace, so it is created quickly under the lock and encoded later without it.

use std::ops::ControlFlow;

use crate::item::Item;
use crate::rdb::{Dump, Encodings, Sink};

/// A key with its state at one moment.
pub struct Portable {
    item: Item,
    revision: u64,
    now_ms: u64,
}

impl Portable {
    pub(crate) fn new(item: Item, revision: u64, now_ms: u64) -> Self {
        Self { item, revision, now_ms }
    }

    /// Its revision. A transaction that watches it fails after any change, also of the consumer groups of a stream.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Its remaining TTL at that moment; `None` if it never expires.
    pub fn left_ms(&self) -> Option<u64> {
        self.item.expire_at().map(|at| at.saturating_sub(self.now_ms))
    }

    /// Its value in the format of DUMP.
    pub fn payload(&self) -> Vec<u8> {
        self.item.dump(self.now_ms, Encodings::Portable)
    }

    /// Passes the same bytes to `sink` in pieces, until that breaks.
    pub fn write(&self, sink: Sink<'_>) -> ControlFlow<()> {
        let mut out = Dump::streaming(self.now_ms, sink);
        self.item.value().dump(&mut out);
        out.end_payload();
        out.flow()
    }

    /// Its estimated size in bytes. The gaps of a sparse string count.
    pub fn bytes(&self) -> u64 {
        self.item.dense_bytes()
    }
}
