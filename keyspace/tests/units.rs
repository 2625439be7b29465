//! What the limits of scripts mean for pipelines and transactions. `scripts.rs` has the rules of level 3.

use std::sync::{Arc, mpsc};

use bytes::Bytes;
use quorate_keyspace::base::deferred;
use quorate_keyspace::effects::event;
use quorate_keyspace::{ApplyOptions, Interests, LEVEL, ShowView, UnitKind, encode_level_unit};

use crate::common::{Member, fingerprint, shown};

/// With `script-work-limit` in milliseconds, and 1 MB as `write-memory-limit`.
fn limited(work: i64) -> Member {
    let mut member = Member::default();
    member.apply(encode_level_unit(LEVEL));
    member.set("script-work-limit", work);
    member.set("write-memory-limit", 1 << 20);
    member
}

/// Runs a pipeline like a session. Returns the replies, and the number of units that it took.
fn pipeline(member: &mut Member, mut lines: &[&str]) -> (String, usize) {
    let (mut replies, mut units) = (String::new(), 0);
    while !lines.is_empty() {
        let unit = member.unit(UnitKind::Batch, &[], lines);
        let entry = member.entry(&[unit]);
        let mut pieces = member.keyspace.apply(&entry, true).unwrap();
        lines = &lines[lines.len() - deferred::take(&mut pieces)..];
        replies += &shown(&pieces.concat());
        units += 1;
    }
    (replies, units)
}

/// About 3.5 ms of work.
const BUSY: &str = "EVAL \"for i = 1, 2000 do redis.call('exists', 'n') end return redis.call('incr', 'n')\" 0";
const ENDLESS: &str = "EVAL \"redis.call('incr', 'n') while true do end\" 0";
/// Needs 0.7 MB.
const HUNGRY: &str = "EVAL \"for i = 1, 7 do redis.call('publish', 'c', ('x'):rep(1e5)) end return 7\" 0";

#[test]
fn each_script_of_a_pipeline_has_the_whole_limit() {
    let mut member = limited(5);
    let (replies, units) = pipeline(&mut member, &[BUSY; 16]);
    assert_eq!(replies, (1..=16).map(|n| format!(":{n}\\r\\n")).collect::<String>());
    assert!(units >= 6, "a unit takes at most two limits: {units}");
    let (replies, units) = pipeline(&mut member, &[ENDLESS, "INCR n", ENDLESS, BUSY]);
    assert_eq!((replies.matches("script-work-limit").count(), units), (2, 3), "{replies}");
    member.expect("GET n", "$2\r\n18\r\n");
    member.set("script-work-limit", 100);
    member.run("SETRANGE long 399999 x");
    let (replies, _) = pipeline(&mut member, &["BITOP NOT a long", HUNGRY, HUNGRY, HUNGRY, "BITOP NOT b long"]);
    assert_eq!(replies, shown(b":400000\r\n:7\r\n:7\r\n:7\r\n:400000\r\n"));
}

#[test]
fn a_transaction_of_many_small_scripts_applies_all() {
    let mut member = limited(10);
    member.run(&format!("RPUSH l {}", "x ".repeat(20_000)));
    let replies = member.transaction(&[], &["EVAL \"return redis.call('lrem', 'l', 1, 'x')\" 0"; 1000]);
    assert_eq!(replies.matches(":1\\r").count(), 1000, "{replies:.200}");
    member.expect("LLEN l", ":19000\r\n");
}

#[test]
fn a_transaction_that_exceeds_a_limit_applies_nothing() {
    let library = "FUNCTION LOAD \"#!lua name=l\\nredis.register_function('f', function() end)\"";
    let before = ["SET a 1 PX 10", "DEL s", "SWAPDB 0 1", "FLUSHALL", "SCRIPT FLUSH", library, "PUBLISH c m", BUSY];
    for (last, limit) in [
        (&[ENDLESS][..], "script-work-limit) at command 9"),
        (&[BUSY; 9], "script-work-limit"),
        (&[HUNGRY, HUNGRY], "write-memory-limit) at command 10"),
        (
            &["SETRANGE k 399999 x", "BITOP NOT b k", "BITOP NOT c k", "BITOP NOT d k"],
            "write-memory-limit) at command 12",
        ),
    ] {
        for replies in [true, false] {
            let mut member = limited(5);
            member.run("SET s 1 PX 5000");
            member.run("SCRIPT LOAD \"return 1\"");
            let (state, revision) = (fingerprint(&member.keyspace.view()), member.keyspace.revision());
            let unit = member.unit(UnitKind::Transaction, &[], &[&before, last, &["SET z 1"]].concat());
            let entry = member.entry(&[unit]);
            let effects = Interests::events(event::ALL).and(Interests::CHANGES).and(Interests::MESSAGES);
            let options = ApplyOptions { replies, effects, ..ApplyOptions::default() };
            let applied = member.keyspace.apply_with(&entry, options).unwrap();
            let reply = shown(&applied.replies.concat());
            assert!(!replies || reply.starts_with("-EXECABORT") && reply.contains(limit), "{limit}: {reply}");
            assert_eq!(applied.effects, []);
            assert_eq!(fingerprint(&member.keyspace.view()), state, "{limit}");
            assert_eq!(member.keyspace.view().changes(revision).count(), 0);
            assert_eq!(member.keyspace.due(member.now_ms + 9000, 9), [(0, Bytes::from("s"))]);
            member.expect(library, "$1\r\nl\r\n");
        }
    }
}

