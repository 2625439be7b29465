//! Random calls of all commands lead to the same replies and the same state, whether or not a member restores a
//! snapshot in between.
//!
//! The calls come from the syntax in the command table, so a new command is covered without a change here.

use std::collections::BTreeSet;

use crate::chunking::Checkpoint;
use crate::colocation::colocate;
use crate::common::{Member, fingerprint, shown};
use proptest::prelude::*;
use quorate_keyspace::commands;
use quorate_keyspace::entry::encode_ping_unit;
use quorate_keyspace::spec::{Arg, ArgKind, Command, Group, Handler, ScriptCode, flag};
use quorate_keyspace::{Keyspace, LEVEL, encode_level_unit};
use quorate_lua::Program;

/// A sequence of choices that depends on one number (SplitMix64).
struct Choices(u64);

impl Choices {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) % bound as u64) as usize
    }

    fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }

    fn of<'a, T: ?Sized>(&mut self, all: &[&'a T]) -> &'a T {
        all[self.below(all.len())]
    }
}

/// A command or subcommand with the words that call it.
#[derive(Clone, Copy)]
struct Callable {
    command: &'static Command<Handler>,
    container: Option<&'static str>,
}

impl Callable {
    fn name(&self) -> String {
        self.container.map_or(String::new(), |name| format!("{name}|")) + self.command.meta.name
    }

    fn words(&self) -> Vec<Vec<u8>> {
        self.container.into_iter().chain([self.command.meta.name]).map(|word| word.as_bytes().to_vec()).collect()
    }
}

fn callables() -> Vec<Callable> {
    let all = commands::table().iter().copied().flatten().flat_map(|command| {
        let subcommands = command.subcommands.iter();
        let subcommands = subcommands.map(|sub| Callable { command: sub, container: Some(command.meta.name) });
        subcommands.chain([Callable { command, container: None }])
    });
    // Entries of event streams hold revisions, in which the members of many tests differ. `event_streams.rs` runs these
    // calls under a rule.
    let all = all.filter(|callable| callable.container != Some("eventstream"));
    all.filter(|callable| !matches!(callable.command.handler, Handler::Container)).collect()
}

/// Makes the arguments of one call.
struct Call<'a> {
    choices: Choices,
    group: Group,
    /// How often each repeated argument occurs: keys and weights, or keys and ids, must have the same number.
    times: usize,
    member: &'a Member,
    words: Vec<Vec<u8>>,
}

