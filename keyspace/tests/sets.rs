//! Set commands whose replies depend on randomness, on the form of the set, or on earlier commands.

use std::collections::{BTreeMap, BTreeSet};

use crate::common::{Member, chi_square, fingerprint};
use proptest::prelude::*;
use quorate_keyspace::{LEVEL, UnitKind, encode_level_unit};

fn strings(reply: &str) -> Vec<String> {
    let lines: Vec<&str> = reply.split("\\r\\n").collect();
    lines.windows(2).filter(|two| two[0].starts_with('$')).map(|two| two[1].to_owned()).collect()
}

const FORMS: [&str; 3] = ["intset", "listpack", "hashtable"];

/// A set of ten members in one of the three forms.
fn ten(form: &str) -> Member {
    let mut member = Member::default();
    if form == "hashtable" {
        member.set("set-max-listpack-entries", 2);
    }
    for n in 0..10 {
        member.run(&if form == "intset" { format!("SADD s {n}") } else { format!("SADD s member{n}") });
    }
    member.expect("OBJECT ENCODING s", &format!("${}\r\n{form}\r\n", form.len()));
    member
}

#[test]
fn random_members_are_fair() {
    for form in FORMS {
        for (line, each) in [
            ("SRANDMEMBER s", 1),
            ("SRANDMEMBER s -3", 3),
            ("SRANDMEMBER s 1", 1),
            ("SRANDMEMBER s 8", 8),
            ("SPOP s", 1),
            ("SPOP s 1", 1),
            ("SPOP s 7", 7),
        ] {
            let whole = ten(form);
            let mut seen = BTreeMap::new();
            for seed in 0..2000 {
                let mut member = whole.restored();
                member.seed = seed;
                let members = strings(&member.run(line));
                assert_eq!(members.len(), each);
                let left = if line.starts_with("SPOP") { 10 - each } else { 10 };
                assert_eq!(member.run("SCARD s"), format!(":{left}\\r\\n"));
                members.into_iter().for_each(|member| *seen.entry(member).or_insert(0) += 1);
            }
            assert_eq!(seen.len(), 10, "{line}");
            let chi_square = chi_square(&seen);
            assert!(chi_square < 40.0, "{line} of {form}: {chi_square} of {seen:?}");
        }
    }
}

#[test]
fn popped_members_are_gone_and_the_others_stay() {
    for size in [10, 600, 5000] {
        let mut whole = Member::default();
        let all: BTreeSet<String> = (0..size).map(|n| format!("m{n}")).collect();
        for member in &all {
            whole.run(&format!("SADD s {member}"));
        }
        for count in [0, 1, 2, size / 100, size / 2, size - 1, size, size + 1] {
            let (mut member, mut other) = (whole.restored(), whole.restored());
            let reply = member.run(&format!("SPOP s {count}"));
            let popped: BTreeSet<String> = strings(&reply).into_iter().collect();
            let left: BTreeSet<String> = strings(&member.run("SMEMBERS s")).into_iter().collect();
            assert_eq!(popped.len(), count.min(size));
            assert!(popped.is_disjoint(&left));
            assert_eq!(popped.union(&left).cloned().collect::<BTreeSet<_>>(), all);
            assert_eq!(reply, other.run(&format!("SPOP s {count}")), "all members pop the same");
            assert_eq!(fingerprint(&member.keyspace.view()), fingerprint(&other.keyspace.view()));
        }
    }
}

#[test]
fn randomness_depends_only_on_the_seed() {
    for form in FORMS {
        let mut member = ten(form);
        let mut other = member.restored();
        for _ in 0..9 {
            let unit = member.unit(UnitKind::Transaction, &[], &["SRANDMEMBER s -9", "SPOP s", "SRANDMEMBER s 3"]);
            assert_eq!(member.apply(unit.clone()), other.apply(unit));
        }
    }
}

