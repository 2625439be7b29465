//! A full disk: no checkpoint begins that cannot finish, and a store that hit the limit continues with what was
//! durable.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use super::rows::Row;
use super::*;

/// Rows on a disk with `free` bytes of room.
#[derive(Clone)]
struct Tight {
    rows: MemRows,
    free: Arc<AtomicU64>,
    broken: Arc<AtomicBool>,
}

impl Tight {
    fn new(free: u64) -> Self {
        Self { rows: MemRows::new(), free: Arc::new(AtomicU64::new(free)), broken: Arc::default() }
    }

    fn change(&self, bytes: usize, change: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
        let taken = self.free.try_update(SeqCst, SeqCst, |free| free.checked_sub(bytes as u64));
        if taken.is_err() {
            self.broken.store(true, SeqCst);
        }
        if self.broken.load(SeqCst) { Err("no space left on device".to_owned()) } else { change() }
    }
}

impl Rows for Tight {
    fn put(&self, key: &[u8], value: &[u8]) -> Result<(), String> {
        self.change(value.len(), || self.rows.put(key, value))
    }
    fn remove(&self, key: &[u8]) -> Result<(), String> {
        self.change(0, || self.rows.remove(key))
    }
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, String> {
        self.rows.get(key)
    }
    fn scan(&self, from: &[u8], to: &[u8]) -> Box<dyn Iterator<Item = Result<Row, String>> + Send> {
        self.rows.scan(from, to)
    }
    fn sync(&self) -> Result<(), String> {
        self.change(0, || self.rows.sync())
    }
    fn set_witness(&self, group: u64, bytes: &[u8]) -> Result<(), String> {
        self.change(0, || self.rows.set_witness(group, bytes))
    }
    fn witness(&self, group: u64) -> Result<Option<Vec<u8>>, String> {
        self.rows.witness(group)
    }
    fn is_broken(&self) -> bool {
        self.broken.load(SeqCst)
    }
    fn witnesses(&self) -> Result<Vec<u64>, String> {
        self.rows.witnesses()
    }
    fn create_next(&self) -> Result<Arc<dyn Rows>, String> {
        Ok(Arc::new(Self { rows: self.rows.make_next()?, free: Arc::clone(&self.free), broken: Arc::default() }))
    }
    fn install_next(&self) -> Result<(), String> {
        self.rows.install_next()?;
        self.broken.store(false, SeqCst);
        Ok(())
    }
    fn discard_next(&self) {
        self.rows.discard_next();
    }
    fn free_bytes(&self) -> Option<u64> {
        Some(self.free.load(SeqCst))
    }
    fn disk_bytes(&self) -> u64 {
        self.rows.disk_bytes()
    }
}

fn chunks(store: &CheckpointStore) -> Vec<(u128, Vec<u8>)> {
    store.load(1).unwrap().unwrap().chunks.collect::<Result<_, _>>().unwrap()
}

#[test]
fn a_checkpoint_does_not_begin_on_a_full_disk_and_is_abandoned_when_it_fills() {
    let rows = Tight::new(100 << 20);
    let store = CheckpointStore::over(Arc::new(rows.clone()));
    let mut writer = store.begin(1).unwrap();
    writer.put(1, b"one").unwrap();
    writer.commit(b"").unwrap();
    rows.free.store(RESERVED_BYTES - 1, SeqCst);
    assert!(matches!(store.begin(1).map(drop), Err(CheckpointError::NoRoom(_))));

    rows.free.store(GROWTH_RESERVED_BYTES + (1 << 20), SeqCst);
    let mut writer = store.begin(1).unwrap();
    let error = (2..100).find_map(|chunk| writer.put(chunk, &vec![1; 300_000]).err());
    assert!(matches!(error, Some(CheckpointError::NoRoom(_))), "{error:?}");
    assert!(!rows.is_broken(), "it was given up before the disk was full");
    drop(writer);
    rows.free.store(100 << 20, SeqCst);
    assert_eq!(chunks(&store), [(1, b"one".to_vec())]);
    let mut writer = store.begin(1).unwrap();
    assert!(!writer.is_full_checkpoint(), "nothing has failed");
    writer.put(2, b"two").unwrap();
    writer.commit(b"").unwrap();
    assert_eq!(chunks(&store), [(1, b"one".to_vec()), (2, b"two".to_vec())]);
}

