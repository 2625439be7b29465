//! Entries and long reads drop what they have loaded from flash, and no result shows it. Large values leave memory when
//! they are idle.

use bytes::Bytes;
use proptest::prelude::*;
use quorate_keyspace::flash::{LoadLimits, without_io};
use quorate_keyspace::{
    Budget, Keyspace, Proto, ReplyBuf, SweepGoal, Sweeper, UnitHead, UnitKind, View, encode_setting_unit, encode_unit,
};

use crate::chunking::Checkpoint;
use crate::common::{fingerprint, shown};
use crate::determinism::random_call;
use crate::flash::Tiered;

const KEYS: usize = 30;
const VALUE_BYTES: u64 = 30_000;
const LIMITS: LoadLimits =
    LoadLimits { shared_bytes: 0, private_bytes: 2 * VALUE_BYTES, repeated_bytes: 0, unforeseen_bytes: u64::MAX };
const LONG: Budget = Budget { steps: 1000, bytes: 1 << 30, first_bytes: 1 << 30, must: true, may_need_memory: true };
/// For each way to be on flash: a write that builds the key `#` of elements `$`, and a read of all of it.
const SHAPES: [(&str, &str); 3] = [("HSET # $ v", "HGETALL #"), ("RPUSH # $", "LRANGE # 0 -1"), ("SET # $$", "GET #")];

fn with_cold_values(write: &str) -> Tiered {
    let mut tiered = Tiered::new();
    tiered.apply(encode_setting_unit("script-work-limit", 1000));
    for line in for_each_key(write) {
        for element in 0..10 {
            tiered.run(&line.replace('$', &format!("{element:x<3000}")));
        }
    }
    tiered.sweep(SweepGoal::UnloadAll);
    tiered
}

fn for_each_key(line: &str) -> Vec<String> {
    (0..KEYS).map(|key| line.replace('#', &key.to_string())).collect()
}

fn unit_of(tiered: &Tiered, kind: UnitKind, lines: &[String]) -> Bytes {
    tiered.member.unit(kind, &[], &Vec::from_iter(lines.iter().map(String::as_str)))
}

fn read_within(tiered: &Tiered, limits: LoadLimits, most_bytes: u64, unit: &[u8]) -> Bytes {
    let mut out = ReplyBuf::new(Proto::Resp2);
    let reserve = |bytes| bytes <= most_bytes;
    tiered.member.keyspace.read_unit_within(limits, &reserve, &tiered.member.moment(), unit, LONG, &mut out).unwrap();
    out.take()
}

fn cached_keys(view: &View) -> usize {
    (0..KEYS).filter(|key| without_io(|| view.string_len(0, key.to_string().as_bytes())).1.is_empty()).count()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn unloading_between_commands_changes_no_reply_chunk_or_charge(
        focus in 0..7usize,
        units in prop::collection::vec((prop::collection::vec(any::<u64>(), 1..25), 0..3u8), 1..8),
    ) {
        let mut plain = Tiered::new();
        let mut tiered = Tiered::new();
        let mut checkpoint = Checkpoint::default();
        plain.add_split_values();
        tiered.add_split_values();

        for (numbers, choice) in units {
            let mut calls = Vec::from_iter(numbers.iter().map(|number| random_call(&plain.member, focus, *number)));
            let kind = if choice == 0 { UnitKind::Batch } else { UnitKind::Transaction };
            let is_rolled_back = choice == 2;
            if is_rolled_back {
                calls.push(["EVAL", "while true do end", "0"].map(Vec::from).into());
            }
            let head = UnitHead { kind, proto: Proto::Resp2, watches: &[] };
            let unit = encode_unit(head, calls.iter().map(|args| (0, &args[..])));

            tiered.sweep(SweepGoal::UnloadAll);
            tiered.member.keyspace.limit_loads(tiered.flash.clone(), LoadLimits::default());
            assert_eq!(plain.apply(unit.clone()), tiered.apply(unit));
            assert_eq!(plain.member.keyspace.stored_bytes(), tiered.member.keyspace.stored_bytes());
            checkpoint.take(&tiered.member.keyspace);
        }

        let expected = fingerprint(&plain.member.keyspace);
        assert!(fingerprint(&tiered.member.keyspace) == expected);
        assert!(fingerprint(&checkpoint.load().unwrap()) == expected);
        assert_eq!(tiered.member.keyspace.flash_usage().on_flash, Keyspace::from_view(&tiered.member.keyspace).flash_usage().on_flash);
    }
}

#[test]
fn an_entry_keeps_only_its_last_keys() {
    for (write, read) in SHAPES {
        for line in [write, read] {
            let mut tiered = with_cold_values(write);
            let before = tiered.member.keyspace.view();
            let cached_before = cached_keys(&before);

            tiered.member.keyspace.limit_loads(tiered.flash.clone(), LIMITS);
            tiered.apply(unit_of(&tiered, UnitKind::Transaction, &for_each_key(line)));

            let usage = tiered.member.keyspace.flash_usage();
            assert!(usage.resident + usage.cached < 5 * VALUE_BYTES + 10_000, "{line}: {usage:?}");
            assert_eq!(cached_keys(&before), cached_before, "{line} has filled the caches of a view");
        }
    }
}

