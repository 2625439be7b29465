//! What flash reads and writes: fragments, the pages of lists and streams, and checkpoints with descriptors.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use quorate_keyspace::flash::{Flash, MemoryStore};
use quorate_keyspace::snapshot::{Description, Saving};
use quorate_keyspace::{Corrupt, Keyspace, Restore, SweepGoal, View};

use crate::common::{fingerprint, words};
use crate::flash::Tiered;

/// A checkpoint with descriptors. Each but the first is incremental.
#[derive(Default)]
pub struct Descriptors {
    header: Vec<u8>,
    revision: Option<u64>,
    rows: BTreeMap<u128, (u64, Vec<u8>)>,
    /// Keeps its blocks.
    loaded: Option<View>,
}

impl Descriptors {
    /// Writes it, and checks that it has the present state.
    pub fn take(&mut self, tiered: &mut Tiered, saving: Saving) {
        let (view, mut batches) = (tiered.member.keyspace.view(), Vec::new());
        let description = view.description(&tiered.flash);
        for change in description.changes(self.revision) {
            self.rows.retain(|id, _| !change.ids.contains(id) || change.chunks.iter().any(|(kept, _)| kept == id));
            for (id, revision) in change.chunks {
                if self.rows.get(&id).is_some_and(|(old, _)| *old == revision) {
                    continue;
                }
                let mut described = description.describe(&[id], saving).unwrap();
                let mut bytes = described.descriptors.pop().unwrap_or_default().1;
                if bytes.is_empty() {
                    view.encode(id, &mut bytes);
                }
                self.rows.insert(id, (revision, bytes));
                tiered.member.keyspace.install(&mut described.batch);
                batches.push(described);
            }
        }

        (self.header, self.revision) = (description.header(), Some(view.revision()));
        let loaded = Keyspace::from_view(&self.load(&tiered.flash));
        assert!(fingerprint(&loaded) == fingerprint(&view));
        let totals = |view: &View| (view.stored_bytes(), view.keyspace_info(0, 0));
        assert_eq!(
            (totals(&loaded), loaded.due(u64::MAX - 1, 99)),
            (totals(&view), tiered.member.keyspace.due(u64::MAX - 1, 99))
        );
        self.loaded = Some(self.load(&tiered.flash));
    }

    /// Its header and its rows, by name.
    pub fn files(&self) -> Vec<(String, Vec<u8>)> {
        let rows = self.rows.iter().map(|(id, (_, bytes))| (format!("{id:032x}"), bytes.clone()));
        [("header".to_owned(), self.header.clone())].into_iter().chain(rows).collect()
    }

    fn try_load(&self, flash: &Flash) -> Result<View, Corrupt> {
        let restore = Restore::new(Description::header_within(&self.header).unwrap())?;
        let mut restore = restore.with_descriptors(flash.clone(), flash.clone());
        self.rows.iter().try_for_each(|(id, (_, bytes))| restore.add(*id, bytes))?;
        restore.finish()
    }

    pub fn load(&self, flash: &Flash) -> View {
        self.try_load(flash).unwrap()
    }
}

/// A list and a stream of 4 MB each, on flash.
fn with_sequences() -> Tiered {
    let (mut tiered, value) = (Tiered::new(), "v".repeat(1000));
    for n in 1..=4000 {
        tiered.run(&format!("RPUSH list {n}{value}"));
        tiered.run(&format!("XADD stream {n} f {value}"));
    }
    tiered.sweep(SweepGoal::UnloadAll);
    tiered
}

/// The bytes that some work reads from flash, and writes to it.
fn traffic(tiered: &mut Tiered, work: impl FnOnce(&mut Tiered)) -> [u64; 2] {
    let before = tiered.store.bytes();
    work(tiered);
    [0, 1].map(|at| tiered.store.bytes()[at] - before[at])
}

#[test]
fn a_command_on_a_cold_list_or_stream_moves_only_its_pages() {
    let mut tiered = with_sequences();
    for line in [
        "XADD stream * f v",
        "RPUSH list v",
        "LPOP list",
        "LINDEX list 2000",
        "XRANGE stream 2000 + COUNT 3",
        "LTRIM list 999 -1",
    ] {
        let bytes = traffic(&mut tiered, |tiered| {
            assert!(!tiered.run(line).starts_with('-'));
            tiered.sweep(SweepGoal::UnloadAll);
        });
        assert!(bytes[0] > 0 && bytes.iter().all(|bytes| *bytes < 32 << 10), "{line}: {bytes:?}");
    }
    assert!(tiered.member.keyspace.flash_usage().memory() < 8_000_000 / 10);
}