const GROUPS: [Group; 9] = [
    Group::String,
    Group::List,
    Group::Set,
    Group::SortedSet,
    Group::Hash,
    Group::Stream,
    Group::Hyperloglog,
    Group::Json,
    Group::Bloom,
];
const PATHS: [&str; 10] = ["$", "$", ".", "$.a", "a", "$..*", "$.*", "$.a[-1]", "$..a[?(@>1)]", "$.new"];
const DOCUMENTS: [&str; 6] =
    ["2", "0.5", "null", r#""text""#, r#"{"a":[1,2,{"a":[3]}],"b":true,"c":"x"}"#, "[[],false]"];
const VALUES: [&str; 14] = ["", "a", "b", "c", "d", "1", "2", "3", "-7", "1000000", "3.5", "abc", "x y", "70000000000"];
const BOUNDS: [&str; 11] = ["-", "+", "[a", "(b", "(1", "-inf", "+inf", "0", "3", "1-1", "-1"];
const IDS: [&str; 8] = ["*", "0", "1-1", "2-5", "3-*", "$", ">", "7"];
const INTEGERS: [&str; 6] =
    ["9223372036854775807", "-9223372036854775808", "-9223372036854775807", "4294967296", "100000", "512"];

impl Call<'_> {
    fn push(&mut self, word: impl AsRef<[u8]>) {
        self.words.push(word.as_ref().to_vec());
    }

    /// A key that probably has the type of the command.
    fn key(&mut self) -> String {
        let typed = GROUPS.contains(&self.group) && !self.choices.one_in(8);
        let group = if typed { self.group } else { GROUPS[self.choices.below(GROUPS.len())] };
        format!("{}{}", group.name(), self.choices.below(3))
    }

    fn value(&mut self) -> String {
        match self.choices.below(12) {
            // A few of these fill a chunk.
            0 => format!("{}{}", self.choices.below(12), "long".repeat(700)),
            1..5 => format!("m{}", self.choices.below(30)),
            _ => self.choices.of(&VALUES).to_owned(),
        }
    }

    /// The payload of some key, or of no libraries.
    fn payload(&mut self) -> Vec<u8> {
        if self.group == Group::Scripting {
            return b"\x0a\x00\x5d\x9b\x5c\x40\x0f\x7f\xa2\xda".to_vec();
        }
        let key = self.key();
        let portable = self.member.keyspace.portable(&self.member.moment(), 0, key.as_bytes());
        portable.map_or(b"damaged".to_vec(), |portable| portable.payload())
    }

    fn arguments(&mut self, args: &[Arg]) {
        for arg in args {
            if arg.is_optional && self.choices.one_in(2) {
                continue;
            }
            for nth in 0..if arg.is_multiple { self.times } else { 1 } {
                if let Some(token) = arg.token.filter(|_| nth == 0 || arg.repeats_token) {
                    self.push(token);
                }
                self.argument(arg);
            }
        }
    }

    fn argument(&mut self, arg: &Arg) {
        let now_ms = self.member.now_ms as usize;
        let word = match (arg.kind, arg.name) {
            (ArgKind::PureToken, _) => return,
            (ArgKind::Block, _) => return self.arguments(arg.args),
            (ArgKind::OneOf, _) => {
                let chosen = self.choices.below(arg.args.len());
                return self.arguments(&arg.args[chosen..=chosen]);
            }
            (_, "serialized-value") => {
                let payload = self.payload();
                return self.push(payload);
            }
            (_, name) if self.group == Group::Search => return self.argument_of_definition(name),
            (ArgKind::Key, _) => self.key(),
            (ArgKind::Integer, name) if name.starts_with("num") => self.times.to_string(),
            (ArgKind::Integer, _) if self.choices.one_in(16) => self.choices.of(&INTEGERS).to_owned(),
            (ArgKind::Integer, _) => (self.choices.below(14) as i64 - 2).to_string(),
            (ArgKind::Double, "error") => "0.01".to_owned(),
            (ArgKind::Double, _) => format!("{}.25", self.choices.below(90) as i64 - 5),
            (ArgKind::Pattern, _) => self.choices.of(&["*", "m*", "*1*", "set?"]).to_owned(),
            (ArgKind::UnixTime, name) if name.contains("milli") => (now_ms + self.choices.below(3000)).to_string(),
            (ArgKind::UnixTime, _) => (now_ms / 1000 + self.choices.below(5)).to_string(),
            (_, "path") => self.choices.of(&PATHS).to_owned(),
            (_, "precision") => "FP32".to_owned(),
            (_, "value") if self.group == Group::Json => match self.choices.below(12) {
                0 => format!(r#"{{"a":["{0}",7,"{0}"]}}"#, "long".repeat(2100)),
                _ => self.choices.of(&DOCUMENTS).to_owned(),
            },
            (_, "min-idle-time") => self.choices.below(3).to_string(),
            (_, "function-code") => LIBRARY.to_owned(),
            (_, "sha1") => Program::compile(SCRIPTS[0].as_bytes()).expect("it compiles").sha1().to_owned(),
            (_, "library-name") => "l".to_owned(),
            (_, "encoding") => self.choices.of(&["u8", "i5", "u63", "i64"]).to_owned(),
            (_, "min" | "max" | "start" | "stop" | "end") => self.choices.of(&BOUNDS).to_owned(),
            (_, "id" | "lastid" | "last-id" | "threshold") => self.choices.of(&IDS).to_owned(),
            (_, "subcommand") => self.choices.of(&["GETREG", "ENCODING", "TODENSE"]).to_owned(),
            (_, "group" | "consumer") => self.choices.of(&["g1", "g2"]).to_owned(),
            (ArgKind::String, _) => self.value(),
        };
        self.push(word);
    }

    /// There are few names of indexes and aliases, so that later calls find them.
    fn argument_of_definition(&mut self, name: &str) {
        let words = match name {
            "index" | "alias" => format!("{name}{}", self.choices.below(2)),
            "count" => self.times.to_string(),
            "prefix" => self.choices.of(&["hash", "json", "h", "hash1"]).to_owned(),
            "language" => self.choices.of(&["english", "german"]).to_owned(),
            "score" => "0.5".to_owned(),
            "field-definition" => {
                let kind = self.choices.of(&["TAG", "TEXT", "NUMERIC SORTABLE", "GEO"]);
                format!("m{} {kind}", self.choices.below(30))
            }
            _ => self.value(),
        };
        for word in words.split(' ') {
            self.push(word);
        }
    }
}

/// Scripts that call a random command. The last one exceeds its limit.
const SCRIPTS: [&str; 3] = [
    "return redis.pcall(unpack(ARGV))",
    "redis.pcall(unpack(ARGV)) return redis.pcall(unpack(ARGV))",
    "redis.pcall(unpack(ARGV)) while true do redis.pcall('append', 'string0', 'x') end",
];
const LIBRARY: &str = "#!lua name=l\nredis.register_function{function_name='f', flags={'no-writes'}, callback=function(_, args) return \
     redis.pcall(unpack(args)) end}";

/// The call that a number stands for. Most commands are of one group, so that its keys get many changes.
fn call(all: &[Callable], focus: Group, number: u64, member: &Member) -> (Callable, Vec<Vec<u8>>) {
    let mut choices = Choices(number);
    let callable = loop {
        let callable = all[choices.below(all.len())];
        let meta = &callable.command.meta;
        let rare = match meta.name {
            "flushall" | "flushdb" => 10,
            // It takes as long as all others together.
            "pfselftest" => 200,
            _ => 1,
        };
        let is_refused = meta.group == Group::Bloom && member.keyspace.sites().is_some();
        if !is_refused && (meta.group == focus || choices.one_in(5)) && choices.one_in(rare) {
            break callable;
        }
    };
    let meta = &callable.command.meta;
    if let Handler::Script(script) = callable.command.handler {
        let source = choices.of(&SCRIPTS);
        let code = match script.code {
            ScriptCode::Source => source.to_owned(),
            ScriptCode::Digest => Program::compile(source.as_bytes()).expect("it compiles").sha1().to_owned(),
            ScriptCode::Function => "f".to_owned(),
        };
        let (_, called) = call(all, focus, number.wrapping_add(1), member);
        let words = [callable.words(), vec![code.into(), b"0".to_vec()], called].concat();
        return (callable, words);
    }
    let times = 1 + choices.below(4);
    let mut call = Call { choices, group: meta.group, times, member, words: callable.words() };
    call.arguments(meta.args);
    (callable, call.words)
}

/// Random calls of each command that scripts may call, on keys such as `list0` to `list2`.
pub fn calls_of_each_command(member: &Member, each: u64) -> Vec<Vec<Vec<u8>>> {
    let allowed = callables().into_iter().filter(|callable| callable.command.flags() & flag::NOSCRIPT == 0);
    let calls = allowed.flat_map(|callable| (0..each).map(move |nth| (callable, nth)));
    let call = |(callable, nth): (Callable, u64)| {
        let meta = &callable.command.meta;
        let choices = Choices(callable.name().bytes().fold(nth, |seed, byte| seed.wrapping_mul(31) ^ u64::from(byte)));
        let group = match meta.group {
            Group::Bitmap => Group::String,
            Group::Geo => Group::SortedSet,
            group => group,
        };
        let mut call = Call { choices, group, times: 1 + nth as usize % 2, member, words: callable.words() };
        call.arguments(meta.args);
        call.words
    };
    calls.map(call).collect()
}

/// The random call that a number stands for. Most calls of one `focus` belong to one group.
pub fn random_call(member: &Member, focus: usize, number: u64) -> Vec<Vec<u8>> {
    static ALL: std::sync::LazyLock<Vec<Callable>> = std::sync::LazyLock::new(callables);
    call(&ALL, GROUPS[focus % GROUPS.len()], number, member).1
}

fn newest() -> Member {
    let mut member = Member::default();
    member.apply(encode_level_unit(LEVEL));
    // Scripts without an end end soon.
    member.set("script-work-limit", 1);
    member
}

/// Lowers all limits of small values, so that most values change their form.
pub fn lower_limits(member: &mut Member) {
    let names: Vec<&str> = member.keyspace.settings().all().map(|(name, _)| name).collect();
    for name in names {
        match name.rsplit('-').next() {
            Some("entries" | "size") => member.set(name, 5),
            Some("value") => member.set(name, 40),
            _ => {}
        }
    }
}

/// Members may differ in the idle time of a key, but not in what a log entry sees of it.
fn run(member: &mut Member, words: &[Vec<u8>]) -> String {
    if words.starts_with(&[b"object".to_vec(), b"idletime".to_vec()]) {
        return member.transaction(&[], &[&line(words)]);
    }
    member.run_args(words)
}

fn line(words: &[Vec<u8>]) -> String {
    words.iter().map(|word| shown(&word[..word.len().min(40)])).collect::<Vec<_>>().join(" ")
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]

    #[test]
    fn a_snapshot_in_between_changes_nothing(
        focus in 0..GROUPS.len(),
        low in any::<bool>(),
        numbers in prop::collection::vec((any::<u64>(), 0..60u64), 1..250),
        every in 5..80usize,
    ) {
        let all = callables();
        let mut member = newest();
        if low {
            lower_limits(&mut member);
        }
        let mut restored = member.restored();
        let mut lines = Vec::new();
        for (nth, (number, pause)) in numbers.iter().enumerate() {
            let (_, words) = call(&all, GROUPS[focus], *number, &member);
            lines.push(line(&words));
            member.now_ms += pause;
            restored.now_ms += pause;
            prop_assert_eq!(run(&mut member, &words), run(&mut restored, &words), "after {:#?}", lines);
            if nth % every == 0 {
                restored = restored.restored();
                prop_assert_eq!(member.expire_due(10), restored.expire_due(10));
                prop_assert_eq!(member.keyspace.stored_bytes(), restored.keyspace.stored_bytes(), "after {:#?}", lines);
                let (one, other) = (member.keyspace.view(), restored.keyspace.view());
                prop_assert!(fingerprint(&one) == fingerprint(&other), "the chunks differ after {:#?}", lines);
            }
        }
        let (one, other) = (member.keyspace.view(), restored.keyspace.view());
        prop_assert_eq!(one.header(), other.header());
        prop_assert!(fingerprint(&one) == fingerprint(&other), "the chunks differ after {:#?}", lines);
    }
}

