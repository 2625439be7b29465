//! A query keeps its version of an index while the replica's indexes change.

use quorate_keyspace::{Proto, ReplyBuf, View};
use quorate_search::{Budget, IndexWork, Request, SharedIndex};

use crate::replica::{Replica, words};

const SCHEMA: &str = "SCHEMA t TEXT g TAG n NUMERIC v VECTOR HNSW 6 TYPE UINT8 DIM 4 DISTANCE_METRIC L2";

fn two_indexes() -> Replica {
    let mut replica =
        Replica::with(&[&format!("FT.CREATE a PREFIX 1 a: {SCHEMA}"), &format!("FT.CREATE b PREFIX 1 b: {SCHEMA}")]);
    for number in 0..200 {
        replica.write(&words(&format!("HSET a:{number} t 'old word{number}' g old n {number} v {number:04}")));
    }
    replica
}

fn count(index: &SharedIndex, view: &View, query: &str) -> String {
    let arguments: [&[u8]; 6] = [b"FT.SEARCH", b"a", query.as_bytes(), b"LIMIT", b"0", b"0"];
    let request = Request::parse(&arguments, None).unwrap();
    let budget = Budget::unlimited();
    let answer = index.answer(view, &request, &budget).unwrap();

    let mut out = ReplyBuf::new(Proto::Resp2);
    request.merge(vec![answer], &budget).unwrap().write(&mut out);
    String::from_utf8_lossy(out.bytes()).into_owned()
}

#[test]
fn a_shared_index_keeps_its_documents_through_writes_and_compactions() {
    let mut replica = two_indexes();
    let view = replica.catch_up();
    let shared = replica.indexes.share(b"a").unwrap();

    for number in 0..200 {
        replica.write(&words(&format!("HSET a:{number} t new g new n -1")));
    }
    assert_eq!(replica.ask("FT.SEARCH a old LIMIT 0 0"), "0");
    assert_eq!(replica.ask("FT.SEARCH a 'new @g:{new}' LIMIT 0 0"), "200");
    assert_eq!(count(&shared, &view, "old @g:{old} @n:[0 200]"), "*1\r\n:200\r\n");
}

#[test]
fn only_its_own_changes_need_a_copy_of_a_shared_index() {
    let cases = [
        ("HSET b:1 n 1", false),
        ("SET other 1", false),
        ("FT.DROPINDEX b", false),
        ("DEL a:1", true),
        ("FT.ALTER a SCHEMA ADD m NUMERIC", true),
        ("FT.DROPINDEX a", true),
    ];
    for (command, is_in_way) in cases {
        let mut replica = two_indexes();
        replica.catch_up();
        let _shared = replica.indexes.share(b"a").unwrap();

        replica.write(&words(command));
        let changes = replica.keyspace.take_index_changes(None);
        let in_way = replica.indexes.shared_in_way_of(IndexWork::Apply(&changes));
        assert_eq!(in_way.len(), usize::from(is_in_way), "{command}");

        replica.indexes.apply(&changes, |_| true);
        assert_eq!(replica.indexes.is_shared(b"a"), !is_in_way, "{command}");
    }
}

#[test]
fn copies_do_not_inflate_the_estimate_of_memory() {
    let memory_after_writes = |makes_copies: bool| {
        let mut replica = two_indexes();
        let text: String = (0..300).map(|word| format!("w{word} ")).collect();
        for number in 200..400 {
            let _shared = replica.indexes.share(b"a").filter(|_| makes_copies);
            replica.write(&words(&format!("HSET a:{number} t '{text}'")));
            replica.catch_up();
        }
        replica.indexes.memory().used
    };
    assert!(memory_after_writes(true) <= memory_after_writes(false) * 21 / 20);
}
