//! Decodes a log entry for people: the output of `quorate log dump`.
//!
//! Nothing is applied. The group's secret seed, which its first entry contains, is not shown, nor are the digests of
//! passwords.

use crate::base::error::Corrupt;
use crate::base::level;
use crate::compat::Lock;
use crate::entry::{Commands, Entry, KeyList, NO_COMMAND, Stamp, Unit};
use crate::event_streams::EventStep;
use crate::state::link::LinkStep;
use crate::state::shards::locks::ShardLock;
use crate::steps::Step;
use crate::watches::WatchStep;

/// A command and its database.
pub type CommandFacts = (u16, Vec<Vec<u8>>);

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryFacts {
    /// Time and seed.
    pub stamp: Stamp,
    /// Its units in order.
    pub units: Vec<UnitFacts>,
}

/// The content of a unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnitFacts {
    /// The commands of a session.
    Commands {
        /// Whether they are a MULTI/EXEC.
        transaction: bool,
        /// Watched keys, each with its database.
        watches: Vec<(u16, Vec<u8>)>,
        /// The commands.
        commands: Vec<CommandFacts>,
    },
    /// Keys to remove if they have expired, each with its database.
    Expire(Vec<(u16, Vec<u8>)>),
    /// A group setting and its value.
    Setting(String, i64),
    /// Creates the group's keyspace with this number of databases.
    Create(u16),
    /// Raises the group's feature level to this one.
    Level(u8),
    /// A deliberate failure (DEBUG PANIC-APPLY).
    Panic,
    /// A blocking command with its database, and the member and the number that name the call.
    Call(u128, u64, CommandFacts),
    /// Opens an epoch for the blocking calls of a member.
    OpenEpoch(u128, u64),
    /// Cancels blocking calls of a member.
    Cancel(u128, Vec<u64>),
    /// Removes a member with its blocking calls.
    CloseEpoch(u128, u64),
    /// Suspends the blocking calls of a member, or resumes them.
    Suspend(u128, bool),
    /// Acknowledges the outcomes of a member's blocking calls up to a revision.
    Acknowledge(u128, u64),
    /// Adds a script to the cache.
    Script(Vec<u8>),
    /// A member reports the subscribers of this number of topics.
    Subscribers(u64, usize),
    /// Keys to evict, each with its database.
    Evict(Vec<(u16, Vec<u8>)>),
    /// Changes or removes the users with these names; with `true`, also removes all others.
    Users(Vec<Vec<u8>>, bool),
    /// A step of a link or of a site, with the size of its commands or its page.
    Link(&'static str, usize),
    /// A step of a move, of a transaction across shards, or of WATCH, in words.
    Step(String),
    /// A PING for the change log.
    Ping,
}

/// Decodes an entry.
///
/// # Errors
/// If it is not the output of [`crate::encode_entry`].
pub fn read_entry(bytes: &[u8]) -> Result<EntryFacts, Corrupt> {
    let mut entry = Entry::open(bytes, level::LEVEL)?;
    let mut units = Vec::with_capacity(entry.len());
    while let Some((_, unit)) = entry.next_unit()? {
        units.push(read_unit(unit)?);
    }
    Ok(EntryFacts { stamp: entry.stamp, units })
}

/// If the nth unit of an entry commits a lock of this view: the transaction, its time, and the commands of the lock.
#[cfg(madsim)]
pub fn read_commit(entry: &[u8], nth: usize, view: &crate::View) -> Option<(u128, u64, Vec<CommandFacts>)> {
    let mut entry = Entry::open(entry, level::LEVEL).ok()?;
    let (_, Unit::Step(step)) = std::iter::from_fn(|| entry.next_unit().ok()?).nth(nth)? else { return None };
    let (Step::Decide(id, decision, _) | Step::Commit(id, decision)) = *step else { return None };
    let (lock, mut all) = (view.lock_of(id)?, Vec::new());
    for (_, unit) in ShardLock::read(&mut crate::base::wire::Reader::new("lock", &lock)).ok()?.units().ok()? {
        if let Ok(UnitFacts::Commands { commands, .. }) = Unit::read(unit).and_then(read_unit) {
            all.extend(commands);
        }
    }
    Some((id, crate::ShardTime::decode(decision.time, view.level).ms, all))
}

fn read_commands(mut open: Commands<'_>) -> Result<Vec<CommandFacts>, Corrupt> {
    let (mut commands, mut args) = (Vec::new(), Vec::new());
    while let Some(db) = open.next_command(&mut args)? {
        commands.push((db, args.iter().map(|arg| arg.to_vec()).collect()));
    }
    Ok(commands)
}

fn read_keys(mut list: KeyList<'_>) -> Result<Vec<(u16, Vec<u8>)>, Corrupt> {
    let mut keys = Vec::new();
    while let Some((db, key)) = list.next_key()? {
        keys.push((db, key.to_vec()));
    }
    Ok(keys)
}