/// Rules that divide the keys of [`Call::key`] in different ways.
const RULES: [&str; 8] = ["s", "set", "list1", "*t", "h*1", "*0", "st*g", "sorted"];

/// The keys of all databases, in an order that does not depend on their slots.
fn contents(member: &Member) -> Vec<String> {
    let describe = |db: u16, key: &[u8]| {
        let stored = member.keyspace.stored(db, key).expect("the key is in its slot");
        format!("{db} {} {:?} {:?}", shown(key), stored.outline(), stored.digest())
    };
    let keys = |db: u16| member.keyspace.stored_keys(db, 0, 1000).0.into_iter().map(move |key| describe(db, &key));
    (0..16).flat_map(keys).collect::<BTreeSet<_>>().into_iter().collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn colocation_rules_change_no_reply(
        focus in 0..GROUPS.len(),
        low in any::<bool>(),
        rounds in prop::collection::vec(
            (prop::collection::vec(0..RULES.len(), 0..4), prop::collection::vec(any::<u64>(), 0..60), any::<bool>()),
            1..8,
        ),
    ) {
        let (all, mut plain, mut checkpoint, mut lines) = (callables(), newest(), Checkpoint::default(), Vec::new());
        if low {
            lower_limits(&mut plain);
        }
        let mut ruled = plain.restored();
        for (rules, numbers, restarts) in rounds {
            let rules: Vec<&str> = rules.into_iter().map(|at| RULES[at]).collect();
            lines.push(format!("{rules:?}"));
            prop_assert_eq!(colocate(&mut ruled, &rules), plain.apply(encode_ping_unit()));
            checkpoint.take(&ruled.keyspace.view());
            let loaded = checkpoint.load().expect("a complete checkpoint");
            prop_assert!(fingerprint(&loaded) == fingerprint(&ruled.keyspace), "the checkpoint differs after {:#?}", lines);
            if restarts {
                (ruled.keyspace, checkpoint) = (Keyspace::from_view(&loaded), Checkpoint::default());
                checkpoint.take(&ruled.keyspace.view());
            }
            for number in numbers {
                let (_, words) = call(&all, GROUPS[focus], number, &plain);
                // Their replies follow the order of the slots, or count the changes of the rules.
                if words.iter().any(|word| matches!(&word[..], b"keys" | b"scan" | b"randomkey" | b"revision")) {
                    continue;
                }
                lines.push(line(&words));
                plain.now_ms += number % 60;
                ruled.now_ms = plain.now_ms;
                prop_assert_eq!(run(&mut ruled, &words), run(&mut plain, &words), "after {:#?}", lines);
            }
            prop_assert_eq!(ruled.expire_due(1000), plain.expire_due(1000));
            prop_assert_eq!(contents(&ruled), contents(&plain), "after {:#?}", lines);
            prop_assert_eq!(ruled.keyspace.next_due_ms(), plain.keyspace.next_due_ms());
        }
    }
}

