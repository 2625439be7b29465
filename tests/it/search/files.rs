//! Backups, exports, imports and links carry the definitions of indexes.

use quorate_testkit::Conn;
use quorate_testkit::cli::{run, try_run};
use quorate_testkit::replies::{eventually, fails, ok, text};
use quorate_testkit::tenants::{create, log_in, log_in_with};

use super::helpers::{add_items, count, create_index, patiently};
use crate::common::one_member;

/// Creates two indexes, an alias and their documents.
fn fill(conn: &mut Conn) {
    create_index(conn);
    add_items(conn, 0..50);

    let vector = "$.v AS v VECTOR HNSW 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2";
    ok(conn, &format!("FT.CREATE points ON JSON PREFIX 1 point: FILTER '@__key != \"point:hidden\"' SCHEMA {vector}"));
    ok(conn, "FT.ALIASADD places points");
    ok(conn, r#"JSON.MSET point:near $ '{"v":[1]}' point:far $ '{"v":[9]}' point:hidden $ '{"v":[0]}'"#);
}

#[track_caller]
fn check(conn: &mut Conn) {
    assert_eq!(count(conn, "@parity:{odd}"), 25);
    let nearest = r#"FT.SEARCH places "*=>[KNN 1 @v $zero]" NOCONTENT PARAMS 2 zero "\x00\x00\x00\x00" DIALECT 2"#;
    assert_eq!(text(&patiently(conn, nearest)), "1 point:near");
}

#[test]
fn backups_and_exports_carry_definitions_and_aliases() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    let root = cluster.root().display();
    create(member, "shop --shards 2");
    fill(&mut log_in(member, "shop"));

    run(member, &format!("backup {root}/shop.backup --tenant shop"));
    run(member, &format!("tenant restore copy {root}/shop.backup --shards 3"));
    check(&mut log_in_with(member, "copy", "shop"));

    let refusal = try_run(member, &format!("export {root}/shop.rdb --tenant shop --for valkey")).unwrap_err();
    assert!(refusal.contains("cannot hold the tenant's search indexes"), "{refusal}");
    run(member, &format!("export {root}/shop.rdb --tenant shop"));

    // An import changes an existing index only on request.
    let mut conn = member.conn();
    ok(&mut conn, "FT.CREATE items SCHEMA other TAG");
    let refusal = try_run(member, &format!("import {root}/shop.rdb")).unwrap_err();
    assert!(refusal.contains("would change a search index"), "{refusal}");
    assert_eq!(text(&conn.cmd("FT._LIST").unwrap()), "items");
    run(member, &format!("import {root}/shop.rdb --replace"));
    check(&mut conn);

    ok(&mut conn, "FLUSHALL");
    run(member, &format!("import {root}/shop.backup"));
    check(&mut conn);
}

#[test]
fn a_link_copies_definitions_and_follows_their_changes() {
    let source = one_member("--change-log yes");
    let mut there = source.members[0].conn();
    fill(&mut there);

    let copy = one_member("");
    let member = &copy.members[0];
    create(member, "shop --shards 2");
    run(member, &format!("follow start {}", source.members[0].client));
    run(member, &format!("follow start {} --tenant shop", source.members[0].client));

    let mut copies = [member.conn(), log_in(member, "shop")];
    for here in &mut copies {
        eventually(here, "FT._LIST", "items points");
        check(here);
        fails(here, "FT.DROPINDEX items DD", "READONLY");
    }

    ok(&mut there, "FT.ALTER items SCHEMA ADD color TAG");
    there.cmd("HSET item:3 color red").unwrap();
    ok(&mut there, "FT.DROPINDEX points DD");
    ok(&mut there, "FT.CREATE later PREFIX 1 later: SCHEMA name TAG");
    for here in &mut copies {
        eventually(here, "FT._LIST", "items later");
        assert_eq!(count(here, "@color:{red}"), 1);
        assert_eq!(text(&here.cmd("DBSIZE").unwrap()), "51");
    }
}
