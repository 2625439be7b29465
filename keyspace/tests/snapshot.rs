//! A restored keyspace equals the original one in content and order, and behaves the same afterwards.

use crate::common::{Member, fingerprint, restore};
use proptest::prelude::*;
use quorate_keyspace::commands;
use quorate_keyspace::snapshot::{KeyStream, Restore};
use quorate_keyspace::spec::Handler;

/// Commands of all families that change a few shared keys.
fn command() -> impl Strategy<Value = String> {
    let key = || prop_oneof![(0..12u8).prop_map(|n| format!("k{n}")), (0..200u16).prop_map(|n| format!("{{t}}{n}"))];
    let value = || {
        prop_oneof![
            Just("1".to_owned()),
            Just("\"\"".to_owned()),
            Just("3.25".to_owned()),
            Just("\"\\x00\\xff\"".to_owned()),
            (0..300usize).prop_map(|n| "v".repeat(n.max(1))),
        ]
    };
    let ttl = || 1..100_000u32;
    prop_oneof![
        4 => (key(), value()).prop_map(|(k, v)| format!("SET {k} {v}")),
        3 => (key(), value(), ttl()).prop_map(|(k, v, t)| format!("SET {k} {v} PX {t}")),
        2 => (key(), value()).prop_map(|(k, v)| format!("APPEND {k} {v}")),
        1 => (key(), 0..50u8).prop_map(|(k, o)| format!("SETRANGE {k} {o} zz")),
        1 => key().prop_map(|k| format!("INCR {k}")),
        1 => (key(), ttl()).prop_map(|(k, t)| format!("PEXPIRE {k} {t}")),
        1 => key().prop_map(|k| format!("PERSIST {k}")),
        1 => key().prop_map(|k| format!("DEL {k}")),
        1 => (key(), key()).prop_map(|(a, b)| format!("RENAME {a} {b}")),
        3 => (key(), 0..20u8, value()).prop_map(|(k, f, v)| format!("HSET h{k} f{f} {v}")),
        1 => (key(), 0..20u8).prop_map(|(k, f)| format!("HDEL h{k} f{f}")),
        1 => (key(), 0..20u8).prop_map(|(k, f)| format!("HINCRBY h{k} f{f} 3")),
        2 => (key(), 0..20u8, ttl()).prop_map(|(k, f, t)| format!("HPEXPIRE h{k} {} FIELDS 1 f{f}", t / 100)),
        1 => (key(), 0..20u8).prop_map(|(k, f)| format!("HPERSIST h{k} FIELDS 1 f{f}")),
        1 => Just("HSET hbig a 1 b 2 c 3 d 4 e 5 f 6 g 7 h 8 i 9 j 10 k 11 l 12".to_owned()),
        1 => Just("SWAPDB 0 1".to_owned()),
    ]
}

fn exists(line: &str) -> bool {
    let name = line.split(' ').next().unwrap_or_default();
    commands::lookup(name.as_bytes()).is_some()
}

