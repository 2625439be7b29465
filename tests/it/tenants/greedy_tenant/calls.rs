//! Builds huge calls from the syntax in the command table, so that a new command takes part without a change here.

use quorate_frontend::dispatch::Entry;
use quorate_keyspace::spec::{Arg, ArgKind, Group};
use quorate_testkit::resp::split_line;
use rand::prelude::*;

/// The words of one command.
pub type Words = Vec<Vec<u8>>;

/// The length of a long argument.
pub const LONG: usize = 64 << 10;
/// How often a call repeats an argument, if it has many short ones.
const MANY: usize = 300;
const HUGE_NUMBERS: [i64; 4] = [1, 400_000_000, 2_000_000_000, -50_000_000];
/// Integers that state how often an argument is repeated.
const COUNTS: [&str; 4] = ["numkeys", "numfields", "numids", "num-vertices"];

/// Templates for the strings that have a syntax, by `argument` or `command/argument`. The first match applies.
const STRINGS: &[(&str, &str)] = &[
    ("xread/ID", "0"),
    ("xreadgroup/ID", ">"),
    ("xgroup|create/group", "$"),
    ("zrange/start zrange/stop zrangestore/min zrangestore/max threshold min-idle-time", "1"),
    ("ID id last-id lastid max-deleted-id", "%-1"),
    ("start min", "-"),
    ("end stop max", "+"),
    ("function group", "m"),
    ("encoding", "u8"),
    ("script", "return 1 --$"),
    ("sha1", "e0e1f9fabfc9d4800c877a703b823ac0578ff8db"),
    ("function-code", "#!lua name=l%\nredis.register_function('f%', function() return '$' end)"),
    ("rule", "~$"),
    ("category", "read"),
    ("command", "mget"),
    ("subcommand", "encoding"),
    ("path", "."),
    ("json.set/value json.mset/value json.merge/value json.arrappend/value json.arrinsert/value", "[\"$\"]"),
    ("json.arrindex/value", "\"$\""),
    ("host", "127.0.0.1"),
    ("query", "*"),
    ("ft.aliasdel/alias", "alias"),
    ("ft.aliasadd/alias", "alias%"),
];

/// Commands that create the key `k`, and in it what is called `m`. The last reply is a payload, if the group restores
/// any.
pub fn seed(group: Group) -> &'static str {
    match group {
        Group::Generic => "DEL k; RPUSH k m $; DUMP k",
        Group::List => "DEL k; RPUSH k m $",
        Group::Set => "DEL k; SADD k m $",
        Group::SortedSet => "DEL k; ZADD k 1 m 1 $",
        Group::Geo => "DEL k; GEOADD k 1 1 m 1 1 $",
        Group::Hash => "DEL k; HSET k m 1 $ 1",
        Group::Stream => "DEL k; XADD k 1-1 m $; XGROUP CREATE k m 0",
        Group::Hyperloglog => "DEL k; PFADD k m",
        Group::Json => "DEL k; JSON.SET k . '[\"$\"]'",
        Group::Bloom => "DEL k; BF.ADD k m",
        Group::Search => {
            "FT._DROPINDEXIFX m; FT.CREATE m PREFIX 1 k SCHEMA m TAG; FT._ALIASADDIFNX alias m; DEL k; HSET k m m other $"
        }
        Group::Scripting => {
            "SCRIPT LOAD 'return 1'; FUNCTION LOAD REPLACE \"#!lua name=m\\nredis.register_function{function_name='m', \
             callback=function() end, flags={'no-writes'}}\"; FUNCTION DUMP"
        }
        _ => "SET k 1",
    }
}

/// What is huge about a call.
#[derive(Clone, Copy, PartialEq)]
pub enum Shape {
    LongStrings,
    ManyArguments,
    /// Its strings are long, too.
    HugeNumbers,
    /// It blocks without a timeout, on long keys that do not exist.
    Waiting,
}

/// Builds one call.
pub struct Call {
    /// It makes the strings unique. The first calls have no options, and use what the seed has created.
    number: u64,
    shape: Shape,
    random: StdRng,
    strings: u64,
}

/// What calls refer to.
pub struct Context<'a> {
    pub entry: &'a Entry,
    pub payload: &'a [u8],
    /// The tenant's own port, for commands that take an address.
    pub port: u16,
}

