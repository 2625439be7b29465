//! `quorate log dump`: prints the entries of the log.

use std::fmt::Write as _;

use bytes::Bytes;
use clap::Args;
use quorate_keyspace::inspect::{self as keyspace, UnitFacts};
use quorate_raft::inspect::{self as raft, EntryKind, LogPlace};
use quorate_storage::wal::Inspection;
use serde_json::{Value as Json, json};

use super::{From, live_groups, lost, open, read_log};
use crate::node::{META_GROUP, offline};

/// Maximum number of bytes shown of an argument.
const SHOWN_BYTES: usize = 80;

#[derive(Debug, Args)]
pub(super) struct Dump {
    #[command(flatten)]
    source: From,
    /// Index of the first entry to print
    #[arg(long, value_name = "INDEX", default_value_t = 0)]
    from: u64,
    /// Index of the last entry to print
    #[arg(long, value_name = "INDEX", default_value_t = u64::MAX, hide_default_value = true)]
    to: u64,
}

/// An entry, decoded as far as possible.
struct Opened {
    place: Option<LogPlace>,
    kind: &'static str,
    bytes: usize,
    /// A description, for entries without units.
    words: String,
    time_ms: Option<u64>,
    units: Vec<UnitFacts>,
    /// Why it cannot be decoded.
    problem: Option<String>,
}

impl Dump {
    /// Returns false if something is damaged.
    pub(super) fn run(&self) -> anyhow::Result<bool> {
        let dir = open(&self.source.dir)?;
        let log = read_log(&dir)?;
        let wrong = offline::log_problem(&dir).unwrap_or_default().or_else(|| lost(&dir, &log, META_GROUP, None));
        let mut sound = log.damage.is_empty() && wrong.is_none();
        for group in &live_groups(&log).collect::<Vec<_>>() {
            if !self.source.json {
                println!("{}", heading(&log, *group));
            }
            for index in log.entries(*group).filter(|index| (self.from..=self.to).contains(index)) {
                let entry = open_entry(&log, *group, index);
                sound &= entry.problem.is_none();
                if self.source.json {
                    println!("{}", as_json(*group, index, &entry));
                } else {
                    print!("{}", as_text(index, &entry));
                }
            }
        }
        for damage in &log.damage {
            eprintln!("quorate: damaged: {damage}");
        }
        if let Some(words) = wrong {
            eprintln!("quorate: damaged: {words}");
        }
        if !log.damage.is_empty() {
            eprintln!("quorate: entries after the first damage are not printed; run quorate log verify");
        }
        Ok(sound)
    }
}

fn heading(log: &Inspection, group: u64) -> String {
    let facts = &log.groups[&group];
    let mut out = format!("group {group}: ");
    match facts.entries {
        Some((first, last)) => {
            let _ = write!(out, "entries {first} to {last}");
        }
        None => out.push_str("no entries"),
    }
    if let Some((upto, _)) = &facts.purged {
        let _ = write!(out, ", purged up to {upto}");
    }
    if let Some(Ok(Some(committed))) = facts.committed.clone().map(raft::committed) {
        let _ = write!(out, ", committed at least up to {}", committed.index);
    }
    if let Some(Ok(vote)) = facts.vote.clone().map(raft::vote) {
        let _ = write!(out, ", voted in term {} for member {}", vote.term, vote.member);
    }
    out
}

fn open_entry(log: &Inspection, group: u64, index: u64) -> Opened {
    let broken = |bytes, problem: String| Opened {
        place: None,
        kind: "damaged",
        bytes,
        words: String::new(),
        time_ms: None,
        units: Vec::new(),
        problem: Some(problem),
    };
    let bytes = match log.entry(group, index) {
        Ok(Some(bytes)) => bytes,
        Ok(None) => return broken(0, "it is missing".to_owned()),
        Err(error) => return broken(0, error.to_string()),
    };
    match open_bytes(&bytes) {
        Ok(entry) => entry,
        Err(problem) => broken(bytes.len(), problem),
    }
}

fn open_bytes(bytes: &Bytes) -> Result<Opened, String> {
    let (place, kind) = raft::entry(bytes.clone())?;
    let empty = Opened {
        place: Some(place),
        kind: "blank",
        bytes: bytes.len(),
        words: String::new(),
        time_ms: None,
        units: Vec::new(),
        problem: None,
    };
    Ok(match kind {
        EntryKind::Blank => empty,
        EntryKind::System(words) => Opened { kind: "system", words, ..empty },
        EntryKind::Membership(words) => Opened { kind: "membership", words, ..empty },
        EntryKind::App(bytes) => {
            let facts = keyspace::read_entry(&bytes).map_err(|error| error.to_string())?;
            Opened { kind: "write", time_ms: Some(facts.stamp.time_ms), units: facts.units, ..empty }
        }
    })
}

