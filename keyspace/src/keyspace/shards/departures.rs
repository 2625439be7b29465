//! The keys that new colocation rules give to other shards, in pieces that fit into log entries.
//!
//! A *piece* is a part of a packed view. Only its first piece has the view's header, so a value of any size can span
//! several.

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

/// Keys for one shard, and what is left to send of them.
struct Shipment {
    target: usize,
    keys: View,
    header: Vec<u8>,
    chunks: VecDeque<u128>,
}

/// Yields the pieces, each with the position of its target. It visits all keys, and waits for those on flash.
pub struct Departures {
    view: View,
    rules: Colocation,
    targets: Vec<Buckets>,
    /// The databases and slots that are left to visit.
    slots: Vec<(u16, u16)>,
    shipments: Vec<Shipment>,
}

impl Departures {
    /// `targets` has the buckets of each shard.
    pub fn of(view: View, rules: Vec<String>, targets: Vec<Buckets>) -> Self {
        let slots = (0..).zip(&view.dbs).flat_map(|(db, all)| all.filled().map(move |(slot, _)| (db, slot))).collect();
        Self { rules: Colocation::NONE.changed_to(rules, 0), view, targets, slots, shipments: Vec::new() }
    }

    /// The stored bytes that each target would get.
    pub fn sizes(&self) -> Vec<u64> {
        let mut sizes = vec![0; self.targets.len()];
        for (target, item) in self.slots.iter().flat_map(|(db, slot)| self.leaving(*db, *slot)) {
            sizes[target] += item.stored_bytes();
        }
        sizes
    }

    fn leaving(&self, db: u16, slot: u16) -> impl Iterator<Item = (usize, Item)> {
        let keys = self.view.dbs[usize::from(db)].slot(slot).into_iter().flat_map(|keys| keys.iter());
        scan(keys).filter_map(|(_, item)| {
            let bucket = bucket_of(self.rules.slot_of(item.key())) & !self.view.layout.buckets;
            Some((self.targets.iter().position(|buckets| buckets & bucket != 0)?, item.into_owned()))
        })
    }

    /// Visits slots until their keys fill a piece.
    fn collect_shipments(&mut self) {
        let (mut found, mut bytes) = (BTreeMap::<usize, Vec<(u16, Item)>>::new(), 0);
        while bytes < PIECE_BYTES as u64
            && let Some((db, slot)) = self.slots.pop()
        {
            for (target, item) in self.leaving(db, slot) {
                bytes += item.stored_bytes();
                found.entry(target).or_default().push((db, item));
            }
        }

        for (target, items) in found {
            let keys = self.view.with_only(items.iter().map(|(db, item)| (*db, item)));
            let (header, chunks) = (keys.header(), keys.chunks().map(|(id, _)| id).collect());
            self.shipments.push(Shipment { target, keys, header, chunks });
        }
    }
}

impl Iterator for Departures {
    type Item = (usize, Vec<u8>);

    fn next(&mut self) -> Option<Self::Item> {
        self.shipments.pop_if(|shipment| shipment.chunks.is_empty());
        if self.shipments.is_empty() {
            self.collect_shipments();
        }

        let (shipment, mut piece) = (self.shipments.last_mut()?, Vec::new());
        wire::put_bytes(&mut piece, &std::mem::take(&mut shipment.header));
        while piece.len() < PIECE_BYTES
            && let Some(id) = shipment.chunks.pop_front()
        {
            shipment.keys.pack_chunk(id, &mut piece);
        }
        Some((shipment.target, piece))
    }
}

/// The views in staged pieces. Frees each piece once it is read.
pub(super) fn unpack(pieces: Vec<Item>) -> impl Iterator<Item = Result<View, Corrupt>> {
    let bytes_of = |piece: Item| piece.as_str().map(|value| value.whole().into_owned()).unwrap_or_default();
    let mut pieces = pieces.into_iter().map(bytes_of).peekable();
    std::iter::from_fn(move || {
        let first = pieces.next()?;
        let rest = std::iter::from_fn(|| pieces.next_if(|piece| piece.first() == Some(&0)));
        Some(view_of(&first, rest))
    })
}

fn view_of(first: &[u8], rest: impl Iterator<Item = Vec<u8>>) -> Result<View, Corrupt> {
    let mut reader = Reader::new("staged keys", first);
    let mut restore = Restore::new(reader.bytes()?)?;
    restore.add_packed(reader)?;
    for piece in rest {
        restore.add_packed(Reader::new("staged keys", &piece[1..]))?;
    }
    restore.finish()
}