/// Everything that clients can see, including the order.
fn seen(member: &mut Member) -> Vec<String> {
    let mut seen = Vec::new();
    for db in 0..2 {
        member.db = db;
        for line in ["DBSIZE", "RANDOMKEY", "RANDOMKEY", "SCAN 0 COUNT 1000", "KEYS *", "HGETALL hbig"] {
            member.seed += 1;
            if exists(line) {
                seen.push(member.run(line));
            }
        }
        for n in 0..12 {
            for line in [
                "GET k",
                "PTTL k",
                "OBJECT ENCODING k",
                "HGETALL hk",
                "HLEN hk",
                "HSCAN hk 0 COUNT 3",
                "HRANDFIELD hk",
                "HPTTL hk FIELDS 3 f1 f2 f3",
            ] {
                let (name, key) = line.split_once(" k").or_else(|| line.split_once(" hk")).unwrap_or((line, ""));
                let key = if line.contains(" hk") { format!("hk{n}{key}") } else { format!("k{n}{key}") };
                if exists(name) {
                    seen.push(member.run(&format!("{name} {key}")));
                }
            }
        }
    }
    member.db = 0;
    seen
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(120))]

    #[test]
    fn a_restored_member_continues_with_the_same_state(
        before in prop::collection::vec((command(), 0..50u64), 0..150),
        after in prop::collection::vec((command(), 0..50u64), 0..60),
        limit in 0..15i64,
    ) {
        let mut member = Member::default();
        member.set("hash-max-listpack-entries", limit);
        for (line, pause) in &before {
            member.now_ms += pause;
            member.run(line);
        }
        let mut restored = member.restored();
        let view = member.keyspace.view();
        prop_assert_eq!(fingerprint(&view), fingerprint(&restored.keyspace.view()));
        prop_assert_eq!(view.header(), restored.keyspace.view().header());
        prop_assert_eq!(seen(&mut member), seen(&mut restored));
        for (line, pause) in &after {
            member.now_ms += pause;
            restored.now_ms += pause;
            prop_assert_eq!(member.run(line), restored.run(line), "{}", line);
        }
        member.expire_due(1000);
        restored.expire_due(1000);
        prop_assert_eq!(seen(&mut member), seen(&mut restored));
        prop_assert_eq!(fingerprint(&member.keyspace.view()), fingerprint(&restored.keyspace.view()));
        let late = member.now_ms + 1_000_000;
        prop_assert_eq!(member.keyspace.due(late, 10_000), restored.keyspace.due(late, 10_000));
        prop_assert_eq!(member.keyspace.keyspace_info(0, late), restored.keyspace.keyspace_info(0, late));
        for key in ["k1", "k2", "hk1", "{t}5"] {
            prop_assert_eq!(member.watch(key), restored.watch(key), "WATCH goes on after a restore");
        }
    }

    #[test]
    fn damaged_snapshots_are_errors_and_never_panics(
        lines in prop::collection::vec(command(), 1..60),
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        cut in any::<prop::sample::Index>(),
    ) {
        let mut member = Member::default();
        member.set("hash-max-listpack-entries", 5);
        for line in &lines {
            member.run(line);
        }
        let view = member.keyspace.view();
        let header = view.header();
        let mut bad_header = header.clone();
        for (at, byte) in &damage {
            let at = at.index(bad_header.len());
            bad_header[at] = *byte;
        }
        let _ = Restore::new(&bad_header);
        prop_assert!(Restore::new(&header[..cut.index(header.len())]).is_err());
        for (chunk, _) in view.chunks() {
            let mut bytes = Vec::new();
            view.encode(chunk, &mut bytes);
            let mut restore = Restore::new(&header).unwrap();
            prop_assert!(restore.add(chunk, &bytes[..cut.index(bytes.len())]).is_err());
            prop_assert!(restore.add(chunk ^ 1 << 97, &bytes).is_err(), "keys of another slot");
            prop_assert!(restore.add(chunk | 1 << 120, &bytes).is_err(), "no such database");
            let mut bad = bytes.clone();
            for (at, byte) in &damage {
                let at = at.index(bad.len());
                bad[at] = *byte;
            }
            // A flipped bit in a value looks like another value here; the storage's checksums detect it.
            if restore.add(chunk, &bad).is_ok() {
                prop_assert!(restore.add(chunk, &bytes).is_err(), "the same chunk twice");
            }
        }
    }
}

#[test]
fn a_snapshot_without_one_of_its_chunks_is_refused() {
    let mut member = Member::default();
    member.run("SET a 1");
    member.run("SET b 1");
    let view = member.keyspace.view();
    let mut restore = Restore::new(&view.header()).unwrap();
    let (first, _) = view.chunks().next().unwrap();
    let mut bytes = Vec::new();
    view.encode(first, &mut bytes);
    restore.add(first, &bytes).unwrap();
    assert!(restore.finish().is_err());
}

#[test]
fn the_state_includes_settings_and_time() {
    let mut member = Member::default();
    member.set("hash-max-listpack-entries", 7);
    member.run("SET a 1");
    member.now_ms -= 1000;
    let restored = member.restored();
    assert_eq!(restored.keyspace.get_setting("hash-max-listpack-entries"), Some(7));
    assert_eq!(restored.keyspace.get_setting("hash-max-ziplist-entries"), Some(7));
    assert_eq!(restored.keyspace.now_ms(), member.now_ms + 1000);
    assert_eq!(restored.keyspace.view().revision(), member.keyspace.view().revision());
    assert_eq!(restored.keyspace.databases(), 16);
}