fn read_unit(unit: Unit<'_>) -> Result<UnitFacts, Corrupt> {
    match unit {
        Unit::Commands(mut open) => {
            let mut watches = Vec::new();
            while let Some((db, key, _)) = open.next_watch()? {
                watches.push((db, key.to_vec()));
            }
            Ok(UnitFacts::Commands { transaction: open.transaction, watches, commands: read_commands(open)? })
        }
        Unit::Call(id, commands) => {
            let command = read_commands(commands)?.pop();
            command.map(|command| UnitFacts::Call(id.owner, id.number, command)).ok_or(NO_COMMAND)
        }
        Unit::Notify(id, call) => {
            Ok(UnitFacts::Call(id.owner, id.number, (call.db, call.args.iter().map(|arg| arg.to_vec()).collect())))
        }
        Unit::Open { owner, epoch, .. } => Ok(UnitFacts::OpenEpoch(owner, epoch)),
        Unit::Cancel { owner, numbers } => Ok(UnitFacts::Cancel(owner, numbers)),
        Unit::Close { owner, epoch } => Ok(UnitFacts::CloseEpoch(owner, epoch)),
        Unit::Suspend { owner, suspended, .. } => Ok(UnitFacts::Suspend(owner, suspended)),
        Unit::Acknowledge { owner, revision } => Ok(UnitFacts::Acknowledge(owner, revision)),
        Unit::Subscribers(report) => Ok(UnitFacts::Subscribers(report.member, report.counts.len())),
        Unit::Watch(WatchStep::Mark(keys)) => Ok(UnitFacts::Step(format!("watch {} missing keys", keys.len()))),
        Unit::Watch(WatchStep::Release(marks)) => Ok(UnitFacts::Step(format!("unwatch {} missing keys", marks.len()))),
        Unit::Script(source) => Ok(UnitFacts::Script(source.to_vec())),
        Unit::Expire(list) => read_keys(list).map(UnitFacts::Expire),
        Unit::Evict(_, list) => read_keys(list).map(UnitFacts::Evict),
        Unit::Users(_, change) => {
            Ok(UnitFacts::Users(change.users.iter().map(|(name, _)| name.to_vec()).collect(), change.replaces))
        }
        Unit::Setting(name, value) => Ok(UnitFacts::Setting(name.to_owned(), value)),
        Unit::Create(databases, _) => Ok(UnitFacts::Create(databases)),
        Unit::Level(level) => Ok(UnitFacts::Level(level)),
        Unit::Link { step, .. } => Ok(match step {
            LinkStep::Set(_) => UnitFacts::Link("set", 0),
            LinkStep::Commands { bytes, .. } | LinkStep::Routed { bytes, .. } => {
                UnitFacts::Link("commands", bytes.len())
            }
            LinkStep::Commit(_) => UnitFacts::Link("commit", 0),
            LinkStep::End => UnitFacts::Link("end", 0),
        }),
        Unit::Step(step) => Ok(UnitFacts::Step(match *step {
            Step::Found(databases, ..) => format!("found a shard with {databases} databases"),
            Step::Release(to) => {
                format!("move {}: release {} buckets to group {}", to.number, to.buckets.count_ones(), to.to)
            }
            Step::Adopt(of) => {
                format!("move {}: adopt {} buckets of group {}", of.number, of.buckets.count_ones(), of.from)
            }
            Step::Colocate(rules) => format!("set the colocation rules {rules:?}"),
            Step::Stage(id, [from, _], _) => format!("transaction {id:032x}: stage keys of group {from}"),
            Step::Drop(number) => format!("move {number}: drop the released buckets"),
            Step::TakeLock(id, ShardLock { slots, .. }, _)
            | Step::TakeLockIfSmall { id, lock: ShardLock { slots, .. }, .. }
            | Step::Lock(id, Lock { slots, .. }, _) => match slots {
                Some(slots) => format!("transaction {id:032x}: lock {} slots", slots.len()),
                None => format!("transaction {id:032x}: lock the shard"),
            },
            Step::Decide(id, ..) => format!("transaction {id:032x}: decide"),
            Step::Commit(id, _) => format!("transaction {id:032x}: commit"),
            Step::Abort(id) => format!("transaction {id:032x}: abort"),
            Step::Collect { relayed, .. } => format!("collect the changes after revision {relayed}"),
            Step::Append(append) => format!("log the changes up to revision {}", append.until),
            Step::ClearRecords => "clear the idempotency keys".to_owned(),
            Step::Forget(ids) => format!("forget {} decisions", ids.len()),
        })),
        Unit::Events(step) => Ok(UnitFacts::Step(match *step {
            EventStep::Deliver { rule, events, .. } => format!("event stream {rule}: append {} bytes", events.len()),
            EventStep::Confirm { rule, receipts } => format!("event stream {rule}: confirm {} buckets", receipts.len()),
        })),
        Unit::Site(step) => {
            let (name, bytes) = step.facts();
            Ok(UnitFacts::Link(name, bytes))
        }
        Unit::Ping => Ok(UnitFacts::Ping),
        Unit::Bug(..) => Ok(UnitFacts::Panic),
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::{Proto, UnitHead, UnitKind, encode_create_unit, encode_entry, encode_expire_unit, encode_unit};

    #[test]
    fn a_dumped_entry_shows_its_commands_but_not_the_secret() {
        let head = UnitHead { kind: UnitKind::Transaction, proto: Proto::Resp2, watches: &[] };
        let args: [&[u8]; 3] = [b"SET", b"k", b"v"];
        let units = [
            encode_create_unit(16, [77, 88]),
            encode_unit(head, [(3, &args[..])].into_iter()),
            encode_expire_unit([(1, &b"gone"[..])].into_iter()),
        ];
        let mut out = BytesMut::new();
        let stamp = Stamp { era: 0, time_ms: 5, seed: 6 };
        encode_entry(stamp, &units, &mut out);
        let facts = read_entry(&out).unwrap();
        let commands = vec![(3, args.map(<[u8]>::to_vec).to_vec())];
        let transaction = UnitFacts::Commands { transaction: true, watches: vec![], commands };
        let expected = vec![UnitFacts::Create(16), transaction, UnitFacts::Expire(vec![(1, b"gone".to_vec())])];
        assert_eq!(facts, EntryFacts { stamp, units: expected });
        for len in 0..out.len() {
            assert!(read_entry(&out[..len]).is_err(), "a prefix of {len} bytes was believed");
        }
    }
}
