//! A store in memory, for tests.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::store::{BlockStore, Span};

/// A [`BlockStore`] for tests. It never reuses an address, so a read of a freed block fails.
#[derive(Default)]
pub struct MemoryStore(Mutex<State>);

#[derive(Default)]
struct State {
    blocks: BTreeMap<u64, Vec<u8>>,
    written: u64,
    reads: u64,
    is_full: bool,
}

impl MemoryStore {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of blocks in use.
    pub fn blocks(&self) -> usize {
        self.state().blocks.len()
    }

    /// The number of calls of [`BlockStore::read`].
    pub fn reads(&self) -> u64 {
        self.state().reads
    }

    /// Makes writes fail, or succeed again.
    pub fn set_full(&self, is_full: bool) {
        self.state().is_full = is_full;
    }

    /// Flips the last bit of each block.
    pub fn damage(&self) {
        self.state().blocks.values_mut().filter_map(|block| block.last_mut()).for_each(|byte| *byte ^= 1);
    }
}

impl BlockStore for MemoryStore {
    fn write(&self, blocks: &[Vec<u8>]) -> Vec<Option<u64>> {
        let state = &mut *self.state();
        let write = |block: &Vec<u8>| {
            (!state.is_full).then(|| {
                state.written += 1;
                state.blocks.insert(state.written, block.clone());
                state.written
            })
        };
        blocks.iter().map(write).collect()
    }

    fn read(&self, blocks: &[Span]) -> Result<Vec<Vec<u8>>, String> {
        let mut state = self.state();
        state.reads += 1;
        blocks.iter().map(|span| state.blocks.get(&span.address).cloned().ok_or("a block was freed".into())).collect()
    }

    fn free(&self, block: Span) {
        self.state().blocks.remove(&block.address);
    }
}
