//! Applying entries: units, transactions, time, expiry, settings, whole databases.

use crate::common::{Member, fingerprint, shown};
use bytes::{Bytes, BytesMut};
use quorate_keyspace::reply::LARGEST;
use quorate_keyspace::{
    Args, Budget, Keyspace, Moment, Proto, ReplyBuf, Stamp, UnitHead, UnitKind, commands, encode_entry,
    encode_expire_unit, encode_setting_unit, encode_unit,
};

#[test]
fn the_replies_of_a_unit_share_one_buffer_in_order() {
    let mut member = Member::default();
    let first = member.unit(UnitKind::Batch, &[], &["SET a 1", "INCR a", "GET a", "NOPE", "GET a b"]);
    let second = member.unit(UnitKind::Batch, &[], &["GET a"]);
    let entry = member.entry(&[first, second, encode_setting_unit("hash-max-listpack-entries", 3)]);
    let replies = member.keyspace.apply(&entry, true).unwrap();
    let replies: Vec<String> = replies.iter().map(|reply| shown(reply)).collect();
    assert_eq!(
        replies,
        [
            "+OK\\r\\n:2\\r\\n$1\\r\\n2\\r\\n-ERR unknown command \\'NOPE\\', with args beginning with: \\r\\n\
             -ERR wrong number of arguments for \\'get\\' command\\r\\n",
            "$1\\r\\n2\\r\\n",
            "+OK\\r\\n",
        ]
    );
}

#[test]
fn followers_without_replies_have_the_same_state() {
    let (mut leader, mut follower) = (Member::default(), Member::default());
    for line in ["SET a 1 PX 100", "APPEND b xyz", "SET a 2 GET KEEPTTL", "GETDEL b", "INCRBYFLOAT f 1.5", "INCR f"] {
        let unit = leader.unit(UnitKind::Batch, &[], &[line]);
        let entry = leader.entry(&[unit]);
        assert_eq!(leader.keyspace.apply(&entry, true).unwrap().len(), 1);
        assert!(follower.keyspace.apply(&entry, false).unwrap().is_empty());
    }
    assert_eq!(fingerprint(&leader.keyspace.view()), fingerprint(&follower.keyspace.view()));
    assert_eq!(leader.keyspace.view().header(), follower.keyspace.view().header());
}

/// Forwarded reads are answered in steps of bounded size.
#[test]
fn a_unit_of_reads_is_answered_up_to_its_budget() {
    let mut member = Member::default();
    for key in ["a", "b", "c"] {
        member.run(&format!("SETRANGE {key} 99999 x"));
    }
    let reply = "$100000\r\n".len() + 100_000 + 2;
    let moment = Moment::new(member.now_ms, 1);
    let budget = |bytes| Budget { steps: u64::MAX, bytes, first_bytes: LARGEST, must: true, may_need_memory: true };
    let gets: Vec<&str> = std::iter::repeat_n(["GET a", "GET b", "GET c", "EXISTS a"], 32).flatten().collect();
    let (mut at, mut answers) = (0, 0);
    while at < gets.len() {
        let unit = member.unit(UnitKind::Batch, &[], &gets[at..]);
        let (answered, replies) = member.keyspace.read_unit(&moment, &unit, budget(250_000)).unwrap();
        assert!(answered >= 1 && replies.len() <= 250_000, "{answered} answered with {} bytes", replies.len());
        at += answered as usize;
        answers += replies.len();
    }
    assert_eq!((at, answers), (128, 32 * (3 * reply + 4)));
    // A single reply is never split, and a transaction counts as one.
    let unit = member.unit(UnitKind::Batch, &[], &["GET a", "GET b"]);
    assert_eq!(member.keyspace.read_unit(&moment, &unit, budget(1)).unwrap().1.len(), reply);
    let unit = member.unit(UnitKind::Transaction, &[], &["GET a", "GET b"]);
    let (answered, replies) = member.keyspace.read_unit(&moment, &unit, budget(1)).unwrap();
    assert_eq!((answered, replies.len()), (2, 4 + 2 * reply));
}

