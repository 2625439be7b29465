//! A small view in one piece: its header, and then the id and the bytes of each chunk.

use super::Restore;
use crate::base::colocation::Colocation;
use crate::base::error::Corrupt;
use crate::base::wire::{self, Reader};
use crate::item::Item;
use crate::state::db::{Database, Expiries};
use crate::state::hidden::OUTGOING_SHADOWS;
use crate::state::view::View;
use crate::trie::Keyed;

impl View {
    /// A view of the same tenant and moment that holds nothing.
    pub(crate) fn blank(&self) -> Self {
        let Self { level, revision, now_ms, era, .. } = *self;
        Self {
            level,
            revision,
            now_ms,
            era,
            minimums: self.minimums.clone(),
            colocation: self.colocation.clone(),
            ..Self::new(self.dbs.len(), self.hasher.seed())
        }
    }

    /// A view of the same tenant and moment with only these items, each in its database. It has no colocation rules,
    /// because the receiver places each item again.
    pub(crate) fn with_only<'v>(&self, items: impl Iterator<Item = (u16, &'v Item)>) -> Self {
        let (mut view, due) = (Self { colocation: Colocation::NONE, ..self.blank() }, &mut Expiries::default());
        for (db, item) in items {
            let place = view.place(item.key());
            if db >= OUTGOING_SHADOWS {
                view.outgoing_shadows.resize_with(view.dbs.len(), Default::default);
            }
            let slots = view.slots_mut(db).expect("invariant: the items are of this view");
            let mut database = Database::plain(slots, due);
            database.upsert(place, self.revision, |_| Some(item.clone()));
        }
        view
    }

    /// All items, each with its database.
    pub(crate) fn items(&self) -> impl Iterator<Item = (u16, &Item)> {
        (0..).zip(&self.dbs).flat_map(|(db, slots)| slots.iter().map(move |item| (db, item)))
    }

    /// Encodes the view. `None` if that takes more than `limit` bytes.
    pub(crate) fn pack(&self, limit: usize) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        wire::put_bytes(&mut out, &self.header());
        for (id, _) in self.chunks() {
            self.pack_chunk(id, &mut out);
            if out.len() > limit {
                return None;
            }
        }
        Some(out)
    }

    pub(crate) fn pack_chunk(&self, id: u128, out: &mut Vec<u8>) {
        let mut chunk = Vec::new();
        self.encode(id, &mut chunk);
        out.extend_from_slice(&id.to_le_bytes());
        wire::put_bytes(out, &chunk);
    }

    /// The inverse of [`View::pack`].
    pub(crate) fn unpack(bytes: &[u8]) -> Result<Self, Corrupt> {
        let mut reader = Reader::new("packed view", bytes);
        let mut restore = Restore::new(reader.bytes()?)?;
        restore.add_packed(reader)?;
        restore.finish()
    }
}

impl Restore {
    /// Adds the chunks that [`View::pack_chunk`] has written.
    pub(crate) fn add_packed(&mut self, mut chunks: Reader<'_>) -> Result<(), Corrupt> {
        while chunks.end().is_err() {
            self.add(chunks.u128_le()?, chunks.bytes()?)?;
        }
        Ok(())
    }
}
