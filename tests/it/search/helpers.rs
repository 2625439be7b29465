//! An index of numbered items, and queries that return their keys.

use std::ops::Range;

use quorate_testkit::replies::{ok, text};
use quorate_testkit::{Conn, Value, wait_until};

/// Creates the index `items` over the hashes `item:*`.
pub fn create_index(conn: &mut Conn) {
    ok(conn, "FT.CREATE items PREFIX 1 item: SCHEMA n NUMERIC SORTABLE parity TAG note TEXT");
}

/// The command that writes one item.
pub fn item(number: usize) -> String {
    let parity = ["even", "odd"][number % 2];
    format!("HSET item:{number} n {number} parity {parity}")
}

/// Writes items in one pipeline.
pub fn add_items(conn: &mut Conn, numbers: Range<usize>) {
    for number in numbers.clone() {
        conn.send(&Vec::from_iter(item(number).split(' '))).unwrap();
    }
    for number in numbers {
        assert_eq!(conn.read().unwrap().error(), None, "item:{number}");
    }
}

/// Runs a command, and repeats it while an election or the loading of a member makes it fail.
#[track_caller]
pub fn patiently(conn: &mut Conn, line: &str) -> Value {
    let is_temporary = |error: &str| ["TRYAGAIN", "CLUSTERDOWN", "LOADING"].iter().any(|code| error.starts_with(code));
    let reply =
        wait_until(line, || Some(conn.cmd(line).unwrap()).filter(|reply| !reply.error().is_some_and(is_temporary)));
    assert_eq!(reply.error(), None, "{line}");
    reply
}

/// The number of items that match a query.
#[track_caller]
pub fn count(conn: &mut Conn, query: &str) -> usize {
    let reply = patiently(conn, &format!("FT.SEARCH items '{query}' LIMIT 0 0"));
    reply.items()[0].as_int().unwrap() as usize
}

/// The number of matches, and the keys of the first ten in the order of `n`.
#[track_caller]
pub fn found(conn: &mut Conn, query: &str) -> String {
    text(&patiently(conn, &format!("FT.SEARCH items '{query}' NOCONTENT SORTBY n")))
}
