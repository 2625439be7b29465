//! Generates calls from the syntax in the command table.

use quorate_keyspace::commands;
use quorate_keyspace::spec::{Arg, ArgKind, Command, Group, Handler, Meta, flag};
use quorate_testkit::resp::split_line;
use rand::prelude::*;
use std::collections::BTreeSet;

use super::rules::{self, Compare};
use super::scripts;

/// One call.
#[derive(Clone, Debug)]
pub struct Call {
    /// The command in lower case, with its subcommand: `xinfo|stream`.
    pub name: String,
    /// What is sent.
    pub words: Vec<Vec<u8>>,
    /// How to compare the replies.
    pub compare: Compare,
    /// The calls that a script runs.
    pub parts: Step,
}

impl Call {
    /// A call as written for redis-cli.
    pub fn line(line: &str, compare: Compare) -> Call {
        let words = split_line(line);
        Call { name: String::from_utf8_lossy(&words[0]).to_lowercase(), words, compare, parts: Step::new() }
    }

    /// The call and those that it runs.
    pub fn all(&self) -> impl Iterator<Item = &Call> {
        std::iter::once(self).chain(&self.parts)
    }

    /// Whether the call, or one that it runs, contains any of these lower-case words. The text of a script escapes
    /// punctuation.
    pub fn mentions(&self, words: &[&str]) -> bool {
        let text: Vec<u8> = self.all().flat_map(|call| call.words.concat()).collect();
        let text = String::from_utf8_lossy(&text).to_lowercase();
        words.iter().any(|word| text.contains(word))
    }
}

/// Calls that belong together: shrinking removes all or none of them.
pub type Step = Vec<Call>;

/// A command that can be called.
struct Callable {
    name: String,
    meta: &'static Meta,
    /// Relative frequency.
    weight: usize,
}

/// Generates sequences of steps.
pub struct Generator {
    random: StdRng,
    callables: Vec<Callable>,
    version: [u32; 2],
    /// For `%` in pools.
    number: u64,
    /// How many keys the current call has in its last list of keys.
    keys: Option<usize>,
    /// The keys that the sequence has named.
    named: Vec<&'static str>,
}

/// The major and the minor version.
pub fn version(text: &str) -> [u32; 2] {
    let mut parts = text.split('.').map(|part| part.parse().unwrap_or(0));
    [parts.next().unwrap_or(0), parts.next().unwrap_or(0)]
}

fn add(commands: &'static [Command<Handler>], prefix: &str, callables: &mut Vec<Callable>) {
    for command in commands {
        let name = format!("{prefix}{}", command.meta.name);
        add(command.subcommands, &format!("{name}|"), callables);
        if !matches!(command.handler, Handler::Container) {
            // Commands that create something are called more often, so that others find something.
            let weight = if command.flags() & flag::DENYOOM != 0 { 4 } else { 1 };
            callables.push(Callable { name, meta: &command.meta, weight });
        }
    }
}

impl Generator {
    /// Generates only what a Redis server of this version knows.
    pub fn new(version: [u32; 2]) -> Generator {
        let mut callables = Vec::new();
        commands::table().iter().for_each(|family| add(family, "", &mut callables));
        callables.retain(|callable| {
            let is_left_out = rules::LEFT_OUT.iter().any(|(name, _)| *name == callable.name)
                || rules::CHANGED.iter().any(|(name, since, _)| *name == callable.name && version < *since);
            let is_help = callable.name.ends_with("|help");
            let needs_module = matches!(callable.meta.group, Group::Json | Group::Bloom | Group::Search);
            !is_left_out && !is_help && !needs_module && self::version(callable.meta.since) <= version
        });
        Generator { random: StdRng::seed_from_u64(0), callables, version, number: 0, keys: None, named: Vec::new() }
    }

