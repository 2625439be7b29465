//! Translates the commands of `workloads/sites.rs` for the [oracle](super::site_oracle), which knows only single keys.

use super::site_oracle::{Datum, LIST, Oracle, Place};

/// Runs two commands. Its first argument is the number of words in the first one.
pub const SCRIPT: &str = "redis.pcall(unpack(ARGV,2,ARGV[1]+1))redis.pcall(unpack(ARGV,ARGV[1]+2))";

/// A command on one key, which is its second word.
pub type Write = Vec<String>;

/// The commands on single keys that have the same effect as a command.
pub fn split(oracle: &Oracle, at: Place, words: &[&str]) -> Vec<Write> {
    let write = |words: &[&str]| match words {
        ["XGROUP", verb, key, group, ..] => vec![format!("X{verb}"), (*key).to_owned(), (*group).to_owned()],
        _ => words.iter().map(|word| (*word).to_owned()).collect(),
    };
    match (words[0].to_ascii_uppercase().as_str(), &words[1..]) {
        ("EVAL" | "EVALSHA", [_, _, "jobs", ..]) => Vec::new(),
        ("EVAL" | "EVALSHA", [_, _, _, _, count, both @ ..]) => {
            let (first, second) = both.split_at(count.parse().expect("a number"));
            vec![write(first), write(second)]
        }
        (name @ ("DEL" | "FLUSH"), keys) => keys.iter().map(|key| write(&[name, key])).collect(),
        ("MSET", pairs) => pairs.chunks(2).map(|pair| write(&["SET", pair[0], pair[1]])).collect(),
        ("LMOVE", &[source, target, from, to]) => {
            let live = |key| oracle.expected(at.site, key).filter(|value| value.expiry > at.now_ms);
            let fits = live(target).is_none_or(|value| value.kind == LIST);
            let mut elements =
                live(source).filter(|value| fits && value.kind == LIST).map(|list| list.elements).unwrap_or_default();
            let (pop, push) = (format!("{}POP", &from[..1]), format!("{}PUSH", &to[..1]));
            match if from == "LEFT" { elements.pop_first() } else { elements.pop_last() } {
                Some((_, Datum::Text(element))) => vec![write(&[&pop, source]), write(&[&push, target, &element])],
                _ => Vec::new(),
            }
        }
        ("GET" | "GETRANGE" | "SCARD" | "EXISTS", _) | (_, []) => Vec::new(),
        _ => vec![write(words)],
    }
}

/// Passes a command on one key to the oracle.
pub fn run(oracle: &mut Oracle, at: Place, write: &[String]) {
    let (name, key) = (write[0].to_ascii_uppercase(), &write[1]);
    match (name.as_str(), &Vec::from_iter(write[2..].iter().map(String::as_str))[..]) {
        ("FLUSH", _) => oracle.remove(at, key),
        ("SET", &[value, _, ms]) => oracle.command(at, "SETEX", key, &[value, ms]),
        ("XADD", &[id, _, value]) => oracle.command(at, "XADD", key, &[id, value]),
        ("XTRIM", &[_, length]) => oracle.command(at, "XTRIM", key, &[length]),
        ("PEXPIRE", args) => oracle.command(at, "EXPIRE", key, args),
        ("ZADD" | "ZINCRBY", &[score, member]) => oracle.command(at, &name, key, &[member, score]),
        ("LINSERT", &[_, pivot, value]) => {
            let list = oracle.expected(at.site, key).filter(|old| old.kind == LIST && old.expiry > at.now_ms);
            let pivot = Datum::Text(pivot.to_owned());
            let index = list.and_then(|list| list.elements.values().position(|element| *element == pivot));
            // Without the pivot, the command does nothing.
            let index = index.unwrap_or(usize::MAX).to_string();
            oracle.command(at, "LINSERT", key, &[index.as_str(), value]);
        }
        (name, args) => oracle.command(at, name, key, args),
    }
}
