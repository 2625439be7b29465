//! The commands whose replies depend on the protocol, on the shards, or on a setting.

use quorate_testkit::replies::{fails, ok, text};
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Conn, Value};

use super::helpers::{add_items, create_index, patiently};
use crate::common::{one_member, three_members};

/// The value of a name in a map of RESP3, or in an array of pairs.
#[track_caller]
fn entry(map: &Value, name: &str) -> Value {
    let pairs = match map {
        Value::Map(pairs) => pairs.clone(),
        array => array.items().as_chunks().0.iter().map(|[name, value]| (name.clone(), value.clone())).collect(),
    };
    pairs.into_iter().find(|(own, _)| text(own) == name).unwrap_or_else(|| panic!("no {name} in {map:?}")).1
}

/// node-redis 4 reads the reply by position.
#[test]
fn the_fields_of_ft_info_have_their_places_in_redis() {
    let cluster = one_member("");
    let mut conn = cluster.members[0].conn();
    create_index(&mut conn);
    add_items(&mut conn, 0..3);

    let info = patiently(&mut conn, "FT.INFO items");
    let places = [(8, "num_docs"), (34, "total_index_memory_sz_mb"), (46, "hash_indexing_failures"), (58, "gc_stats")];
    for (place, name) in places {
        assert_eq!(text(&info.items()[place]), name);
    }
    assert_eq!(text(&entry(&info, "num_docs")), "3");
    assert_eq!(text(&entry(&info, "unlinked_vectors")), "0");
}

/// Each letter is a vector of one dimension. The later a letter, the more often its text has the word.
fn add_letters(conn: &mut Conn) {
    ok(conn, "FT.CREATE letters SCHEMA t TEXT v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2");
    for (at, letter) in ('a'..='l').enumerate() {
        patiently(conn, &format!("HSET {letter} v {letter} t '{}'", "tea ".repeat(at + 1)));
    }
}

#[test]
fn a_hybrid_query_ranks_the_documents_of_all_shards_together() {
    const QUERY: &str =
        "SEARCH tea SCORER DISMAX VSIM @v $q KNN 2 K 3 COMBINE RRF 4 CONSTANT 0 WINDOW 3 PARAMS 2 q a SORTBY 1 @__key";

    let cluster = one_member("");
    let member = &cluster.members[0];
    create(member, "shop --shards 4");

    for (mut conn, shards) in [(member.conn(), 1), (log_in(member, "shop"), 4)] {
        add_letters(&mut conn);
        for protocol in [2, 3] {
            patiently(&mut conn, &format!("HELLO {protocol}"));
            let reply = patiently(&mut conn, &format!("FT.HYBRID letters {QUERY}"));
            let row = |row: &Value| format!("{} {}", text(&entry(row, "__key")), text(&entry(row, "__score")));
            let rows = Vec::from_iter(entry(&reply, "results").items().iter().map(row));
            assert_eq!(rows, ["a 1", "b 0.5", "c 0.333333333333", "j 0.333333333333", "k 0.5", "l 1"]);
            assert_eq!(entry(&reply, "total_results").as_int(), Some(6));

            let reply = patiently(&mut conn, "FT.PROFILE letters SEARCH QUERY tea LIMIT 0 0");
            let profile = if protocol == 2 { reply.items()[1].clone() } else { entry(&reply, "Profile") };
            assert_eq!(entry(&profile, "Shards").items().len(), shards);
        }
    }
}

#[test]
fn the_default_dialect_applies_on_every_member() {
    // Dialect 1 ignores an unknown field, and the others reject it.
    const QUERY: &str = "FT.SEARCH items @unknown:{x}";

    let cluster = three_members();
    let mut conn = cluster.members[cluster.follower()].conn();
    create_index(&mut conn);
    assert_eq!(text(&patiently(&mut conn, QUERY)), "0");

    fails(&mut conn, "FT.CONFIG SET DEFAULT_DIALECT 5", "ERR");
    fails(&mut conn, "FT.CONFIG SET MAXEXPANSIONS 5", "Invalid option");
    ok(&mut conn, "FT.CONFIG SET DEFAULT_DIALECT 2");

    for member in &cluster.members {
        let mut conn = member.conn();
        fails(&mut conn, QUERY, "Unknown field");
        assert_eq!(text(&patiently(&mut conn, &format!("{QUERY} DIALECT 1"))), "0");
    }
    assert_eq!(text(&patiently(&mut conn, "FT.CONFIG GET *")), "DEFAULT_DIALECT 2");
    assert_eq!(text(&patiently(&mut conn, "CONFIG GET search-default-dialect")), "search-default-dialect 2");
}

#[test]
fn the_default_dialect_applies_in_all_shards_of_its_tenant() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    create(member, "shop --shards 2");
    let mut conn = log_in(member, "shop");

    ok(&mut conn, "CONFIG SET search-default-dialect 3");
    ok(&mut conn, "FT.CREATE i ON JSON SCHEMA $.n AS n NUMERIC");
    ok(&mut conn, r#"JSON.MSET a $ '{"n":1}' b $ '{"n":2}'"#);
    assert_eq!(text(&patiently(&mut conn, "FT.SEARCH i * SORTBY n RETURN 1 n")), "2 a n [1] b n [2]");
    assert_eq!(text(&patiently(&mut member.conn(), "FT.CONFIG GET DEFAULT_DIALECT")), "DEFAULT_DIALECT 1");
}
