//! Keys on flash behave like keys in memory, and only what needs their data reads the store.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_keyspace::effects::event;
use quorate_keyspace::eviction::POLICIES;
use quorate_keyspace::export::{Export, Target};
use quorate_keyspace::flash::{Flash, MemoryStore, try_without_io, without_io};
use quorate_keyspace::snapshot::Saving;
use quorate_keyspace::spec::Handler;
use quorate_keyspace::steps::Step;
use quorate_keyspace::{
    ALL_BUCKETS, Applied, ApplyOptions, Budget, Evictor, Interests, Keyspace, LEVEL, Move, Proto, SweepGoal, Sweeper,
    UnitHead, UnitKind, View, commands, encode_expire_unit, encode_level_unit, encode_setting_unit, encode_unit,
};

use crate::chunking::Checkpoint;
use crate::common::{Member, fingerprint, restore_to, shown, words};
use crate::determinism::random_call;
use crate::flash_blocks::Descriptors;

/// A member whose keys move only when the test sweeps.
pub struct Tiered {
    pub member: Member,
    pub store: Arc<MemoryStore>,
    pub flash: Flash,
    sweeper: Sweeper,
}

fn unit_of(args: &[Vec<u8>]) -> Bytes {
    encode_unit(UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] }, [(0, args)].into_iter())
}

impl Tiered {
    pub fn new() -> Self {
        Self::at_level(LEVEL)
    }

    pub fn at_level(level: u8) -> Self {
        let store = Arc::new(MemoryStore::default());
        let flash = Flash::new(store.clone());
        let mut new = Self { member: Member::default(), store, sweeper: Sweeper::new(flash.clone()), flash };
        new.apply(encode_level_unit(level));
        new.apply(encode_setting_unit("script-work-limit", 1));
        new
    }

    /// The effects include the charges of the calls of scripts.
    pub fn apply(&mut self, unit: Bytes) -> Applied {
        let effects = Interests::events(event::ALL).and(Interests::CHANGES);
        let entry = self.member.entry(&[unit]);
        self.member.keyspace.apply_with(&entry, ApplyOptions { replies: true, effects, ..Default::default() }).unwrap()
    }

    pub fn run(&mut self, line: &str) -> String {
        shown(&self.apply(unit_of(&words(line))).replies[0])
    }

    /// Reads like the executor: without IO, again after loading the misses, and then as a long read.
    pub fn read(&mut self, args: &[Vec<u8>]) -> String {
        for _ in 0..2 {
            let reads = self.store.reads();
            let attempt = try_without_io(|| self.member.run_args(args));
            assert_eq!(self.store.reads(), reads);
            match attempt {
                Ok(reply) => return reply,
                Err(misses) => misses.load(u64::MAX),
            }
        }
        self.member.run_args(args)
    }

    pub fn sweep(&mut self, goal: SweepGoal) {
        self.member.keyspace.sweep(&mut self.sweeper, goal);
    }

    /// Moves all blocks.
    pub fn clean(&mut self) {
        self.store.retire_all();
        let (mut sweeper, mut is_done) = (Sweeper::new(self.flash.clone()), false);
        while !is_done {
            let plan = sweeper.plan_cleaning(&self.member.keyspace);
            is_done = plan.ends_circle();
            self.member.keyspace.install(&mut plan.run());
        }
    }

    /// A member with this many keys in one slot, all on flash.
    pub fn with_keys(keys: usize, options: &str) -> Self {
        let mut new = Self::new();
        (0..keys).for_each(|n| _ = new.run(&format!("SET {{a}}{n} {} {options}", "v".repeat(100))));
        new.sweep(SweepGoal::UnloadAll);
        new
    }

    /// Adds a split value of each type, under names that random calls use.
    pub fn add_split_values(&mut self) {
        let long = "x".repeat(3000);
        for n in 0..8 {
            for line in [
                "APPEND string1 #",
                "RPUSH list1 #",
                "SADD set1 #",
                "ZADD sorted-set1 1 #",
                "HSET hash1 # v",
                "XADD stream1 * f #",
            ] {
                self.run(&line.replace('#', &format!("{n}{long}")));
            }
        }
    }
}

fn export(view: &View) -> Vec<u8> {
    let mut file = Vec::new();
    _ = Export::new(view, Target::Redis, true).write(&mut |piece| {
        file.extend_from_slice(piece);
        ControlFlow::Continue(())
    });
    file
}