#[test]
fn a_transaction_replies_with_one_array() {
    let mut member = Member::default();
    let reply = member.transaction(&[], &["SET a x", "INCR a", "GET a"]);
    assert_eq!(
        reply, "*3\\r\\n+OK\\r\\n-ERR value is not an integer or out of range\\r\\n$1\\r\\nx\\r\\n",
        "an error of one command stops no other"
    );
    assert_eq!(member.transaction(&[], &[]), "*0\\r\\n");
}

#[test]
fn a_transaction_whose_watched_key_changed_does_nothing() {
    let mut member = Member::default();
    member.run("SET a 1");
    for change in ["SET a 1", "APPEND a x", "DEL a", "PEXPIRE a 100000", "FLUSHALL"] {
        member.run("SET a 1");
        let watches = [member.watch("a"), member.watch("other")];
        assert!(member.transaction(&watches, &["GET a"]).starts_with("*1"), "nothing has changed yet");
        member.run(change);
        assert_eq!(member.transaction(&watches, &["SET b 1"]), "*-1\\r\\n", "after {change}");
        member.expect("GET b", "$-1\r\n");
    }
    member.proto = Proto::Resp3;
    let watches = [member.watch("new")];
    member.run("SET new 1");
    assert_eq!(member.transaction(&watches, &["SET b 1"]), "_\\r\\n", "a key that came to be");
}

#[test]
fn watches_compare_the_visible_state() {
    let mut member = Member::default();
    member.run("SET a 1 PX 100");
    let (alive, absent) = (member.watch("a"), member.watch("b"));
    member.now_ms += 100;
    assert_eq!(member.transaction(std::slice::from_ref(&alive), &["GET b"]), "*-1\\r\\n", "it has ended by now");
    let ended = member.watch("a");
    assert_eq!(ended.revision, 0);
    member.expire_due(10);
    assert_eq!(member.transaction(&[ended, absent], &["GET b"]), "*1\\r\\n$-1\\r\\n", "removal of what had ended");
}

#[test]
fn time_never_goes_back() {
    let mut member = Member::default();
    member.run("SET a 1 PX 1000");
    member.now_ms += 5000;
    member.run("SET b 1");
    member.now_ms -= 5000;
    member.expect("GET a", "$-1\r\n");
    let unit = member.unit(UnitKind::Batch, &[], &["GET a", "SET c 1 PX 1000"]);
    assert_eq!(member.apply(unit), "$-1\\r\\n+OK\\r\\n");
    member.now_ms += 5999;
    member.expect("GET c", "$1\r\n1\r\n");
    member.now_ms += 1;
    member.expect("GET c", "$-1\r\n");
}

#[test]
fn reads_and_writes_see_expiry_to_the_millisecond() {
    let mut member = Member::default();
    member.run("SET a 5 PX 100");
    member.now_ms += 99;
    member.expect("GET a", "$1\r\n5\r\n");
    member.now_ms += 1;
    member.expect("GET a", "$-1\r\n");
    member.expect("STRLEN a", ":0\r\n");
    assert_eq!(member.keyspace.dbsize(0), 1, "hidden, not yet removed");
    for (write, reply) in [
        ("INCR a", ":1\r\n"),
        ("APPEND a xy", ":2\r\n"),
        ("SETRANGE a 1 z", ":2\r\n"),
        ("GETSET a 1", "$-1\r\n"),
        ("GETDEL a", "$-1\r\n"),
        ("GETEX a PERSIST", "$-1\r\n"),
        ("SETNX a 1", ":1\r\n"),
        ("MSETNX a 1", ":1\r\n"),
        ("SET a 1 XX", "$-1\r\n"),
        ("SET a 1 NX GET", "$-1\r\n"),
    ] {
        member.run("SET a 5 PX 100");
        member.now_ms += 100;
        member.expect(write, reply);
        member.now_ms += 1_000_000;
        let left = member.run("GET a") != "$-1\\r\\n";
        assert_eq!(
            left,
            !write.contains("XX") && !write.starts_with("GETDEL") && !write.starts_with("GETEX"),
            "{write}"
        );
        member.run("FLUSHALL");
    }
    member.run("SET a 1 PX 100");
    member.now_ms += 100;
    member.run("SET a 2 KEEPTTL");
    member.now_ms += 100_000;
    member.expect("GET a", "$1\r\n2\r\n");
}

