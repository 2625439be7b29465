//! The commands of an entry together create no more than its budget.

use bytes::{Bytes, BytesMut};
use quorate_keyspace::base::deferred;
use quorate_keyspace::entry::{EntryLimits, Stamp, encode_admitted_unit, encode_entry_within};
use quorate_keyspace::{Admission, Ceiling, LEVEL, Level, Proto, UnitHead, UnitKind, level};

use crate::common::{Member, admitted_unit, fingerprint};

const VALUE_BYTES: usize = 100_000;
/// Three replies with the value fit.
const ENTRY_BUDGET: u64 = 1_000_000;

/// The last level at which only some members run an entry's reads.
const LOCAL_READS: Level = level::CHARGED_READS - 1;

fn with_large_value() -> Member {
    with_large_value_at(LEVEL)
}

fn with_large_value_at(level: Level) -> Member {
    let mut member = Member::at_level(level);
    member.run(&format!("SET large {}", "v".repeat(VALUE_BYTES)));
    member
}

/// Applies an entry on the member, and on a follower that builds no replies and must reach the same state.
fn apply(member: &mut Member, budget: u64, units: &[Bytes]) -> Vec<Bytes> {
    let mut entry = BytesMut::new();
    let stamp = Stamp { era: 0, time_ms: member.now_ms, seed: 1 };
    // No error may blame this quota.
    let quota = Ceiling { bytes: 10 * ENTRY_BUDGET, quota: 10 * ENTRY_BUDGET };
    encode_entry_within(member.keyspace.level(), stamp, EntryLimits::new(Some((quota, 0)), budget), units, &mut entry);

    let mut follower = member.restored();
    follower.keyspace.apply(&entry, false).unwrap();
    let replies = member.keyspace.apply(&entry, true).unwrap();
    assert_eq!(fingerprint(&follower.keyspace), fingerprint(&member.keyspace));
    replies
}

#[test]
fn large_writes_are_deferred_and_small_ones_pass_them() {
    let script = "EVAL \"redis.call('incr', 'scripts') return redis.call('get', 'large')\" 0";
    for (line, scripts) in [("GETEX large EX 100", ":1"), ("BITOP NOT copy large", ":1"), (script, ":2")] {
        let mut member = with_large_value();
        let units = [&["GETEX large", line][..], &["INCR n", line, "INCR n"], &["GETSET n 5"]];
        let units = units.map(|lines| member.unit(UnitKind::Batch, &[], lines));

        let mut replies = apply(&mut member, ENTRY_BUDGET, &units);
        assert_eq!(Vec::from_iter(replies.chunks_mut(1).map(deferred::take)), [1, 2, 0], "{line}");
        assert_eq!(replies[1..], [":1\r\n", "$1\r\n1\r\n"]);

        let mut replies = apply(&mut member, ENTRY_BUDGET, &units[1..2]);
        assert_eq!(deferred::take(&mut replies), 0);
        member.expect("INCR scripts", &format!("{scripts}\r\n"));
    }
}

#[test]
fn a_write_that_does_not_fit_alone_fails_and_changes_nothing() {
    let mut member = with_large_value();
    let once = Admission { idempotency_key: Some(b"once"), ..Admission::DEFAULT };
    let units = [
        member.unit(UnitKind::Batch, &[], &["GETDEL large"]),
        member.unit(UnitKind::Transaction, &[], &["INCR n", "GETDEL large"]),
        admitted_unit(&once, &["GETDEL large"]),
    ];

    let mut replies = apply(&mut member, VALUE_BYTES as u64, &units);
    assert!(replies.chunks_mut(1).all(deferred::take_over_budget));
    for reply in replies {
        assert!(reply.starts_with(b"-OOM") && reply.ends_with(b"\r\n"), "{reply:?}");
    }
    member.expect("EXISTS n", ":0\r\n");
    assert!(apply(&mut member, ENTRY_BUDGET, &units[2..])[0].starts_with(b"$100000"));
}

#[test]
fn a_pipeline_whose_first_command_does_not_fit_can_be_sent_again_as_a_whole() {
    let copy_in_script = "EVAL \"redis.call('incr', 'n') redis.call('set', 'copy', redis.call('get', 'large'))\" 0";
    for line in ["BITOP NOT copy large", copy_in_script] {
        let mut member = with_large_value();
        let units = [member.unit(UnitKind::Batch, &[], &[line, "INCR n"])];

        let mut replies = apply(&mut member, VALUE_BYTES as u64 / 2, &units);
        assert!(deferred::take_over_budget(&mut replies), "{line}");
        assert_eq!(deferred::take(&mut replies), 1);
        assert!(replies[0].starts_with(b"-OOM") && replies[0].ends_with(b"\r\n"));
        member.expect("EXISTS n copy", ":0\r\n");

        assert!(!deferred::take_over_budget(&mut apply(&mut member, ENTRY_BUDGET, &units)));
        member.expect("EXISTS n copy", ":2\r\n");
    }
}

#[test]
fn write_commands_that_only_read_are_charged_like_reads() {
    let element = "v".repeat(VALUE_BYTES);
    for (setup, line) in [("RPUSH key", "SORT key ALPHA"), ("GEOADD key 0 0", "GEORADIUS key 0 0 1 km")] {
        for (level, commits) in [(LEVEL, ":4\r\n"), (LOCAL_READS, ":6\r\n")] {
            let mut member = Member::at_level(level);
            member.run(&format!("{setup} {element}"));
            let units = vec![member.unit(UnitKind::Transaction, &[], &["INCR n", line]); 5];

            let replies = apply(&mut member, ENTRY_BUDGET, &units);
            assert_eq!(replies.iter().filter(|reply| reply.len() > VALUE_BYTES).count(), 3, "{line}");
            member.expect("INCR n", commits);
        }
    }
}

