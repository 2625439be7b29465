//! JSON documents merge by path: objects as hashes, numbers as counters, and arrays as lists.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::oracle::{Datum, Oracle, Place};
use super::pick;
use super::world::{Member, site};
use crate::base::hasher::Rng;
use crate::sites::page::Version;
use crate::sites::{Kind, Reply, Step};
use crate::types::cells::document::children_of;
use crate::{Keyspace, LEVEL, Level, View, entry};

/// Sites with the document `d`. Their ids count from 1.
struct Sites(Vec<Member>);

impl Sites {
    fn new(levels: &[Level]) -> Self {
        let begin = |(own, level): (u16, &Level)| {
            let mut member = Member::at_level(own, *level);
            let list = (1..=levels.len() as u16).map(site).collect();
            member.step(&Step::Begin { token: &[7; 16], own, credentials: 0, list });
            member
        };
        Self((1..).zip(levels).map(begin).collect())
    }

    fn connected(count: usize) -> Self {
        let mut sites = Self::new(&vec![LEVEL; count]);
        sites.exchange();
        sites
    }

    fn at(&mut self, id: u16) -> &mut Member {
        &mut self.0[usize::from(id) - 1]
    }

    /// Runs `COMMAND ARGUMENTS` on the document, a little later than the last command of any site.
    fn run(&mut self, id: u16, line: &str) -> String {
        self.0.iter_mut().for_each(|member| member.now_ms += 1);
        let reply = run(self.at(id), line);
        assert_eq!(self.at(id).keyspace.check_shadows(), Ok(()), "after {line}");
        reply
    }

    fn text(&mut self, id: u16) -> Option<String> {
        text(self.at(id))
    }

    /// Sends a complete round in pages of about this size, and lets the receiver collect.
    fn send(&mut self, from: u16, to: u16, page_bytes: usize) {
        let version = Version::at(self.at(from).keyspace.level().min(self.at(to).keyspace.level()));
        let since = self.at(to).progress(from).with_version(version);
        for page in self.at(from).keyspace.round(to, &since, page_bytes).unwrap() {
            assert_eq!(self.at(to).step(&Step::Merge { page: &page.bytes, has_memory: true }), Reply::Done);
        }

        let receiver = self.at(to);
        let due = receiver.keyspace.due(receiver.now_ms, 100);
        receiver.apply(entry::encode_expire_unit(due.iter().map(|(db, key)| (*db, &key[..]))));
        assert_eq!(receiver.keyspace.check_shadows(), Ok(()), "after {from} > {to}");
    }

    fn exchange(&mut self) {
        let ids = 1..=self.0.len() as u16;
        for (from, to) in ids.clone().flat_map(|from| ids.clone().map(move |to| (from, to))) {
            if from != to {
                self.send(from, to, usize::MAX);
            }
        }
    }

    /// Exchanges until no cell changes and no tombstone is left. Returns the document, which must be equal everywhere.
    fn settle(&mut self) -> Option<String> {
        let changes = |sites: &Self| Vec::from_iter(sites.0.iter().map(|member| member.keyspace.cells_changed_at()));
        let is_settled = |_| {
            let before = changes(self);
            self.exchange();
            changes(self) == before && self.0.iter().all(|member| member.keyspace.site_counts().tombstones == 0)
        };
        assert!((0..14).any(is_settled), "tombstones or traffic remain");

        let texts = Vec::from_iter(self.0.iter().map(text));
        assert!(texts.iter().all(|text| *text == texts[0]), "the sites differ: {texts:?}");
        texts[0].clone()
    }
}

fn run(member: &mut Member, line: &str) -> String {
    let mut words = Vec::from_iter(line.split(' '));
    words.insert(1, "d");
    String::from_utf8(member.run(&words).to_vec()).unwrap()
}

fn text(member: &Member) -> Option<String> {
    let contents = member.keyspace.contents(0, b"d").filter(|contents| contents.kind == Kind::Json)?;
    String::from_utf8(contents.elements[0].1.clone()).ok()
}