#[test]
fn keys_hidden_by_a_read_are_due_even_for_a_slower_clock() {
    let mut member = Member::default();
    member.run("SET a v PX 1000");
    // A leader whose clock has jumped ahead stamps an entry; the next leader's clock is correct.
    let right = member.now_ms;
    member.now_ms += 600_000;
    member.run("SET b v");
    let due = member.keyspace.due(right, 10);
    assert_eq!(due, [(0, "a".into())]);
    member.now_ms = right;
    assert_eq!(member.expire_due(10), 1);
}

#[test]
fn reads_count_the_keys_that_they_hide_as_expired() {
    let mut member = Member::default();
    member.run("SET {a}1 v PX 100");
    let hidden = |member: &Member, line: &str| {
        let moment = member.moment();
        let args = crate::common::words(line);
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let (command, at) = commands::lookup_full(&args).unwrap();
        let mut out = ReplyBuf::new(member.proto);
        member.keyspace.read_at(&moment, 1, 0, command, Args::new(&args, at), &mut out);
        moment.hidden()
    };
    let reads = ["GET {a}1", "EXISTS {a}1", "TTL {a}1", "KEYS *", "SCAN 0", "SCAN 0 TYPE hash", "RANDOMKEY"];
    for line in reads {
        assert_eq!(hidden(&member, line), 0, "{line}: the key is there");
    }
    member.now_ms += 100;
    for line in reads {
        assert!(hidden(&member, line) > 0, "{line}: another leader may show the key again");
    }
    let moment = member.moment();
    assert_eq!((member.keyspace.revision_of(&moment, 0, b"{a}1"), moment.hidden()), (0, 1));
    // An entry with that time makes the key expired for every later leader, although it was not removed.
    member.apply(encode_expire_unit(std::iter::empty::<(u16, &[u8])>()));
    assert_eq!(member.keyspace.dbsize(0), 1);
    for line in &reads[3..] {
        assert_eq!(hidden(&member, line), 0, "{line}: no later leader shows the key");
    }
    for line in &reads[..3] {
        assert_eq!(hidden(&member, line), 1, "{line}: an access removes the key, as in Redis");
    }
}

#[test]
fn expired_keys_are_listed_in_order_and_removed_only_by_entries() {
    let mut member = Member::default();
    for (key, ttl) in [("a", 300), ("b", 100), ("c", 200), ("d", 100)] {
        member.run(&format!("SET {key} v PX {ttl}"));
    }
    member.db = 3;
    member.run("SET a v PX 50");
    member.db = 0;
    let begin = member.now_ms;
    assert!(member.keyspace.due(begin + 49, 10).is_empty());
    let due = |member: &Member, now| -> Vec<(u16, String)> {
        let keys = member.keyspace.due(now, 10).into_iter();
        keys.map(|(db, key)| (db, String::from_utf8(key.to_vec()).unwrap())).collect()
    };
    assert_eq!(due(&member, begin + 50), [(3, "a".into())]);
    let mut early = due(&member, begin + 100);
    early.sort();
    assert_eq!(early, [(0, "b".into()), (0, "d".into()), (3, "a".into())]);
    assert_eq!(due(&member, begin + 299).len(), 4);
    assert_eq!(member.keyspace.due(begin + 299, 2).len(), 2, "bounded");
    // Not expired at the entry's time, so the unit must not remove it, whatever the leader assumed.
    member.now_ms = begin + 150;
    let unit = encode_expire_unit([(0u16, &b"a"[..]), (0, b"b"), (0, b"nope"), (99, b"b")].into_iter());
    assert_eq!(member.apply(unit), ":1\\r\\n");
    assert_eq!(member.keyspace.dbsize(0), 3);
    member.now_ms = begin + 300;
    while member.expire_due(2) > 0 {}
    assert_eq!((member.keyspace.dbsize(0), member.keyspace.dbsize(3)), (0, 0));
    assert!(member.keyspace.due(u64::MAX, 10).is_empty());
    assert_eq!(member.keyspace.expired_keys(), 5);
}