#[test]
fn the_form_follows_the_settings() {
    let mut member = Member::default();
    let numbers = |range: std::ops::Range<u32>| range.map(|n| format!(" {n}")).collect::<String>();
    for (lines, form) in [
        (vec!["SADD s 1".to_owned()], "intset"),
        (vec!["SADD s 1 x".to_owned()], "listpack"),
        (vec!["SADD s x 1".to_owned(), "SREM s x".to_owned()], "listpack"),
        (vec![format!("SADD s{}", numbers(0..512))], "intset"),
        (vec![format!("SADD s{}", numbers(0..513))], "hashtable"),
        (vec![format!("SADD s{}", numbers(0..512)), "SADD s 512".to_owned()], "hashtable"),
        (vec![format!("SADD s{}", numbers(0..512)), "SADD s 511".to_owned()], "intset"),
        (vec![format!("SADD s{}", numbers(0..127)), "SADD s x".to_owned()], "listpack"),
        (vec![format!("SADD s{}", numbers(0..128)), "SADD s x".to_owned()], "hashtable"),
        (vec![format!("SADD s x{}", numbers(0..127))], "listpack"),
        (vec![format!("SADD s x{}", numbers(0..128))], "hashtable"),
        (vec![format!("SADD s {}", "v".repeat(64))], "listpack"),
        (vec![format!("SADD s {}", "v".repeat(65))], "hashtable"),
        (vec!["SADD s 1".to_owned(), format!("SADD s {}", "v".repeat(65))], "hashtable"),
        (vec!["SADD a 1 x".to_owned(), "SADD b 1 y".to_owned(), "SINTERSTORE s a b".to_owned()], "intset"),
        (vec!["SADD a 1 2".to_owned(), "SADD b y".to_owned(), "SUNIONSTORE s a b".to_owned()], "listpack"),
    ] {
        member.run("FLUSHALL");
        for line in &lines {
            assert!(member.run(line).starts_with(':'), "{line}");
        }
        let reply = format!("${}\\r\\n{form}\\r\\n", form.len());
        assert_eq!(member.run("OBJECT ENCODING s"), reply, "{lines:?}");
        let restored = member.restored().run("OBJECT ENCODING s");
        assert_eq!(restored, reply);
    }
}

#[test]
fn small_sets_return_their_members_in_order() {
    let mut member = Member::default();
    member.run("SADD s z 10 a 9 m");
    member.run("SADD s b z");
    member.run("SREM s a");
    assert_eq!(strings(&member.run("SMEMBERS s")), ["z", "10", "9", "m", "b"]);
    member.run("SADD ints 70000 -5 3 9000000000 -70000");
    assert_eq!(strings(&member.run("SMEMBERS ints")), ["-70000", "-5", "3", "70000", "9000000000"]);
    assert_eq!(strings(&member.run("SUNION ints s"))[..5], ["-70000", "-5", "3", "70000", "9000000000"]);
    member.run("SADD ints q");
    assert_eq!(strings(&member.run("SMEMBERS ints")), ["-70000", "-5", "3", "70000", "9000000000", "q"]);
}

#[test]
fn moving_a_member_changes_only_the_sets_that_it_must() {
    let mut member = Member::default();
    member.run("SADD a 1 2");
    member.run("SADD b 2 3");
    let (a, b) = (member.watch("a"), member.watch("b"));
    for line in ["SMOVE a b 9", "SMOVE a a 1", "SADD a 1 2", "SREM a 9", "SPOP a 0"] {
        member.run(line);
        assert_eq!((member.watch("a"), member.watch("b")), (a.clone(), b.clone()), "{line}");
    }
    member.expect("SMOVE a b 2", ":1\r\n");
    assert_eq!(member.watch("b"), b, "it had the member");
    assert_ne!(member.watch("a"), a);
}

fn page(member: &mut Member, line: &str) -> (String, Vec<String>) {
    let mut found = strings(&member.run(line));
    let cursor = found.remove(0);
    (cursor, found)
}

#[test]
fn a_scan_returns_every_member_that_exists_throughout() {
    let mut member = Member::default();
    for n in 0..1000 {
        member.run(&format!("SADD s stay{n}"));
    }
    let (mut cursor, mut seen, mut round) = ("0".to_owned(), BTreeMap::new(), 0);
    loop {
        let (next, found) = page(&mut member, &format!("SSCAN s {cursor} COUNT 20"));
        assert!(found.len() < 100, "a page of {}", found.len());
        for name in found.into_iter().filter(|name| name.starts_with("stay")) {
            *seen.entry(name).or_insert(0) += 1;
        }
        cursor = next;
        if cursor == "0" {
            break;
        }
        round += 1;
        for n in 0..30 {
            member.run(&format!("SADD s come{round}:{n}"));
            member.run(&format!("SREM s come{}:{n}", round / 2));
        }
    }
    assert_eq!(seen.len(), 1000);
    assert!(seen.values().all(|times| *times == 1), "twice: {seen:?}");
    for stale in ["4294967296", "18446744073709551615"] {
        member.expect(&format!("SSCAN s {stale}"), "*2\r\n$1\r\n0\r\n*0\r\n");
    }
}

