//! The shadows of the keys that a transaction across shards copies.
//!
//! The coordinator gets them with the keys, and records its commands as usual. Its decision returns the cells that have
//! changed. Recording the returned keys as whole writes instead would lose concurrent increments, and duplicate list
//! elements.
//!
//! Invariant: a returned cell gets revisions above that of its own shard, whose rounds have continued meanwhile.

use crate::base::error::Corrupt;
use crate::base::mutant;
use crate::base::wire::{self, Reader};
use crate::item::{Head, Item, NEVER};
use crate::state::hidden::OUTGOING_SHADOWS;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::shards::locks::ShardLock;
use crate::state::sites::shadows::cells_of;
use crate::state::sites::touches::Touched;
use crate::state::view::View;
use crate::trie::Keyed;
use crate::types::cells::{Cell, Cells, Encoding, Kind};
use crate::types::stream::sites::Part;

/// The cells of a shadow that commands can reach. With `ends`, they match the key's
/// [excerpt](crate::keyspace::shards::list_ends).
fn copy_of(shadow: &Item, ends: Option<usize>, encoding: Encoding) -> Option<Item> {
    let cells = cells_of(Some(shadow));
    // No position is used twice, so no command needs the tombstones of a list. A queue can have very many.
    let (list, unused) = (cells.positions(Kind::List), cells.tombstones_of(Kind::List));
    let (live, dead_ttl) = (cells.tombstones().start, cells.tombstones_of(Kind::Expiry));
    let kept = match (ends, cells.visible_kind()) {
        (None, _) if unused.is_empty() && cells.deletion().is_none() => return Some(shadow.clone()),
        (None, _) => vec![0..unused.start, unused.end..cells.end()],
        // One cell stands for the marker.
        (Some(ends), Some(Kind::List)) if list.len() > 2 * ends => {
            vec![0..list.start + ends + 1, list.end - ends..live, dead_ttl]
        }
        (Some(_), Some(Kind::List)) => vec![0..live, dead_ttl],
        (Some(_), _) => vec![cells.positions(Kind::Expiry), dead_ttl],
    };
    let mut copy = Cells::new(shadow.revision());
    for record in kept.into_iter().flat_map(|positions| cells.records().range(positions)) {
        copy.put(record.kind(), &record.name, &record.cell(), None, encoding);
    }
    // A new consumer group must know that it has a predecessor.
    for record in cells.deleted_in(Kind::Stream, Part::GROUPS).filter(|_| ends.is_none()) {
        if cells.find(Kind::Stream, &record.name).is_none() {
            copy.put(Kind::Stream, &record.name, &cells.cell(Kind::Stream, &record.name), None, encoding);
        }
    }

    let head = Head::new(shadow.key(), shadow.revision(), NEVER, 0, 0);
    (!copy.records().is_empty()).then(|| Item::object(head, shadow.key(), copy.into()))
}

impl View {
    /// The shadows of a key in all databases.
    fn shadows_named<'v>(&'v self, key: &'v [u8]) -> impl Iterator<Item = (u16, &'v Item)> {
        (0..).zip(&self.shadows).filter_map(|(db, slots)| Some((db, slots.get(self.place(key))?)))
    }

    /// The copies of the shadows of these keys, each with the number of its outgoing database.
    pub(in crate::keyspace) fn shadow_copies(&self, keys: &[&[u8]], ends: Option<usize>) -> Vec<(u16, Item)> {
        let shadows = keys.iter().flat_map(|key| self.shadows_named(key));
        shadows
            .filter_map(|(db, shadow)| Some((OUTGOING_SHADOWS + db, copy_of(shadow, ends, Encoding::at(self.level))?)))
            .collect()
    }

    /// Encodes the cells of these keys that have changed after the revision `base`.
    pub(in crate::keyspace) fn changed_cells<'k>(&self, keys: impl Iterator<Item = &'k [u8]>, base: u64) -> Vec<u8> {
        let (mut out, mut cell) = (Vec::new(), Vec::new());
        [base, self.revision - base].into_iter().for_each(|field| wire::put_u64(&mut out, field));
        for (db, shadow) in keys.flat_map(|key| self.shadows_named(key)).filter(|(_, shadow)| shadow.revision() > base)
        {
            let cells = cells_of(Some(shadow));
            let changed = Vec::from_iter(cells.records().range(..cells.end()).filter(|record| record.changed() > base));
            wire::put_u64(&mut out, db.into());
            wire::put_bytes(&mut out, shadow.key());
            wire::put_len(&mut out, changed.len());
            for record in changed {
                cell.clear();
                record.cell().put(&mut cell);
                out.push(record.kind() as u8);
                wire::put_bytes(&mut out, &record.name);
                wire::put_bytes(&mut out, &cell);
            }
        }
        out
    }
}

impl KeyspaceState {
    /// While a first site records its keys: records these now, because their coordinator may have finished.
    pub(in crate::keyspace) fn record_before_copying(&mut self, keys: &[&[u8]]) {
        if self.shadow_state.unrecorded.is_none() {
            return;
        }
        self.revision += 1;
        for key in keys {
            for db in 0..self.databases() {
                if self.value(db, key).is_some() {
                    self.record_key(db, self.place(key), &Touched::default());
                }
            }
        }
    }

    /// On the coordinator: stores the shadows that came with copies.
    pub(in crate::keyspace) fn add_shadow_copies(&mut self, copies: &View) {
        let databases = self.sites().map_or(0, |_| self.databases());
        for (db, shadows) in (0..databases).zip(&copies.outgoing_shadows) {
            for shadow in shadows.iter() {
                let (place, revision) = (self.place(shadow.key()), self.revision);
                self.shadow_database(db).upsert(place, revision, |_| Some(shadow.clone()));
            }
        }
    }

    /// Stores those of the [changed cells](View::changed_cells) that a lock covers.
    pub(in crate::keyspace) fn install_cells(&mut self, lock: &ShardLock<'_>, changes: &[u8]) -> Result<(), Corrupt> {
        // A recovered tenant is no site any more.
        let Some(site) = self.sites().map(|sites| sites.own()) else { return Ok(()) };
        let mut reader = Reader::new("decision", changes);
        let (base, revisions) = (reader.u64()?, reader.u64()?);
        let distance = if mutant!(CoordinatorRevisionsKept) { 0 } else { self.revision.saturating_sub(base) };
        self.revision += revisions;
        while reader.left() > 0 {
            let (db, place, mut cells) = (reader.u16()?, self.place(reader.bytes()?), Vec::new());
            for _ in 0..reader.count(3)? {
                let kind = Kind::of_code(reader.u8()?).ok_or(reader.corrupt("kind of a cell"))?;
                cells.push((kind, reader.bytes()?, Cell::read(reader.bytes()?)?));
            }
            if db >= self.databases() || !lock.covers(place.slot) {
                continue;
            }
            self.edit_shadow(db, place, |shadow| {
                for (kind, name, mut cell) in cells {
                    cell.shift(site, base, distance);
                    shadow.update(kind, name, |stored| *stored = cell);
                }
            });
        }
        Ok(())
    }
}
