//! OBJECT REVISION, and the conditions of EXEC.

use quorate_keyspace::base::condition::Condition;
use quorate_keyspace::entry::{UnitKind, encode_level_unit};
use quorate_keyspace::steps::{Step, StepReply};
use quorate_keyspace::{Keyspace, LEVEL, ShardLock, Watch, slot_of};

use crate::common::{Member, shown};
use crate::formats::golden;
use crate::moves::{adopt, release, shards};

const REVISIONS_V10: &str = include_str!("../../tests/formats/revisions-v10.hex");

fn revision(member: &mut Member, key: &str) -> u64 {
    let reply = member.run(&format!("OBJECT REVISION {key}"));
    reply.trim_start_matches(':').trim_end_matches("\\r\\n").parse().expect(&reply)
}

fn holds(member: &mut Member, key: &str, condition: Condition<'_>) -> bool {
    let reply = member.transaction(&[Watch::of_condition(0, key.as_bytes(), condition)], &["SET ran 1"]);
    let has_run = member.run("DEL ran") == shown(b":1\r\n");
    assert_eq!(reply, shown(if has_run { b"*1\r\n+OK\r\n" } else { b"*-1\r\n" }));
    has_run
}

/// Database 0 has the key `a`, and database 1 an older key of that name.
fn with_an_older_key(mut member: Member) -> Member {
    for line in ["SET a old", "MOVE a 1", "SET a new"] {
        member.run(line);
    }
    member
}

#[test]
fn each_change_raises_the_revision_and_nothing_else_does() {
    let mut member = with_an_older_key(Member::newest());
    member.expect("OBJECT REVISION missing", "$-1\r\n");
    member.run("SET spare 1");

    let mut last = revision(&mut member, "a");
    let changes = ["APPEND a x", "EXPIRE a 99", "PERSIST a", "SWAPDB 0 1", "SWAPDB 0 1", "RENAME spare a", "INCR a"];
    for change in changes {
        member.run(change);
        let present = revision(&mut member, "a");
        assert!(present > last, "{change}");
        last = present;

        for line in ["GET a", "SET other 1", "SETNX a z", "LPUSH a z", "SWAPDB 2 3"] {
            member.run(line);
        }
        assert_eq!(revision(&mut member.restored(), "a"), last, "after {change}");
    }
}

#[test]
fn conditions_compare_revisions_and_strings() {
    let mut member = with_an_older_key(Member::newest());
    member.run("SWAPDB 0 1");
    member.run("SET gone old PX 5");
    member.now_ms += 10;
    let present = revision(&mut member, "a");

    for (condition, for_present, for_missing) in [
        (Condition::HasRevision(present), true, false),
        (Condition::HasRevision(present - 1), false, false),
        (Condition::HasRevision(u64::MAX), false, false),
        (Condition::HasRevision(0), false, true),
        (Condition::MISSING, false, true),
        (Condition::Exists, true, false),
        (Condition::Equals(b"old"), true, false),
        (Condition::Equals(b""), false, false),
        (Condition::Differs(b"old"), false, true),
        (Condition::Differs(b"older"), true, true),
    ] {
        assert_eq!(holds(&mut member, "a", condition), for_present, "{condition:?}");
        assert_eq!(holds(&mut member, "gone", condition), for_missing, "{condition:?}");
    }

    member.run("RPUSH list x");
    let on_list = [Watch::of_condition(0, b"list", Condition::Differs(b"x"))];
    assert!(member.transaction(&on_list, &["DEL list"]).contains("EXECABORT"));
    assert!(holds(&mut member, "list", Condition::Exists));
}

#[test]
fn a_rollback_changes_no_revision() {
    let mut member = with_an_older_key(Member::newest());
    member.set("write-memory-limit", 1 << 20);
    let before = revision(&mut member, "a");

    let reply = member
        .transaction(&[], &["APPEND a x", "SWAPDB 0 1", "SETRANGE big 600000 x", "BITOP NOT b big", "BITOP NOT c big"]);
    assert!(reply.contains("EXECABORT"), "{reply}");
    assert_eq!(revision(&mut member, "a"), before);
}

