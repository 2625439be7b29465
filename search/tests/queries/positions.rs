//! Stored positions make phrases cheap, and change no result.

use std::cell::Cell;

use quorate_keyspace::CmdError;
use quorate_search::Limits;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::replica::{Replica, words};

const WORDS: [&str; 7] = ["red", "reds", "blue", "fox", "the", "foxes", "unbelievably"];

fn text(random: &mut StdRng, length: usize) -> String {
    (0..length).map(|_| *WORDS.choose(random).unwrap()).collect::<Vec<_>>().join(" ")
}

fn restore_positions(replica: &mut Replica) {
    let view = replica.catch_up();
    while replica.indexes.can_restore_positions() {
        replica.indexes.restore_positions(&view, 1);
    }
}

/// Counts how often a query asks whether it may continue, which it does after each fixed amount of work.
#[derive(Default)]
struct Checks(Cell<usize>);

impl Limits for Checks {
    fn check(&self) -> Result<(), CmdError> {
        self.0.set(self.0.get() + 1);
        Ok(())
    }

    fn reserve(&self, _bytes: usize) -> Result<(), CmdError> {
        Ok(())
    }
}

fn work_of(replica: &mut Replica, query: &str) -> usize {
    let checks = Checks::default();
    replica.query_within(&words(&format!("FT.SEARCH i '{query}' NOCONTENT")), &checks).unwrap();
    checks.0.get()
}

fn common_words(create: &str) -> Replica {
    let random = &mut StdRng::seed_from_u64(1);
    let mut replica = Replica::with(&[create]);
    for number in 0..2000 {
        let text: Vec<String> = (0..100).map(|_| format!("w{}", random.random_range(0..50))).collect();
        replica.write(&words(&format!("HSET {number} t '{}'", text.join(" "))));
    }
    replica.catch_up();
    replica
}

#[test]
fn a_phrase_costs_little_more_than_its_words() {
    let replica = &mut common_words("FT.CREATE i SCHEMA t TEXT");
    let of_words = work_of(replica, "w1 w2");
    let of_phrase = work_of(replica, "\"w1 w2\"");
    assert!(of_phrase <= 3 * of_words, "{of_phrase} against {of_words}");

    let memory = replica.indexes.memory();
    let spare_bytes = replica.indexes.spare_bytes();
    assert!((200_000..replica.indexes.bytes_for_positions()).contains(&spare_bytes), "{spare_bytes}");

    replica.indexes.give_up_positions();
    assert!(work_of(replica, "\"w1 w2\"") > 5 * of_phrase);
    assert!(replica.indexes.spare_bytes() < spare_bytes / 10);
    assert_eq!(replica.indexes.memory(), memory, "positions count towards no limit");

    restore_positions(replica);
    assert_eq!(work_of(replica, "\"w1 w2\""), of_phrase);
}

#[test]
fn an_index_with_nooffsets_finds_phrases_without_positions() {
    let mut replica =
        Replica::with(&["FT.CREATE i NOOFFSETS SCHEMA t TEXT", "HSET a t 'red fox'", "HSET b t 'fox red'"]);
    replica.write(&words(&format!("HSET c t '{}'", "word ".repeat(10_000))));
    replica.write(&words("FT.ALTER i SCHEMA ADD u TEXT"));

    assert_eq!(replica.search("i", "\"red fox\"", "NOCONTENT"), "1 a");
    assert!(replica.indexes.spare_bytes() < 1000 && !replica.indexes.can_restore_positions());
    assert!(replica.ask("FT.INFO i").contains("index_options NOOFFSETS"));
}

#[test]
fn only_a_phrase_has_to_be_in_one_field() {
    let mut replica = Replica::with(&[
        "FT.CREATE i ON JSON SCHEMA $.t[*] AS t TEXT $.u AS u TEXT",
        r#"JSON.SET values $ '{"t":["red","fox"]}'"#,
        r#"JSON.SET fields $ '{"t":["red"],"u":"fox"}'"#,
        r#"JSON.SET turned $ '{"u":"fox of the red"}'"#,
    ]);
    for _ in 0..2 {
        let mut search =
            |query: &str, options: &str| replica.search("i", query, &format!("NOCONTENT SCORER DOCSCORE {options}"));
        assert_eq!(search("\"red fox\"", ""), "0");
        assert_eq!(search("\"fox red\"", ""), "1 turned");
        assert_eq!(search("\"red red\"", ""), "0");
        assert_eq!(search("red red", "SLOP 5"), "0");
        assert_eq!(search("red fox", "SLOP 98"), "2 fields turned");
        assert_eq!(search("red fox", "SLOP 99"), "3 values fields turned");
        assert_eq!(search("red fox", "INORDER"), "2 values fields");
        replica.indexes.give_up_positions();
    }
}

