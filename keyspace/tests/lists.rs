//! List commands against a model, with restores in between, and the encodings that OBJECT ENCODING shows.

use std::collections::{BTreeMap, VecDeque};

use crate::common::{Member, fingerprint, restore, shown, words};
use proptest::prelude::*;
use quorate_keyspace::{Proto, commands};

type Model = BTreeMap<String, VecDeque<String>>;

fn strings<'a>(elements: impl Iterator<Item = &'a String>) -> String {
    let elements: Vec<_> = elements.map(|element| format!("${}\r\n{element}\r\n", element.len())).collect();
    shown(format!("*{}\r\n{}", elements.len(), elements.concat()).as_bytes())
}

/// Few different elements, so that many are equal; some are long.
fn element() -> impl Strategy<Value = String> {
    prop_oneof![
        8 => (0..12i32).prop_map(|n| (n - 4).to_string()),
        4 => "[a-d]{1,2}",
        2 => (100_000_000..100_000_010i64).prop_map(|n| n.to_string()),
        1 => (1..5000usize).prop_map(|length| "x".repeat(length)),
    ]
}

#[derive(Clone, Debug)]
enum Step {
    Push { key: char, left: bool, elements: Vec<String> },
    Pop { key: char, left: bool, count: usize },
    Set { key: char, index: i64, element: String },
    Insert { key: char, after: bool, pivot: String, element: String },
    Remove { key: char, count: i64, element: String },
    Trim { key: char, first: i64, last: i64 },
    Move { from: (char, bool), to: (char, bool) },
    Limit(i64),
    Restore,
}

fn step() -> impl Strategy<Value = Step> {
    let key = || prop_oneof![4 => Just('a'), 1 => Just('b')];
    let left = any::<bool>;
    let elements =
        prop_oneof![3 => prop::collection::vec(element(), 1..5), 2 => prop::collection::vec(element(), 50..400)];
    let index = || prop_oneof![4 => -20..20i64, 1 => -600..600i64];
    prop_oneof![
        6 => (key(), left(), elements).prop_map(|(key, left, elements)| Step::Push { key, left, elements }),
        4 => (key(), left(), prop_oneof![Just(1), 0..9usize, 0..300usize])
            .prop_map(|(key, left, count)| Step::Pop { key, left, count }),
        3 => (key(), index(), element()).prop_map(|(key, index, element)| Step::Set { key, index, element }),
        3 => (key(), left(), element(), element())
            .prop_map(|(key, after, pivot, element)| Step::Insert { key, after, pivot, element }),
        3 => (key(), -4..5i64, element()).prop_map(|(key, count, element)| Step::Remove { key, count, element }),
        1 => (key(), index(), index()).prop_map(|(key, first, last)| Step::Trim { key, first, last }),
        4 => ((key(), left()), (key(), left())).prop_map(|(from, to)| Step::Move { from, to }),
        1 => prop_oneof![-5..0i64, 1..200i64].prop_map(Step::Limit),
        1 => Just(Step::Restore),
    ]
}

fn end(left: bool) -> &'static str {
    if left { "LEFT" } else { "RIGHT" }
}

fn take(list: &mut VecDeque<String>, left: bool) -> Option<String> {
    if left { list.pop_front() } else { list.pop_back() }
}

fn put(list: &mut VecDeque<String>, left: bool, element: String) {
    if left { list.push_front(element) } else { list.push_back(element) }
}

fn position(index: i64, len: usize) -> i64 {
    if index < 0 { index + len as i64 } else { index }
}