    /// The sequence of a seed.
    ///
    /// Each sequence uses a random part of the table. So related commands meet often, and rare combinations occur.
    pub fn sequence(&mut self, seed: u64) -> Vec<Step> {
        self.random = StdRng::seed_from_u64(seed);
        self.number = 0;
        self.named.clear();
        let groups: BTreeSet<&str> = self.callables.iter().map(|callable| callable.meta.group.name()).collect();
        let groups: Vec<&str> = groups.into_iter().collect();
        let chosen: Vec<&str> = (0..2).filter_map(|_| groups.choose(&mut self.random).copied()).collect();
        let with_others = self.random.random_bool(0.5);
        let mut parts = Vec::new();
        for (at, callable) in self.callables.iter().enumerate() {
            let share = if chosen.contains(&callable.meta.group.name()) { 0.7 } else { 0.1 };
            let is_in = self.random.random_bool(share) && (with_others || share > 0.5 || callable.weight == 1);
            if is_in {
                parts.extend(std::iter::repeat_n(at, callable.weight));
            }
        }
        let watches = self.random.random_bool(0.2);
        let length = self.random.random_range(1..80);
        let begins = rules::BEGINNINGS.iter().filter(|(group, _)| chosen.contains(&group.name()));
        let mut steps: Vec<Step> = begins.map(|(_, line)| vec![Call::line(line, Compare::Exact)]).collect();
        steps.retain(|_| self.random.random_bool(0.7));
        let with_scripts = self.random.random_bool(0.3);
        if with_scripts {
            steps.push(vec![scripts::library()]);
        }
        let (mut in_transaction, mut earlier) = (false, BTreeSet::new());
        for _ in 0..length {
            let step = match self.random.random_range(0..100) {
                0 => vec![Call::line("MULTI", Compare::Exact)],
                1 => vec![Call::line("EXEC", Compare::Exact)],
                2 | 3 if !in_transaction => {
                    in_transaction = true;
                    vec![Call::line("MULTI", Compare::Exact)]
                }
                10..20 if in_transaction => {
                    in_transaction = false;
                    vec![Call::line("EXEC", Compare::Exact)]
                }
                4 => vec![Call::line(if self.random.random() { "SELECT 1" } else { "SELECT 0" }, Compare::Exact)],
                5 if self.random.random_bool(0.2) => vec![Call::line("DISCARD", Compare::Exact)],
                5 if watches => self.watch(),
                10..40 if with_scripts => self.script(&parts),
                _ => match parts.choose(&mut self.random) {
                    Some(at) => self.step(*at),
                    None => continue,
                },
            };
            earlier.extend(step.iter().flat_map(Call::all).map(|call| call.name.clone()));
            let differs = |call: &Call| rules::differs_after(&earlier, &call.name, &call.words);
            if !step.is_empty() && !step.iter().flat_map(Call::all).any(differs) {
                steps.push(step);
            }
        }
        steps.push(vec![Call::line("EXEC", Compare::Exact)]);
        steps
    }

    /// Watches a key, which may be missing.
    fn watch(&mut self) -> Step {
        let key = rules::KEYS.choose(&mut self.random).expect("keys");
        vec![Call::line(&format!("WATCH {key}"), Compare::Exact)]
    }

    /// A script that runs some of these callables.
    fn script(&mut self, parts: &[usize]) -> Step {
        let (mut calls, mut with_companions) = (Step::new(), false);
        for _ in 0..self.random.random_range(1..4) {
            let may_run = |at: &&usize| {
                let blocks = self.callables[**at].meta.flags & flag::BLOCKING != 0;
                !blocks || self.version >= rules::BLOCKING_IN_SCRIPTS
            };
            if let Some(at) = parts.iter().filter(may_run).choose(&mut self.random) {
                let step = self.step(*at);
                with_companions |= step.len() > 1;
                calls.extend(step);
            }
        }
        // Companions may write, and a call needs all of its own.
        if calls.is_empty() { calls } else { vec![scripts::call(&mut self.random, calls, !with_companions)] }
    }

    fn step(&mut self, at: usize) -> Step {
        let Callable { name, meta, .. } = &self.callables[at];
        let (name, meta) = (name.clone(), *meta);
        let mut words: Vec<Vec<u8>> = name.split('|').map(|word| word.as_bytes().to_vec()).collect();
        self.keys = None;
        self.list(&name, meta, meta.args, &mut words);
        if meta.flags & flag::BLOCKING == 0 && self.random.random_bool(0.02) {
            self.damage(&mut words);
        }
        let compare = rules::compare(&name, meta);
        let upper: Vec<String> = words.iter().map(|word| String::from_utf8_lossy(word).to_uppercase()).collect();
        if rules::is_random(&name, &upper) {
            return Step::new();
        }
        // Of two keys, the second one is read.
        let is_key = |word: &&Vec<u8>| rules::KEYS.iter().any(|key| key.as_bytes() == **word);
        let key = words.iter().take(3).rfind(is_key).map(|key| String::from_utf8_lossy(key).into_owned());
        let mut step = vec![Call { name: name.clone(), words, compare, parts: Step::new() }];
        for companion in rules::COMPANIONS.iter().filter(|companion| (companion.fits)(&name, &upper)) {
            if let Some(key) = &key {
                let call = Call::line(&companion.line.replace('$', key), Compare::Exact);
                step.insert(if companion.is_before { 0 } else { step.len() }, call);
            }
        }
        step
    }

