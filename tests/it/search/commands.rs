//! What sessions add to queries: users, cursors, FT.DROPINDEX DD, and the refusals.

use quorate_testkit::replies::{fails, ok, shown, text};
use quorate_testkit::resp::{encode, split_line};
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Conn, Member, Value, wait_until};

use super::helpers::{add_items, count, create_index, found};
use crate::common::{group, one_member, three_members};

const SORTED: &str = "FT.AGGREGATE items * LOAD 1 @n SORTBY 2 @n ASC MAX 100 WITHCURSOR";

/// Runs a command that returns a page of a cursor. Returns the values of its rows, and the id.
#[track_caller]
fn page(conn: &mut Conn, line: &str) -> (String, i64) {
    let reply = conn.cmd(line).unwrap();
    assert_eq!(reply.error(), None, "{line}");

    let parts = reply.items();
    let values = Vec::from_iter(parts[0].items()[1..].iter().map(|row| text(&row.items()[1])));
    (values.join(" "), parts[1].as_int().unwrap())
}

fn connect_as(member: &Member, user: &str) -> Conn {
    let mut conn = member.conn();
    ok(&mut conn, &format!("AUTH {user} any"));
    conn
}

#[test]
fn a_user_needs_access_to_all_prefixes_of_an_index() {
    let cluster = three_members();
    let mut admin = cluster.members[cluster.leader()].conn();
    create_index(&mut admin);
    add_items(&mut admin, 0..3);
    ok(&mut admin, "ACL SETUSER reader on nopass %R~item:* +@search");
    ok(&mut admin, "ACL SETUSER narrow on nopass ~item:1* +@all");
    ok(&mut admin, "ACL SETUSER plain on nopass ~* +@all -@search");
    ok(&mut admin, "ACL SETUSER split on nopass ~other:* +@all \"(+exists ~*)\"");

    let follower = &cluster.members[cluster.follower()];
    for user in ["narrow", "plain", "split"] {
        let mut conn = connect_as(follower, user);
        let queries =
            ["SEARCH items *", "AGGREGATE items *", "HYBRID items SEARCH * VSIM @v x", "PROFILE items SEARCH QUERY *"];
        for line in queries.into_iter().chain(["INFO items", "TAGVALS items parity", "DROPINDEX items"]) {
            fails(&mut conn, &format!("FT.{line}"), "NOPERM");
        }
        fails(&mut conn, "FT.CREATE all SCHEMA n NUMERIC", "NOPERM");
    }

    let mut reader = connect_as(follower, "reader");
    let changes = ["DROPINDEX items DD", "DROPINDEX items", "ALTER items SCHEMA ADD more TAG", "ALIASADD alias items"];
    for line in changes.into_iter().chain(["CREATE own PREFIX 1 item: SCHEMA n NUMERIC"]) {
        fails(&mut reader, &format!("FT.{line}"), "NOPERM");
    }
    assert_eq!(count(&mut reader, "*"), 3);

    ok(&mut admin, "ACL SETUSER viewer on nopass \"(+@read ~item:*)\"");
    assert_eq!(count(&mut connect_as(follower, "viewer"), "*"), 3);

    // Another user cannot read the cursor, and neither can its own user after losing access.
    let (_, id) = page(&mut reader, &format!("{SORTED} COUNT 1"));
    fails(&mut follower.conn(), &format!("FT.CURSOR READ items {id}"), "Cursor not found");
    assert_eq!(page(&mut reader, &format!("FT.CURSOR READ items {id}")).0, "1");

    ok(&mut admin, "ACL SETUSER reader resetkeys ~other:*");
    fails(&mut reader, "FT.SEARCH items *", "NOPERM");
    fails(&mut reader, &format!("FT.CURSOR READ items {id}"), "Cursor not found");
}

#[test]
fn a_cursor_returns_the_rows_of_one_instant_to_any_connection_of_its_tenant() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    create(member, "shop --shards 2");
    let mut conn = log_in(member, "shop");
    create_index(&mut conn);
    add_items(&mut conn, 0..7);

    let (rows, id) = page(&mut conn, &format!("{SORTED} COUNT 2"));
    assert_eq!(rows, "0 1");
    conn.cmd("DEL item:2").unwrap();

    let read = format!("FT.CURSOR READ items {id}");
    fails(&mut member.conn(), &read, "Cursor not found");
    fails(&mut conn, &format!("FT.CURSOR READ other {id}"), "Cursor not found");
    fails(&mut conn, &format!("{read} COUNT many"), "Bad value");
    assert_eq!(page(&mut log_in(member, "shop"), &read), ("2 3".to_owned(), id));
    assert_eq!(page(&mut conn, &format!("{read} COUNT 3")), ("4 5 6".to_owned(), 0));
    fails(&mut conn, &read, "Cursor not found");

    let (_, id) = page(&mut conn, &format!("{SORTED} COUNT 1"));
    ok(&mut conn, &format!("FT.CURSOR DEL items {id}"));
    fails(&mut conn, &format!("FT.CURSOR READ items {id}"), "Cursor not found");
}