/// Runs a step on the model. Returns the command and the expected reply.
fn run_model(model: &mut Model, step: &Step) -> Option<(String, String)> {
    let int = |n: i64| format!(":{n}\\r\\n");
    let key = match step {
        Step::Push { key, .. } | Step::Pop { key, .. } | Step::Set { key, .. } | Step::Insert { key, .. } => key,
        Step::Remove { key, .. } | Step::Trim { key, .. } | Step::Move { from: (key, _), .. } => key,
        Step::Limit(_) | Step::Restore => return None,
    };
    let list = model.entry(key.to_string()).or_default();
    let len = list.len();
    let done = match step {
        Step::Push { left, elements, .. } => {
            elements.iter().for_each(|element| put(list, *left, element.clone()));
            let name = if *left { "LPUSH" } else { "RPUSH" };
            (format!("{name} {key} {}", elements.join(" ")), int(list.len() as i64))
        }
        Step::Pop { left, count, .. } => {
            let taken: Vec<_> = (0..*count).map_while(|_| take(list, *left)).collect();
            let reply = if len == 0 { "*-1\\r\\n".into() } else { strings(taken.iter()) };
            (format!("{}POP {key} {count}", if *left { 'L' } else { 'R' }), reply)
        }
        Step::Set { index, element, .. } => {
            let place = usize::try_from(position(*index, len)).ok().and_then(|at| list.get_mut(at));
            let reply = match place {
                Some(place) => {
                    place.clone_from(element);
                    "+OK\\r\\n"
                }
                None if len == 0 => "-ERR no such key\\r\\n",
                None => "-ERR index out of range\\r\\n",
            };
            (format!("LSET {key} {index} {element}"), reply.into())
        }
        Step::Insert { after, pivot, element, .. } => {
            let found = list.iter().position(|other| other == pivot);
            if let Some(at) = found {
                list.insert(at + usize::from(*after), element.clone());
            }
            let reply = if len == 0 { 0 } else { found.map_or(-1, |_| list.len() as i64) };
            (format!("LINSERT {key} {} {pivot} {element}", if *after { "AFTER" } else { "BEFORE" }), int(reply))
        }
        Step::Remove { count, element, .. } => {
            let mut left = if *count == 0 { usize::MAX } else { count.unsigned_abs() as usize };
            let mut keep = |other: &String| {
                let goes = left > 0 && other == element;
                left -= usize::from(goes);
                !goes
            };
            *list = match count {
                ..0 => list.drain(..).rev().filter(&mut keep).collect::<Vec<_>>().into_iter().rev().collect(),
                _ => list.drain(..).filter(&mut keep).collect(),
            };
            (format!("LREM {key} {count} {element}"), int((len - list.len()) as i64))
        }
        Step::Trim { first, last, .. } => {
            let (first, last) = (position(*first, len).max(0) as usize, position(*last, len) + 1);
            let last = last.clamp(0, len as i64) as usize;
            list.truncate(last);
            list.drain(..first.min(list.len()));
            let Step::Trim { first, last, .. } = step else { unreachable!() };
            (format!("LTRIM {key} {first} {last}"), "+OK\\r\\n".into())
        }
        Step::Move { from: (_, from), to: (other, to) } => {
            let taken = take(list, *from);
            let reply = taken.as_ref().map_or("$-1\r\n".into(), |taken| format!("${}\r\n{taken}\r\n", taken.len()));
            if let Some(taken) = taken {
                put(model.entry(other.to_string()).or_default(), *to, taken);
            }
            (format!("LMOVE {key} {other} {} {}", end(*from), end(*to)), shown(reply.as_bytes()))
        }
        Step::Limit(_) | Step::Restore => return None,
    };
    Some(done)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn lists_behave_as_the_model(steps in prop::collection::vec(step(), 1..80)) {
        // One member replays everything, the other is restored now and then.
        let (mut one, mut other) = (Member::default(), Member::default());
        let mut model = Model::new();
        for step in &steps {
            match step {
                Step::Limit(limit) => {
                    one.set("list-max-listpack-size", *limit);
                    other.set("list-max-listpack-size", *limit);
                }
                Step::Restore => other = other.restored(),
                _ => {}
            }
            let Some((line, reply)) = run_model(&mut model, step) else { continue };
            prop_assert_eq!(one.run(&line), reply.clone(), "{}", line);
            prop_assert_eq!(other.run(&line), reply, "{}", line);
            for (key, list) in &model {
                prop_assert_eq!(one.run(&format!("LLEN {key}")), format!(":{}\\r\\n", list.len()));
            }
        }
        for (key, list) in &model {
            prop_assert_eq!(one.run(&format!("LRANGE {key} 0 -1")), strings(list.iter()));
            prop_assert_eq!(one.run(&format!("EXISTS {key}")), format!(":{}\\r\\n", i32::from(!list.is_empty())));
            prop_assert_eq!(one.run(&format!("OBJECT ENCODING {key}")), other.run(&format!("OBJECT ENCODING {key}")));
            for (at, element) in list.iter().enumerate().step_by(37) {
                let first = list.iter().position(|other| other == element).expect("it is there");
                let last = list.iter().rposition(|other| other == element).expect("it is there");
                prop_assert_eq!(one.run(&format!("LPOS {key} {element}")), format!(":{first}\\r\\n"));
                prop_assert_eq!(one.run(&format!("LPOS {key} {element} RANK -1")), format!(":{last}\\r\\n"));
                prop_assert_eq!(one.run(&format!("LINDEX {key} {at}")), one.run(&format!("LINDEX {key} {}", at as i64 - list.len() as i64)));
            }
        }
        let view = one.keyspace.view();
        prop_assert_eq!(fingerprint(&view), fingerprint(&other.keyspace.view()));
        prop_assert_eq!(fingerprint(&view), fingerprint(&restore(&view)));
    }
}

