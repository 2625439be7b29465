//! The flipped bits in the blocks and checkpoints of a machine. They outlast its processes.
//!
//! Most of a segment is garbage, so a bit of it flips when the server is about to read it. The flips are kept beside
//! the files, because the oracles need the true data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use quorate_storage::checkpoint::{MemRows, Row, Rows};

/// See the module's documentation.
#[derive(Default)]
pub struct FlippedBits(Mutex<State>);

#[derive(Default)]
struct State {
    /// The offsets in each segment whose lowest bit has flipped.
    in_segments: BTreeMap<PathBuf, BTreeSet<u64>>,
    /// Each damaged row, and its flipped bit.
    in_rows: Vec<(Row, usize)>,
    reads_to_hit: u64,
    text_to_hit: Option<&'static str>,
    has_happened: bool,
}

fn rows_of(store: &MemRows) -> impl Iterator<Item = Row> {
    store.scan(&[], &[u8::MAX]).flatten()
}

impl FlippedBits {
    /// Whether the machine has ever had a flipped bit.
    pub fn has_happened(&self) -> bool {
        self.0.lock().has_happened
    }

    pub fn flip_in_next_reads(&self, reads: u64) {
        self.0.lock().reads_to_hit = reads;
    }

    /// Damages this text where the server next reads it.
    pub fn flip_in_text(&self, text: &'static str) {
        self.0.lock().text_to_hit = Some(text);
    }

    /// The last row of a store is its manifest.
    pub fn flip_in_row(&self, store: &MemRows, position: usize, bit: usize) {
        if rows_of(store).nth(position).is_none_or(|(_, value)| value.is_empty()) {
            return;
        }

        store.flip_bit(position, bit);
        let mut state = self.0.lock();
        state.in_rows.extend(rows_of(store).nth(position).map(|row| (row, bit)));
        state.has_happened = true;
    }

    /// Turns the true bytes at an offset into those that the disk returns.
    pub(super) fn read(&self, segment: &Path, offset: u64, bytes: &mut [u8]) {
        let mut state = self.0.lock();
        for at in state.new_flips(bytes) {
            state.in_segments.entry(segment.to_owned()).or_default().insert(offset + at as u64);
            state.has_happened = true;
        }

        let Some(flipped) = state.in_segments.get(segment) else { return };
        for at in flipped.range(offset..offset + bytes.len() as u64) {
            bytes[(at - offset) as usize] ^= 1;
        }
    }

    /// Flips all bits back, as if a faulty controller had been replaced.
    pub fn undo(&self, stores: &[MemRows]) {
        let mut state = self.0.lock();
        for (damaged, bit) in state.in_rows.iter().rev() {
            for store in stores {
                rows_of(store).position(|row| row == *damaged).inspect(|position| store.flip_bit(*position, *bit));
            }
        }
        *state = State { has_happened: state.has_happened, ..State::default() };
    }
}

impl State {
    fn new_flips(&mut self, bytes: &[u8]) -> Vec<usize> {
        if let Some(text) = self.text_to_hit {
            let found = Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at..].starts_with(text.as_bytes())));
            self.text_to_hit.take_if(|_| !found.is_empty());
            return found;
        }
        if self.reads_to_hit == 0 {
            return Vec::new();
        }

        self.reads_to_hit -= 1;
        // Zeros fill the last page of a write.
        let last_used = bytes.iter().rposition(|byte| *byte != 0);
        Vec::from_iter(last_used.map(|last| madsim::rand::random::<usize>() % (last + 1)))
    }
}