/// The document at both sites, a command at the first, a later one at the second, and the result. `'` is a quote.
const EXAMPLES: &[[&str; 4]] = &[
    ["{'m':'a','n':0}", "JSON.SET $.m 'b'", "JSON.NUMINCRBY $.n 1", "{'m':'b','n':1}"],
    ["{'m':'a','n':0}", "JSON.SET $.m 'b'", "JSON.SET $.m 'c'", "{'m':'c','n':0}"],
    ["{'a':{'b':{'n':1}}}", "JSON.NUMINCRBY $..n 2", "JSON.NUMINCRBY $.a.b.n 0.5", "{'a':{'b':{'n':3.5}}}"],
    ["5", "JSON.NUMINCRBY $ 2", "JSON.NUMINCRBY $ 3", "10"],
    ["{'n':5}", "JSON.NUMINCRBY $.n 2", "JSON.SET $ {'n':100}", "{'n':102}"],
    ["{'z':1,'y':2}", "JSON.SET $.b 3", "JSON.MERGE $ {'a':4,'y':null}", "{'z':1,'a':4,'b':3}"],
    ["{'a':1,'b':2}", "JSON.DEL $.a", "JSON.SET $.b 3", "{'b':3}"],
    ["{'a':{'b':1,'c':2}}", "JSON.SET $.a.b 3", "DEL", "{'a':{'b':3}}"],
    ["{'a':{'b':1,'c':2}}", "JSON.DEL $.a.b", "DEL", ""],
    ["{'a':{'b':1}}", "JSON.SET $.a.c 2", "JSON.SET $.a 7", "{'a':7}"],
    ["{}", "JSON.SET $ {'a':1,'b':1}", "JSON.SET $ {'a':2,'c':2}", "{'a':2,'b':1,'c':2}"],
    ["[1]", "JSON.ARRAPPEND $ 2", "JSON.ARRAPPEND $ 3", "[1,2,3]"],
    ["[1,2]", "JSON.ARRPOP $ 0", "JSON.ARRINSERT $ 1 5", "[5,2]"],
    ["[{'n':1},{'n':2}]", "JSON.ARRINSERT $ 0 7", "JSON.NUMINCRBY $[1].n 1", "[7,{'n':1},{'n':3}]"],
    ["{'v':[0]}", "JSON.SET $.v [1,2,3]", "JSON.SET $.v [4]", "{'v':[4]}"],
    ["{'v':[0]}", "JSON.ARRAPPEND $.v 1", "JSON.SET $.v [4]", "{'v':[4,1]}"],
    ["{'v':[0,1]}", "JSON.SET $.v[1] 2", "JSON.SET $.v [4]", "{'v':[4]}"],
];

#[test]
fn documents_follow_the_conflict_rules_also_if_they_are_older_than_the_paths() {
    for example in EXAMPLES {
        let [before, first, second, after] = example.map(|text| text.replace('\'', "\""));
        let mut sites = Sites::new(&[LEVEL; 3]);
        sites.run(1, &format!("JSON.SET $ {before}"));
        sites.settle();

        sites.run(1, &first);
        sites.run(2, &second);
        assert_eq!(sites.settle().unwrap_or_default(), after, "{example:?}");
    }
}