#[test]
fn cursors_are_limited_in_number_and_expire() {
    let cluster = one_member("");
    let mut conn = cluster.members[0].conn();
    create_index(&mut conn);
    add_items(&mut conn, 0..2);

    let open = format!("{SORTED} COUNT 1");
    let ids = Vec::from_iter((0..1024).map(|_| page(&mut conn, &open).1));
    fails(&mut conn, &open, "ERR Too many cursors");
    // A result that fits into one page needs no cursor.
    assert_eq!(page(&mut conn, SORTED), ("0 1".to_owned(), 0));

    ok(&mut conn, &format!("FT.CURSOR DEL items {}", ids[0]));
    let (_, brief) = page(&mut conn, &format!("{open} MAXIDLE 20"));
    wait_until("the idle cursor makes room", || conn.cmd(&open).unwrap().error().is_none().then_some(()));
    fails(&mut conn, &format!("FT.CURSOR READ items {brief}"), "Cursor not found");
}

#[test]
fn dropindex_dd_deletes_exactly_the_documents_in_all_shards() {
    let cluster = one_member("");
    create(&cluster.members[0], "shop --shards 2");
    for mut conn in [cluster.members[0].conn(), log_in(&cluster.members[0], "shop")] {
        create_index(&mut conn);
        add_items(&mut conn, 0..2500);
        ok(&mut conn, "FT.DROPINDEX items");
        assert_eq!(conn.cmd("DBSIZE").unwrap(), Value::Int(2500));
        create_index(&mut conn);

        let lines =
            ["SET item:text 1", "HSET other n 1", "HSET item:last n 1", "FT.DROPINDEX items DD", "HSET item:new n 1"];
        conn.send_bytes(&lines.map(|line| encode(&split_line(line))).concat()).unwrap();
        assert_eq!(lines.map(|_| text(&conn.read().unwrap())), ["OK", "1", "1", "OK", "1"]);
        assert_eq!(conn.cmd("DBSIZE").unwrap(), Value::Int(3));
        assert_eq!(conn.cmd("EXISTS item:text other item:new").unwrap(), Value::Int(3));

        fails(&mut conn, "FT.DROPINDEX items DD", "Unknown Index name");
        ok(&mut conn, "FT._DROPINDEXIFX items DD");
    }
}

#[test]
fn keys_that_the_initial_scan_has_skipped_are_neither_found_nor_deleted() {
    let mut cluster = one_member("");
    create(&cluster.members[0], "shop --shards 4");
    let connect = |member: &Member| [member.conn(), log_in(member, "shop")];

    for mut conn in connect(&cluster.members[0]) {
        add_items(&mut conn, 0..200);
        ok(&mut conn, "FT.CREATE items PREFIX 1 item: SKIPINITIALSCAN SCHEMA n NUMERIC");
        assert_eq!(count(&mut conn, "*"), 0);
        add_items(&mut conn, 190..250);
        assert_eq!(count(&mut conn, "*"), 60);
    }

    // A restart builds the index anew.
    cluster.members[0].kill();
    cluster.members[0].start();
    cluster.members[0].wait_ready();
    for mut conn in connect(&cluster.members[0]) {
        assert_eq!(count(&mut conn, "*"), 60);
        ok(&mut conn, "FT.DROPINDEX items DD");
        assert_eq!(conn.cmd("DBSIZE").unwrap(), Value::Int(190));

        ok(&mut conn, "FT.CREATE items PREFIX 1 item: SKIPINITIALSCAN SCHEMA n NUMERIC");
        ok(&mut conn, "FT.ALTER items SKIPINITIALSCAN SCHEMA ADD first TAG");
        assert_eq!(count(&mut conn, "*"), 0);
        ok(&mut conn, "FT.ALTER items SCHEMA ADD second TAG");
        assert_eq!(count(&mut conn, "*"), 190);
    }
}

#[test]
fn dropindex_dd_spares_the_index_to_which_its_alias_moves() {
    const ITEMS: i64 = 50_000;

    let cluster = one_member("--appendfsync no");
    let mut conn = cluster.members[0].conn();
    create_index(&mut conn);
    ok(&mut conn, "FT.CREATE others PREFIX 1 other: SCHEMA n NUMERIC");
    ok(&mut conn, "FT.ALIASADD current items");
    conn.cmd("HSET other:1 n 1").unwrap();
    add_items(&mut conn, 0..ITEMS as usize);
    assert_eq!(count(&mut conn, "*") as i64, ITEMS);

    let mut dropping = cluster.members[0].conn();
    dropping.send(&["FT.DROPINDEX", "current", "DD"]).unwrap();
    wait_until("the deletion has begun", || conn.cmd("DBSIZE").unwrap().as_int().filter(|left| *left < ITEMS));
    ok(&mut conn, "FT.ALIASUPDATE current others");
    let left = conn.cmd("DBSIZE").unwrap().as_int().unwrap();

    // With several batches left, the deletion has to notice the move.
    let reply = dropping.read().unwrap();
    let is_refused = reply.error().is_some_and(|error| error.contains("another index"));
    assert!(is_refused || left < 3000, "{reply:?} with {left} keys left");
    assert_eq!(conn.cmd("EXISTS other:1").unwrap(), Value::Int(1));
}

