//! A link reaches the documents and filters of its source, and a reader of the change log reaches ours.

use quorate_keyspace::base::resp::put_command;
use quorate_keyspace::level::DOCUMENTS;
use quorate_keyspace::{Dialect, LinkStep, UnitKind};

use crate::common::Member;
use crate::document_rules::{bulk, joined, run};
use crate::links::{following, recorded, send, step};

const DIALECTS: [Dialect; 5] =
    [Dialect::Quorate, Dialect::Redis7, Dialect::Redis8, Dialect::Redis8_4, Dialect::Redis8_10];

/// Documents, each with a write whose effect depends on the server.
const WRITES: [(&str, &str); 12] = [
    (r#"{"a":1}"#, "JSON.DEL d $.a"),
    (r#"["a"]"#, "JSON.FORGET d $[?@=~'a']"),
    ("[1,2]", "JSON.DEL d $[0] ignored"),
    ("[1,2]", "JSON.DEL d $[-0]"),
    (r#"{"a":[["C:\\tmp","x"]]}"#, r#"JSON.DEL d $.a[0][?(@!="C:\\tmp")]"#),
    (r#"{"\\":["Ü","ü"]}"#, r#"JSON.SET d $["\\"][?@=~'(?i)ü'] 1"#),
    (r#"["1","x"]"#, r#"JSON.STRAPPEND d $[?@=~'\\d|x'] "y""#),
    (r#"["1","x"]"#, r"JSON.MERGE d $[?@=~'\\d|x'] {}"),
    (r#"["1","x"]"#, r"JSON.MSET d $[?@=~'\\d|x'] 2 other $ 3"),
    (r#"["(","x"]"#, "JSON.DEL d $[?@=~@]"),
    (r#"{"n":9223372036854775808}"#, "JSON.NUMINCRBY d n 1"),
    ("[9223372036854775807]", "JSON.NUMMULTBY d $[0] 2"),
];

fn follower(dialect: Dialect) -> Member {
    let mut member = Member::newest();
    let mut link = following();
    link.set_dialects([dialect]);
    step(&mut member, &LinkStep::Set(link));
    member.restored()
}

fn follower_at_level_6() -> Member {
    let mut member = Member::at_level(DOCUMENTS);
    step(&mut member, &LinkStep::Set(following()));
    member
}

fn commands(lines: &[&str]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for line in lines {
        put_command(&mut bytes, &Vec::from_iter(line.split(' ').map(str::as_bytes)));
    }
    bytes
}

/// Runs lines on the source, and checks that its change log leads each reader to the same keys.
fn assert_copies(mut source: Member, lines: &[&str], readers: impl IntoIterator<Item = Member>) {
    source.set("change-log", 1);
    let quoted = |line: &&str| Vec::from_iter(line.split(' ').map(|word| format!("{word:?}"))).join(" ");
    let lines = Vec::from_iter(lines.iter().map(quoted));
    let unit = source.unit(UnitKind::Batch, &[], &Vec::from_iter(lines.iter().map(String::as_str)));
    let changes = recorded(&mut source, unit);
    assert!(!changes.is_empty());

    for mut reader in readers {
        assert_eq!(send(&mut reader, &changes), r":2\r\n", "{lines:?}");
        for read in ["DUMP d", "PEXPIRETIME d", "DUMP other"] {
            assert_eq!(reader.run(read), source.run(read), "{lines:?}");
        }
    }
}

#[test]
fn a_link_runs_commands_as_its_source_did() {
    let wide = r#"{"n":9223372036854775808,"a":[9223372036854775808]}"#;
    for (version, document, line, result) in [
        ("7.4.0", r#"{"a":1}"#, "JSON.DEL d $.a", Some("{}")),
        ("7.2.4", "[1,2]", "JSON.FORGET d $.*", Some("[]")),
        ("7.4.0", "[1]", "JSON.DEL d $", None),
        ("8.0.0", r#"{"a":1}"#, "JSON.DEL d $.a", None),
        ("8.2.1", wide, "JSON.NUMINCRBY d $..* 1", Some(r#"{"n":9.223372036854776e18,"a":[9.223372036854776e18]}"#)),
        ("8.8.0", wide, "JSON.NUMINCRBY d $..* 1", Some(r#"{"n":9.223372036854776e18,"a":[9223372036854775809]}"#)),
        ("8.8.0", r#"["1",2,3]"#, r"JSON.DEL d $[?@=~'\\d'||@=~'('||@==2]", Some(r#"["1",3]"#)),
        ("8.10.0", r#"["1",2,3]"#, r"JSON.DEL d $[?@=~'\\d'||@=~'('||@==2]", Some("[3]")),
    ] {
        let mut member = follower(Dialect::of_redis(version));
        assert_eq!(send(&mut member, &commands(&[&format!("JSON.SET d $ {document}"), line])), r":2\r\n");
        assert_eq!(run(&mut member, "JSON.GET d"), result.map_or(r"$-1\r\n".to_owned(), bulk), "{version}: {line}");
    }
}

#[test]
fn the_change_log_means_the_same_to_every_reader() {
    for (document, line) in WRITES {
        let readers = DIALECTS.map(follower).into_iter().chain([follower_at_level_6()]);
        assert_copies(Member::newest(), &[&format!("JSON.SET d $ {document}"), "EXPIRE d 99", line], readers);
    }
}

#[test]
fn the_changes_of_level_6_keep_their_results() {
    for (document, line) in WRITES {
        let lines = [&format!("JSON.SET d $ {document}"), line];
        assert_copies(Member::at_level(DOCUMENTS), &lines, [follower(Dialect::Quorate)]);
    }
}

#[test]
fn every_dialect_has_the_higher_limits() {
    let set = format!("JSON.SET d $ {{{}}}", joined(500, ",", |n| format!(r#""f{n}":{n}"#)));
    let mset = format!("JSON.MSET {}", joined(500, " ", |n| format!("d $.f{n} 0")));
    assert_copies(Member::newest(), &[&set, &mset], DIALECTS.map(follower));
}

#[test]
fn a_copy_of_a_filter_does_not_depend_on_the_settings_of_either_side() {
    for line in ["BF.ADD d a", "BF.RESERVE d 0.1 9", "BF.INSERT d CAPACITY 1 NONSCALING ITEMS a b c"] {
        for expansion in [0, 2, 5] {
            let mut source = Member::newest();
            source.set("bf-expansion-factor", expansion);
            let mut reader = follower(Dialect::Quorate);
            reader.set("bf-expansion-factor", 9);
            assert_copies(source, &[line, "BF.ADD d z"], [reader, follower_at_level_6()]);
        }
    }
}

#[test]
fn a_link_without_a_dialect_keeps_the_results_of_level_6() {
    for (document, line) in WRITES {
        let mut reader = Member::newest();
        step(&mut reader, &LinkStep::Set(following()));
        assert_copies(Member::at_level(DOCUMENTS), &[&format!("JSON.SET d $ {document}"), line], [reader]);
    }
}
