//! Divides the commands of a link into a part for each shard. This runs on the sender, outside the log.
//!
//! Only the link writes its keys, so the sender can read them without a lock. It runs each command across shards on
//! copies (`copies.rs`), and puts the effects into the parts. So no part needs the keys of another shard.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::call::{Call, Target};
use super::copies::{Copies, first_dependent_move, needs};
use super::queries::Query;
use super::routed::FailedTrial;
use super::{CACHE, failure, is_ignored};
use crate::base::args::is;
use crate::base::buckets::{Buckets, bucket_of};
use crate::base::colocation::Colocation;
use crate::base::dialect::Dialect;
use crate::base::error::{CmdError, Corrupt};
use crate::base::number::parse_int;
use crate::base::resp::{put_command, read_command};
use crate::commands::{self, Reach};
use crate::spec::Group;
use crate::state::link::{Link, LinkPosition};

/// Maximum size of a batch's commands, of the values that it copies, and of its effects.
pub const ROUTED_BYTES: usize = 32 << 20;
/// Maximum size of a part, which must fit into a unit.
const PART_BYTES: usize = 40 << 20;

const READS_ANY_KEY: CmdError =
    CmdError::fixed("ERR its patterns may name keys of any shard: continue with one shard, and add others later");
const TOO_MUCH_TO_COPY: CmdError = CmdError::fixed(
    "ERR it needs more than 32 MB of values from several shards: continue with one shard, and add others later",
);

/// The next commands of a link.
pub struct Batch {
    /// In RESP.
    pub commands: Bytes,
    /// The link before them.
    pub link: Link,
    /// The index of their position, which must exist.
    pub shard: usize,
    /// The buckets of each part. The first part is that of the primary shard.
    pub owners: Vec<Buckets>,
    /// The tenant's rules.
    pub colocation: Colocation,
}

/// The result of [`Batch::divide`].
pub enum Division {
    /// One for each owner, and the position after the batch.
    Parts(Vec<Part>, LinkPosition),
    /// It needs the answers of these owners.
    Needs(Vec<(usize, Query)>),
    /// It cannot be applied whole.
    Cut(Cut),
}

/// Where a batch must end.
pub enum Cut {
    /// After this many bytes, which is more than none and less than all.
    After(usize),
    /// Its first command fails, for this reason.
    Fails(String),
}

/// The commands of one shard.
#[derive(Clone, Default)]
pub struct Part {
    /// In RESP.
    pub commands: Vec<u8>,
    db: Option<u16>,
    /// Offsets in the part, each with the offset in the batch that has caused the commands from there on.
    origins: Vec<(usize, usize)>,
}

impl Part {
    fn add(&mut self, call: &Call<'_>) {
        self.origins.push((self.commands.len(), call.at));
        if self.db.replace(call.db) != Some(call.db) {
            put_command(&mut self.commands, &[b"SELECT", call.db.to_string().as_bytes()]);
        }
        put_command(&mut self.commands, &call.args);
    }
}

impl Cut {
    fn before(at: usize, why: String) -> Self {
        if at == 0 { Self::Fails(why) } else { Self::After(at) }
    }
}

/// The end of each command, and whether that is outside a transaction. Malformed bytes count as a last command.
fn ends(commands: &[u8]) -> impl Iterator<Item = (usize, bool)> {
    let (mut args, mut end, mut in_multi) = (Vec::new(), 0, false);
    std::iter::from_fn(move || {
        let rest = Some(&commands[end..]).filter(|rest| !rest.is_empty())?;
        end += read_command(rest, &mut args).unwrap_or(rest.len());
        let is_named = |name| args.first().is_some_and(|first| is(first, name));
        in_multi = is_named("multi") || in_multi && !is_named("exec");
        Some((end, !in_multi))
    })
}

/// The size of the transactions at the start of `commands` that fit into `limit`. If there are none, that of the
/// commands that fit, or of the first command.
pub fn prefix_len(commands: &[u8], limit: usize) -> usize {
    if commands.len() <= limit {
        return commands.len();
    }
    let best = ends(commands).take_while(|(end, _)| *end <= limit).max_by_key(|(end, is_whole)| (*is_whole, *end));
    best.or_else(|| ends(commands).next()).map_or(0, |(end, _)| end)
}

