//! The keys that new colocation rules give to other shards, in pieces that fit into log entries.
//! `colocation.rs` has the protocol.
//!
//! The keys for one target form *shipments*, each a packed view. A *piece* holds a header and some chunks of one
//! shipment, so a value of any size can span several pieces. The header is empty in all but the shipment's first piece.

use std::collections::{BTreeMap, VecDeque};

use crate::base::buckets::{Buckets, bucket_of};
use crate::base::colocation::Colocation;
use crate::base::error::Corrupt;
use crate::base::wire::{self, Reader};
use crate::item::Item;
use crate::snapshot::Restore;
use crate::state::flash::scan::scan;
use crate::state::view::View;
use crate::trie::Keyed;

/// A piece ends with the chunk that reaches this size.
const PIECE_BYTES: usize = 1 << 20;

/// A later piece of a shipment begins with this byte: the length of its empty header.
const EMPTY_HEADER: u8 = 0;

/// Keys for one shard, and what is left to send of them.
struct Shipment {
    /// The shard's position in [`Departures::targets`].
    target: usize,
    keys: View,
    /// The header of `keys`, until the first piece has taken it.
    header: Vec<u8>,
    /// The ids of the chunks that no piece has yet.
    unsent_chunks: VecDeque<u128>,
}

/// One slot of one database.
#[derive(Clone, Copy)]
struct DatabaseSlot {
    db: u16,
    slot: u16,
}

/// A key that leaves the shard.
struct Departure {
    /// The position of its next shard in [`Departures::targets`].
    target: usize,
    item: Item,
}

/// Yields the pieces, each with the position of its target. It visits all keys, and waits for those on flash.
pub struct Departures {
    view: View,
    new_rules: Colocation,
    /// The buckets of each shard.
    targets: Vec<Buckets>,
    unvisited: Vec<DatabaseSlot>,
    /// The keys of visited slots that are not yet all in pieces.
    shipments: Vec<Shipment>,
}

impl Departures {
    /// `targets` has the buckets of each shard.
    pub fn of(view: View, rules: Vec<String>, targets: Vec<Buckets>) -> Self {
        let mut unvisited = Vec::new();
        for (db, slots) in (0..).zip(&view.dbs) {
            unvisited.extend(slots.filled().map(|(slot, _)| DatabaseSlot { db, slot }));
        }

        let new_rules = Colocation::NONE.changed_to(rules, 0);
        Self { view, new_rules, targets, unvisited, shipments: Vec::new() }
    }

    /// The stored bytes that each target would get.
    pub fn sizes(&self) -> Vec<u64> {
        let mut sizes = vec![0; self.targets.len()];
        for Departure { target, item } in self.unvisited.iter().flat_map(|origin| self.departures_from(*origin)) {
            sizes[target] += item.stored_bytes();
        }
        sizes
    }

    fn departures_from(&self, origin: DatabaseSlot) -> impl Iterator<Item = Departure> {
        let keys = self.view.dbs[usize::from(origin.db)].slot(origin.slot).into_iter().flat_map(|keys| keys.iter());
        scan(keys).filter_map(|(_, item)| {
            let target = self.target_of(item.key())?;
            Some(Departure { target, item: item.into_owned() })
        })
    }

    /// The position of the shard that owns a key under the new rules. `None` if the key stays.
    fn target_of(&self, key: &[u8]) -> Option<usize> {
        let bucket = bucket_of(self.new_rules.slot_of(key));
        if bucket & self.view.layout.buckets != 0 {
            return None;
        }
        self.targets.iter().position(|buckets| buckets & bucket != 0)
    }

    /// Visits slots until their departing keys fill a piece, and makes a shipment for each target of those keys.
    fn collect_shipments(&mut self) {
        let mut items_by_target = BTreeMap::<usize, Vec<(u16, Item)>>::new();
        let mut bytes = 0;
        while bytes < PIECE_BYTES as u64
            && let Some(origin) = self.unvisited.pop()
        {
            for Departure { target, item } in self.departures_from(origin) {
                bytes += item.stored_bytes();
                items_by_target.entry(target).or_default().push((origin.db, item));
            }
        }

        for (target, items) in items_by_target {
            let keys = self.view.with_only(items.iter().map(|(db, item)| (*db, item)));
            let header = keys.header();
            let unsent_chunks = keys.chunks().map(|(id, _)| id).collect();
            self.shipments.push(Shipment { target, keys, header, unsent_chunks });
        }
    }
}

impl Shipment {
    fn next_piece(&mut self) -> Vec<u8> {
        let mut piece = Vec::new();
        wire::put_bytes(&mut piece, &std::mem::take(&mut self.header));
        while piece.len() < PIECE_BYTES
            && let Some(id) = self.unsent_chunks.pop_front()
        {
            self.keys.pack_chunk(id, &mut piece);
        }
        piece
    }
}

impl Iterator for Departures {
    type Item = (usize, Vec<u8>);

    fn next(&mut self) -> Option<Self::Item> {
        self.shipments.pop_if(|shipment| shipment.unsent_chunks.is_empty());
        if self.shipments.is_empty() {
            self.collect_shipments();
        }

        let shipment = self.shipments.last_mut()?;
        Some((shipment.target, shipment.next_piece()))
    }
}

/// The view of each shipment in the staged pieces. Frees each piece once it is read.
pub(super) fn unpack_shipments(pieces: Vec<Item>) -> impl Iterator<Item = Result<View, Corrupt>> {
    let bytes_of = |piece: Item| piece.as_str().map(|value| value.whole().into_owned()).unwrap_or_default();
    let mut pieces = pieces.into_iter().map(bytes_of).peekable();

    std::iter::from_fn(move || {
        let first = pieces.next()?;
        let rest = std::iter::from_fn(|| pieces.next_if(|piece| piece.first() == Some(&EMPTY_HEADER)));
        Some(unpack_shipment(&first, rest))
    })
}

fn unpack_shipment(first: &[u8], rest: impl Iterator<Item = Vec<u8>>) -> Result<View, Corrupt> {
    let mut reader = Reader::new("staged keys", first);
    let mut restore = Restore::new(reader.bytes()?)?;
    restore.add_packed(reader)?;

    for piece in rest {
        let chunks = &piece[size_of_val(&EMPTY_HEADER)..];
        restore.add_packed(Reader::new("staged keys", chunks))?;
    }
    restore.finish()
}
