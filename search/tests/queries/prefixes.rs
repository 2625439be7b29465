//! Which writes a leader delays while its indexer is behind.

use quorate_keyspace::entry::encode_ping_unit;
use quorate_keyspace::keyspace::IndexedPrefixes;
use quorate_keyspace::{Proto, UnitHead, UnitKind, encode_unit};

use crate::replica::words;

#[test]
fn only_a_unit_that_may_write_a_document_concerns_the_indexer() {
    let prefixes = IndexedPrefixes::new(vec![b"user:1".to_vec(), b"doc:".to_vec(), b"user:".to_vec()]);
    let may_write = |db: u16, lines: &[&str]| {
        let commands = Vec::from_iter(lines.iter().map(|line| words(line)));
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        prefixes.may_be_written_by(&encode_unit(head, commands.iter().map(|command| (db, &command[..]))))
    };

    assert!(may_write(0, &["SET other 1", "HSET user:2 name Ada"]));
    assert!(may_write(0, &["RENAME other doc:1"]));
    assert!(may_write(0, &["EVAL code 1 doc:1"]));
    assert!(may_write(0, &["EVAL code 0"]));

    assert!(!may_write(0, &["SET other doc:1", "HSET do n 1", "HGETALL doc:1"]));
    assert!(!may_write(0, &["EVAL code 1 other"]));
    assert!(!may_write(1, &["HSET doc:1 n 1"]));
    assert!(!prefixes.may_be_written_by(&encode_ping_unit()));
}