#[track_caller]
fn expect_encoding(member: &mut Member, lines: &[&str], encoding: &str) {
    member.run("DEL l");
    lines.iter().for_each(|line| _ = member.run(line));
    member.expect("OBJECT ENCODING l", &format!("${}\r\n{encoding}\r\n", encoding.len()));
}

#[test]
fn the_encoding_changes_at_redis_thresholds() {
    let mut member = Member::default();
    member.set("list-max-listpack-size", 3);
    expect_encoding(&mut member, &["RPUSH l a b c"], "listpack");
    expect_encoding(&mut member, &["RPUSH l a b c d"], "quicklist");
    expect_encoding(&mut member, &["RPUSH l a b c d", "RPOP l 2"], "quicklist");
    expect_encoding(&mut member, &["RPUSH l a b c d", "RPOP l 3"], "listpack");
    expect_encoding(&mut member, &["RPUSH l a b c d", "LTRIM l 1 1"], "listpack");
    expect_encoding(&mut member, &["RPUSH l a a a d", "LREM l 3 a"], "listpack");
    // As in Redis, the replaced element counts, too.
    expect_encoding(&mut member, &["RPUSH l a b c", "LSET l 0 d"], "quicklist");
    expect_encoding(&mut member, &["RPUSH l a b c", "LMOVE l l LEFT RIGHT"], "listpack");
    member.set("list-max-listpack-size", 0);
    expect_encoding(&mut member, &["RPUSH l a"], "listpack");
    expect_encoding(&mut member, &["RPUSH l a b"], "quicklist");
    member.set("list-max-listpack-size", -1);
    // An empty listpack has 7 bytes, and a string of this length takes 4 more.
    let fits = format!("RPUSH l {}", "x".repeat(4096 - 7));
    expect_encoding(&mut member, &[&fits], "listpack");
    expect_encoding(&mut member, &[&format!("{fits}x")], "quicklist");
    expect_encoding(&mut member, &[&fits, "RPUSH l a", "LPOP l"], "listpack");
    expect_encoding(&mut member, &[&fits, "RPUSH l a", "LSET l 0 b"], "listpack");
    expect_encoding(&mut member, &[&fits, "RPUSH l a", "RPOP l"], "quicklist");
}

#[test]
fn an_encoding_survives_copies_restores_and_settings() {
    let mut member = Member::default();
    member.set("list-max-listpack-size", 3);
    member.run("RPUSH l a b c d");
    member.run("RPOP l");
    member.set("list-max-listpack-size", 100);
    member.run("COPY l copy");
    let mut restored = member.restored();
    for key in ["l", "copy"] {
        member.expect(&format!("OBJECT ENCODING {key}"), "$9\r\nquicklist\r\n");
        restored.expect(&format!("OBJECT ENCODING {key}"), "$9\r\nquicklist\r\n");
    }
}

#[test]
fn integers_come_back_as_strings() {
    let mut member = Member { proto: Proto::Resp3, ..Member::default() };
    member.run("RPUSH l 12 -7 012");
    member.expect("LRANGE l 0 -1", "*3\r\n$2\r\n12\r\n$2\r\n-7\r\n$3\r\n012\r\n");
    member.expect("LPOP l 2", "*2\r\n$2\r\n12\r\n$2\r\n-7\r\n");
    member.expect("LPOP nothing 2", "_\r\n");
}

#[test]
fn the_work_of_a_pop_depends_on_the_elements_at_that_end() {
    let mut member = Member::default();
    member.run(&format!("RPUSH l{} {}", " x".repeat(5000), "y".repeat(1 << 20)));
    let view = member.keyspace.view();
    let steps = |line: &str| {
        let words = words(line);
        let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        view.steps_of(0, commands::lookup(words[0]).unwrap(), &words)
    };
    for line in ["RPOP l", "LMOVE l b RIGHT LEFT", "RPOPLPUSH l b", "LMPOP 1 l RIGHT", "LRANGE l -1 -1"] {
        assert!((1024..1100).contains(&steps(line)), "{line}: {}", steps(line));
    }
    for line in ["BRPOP none l 0", "BLMOVE l b RIGHT LEFT 0", "BRPOPLPUSH l b 0", "BLMPOP 0 2 none l RIGHT"] {
        assert!((1024..1100).contains(&steps(line)), "{line}: {}", steps(line));
    }
    for line in ["LPOP l 3", "LMOVE l b LEFT LEFT", "LMPOP 1 l LEFT", "BLPOP l 0", "BLMPOP 0 1 l LEFT", "LRANGE l 0 9"]
    {
        assert!(steps(line) < 10, "{line}: {}", steps(line));
    }
    assert!((1250..1300).contains(&steps("LPOP l 5000")), "a step for four elements");
}
