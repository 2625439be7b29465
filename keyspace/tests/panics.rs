//! Commands that panic return an error, and leave the state unchanged.

use crate::common::{Member, fingerprint};
use quorate_keyspace::entry::without_unit;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::spec::{Command, Handler, Meta};
use quorate_keyspace::{
    Applied, ApplyOptions, Args, LEVEL, LocalFailure, Proto, ReplyBuf, UnitKind, encode_level_unit, encode_panic_unit,
};

#[test]
fn only_the_panicking_unit_fails_and_all_members_agree() {
    let mut member = Member::default();
    member.apply(encode_level_unit(LEVEL));
    member.run("SET k before");
    member.run("SET soon gone PX 100000");
    let unit = |line: &str| member.unit(UnitKind::Batch, &[], &[line]);
    let units = [unit("SET k during"), encode_panic_unit(b"k"), unit("APPEND k ,after")];
    let entry = member.entry(&units);

    let mut others = [member.restored(), member.restored()];
    let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| others[0].keyspace.apply(&entry, true)));
    assert!(panicked.is_err(), "the usual way has no guard");
    others[0] = member.restored();
    for (at, other) in others.iter_mut().enumerate() {
        let options = ApplyOptions { replies: at == 0, guard: true, ..ApplyOptions::default() };
        let Applied { replies, panicked, .. } = other.keyspace.apply_with(&entry, options).unwrap();
        assert_eq!(panicked, 1);
        if at == 0 {
            assert_eq!(replies[0], "+OK\r\n");
            assert!(replies[1].starts_with(b"-PANIC "), "{replies:?}");
            assert_eq!(replies[2], ":12\r\n");
        }
        other.expect("GET k", "$12\r\nduring,after\r\n");
        assert_eq!(other.keyspace.keyspace_info(0, 0).expires, 1);
    }
    let [one, other] = others.map(|member| (fingerprint(&member.keyspace.view()), member.keyspace.view().header()));
    assert_eq!(one, other);
}

#[test]
fn the_panic_guard_changes_nothing_without_a_panic() {
    let mut members = [Member::default(), Member::default()];
    for line in ["SET a 1", "HSET h f v", "EXPIRE a 100", "RENAME a b", "INCR b", "FLUSHDB", "SET c d"] {
        let unit = members[0].unit(UnitKind::Batch, &[], &[line, "RANDOMKEY", line]);
        let entry = members[0].entry(&[unit]);
        let plain = members[0].keyspace.apply(&entry, true).unwrap();
        let options = ApplyOptions { replies: true, guard: true, ..ApplyOptions::default() };
        let guarded = members[1].keyspace.apply_with(&entry, options).unwrap();
        assert_eq!(guarded, Applied { replies: plain, ..Applied::default() }, "{line}");
    }
    let [one, other] = members.map(|member| fingerprint(&member.keyspace.view()));
    assert_eq!(one, other);
}

#[test]
fn a_panicking_read_is_an_error_for_its_client_only() {
    static BROKEN: Command<Handler> = Command {
        meta: Meta::BASE,
        handler: Handler::Read(|_, _, out| {
            out.array(3);
            panic!("a fault in a read");
        }),
        subcommands: &[],
    };
    let mut member = Member::default();
    member.run("SET k v");
    let mut out = ReplyBuf::new(Proto::Resp2);
    member.keyspace.read_at(&member.moment(), 0, 0, &BROKEN, Args::new(&[b"broken"], 1), &mut out);
    assert_eq!(out.take(), format!("-{}\r\n", CmdError::PANICKED.text()));
    member.expect("GET k", "$1\r\nv\r\n");
}

#[test]
fn the_guard_lets_a_local_failure_pass() {
    let mut member = Member::default();
    let entry = member.entry(&[member.unit(UnitKind::Batch, &[], &["SET k new"])]);
    let fail = |_| LocalFailure::raise("no memory");
    let options = ApplyOptions { guard: true, before_unit: Some(&fail), ..ApplyOptions::default() };
    let applied =
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| member.keyspace.apply_with(&entry, options)));
    assert!(applied.unwrap_err().is::<LocalFailure>());
}

#[test]
fn an_entry_without_one_unit_keeps_the_others() {
    let mut member = Member::default();
    member.apply(encode_level_unit(LEVEL));
    let unit = |line: &str| member.unit(UnitKind::Batch, &[], &[line]);
    let units = [unit("SET k first"), encode_panic_unit(b"k"), unit("APPEND k ,last")];
    let amended = without_unit(&member.entry(&units).into(), 1).unwrap();
    assert_eq!(without_unit(&amended, 1).unwrap(), amended, "a member may get the entry in either form");
    assert_eq!(member.keyspace.apply(&amended, true).unwrap(), ["+OK\r\n", "", ":10\r\n"]);
}
