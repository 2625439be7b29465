//! Pages of SCAN outside the log, in a shard with a locked slot.

use quorate_keyspace::steps::Step;
use quorate_keyspace::{Budget, Probe, ShardLock, UnitKind, slot_of};

use crate::common::Member;
use crate::list_ends::step;
use crate::moves::release;

const BUDGET: Budget = Budget { steps: 1000, bytes: 1000, first_bytes: 1000, must: true, may_need_memory: true };

/// A shard with the keys `b` and `c`, in that order of their slots. The latter is locked.
fn locked_shard() -> Member {
    let mut shard = Member::newest();
    shard.run("MSET b 1 c 1");
    release(&mut shard);

    let part = shard.unit(UnitKind::Transaction, &[], &[]);
    let lock = ShardLock { coordinator: 1, slots: Some(vec![slot_of(b"c")]), part: &part, ..ShardLock::default() };
    step(&mut shard, &Step::TakeLock(9, lock, Vec::new()));
    assert!(shard.keyspace.has_locks());
    shard
}

#[test]
fn a_page_ends_before_a_locked_slot() {
    let shard = locked_shard();
    let unit = shard.unit(UnitKind::Batch, &[], &["SCAN 0"]);
    let (_, reply) = shard.keyspace.read_unit(&shard.moment(), &unit, BUDGET).unwrap();

    let cursor = (u64::from(slot_of(b"c")) << 32).to_string();
    assert_eq!(reply, format!("*2\r\n${}\r\n{cursor}\r\n*1\r\n$1\r\nb\r\n", cursor.len()));
}

#[test]
fn a_probe_reports_a_locked_slot_only_if_its_page_includes_that() {
    let shard = locked_shard();
    for (line, is_locked) in [("SCAN 0", true), ("SCAN 0 COUNT 1", false)] {
        let unit = Probe::unit(&shard.unit(UnitKind::Batch, &[], &[line]));
        let (_, mut reply) = shard.keyspace.read_unit(&shard.moment(), &unit, BUDGET).unwrap();
        assert_eq!(Probe::take(&mut reply).unwrap().changed_at == Probe::LOCKED, is_locked, "{line}");
    }
}