#[test]
fn results_count_against_the_memory_limit() {
    let mut member = Member::default();
    // From level 4 on, the whole transaction fails.
    member.apply(encode_level_unit(3));
    member.set("write-memory-limit", 1 << 20);
    for n in 0..12 {
        let members: String = (0..1000).map(|m| format!(" member{}", n * 1000 + m)).collect();
        assert_eq!(member.run(&format!("SADD s{members}")), ":1000\\r\\n");
    }
    let refused = "-ERR command not executed: it exceeds the memory limit";
    for line in ["SUNIONSTORE d s", "SINTERSTORE d s s", "SDIFFSTORE d s none"] {
        let replies = member.transaction(&[], &[line, line, line]);
        assert_eq!(replies.matches(refused).count(), 2, "{line}: {replies}");
        assert_eq!(member.run("SCARD d"), ":12000\\r\\n");
        member.run("DEL d");
    }
    member.run(&format!("SADD long {} {}", "x".repeat(600_000), "y".repeat(600_000)));
    assert!(member.run("SPOP long 2").starts_with(refused));
    assert!(member.run("SPOP long 1").starts_with("*1"));
    assert!(member.run("SPOP long").starts_with("$600000"));
    member.expect("EXISTS long", ":0\r\n");
}

#[test]
fn payloads_survive_a_round_trip_and_damage_is_rejected() {
    for (form, members) in [
        ("intset", (0..100).map(|n| n.to_string()).collect::<Vec<_>>()),
        ("intset", vec!["1".into(), "70000".into(), "-9000000000".into()]),
        ("listpack", (0..100).map(|n| format!("m{n}")).collect()),
        ("listpack", vec!["x".into(), "1".into(), "70000".into()]),
        ("hashtable", (0..3000).map(|n| format!("m{n}")).collect()),
    ] {
        let mut member = Member::default();
        member.apply(encode_level_unit(LEVEL));
        member.run(&format!("SADD s {}", members.join(" ")));
        let payload = member.keyspace.portable(&member.moment(), 0, b"s").unwrap().payload();
        let restore = |payload: &[u8]| vec![b"RESTORE".to_vec(), b"t".to_vec(), b"0".to_vec(), payload.to_vec()];
        assert_eq!(member.run_args(&restore(&payload)), "+OK\\r\\n");
        assert_eq!(member.run("SMEMBERS t"), member.run("SMEMBERS s"));
        assert_eq!(member.run("OBJECT ENCODING t"), format!("${}\\r\\n{form}\\r\\n", form.len()));
        member.run("DEL t");
        for at in 0..payload.len().min(100) {
            let mut damaged = payload.clone();
            damaged[at] ^= 0x55;
            assert!(member.run_args(&restore(&damaged)).starts_with("-ERR"), "byte {at}");
        }
    }
}

/// The replies of DUMP of a Redis 7.2.6.
#[test]
fn payloads_of_redis_are_restored() {
    for (payload, form, members) in [
        ("0b0e02000000030000000100020003000b00ccdde19190f1a492", "intset", "1 2 3"),
        ("0b18080000000200000000e68ee7fdffffff01000000000000000b001bfa2d75840da978", "intset", "-9000000000 1"),
        ("14191900000004008178020101f270110104866d656d62657207ff0b00de8295378fb42322", "listpack", "x 1 70000 member"),
        ("02020162c3094064017979e057000179790b0084b89e50e69c84b7", "hashtable", &format!("b {}", "y".repeat(100))),
    ] {
        let mut member = Member::default();
        member.apply(encode_level_unit(LEVEL));
        let payload: Vec<u8> =
            (0..payload.len()).step_by(2).map(|at| u8::from_str_radix(&payload[at..at + 2], 16).unwrap()).collect();
        let restore = vec![b"RESTORE".to_vec(), b"s".to_vec(), b"0".to_vec(), payload];
        assert_eq!(member.run_args(&restore), "+OK\\r\\n");
        assert_eq!(member.run("OBJECT ENCODING s"), format!("${}\\r\\n{form}\\r\\n", form.len()));
        let mut found = strings(&member.run("SMEMBERS s"));
        if form == "hashtable" {
            found.sort();
        }
        assert_eq!(found.join(" "), members);
    }
}