#[test]
fn a_full_checkpoint_checks_the_room_for_all_its_data() {
    let rows = Tight::new(GROWTH_RESERVED_BYTES + (3 << 20));
    let store = CheckpointStore::over(Arc::new(rows.clone()));
    assert!(store.check_room(0).is_ok() && store.check_room(2 << 20).is_ok());
    assert!(matches!(store.check_room((2 << 20) + 2), Err(CheckpointError::NoRoom(_))));
    rows.free.store(RESERVED_BYTES - 1, SeqCst);
    assert!(matches!(store.check_room(0), Err(CheckpointError::NoRoom(_))));
    // If the free space is unknown, the checkpoint is tried.
    assert!(CheckpointStore::over(Arc::new(MemRows::new())).check_room(u64::MAX / 4).is_ok());
}

#[test]
fn after_a_failure_the_next_checkpoint_is_full() {
    let rows = Tight::new(100 << 20);
    let store = CheckpointStore::over(Arc::new(rows.clone()));
    let mut writer = store.begin(1).unwrap();
    writer.put(1, b"one").unwrap();
    writer.commit(b"").unwrap();
    // Something else fills the disk while the checkpoint is written.
    let mut writer = store.begin(1).unwrap();
    writer.put(2, b"two").unwrap();
    rows.free.store(0, SeqCst);
    assert!(writer.put(3, b"three").is_err());
    drop(writer);
    rows.free.store(100 << 20, SeqCst);
    assert_eq!(chunks(&store), [(1, b"one".to_vec())]);
    let mut writer = store.begin(1).unwrap();
    assert!(writer.is_full_checkpoint());
    writer.put(7, b"seven").unwrap();
    writer.commit(b"").unwrap();
    assert_eq!(chunks(&store), [(7, b"seven".to_vec())]);
    assert!(!store.begin(1).unwrap().is_full_checkpoint());
    // A new process finds the same.
    assert_eq!(chunks(&CheckpointStore::over(Arc::new(rows))), [(7, b"seven".to_vec())]);
}

#[test]
fn a_full_checkpoint_needs_no_room_for_the_chunks_that_it_removes() {
    let rows = Tight::new(64 << 20);
    let store = CheckpointStore::over(Arc::new(rows.clone()));
    let chunks: Vec<u128> = (0..100).collect();
    let mut writer = store.begin(7).unwrap();
    chunks.iter().for_each(|chunk| writer.put(*chunk, &[1; 10_000]).unwrap());
    writer.commit(b"all").unwrap();
    rows.free.store(RESERVED_BYTES + 100_000, SeqCst);
    assert!(!store.should_be_full(7, 100, 100), "there is no room for a second copy");
    assert!(!store.should_be_full_without(7, 1, 100, &chunks[..10]), "most chunks stay");
    assert!(store.should_be_full_without(7, 1, 100, &chunks[..98]));
}

#[test]
fn only_a_checkpoint_that_does_not_grow_takes_the_last_bytes() {
    let rows = Tight::new(64 << 20);
    let store = CheckpointStore::over(Arc::new(rows.clone()));
    let mut writer = store.begin(1).unwrap();
    writer.put(1, &vec![1; 200_000]).unwrap();
    writer.commit(b"").unwrap();

    rows.free.store(GROWTH_RESERVED_BYTES - 1, SeqCst);
    assert!(matches!(store.begin(1).map(drop), Err(CheckpointError::NoRoom(_))));
    assert!(matches!(store.begin_full(1).unwrap().put(1, &vec![2; 300_000]), Err(CheckpointError::NoRoom(_))));

    assert!(store.should_be_full(1, 0, 1));
    let mut writer = store.begin_full(1).unwrap();
    writer.put(1, &vec![3; 100_000]).unwrap();
    writer.commit(b"").unwrap();
}
