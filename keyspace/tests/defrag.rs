//! Defragmenting reaches the memory of every type, leaves shared data in place, and changes nothing but addresses.

use std::collections::BTreeSet;

use quorate_keyspace::base::hasher::Rng;
use quorate_keyspace::{Allocation, DefragCursor, Keyspace, MoveCounts, MovePlan, SweepGoal};

use crate::common::{Member, fingerprint, words};
use crate::determinism::{lower_limits, random_call};
use crate::flash::Tiered;

/// Commands that fill a keyspace with each type. `#` is a number, and `%` has 2 KB.
const FILLS: &[&str] = &[
    "SET key# %",
    "SET {slot}# %%%%%%%%%%",
    "APPEND key# %",
    "APPEND string %",
    "HSET hash # %",
    "HSET hash # small",
    "HSET hash# field %",
    "SADD set #%",
    "ZADD zset 1 #%",
    "ZADD zset # #%",
    "RPUSH list #%",
    "XADD stream * field #%",
    "JSON.SET flat# $ [\"%\"]",
    "JSON.SET paged# $ [\"%%%%%%%%%%\"]",
    "BF.RESERVE filter# 0.01 20000",
];
const ELEMENTS: usize = 300;

/// Moves everything, and remembers the copies.
#[derive(Default)]
struct MoveAll(BTreeSet<Allocation>);

impl MovePlan for MoveAll {
    fn includes(&self, _allocation: Allocation) -> bool {
        true
    }

    fn note_copy(&mut self, copy: Allocation) {
        self.0.insert(copy);
    }
}

fn lines(fill: &str) -> impl Iterator<Item = String> {
    (0..ELEMENTS).map(move |n| fill.replace('#', &n.to_string()).replace('%', &"x".repeat(2000)))
}

/// Unlike [`Member::run`], this never moves keys to flash.
fn fill_with(member: &mut Member, fill: &str) {
    for line in lines(fill) {
        let unit = member.unit(quorate_keyspace::UnitKind::Batch, &[], &[&line]);
        let entry = member.entry(&[unit]);
        assert!(!member.keyspace.apply(&entry, true).unwrap()[0].starts_with(b"-"), "{fill}");
    }
}

fn allocations(keyspace: &Keyspace) -> BTreeSet<Allocation> {
    let mut all = BTreeSet::new();
    let mut next = Some(DefragCursor::default());
    while let Some(cursor) = next {
        next = keyspace.survey(cursor, &mut |found| assert!(found.bytes == 0 || all.insert(found), "counted twice"));
    }
    all
}

/// Returns the copies.
fn defragment(keyspace: &mut Keyspace) -> BTreeSet<Allocation> {
    let mut plan = MoveAll::default();
    let mut next = Some(DefragCursor::default());
    while let Some(cursor) = next {
        let mut counts = MoveCounts::default();
        next = keyspace.defragment(cursor, &mut plan, &mut counts);
        assert!(counts.hits < ELEMENTS as u64, "no piece has all of a large value");
    }
    plan.0
}

/// The size of some allocations, without the rows of the databases.
fn data_bytes(keyspace: &Keyspace, allocations: &BTreeSet<Allocation>) -> u64 {
    allocations.iter().map(|found| found.bytes as u64).sum::<u64>().saturating_sub(keyspace.table_bytes())
}

#[test]
fn all_memory_of_each_type_moves() {
    for fill in FILLS {
        let mut member = Member::newest();
        fill_with(&mut member, fill);
        let before = fingerprint(&member.keyspace);

        let copies = defragment(&mut member.keyspace);
        assert!(copies == allocations(&member.keyspace), "{fill}");
        let written = ELEMENTS * fill.matches('%').count() * 2000;
        assert!(data_bytes(&member.keyspace, &copies) >= written as u64 * 3 / 4, "{fill}");
        assert!(fingerprint(&member.keyspace) == before, "{fill}");
    }
}

#[test]
fn the_shadows_of_a_site_move() {
    let [mut site, _] = crate::sites::sites();
    fill_with(&mut site, "SADD set #%");
    let before = fingerprint(&site.keyspace);

    let copies = defragment(&mut site.keyspace);
    assert!(data_bytes(&site.keyspace, &copies) > ELEMENTS as u64 * 3500, "each member is also the name of a cell");
    assert!(fingerprint(&site.keyspace) == before);
}