/// Members that fall into all forms, with many in common.
fn members() -> impl Strategy<Value = Vec<String>> {
    let member = prop_oneof![
        4 => (-20..60i64).prop_map(|n| n.to_string()),
        2 => (0..40u8).prop_map(|n| format!("m{n}")),
        1 => (0..5u8).prop_map(|n| format!("long-member-{n}")),
    ];
    let ints = (-20..60i64).prop_map(|n| n.to_string());
    prop_oneof![prop::collection::vec(member, 0..60), prop::collection::vec(ints, 0..60)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn combinations_are_those_of_ordinary_sets(
        contents in prop::collection::vec(members(), 4),
        removed in prop::collection::vec(members(), 4),
        names in prop::collection::vec(0..5usize, 1..6),
        (ints, strings_limit) in (0..50i64, 0..50i64),
        limit in 0..20usize,
    ) {
        let mut member = Member::default();
        member.set("set-max-intset-entries", ints);
        member.set("set-max-listpack-entries", strings_limit);
        // The fifth set does not exist.
        let mut model = vec![BTreeSet::new(); 5];
        for (n, (all, removed)) in contents.iter().zip(&removed).enumerate() {
            for name in all {
                let new = model[n].insert(name.clone());
                prop_assert_eq!(member.run(&format!("SADD s{n} {name}")), format!(":{}\\r\\n", u8::from(new)));
            }
            for name in removed {
                let gone = model[n].remove(name);
                prop_assert_eq!(member.run(&format!("SREM s{n} {name}")), format!(":{}\\r\\n", u8::from(gone)));
            }
            prop_assert_eq!(member.run(&format!("SCARD s{n}")), format!(":{}\\r\\n", model[n].len()));
        }
        let keys: String = names.iter().map(|n| format!(" s{n}")).collect();
        let chosen: Vec<&BTreeSet<String>> = names.iter().map(|n| &model[*n]).collect();
        let rest = &chosen[1..];
        let union: BTreeSet<String> = chosen.iter().copied().flatten().cloned().collect();
        let common = union.iter().filter(|name| chosen.iter().all(|set| set.contains(*name))).cloned().collect();
        let difference = chosen[0].iter().filter(|name| !rest.iter().any(|set| set.contains(*name))).cloned().collect();
        for (name, expected) in [("SUNION", &union), ("SINTER", &common), ("SDIFF", &difference)] {
            let found = strings(&member.run(&format!("{name}{keys}")));
            prop_assert_eq!(found.len(), expected.len(), "{}", name);
            prop_assert_eq!(&found.into_iter().collect::<BTreeSet<_>>(), expected, "{}", name);
            let stored = member.run(&format!("{name}STORE d{keys}"));
            prop_assert_eq!(stored, format!(":{}\\r\\n", expected.len()));
            let stored: BTreeSet<String> = strings(&member.run("SMEMBERS d")).into_iter().collect();
            prop_assert_eq!(&stored, expected, "{}STORE", name);
            for one in expected {
                prop_assert_eq!(member.run(&format!("SISMEMBER d {one}")), ":1\\r\\n");
            }
        }
        let most = if limit == 0 { usize::MAX } else { limit };
        let count = member.run(&format!("SINTERCARD {}{keys} LIMIT {limit}", names.len()));
        prop_assert_eq!(count, format!(":{}\\r\\n", common.len().min(most)));
        let restored = member.restored();
        prop_assert_eq!(fingerprint(&restored.keyspace.view()), fingerprint(&member.keyspace.view()));
    }
}

#[test]
fn a_table_with_only_an_empty_member_is_restored() {
    let mut member = Member::default();
    member.run(&format!(r#"SADD s "" {}"#, "x".repeat(100)));
    member.run(&format!("SREM s {}", "x".repeat(100)));
    assert_eq!(member.run("OBJECT ENCODING s"), r"$9\r\nhashtable\r\n");
    assert_eq!(member.restored().run("SMEMBERS s"), r"*1\r\n$0\r\n\r\n");
}
