//! Definitions and aliases, and how the indexes follow them.

use crate::replica::{Replica, words};

/// Feature level 7 stores these bytes, so they must never change.
#[test]
fn a_definition_has_a_fixed_stored_form() {
    let mut replica = Replica::with(&[
        "FT.CREATE i ON JSON PREFIX 1 p: STOPWORDS 1 x SCHEMA $.t AS t TEXT NOSTEM SORTABLE $.g AS g TAG CASESENSITIVE \
         $.v AS v VECTOR HNSW 6 DIM 2 TYPE FLOAT32 DISTANCE_METRIC IP",
    ]);
    let view = replica.step();
    let stored = String::from_utf8(view.definitions()[0].1.to_vec()).unwrap();
    let arguments: Vec<&str> = stored.split("\r\n").skip(2).step_by(2).collect();

    assert_eq!(
        arguments.join(" "),
        "FT._CREATEIFNX i ON JSON PREFIX 1 p: LANGUAGE english SCORE 1 STOPWORDS 1 x SCHEMA $.t AS t TEXT WEIGHT 1 NOSTEM SORTABLE \
         $.g AS g TAG CASESENSITIVE $.v AS v VECTOR HNSW 14 TYPE FLOAT32 DIM 2 DISTANCE_METRIC IP M 16 EF_CONSTRUCTION 200 \
         EF_RUNTIME 10 EPSILON 0.01"
    );
}

#[test]
fn indexes_follow_their_definitions() {
    let mut replica = Replica::with(&["HSET k a x b y", "FT.CREATE i SCHEMA a TAG", "FT.ALIASADD other i"]);
    assert_eq!(replica.ask("FT.SEARCH other @a:{x} NOCONTENT"), "1 k");
    assert_eq!(replica.try_write(&words("FT.CREATE i SCHEMA b TAG")), Err("Index already exists".to_owned()));

    replica.write(&words("FT.ALTER i SCHEMA ADD b TAG"));
    assert_eq!(replica.ask("FT.SEARCH i @b:{y} NOCONTENT"), "1 k");

    replica.write(&words("SWAPDB 0 1"));
    assert_eq!(replica.ask("FT.SEARCH i * NOCONTENT"), "0");
    replica.write(&words("SWAPDB 0 1"));
    assert_eq!(replica.ask("FT.SEARCH i * NOCONTENT"), "1 k");

    replica.write(&words("FLUSHALL"));
    assert_eq!(replica.ask("FT.SEARCH other *"), "-other: no such index");
}

#[test]
fn an_expired_field_is_not_found() {
    let mut replica = Replica::with(&["FT.CREATE i SCHEMA a TAG", "HSET k a x b y", "HPEXPIRE k 100 FIELDS 1 a"]);
    assert_eq!(replica.ask("FT.SEARCH i @a:{x}"), "1 k a x b y");

    replica.now_ms += 200;
    replica.write(&words("SET unrelated key"));
    assert_eq!(replica.ask("FT.SEARCH i @a:{x}"), "0");
    assert_eq!(replica.ask("FT.SEARCH i *"), "1 k b y");
}

#[test]
fn a_filter_chooses_the_documents() {
    let mut replica = Replica::with(&[
        "HSET user:1 years 20",
        "HSET user:2 years 17",
        "HSET user:3 role admin",
        "HSET user:4 years many",
        "HSET other years 30",
        r#"FT.CREATE i FILTER 'startswith(@__key, "user:") && (@age >= 18 || @role == "admin")' SCHEMA years AS age NUMERIC"#,
    ]);
    assert_eq!(replica.ask("FT.SEARCH i * NOCONTENT"), "2 user:1 user:3");

    replica.write(&words("HSET user:1 years 2"));
    replica.write(&words("HSET user:2 years 18"));
    replica.write(&words("FT.ALTER i SCHEMA ADD role TAG"));
    assert_eq!(replica.ask("FT.SEARCH i * NOCONTENT"), "2 user:3 user:2");

    let info = replica.ask("FT.INFO i");
    assert!(info.contains("filter startswith(@__key") && info.contains("hash_indexing_failures 0"), "{info}");
    assert!(replica.try_write(&words("FT.CREATE j FILTER '@a >' SCHEMA a TAG")).unwrap_err().contains("Syntax error"));
}

#[test]
fn a_filter_reads_json_by_the_names_of_the_schema() {
    let mut replica = Replica::with(&[
        "FT.CREATE i ON JSON FILTER @n>1 SCHEMA $.a.n AS n NUMERIC",
        r#"JSON.SET low $ {"a":{"n":1}}"#,
        r#"JSON.SET high $ {"a":{"n":2}}"#,
    ]);
    assert_eq!(replica.ask("FT.SEARCH i * NOCONTENT"), "1 high");
}

#[test]
fn a_document_passes_a_filter_once_a_field_has_expired() {
    let mut replica = Replica::with(&[
        "FT.CREATE i FILTER !exists(@hidden) SCHEMA a TAG",
        "HSET k a x hidden 1",
        "HPEXPIRE k 100 FIELDS 1 hidden",
    ]);
    assert_eq!(replica.ask("FT.SEARCH i *"), "0");

    replica.now_ms += 200;
    replica.write(&words("SET unrelated key"));
    assert_eq!(replica.ask("FT.SEARCH i *"), "1 k a x");
}

#[test]
fn a_costly_filter_excludes_its_document() {
    let mut replica =
        Replica::with(&["FT.CREATE i FILTER 'contains(@text, @part)' SCHEMA a TAG", "HSET short text aa part a"]);
    replica.write(&words(&format!("HSET long text {} part {}", "a".repeat(200_000), "a".repeat(100_000))));
    assert_eq!(replica.ask("FT.SEARCH i * NOCONTENT"), "1 short");
}

/// A member of the last release gives this reply, and all replicas have to agree.
#[test]
fn feature_level_7_has_no_filter() {
    let refusal = Replica::at_level(7, &[]).try_write(&words("FT.CREATE i FILTER @a>1 SCHEMA a TAG"));
    assert_eq!(refusal, Err("ERR FILTER is not supported in an index; nothing was changed".to_owned()));
}