#[test]
fn chunks_without_keys_have_no_bytes() {
    let view = Member::default().keyspace.view();
    assert_eq!(view.chunks().count(), 0);
    let mut bytes = Vec::new();
    view.encode(5, &mut bytes);
    view.encode(99 << 112, &mut bytes);
    view.encode(u128::MAX, &mut bytes);
    assert!(bytes.is_empty());
    assert_eq!(restore(&view).keys(), 0);
}

#[test]
fn the_bytes_of_a_chunk_never_change() {
    // Frozen: these bytes are on disks. Another format needs another version.
    let mut member = Member::default();
    member.run("SET a b PX 5");
    member.run("APPEND a c");
    let view = member.keyspace.view();
    let mut bytes = Vec::new();
    view.encode(15495 << 97, &mut bytes);
    assert_eq!(
        bytes,
        [
            2, 0, 0, 1, // version, keys, no levels of branches above, one key
            0x80, 129, 128, 196, 159, 5, // a string that ends; flags and second of the last write
            2, // revision
            133, 208, 149, 255, 188, 49, // end
            1, b'a', 2, b'b', b'c',
        ]
    );
    assert!(matches!(commands::lookup(b"append").map(|command| command.handler), Some(Handler::Write(_))));
}

#[test]
fn views_can_be_used_on_other_threads() {
    fn travels<T: Send + Sync + 'static>() {}
    travels::<quorate_keyspace::View>();
    travels::<quorate_keyspace::Keyspace>();
    travels::<quorate_keyspace::Garbage>();
}

#[test]
fn a_view_keeps_what_was_not_released() {
    let mut member = Member::default();
    for n in 0..3000 {
        member.db = n % 2;
        member.run(&format!("SET k{n} {n}"));
    }
    let (before, whole, mut going) =
        (fingerprint(&member.keyspace.view()), member.keyspace.view(), member.keyspace.view());
    let encoded = |view: &quorate_keyspace::View, id| {
        let mut bytes = Vec::new();
        view.encode(id, &mut bytes);
        bytes
    };
    let chunks: Vec<u128> = whole.chunks().map(|(id, _)| id).collect();
    for (at, id) in chunks.iter().enumerate() {
        assert_eq!(encoded(&going, *id), encoded(&whole, *id));
        if at % 7 == 0 {
            going.release(*id);
            assert_eq!(encoded(&going, *id), b"", "it is gone");
        }
    }
    going.release(u128::MAX);
    assert_eq!(going.chunks().count(), 0);
    assert_eq!((fingerprint(&whole), fingerprint(&member.keyspace.view())), (before.clone(), before));
}

#[test]
fn a_stream_of_keys_has_each_key_once_and_misses_no_chunk() {
    let mut member = Member::default();
    for n in 0..100 {
        member.run(&format!("SET {{t}}{n} {}", "v".repeat(500)));
        member.run(&format!("HSET {{t}}large{} {n} {}", n % 2, "v".repeat(500)));
    }
    member.db = 1;
    member.run("SET other 1");
    let (view, mut ids) = (member.keyspace.view(), Vec::new());
    while let next @ [_, ..] = &view.next_chunks(ids.last().copied(), 1)[..] {
        ids.extend(next);
    }
    assert_eq!(Vec::from_iter(view.chunks().map(|(id, _)| id)), ids);
    assert!(ids.len() > 8, "the slot and its large values have only {} chunks", ids.len());
    let read = |omitted: Option<&u128>| {
        let (mut stream, mut keys) = (KeyStream::new(&view.header())?, [0; 2]);
        for id in ids.iter().filter(|id| Some(*id) != omitted) {
            let mut bytes = Vec::new();
            view.encode(*id, &mut bytes);
            stream.add(*id, &bytes, &mut |key| keys[usize::from(key.db())] += 1)?;
        }
        stream.finish(&mut |key| keys[usize::from(key.db())] += 1).map(|rest| (keys, rest.keys()))
    };
    assert_eq!(read(None).unwrap(), ([102, 1], 0));
    assert!(ids.iter().all(|id| read(Some(id)).is_err()));
}
