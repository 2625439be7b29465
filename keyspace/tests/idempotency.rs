//! Units with an idempotency key.

use quorate_keyspace::Admission;

use crate::common::{Member, admitted_unit, fingerprint, user_unit};

fn once(member: &mut Member, user: &str, key: &str, lines: &[&str]) -> String {
    let admission = Admission { idempotency_key: Some(key.as_bytes()), ..member.admission(user) };
    member.apply(admitted_unit(&admission, lines))
}

#[test]
fn a_repetition_gets_the_first_reply_until_the_record_expires() {
    let mut member = Member::newest();
    let both = ["INCR n", "INCR m"];
    let first = once(&mut member, "default", "k", &both);
    member.run("FLUSHALL");
    member.now_ms += 599_000;
    member.expire_due(100);
    member = member.restored();
    assert_eq!(once(&mut member, "default", "k", &both), first);
    assert!(once(&mut member, "default", "k", &["INCR other"]).starts_with("-KEYREUSED"));
    member.expect("DBSIZE", ":0\r\n");
    member.now_ms += 2000;
    assert_eq!(member.expire_due(100), 1);
    assert_eq!(once(&mut member, "default", "k", &["INCR other"]), ":1\\r\\n");
}

#[test]
fn a_full_space_refuses_new_keys_of_that_user_only() {
    let mut member = Member::newest();
    member.apply(user_unit("ann", "on ~* +@all"));
    member.set("idempotency-memory-limit", 1000);
    let accepted =
        (0..100).take_while(|n| once(&mut member, "ann", &n.to_string(), &["INCR n"]).starts_with(':')).count();
    member = member.restored();
    assert!(once(&mut member, "ann", "new", &["INCR n"]).starts_with("-KEYSFULL"));
    assert_eq!(once(&mut member, "ann", "0", &["INCR n"]), ":1\\r\\n");
    assert_eq!(once(&mut member, "default", "0", &["INCR n"]), format!(":{}\\r\\n", accepted + 1));
    member.now_ms += 601_000;
    member.expire_due(100);
    assert!(once(&mut member, "ann", "new", &["INCR n"]).starts_with(':'));
}

#[test]
fn a_reply_that_cannot_be_repeated_still_shows_that_the_write_has_run() {
    let mut member = Member::newest();
    member.set("idempotency-reply-limit", 10);
    member.run("RPUSH list a-long-element another-long-one");
    assert!(once(&mut member, "default", "k", &["LPOP list"]).contains("a-long-element"));
    assert!(once(&mut member, "default", "k", &["LPOP list"]).starts_with("-EXECUTED"));

    let script = ["EVAL \"return redis.call('llen', 'list')\" 0"];
    member.apply(user_unit("ann", "on ~* +@all"));
    assert_eq!(once(&mut member, "ann", "k", &script), ":1\\r\\n");
    member.apply(user_unit("ann", "on +@all"));
    assert!(once(&mut member, "ann", "k", &script).starts_with("-EXECUTED"));
}

#[test]
fn an_error_without_a_change_leaves_no_record_and_members_without_a_client_store_the_same() {
    let (mut member, mut other) = (Member::newest(), Member::newest());
    let admission = Admission { idempotency_key: Some(b"k"), ..Admission::DEFAULT };
    for (line, reply) in [("EVALSHA 0000000000000000000000000000000000000000 0", "-NOSCRIPT"), ("SET k v GET", "$-1")] {
        let entry = member.entry(&[admitted_unit(&admission, &[line])]);
        assert!(member.keyspace.apply(&entry, true).unwrap()[0].starts_with(reply.as_bytes()), "{line}");
        other.keyspace.apply(&entry, false).unwrap();
    }
    assert_eq!(fingerprint(&member.keyspace.view()), fingerprint(&other.keyspace.view()));
}