#[test]
fn slop_counts_the_words_of_the_fields_in_between() {
    let mut replica = Replica::with(&[
        "FT.CREATE i SCHEMA t TEXT n NUMERIC u TEXT w TEXT",
        "HSET a w 'fox one' u 'two three' n 1 t 'four red'",
    ]);
    for _ in 0..2 {
        assert_eq!(replica.search("i", "red fox", "NOCONTENT SLOP 1"), "0");
        assert_eq!(replica.search("i", "red fox", "NOCONTENT SLOP 2 INORDER"), "1 a");
        assert_eq!(replica.search("i", "@w:fox @t:red", "NOCONTENT SLOP 2 DIALECT 2"), "1 a");
        assert_eq!(replica.search("i", "fox red", "NOCONTENT INORDER"), "0");
        replica.indexes.give_up_positions();
    }
}

/// Whether the `sought` words are in a text in their order, with at most `slop` others between them.
fn has_in_order(text: &[&str], sought: &[&str], slop: usize) -> bool {
    (0..text.len()).any(|start| {
        let mut window = text[start..].iter().take(sought.len() + slop);
        sought.iter().all(|word| window.any(|own| own == word))
    })
}

#[test]
fn no_result_depends_on_which_positions_are_stored() {
    let random = &mut StdRng::seed_from_u64(2);
    let mut replicas = [(); 3].map(|()| Replica::with(&["FT.CREATE i SCHEMA t TEXT u TEXT WEIGHT 3 n NUMERIC"]));
    let mut texts = std::collections::BTreeMap::new();
    let mut found_in_all = 0;

    for round in 0..80 {
        for _ in 0..15 {
            let key = random.random_range(0..300);
            let fields = [text(random, 8), text(random, 3)];
            let number = if random.random_bool(0.1) { "invalid" } else { "1" };
            let command = words(&format!("HSET {key} t '{}' u '{}' n {number}", fields[0], fields[1]));
            replicas.iter_mut().for_each(|replica| replica.write(&command));
            texts.insert(key, (number == "1").then_some(fields));
        }

        // The first replica has all positions, the second none, and the third ever other ones.
        replicas[1].catch_up();
        replicas[1].indexes.give_up_positions();
        let view = replicas[2].catch_up();
        match round % 20 {
            0 => replicas[2].indexes.give_up_positions(),
            5 | 12 | 13 => replicas[2].indexes.restore_positions(&view, 1),
            _ => {}
        }

        let sought = text(random, 2 + round % 2).replace("the", "fox");
        let slop = round % 3;
        let queries = [
            (sought.clone(), format!("VERBATIM INORDER SLOP {slop}")),
            (sought.clone(), format!("SLOP {slop}")),
            (format!("@t:\"{sought}\""), String::new()),
            (format!("{sought} re*"), "SCORER TFIDF".to_owned()),
        ];
        let replies = replicas.each_mut().map(|replica| {
            let mut search =
                |query: &str, options: &str| replica.search("i", query, &format!("NOCONTENT WITHSCORES {options}"));
            queries.each_ref().map(|(query, options)| search(query, options))
        });
        assert!(replies[0] == replies[1] && replies[0] == replies[2], "round {round}: {replies:?}");

        let sought: Vec<&str> = sought.split(' ').collect();
        let has_them =
            |text: &str| has_in_order(&Vec::from_iter(text.split(' ').filter(|word| *word != "the")), &sought, slop);
        let expected = texts.values().flatten().filter(|fields| has_them(&fields.join(" "))).count();
        assert_eq!(replies[0][0].split(' ').next(), Some(&*expected.to_string()), "round {round}");
        found_in_all += expected;
    }
    assert!(found_in_all > 1500, "{found_in_all}");
}
