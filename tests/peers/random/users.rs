//! Gives both servers the same random user, and compares its definition and the calls that it is denied.
//!
//! The rules leave out three deliberate differences. Quorate treats read and write access to `*` as `allkeys` however
//! it is written, rejects `%R` or `%W` without `~`, and gives quotes in a selector no meaning.

use quorate_keyspace::{commands, spec::keys_of};
use quorate_testkit::Conn;
use quorate_testkit::resp::{decode, encode, split_line};
use rand::prelude::*;
use std::io;

use super::calls::{Call, Generator, version};
use super::compare::same;
use super::rules::{COMPANIONS, Compare, KEYS};
use super::search::show_call;
use crate::pair::Pair;

const COMMANDS: &str = "@all @read @write @keyspace @string @hash @list @set @sortedset @stream @geo @bitmap @hyperloglog \
    @fast @slow @blocking @dangerous @admin @connection @transaction @scripting @pubsub @READ GET set sort eval fcall \
    multi exec select publish xinfo xinfo|stream xgroup|CREATE config config|get client client|id";
const PATTERNS: &str =
    "~s* ~?1 ~[hlt]* ~[^s]? ~*2 ~z[1-2] %R~* %R~?1 %r~[a-p]* %W~?? %W~?1 %W~[^l]* %RW~x* %WR~*3 %R~ ~";
const CHANNELS: &str = "&news &n* &n?ws &[a-m]* &";
const OTHERS: &str = "allkeys ~* resetkeys allchannels &* resetchannels allcommands nocommands +select|0 +get|S1";
/// Rules that no selector may have.
const OF_USER: &str = "on ON off nopass resetpass >one >one >two <one > reset clearselectors () '' sanitize-payload \
    skip-sanitize-payload #3fc4ccfe745870e2c0d99f71f30ff0656c8dedd41cc1d7d3d376b0dbe685e2f3 \
    !3fc4ccfe745870e2c0d99f71f30ff0656c8dedd41cc1d7d3d376b0dbe685e2f3";
const INVALID: &str = "bogus + - +@ +bogus -@bogus +get| -get|s1 +config|bogus -config| +config|get|port +bogus|a +|a \
    %X~a %RR~a '~a b' '&a b' #abc !ABC ) (on) ((+get))";
/// Calls that the generator lacks, and that only ACL DRYRUN gets.
const CHECKED: &str = "'SUBSCRIBE news alerts' 'SSUBSCRIBE news' 'PSUBSCRIBE n*' 'PSUBSCRIBE news n?ws' 'UNSUBSCRIBE x' \
    'PUBLISH news a' 'SPUBLISH alerts a' 'CONFIG GET port' 'CONFIG SET a b' 'CLIENT ID' 'CLIENT KILL a' 'AUTH a' RESET \
    INFO 'DUMP s1' 'RESTORE s1 0 a' 'MIGRATE a 1 s1 0 1' 'EVAL a 2 s1 l2' 'FCALL_RO a 1 h1' BOGUS GET";

fn pick(random: &mut StdRng, pool: &str) -> String {
    String::from_utf8_lossy(split_line(pool).choose(random).expect("words")).into_owned()
}

fn rule(random: &mut StdRng) -> String {
    match random.random_range(0..60) {
        0 => pick(random, INVALID),
        1..16 => format!("+{}", pick(random, COMMANDS)),
        16..26 => format!("-{}", pick(random, COMMANDS)),
        26..46 => pick(random, PATTERNS),
        46..54 => pick(random, CHANNELS),
        _ => pick(random, OTHERS),
    }
}