impl Call {
    pub fn new(number: u64, shape: Shape) -> Self {
        Self { number, shape, random: StdRng::seed_from_u64(number), strings: 0 }
    }

    /// The commands of a template, which separates them by `; `.
    pub fn of_template(mut self, template: &str) -> Vec<Words> {
        let mut fill = |word: &Vec<u8>| self.fill(&String::from_utf8_lossy(word));
        template.split("; ").map(|line| split_line(line).iter().map(&mut fill).collect()).collect()
    }

    /// A call according to the syntax of a command.
    pub fn of_syntax(mut self, context: &Context<'_>) -> Words {
        let mut words: Words = context.entry.full_name.split('|').map(Vec::from).collect();
        self.list(context, context.entry.meta.args, &mut words);
        words
    }

    /// Replaces `%` with a number that differs for each call, and `$` with a new string.
    fn fill(&mut self, template: &str) -> Vec<u8> {
        self.strings += 1;
        let padding = if self.shape == Shape::ManyArguments { 0 } else { LONG };
        let string = format!("{}.{}{}", self.number, self.strings, "x".repeat(padding));
        template.replace('%', &(self.number + 2).to_string()).replace('$', &string).into()
    }

    fn times(&self) -> usize {
        if self.shape == Shape::ManyArguments { MANY } else { 2 }
    }

    fn list(&mut self, context: &Context<'_>, args: &[Arg], words: &mut Words) {
        for arg in args {
            let is_needed = !arg.is_optional
                || arg.kind == ArgKind::Key && arg.is_multiple
                || self.shape == Shape::Waiting && arg.token == Some("BLOCK");
            if is_needed || self.number >= 3 && self.random.random_ratio(1, 3) {
                self.arg(context, arg, words);
            }
        }
    }

    fn arg(&mut self, context: &Context<'_>, arg: &Arg, words: &mut Words) {
        for time in 0..if arg.is_multiple { self.times() } else { 1 } {
            words.extend(arg.token.filter(|_| time == 0 || arg.repeats_token).map(Vec::from));
            match arg.kind {
                ArgKind::PureToken => {}
                ArgKind::Block => self.list(context, arg.args, words),
                ArgKind::OneOf => {
                    let choice = arg.args.choose(&mut self.random).expect("alternatives");
                    self.arg(context, choice, words);
                }
                ArgKind::Key => {
                    let exists = self.shape != Shape::Waiting && (self.number < 2 || self.random.random_ratio(1, 2));
                    words.push(self.fill(if exists { "k" } else { "$" }));
                }
                ArgKind::String | ArgKind::Pattern => words.push(self.string(context, arg)),
                ArgKind::Integer | ArgKind::Double | ArgKind::UnixTime => words.push(self.numeral(context, arg).into()),
            }
        }
    }

    fn string(&mut self, context: &Context<'_>, arg: &Arg) -> Vec<u8> {
        if arg.name == "serialized-value" {
            return context.payload.to_vec();
        }
        let full_name = format!("{}/{}", context.entry.full_name, arg.name);
        let known =
            STRINGS.iter().find(|(names, _)| names.split(' ').any(|name| name == arg.name || name == full_name));
        let exists = self.number == 0 || self.random.random_ratio(1, 4);
        self.fill(known.map_or(if exists { "m" } else { "$" }, |(_, template)| *template))
    }

    fn numeral(&mut self, context: &Context<'_>, arg: &Arg) -> String {
        let is_timeout = arg.name == "timeout" || arg.token == Some("BLOCK");
        match arg.name {
            "port" => context.port.to_string(),
            "error" => "0.01".to_owned(),
            "protover" => "3".to_owned(),
            name if COUNTS.contains(&name) => self.times().to_string(),
            _ if is_timeout && self.shape == Shape::Waiting => "0".to_owned(),
            _ if is_timeout && arg.kind == ArgKind::Double => "0.001".to_owned(),
            _ if is_timeout || self.shape != Shape::HugeNumbers => "1".to_owned(),
            _ => HUGE_NUMBERS.choose(&mut self.random).expect("numbers").to_string(),
        }
    }
}