/// Checks that an entry can be decoded.
pub(super) fn check(log: &Inspection, group: u64, index: u64) -> Result<(), String> {
    let entry = open_entry(log, group, index);
    match (entry.problem, entry.place) {
        (Some(problem), _) => Err(problem),
        (None, Some(place)) if place.index != index => Err(format!("its own index is {}", place.index)),
        (None, _) => Ok(()),
    }
}

fn as_text(index: u64, entry: &Opened) -> String {
    let mut out = String::new();
    let term = entry.place.map_or("-".to_owned(), |place| place.term.to_string());
    let _ = write!(out, "{index:>10}  term {term}  {}  {} bytes", entry.kind, entry.bytes);
    if let Some(time) = entry.time_ms {
        let _ = write!(out, "  {}", utc(time));
    }
    for words in [Some(&entry.words), entry.problem.as_ref()].into_iter().flatten().filter(|words| !words.is_empty()) {
        let _ = write!(out, "  {words}");
    }
    out.push('\n');
    for unit in &entry.units {
        put_unit(&mut out, unit);
    }
    out
}

fn put_unit(out: &mut String, unit: &UnitFacts) {
    let mut line = |text: String| {
        let _ = writeln!(out, "{:14}{text}", "");
    };
    match unit {
        UnitFacts::Commands { transaction, watches, commands } => {
            if *transaction {
                let watched = watches.iter().map(|(db, key)| format!(" [{db}] {}", quoted(key))).collect::<String>();
                line(if watched.is_empty() { "MULTI".to_owned() } else { format!("MULTI, watching{watched}") });
            }
            for (db, args) in commands {
                let args: Vec<String> = args.iter().map(|arg| quoted(arg)).collect();
                line(format!("[{db}] {}", args.join(" ")));
            }
        }
        UnitFacts::Expire(keys) | UnitFacts::Evict(keys) => {
            let action = if matches!(unit, UnitFacts::Evict(_)) { "evict" } else { "expire if due" };
            let keys: Vec<String> = keys.iter().map(|(db, key)| format!("[{db}] {}", quoted(key))).collect();
            line(format!("{action}: {}", keys.join(", ")));
        }
        UnitFacts::Users(names, replaces) => {
            let names: Vec<String> = names.iter().map(|name| quoted(name)).collect();
            line(format!("{} the users {}", if *replaces { "keep only" } else { "change" }, names.join(" ")));
        }
        UnitFacts::Link(step, 0) => line(format!("link: {step}")),
        UnitFacts::Link(step, bytes) => line(format!("link: {bytes} bytes of {step}")),
        UnitFacts::Step(step) => line(step.clone()),
        UnitFacts::Ping => line("ping for the change log".to_owned()),
        UnitFacts::Setting(name, value) => line(format!("setting {name} = {value}")),
        UnitFacts::Subscribers(member, topics) => {
            line(format!("member {member} reports subscribers of {topics} topics"))
        }
        UnitFacts::Panic => line("deliberate failure (DEBUG PANIC-APPLY)".to_owned()),
        UnitFacts::Level(level) => line(format!("feature level {level}")),
        UnitFacts::Create(databases) => line(format!("new keyspace with {databases} databases")),
        UnitFacts::Call(owner, number, (db, args)) => {
            let args: Vec<String> = args.iter().map(|arg| quoted(arg)).collect();
            line(format!("blocking call {number} of {}: [{db}] {}", hex(*owner), args.join(" ")));
        }
        UnitFacts::OpenEpoch(owner, epoch) => line(format!("epoch {epoch} for the blocking calls of {}", hex(*owner))),
        UnitFacts::Cancel(owner, numbers) => line(format!("cancel the blocking calls {numbers:?} of {}", hex(*owner))),
        UnitFacts::Suspend(owner, suspended) => {
            line(format!("{} the blocking calls of {}", if *suspended { "suspend" } else { "resume" }, hex(*owner)))
        }
        UnitFacts::Acknowledge(owner, revision) => {
            line(format!("acknowledge the outcomes of {} up to revision {revision}", hex(*owner)))
        }
        UnitFacts::Script(source) => line(format!("keep the script {}", quoted(source))),
        UnitFacts::CloseEpoch(owner, _) => line(format!("cancel all blocking calls of {}", hex(*owner))),
    }
}

/// Formats bytes like redis-cli: plain if unambiguous, otherwise quoted, and shortened if long.
fn quoted(bytes: &[u8]) -> String {
    let shown = &bytes[..bytes.len().min(SHOWN_BYTES)];
    let plain = !shown.is_empty() && shown.iter().all(|byte| byte.is_ascii_graphic() && !b"\"'\\".contains(byte));
    let text =
        if plain { String::from_utf8_lossy(shown).into_owned() } else { format!("\"{}\"", shown.escape_ascii()) };
    if shown.len() == bytes.len() { text } else { format!("{text}... ({} bytes)", bytes.len()) }
}