/// Runs the same calls with and without flash. After each, a number below 100 chooses what happens to the keys.
fn compare(mut plain: Tiered, mut tiered: Tiered, steps: &[(u64, u64)], call: impl Fn(&Member, u64) -> Vec<Vec<u8>>) {
    let (mut checkpoint, mut described) = (Checkpoint::default(), Descriptors::default());
    for (number, choice) in steps {
        let args = call(&plain.member, *number);
        let line: Vec<_> = args.iter().take(8).map(|arg| shown(&arg[..arg.len().min(30)])).collect();
        let slices: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let is_read = commands::lookup_full(&slices).is_ok_and(|(found, _)| matches!(found.handler, Handler::Read(_)));
        // The idle time is local to a member.
        if is_read && number % 2 == 0 && args[0] != b"object" {
            assert_eq!(plain.read(&args), tiered.read(&args), "{line:?}");
        } else {
            assert_eq!(plain.apply(unit_of(&args)), tiered.apply(unit_of(&args)), "{line:?}");
        }
        plain.member.now_ms += choice;
        tiered.member.now_ms += choice;
        match choice {
            0..38 => tiered.sweep(SweepGoal::UnloadAll),
            38..42 => tiered.clean(),
            42..48 => described.take(&mut tiered, if choice % 2 == 0 { Saving::Keep } else { Saving::Unload }),
            48..50 => {
                described.take(&mut tiered, Saving::Keep);
                tiered.member.keyspace = Keyspace::from_view(&std::mem::take(&mut described).load(&tiered.flash));
                checkpoint = Checkpoint::default();
            }
            50..75 => tiered.sweep(SweepGoal::UnloadUnused),
            75..77 => tiered.sweep(SweepGoal::LoadAll),
            77..79 => {
                let view = restore_to(&tiered.member.keyspace, Some(&tiered.flash));
                (tiered.member.keyspace, checkpoint) = (Keyspace::from_view(&view), Checkpoint::default());
                described = Descriptors::default();
            }
            79..84 => {
                let [due, other] = [&plain, &tiered].map(|side| side.member.keyspace.due(side.member.now_ms, 20));
                assert_eq!(due, other);
                let unit = encode_expire_unit(due.iter().map(|(db, key)| (*db, &key[..])));
                assert_eq!(plain.apply(unit.clone()), tiered.apply(unit));
            }
            84..92 => _ = checkpoint.take(&tiered.member.keyspace),
            _ => {}
        }
        assert_eq!(plain.member.keyspace.stored_bytes(), tiered.member.keyspace.stored_bytes(), "{line:?}");
    }
    // A removed value keeps its blocks and its cache until it is freed.
    tiered.member.keyspace.take_garbage();
    drop(described);
    tiered.sweep(SweepGoal::UnloadAll);
    checkpoint.take(&tiered.member.keyspace);
    let (one, other) = (plain.member.keyspace.view(), tiered.member.keyspace.view());
    assert_eq!(one.header(), other.header());
    assert!(fingerprint(&one) == fingerprint(&other) && fingerprint(&one) == fingerprint(&checkpoint.load().unwrap()));
    assert!(export(&one) == export(&other));
    let usage = other.flash_usage();
    assert_eq!((usage.resident, usage.cached), (usage.fixed, 0), "all is on flash, and scans cache nothing");
    assert_eq!(other.footprint(), Keyspace::from_view(&other).footprint());
    drop(other);
    tiered.sweep(SweepGoal::LoadAll);
    assert_eq!((tiered.member.keyspace.flash_usage().on_flash, tiered.store.blocks()), (0, 0));
    assert!(fingerprint(&one) == fingerprint(&tiered.member.keyspace));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn flash_changes_no_reply_chunk_or_charge(
        focus in 0..7usize,
        is_large in any::<bool>(),
        steps in prop::collection::vec((any::<u64>(), 0..100u64), 1..150),
    ) {
        let [plain, tiered] = [(); 2].map(|()| {
            let mut side = Tiered::new();
            if is_large {
                side.add_split_values();
            }
            side
        });
        compare(plain, tiered, &steps, |member, number| random_call(member, focus, number));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn leaves_with_stubs_split_and_merge(steps in prop::collection::vec((any::<u64>(), 0..100u64), 50..150)) {
        compare(Tiered::new(), Tiered::new(), &steps, |_, number| {
            let (first, count, size) = (number >> 8 & 255, number >> 16 & 127, (number >> 24 & 0xffff) as usize);
            let keys = |value: &str| (first..=first + count).map(|n| format!(" {{a}}{} {value}", n % 256)).collect::<String>();
            words(&match number >> 1 & 15 {
                0..4 => format!("MSET{}", keys(&"v".repeat(1 + size % 300))),
                4..11 => format!("DEL{}", keys("")),
                11 => format!("SET {{a}}{first} {} PX 900", "w".repeat(1 + size % 20_000)),
                12 => format!("MGET{}", keys("")),
                13 => format!("SCAN 0 COUNT {}", count + 1),
                14 => "KEYS *1".to_owned(),
                _ => "RANDOMKEY".to_owned(),
            })
        });
    }
}

#[test]
fn a_script_that_is_undone_right_after_a_checkpoint_leaves_the_next_one_whole() {
    let mut tiered = Tiered::new();
    let mut checkpoint = Checkpoint::default();
    tiered.run("SET counter 1");
    tiered.run("SET other 1");
    checkpoint.take(&tiered.member.keyspace);

    let endless = ["EVAL", "redis.call('INCR', 'counter') while true do end", "0"];
    tiered.apply(unit_of(&endless.map(Vec::from)));
    checkpoint.take(&tiered.member.keyspace);
    // The script is stored by now, so its second run takes no revision before the rollback.
    tiered.run("SET other 2");
    checkpoint.take(&tiered.member.keyspace);
    tiered.apply(unit_of(&endless.map(Vec::from)));
    checkpoint.take(&tiered.member.keyspace);

    assert!(fingerprint(&checkpoint.load().unwrap()) == fingerprint(&tiered.member.keyspace));
}

#[test]
fn only_a_look_at_a_split_value_loads_it() {
    let mut tiered = Tiered::new();
    tiered.add_split_values();
    tiered.sweep(SweepGoal::UnloadAll);
    for line in ["EXISTS list1", "TYPE hash1", "EXPIRE set1 100", "TTL set1", "DEL stream1", "SET string1 v", "KEYS *"]
    {
        tiered.run(line);
    }
    assert!(tiered.member.keyspace.changes(0).count() > 0);
    assert_eq!(tiered.store.reads(), 0);
    assert_eq!(tiered.read(&words("ZCARD sorted-set1")), r":8\r\n");
    assert_eq!((tiered.store.reads(), tiered.flash.loads()), (1, 1));
}

#[test]
fn the_sweep_keeps_used_keys_and_drops_the_others() {
    let mut tiered = Tiered::with_keys(500, "");
    let (hot, get) = (words("MGET {a}1 {a}2 {a}3"), words("GET {a}4"));
    tiered.read(&get);
    for _ in 0..4 {
        tiered.read(&hot);
        tiered.run("INCR {a}counter");
        tiered.run("SET {a}5 new");
        tiered.sweep(SweepGoal::UnloadUnused);
    }
    assert_eq!(tiered.flash.loads(), 5, "each key was loaded once");
    tiered.read(&get);
    assert_eq!(tiered.flash.loads(), 6);
    (0..3).for_each(|_| tiered.sweep(SweepGoal::UnloadUnused));
    let usage = tiered.member.keyspace.flash_usage();
    assert_eq!((usage.resident, usage.cached, usage.on_flash), (0, 0, tiered.member.keyspace.stored_bytes()));
}

#[test]
fn keys_stay_in_memory_while_the_store_is_full() {
    let mut tiered = Tiered::with_keys(10, "");
    tiered.run("SET {a}1 new");
    tiered.add_split_values();
    tiered.store.set_full(true);
    let (before, chunks) = (tiered.member.keyspace.flash_usage(), fingerprint(&tiered.member.keyspace));
    let mut batch = tiered.sweeper.plan(&tiered.member.keyspace, SweepGoal::UnloadAll).run();
    assert!(batch.has_failed());
    tiered.member.keyspace.install(&mut batch);
    assert_eq!(tiered.member.keyspace.flash_usage().resident, before.resident);
    assert!(fingerprint(&tiered.member.keyspace) == chunks);
    tiered.store.set_full(false);
    tiered.sweep(SweepGoal::UnloadAll);
    assert_eq!(tiered.member.keyspace.flash_usage().resident, 0);
}

#[test]
fn the_keys_of_an_entry_load_together_and_scans_read_ahead() {
    let mut tiered = Tiered::with_keys(2000, "");
    let unit = unit_of(&words(&(0..50).fold("DEL".to_owned(), |line, n| format!("{line} {{a}}{n}"))));
    let entry = tiered.member.entry(&[unit]);
    tiered.member.keyspace.misses_of_entry(&entry).load(u64::MAX);
    assert_eq!(shown(&tiered.member.keyspace.apply(&entry, true).unwrap()[0]), r":50\r\n");
    assert_eq!(tiered.store.reads(), 1);
    assert!(tiered.run("KEYS *").starts_with("*1950") && tiered.store.blocks() > 40);
    assert!(tiered.store.reads() <= 5, "{} reads", tiered.store.reads());
    let (view, reads) = (tiered.member.keyspace.view(), tiered.store.reads());
    let chunks: Vec<u128> = view.chunks().map(|(id, _)| id).collect();
    let mut blocks = view.read_ahead(&chunks);
    chunks.iter().for_each(|chunk| view.encode_from(&mut blocks, *chunk, &mut Vec::new()));
    assert_eq!(tiered.store.reads(), reads + 1);
}

#[test]
fn eviction_knows_the_use_of_keys_on_flash() {
    let (mut tiered, mut evictor) = (Tiered::with_keys(600, "EX 9000"), Evictor::new(1));
    let policy = POLICIES.iter().position(|name| *name == "volatile-lru").unwrap();
    tiered.apply(encode_setting_unit("maxmemory-policy", policy as i64));
    tiered.member.now_ms += 10_000;
    let used = words(&(0..200).fold("TOUCH".to_owned(), |line, n| format!("{line} {{a}}{n}")));
    tiered.read(&used);
    while tiered.member.keyspace.keys() > 400 {
        tiered.sweep(SweepGoal::UnloadAll);
        let reads = tiered.store.reads();
        let sample = evictor.sample(&tiered.member.keyspace, tiered.member.now_ms, 2000).unwrap();
        assert_eq!(tiered.store.reads(), reads);
        tiered.apply(sample.choose().unwrap());
    }
    assert_eq!(tiered.read(&used), r":200\r\n");
}

#[test]
fn a_follower_loads_a_key_that_is_read_twice_within_a_minute() {
    let [mut leader, follower] = [(); 2].map(|()| Tiered::with_keys(1, ""));
    leader.apply(encode_setting_unit("flash-ram", 1 << 30));
    for (pause_ms, is_loaded) in [(1000, false), (100_000, false), (5000, true)] {
        leader.member.now_ms += pause_ms;
        let budget = Budget { steps: 1000, bytes: 1000, first_bytes: 1000, must: true, may_need_memory: true };
        let moment = leader.member.moment();
        leader.member.keyspace.read_unit(&moment, &unit_of(&words("GET {a}0")), budget).unwrap();
        let use_of_key = moment.take_uses()[0];
        let ((), misses) = without_io(|| follower.member.keyspace.merge_use(&use_of_key, leader.member.now_ms));
        assert_eq!(!misses.is_empty(), is_loaded, "after {pause_ms} ms");
    }
}

#[test]
fn blocks_and_their_memory_follow_a_move() {
    let (mut source, mut target) = (Tiered::with_keys(100, ""), Tiered::new());
    target.member = Member::over(Keyspace::new(16, [7, 11]).without_buckets());
    target.apply(source.member.keyspace.founding().unwrap().encode());
    source.read(&words("GET {a}1"));
    let before = source.member.keyspace.flash_usage();
    source.apply(Step::Release(Move { number: 1, to: 2, buckets: ALL_BUCKETS, is_first: true }).encode());
    target.member.keyspace.offer(source.member.keyspace.take_parcel(1).unwrap());
    target.apply(Step::Adopt(source.member.keyspace.adoption(1, &mut Vec::new()).unwrap()).encode());
    assert_eq!((target.member.keyspace.flash_usage(), source.member.keyspace.flash_usage().memory()), (before, 0));
    assert_eq!((source.store.reads(), target.run("STRLEN {a}2")), (1, r":100\r\n".to_owned()));
}

#[test]
fn colocation_rules_change_within_the_budget() {
    let [plain, tiered] = [false, true].map(|has_flash| {
        let mut side = Tiered::new();
        side.apply(encode_setting_unit("flash-ram", 20_000));
        side.add_split_values();
        (0..300).for_each(|n| _ = side.run(&format!("SET s{n} {} EX 9000", "v".repeat(100))));
        if has_flash {
            side.sweep(SweepGoal::UnloadAll);
        }
        assert_eq!(side.apply(Step::Colocate(vec!["s".to_owned()]).encode()).replies[0], "+OK\r\n");
        side
    });
    let (keyspace, usage) = (&tiered.member.keyspace, tiered.member.keyspace.flash_usage());
    assert!((1..=10_000).contains(&usage.resident) && tiered.flash.loads() == 0, "{usage:?}");
    assert!(fingerprint(&plain.member.keyspace) == fingerprint(keyspace));
    assert_eq!(usage.on_flash, Keyspace::from_view(keyspace).flash_usage().on_flash);
}

#[test]
fn the_gaps_of_a_sparse_string_take_neither_memory_nor_flash() {
    let mut tiered = Tiered::new();
    for line in ["SETRANGE small 100000000 x", &format!("SETRANGE split 100000000 {}", "x".repeat(20_000))] {
        tiered.run(line);
    }
    let resident = tiered.member.keyspace.flash_usage().resident;
    assert!((20_000..30_000).contains(&resident), "{resident}");
    tiered.sweep(SweepGoal::UnloadAll);
    assert_eq!([tiered.run("STRLEN small"), tiered.run("STRLEN split")], [r":100000001\r\n", r":100020000\r\n"]);
    let (keyspace, usage) = (&tiered.member.keyspace, tiered.member.keyspace.flash_usage());
    assert!(usage.resident == 0 && (20_000..30_000).contains(&usage.on_flash), "{usage:?}");
    assert!(usage.cached < 30_000 && keyspace.footprint() < 30_000 && keyspace.stored_bytes() > 200_000_000);
}

#[test]
fn an_entry_loads_ahead_the_split_values_that_it_needs() {
    let expire = encode_expire_unit([(0, &b"hash1"[..])].into_iter());
    let commands = ["RENAME sorted-set1 other", "COPY set1 other", "MOVE string1 1", "RPUSH list1 x"]
        .map(|line| unit_of(&words(line)));
    for unit in commands.into_iter().chain([expire]) {
        let mut tiered = Tiered::new();
        tiered.add_split_values();
        ["HSET hash1 short v", "HPEXPIRE hash1 10 FIELDS 1 short"].into_iter().for_each(|line| _ = tiered.run(line));
        tiered.sweep(SweepGoal::UnloadAll);
        tiered.member.now_ms += 20;
        let entry = tiered.member.entry(&[unit]);
        tiered.member.keyspace.misses_of_entry(&entry).load(u64::MAX);
        assert_eq!(tiered.store.reads(), 1);
        tiered.member.keyspace.apply(&entry, true).unwrap();
        assert_eq!(tiered.store.reads(), 1);
    }
}

#[test]
fn the_limit_of_a_load_counts_its_keys_and_not_their_blocks() {
    let tiered = Tiered::with_keys(5000, "");
    let keyspace = &tiered.member.keyspace;
    let misses = || without_io(|| (0..500).for_each(|n| _ = keyspace.string_len(0, format!("{{a}}{n}").as_bytes()))).1;
    misses().load(1);
    assert!(!misses().is_empty());
    misses().load(100_000);
    assert!(misses().is_empty());
}

#[test]
fn a_comparison_with_a_source_caches_no_split_value() {
    let mut tiered = Tiered::new();
    tiered.add_split_values();
    let facts = |view: &View| view.stored(0, b"set1").map(|key| (key.outline(), key.bytes())).unwrap();
    let digest = |view: &View| view.stored(0, b"set1").unwrap().digest();
    let before = (facts(&tiered.member.keyspace), digest(&tiered.member.keyspace));
    tiered.sweep(SweepGoal::UnloadAll);
    let keyspace = &tiered.member.keyspace;
    assert_eq!((facts(keyspace), tiered.store.reads()), (before.0, 0));
    assert_eq!((digest(keyspace), keyspace.flash_usage().cached), (before.1, 0));
}

#[test]
fn a_member_without_a_replica_knows_that_keys_can_move_to_flash() {
    let keyspace = Tiered::with_keys(100, "").member.keyspace;
    let outline = Keyspace::new(16, [0, 0]).next_outline(&keyspace.encode_outline(0)).unwrap();
    assert_eq!((outline.stored_bytes(), outline.flash_usage().fixed), (keyspace.stored_bytes(), 0));
}