#[test]
fn a_long_range_reads_its_pages_together() {
    for line in ["LRANGE list 0 -1", "XREVRANGE stream + -", "DUMP list"] {
        let mut tiered = with_sequences();
        assert!(tiered.read(&words(line)).len() > 4_000_000 / 100);
        assert!(tiered.store.reads() < 40, "{line}: {} reads", tiered.store.reads());
    }
}

#[test]
fn a_new_key_does_not_rewrite_its_leaf_and_exists_caches_nothing() {
    let mut tiered = Tiered::with_keys(40, "");
    tiered.run("SET {a}new v");
    assert!(matches!(traffic(&mut tiered, |tiered| tiered.sweep(SweepGoal::UnloadAll)), [0, 1..100]));

    assert_eq!(tiered.run("EXISTS {a}new {a}1 {a}2 {a}none"), r":3\r\n");
    assert_eq!(tiered.member.run_args(&words("EXISTS {a}3 {a}4")), r":2\r\n");
    assert_eq!(tiered.member.keyspace.flash_usage().cached, 0);
}

#[test]
fn a_checkpoint_writes_only_new_keys_and_its_restore_reads_none() {
    let (mut tiered, mut checkpoint) = (with_sequences(), Descriptors::default());
    tiered.add_split_values();
    (0..500).for_each(|n| _ = tiered.run(&format!("SET key{n} {} EX {}", "v".repeat(1000), 100 + n)));
    tiered.sweep(SweepGoal::UnloadAll);
    tiered.run("SET one more");
    assert!(traffic(&mut tiered, |tiered| checkpoint.take(tiered, Saving::Keep))[1] < 100);
    assert!(checkpoint.rows.values().map(|(_, bytes)| bytes.len()).sum::<usize>() < 8_500_000 / 50);

    let restart = |tiered: &mut Tiered| tiered.member.keyspace = Keyspace::from_view(&checkpoint.load(&tiered.flash));
    assert_eq!(traffic(&mut tiered, restart), [0, 0]);
}

#[test]
fn a_checkpoint_copies_the_blocks_of_another_store() {
    let mut tiered = with_sequences();
    tiered.add_split_values();
    tiered.run("MSET a 1 b 2");
    tiered.sweep(SweepGoal::UnloadAll);
    tiered.flash = Flash::new(Arc::new(MemoryStore::default()));
    Descriptors::default().take(&mut tiered, Saving::Keep);
    assert_eq!(tiered.store.blocks(), 0);
}

#[test]
fn a_large_value_counts_as_index_until_it_is_told_to_move() {
    let mut tiered = Tiered::new();
    (0..17).for_each(|_| _ = tiered.run(&format!("APPEND large {}", "x".repeat(1 << 20))));
    tiered.sweep(SweepGoal::UnloadAll);
    assert!(tiered.member.keyspace.flash_usage().fixed > 17 << 20);

    let mut sweeper = quorate_keyspace::Sweeper::new(tiered.flash.clone());
    sweeper.take_large_values(true);
    tiered.member.keyspace.sweep(&mut sweeper, SweepGoal::UnloadAll);
    assert!(tiered.member.keyspace.flash_usage().memory() < 1 << 20);
    assert_eq!(tiered.run("STRLEN large"), format!(r":{}\r\n", 17 << 20));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn no_damaged_descriptor_causes_a_panic(flips in prop::collection::vec(any::<(usize, usize, u8)>(), 100)) {
        let (mut tiered, mut checkpoint) = (Tiered::with_keys(100, "EX 100"), Descriptors::default());
        tiered.add_split_values();
        tiered.sweep(SweepGoal::UnloadAll);
        checkpoint.take(&mut tiered, Saving::Keep);
        for (row, at, bits) in flips {
            let flip = |checkpoint: &mut Descriptors| {
                let count = checkpoint.rows.len();
                let (_, bytes) = checkpoint.rows.values_mut().nth(row % count).unwrap();
                let at = at % bytes.len();
                bytes[at] ^= bits;
            };
            flip(&mut checkpoint);
            drop(checkpoint.try_load(&tiered.flash));
            flip(&mut checkpoint);
        }
    }
}