/// An ACL SETUSER call. A selector is one argument or several.
fn change(random: &mut StdRng) -> Call {
    let mut words = Vec::new();
    for _ in 0..random.random_range(0..7) {
        match random.random_range(0..10) {
            0 => {
                let rules: Vec<String> = (0..random.random_range(1..6)).map(|_| rule(random)).collect();
                let selector = format!("({}{})", pick(random, "'' ' ' '+@all '"), rules.join(" "));
                let parts = if random.random() { 1 } else { usize::MAX };
                words.extend(selector.splitn(parts, ' ').map(Vec::from));
            }
            1 | 2 => words.push(pick(random, OF_USER).into()),
            _ => words.push(rule(random).into()),
        }
    }
    // Only at the end: Redis 7.0 drops an open selector if another one begins.
    words.extend(random.random_bool(0.02).then(|| pick(random, "( (+get").into()));
    after("ACL SETUSER u", &words)
}

fn after(line: &str, words: &[Vec<u8>]) -> Call {
    Call { words: [&split_line(line), words].concat(), ..Call::line(line, Compare::Exact) }
}

/// The denials in a reply. Redis 7.0 has other texts, so only their reasons count if it `is_old`.
fn denials(reply: &[u8], is_old: bool) -> Vec<String> {
    let text = String::from_utf8_lossy(reply);
    let is_denial = |line: &&str| ["permissions", "executing the script"].iter().any(|part| line.contains(part));
    let reason = |line: &str| [" run ", " key", " channel", "SORT"].into_iter().find(|word| line.contains(word));
    text.lines().filter(is_denial).map(|line| reason(line).filter(|_| is_old).unwrap_or(line).to_owned()).collect()
}

/// Whether the replies of Redis and Quorate agree.
fn agree(call: &Call, [genuine, ours]: [&[u8]; 2], is_old: bool) -> bool {
    let text = String::from_utf8_lossy;
    let passwords = |reply| decode(reply).ok().map(|user| user.items().get(3).cloned());
    match &call.words.get(1).map_or("".into(), |word| text(word))[..] {
        // Quorate's errors show no password, and so only the first word of a rule that is no selector.
        "SETUSER" if text(ours).contains("(redacted)") || text(genuine).contains("a b': ") => {
            text(genuine).rsplit("': ").next() == text(ours).rsplit("': ").next()
        }
        // Redis 7.0 derives the rules from the permitted commands, and has no default for `sanitize-payload`.
        "GETUSER" if is_old => passwords(genuine) == passwords(ours),
        "DRYRUN" if is_old => text(genuine).split("has no").last() == text(ours).split("has no").last(),
        _ if ["acl", "auth"].contains(&&call.name[..]) || genuine.starts_with(b"*") && call.name == "keys" => {
            same(call.compare, genuine, ours)
        }
        // The other tests compare the replies of permitted calls.
        _ => denials(genuine, is_old) == denials(ours, is_old),
    }
}

/// Sends calls to both servers. Returns the first difference.
fn compare(conns: &mut [Conn; 2], calls: &[Call], is_old: bool) -> io::Result<Option<String>> {
    let request: Vec<u8> = calls.iter().flat_map(|call| encode(&call.words)).collect();
    conns.iter_mut().try_for_each(|conn| conn.send_bytes(&request))?;
    let mut first = None;
    for call in calls {
        let (genuine, ours) = (conns[0].read_raw()?, conns[1].read_raw()?);
        if first.is_none() && !agree(call, [&genuine, &ours], is_old) {
            first =
                Some(format!("{}\nredis {}\nours  {}", show_call(call), genuine.escape_ascii(), ours.escape_ascii()));
        }
    }
    Ok(first)
}

/// Leaves out deliberate differences. Redis guesses the keys if their count is malformed, and checks no destination
/// that has no source. Quorate's denials are text, so they change a binary key. A malformed BITFIELD is a write in
/// Redis.
fn has_clear_keys(call: &Call) -> bool {
    let args: Vec<&[u8]> = call.words.iter().map(Vec::as_slice).collect();
    let command = commands::lookup(args[0]).filter(|command| command.meta.arity_fits(args.len()));
    let Some(command) = command else { return true };
    if command.meta.name == "bitfield" && !has_whole_operations(&args[2..]) {
        return false;
    }
    let has_sources = ["pfmerge", "zdiffstore", "zinterstore", "zunionstore"].contains(&command.meta.name);
    let is_known = |at: usize| KEYS.iter().any(|key| key.as_bytes() == args[at]);
    keys_of(&command.meta, &args)
        .is_some_and(|keys| keys.iter().all(|key| is_known(key.0)) && (keys.len() > 1 || !has_sources))
}