#[test]
fn many_moderate_results_and_replies_overdraw_the_budget_only_once() {
    const MODERATE_BYTES: usize = 20_000;

    for line in ["BITOP NOT copy moderate", "GET moderate"] {
        let mut member = Member::newest();
        member.run(&format!("SET moderate {}", "v".repeat(MODERATE_BYTES)));
        let mut units = vec![member.unit(UnitKind::Transaction, &[], &["INCR n", line]); 500];
        units.push(member.unit(UnitKind::Transaction, &[], &["INCR small", "GET small"]));

        let mut replies = apply(&mut member, ENTRY_BUDGET, &units);
        assert_eq!(replies.pop().unwrap(), "*2\r\n:1\r\n$1\r\n1\r\n");

        let succeeded = replies.iter().filter(|reply| !reply.windows(4).any(|word| word == b"-OOM")).count();
        let created = (succeeded * MODERATE_BYTES) as u64;
        assert!((ENTRY_BUDGET / 4..ENTRY_BUDGET * 5 / 4).contains(&created), "{line}: {created}");
    }
}

#[test]
fn a_transaction_whose_reads_do_not_fit_changes_nothing() {
    let mut member = with_large_value();
    let units = vec![member.unit(UnitKind::Transaction, &[], &["INCR n", "GET large", "GET n"]); 5];

    let mut replies = apply(&mut member, ENTRY_BUDGET, &units);
    assert!(replies[..3].iter().all(|reply| reply.len() > VALUE_BYTES));
    assert!(replies[3..].chunks_mut(1).all(deferred::take_over_budget));
    assert!(replies[3..].iter().all(|reply| reply.starts_with(b"-OOM")));
    member.expect("GET n", "$1\r\n3\r\n");
}

#[test]
fn a_transaction_whose_reads_do_not_fit_leaves_its_idempotency_key_unused() {
    let mut member = with_large_value();
    let once = Admission { idempotency_key: Some(b"once"), ..Admission::DEFAULT };
    let head = UnitHead { kind: UnitKind::Transaction, proto: member.proto, watches: &[] };
    let commands = [["GET", "large"], ["DEL", "large"]];
    let units = [encode_admitted_unit(head, &once, commands.iter().map(|args| (0, &args[..])))];

    assert!(apply(&mut member, VALUE_BYTES as u64, &units)[0].starts_with(b"-OOM"));
    member.expect("EXISTS large", ":1\r\n");
    assert!(apply(&mut member, ENTRY_BUDGET, &units)[0].starts_with(b"*2\r\n$100000"));
}

#[test]
fn a_read_that_does_not_fit_defers_the_rest_of_its_pipeline() {
    let mut member = with_large_value();
    let units = [member.unit(UnitKind::Batch, &[], &["INCR n", "GET large", "DEL large"])];

    let mut replies = apply(&mut member, VALUE_BYTES as u64, &units);
    assert_eq!(deferred::take(&mut replies), 2);
    assert_eq!(replies, [":1\r\n"]);
    member.expect("EXISTS large", ":1\r\n");
}

/// The replicas that only count the replies must fail at exactly the same budget.
#[test]
fn all_replicas_agree_on_the_least_budget_for_a_reply() {
    let elements: String = (0..3000).map(|n| format!(" {n}.5 element{n}")).collect();
    let reads =
        ["LRANGE list 0 -1", "HGETALL hash", "ZRANGE zset 0 -1 WITHSCORES", "HRANDFIELD hash -3000", "SORT list ALPHA"];

    for (line, proto) in reads.into_iter().flat_map(|line| [(line, Proto::Resp2), (line, Proto::Resp3)]) {
        let mut member = Member { proto, ..Member::newest() };
        for setup in ["RPUSH list", "HSET hash", "ZADD zset"] {
            member.run(&format!("{setup}{elements}"));
        }
        let units = [member.unit(UnitKind::Transaction, &[], &["INCR n", line])];

        let mut too_little = 1;
        let mut enough = ENTRY_BUDGET;
        while enough - too_little > 1 {
            let budget = too_little.midpoint(enough);
            if apply(&mut member, budget, &units)[0].starts_with(b"*2") {
                enough = budget;
            } else {
                too_little = budget;
            }
        }
        assert!(too_little > 1 && enough < ENTRY_BUDGET, "{line}: {enough}");
    }
}

#[test]
fn below_their_level_reads_decide_nothing_and_have_the_memory_of_their_member() {
    let mut member = with_large_value_at(LOCAL_READS);
    let units = vec![member.unit(UnitKind::Transaction, &[], &["INCR n", "GET large", "GET n"]); 5];

    let replies = apply(&mut member, ENTRY_BUDGET, &units);
    assert_eq!(replies.iter().filter(|reply| reply.len() > VALUE_BYTES).count(), 3);
    assert!(replies[4].starts_with(b"*3\r\n:5\r\n-OOM") && replies[4].ends_with(b"$1\r\n5\r\n"));

    member.keyspace.set_room_for_reads(2 * ENTRY_BUDGET);
    assert!(apply(&mut member, ENTRY_BUDGET, &units).iter().all(|reply| reply.len() > VALUE_BYTES));
}