#[test]
fn a_long_read_keeps_only_its_last_keys() {
    for (write, read) in SHAPES {
        let tiered = with_cold_values(write);
        let unit = unit_of(&tiered, UnitKind::Transaction, &for_each_key(read));
        let reply = read_within(&tiered, LIMITS, LIMITS.private_bytes, &unit);

        let keyspace = &tiered.member.keyspace;
        assert!(keyspace.flash_usage().cached < 3 * VALUE_BYTES, "{read}");
        assert!(reply == keyspace.read_unit(&tiered.member.moment(), &unit, LONG).unwrap().1, "{read}");
    }
}

#[test]
fn a_loop_over_a_few_values_stops_loading_them() {
    let tiered = with_cold_values("HSET # $ v");
    let script = r#"EVAL "for i = 1, 500 do redis.call('hlen', i % 5) end return 1" 0"#;
    let unit = tiered.member.unit(UnitKind::Batch, &[], &[script]);

    let limits = LoadLimits { repeated_bytes: 10 * VALUE_BYTES, ..LIMITS };
    assert_eq!(read_within(&tiered, limits, u64::MAX, &unit), ":1\r\n");
    assert!(tiered.flash.loads() <= 10, "{}", tiered.flash.loads());
}

#[test]
fn a_read_whose_keys_do_not_fit_fails_before_it_loads_them() {
    let tiered = with_cold_values("SADD # $");
    let read = |line| {
        shown(&read_within(&tiered, LIMITS, 2 * VALUE_BYTES, &tiered.member.unit(UnitKind::Batch, &[], &[line])))
    };

    assert!(read("SINTERCARD 3 0 1 2").starts_with("-OOM"));
    assert!(read(r#"EVAL "return redis.call('sunion', 0, 1, 2)" 0"#).starts_with("-OOM"));
    assert_eq!(read("TOUCH 0 1 2"), r":3\r\n");
    assert_eq!(tiered.flash.loads(), 0);
    assert_eq!(read("SINTERCARD 3 0 0 0"), r":10\r\n");
}

#[test]
fn a_read_of_too_many_pages_stops_and_the_next_one_runs() {
    let tiered = with_cold_values("RPUSH list $");
    let limits = LoadLimits { unforeseen_bytes: VALUE_BYTES, ..LIMITS };
    for line in ["LRANGE list 0 -1", r#"EVAL "return redis.call('lrange', 'list', 0, -1)" 0"#] {
        let unit = tiered.member.unit(UnitKind::Transaction, &[], &[line, "LLEN list"]);
        let reply = read_within(&tiered, limits, u64::MAX, &unit);
        assert!(reply.starts_with(b"*2\r\n-OOM") && reply.ends_with(b"limit\r\n:300\r\n"), "{line}");
    }
}

#[test]
fn watching_a_split_value_does_not_load_it() {
    let tiered = with_cold_values("HSET # $ v");
    assert!(tiered.member.watch("0").revision > 0);
    assert_eq!(tiered.flash.loads(), 0);
}

#[test]
fn a_large_value_stays_in_memory_only_while_it_is_used() {
    let mut tiered = Tiered::new();
    let mut sweeper = Sweeper::of_large_values(tiered.flash.clone());
    (0..17).for_each(|_| _ = tiered.run(&format!("APPEND large {}", "x".repeat(1 << 20))));
    let mut stays_after = |line: &str| {
        tiered.run(line);
        tiered.sweep(SweepGoal::UnloadAll);
        tiered.member.keyspace.sweep(&mut sweeper, SweepGoal::UnloadUnused);
        tiered.member.keyspace.flash_usage().large > 0
    };

    for line in ["APPEND large x", "STRLEN large"] {
        assert!((0..3).all(|_| stays_after(line)), "{line}");
        assert!(!stays_after("GET other"), "{line}");
    }
    assert_eq!(tiered.flash.loads(), 1);
}

#[test]
fn the_size_of_the_data_includes_large_elements_of_every_type() {
    for write in [
        "HSET # $ v",
        "HSETEX # EX 1000 FIELDS 1 $ v",
        "SADD # $",
        "ZADD # 1 $",
        "APPEND # $",
        "XADD # * f $",
        "RPUSH # $",
    ] {
        let mut tiered = with_cold_values(write);
        for goal in [SweepGoal::UnloadAll, SweepGoal::LoadAll] {
            tiered.sweep(goal);
            let bytes = tiered.member.keyspace.data_bytes() / KEYS as u64;
            assert!((VALUE_BYTES..3 * VALUE_BYTES).contains(&bytes), "{write}: {bytes} after {goal:?}");
        }
    }

    let mut sparse = Tiered::new();
    sparse.run("SETRANGE sparse 100000000 x");
    assert!(sparse.member.keyspace.data_bytes() < VALUE_BYTES);
}