/// `2026-11-21T05:12:03.250Z`
fn utc(time_ms: u64) -> String {
    quorate_shard::backup::utc(time_ms).replace('Z', &format!(".{:03}Z", time_ms % 1000))
}

/// Text if it is valid UTF-8, otherwise hex.
fn json_bytes(bytes: &[u8]) -> Json {
    match str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "hex": bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>() }),
    }
}

/// The incarnation of a member.
fn hex(owner: u128) -> String {
    format!("{owner:032x}")
}

fn as_json(group: u64, index: u64, entry: &Opened) -> Json {
    let keys = |keys: &[(u16, Vec<u8>)]| -> Vec<Json> {
        keys.iter().map(|(db, key)| json!({ "db": db, "key": json_bytes(key) })).collect()
    };
    let unit = |unit: &UnitFacts| match unit {
        UnitFacts::Commands { transaction, watches, commands } => {
            let command = |(db, args): &(u16, Vec<Vec<u8>>)| json!({ "db": db, "args": args.iter().map(|arg| json_bytes(arg)).collect::<Vec<_>>() });
            json!({
                "kind": if *transaction { "transaction" } else { "batch" },
                "watches": keys(watches),
                "commands": commands.iter().map(command).collect::<Vec<_>>(),
            })
        }
        UnitFacts::Expire(list) => json!({ "kind": "expire", "keys": keys(list) }),
        UnitFacts::Evict(list) => json!({ "kind": "evict", "keys": keys(list) }),
        UnitFacts::Users(names, replaces) => {
            let names: Vec<_> = names.iter().map(|name| json_bytes(name)).collect();
            json!({ "kind": "users", "names": names, "replaces": replaces })
        }
        UnitFacts::Link(step, bytes) => json!({ "kind": "link", "step": step, "bytes": bytes }),
        UnitFacts::Step(step) => json!({ "kind": "shard", "step": step }),
        UnitFacts::Ping => json!({ "kind": "ping" }),
        UnitFacts::Setting(name, value) => json!({ "kind": "setting", "name": name, "value": value }),
        UnitFacts::Subscribers(member, topics) => json!({ "kind": "subscribers", "member": member, "topics": topics }),
        UnitFacts::Panic => json!({ "kind": "panic" }),
        UnitFacts::Level(level) => json!({ "kind": "level", "level": level }),
        UnitFacts::Create(databases) => json!({ "kind": "create", "databases": databases }),
        UnitFacts::Call(owner, number, (db, args)) => json!({
            "kind": "call",
            "member": hex(*owner),
            "number": number,
            "db": db,
            "args": args.iter().map(|arg| json_bytes(arg)).collect::<Vec<_>>(),
        }),
        UnitFacts::OpenEpoch(owner, epoch) => json!({ "kind": "open-epoch", "member": hex(*owner), "epoch": epoch }),
        UnitFacts::Cancel(owner, numbers) => json!({ "kind": "cancel", "member": hex(*owner), "numbers": numbers }),
        UnitFacts::Suspend(owner, suspended) => {
            json!({ "kind": "suspend-calls", "member": hex(*owner), "suspended": suspended })
        }
        UnitFacts::Acknowledge(owner, revision) => {
            json!({ "kind": "acknowledge-outcomes", "member": hex(*owner), "revision": revision })
        }
        UnitFacts::Script(source) => json!({ "kind": "script", "source": json_bytes(source) }),
        UnitFacts::CloseEpoch(owner, epoch) => json!({ "kind": "close-epoch", "member": hex(*owner), "epoch": epoch }),
    };
    json!({
        "group": group,
        "index": index,
        "term": entry.place.map(|place| place.term),
        "leader": entry.place.map(|place| place.leader),
        "kind": entry.kind,
        "bytes": entry.bytes,
        "time_ms": entry.time_ms,
        "words": entry.words,
        "units": entry.units.iter().map(unit).collect::<Vec<_>>(),
        "problem": entry.problem,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_shown_as_people_write_it() {
        assert_eq!(utc(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(utc(951_782_400_123), "2000-02-29T00:00:00.123Z");
        assert_eq!(utc(1_700_000_000_000), "2023-11-14T22:13:20.000Z");
        assert_eq!(utc(4_102_444_799_999), "2099-12-31T23:59:59.999Z");
    }

    #[test]
    fn arguments_are_plain_where_that_is_clear() {
        assert_eq!(quoted(b"key:1"), "key:1");
        assert_eq!(quoted(b""), "\"\"");
        assert_eq!(quoted(b"a b\x00\""), r#""a b\x00\"""#);
        assert_eq!(quoted(&[b'x'; 100]), format!("{}... (100 bytes)", "x".repeat(80)));
    }
}