/// Whether each operation of a BITFIELD has all its arguments.
fn has_whole_operations(args: &[&[u8]]) -> bool {
    let Some(operation) = args.first() else { return true };
    let words = match &operation.to_ascii_lowercase()[..] {
        b"overflow" => 2,
        b"get" => 3,
        b"set" | b"incrby" => 4,
        _ => return false,
    };
    args.get(words..).is_some_and(has_whole_operations)
}

/// The data would diverge if the user may run such a call, but not its companion.
fn has_companion(call: &Call) -> bool {
    let upper: Vec<String> = call.words.iter().map(|word| String::from_utf8_lossy(word).to_uppercase()).collect();
    COMPANIONS.iter().any(|companion| (companion.fits)(&call.name, &upper))
}

/// Runs about this number of commands, with another user for each seed. Returns the differences.
pub fn run(pair: &Pair, mut seed: u64, commands: usize) -> io::Result<Vec<String>> {
    let (mut admins, mut sent, mut found) = (pair.conns(), 0, Vec::new());
    let version = version(&admins[0].info("server", "redis_version"));
    let (mut generator, is_old) = (Generator::new(version), version < [7, 2]);
    let line = |line: &str| Call::line(line, Compare::Exact);
    admins[0].cmd("CONFIG SET hz 500")?;
    while sent < commands && found.len() < 12 {
        let random = &mut StdRng::seed_from_u64(seed);
        let first = line(&format!("ACL SETUSER u {}", pick(random, "on '+@all on' '+@all >one'")));
        let changes: Vec<Call> = [first].into_iter().chain((0..4).map(|_| change(random))).collect();
        let mut setup = ["FLUSHALL", "FUNCTION FLUSH", "ACL DELUSER u"].map(line).to_vec();
        setup.extend(changes.iter().flat_map(|change| [change.clone(), line("ACL GETUSER u")]));
        let mut calls = generator.sequence(seed).concat();
        calls.retain(|call| call.all().all(has_clear_keys));
        let checked = split_line(CHECKED).into_iter().map(|words| line(&String::from_utf8_lossy(&words)));
        let checked: Vec<Call> = calls.iter().flat_map(Call::all).cloned().chain(checked).collect();
        setup.extend(checked.iter().map(|call| after("ACL DRYRUN u", &call.words)));
        calls.retain(|call| !call.all().any(has_companion));
        calls.splice(
            ..0,
            ["AUTH u three", "PUBLISH news a", "EVAL \"redis.call('SPUBLISH', 'news', 'a')\" 0"].map(line),
        );
        let phases = [
            (true, setup),
            // Redis 7.2 does not reply to a failed AUTH in a pipeline.
            (false, vec![line(&format!("AUTH u {}", pick(random, "one one two")))]),
            (true, vec![line("ACL SETUSER u on >three")]),
            (false, calls),
            (true, vec![Call::line("KEYS *", Compare::Sorted(1))]),
        ];
        for (as_admin, calls) in phases {
            sent += calls.len();
            let conns = if as_admin { &mut admins } else { &mut pair.conns() };
            if let Some(difference) = compare(conns, &calls, is_old)? {
                let changes: Vec<String> = changes.iter().map(show_call).collect();
                found.push(format!("seed {seed}\n  {}\n  …\n  {difference}", changes.join("\n  ")));
                break;
            }
        }
        seed += 1;
    }
    Ok(found)
}