/// At level 7, only some members run the read.
#[test]
fn a_read_that_exceeds_a_limit_undoes_its_transaction_from_level_8_on() {
    for (level, beginning) in [(7, "*2\\r\\n+OK"), (LEVEL, "-EXECABORT")] {
        let mut member = Member::at_level(level);
        member.set("write-memory-limit", 1 << 20);
        for part in 0..3 {
            let members: String = (0..6000).map(|nth| format!(" {part}-{nth}")).collect();
            member.run(&format!("SADD s{members}"));
        }

        let replies = member.transaction(&[], &["SET a 1", "ZUNION 1 s"]);
        assert!(replies.starts_with(beginning) && replies.contains("write-memory-limit"), "{replies:.200}");
    }
}

#[test]
fn readers_see_no_part_of_a_transaction_with_a_long_script() {
    let (sender, views) = mpsc::channel();
    let show: ShowView = Arc::new(move |view| sender.send(view).unwrap());
    let options = ApplyOptions { replies: true, ..ApplyOptions::default() };
    let short = "EVAL \"return {redis.call('time')[2], redis.call('spop', 's'), math.random(1000)}\" 0";
    for last in [BUSY, ENDLESS] {
        let (mut member, mut other) = (limited(5), limited(5));
        let unit = member.unit(UnitKind::Transaction, &[], &["SADD s a b c d e f g h", short, last, short]);
        let entry = member.entry(&[unit]);
        let one = member.keyspace.apply_with(&entry, options).unwrap();
        let two = other.keyspace.apply_with(&entry, ApplyOptions { show: Some(&show), ..options }).unwrap();
        assert_eq!(one, two);
        assert_eq!(views.try_iter().map(|view| view.keys()).collect::<Vec<_>>(), [0]);
        let (one, two) = (member.keyspace.view(), other.keyspace.view());
        assert_eq!((one.header(), fingerprint(&one)), (two.header(), fingerprint(&two)));
    }
}

/// Whether this thread has the code in its caches or not.
#[test]
fn a_transaction_pays_for_code_that_the_caches_cannot_hold() {
    let mut member = limited(20);
    for name in ["a", "b", "c"] {
        let code = format!(
            "local s = 'x' {} redis.register_function('{name}', function() return #s end)",
            "s = s .. s ".repeat(21)
        );
        let code = format!("{code} for i = 1, 1e6 do end");
        member.expect(&format!("FUNCTION LOAD \"#!lua name={name}\\n{code}\""), &format!("$1\r\n{name}\r\n"));
    }
    assert!(member.transaction(&[], &["FCALL a 0"; 20]).starts_with("*20\\r\\n:2097152"));
    let rotating = |member: &mut Member, keys: &str| {
        let lines = ["a", "b", "c"].map(|name| format!("FCALL {name} {keys}"));
        member.transaction(&[], &lines.iter().map(String::as_str).cycle().take(300).collect::<Vec<_>>())
    };
    // A wrong call loads its library, too.
    for keys in ["0", "x"] {
        let reply = rotating(&mut member, keys);
        assert!(reply.starts_with("-EXECABORT") && reply.contains("script-work-limit"), "{reply:.200}");
        let mut restored = member.restored();
        assert_eq!(std::thread::scope(|scope| scope.spawn(|| rotating(&mut restored, keys)).join().unwrap()), reply);
    }
    let long = format!("EVAL \"{} return return\" 0", " ".repeat(100_000));
    assert!(member.transaction(&[], &[&long[..]; 10]).starts_with("-EXECABORT"));
}

#[test]
fn an_entry_with_a_unit_in_pieces_has_the_same_bytes() {
    use bytes::{Bytes, BytesMut};
    use quorate_keyspace::entry::{self, Stamp, UnitHead};

    let large = Bytes::from(vec![7; 1 << 20]);
    let args = ["MSET".into(), large.clone(), large.clone(), "k".into(), large.clone()];
    let head = UnitHead { kind: entry::UnitKind::Batch, proto: quorate_keyspace::Proto::Resp2, watches: &[] };
    let commands = || [(0, &args[..]), (1, &args[..4])].into_iter();
    let (first, rest) = entry::encode_unit_in_pieces(head, &quorate_keyspace::Admission::DEFAULT, commands());
    assert_eq!(rest.iter().filter(|piece| piece.as_ptr() == large.as_ptr()).count(), 5);
    let (stamp, mut whole, mut joined) = (Stamp { era: 0, time_ms: 1, seed: 2 }, BytesMut::new(), BytesMut::new());
    entry::encode_entry(stamp, &[entry::encode_unit(head, commands())], &mut whole);
    entry::encode_entry(stamp, std::slice::from_ref(&first), &mut joined);
    entry::extend_last_unit(&mut joined, &first, &rest);
    assert!(whole == joined);
}