#[test]
fn the_index_of_expiries_moves_and_keeps_its_entries() {
    let mut member = Member::newest();
    fill_with(&mut member, "SET {slot}# value EX 1#");
    let later_ms = member.now_ms + 10_000_000;
    let due = member.keyspace.due(later_ms, 1000);

    // A view shares all but the index.
    let _view = member.keyspace.view();
    assert!(!defragment(&mut member.keyspace).is_empty());
    assert_eq!(due.len(), ELEMENTS);
    assert_eq!(member.keyspace.due(later_ms, 1000), due);
}

#[test]
fn what_a_view_shares_stays_in_place() {
    for fill in FILLS {
        let mut member = Member::newest();
        fill_with(&mut member, fill);
        let _view = member.keyspace.view();
        let of_view = allocations(&member.keyspace);
        assert!(defragment(&mut member.keyspace).is_empty(), "{fill}");

        // A write copies one path, whose leaves still share their items with the view.
        member.run(&fill.replace('#', "1000"));
        let shared = &allocations(&member.keyspace) & &of_view;
        defragment(&mut member.keyspace);
        assert!(shared.is_subset(&allocations(&member.keyspace)), "{fill}");
    }
}

#[test]
fn the_caches_of_flash_move_without_io() {
    for (fill, read) in [("SET {a}# %", "GET {a}#"), ("HSET h # %", "HGET h #"), ("RPUSH l #%", "LINDEX l #")] {
        let mut tiered = Tiered::new();
        fill_with(&mut tiered.member, fill);
        tiered.sweep(SweepGoal::UnloadAll);
        lines(read).for_each(|line| _ = tiered.read(&words(&line)));

        let reads = tiered.store.reads();
        let copies = defragment(&mut tiered.member.keyspace);
        assert!(data_bytes(&tiered.member.keyspace, &copies) > ELEMENTS as u64 * 1500, "{fill}");
        assert_eq!(tiered.store.reads(), reads);
    }
}

/// What checkpoints, quotas and eviction see.
fn facts(keyspace: &Keyspace) -> impl PartialEq + use<> {
    let sizes = [keyspace.stored_bytes(), keyspace.footprint(), keyspace.heap_bytes(), keyspace.flash_usage().memory()];
    (keyspace.header(), Vec::from_iter(keyspace.chunks()), sizes)
}

#[test]
fn defragmenting_between_random_calls_changes_no_reply_revision_chunk_or_estimate() {
    for seed in 0..36 {
        let mut rng = Rng::new(seed);
        let [mut plain, mut moved] = [(); 2].map(|()| {
            let mut side = Tiered::new();
            side.add_split_values();
            if seed % 2 == 0 {
                lower_limits(&mut side.member);
            }
            side
        });
        let uses_flash = seed >= 18;
        let mut cursor = DefragCursor::default();
        let mut counts = MoveCounts::default();

        for _ in 0..150 {
            // Choosing a call can load a key from flash, so both sides choose it.
            let number = rng.next_u64();
            let [args, _] = [&plain, &moved].map(|side| random_call(&side.member, seed as usize, number));
            assert_eq!(plain.member.run_args(&args), moved.member.run_args(&args), "seed {seed}");
            if uses_flash && rng.next_u64().is_multiple_of(10) {
                plain.sweep(SweepGoal::UnloadAll);
                moved.sweep(SweepGoal::UnloadAll);
            }

            let reads = moved.store.reads();
            let keyspace = &mut moved.member.keyspace;
            for _ in 0..rng.next_u64() % 200 {
                keyspace.survey(cursor, &mut |_| ());
                cursor = keyspace.defragment(cursor, &mut MoveAll::default(), &mut counts).unwrap_or_default();
            }
            assert_eq!(moved.store.reads(), reads, "seed {seed}");
        }

        assert!(counts.hits > 0);
        assert!(facts(&plain.member.keyspace) == facts(&moved.member.keyspace), "seed {seed}");
        assert!(fingerprint(&plain.member.keyspace) == fingerprint(&moved.member.keyspace), "seed {seed}");
    }
}