#[test]
fn dropindex_dd_remembers_its_index_when_its_user_changes() {
    const ITEMS: i64 = 20_000;

    let cluster = group(3, "--enable-debug-command yes");
    let follower = &cluster.members[cluster.follower()];
    let mut conn = cluster.members[cluster.leader()].conn();
    create_index(&mut conn);
    ok(&mut conn, "FT.CREATE others PREFIX 1 other: SCHEMA n NUMERIC");
    ok(&mut conn, "FT.ALIASADD current items");
    ok(&mut conn, "ACL SETUSER cleaner on nopass ~* +@all");
    conn.cmd("HSET other:1 n 1").unwrap();
    add_items(&mut conn, 0..ITEMS as usize);

    let mut pausing = follower.conn();
    assert_eq!(count(&mut pausing, "*") as i64, ITEMS);

    let mut dropping = connect_as(follower, "cleaner");
    dropping.send(&["FT.DROPINDEX", "current", "DD"]).unwrap();
    wait_until("the deletion has begun", || conn.cmd("DBSIZE").unwrap().as_int().filter(|left| *left < ITEMS));

    // The batch that waits for this pause has an outdated user. So the follower dispatches the command again. Unlike
    // CLIENT PAUSE, DEBUG SLEEP pauses only one member.
    let mut sleeping = follower.conn();
    sleeping.send(&["DEBUG", "SLEEP", "600"]).unwrap();
    let probe = || Conn::open_with(follower.client, std::time::Duration::from_millis(500)).ok()?.cmd("PING").err();
    wait_until("the follower is paused", probe);
    ok(&mut conn, "FT.ALIASUPDATE current others");
    ok(&mut conn, "ACL SETUSER cleaner -flushall");
    let left = conn.cmd("DBSIZE").unwrap().as_int().unwrap();
    ok(&mut pausing, "CLIENT UNPAUSE");

    let reply = dropping.read().unwrap();
    let is_refused = reply.error().is_some_and(|error| error.contains("another index"));
    assert!(is_refused || left < 3000, "{reply:?} with {left} keys left");
    assert_eq!(conn.cmd("EXISTS other:1").unwrap(), Value::Int(1));

    // The next command of that connection begins anew.
    ok(&mut dropping, "FT._DROPINDEXIFX others DD");
}

#[test]
fn queries_are_refused_in_scripts_and_other_databases() {
    let cluster = one_member("");
    let mut conn = cluster.members[0].conn();
    // Commands on definitions are ordinary writes.
    ok(&mut conn, "MULTI");
    conn.cmd("FT.CREATE items PREFIX 1 item: SCHEMA n NUMERIC").unwrap();
    conn.cmd("HSET item:1 n 1").unwrap();
    assert_eq!(text(&conn.cmd("EXEC").unwrap()), "OK 1");

    ok(&mut conn, "MULTI");
    assert!(shown(&mut conn, "FT.DROPINDEX items DD").contains("transaction=False"));
    fails(&mut conn, "EXEC", "EXECABORT");

    for call in ["'FT.SEARCH', 'items', '*'", "'FT.DROPINDEX', 'items', 'DD'"] {
        fails(&mut conn, &format!("EVAL \"return redis.call({call})\" 0"), "ERR This Redis command is not allowed");
    }

    ok(&mut conn, "CLIENT IDEMPOTENCY-KEY once");
    fails(&mut conn, "FT.DROPINDEX items DD", "ERR FT.DROPINDEX DD cannot have an idempotency key");
    fails(&mut conn, "FT.SUGADD words hello 1", "ERR unknown command 'FT.SUGADD'");
    assert_eq!(found(&mut conn, "*"), "1 item:1");

    ok(&mut conn, "SELECT 1");
    fails(&mut conn, "FT.SEARCH items *", "ERR Only database 0");
    fails(&mut conn, "FT.DROPINDEX items DD", "ERR Only database 0");
}

#[test]
fn a_costly_query_ends_at_its_timeout_without_a_partial_result() {
    let cluster = one_member("");
    let mut conn = cluster.members[0].conn();
    create_index(&mut conn);
    let note = "beta gamma alpha ".repeat(300);
    let fill = "for n = 1, 1000 do redis.call('HSET', 'item:' .. n, 'note', ARGV[1]) end return 1";
    assert_eq!(conn.call(&["EVAL", fill, "0", &note]).unwrap(), Value::Int(1));
    // On a busy machine, indexing these texts can take longer than the default timeout.
    assert_eq!(text(&conn.cmd("FT.SEARCH items alpha LIMIT 0 0 TIMEOUT 60000").unwrap()), "1000");

    // Every document has these words, but none has the phrase. So the query reads all their positions.
    let reply = conn.call(&["FT.SEARCH", "items", "\"alpha gamma beta\"", "TIMEOUT", "1"]).unwrap();
    assert!(reply.error().is_some_and(|error| error.to_lowercase().contains("timeout")), "{reply:?}");
    assert_eq!(count(&mut conn, "gamma"), 1000);
}