#[test]
fn the_expiry_index_follows_every_change() {
    let mut member = Member::default();
    let info = |member: &Member| member.keyspace.keyspace_info(0, member.now_ms);
    member.run("SET a 1 PX 1000");
    member.run("SET b 1 PX 3000");
    assert_eq!((info(&member).expires, info(&member).avg_ttl_ms), (2, 2000));
    member.run("INCR a");
    assert_eq!(info(&member).expires, 2, "a change of the value keeps it");
    member.run("SET a 1");
    assert_eq!(info(&member).expires, 1);
    member.run("GETEX b PX 500");
    assert_eq!((info(&member).expires, info(&member).avg_ttl_ms), (1, 500));
    member.run("SET b 2 KEEPTTL");
    assert_eq!(member.keyspace.due(member.now_ms + 499, 10).len(), 0);
    assert_eq!(member.keyspace.due(member.now_ms + 500, 10).len(), 1);
    member.run("GETEX b PERSIST");
    assert_eq!((info(&member).expires, member.keyspace.due(u64::MAX, 10).len()), (0, 0));
    member.run("SET c 1 PX 10");
    member.run("SWAPDB 0 1");
    assert_eq!(info(&member).expires, 0);
    assert_eq!(member.keyspace.keyspace_info(1, member.now_ms).expires, 1);
    member.run("FLUSHALL");
    assert!(member.keyspace.due(u64::MAX, 10).is_empty());
}

/// Stores a large or small hash or string under `big`.
fn fill_big(member: &mut Member, hash: bool, large: bool) {
    member.run("DEL big");
    let line = match (hash, large) {
        (true, _) => {
            let fields = if large { 1000 } else { 1 };
            format!("HSET big{}", (0..fields).map(|n| format!(" field:{n} v")).collect::<String>())
        }
        (false, _) => format!("SET big {}", "x".repeat(if large { 2 << 20 } else { 1 })),
    };
    assert!(!member.run(&line).starts_with('-'));
    member.keyspace.take_garbage();
}

#[test]
fn large_values_are_not_freed_on_the_thread_of_entries() {
    let ways = [
        "DEL big",
        "UNLINK big",
        "SET big v",
        "SETEX big 10 v",
        "RENAME other big",
        "COPY other big REPLACE",
        "BITOP NOT big other",
        "RESTORE big 0 \"\\x00\\x03bar\\x0a\\x00\\xe6\\xbeI`\\xeef\\xfd\\x17\" REPLACE",
        "PEXPIREAT big 1",
        "GETDEL big",
    ];
    let mut member = Member::default();
    for (hash, large) in [(true, true), (true, false), (false, true), (false, false)] {
        for line in ways.iter().filter(|line| !(hash && line.starts_with("GETDEL"))) {
            fill_big(&mut member, hash, large);
            member.expect("SET other v", "+OK\r\n");
            let reply = member.run(line);
            assert!(!reply.starts_with('-'), "{line}: {reply}");
            assert_eq!(member.keyspace.take_garbage().is_some(), large, "{line}, a hash: {hash}, large: {large}");
            assert!(member.keyspace.take_garbage().is_none());
        }
        // An expired key is removed by the leader's unit, or by the next write to it.
        for write in [None, Some("SETNX big v"), Some("APPEND big v"), Some("HSET big f v"), Some("DEL big")] {
            fill_big(&mut member, hash, large);
            member.expect("PEXPIRE big 5", ":1\r\n");
            member.now_ms += 10;
            match write {
                Some(line) => assert!(!member.run(line).starts_with('-'), "{line}"),
                None => assert_eq!(member.expire_due(10), 1),
            }
            assert_eq!(member.keyspace.take_garbage().is_some(), large, "{write:?}, a hash: {hash}, large: {large}");
        }
    }
}

