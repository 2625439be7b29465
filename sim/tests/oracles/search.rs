//! Examples for the check of queries.

use crate::invariants::search::{Change, History, WriteId};
use crate::record::documents::{Document, Filter, Hit, Method, Query, Ranking};

const ALL: Query = Query { filter: Filter::All, ranking: None };

/// The first letter of a version is its key, and the second one its vector.
fn document(version: &str, tag: &str) -> Document {
    Document { version: version.into(), tag: tag.into(), number: 0, text: String::new(), vector: version[1..2].into() }
}

fn send(history: &mut History, versions: &[&str]) -> WriteId {
    let changes = versions.iter().map(|version| (version[..1].to_owned(), Change::Put(document(version, "red"))));
    history.send(&Vec::from_iter(changes))
}

fn write(history: &mut History, key: &str, change: Change) {
    let write = history.send(&[(key.to_owned(), change)]);
    history.acknowledge(write);
}

fn with(versions: &[&str]) -> History {
    let mut history = History::default();
    for version in versions {
        write(&mut history, &version[..1], Change::Put(document(version, "red")));
    }
    history
}

fn hits(versions: &[&str]) -> Vec<Hit> {
    versions.iter().map(|version| Hit { key: version[..1].into(), version: (*version).into() }).collect()
}

fn allows(history: &mut History, query: &Query, versions: &[&str]) -> bool {
    let began = history.now();
    history.check_query(began, query, &hits(versions)).is_ok()
}

#[test]
fn a_query_shows_the_last_acknowledged_version_of_each_document_once() {
    let judge = |versions| allows(&mut with(&["a1", "b1", "a2"]), &ALL, versions);
    assert!(judge(&["b1", "a2"]));
    assert!(!judge(&["b1", "a1"]));
    assert!(!judge(&["b1", "a3"]));
    assert!(!judge(&["a2"]));
    assert!(!judge(&["b1", "a2", "a2"]));
}

#[test]
fn a_query_shows_no_deleted_document_and_none_that_does_not_match() {
    let mut history = with(&["a1", "b1", "c1"]);
    write(&mut history, "a", Change::Delete);
    write(&mut history, "b", Change::Put(document("b2", "blue")));

    let red = Query { filter: Filter::Tag("red"), ranking: None };
    assert!(allows(&mut history, &red, &["c1"]));
    assert!(!allows(&mut history, &red, &["a1", "c1"]));
    assert!(!allows(&mut history, &red, &["b2", "c1"]));
}

#[test]
fn a_query_may_miss_a_write_that_is_acknowledged_while_it_runs() {
    let mut history = with(&["a1"]);
    let began = history.now();
    write(&mut history, "a", Change::Put(document("a2", "red")));
    assert_eq!(history.check_query(began, &ALL, &hits(&["a1"])), Ok(()));
}

#[test]
fn a_cursor_shows_no_write_that_follows_its_first_page() {
    let judge = |versions: &[&str]| {
        let mut history = with(&["a1", "b1"]);
        let began = history.now();
        let opened = history.now();
        write(&mut history, "b", Change::Put(document("b2", "red")));
        history.check_cursor(began, opened, &ALL, &hits(versions)).is_ok()
    };
    assert!(judge(&["a1", "b1"]));
    assert!(!judge(&["a1", "b2"]));
    assert!(!judge(&["a1"]));
}

#[test]
fn a_write_with_an_unknown_outcome_may_take_effect_late_unless_it_was_rejected() {
    let mut history = History::default();
    send(&mut history, &["a1"]);
    let rejected = send(&mut history, &["a2"]);
    history.reject(rejected);
    write(&mut history, "a", Change::Put(document("a3", "red")));

    assert!(!allows(&mut history, &ALL, &["a2"]));
    assert!(allows(&mut history, &ALL, &["a3"]));
    assert!(allows(&mut history, &ALL, &["a1"]));
    assert!(!allows(&mut history, &ALL, &["a3"]));
}

#[test]
fn a_query_shows_the_whole_transaction_of_which_an_earlier_read_has_shown_a_part() {
    let mut history = with(&["a1", "b1"]);
    send(&mut history, &["a2", "b2"]);
    assert!(allows(&mut history, &ALL, &["a2", "b1"]));
    assert!(!allows(&mut history, &ALL, &["a2", "b1"]));
}

#[test]
fn an_expired_document_stays_gone() {
    let mut history = History::default();
    write(&mut history, "a", Change::PutWithTtl(document("a1", "red")));
    assert!(allows(&mut history, &ALL, &["a1"]));

    let began = history.now();
    assert_eq!(history.check_read(began, "a", None), Ok(()));
    assert!(!allows(&mut history, &ALL, &["a1"]));
}

#[test]
fn only_a_graph_may_miss_a_nearer_vector() {
    let judge = |method, versions| {
        let query = Query { filter: Filter::All, ranking: Some(Ranking { vector: "1".into(), count: 2, method }) };
        allows(&mut with(&["a1", "b2", "c3", "d2"]), &query, versions)
    };
    assert!(judge(Method::Flat, &["a1", "b2"]));
    assert!(judge(Method::Flat, &["a1", "d2"]));
    assert!(!judge(Method::Flat, &["a1", "c3"]));
    assert!(!judge(Method::Flat, &["a1", "b2", "d2"]));

    assert!(judge(Method::Graph, &["a1", "c3"]));
    assert!(!judge(Method::Graph, &["c3", "a1"]));
    assert!(!judge(Method::Graph, &["a1"]));
}
