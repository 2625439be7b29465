//! Reads of keys that have expired, but are not removed yet.

use quorate_testkit::replies::ok;
use quorate_testkit::{Value, wait_until};

use crate::common::one_member;

#[test]
fn a_read_of_an_expired_key_does_not_wait_for_the_removal_of_all_earlier_ones() {
    let cluster = one_member("--enable-debug-command yes");
    let mut conn = cluster.members[0].conn();
    ok(&mut conn, "DEBUG SET-ACTIVE-EXPIRE 0");
    let fill = "for i = 1, 20000 do redis.call('SET', i, 'v', 'PX', 1) end return redis.call('SET', 'k', 'v', 'PX', 2)";
    assert_eq!(conn.call(&["EVAL", fill, "0"]).unwrap(), Value::ok());

    wait_until("the key has expired", || (conn.cmd("GET k").unwrap() == Value::Null).then_some(()));
    assert!(conn.cmd("DBSIZE").unwrap().as_int().unwrap() > 10_000);
}