#[test]
fn garbage_is_freed_in_steps() {
    let mut member = Member::default();
    let fields: String = (0..20_000).map(|n| format!(" field:{n} v")).collect();
    member.run(&format!("HSET big{fields}"));
    for n in 0..1000 {
        member.run(&format!("SET key:{n} v EX 100"));
    }
    let view = member.keyspace.view();
    member.run("HSET big field:1 w");
    member.expect("FLUSHALL", "+OK\r\n");
    let mut garbage = member.keyspace.take_garbage().expect("a flushed database");
    member.run("SET a v");
    let steps = (0..).take_while(|_| garbage.free(100)).count();
    // Only the expiries of all keys; a view shares nearly everything else.
    assert!((10..100).contains(&steps), "{steps}");
    assert_eq!(view.keys(), 1001);
    let before = fingerprint(&view);
    let mut garbage = quorate_keyspace::Garbage::from(view.clone());
    while garbage.free(100) {}
    assert_eq!(fingerprint(&view), before);
    drop(view);
    let mut garbage = quorate_keyspace::Garbage::from(member.keyspace.view());
    assert!(!garbage.free(100));
    member.expect("GET a", "$1\r\nv\r\n");
}

#[test]
fn databases_are_independent_and_can_be_swapped_and_flushed() {
    let mut member = Member::default();
    member.expect("SET a zero", "+OK\r\n");
    member.db = 15;
    member.expect("GET a", "$-1\r\n");
    member.expect("SET a fifteen", "+OK\r\n");
    member.expect("SWAPDB 0 15", "+OK\r\n");
    member.expect("GET a", "$4\r\nzero\r\n");
    member.expect("SWAPDB 0 16", "-ERR DB index is out of range\r\n");
    member.expect("SWAPDB -1 0", "-ERR DB index is out of range\r\n");
    member.expect("SWAPDB x 0", "-ERR invalid first DB index\r\n");
    member.expect("SWAPDB 0 99999999999", "-ERR invalid second DB index\r\n");
    member.expect("FLUSHDB LATER", "-ERR syntax error\r\n");
    member.expect("FLUSHDB ASYNC SYNC", "-ERR syntax error\r\n");
    member.expect("DBSIZE", ":1\r\n");
    member.expect(&format!("MSET{}", (0..1000).map(|n| format!(" key:{n} v")).collect::<String>()), "+OK\r\n");
    member.expect("FLUSHDB async", "+OK\r\n");
    assert!(member.keyspace.take_garbage().is_some(), "what was flushed can be dropped elsewhere");
    assert!(member.keyspace.take_garbage().is_none());
    member.expect("DBSIZE", ":0\r\n");
    member.db = 0;
    member.expect("GET a", "$7\r\nfifteen\r\n");
    member.expect("FLUSHALL SYNC", "+OK\r\n");
    member.expect("DBSIZE", ":0\r\n");
    member.db = 16;
    member.expect("GET a", "-ERR DB index is out of range\r\n");
    member.expect("SET a 1", "-ERR DB index is out of range\r\n");
}

#[test]
fn chunks_have_the_revision_of_their_last_change() {
    let mut member = Member::default();
    member.run("SET {one}a 1");
    member.run("SET {two}a 1");
    let before = member.keyspace.view();
    let changed = |member: &Member| -> Vec<u128> {
        let view = member.keyspace.view();
        view.chunks().filter(|(_, at)| *at > before.revision()).map(|(chunk, _)| chunk).collect()
    };
    assert!(changed(&member).is_empty());
    member.run("GET {one}a");
    member.run("DEL {one}nope");
    assert!(changed(&member).is_empty(), "what changed nothing changes no chunk");
    member.run("SET {one}a 2");
    let one = u128::from(quorate_keyspace::slot_of(b"one")) << 97;
    assert_eq!(changed(&member), [one]);
    member.run("SWAPDB 0 1");
    assert_eq!(changed(&member).len(), 2, "both chunks stand elsewhere now");
    assert!(changed(&member).iter().all(|chunk| chunk >> 112 == 1));
}