#[test]
fn a_swapped_key_keeps_its_revision_in_a_move_a_join_and_a_change_of_rules() {
    let (source, mut target) = shards();
    let mut source = with_an_older_key(source);
    source.run("SWAPDB 0 1");
    let before = revision(&mut source, "a");

    release(&mut source);
    adopt(&source.restored(), &mut target);
    source.apply(Step::Drop(1).encode());
    assert_eq!(revision(&mut target, "a"), before);

    let joined = Keyspace::join(&[source.keyspace.view(), target.keyspace.view()]).unwrap();
    let mut joined = Member::over(Keyspace::from_view(&joined));
    assert_eq!(revision(&mut joined, "a"), before);

    joined.apply(Step::Colocate(vec!["a*".into()]).encode());
    assert!(revision(&mut joined, "a") >= before);
}

#[test]
fn a_restored_state_continues_above_the_abandoned_history() {
    for level_of_backup in [7, LEVEL] {
        let mut member = with_an_older_key(Member::at_level(level_of_backup));
        let backup = member.keyspace.view();
        member.apply(encode_level_unit(LEVEL));
        (0..9).for_each(|_| drop(member.run("APPEND a x")));
        let abandoned = revision(&mut member, "a");

        let mut restored = Member::over(Keyspace::from_view(&backup.after_lost_history(member.now_ms))).restored();
        restored.apply(encode_level_unit(LEVEL));
        let present = revision(&mut restored, "a");
        assert!(abandoned < present && present < 1 << 53, "{abandoned}, and then {present}");
    }
}

#[test]
fn a_lock_says_when_a_key_that_it_has_checked_expires() {
    let mut shard = Member::newest();
    shard.run("SET a 1 PX 50");
    let part = shard.unit(UnitKind::Transaction, &[Watch::of_condition(0, b"a", Condition::Exists)], &["INCR a"]);
    let lock = ShardLock { slots: Some(vec![slot_of(b"a")]), part: &part, ..ShardLock::default() };

    let entry = shard.entry(&[Step::TakeLock(9, lock, Vec::new()).encode()]);
    let (reply, valid_until_ms) =
        StepReply::decode_with_validity(shard.keyspace.apply(&entry, true).unwrap().remove(0));
    assert!(matches!(reply, StepReply::Granted { .. }));
    assert_eq!(valid_until_ms, shard.now_ms + 50);
}

#[test]
fn a_recovery_raises_the_revisions_of_keys_that_are_moving() {
    let (mut source, mut target) = shards();
    release(&mut source);
    let mut lost = target.restored();
    adopt(&source, &mut lost);
    lost.run("INCR a");

    let source = Member::over(Keyspace::from_view(&source.keyspace.view().after_lost_history(source.now_ms)));
    adopt(&source, &mut target);
    assert!(revision(&mut target, "a") > revision(&mut lost, "a"));
}

#[test]
fn level_7_has_no_revisions() {
    let mut member = with_an_older_key(Member::at_level(7));
    let header_bytes = member.keyspace.view().header().len();
    member.run("SWAPDB 0 1");

    assert_eq!(member.keyspace.view().header().len(), header_bytes);
    assert!(member.run("EVAL \"return redis.call('OBJECT', 'REVISION', 'a')\" 0").starts_with("-ERR"));
    assert!(!member.run("OBJECT HELP").contains("REVISION"));
}

#[test]
fn conditions_and_minimums_are_written_unchanged() {
    let mut member = with_an_older_key(Member::at_level(8));
    member.run("SWAPDB 0 1");

    let conditions = [Condition::HasRevision(7), Condition::Exists, Condition::Equals(b"x"), Condition::Differs(b"y")];
    let watches = conditions.map(|condition| Watch::of_condition(1, b"key", condition));
    let unit = member.unit(UnitKind::Transaction, &watches, &["DEL key"]);

    let files = [("transaction".to_owned(), unit.to_vec()), ("header".to_owned(), member.keyspace.view().header())];
    golden::check("revisions", REVISIONS_V10, &files);
}
