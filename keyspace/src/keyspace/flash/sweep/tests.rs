//! Each scenario passes, and fails with its deliberate fault.

use std::panic::catch_unwind;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::*;
use crate::base::mutants::{self, Mutant};
use crate::flash::MemoryStore;
use crate::{LocalFailure, Proto, Stamp, UnitHead, UnitKind, encode_entry, encode_unit};

struct Replica {
    keyspace: Keyspace,
    store: Arc<MemoryStore>,
    sweeper: Sweeper,
}

impl Replica {
    /// A replica with two keys in one leaf.
    fn new() -> Self {
        let store = Arc::new(MemoryStore::default());
        let sweeper = Sweeper::new(Flash::new(store.clone()));
        let mut replica = Self { keyspace: Keyspace::new(1, [1, 2]), store, sweeper };
        replica.run("MSET {a}1 old {a}2 old");
        replica
    }

    fn run(&mut self, line: &str) -> Bytes {
        let (args, mut entry) = (line.split(' ').collect::<Vec<_>>(), BytesMut::new());
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        encode_entry(
            Stamp { era: 0, time_ms: 1, seed: 1 },
            &[encode_unit(head, [(0, &args[..])].into_iter())],
            &mut entry,
        );
        self.keyspace.apply(&entry, true).unwrap().remove(0)
    }

    fn unload(&mut self) {
        self.keyspace.sweep(&mut self.sweeper, SweepGoal::UnloadAll);
    }
}

fn check(mutant: Mutant, scenario: fn()) {
    scenario();
    mutants::set(Some(mutant));
    let result = catch_unwind(scenario);
    mutants::set(None);
    assert!(result.is_err(), "{mutant:?} was not detected");
}

#[test]
fn a_write_during_a_flash_sweep_survives() {
    check(Mutant::StaleLeafInstalled, || {
        let mut replica = Replica::new();
        let mut batch = replica.sweeper.plan(&replica.keyspace, SweepGoal::UnloadAll).run();
        replica.run("SET {a}1 new");
        replica.keyspace.install(&mut batch);
        assert_eq!(replica.run("GET {a}1"), "$3\r\nnew\r\n");
    });
}

#[test]
fn a_view_keeps_its_flash_blocks() {
    check(Mutant::BlockFreedUnderView, || {
        let mut replica = Replica::new();
        replica.unload();
        let view = replica.keyspace.view();
        replica.run("SET {a}1 newer");
        replica.unload();
        replica.run("FLUSHALL");
        assert_eq!((view.string_len(0, b"{a}2"), replica.store.blocks()), (3, 1));
        drop(view);
        assert_eq!(replica.store.blocks(), 0);
    });
}

#[test]
fn a_quick_read_records_a_key_on_flash() {
    check(Mutant::MissCountsAsAbsent, || {
        let mut replica = Replica::new();
        replica.unload();
        let look = |key: &[u8]| without_io(|| replica.keyspace.string_len(0, key));
        assert!(look(b"{a}missing").1.is_empty());
        let (_, misses) = look(b"{a}1");
        assert!(!misses.is_empty() && replica.store.reads() == 0);
        misses.load(u64::MAX);
        assert!(matches!(look(b"{a}1"), (3, misses) if misses.is_empty()));
    });
}

#[test]
fn a_value_from_flash_keeps_the_revisions_of_its_chunks() {
    check(Mutant::ChunkRevisionsLost, || {
        let [plain, tiered] = [false, true].map(|has_flash| {
            let mut replica = Replica::new();
            for n in 0..60 {
                replica.run(&format!("HSET hash {n} {}", "x".repeat(1000)));
                if has_flash {
                    replica.unload();
                }
            }
            replica.keyspace.chunks().collect::<Vec<_>>()
        });
        assert!(plain.len() > 5);
        assert_eq!(plain, tiered);
    });
}

#[test]
fn a_damaged_flash_block_stops_the_member() {
    check(Mutant::BlockChecksumIgnored, || {
        let mut replica = Replica::new();
        replica.unload();
        replica.store.damage();
        let view = replica.keyspace.view();
        assert!(catch_unwind(|| view.string_len(0, b"{a}1")).is_err_and(|panic| panic.is::<LocalFailure>()));
    });
}