/// The size of the fewest transactions at the start of `commands` that reach `size`; at least of one.
pub fn transactions_len(commands: &[u8], size: usize) -> usize {
    let mut ends = ends(if commands.len() > size { commands } else { &[] });
    ends.find(|(end, is_whole)| *is_whole && *end >= size).map_or(commands.len(), |(end, _)| end)
}

impl Batch {
    /// Call it without answers first.
    ///
    /// # Errors
    /// If an answer is malformed.
    pub fn divide(&self, answers: &[Bytes]) -> Result<Division, Corrupt> {
        let (mut calls, end) = match self.calls() {
            Ok(read) => read,
            Err(cut) => return Ok(Division::Cut(cut)),
        };
        let needs = needs(&mut calls);
        if answers.is_empty() && !needs.is_empty() {
            let mut by_owner = BTreeMap::<usize, Vec<_>>::new();
            for (key, need) in needs {
                by_owner.entry(self.owner(key)).or_default().push((key.to_vec(), need));
            }
            let script = calls.iter().find(|call| call.target == Target::Across && call.is_script());
            let script = Vec::from_iter(script.iter().flat_map(|call| call.args[1]).copied().take(40));
            let limit = ROUTED_BYTES / by_owner.len();
            let query = |(owner, keys)| (owner, Query::Copies { limit, script: script.clone(), keys });
            return Ok(Division::Needs(by_owner.into_iter().map(query).collect()));
        }
        let too_large = || {
            let fails = || Cut::Fails(failure(&calls[calls.len() - 1].args, &TOO_MUCH_TO_COPY));
            Ok(Division::Cut(self.halved().unwrap_or_else(fails)))
        };
        if answers.iter().any(Bytes::is_empty) {
            return first_dependent_move(&calls)
                .map_or_else(too_large, |call| Ok(Division::Cut(self.ending_by(call.at))));
        }
        let (mut parts, mut effect_bytes) = (vec![Part::default(); self.owners.len()], 0);
        let mut copies = Copies::of(answers, self.link.dialect(self.shard).unwrap_or_default())?;
        for call in &calls {
            match call.target {
                Target::Owner(owner) => parts[owner].add(call),
                Target::All => parts.iter_mut().for_each(|part| part.add(call)),
                Target::Across => {}
            }
            let Some(copies) = &mut copies else { continue };
            let effects = match copies.run(call, self.link.is_loading) {
                Ok(effects) => effects,
                Err(error) => return Ok(Division::Cut(Cut::before(call.at, failure(&call.args, &error)))),
            };
            for (key, commands) in effects {
                let part = &mut parts[self.owner(key)];
                part.origins.push((part.commands.len(), call.at));
                (part.db, effect_bytes) = (None, effect_bytes + commands.len());
                part.commands.extend(commands);
            }
            if effect_bytes > ROUTED_BYTES {
                return too_large();
            }
        }
        if parts.iter().any(|part| part.commands.len() > PART_BYTES) {
            return too_large();
        }
        Ok(Division::Parts(parts, end))
    }

    /// Where the batch must end, if this refusal of a lock reports a failed trial of one of its parts.
    pub fn cut_by(&self, parts: &[Part], refusal: &[u8]) -> Option<Cut> {
        let FailedTrial { buckets, at, why } = FailedTrial::decode(refusal)?;
        let part = &parts[self.owners.iter().position(|owned| *owned == buckets)?];
        let (_, origin) = part.origins.iter().rfind(|(start, _)| *start <= at)?;
        Some(Cut::before(*origin, why.to_owned()))
    }

    /// About its first half, unless it is one command. Only a batch of one transaction is cut within a transaction.
    fn halved(&self) -> Option<Cut> {
        let size = self.commands.len();
        let inner = ends(&self.commands).filter(|(end, _)| *end < size);
        inner.min_by_key(|(end, is_whole)| (!is_whole, end.abs_diff(size / 2))).map(|(end, _)| Cut::After(end))
    }

    fn ending_by(&self, at: usize) -> Cut {
        Cut::After(prefix_len(&self.commands, at))
    }

