//! What a query may cost, and what a document or a step may add to an index.

use std::cell::Cell;

use quorate_keyspace::CmdError;
use quorate_search::Limits;

use crate::replica::{Replica, words};

struct Scarce {
    checks: Cell<usize>,
    bytes: Cell<usize>,
}

impl Limits for Scarce {
    fn check(&self) -> Result<(), CmdError> {
        self.checks.set(self.checks.get().checked_sub(1).ok_or(CmdError::fixed("no time"))?);
        Ok(())
    }

    fn reserve(&self, bytes: usize) -> Result<(), CmdError> {
        self.bytes.set(self.bytes.get().checked_sub(bytes).ok_or(CmdError::fixed("no memory"))?);
        Ok(())
    }
}

/// The error of a query that may ask this often whether it can continue, and reserve this much.
fn error_within(replica: &mut Replica, command: &str, checks: usize, bytes: usize) -> Option<String> {
    let limits = Scarce { checks: checks.into(), bytes: bytes.into() };
    replica.query_within(&words(command), &limits).err().map(|error| error.to_string())
}

fn padded_documents() -> Replica {
    let mut replica = Replica::with(&["FT.CREATE big SCHEMA text TEXT"]);
    for number in 0..1000 {
        replica.write(&words(&format!("HSET {number} text 'one two' padding {}", "x".repeat(1000))));
    }
    replica
}

fn one_long_word() -> Replica {
    Replica::with(&["FT.CREATE long SCHEMA text TEXT", &format!("HSET a text {}", "a".repeat(100_000))])
}

#[test]
fn a_query_ends_at_its_limits() {
    let replica = &mut padded_documents();
    let phrases = format!("FT.SEARCH big '{}'", "\"two one\" | ".repeat(20) + "one");
    assert_eq!(error_within(replica, &phrases, 10, usize::MAX).as_deref(), Some("no time"));

    let mut error_of = |command: &str| error_within(replica, command, usize::MAX, 500_000);
    assert_eq!(error_of("FT.SEARCH big * LIMIT 0 1000").as_deref(), Some("no memory"));
    assert_eq!(error_of("FT.AGGREGATE big * LOAD *").as_deref(), Some("no memory"));
    assert_eq!(error_of("FT.AGGREGATE big * LOAD * SORTBY 1 @text"), None);
}

#[test]
fn groups_need_no_memory_for_their_rows() {
    let command = "FT.AGGREGATE big * LOAD * GROUPBY 1 @text REDUCE COUNT 0 REDUCE TOLIST 1 @padding";
    assert_eq!(error_within(&mut padded_documents(), command, usize::MAX, 100_000), None);
}

#[test]
fn the_keys_of_a_group_are_charged_before_they_are_copied() {
    let limits = Scarce { checks: usize::MAX.into(), bytes: 1_000_000.into() };
    let command = format!("FT.AGGREGATE long * GROUPBY 900 {}", "@text ".repeat(900));
    assert!(one_long_word().query_within(&words(&command), &limits).is_err());
    assert!(limits.bytes.get() < 200_000, "one large reservation has followed all copies");
}

#[test]
fn no_single_comparison_outlasts_the_timeout() {
    let replica = &mut one_long_word();
    let pattern = format!("FT.SEARCH long *{}b", "a".repeat(4000));
    assert!(replica.ask(&pattern).starts_with("-ERR a pattern of the query needs too much work"));

    let overlaps = "FT.AGGREGATE long * LOAD 1 @text APPLY contains(@text,substr(@text,0,2000))";
    assert_eq!(error_within(replica, overlaps, 100, usize::MAX).as_deref(), Some("no time"));

    let sort = format!("FT.AGGREGATE long * SORTBY 9 {}", "@text ".repeat(9));
    assert_eq!(replica.ask(&sort), "-Bad arguments for SORTBY: it can sort by 8 fields");
}