/// Runs a script that calls these commands and then exceeds its limit.
fn fail(member: &mut Member, commands: &[Vec<Vec<u8>>]) -> String {
    let script = "local at = 1 while at < #ARGV do local n = ARGV[at] + 0 redis.pcall(unpack(ARGV, at + 1, at + n)) \
                  at = at + n + 1 end while true do end";
    let mut args = vec![b"EVAL".to_vec(), script.into(), b"0".to_vec()];
    for words in commands {
        args.push(words.len().to_string().into());
        args.extend_from_slice(words);
    }
    member.run_args(&args)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]

    /// Neither the keys nor anything derived from them.
    #[test]
    fn a_script_that_exceeds_its_limit_changes_nothing(
        focus in 0..GROUPS.len(),
        low in any::<bool>(),
        before in prop::collection::vec(any::<u64>(), 0..150),
        within in prop::collection::vec(any::<u64>(), 1..60),
        after in prop::collection::vec(any::<u64>(), 0..60),
    ) {
        let all = callables();
        let mut member = newest();
        if low {
            lower_limits(&mut member);
        }
        for number in before {
            member.now_ms += number % 40;
            let (_, words) = call(&all, GROUPS[focus], number, &member);
            member.run_args(&words);
        }
        // The first run adds the script to the cache, which remains.
        fail(&mut member, &[]);
        let mut other = member.restored();
        let in_databases = within.iter().flat_map(|number| {
            let select = [&b"SELECT"[..], &[b'0' + (number % 3) as u8]].map(<[u8]>::to_vec).to_vec();
            [select, call(&all, GROUPS[focus], *number, &member).1]
        });
        let commands: Vec<_> = in_databases.collect();
        let lines: Vec<String> = commands.iter().map(|words| line(words)).collect();
        let revision = member.keyspace.revision();
        let reply = fail(&mut member, &commands);
        prop_assert!(reply.starts_with("-ERR the script was stopped and changed nothing"), "{}", reply);
        other.seed = member.seed;
        let state = |member: &Member| {
            let keyspace = &member.keyspace;
            let databases: Vec<_> = (0..16).map(|db| keyspace.keyspace_info(db, member.now_ms)).collect();
            (databases, keyspace.due(u64::MAX - 1, 1000), fingerprint(&keyspace.view()))
        };
        prop_assert!(state(&member) == state(&other), "it has changed something: {:#?}", lines);
        prop_assert_eq!(member.keyspace.view().changes(revision).count(), 0, "a checkpoint would write something: {:#?}", lines);
        for number in after {
            let (_, words) = call(&all, GROUPS[focus], number, &member);
            prop_assert_eq!(run(&mut member, &words), run(&mut other, &words), "{} after {:#?}", line(&words), lines);
        }
        prop_assert!(state(&member) == state(&other), "later commands differ after {:#?}", lines);
    }
}

/// The comparison above means nothing for a command that always fails.
#[test]
fn every_command_succeeds_sometimes() {
    let all = callables();
    let mut failing: BTreeSet<String> = all.iter().map(Callable::name).collect();
    for (round, focus) in GROUPS.iter().cycle().take(80 * GROUPS.len()).enumerate() {
        if failing.is_empty() {
            break;
        }
        let mut member = newest();
        for nth in 0..800 {
            let (callable, words) = call(&all, *focus, (round * 1000 + nth) as u64, &member);
            member.now_ms += 3;
            if !member.run_args(&words).starts_with('-') {
                failing.remove(&callable.name());
            }
        }
    }
    assert!(failing.is_empty(), "these commands never succeed: {failing:?}");
}
