//! Indexes follow keys that expire, are evicted, or move to flash.

use quorate_testkit::flash::{UNLOAD_ALL, figure};
use quorate_testkit::replies::{eventually, ok, text};
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Conn, Value, wait_until};

use super::helpers::{add_items, count, create_index, found, patiently};
use crate::common::one_member;

#[test]
fn a_query_omits_expired_keys_and_fields_that_are_still_stored() {
    let cluster = one_member("--enable-debug-command yes");
    let mut conn = cluster.members[0].conn();
    create_index(&mut conn);
    add_items(&mut conn, 0..6);
    ok(&mut conn, "DEBUG SET-ACTIVE-EXPIRE 0");

    conn.cmd("PEXPIRE item:0 50").unwrap();
    eventually(&mut conn, "EXISTS item:0", "0");
    assert_eq!(found(&mut conn, "@parity:{even}"), "2 item:2 item:4");

    conn.cmd("HPEXPIRE item:2 50 FIELDS 1 parity").unwrap();
    eventually(&mut conn, "HEXISTS item:2 parity", "0");
    assert_eq!(found(&mut conn, "@parity:{even}"), "1 item:4");
    assert_eq!(text(&conn.cmd("FT.SEARCH items '@n:[2 2]'").unwrap()), "1 item:2 n 2");
}

#[test]
fn evicted_keys_leave_the_index() {
    const ITEMS: usize = 400;

    let cluster = one_member("");
    create(&cluster.members[0], "cache --maxmemory 4mb --maxmemory-policy allkeys-lru");
    let mut conn = log_in(&cluster.members[0], "cache");
    create_index(&mut conn);

    let padding = "x".repeat(30_000);
    for number in 0..ITEMS {
        assert_eq!(conn.cmd(&format!("HSET item:{number} n {number} padding {padding}")).unwrap(), Value::Int(2));
    }

    cluster.members[0].wait_settled();
    let keys = conn.cmd("DBSIZE").unwrap().as_int().unwrap() as usize;
    assert_eq!(count(&mut conn, "@n:[0 +inf]"), keys);
    assert!((1..ITEMS).contains(&keys), "{keys}");
}

#[test]
fn rescans_and_replies_read_documents_from_flash() {
    let mut cluster = one_member(UNLOAD_ALL);
    let mut conn = cluster.members[0].conn();
    add_items(&mut conn, 0..200);
    ok(&mut conn, r#"JSON.SET user:1 $ '{"name":"Ada"}'"#);
    wait_until("keys are on flash", || (figure(&mut conn, "data_bytes") > 0).then_some(()));
    create_index(&mut conn);
    ok(&mut conn, "FT.CREATE users ON JSON PREFIX 1 user: SCHEMA $.name AS name TEXT");

    let check = |conn: &mut Conn| {
        assert_eq!(count(conn, "@parity:{odd}"), 100);
        assert_eq!(text(&patiently(conn, "FT.SEARCH items '@n:[7 7]' RETURN 1 parity")), "1 item:7 parity odd");
        assert_eq!(text(&patiently(conn, "FT.SEARCH users ada")), r#"1 user:1 $ {"name":"Ada"}"#);
    };
    check(&mut conn);

    ok(&mut conn, "SAVE");
    cluster.members[0].kill();
    cluster.members[0].start();
    cluster.members[0].wait_ready();
    check(&mut cluster.members[0].conn());
}