#[test]
fn the_parser_is_charged_for_operators_and_for_reading_again() {
    let replica = &mut one_long_word();
    let negation = "-".repeat(200) + "x";

    let many = format!("FT.EXPLAIN long '{} )' DIALECT 2", format!("{negation} ").repeat(500));
    assert_eq!(error_within(replica, &many, usize::MAX, 1_000_000).as_deref(), Some("no memory"));

    let spaced = format!("FT.SEARCH long '{negation}=>{}' DIALECT 2", " ".repeat(100_000));
    assert_eq!(error_within(replica, &spaced, 10, usize::MAX).as_deref(), Some("no time"));
}

fn tags(count: usize) -> String {
    (0..count).map(|tag| format!("{tag},")).collect()
}

#[test]
fn a_document_that_is_too_large_for_an_index_is_left_out() {
    let schema: String = (0..100).map(|field| format!(" tags AS tags{field} TAG")).collect();
    let large = format!("HSET large tags {}", tags(4000));
    let mut replica = Replica::with(&[&format!("FT.CREATE wide SCHEMA{schema}"), &large, "HSET small tags 1"]);
    assert_eq!(replica.ask("FT.SEARCH wide @tags0:{1} NOCONTENT"), "1 small");

    let status = replica.indexes.status().remove(0);
    assert!(status.bytes < 1 << 20, "{}", status.bytes);
    assert!(status.failure.unwrap().1.contains("more than 64 MB"));
}

#[test]
fn a_step_without_room_leaves_its_documents_to_a_rescan() {
    let mut replica = Replica::with(&["FT.CREATE tagged SCHEMA tags TAG", "HSET {a}19 tags outdated"]);
    replica.catch_up();
    for number in 0..20 {
        let tags = tags(2000).replace(',', &format!("-{number},"));
        replica.write(&words(&format!("HSET {{a}}{number} tags all,{tags}")));
    }

    replica.room = 200_000;
    let view = replica.step();
    assert!(replica.indexes.needs_rescan());
    assert_eq!(replica.indexes.status()[0].documents, 2);

    // All keys are on one page of the rescan, whose caller checks the memory between its slices.
    while replica.indexes.status()[0].documents == 2 {
        replica.indexes.rescan(&view, 1);
    }
    assert!(replica.indexes.status()[0].documents < 5);

    assert_eq!(replica.ask("FT.SEARCH tagged @tags:{all} LIMIT 0 0"), "20");
    assert_eq!(replica.ask("FT.SEARCH tagged @tags:{outdated} LIMIT 0 0"), "0");
}

#[test]
fn a_rescan_never_holds_the_old_and_the_new_documents_together() {
    let fill = |replica: &mut Replica, prefix: &str| {
        (0..2000).for_each(|number| replica.write(&words(&format!("HSET {prefix}{number} tags {prefix}{number}"))));
    };
    let mut replica =
        Replica::with(&["FT.CREATE new PREFIX 1 new SCHEMA tags TAG", "FT.CREATE old PREFIX 1 old SCHEMA tags TAG"]);
    fill(&mut replica, "new");
    replica.write(&words("SWAPDB 0 1"));
    fill(&mut replica, "old");
    replica.catch_up();

    replica.write(&words("SWAPDB 0 1"));
    let view = replica.step();
    while replica.indexes.needs_rescan() {
        replica.indexes.rescan(&view, 1);
        assert!(replica.indexes.status().iter().map(|status| status.documents).sum::<u64>() <= 2000);
    }
    assert_eq!(replica.ask("FT.SEARCH new @tags:{new*} LIMIT 0 0"), "2000");
}

#[test]
fn the_waste_of_replaced_documents_takes_room_too() {
    let write_all = |replica: &mut Replica, version: &str| {
        for number in 0..20 {
            let tags = tags(2000).replace(',', &format!("-{number}-{version},"));
            replica.write(&words(&format!("HSET {number} tags {tags}")));
        }
    };
    let mut replica = Replica::with(&["FT.CREATE tagged SCHEMA tags TAG"]);
    write_all(&mut replica, "old");
    replica.catch_up();

    write_all(&mut replica, "new");
    replica.room = 200_000;
    replica.step();
    assert!(replica.indexes.needs_rescan());
}