    /// Makes a call wrong, most likely.
    fn damage(&mut self, words: &mut Vec<Vec<u8>>) {
        let at = self.random.random_range(0..words.len());
        match self.random.random_range(0..3) {
            0 if at > 0 => drop(words.remove(at)),
            1 if at > 0 => words.insert(at, words[at].clone()),
            _ => words.push(b"bogus".to_vec()),
        }
    }

    /// Writes the arguments of a list. Adjacent options may change places.
    fn list(&mut self, name: &str, meta: &Meta, args: &[Arg], out: &mut Vec<Vec<u8>>) {
        let is_option = |arg: &Arg| {
            let begins = |arg: &Arg| arg.token.is_some() || arg.kind == ArgKind::PureToken;
            arg.is_optional && (begins(arg) || arg.kind == ArgKind::OneOf && arg.args.iter().all(begins))
        };
        let mut order: Vec<&Arg> = args.iter().collect();
        if self.random.random_bool(0.3) {
            order.chunk_by_mut(|one, two| is_option(one) && is_option(two)).for_each(|options| {
                options.shuffle(&mut self.random);
            });
        }
        let mut count_at = None;
        for arg in order {
            if !self.may_use(name, arg) || arg.is_optional && self.random.random_bool(0.6) {
                continue;
            }
            if rules::COUNTS.contains(&arg.name) {
                count_at = Some(out.len() + usize::from(arg.token.is_some()));
            }
            let times = self.times(arg);
            if arg.is_multiple {
                if let Some(at) = count_at.take()
                    && self.random.random_bool(0.97)
                {
                    out[at] = times.to_string().into_bytes();
                }
                if arg.kind == ArgKind::Key {
                    self.keys = Some(times);
                }
            }
            for time in 0..times {
                if let Some(token) = arg.token
                    && (time == 0 || arg.repeats_token)
                {
                    let lower = self.random.random_bool(0.1);
                    out.push(if lower { token.to_lowercase() } else { token.to_owned() }.into_bytes());
                }
                self.one(name, meta, arg, out);
            }
        }
    }

    fn may_use(&self, name: &str, arg: &Arg) -> bool {
        arg.since.is_none_or(|since| version(since) <= self.version)
            && !rules::LEFT_OUT_ARGS.contains(&(name, arg.name))
    }

    /// How often to repeat an argument.
    fn times(&mut self, arg: &Arg) -> usize {
        match self.keys {
            _ if !arg.is_multiple => 1,
            Some(keys) if rules::AS_MANY_AS_KEYS.contains(&arg.name) && self.random.random_bool(0.97) => keys,
            _ => *[1, 1, 1, 2, 2, 3, 4, 9].choose(&mut self.random).expect("numbers"),
        }
    }

    fn one(&mut self, name: &str, meta: &Meta, arg: &Arg, out: &mut Vec<Vec<u8>>) {
        match arg.kind {
            ArgKind::PureToken => {}
            ArgKind::Block => self.list(name, meta, arg.args, out),
            ArgKind::OneOf => {
                let choices: Vec<&Arg> = arg.args.iter().filter(|choice| self.may_use(name, choice)).collect();
                let choice = choices.into_iter().choose(&mut self.random);
                // As a list, so that the token and repetitions of the alternative count.
                if let Some(choice) = choice {
                    self.list(name, meta, &[Arg { is_optional: false, ..*choice }], out);
                }
            }
            ArgKind::Key => out.push(self.key(meta.group)),
            _ => out.push(self.value(name, arg)),
        }
    }

    fn key(&mut self, group: Group) -> Vec<u8> {
        let keys = if self.random.random_bool(0.9) { rules::keys(group) } else { &rules::KEYS };
        // Commands on keys of any type seldom want a missing one.
        let keys = if keys.len() == rules::KEYS.len() && !self.named.is_empty() && self.random.random_bool(0.8) {
            &self.named[..]
        } else {
            keys
        };
        let key = *keys.choose(&mut self.random).expect("keys");
        self.named.push(key);
        key.as_bytes().to_vec()
    }

    fn value(&mut self, name: &str, arg: &Arg) -> Vec<u8> {
        let pool = rules::pool_of(name, arg.name, arg.kind);
        let is_wrong = !pool.is_strict && arg.kind != ArgKind::String && self.random.random_bool(0.02);
        let words = split_line(if is_wrong { rules::WRONG } else { pool.words });
        let word = words.choose(&mut self.random).expect("values");
        match word.strip_prefix(b"%") {
            Some(rest) => {
                self.number += 1;
                [self.number.to_string().as_bytes(), rest].concat()
            }
            None => word.clone(),
        }
    }
}