    fn owner(&self, key: &[u8]) -> usize {
        let bucket = bucket_of(self.colocation.slot_of(key));
        self.owners.iter().position(|owned| owned & bucket != 0).unwrap_or(0)
    }

    /// Also returns the position after them.
    fn calls(&self) -> Result<(Vec<Call<'_>>, LinkPosition), Cut> {
        let LinkPosition { offset, mut db } = self.link.positions[self.shard];
        let (mut calls, mut end, mut scripts) = (Vec::new(), 0, BTreeSet::new());
        // Copies cannot follow a command that uses keys without naming them, or a change of the scripts.
        let (mut has_unnamed_keys, mut has_new_code) = (false, false);
        while end < self.commands.len() {
            let (at, mut args) = (end, Vec::new());
            end += read_command(&self.commands[at..], &mut args)
                .map_err(|_| Cut::before(at, "the source has sent something else than a command".into()))?;
            let sets_dialect = self.link.is_loading && Dialect::announced_by(&args).is_some();
            if is_ignored(&args) && !sets_dialect || at == 0 && self.link.skips_next(self.shard) {
                continue;
            }
            let new = |args, row, keys, target| Call { at, db, args, row, keys, target, runs_on_copies: false };
            let Ok(row @ (command, _)) = commands::lookup_full(&args) else {
                match args[..] {
                    [name, number] if is(name, "select") && parse_int(number) >= Some(0) => {
                        db = parse_int(number).and_then(|db| db.try_into().ok()).unwrap_or(u16::MAX);
                    }
                    [b"LOAD" | b"EXTEND", key, ..] => {
                        calls.push(new(args, None, vec![key], Target::Owner(self.owner(key))))
                    }
                    _ if sets_dialect => calls.push(new(args, None, Vec::new(), Target::All)),
                    // The primary shard reports the error.
                    _ => calls.push(new(args, None, Vec::new(), Target::Owner(0))),
                }
                continue;
            };
            let (reach, keys) = (self.colocation.reach(command, &args), self.colocation.keys(command, &args));
            let first = keys.first().map_or(0, |key| self.owner(key));
            let target = match reach {
                Reach::Unknown => return Err(Cut::before(at, failure(&args, &READS_ANY_KEY))),
                Reach::Everything => Target::All,
                Reach::Slots if keys.iter().any(|key| self.owner(key) != first) => Target::Across,
                _ => Target::Owner(first),
            };
            if command.meta.name == "eval" && scripts.insert(args[1]) {
                // An EVALSHA may follow in any shard.
                calls.push(new(vec![CACHE, args[1]], None, Vec::new(), Target::All));
            }
            let call = new(args, Some(row), keys, target);
            let is_script = call.is_script();
            match self.shares(&call) {
                Some(shares) => calls.extend(shares),
                None if target == Target::Across && (has_unnamed_keys || is_script && has_new_code) => {
                    return Err(self.ending_by(at));
                }
                None => calls.push(call),
            }
            has_unnamed_keys |= is_script || matches!(reach, Reach::Around(_));
            has_new_code |= command.meta.group == Group::Scripting;
        }
        Ok((calls, LinkPosition { offset: offset + end as u64, db }))
    }

    /// What each shard does for a command across shards, if that depends on no value.
    fn shares<'a>(&self, call: &Call<'a>) -> Option<Vec<Call<'a>>> {
        let (command, _) = call.row.filter(|_| call.target == Target::Across)?;
        let share = |args: Vec<&'a [u8]>| {
            let row = commands::lookup_full(&args).ok();
            let keys = row.map(|(command, _)| commands::named_keys(command, &args)).unwrap_or_default();
            Call { target: Target::Owner(self.owner(args[1])), row, keys, args, ..*call }
        };
        if let ("smove", &[_, from, to, member]) = (command.meta.name, &call.args[..]) {
            // A source sends it only if it has moved the member.
            return Some(vec![share(vec![b"SREM", from, member]), share(vec![b"SADD", to, member])]);
        }
        let mut by_owner = BTreeMap::new();
        for group in call.args[1..].chunks(call.width()?) {
            by_owner.entry(self.owner(group[0])).or_insert_with(|| vec![call.args[0]]).extend(group);
        }
        Some(by_owner.into_values().map(share).collect())
    }
}
