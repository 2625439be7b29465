//! Locks that report the size of large values instead of copying them.

use quorate_keyspace::steps::{Step, StepReply};
use quorate_keyspace::{ShardLock, UnitKind, slot_of};

use crate::common::Member;
use crate::formats::golden;
use crate::list_ends::step;

fn lock_of_list(part: &[u8], max_bytes: u64) -> Step<'_> {
    let lock =
        ShardLock { coordinator: 1, slots: Some(vec![slot_of(b"list")]), gathers: true, part, ..ShardLock::default() };
    Step::TakeLockIfSmall { id: 9, lock, keys: vec![b"list"], max_bytes }
}

#[test]
fn a_large_value_is_neither_locked_nor_copied() {
    let mut shard = Member::newest();
    shard.run(&format!("RPUSH list {}", "x".repeat(100_000)));
    let part = shard.unit(UnitKind::Transaction, &[], &[]);

    let StepReply::TooLarge(bytes) = step(&mut shard, &lock_of_list(&part, 1000)) else { panic!("it was copied") };
    assert!((100_000..101_000).contains(&bytes), "{bytes}");
    assert!(!shard.keyspace.has_locks());

    let granted = step(&mut shard, &lock_of_list(&part, bytes));
    assert!(matches!(granted, StepReply::Granted { values: Some(values), .. } if values.len() > 100_000));
    assert!(shard.keyspace.has_locks());
}

#[test]
fn the_format_of_a_sized_lock_is_written_unchanged() {
    let files = [("step".to_owned(), lock_of_list(b"part", 65_536).encode().to_vec())];
    golden::check("a sized lock", include_str!("../../tests/formats/sized-lock-v7.hex"), &files);
}
