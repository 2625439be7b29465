//! Decodes a view without keeping its keys, for backups that exceed the memory.

use std::collections::BTreeMap;
use std::mem::take;

use super::{Decoded, Decoder, Read, Restore, corrupt};
use crate::base::buckets::bucket_of;
use crate::base::error::Corrupt;
use crate::base::resp::put_command;
use crate::chunking::AnyPart;
use crate::commands::undo_pop;
use crate::item::Item;
use crate::rdb::{Dump, Encodings};
use crate::state::hidden::EVENTS;
use crate::state::keys::{Key, KeyItems, Keys};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::view::View;
use crate::trie::Keyed;
use crate::trie::parts::Subtree;

/// Checks chunks like a [`Restore`], but passes each key on. It holds one value, the names of a slot's large values,
/// and all that is no key.
pub struct KeyStream {
    metadata: Restore,
    decoder: Decoder,
    /// The number of keys that each database still lacks.
    missing: BTreeMap<u16, u64>,
    /// The database and the slot of the current chunks, and the parts of its keys without their items.
    slot: (u16, u16),
    parts: Vec<Subtree<KeyItems>>,
    /// Its split values whose parts follow, by the hashes of their keys, and the parts of the current one.
    unfilled: BTreeMap<u64, Item>,
    value: Option<(u64, Vec<AnyPart>)>,
}

/// A key of a client, which may have expired.
pub struct StreamedKey<'a> {
    db: u16,
    item: &'a Item,
}

type Visit<'v> = &'v mut dyn FnMut(StreamedKey<'_>);

impl KeyStream {
    /// Starts with a header.
    pub fn new(header: &[u8]) -> Result<Self, Corrupt> {
        let mut metadata = Restore::new(header)?;
        let (decoder, missing) = (metadata.decoder(), take(&mut metadata.expected.keys).into_iter().collect());
        Ok(Self { metadata, decoder, missing, slot: (0, 0), parts: Vec::new(), unfilled: BTreeMap::new(), value: None })
    }

    /// The number of keys that are still to come in each database.
    pub fn keys_by_database(&self) -> impl Iterator<Item = u64> + '_ {
        self.missing.values().copied().take(self.metadata.view.dbs.len())
    }

    /// Decodes a chunk, and visits the keys that are complete.
    pub fn add(&mut self, chunk: u128, bytes: &[u8], visit: Visit<'_>) -> Result<(), Corrupt> {
        let Decoded { address, part } = self.decoder.decode(chunk, bytes)?;
        if address.db >= EVENTS {
            return self.metadata.place(Decoded { address, part });
        }
        self.metadata.advance_to(chunk)?;
        if self.slot != (address.db, address.slot) {
            self.end_slot(visit)?;
            self.slot = (address.db, address.slot);
        }
        match (part, address.value.unwrap_or_default(), &mut self.value) {
            (Read::Keys(part), ..) => {
                for item in part.iter().filter_map(Key::resident) {
                    if item.is_split() {
                        self.unfilled.insert(self.decoder.hasher.whole(item.key()), item.clone());
                    } else {
                        self.pass_on(item, visit)?;
                    }
                }
                self.parts.push(part.without_items());
            }
            (Read::Leaves(_), ..) => return Err(corrupt("a descriptor outside of a checkpoint")),
            (Read::Value(part), hash, Some((last, parts))) if *last == hash => parts.push(part),
            (Read::Value(part), hash, _) => {
                self.end_value(visit)?;
                self.value = Some((hash, vec![part]));
            }
        }
        Ok(())
    }

    fn pass_on(&mut self, item: &Item, visit: Visit<'_>) -> Result<(), Corrupt> {
        let ((db, slot), view) = (self.slot, &self.metadata.view);
        *self.missing.get_mut(&db).filter(|keys| **keys > 0).ok_or(corrupt("too many keys"))? -= 1;
        // At level 4, a shard may have stale keys in the buckets of others.
        if db < view.databases() && view.layout.buckets & bucket_of(slot) != 0 {
            visit(StreamedKey { db, item });
        }
        Ok(())
    }

    fn end_value(&mut self, visit: Visit<'_>) -> Result<(), Corrupt> {
        let Some((hash, parts)) = self.value.take() else { return Ok(()) };
        let mut item = self.unfilled.remove(&hash).ok_or(corrupt("a part of a value that isn't there"))?;
        if !item.fill(parts, self.decoder.revision) {
            return Err(corrupt("parts of a value are missing"));
        }
        self.pass_on(&item, visit)
    }

    fn end_slot(&mut self, visit: Visit<'_>) -> Result<(), Corrupt> {
        self.end_value(visit)?;
        let keys = Keys::assemble(take(&mut self.parts), self.decoder.revision);
        if keys.is_some() && self.unfilled.is_empty() { Ok(()) } else { Err(corrupt("chunks of a slot are missing")) }
    }

    /// Visits the last key, and returns the view without any.
    pub fn finish(mut self, visit: Visit<'_>) -> Result<View, Corrupt> {
        self.end_slot(visit)?;
        if self.missing.values().any(|keys| *keys > 0) {
            return Err(Corrupt::Bytes { what: "snapshot", why: "keys are missing or too many" });
        }
        self.metadata.finish()
    }
}

impl StreamedKey<'_> {
    /// Its database.
    pub fn db(&self) -> u16 {
        self.db
    }

    /// Whether it has a TTL.
    pub fn expires(&self) -> bool {
        self.item.expire_at().is_some()
    }

    /// Its estimated memory.
    pub fn bytes(&self) -> u64 {
        self.item.memory_bytes() as u64
    }

    /// Appends it as in an RDB file of version 12. Unlike an export, this keeps the active times of consumers.
    pub fn put_rdb(&self, out: &mut Vec<u8>) {
        if let Some(at) = self.item.expire_at() {
            out.push(252);
            out.extend(at.to_le_bytes());
        }
        let (mut value, key) = (Dump::at(0, Encodings::Lossless), self.item.key());
        self.item.value().dump(&mut value);
        let (rdb_type, body) = value.bytes().split_at(1);
        for part in [rdb_type, &[0x81], &(key.len() as u64).to_be_bytes(), key, body] {
            out.extend_from_slice(part);
        }
    }
}

impl View {
    /// The commands that put back the elements which were popped for clients who do not have them yet. Visits all keys.
    pub fn commands_to_undo_pops(&self) -> Result<Vec<u8>, Corrupt> {
        let (state, mut out) = (KeyspaceState::of(self), Vec::new());
        for key in state.waiters.outcomes.held() {
            let Some(outcome) = state.outcome(key)? else { continue };
            for (db, command) in undo_pop(&outcome.call, &outcome.reply) {
                put_command(&mut out, &[b"SELECT", db.to_string().as_bytes()]);
                put_command(&mut out, &command);
            }
        }
        Ok(out)
    }

    /// The source of each function library.
    pub fn library_code(&self) -> Vec<Vec<u8>> {
        self.libraries().into_iter().map(Into::into).collect()
    }

    /// The view without blocking calls and the elements that are held for them.
    #[must_use]
    pub fn without_calls(self) -> Self {
        Self { waiting: Default::default(), ..self }
    }

    /// The view for another log, in which a change log must begin a new series.
    #[must_use]
    pub fn without_change_position(self) -> Self {
        Self { change_position: Default::default(), ..self }
    }
}
