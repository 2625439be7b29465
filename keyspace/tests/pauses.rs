//! CLIENT PAUSE in the replicated state: which units it stops, and that the keys stay unchanged.

use quorate_keyspace::base::pause::{Pause, PauseChange, PauseKind, REQUEST};
use quorate_keyspace::eviction::POLICIES;
use quorate_keyspace::{Admission, Budget, Evictor, Rejection, encode_expire_unit};

use crate::common::{Member, admitted_unit};

const PAUSED: &str = "-PAUSED";

fn pause(member: &mut Member, kind: PauseKind, duration_ms: u64) {
    member.set(REQUEST, PauseChange::Begin { kind, duration_ms }.to_setting());
}

fn unpause(member: &mut Member) {
    member.set(REQUEST, PauseChange::End.to_setting());
}

/// Runs a read outside the log, and returns why it has not run.
fn rejection_of_read(member: &Member) -> Option<Rejection> {
    let budget = Budget { steps: 1000, bytes: 1000, first_bytes: 1000, must: true, may_need_memory: true };
    let unit = admitted_unit(&Admission::DEFAULT, &["GET k"]);
    let (_, reply) = member.keyspace.read_unit(&member.moment(), &unit, budget).unwrap();
    Rejection::of(&reply)
}

#[test]
fn a_pause_of_writes_rejects_the_units_of_clients_that_may_change_something() {
    let mut member = Member::newest();
    pause(&mut member, PauseKind::Write, 1000);
    member = member.restored();

    for line in ["SET k v", "DEL k", "FLUSHALL", "EVAL \"return 1\" 0"] {
        member.expect(line, PAUSED);
    }
    assert_eq!(member.transaction(&[], &["GET k", "PUBLISH news v"]), PAUSED);

    assert_eq!(member.transaction(&[], &["EXISTS k", "EVAL_RO \"return 1\" 0"]), "*2\\r\\n:0\\r\\n:1\\r\\n");
    member.expect("EVAL \"#!lua flags=no-writes\\nreturn 1\" 0", ":1\r\n");
    assert_eq!(rejection_of_read(&member), None);
    assert_eq!(member.apply(admitted_unit(&Admission::MEMBER, &["INCR n"])), ":1\\r\\n");

    member.now_ms += 1001;
    member.expect("SET k v", "+OK\r\n");
    assert_eq!(member.keyspace.settings().pause(), None);
}

#[test]
fn the_later_end_and_the_stricter_kind_win_until_the_pause_is_ended() {
    let mut member = Member::newest();
    pause(&mut member, PauseKind::All, 10);
    pause(&mut member, PauseKind::Write, 500);
    pause(&mut member, PauseKind::Write, 20);
    assert_eq!(member.keyspace.settings().pause(), Some(Pause { kind: PauseKind::All, end_ms: member.now_ms + 501 }));
    assert_eq!(rejection_of_read(&member), Some(Rejection::Paused));
    assert_eq!(member.transaction(&[], &["GET k"]), PAUSED);
    assert_eq!(member.keyspace.view().after_lost_history(member.now_ms).settings().pause(), None);

    unpause(&mut member);
    assert_eq!(rejection_of_read(&member), None);
    pause(&mut member, PauseKind::All, 0);
    member.expect("SET k v", "+OK\r\n");

    pause(&mut member, PauseKind::Write, u64::MAX);
    member.now_ms += 1 << 40;
    member.expect("SET k v", PAUSED);
}

#[test]
fn units_that_were_chosen_before_a_pause_neither_expire_nor_evict_keys() {
    let mut member = Member::newest();
    member.set("maxmemory-policy", POLICIES.iter().position(|policy| *policy == "allkeys-random").unwrap() as i64);
    member.run("SET brief v PX 10");
    member.run("SET lasting v");
    member.now_ms += 20;
    let mut evictor = Evictor::new(1);
    let eviction = evictor.choose(&member.keyspace, member.now_ms, 1 << 20).expect("keys to evict");

    pause(&mut member, PauseKind::Write, 1000);
    member.apply(eviction);
    member.apply(encode_expire_unit([(0, &b"brief"[..])].into_iter()));
    member.expect("DBSIZE", ":2\r\n");
    member.expect("GET brief", "$-1\r\n");
    assert_eq!(evictor.choose(&member.keyspace, member.now_ms, 1 << 20), None);
    assert_eq!(member.expire_due(10), 0);
    assert_eq!(member.keyspace.next_due_ms(), Some(member.now_ms + 1001));

    unpause(&mut member);
    assert_eq!(member.expire_due(10), 1);
    member.expect("DBSIZE", ":1\r\n");
}