#[test]
fn a_view_never_changes() {
    let mut member = Member::default();
    for n in 0..500 {
        member.run(&format!("SET {{t}}key:{n} value:{n}"));
    }
    let view = member.keyspace.view();
    let before = fingerprint(&view);
    for n in 0..500 {
        member.run(&format!("SET {{t}}key:{n} other"));
        member.run(&format!("APPEND {{t}}key:{n} more"));
        member.run(&format!("SET {{t}}new:{n} other PX 100"));
    }
    for n in 0..250 {
        member.run(&format!("GETDEL {{t}}key:{n}"));
    }
    assert_eq!(fingerprint(&view), before);
    member.keyspace = Keyspace::from_view(&view);
    member.expect("GET {t}key:7", "$7\r\nvalue:7\r\n");
    member.expect("DBSIZE", ":500\r\n");
}

#[test]
fn damaged_entries_are_errors() {
    let mut member = Member::default();
    let unit = member.unit(UnitKind::Batch, &[], &["SET a 1"]);
    let entry = member.entry(&[unit]);
    for length in 0..entry.len() {
        assert!(Keyspace::new(1, [0, 0]).apply(&entry[..length], true).is_err(), "cut at {length}");
    }
    let mut longer = entry.to_vec();
    longer.push(0);
    assert!(Keyspace::new(1, [0, 0]).apply(&longer, true).is_err());
    let mut newer = entry.to_vec();
    newer[0] = quorate_keyspace::LEVEL + 2;
    assert!(Keyspace::new(1, [0, 0]).apply(&newer, true).is_err());
    assert!(Keyspace::new(1, [0, 0]).apply(&[], true).is_err());
}

proptest::proptest! {
    #[test]
    fn no_bytes_make_apply_panic(
        at in proptest::collection::vec((0usize..400, proptest::prelude::any::<u8>()), 1..6),
        noise in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..60),
    ) {
        let mut member = Member::default();
        let watches = [member.watch("a")];
        let units = [
            member.unit(UnitKind::Transaction, &watches, &["SET a 1", "GET a"]),
            member.unit(UnitKind::Batch, &[], &["SETRANGE b 3 x", "LCS a b IDX", "FLUSHALL"]),
            encode_expire_unit([(0u16, &b"a"[..])].into_iter()),
            encode_setting_unit("hash-max-listpack-entries", 3),
        ];
        let mut entry = member.entry(&units);
        let _ = member.keyspace.apply(&noise, true);
        for (place, byte) in at {
            let place = place % entry.len();
            entry[place] = byte;
        }
        let _ = member.keyspace.apply(&entry, true);
    }
}

#[test]
fn a_binary_reply_is_unchanged() {
    let mut keyspace = Keyspace::new(1, [0, 0]);
    let value: Vec<u8> = (0..=255).collect();
    let set = [Bytes::from_static(b"set"), Bytes::from_static(b"\0\r\n"), Bytes::from(value.clone())];
    let get = [Bytes::from_static(b"gEt"), Bytes::from_static(b"\0\r\n")];
    let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
    let unit = encode_unit(head, [(0u16, &set[..]), (0, &get[..])].into_iter());
    let mut entry = BytesMut::new();
    encode_entry(Stamp { era: 0, time_ms: 0, seed: 0 }, &[unit], &mut entry);
    let replies = keyspace.apply(&entry, true).unwrap();
    assert_eq!(replies[0], [&b"+OK\r\n$256\r\n"[..], &value, b"\r\n"].concat());
}