#[test]
fn a_command_may_write_a_value_and_then_its_parent() {
    let mut sites = Sites::connected(2);
    sites.run(1, r#"JSON.SET $ {"a":{"x":0,"y":0}}"#);
    sites.run(1, r#"JSON.MSET $.a.x 2 d $.a {"x":1,"y":1}"#);
    sites.run(1, "JSON.SET $.a.y 3");
    assert_eq!(sites.settle().unwrap(), r#"{"a":{"x":1,"y":3}}"#);
}

#[test]
fn a_site_of_an_earlier_version_gets_whole_documents_until_it_is_upgraded() {
    let mut sites = Sites::new(&[LEVEL, LEVEL, 8]);
    sites.run(1, r#"JSON.SET $ {"a":0,"b":0}"#);
    sites.settle();
    sites.run(1, "JSON.SET $.a 1");
    sites.run(2, "JSON.SET $.b 1");
    assert_eq!(sites.settle().unwrap(), r#"{"a":0,"b":1}"#);

    sites.at(3).apply(entry::encode_level_unit(LEVEL));
    sites.settle();
    sites.run(1, "JSON.SET $.a 2");
    sites.run(3, "JSON.SET $.b 2");
    assert_eq!(sites.settle().unwrap(), r#"{"a":2,"b":2}"#);
}

/// `#` is a new number.
const ANY_COMMANDS: &str = "JSON.SET $ {'a':{'a':[1,{'n':#}],'n':1},'b':[[#],'s',true],'n':#,'s':'x'}; JSON.SET $ [#,[]]; \
    JSON.SET $.a {'n':#,'b':[]}; JSON.SET $.a [#,{'n':0}]; JSON.SET $.a #; JSON.SET $.b [#,#]; JSON.SET $.c {}; \
    JSON.SET $ #; JSON.NUMINCRBY $ 1; JSON.SET $..n #; JSON.SET $.a.c #; JSON.SET $..[0] {'n':#}; JSON.NUMINCRBY $..n 1; JSON.NUMINCRBY $.* 0.5; \
    JSON.NUMINCRBY $.b[0,0] 1; JSON.NUMMULTBY $.n 2; JSON.ARRAPPEND $..* #; JSON.ARRAPPEND $ {'a':1} []; \
    JSON.ARRINSERT $.b 0 # [#]; JSON.ARRINSERT $.b 1 #; JSON.ARRPOP $..*; JSON.ARRPOP $.b 0; JSON.ARRTRIM $.b 1 1; \
    JSON.ARRTRIM $.* 9 9; JSON.DEL $.a; JSON.DEL $..n; JSON.DEL $.b[0:2]; JSON.DEL $.a.*; JSON.CLEAR $.*; JSON.CLEAR $; \
    JSON.MERGE $ {'a':{'n':null,'d':#},'s':null,'e':#,'f':{}}; JSON.MERGE $.* {'a':null,'n':null,'g':#}; \
    JSON.STRAPPEND $..* 'y'; JSON.TOGGLE $..*; JSON.MSET $.n # e $ 1 d $.h #; JSON.MSET $ {'n':#} e $ 1 d $.n #; \
    JSON.MSET $.a.n # d $.a {'n':#,'b':[1]}; JSON.MSET $.b [1,2] d $.b[0] # d $.b [1,2] d $.b[1] #; \
    JSON.MSET $.n # e $ 1 d $ {'n':#,'b':[],'a':{}}; DEL; SET x";

fn any_command(rng: &mut Rng, number: u64) -> String {
    let commands = Vec::from_iter(ANY_COMMANDS.split("; "));
    let command = if rng.below(8) == 0 { commands[0] } else { pick(rng, &commands) };
    command.replace('#', &number.to_string()).replace('\'', "\"")
}

#[test]
fn without_conflicts_a_document_is_the_same_as_without_sites() {
    for seed in 0..40 {
        let rng = &mut Rng::new(seed);
        let mut sites = Sites::connected(2);
        let mut plain = Member::new(9);
        for number in 0..40 {
            let line = any_command(rng, number);
            assert_eq!(sites.run(pick(rng, &[1, 2]), &line), run(&mut plain, &line), "seed {seed}: {line}");
            sites.exchange();
            assert_eq!([sites.text(1), sites.text(2)], [text(&plain), text(&plain)], "seed {seed}: {line}");
        }
    }
}

/// Takes random steps at three sites, which must then converge. Names the seed of a failure.
fn play(seed: u64, mut step: impl FnMut(&mut Sites, &mut Rng, u64)) {
    let run = || {
        let rng = &mut Rng::new(seed);
        let mut sites = Sites::connected(3);
        (0..50).for_each(|number| step(&mut sites, rng, number));
        sites.settle();
    };
    assert!(catch_unwind(AssertUnwindSafe(run)).is_ok(), "seed {seed}");
}

fn two_sites(rng: &mut Rng) -> (u16, u16) {
    pick(rng, &[(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)])
}

#[test]
fn sites_converge_after_any_commands() {
    for seed in 0..300 {
        play(seed, |sites, rng, number| {
            let (from, to) = two_sites(rng);
            match rng.below(20) {
                0..10 => _ = sites.run(from, &any_command(rng, number)),
                10..18 => sites.send(from, to, pick(rng, &[1, 200, usize::MAX])),
                18 => _ = sites.run(from, pick(rng, &["PEXPIRE 3", "PERSIST"])),
                _ => {
                    let packed = sites.at(from).keyspace.pack(usize::MAX).unwrap();
                    sites.at(from).keyspace = Keyspace::from_view(&View::unpack(&packed).unwrap());
                }
            }
        });
    }
}

/// A command on the document, and what it means for the hash `o` and the list `l` of the oracle.
const TWINS: &[(&str, &str)] = &[
    ("JSON.SET $ {'a':{'o':{'f':1}},'l':[]}", "DEL o, DEL l, HSET o f 1"),
    ("JSON.SET $.a.o {'g':#}", "DEL o, HSET o g #"),
    ("JSON.SET $.a.o.f #", "HSET o f #"),
    ("JSON.MERGE $.a.o {'g':'v#'}", "HSET o g 'v#'"),
    ("JSON.NUMINCRBY .a.o.f 2", "HINCRBY o f 2"),
    ("JSON.NUMINCRBY .a.o.g 3", "HINCRBY o g 3"),
    ("JSON.DEL $.a.o.f", "HDEL o f"),
    ("JSON.ARRAPPEND .l #", "RPUSH l #"),
    ("JSON.ARRINSERT .l 1 #", "LINSERT l 1 #"),
    ("JSON.SET $.l[0] #", "LSET l 0 #"),
    ("JSON.ARRPOP .l 0", "LPOP l"),
    ("DEL", "DEL o, DEL l"),
];

/// The names and the texts of the children of the value at a path of names.
fn children_at(text: Option<String>, path: &[&str]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let descend = |children: Vec<(Vec<u8>, Vec<u8>)>, step: &&str| {
        let found = children.into_iter().find(|(name, _)| *name == format!("\"{step}\"").into_bytes());
        found.map(|(_, text)| children_of(&text)).unwrap_or_default()
    };
    path.iter().fold(text.map(|text| children_of(text.as_bytes())).unwrap_or_default(), descend)
}

fn compare(sites: &mut Sites, oracle: &Oracle, id: u16) {
    let expected = |key: &str| {
        let shown = |(name, datum)| match datum {
            Datum::Int(number) => (name, number.to_string().into_bytes()),
            Datum::Text(text) => (name, text.into_bytes()),
            other => panic!("{other:?}"),
        };
        Vec::from_iter(oracle.expected(id, key).into_iter().flat_map(|value| value.elements).map(shown))
    };

    let unquoted = |(name, text): (Vec<u8>, Vec<u8>)| (name[1..2].to_vec(), text);
    let mut members = Vec::from_iter(children_at(sites.text(id), &["a", "o"]).into_iter().map(unquoted));
    members.sort();
    assert_eq!(members, expected("o"), "the object at site {id}");

    let texts = |children: Vec<(Vec<u8>, Vec<u8>)>| Vec::from_iter(children.into_iter().map(|(_, text)| text));
    assert_eq!(texts(children_at(sites.text(id), &["l"])), texts(expected("l")), "the array at site {id}");
}

#[test]
fn objects_and_arrays_equal_the_hashes_and_lists_of_the_oracle() {
    for seed in 0..300 {
        let mut oracle = Oracle::default();
        play(seed, |sites, rng, number| {
            let (from, to) = two_sites(rng);
            let place = |sites: &mut Sites, site| {
                let member = sites.at(site);
                Place { site, now_ms: member.now_ms, revision: member.keyspace.revision() }
            };

            if rng.below(2) == 0 {
                sites.send(from, to, pick(rng, &[1, usize::MAX]));
                let at = place(sites, to);
                oracle.deliver(at, &oracle.seen(from, &["o", "l"]), at.now_ms, |_, _| true);
                return compare(sites, &oracle, to);
            }

            let twin = if rng.below(8) == 0 { TWINS[0] } else { pick(rng, TWINS) };
            let [line, meaning] =
                [twin.0, twin.1].map(|text| text.replace('#', &number.to_string()).replace('\'', "\""));
            let reply = sites.run(from, &line);
            if !reply.starts_with('-') && reply != "$-1\r\n" {
                for words in meaning.split(", ").map(|command| Vec::from_iter(command.split(' '))) {
                    oracle.command(place(sites, from), words[0], words[1], &words[2..]);
                }
            }
            compare(sites, &oracle, from);
        });
    }
}
