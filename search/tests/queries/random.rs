//! Random queries, after random changes, find what a scan of a model finds.

use std::collections::BTreeMap;

use quorate_search::Indexes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::replica::{Replica, words};

const WORDS: [&str; 6] = ["red", "reed", "rod", "blue", "bluff", "fox"];

#[derive(Clone)]
struct Document {
    text: Vec<&'static str>,
    tag: &'static str,
    number: Option<i32>,
    expiry_ms: u64,
}

type Condition = Box<dyn Fn(&Document) -> bool>;

fn word(random: &mut StdRng) -> &'static str {
    WORDS.choose(random).unwrap()
}

fn term(random: &mut StdRng) -> (String, Condition) {
    let one = word(random);
    let other = word(random);
    let low = random.random_range(-5..5);
    let high = random.random_range(-3..8);
    let any_word = |accepts: Box<dyn Fn(&str) -> bool>| -> Condition {
        Box::new(move |it| it.text.iter().any(|own| accepts(own)))
    };

    match random.random_range(0..9) {
        0 => (format!("@text:{one}"), any_word(Box::new(move |own| own == one))),
        1 => (format!("{}*", &one[..2]), any_word(Box::new(move |own| own.starts_with(&one[..2])))),
        2 => (format!("*{}", &one[1..]), any_word(Box::new(move |own| own.ends_with(&one[1..])))),
        3 => ("%red%".to_owned(), any_word(Box::new(|own| own.starts_with('r')))),
        4 => (format!("\"{one} {other}\""), Box::new(move |it| it.text.windows(2).any(|pair| pair == [one, other]))),
        5 => (format!("@tag:{{{one} | {}}}", other.to_uppercase()), Box::new(move |it| [one, other].contains(&it.tag))),
        6 => (
            format!("@number:[({low} {high}]"),
            Box::new(move |it| it.number.is_some_and(|own| own > low && own <= high)),
        ),
        7 => (format!("@number>={low}"), Box::new(move |it| it.number.is_some_and(|own| own >= low))),
        _ => ("ismissing(@number)".to_owned(), Box::new(|it| it.number.is_none())),
    }
}

fn query(random: &mut StdRng, depth: usize) -> (String, Condition) {
    if depth == 0 {
        return term(random);
    }
    let (left, is_left) = query(random, depth - 1);
    let right_depth = random.random_range(0..depth);
    let (right, is_right) = query(random, right_depth);

    match random.random_range(0..4) {
        0 => (format!("({left} {right})"), Box::new(move |it| is_left(it) && is_right(it))),
        1 => (format!("({left} | {right})"), Box::new(move |it| is_left(it) || is_right(it))),
        2 => (format!("(-{left} {right})"), Box::new(move |it| !is_left(it) && is_right(it))),
        _ => (format!("({left} ~{right})"), is_left),
    }
}

fn store(replica: &mut Replica, source: &str, key: &str, document: &Document) {
    let text = document.text.join(" ");
    let tag = document.tag;
    let command = if source == "HASH" {
        let number = document.number.map_or(String::new(), |number| format!("number {number}"));
        format!("HSET {key} text '{text}' tag {tag} {number}")
    } else {
        let number = document.number.map_or(String::new(), |number| format!(r#","number":{number}"#));
        format!(r#"JSON.SET {key} $ '{{"text":"{text}","tag":"{tag}"{number}}}'"#)
    };
    replica.write(&words(&format!("DEL {key}")));
    replica.write(&words(&command));
    replica.write(&words(&format!("PEXPIREAT {key} {}", document.expiry_ms)));
}

fn change(replica: &mut Replica, source: &str, model: &mut BTreeMap<String, Document>, random: &mut StdRng) {
    let key = format!("doc:{}", random.random_range(0..150));
    let other = format!("doc:{}", random.random_range(0..150));
    replica.now_ms += random.random_range(0..20);
    model.retain(|_, document| document.expiry_ms > replica.now_ms);

    match random.random_range(0..8) {
        0 => {
            replica.write(&words(&format!("SET {key} 'no document'")));
            model.remove(&key);
        }
        1 if model.contains_key(&key) => {
            replica.write(&words(&format!("RENAME {key} {other}")));
            let moved = model.remove(&key).unwrap();
            model.insert(other, moved);
        }
        _ => {
            let document = Document {
                text: (0..random.random_range(1..5)).map(|_| word(random)).collect(),
                tag: word(random),
                number: random.random_bool(0.8).then(|| random.random_range(-5..5)),
                expiry_ms: replica.now_ms + random.random_range(1..4000),
            };
            store(replica, source, &key, &document);
            model.insert(key, document);
        }
    }
}

#[test]
fn random_queries_equal_a_scan() {
    for (seed, source, root) in [(1, "HASH", ""), (2, "JSON", "$.")] {
        let random = &mut StdRng::seed_from_u64(seed);
        let schema =
            format!("{root}text AS text TEXT NOSTEM {root}tag AS tag TAG {root}number AS number NUMERIC INDEXMISSING");
        let mut replica = Replica::with(&[&format!("FT.CREATE index ON {source} PREFIX 1 doc: SCHEMA {schema}")]);
        let mut model = BTreeMap::new();
        let mut found_in_all = 0;

        for round in 0..300 {
            (0..random.random_range(1..8)).for_each(|_| change(&mut replica, source, &mut model, random));
            if round % 70 == 69 {
                // As after a restart, the indexes are rebuilt while the keys change.
                replica.keyspace = quorate_keyspace::Keyspace::from_view(&replica.keyspace.view());
                replica.indexes = Indexes::default();
                let view = replica.step();
                replica.indexes.rescan(&view, 1);
                continue;
            }

            let (text, is_match) = query(random, round % 4);
            let reply = replica.ask(&format!("FT.SEARCH index '{text}' NOCONTENT LIMIT 0 200 DIALECT 2"));
            let (total, keys) = reply.split_once(' ').unwrap_or((&reply, ""));
            let mut keys: Vec<&str> = keys.split_whitespace().collect();
            keys.sort_unstable();

            let expected: Vec<&str> =
                model.iter().filter(|(_, it)| is_match(it)).map(|(key, _)| key.as_str()).collect();
            assert_eq!((total, &keys), (&*expected.len().to_string(), &expected), "{source}, round {round}: {text}");
            found_in_all += keys.len();
        }
        assert!(found_in_all > 3000, "the queries have found only {found_in_all} documents");
    }
}
