//! Compares the keyspace events of each call. Ours run on a keyspace in this process, one after the other.

use quorate_keyspace::effects::event;
use quorate_keyspace::{
    ApplyOptions, Effect, Interests, Keyspace, LEVEL, Proto, Stamp, UnitHead, UnitKind, commands, encode_entry,
    encode_level_unit, encode_unit,
};
use quorate_testkit::Conn;
use quorate_testkit::resp::{Value, encode_into};
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::UNIX_EPOCH;

use super::calls::{Call, Generator, Step, version};
use super::search::{Difference, search, show_call};

/// Calls that belong to the session.
const OF_SESSIONS: [&str; 5] = ["discard", "exec", "multi", "unwatch", "watch"];
/// The channel with a message behind the events of each call.
const NEXT: &str = "next";

/// The events of one call: name, database and key.
type Events = Vec<String>;

/// Runs random sequences of about this number of commands. Returns the differences.
pub fn run(addr: SocketAddr, seed: u64, commands: usize) -> io::Result<Vec<String>> {
    let (mut redis, mut listener) = (Conn::open(addr)?, Conn::open(addr)?);
    redis.cmd("CONFIG SET notify-keyspace-events AEn hz 500")?;
    listener.cmd("PSUBSCRIBE *")?;
    let generator = Generator::new(version(&redis.info("server", "redis_version")));
    Ok(search(generator, (seed..).map(|seed| (seed, seed)), commands, |steps, known| {
        difference(&mut redis, &mut listener, steps, known).expect("Redis answers")
    }))
}

fn difference(
    redis: &mut Conn,
    listener: &mut Conn,
    steps: &[Step],
    known: &BTreeSet<String>,
) -> io::Result<Option<Difference>> {
    let calls = steps.iter().flatten().filter(|call| !OF_SESSIONS.contains(&call.name.as_str()));
    let calls: Vec<&Call> = calls.collect();
    let (genuine, ours) = (events_of_redis(redis, listener, &calls)?, our_events(&calls));
    let different = |at: &usize| genuine[*at] != ours[*at] && !known.contains(&calls[*at].name);
    Ok((0..calls.len()).find(different).map(|at| {
        let lines: Vec<String> = calls[..=at].iter().map(|call| show_call(call)).collect();
        let (genuine, ours) = (genuine[at].join(", "), ours[at].join(", "));
        let text = format!("  {}\nredis {genuine}\nours  {ours}", lines.join("\n  "));
        Difference { what: calls[at].name.clone(), text }
    }))
}

fn events_of_redis(redis: &mut Conn, listener: &mut Conn, calls: &[&Call]) -> io::Result<Vec<Events>> {
    let publish = ["PUBLISH", NEXT, ""];
    let mut request = Vec::new();
    for words in [&["RESET"][..], &["FLUSHALL"], &publish] {
        encode_into(words, &mut request);
    }
    for call in calls {
        encode_into(&call.words, &mut request);
        encode_into(&publish, &mut request);
    }
    redis.send_bytes(&request)?;
    (0..3 + 2 * calls.len()).try_for_each(|_| redis.read_raw().map(drop))?;
    // The first part is what has happened before.
    let mut events = vec![Events::new()];
    while events.len() < calls.len() + 2 {
        let message: Vec<String> = listener.read()?.items().iter().filter_map(Value::as_text).collect();
        let [_, _, channel, key] = &message[..] else { continue };
        match channel.strip_prefix("__keyevent@").and_then(|rest| rest.split_once("__:")) {
            Some((db, name)) => events.last_mut().expect("a call").push(format!("{name} {db} {key}")),
            None => events.push(Events::new()),
        }
    }
    Ok(events[1..=calls.len()].to_vec())
}

fn our_events(calls: &[&Call]) -> Vec<Events> {
    let mut keyspace = Keyspace::new(16, [1, 2]);
    let mut db = 0;
    let time_ms = UNIX_EPOCH.elapsed().expect("a time after 1970").as_millis() as u64;
    let effects = Interests::events(event::ALL | event::NEW);
    let mut apply = |unit, seed| {
        let mut entry = Default::default();
        encode_entry(Stamp { era: 0, time_ms, seed }, &[unit], &mut entry);
        let applied = keyspace.apply_with(&entry, ApplyOptions { effects, ..ApplyOptions::default() });
        applied.expect("an entry of ours").effects
    };
    apply(encode_level_unit(LEVEL), 0);
    let show = |effect: &Effect| match effect {
        Effect::Event { db, key, event } => Some(format!("{} {db} {}", event.name, String::from_utf8_lossy(key))),
        _ => None,
    };
    let events = calls.iter().zip(1..).map(|(call, seed)| {
        if let ("select", Some(number)) = (call.name.as_str(), call.words.get(1)) {
            db = u16::from(number == b"1");
        }
        let words: Vec<&[u8]> = call.words.iter().map(Vec::as_slice).collect();
        if commands::lookup_full(&words).is_err() {
            return Events::new();
        }
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        apply(encode_unit(head, [(db, call.words.as_slice())].into_iter()), seed).iter().filter_map(show).collect()
    });
    events.collect()
}
