//! Divides commands into a part for each shard, and joins the replies of the parts.
//!
//! If each command can run where its keys are, perhaps after it was split by key, only commands travel. Otherwise the plan has
//! *remote reads*: the first shard runs all commands, on copies of the other shards' values.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_common::resp::skip_reply;
use quorate_keyspace::commands::{Reach, SORT_SPANS_SLOTS, lookup_full};
use quorate_keyspace::entry::{UnitHead, UnitKind, Watch, encode_admitted_unit};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level::SHARED_TRANSACTIONS;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::spec::{Handler, Join, Sharding};
use quorate_keyspace::{Buckets, Proto, ReplyBuf, bucket_of};
use quorate_raft::GroupId;
use smallvec::{SmallVec, smallvec};

use super::CrossShardRequest;
use crate::shard::executor::{Executor, Permitted};
use crate::tenant::router::Routes;

const CANNOT_READ_REMOTELY: CmdError = CmdError::fixed(
    "CROSSSLOT A transaction cannot have both a command that combines keys of several shards and one that uses keys without \
     naming them; nothing was done. Send them separately, or give the keys one hash tag",
);

/// A request with more moves between lists copies them whole. The moves of a full batch must fit into a `u16`.
const MOST_MOVES: u16 = 1000;

/// What one shard does for a request.
pub(super) struct Part {
    pub(super) shard: Arc<Executor>,
    pub(super) unit: Bytes,
    /// The slots to lock; `None` for the whole shard.
    pub(super) slots: Option<Vec<u16>>,
    /// The version of the colocation rules that has decided its keys and slots.
    pub(super) colocation: u64,
    /// The buckets that the shard must own.
    pub(super) buckets: Buckets,
    /// The keys that the request names in this shard, each with its database. Without remote reads, also those that it watches.
    pub(super) keys: Vec<(u16, Bytes)>,
}

impl Part {
    pub(super) fn id(&self) -> GroupId {
        self.shard.group().id()
    }
}

/// The words of a command, and the groups that run it. Most commands need no allocation for them.
type Words<'a> = SmallVec<[&'a [u8]; 4]>;
type Groups = SmallVec<[GroupId; 2]>;

/// A part while commands are added.
#[derive(Default)]
struct Draft<'a> {
    commands: Vec<(u16, Words<'a>)>,
    watches: Vec<Watch>,
    slots: Vec<u16>,
    keys: Vec<(u16, Bytes)>,
}

/// See the module's documentation.
pub(super) struct Plan {
    /// In the order of their groups.
    pub(super) parts: Vec<Part>,
    pub(super) reads_remotely: bool,
    /// See [`ShardLock::list_ends`](quorate_keyspace::ShardLock::list_ends).
    pub(super) list_ends: Option<u16>,
    /// A command reads or changes whole databases, and whether that is all that the request does.
    pub(super) is_whole: bool,
    /// The commands are independent, and the units are no transactions.
    pub(super) is_pipeline: bool,
    /// It shares its transaction with no other request.
    pub(super) runs_alone: bool,
    is_one_command: bool,
    /// A command may look at keys that it does not name.
    looks_around: bool,
    /// For each command, the groups that run it, and the group of each key if it is split.
    joins: Vec<(Groups, Join, Vec<GroupId>)>,
    proto: Proto,
}

/// The parts that run a unit on every group with the metadata.
pub(super) fn everywhere(routes: &Routes, unit: &Bytes) -> Vec<Part> {
    let part = |shard: &Arc<Executor>| Part {
        shard: shard.clone(),
        unit: unit.clone(),
        slots: None,
        colocation: routes.colocation().version(),
        buckets: 0,
        keys: Vec::new(),
    };
    routes.with_metadata().into_iter().map(part).collect()
}

impl Plan {
    pub(super) fn of<'a, P: Permitted<'a>>(
        routes: &Routes,
        request: &CrossShardRequest<'a, P>,
    ) -> Result<Self, CmdError> {
        Self::with_kind(routes, request, UnitKind::Transaction)
    }

    pub(super) fn with_kind<'a, P: Permitted<'a>>(
        routes: &Routes,
        request: &CrossShardRequest<'a, P>,
        kind: UnitKind,
    ) -> Result<Self, CmdError> {
        // A move may change the routes meanwhile.
        let shards = routes.shards();
        let owner = |slot: u16| {
            let owns = |(_, buckets): &&(_, u128)| buckets & bucket_of(slot) != 0;
            shards.iter().find(owns).map_or(0, |(shard, _)| shard.group().id())
        };
        let (proto, is_one_command) =
            (request.head.proto, request.commands.len() == 1 && request.head.watches.is_empty());
        let mut plan = Self {
            parts: Vec::new(),
            reads_remotely: false,
            list_ends: None,
            is_whole: false,
            is_pipeline: kind == UnitKind::Batch,
            runs_alone: !request.head.watches.is_empty(),
            is_one_command,
            looks_around: false,
            joins: Vec::with_capacity(request.commands.len()),
            proto,
        };
        let (mut drafts, mut whole) =
            (BTreeMap::<GroupId, Draft<'a>>::new(), Vec::with_capacity(request.commands.len()));
        let (mut cannot_read_remotely, mut only_moves) = (false, true);
        for watch in request.head.watches {
            let draft = drafts.entry(owner(routes.slot_of(&watch.key))).or_default();
            draft.slots.push(routes.slot_of(&watch.key));
            draft.keys.push((watch.db, watch.key.clone()));
            draft.watches.push(watch.clone());
        }
        for (db, permit) in &request.commands {
            let args: Words<'a> = permit.args().iter().map(|arg| &arg[..]).collect();
            let (command, _) = lookup_full(&args)?;
            let reach = routes.colocation().reach(command, &args);
            let mut groups = Groups::new();
            for key in routes.colocation().keys(command, &args) {
                let slot = if let Reach::Slot(slot) = reach { slot } else { routes.slot_of(key) };
                let group = owner(slot);
                let draft = drafts.entry(group).or_default();
                draft.slots.push(slot);
                draft.keys.push((*db, Bytes::copy_from_slice(key)));
                groups.push(group);
            }
            plan.looks_around |= matches!(reach, Reach::Around(_)) || matches!(command.handler, Handler::Script(_));
            cannot_read_remotely |= matches!(reach, Reach::Around(_) | Reach::Database | Reach::Everything);
            plan.is_whole |= matches!(reach, Reach::Database | Reach::Everything);
            only_moves &= command.meta.sharding == Sharding::ListEnds;
            let (mut join, mut owners) = (Join::First, Vec::new());
            match reach {
                Reach::Unknown => return Err(SORT_SPANS_SLOTS),
                Reach::Around(slot) => {
                    drafts.entry(owner(slot)).or_default().slots.push(slot);
                    groups.push(owner(slot));
                }
                Reach::Everything => groups.extend(
                    shards.iter().map(|(shard, _)| shard).chain([&routes.primary()]).map(|one| one.group().id()),
                ),
                Reach::Database => {
                    let covered = shards.iter().filter(|(_, buckets)| buckets & request.buckets != 0);
                    groups.extend(covered.map(|(shard, _)| shard.group().id()));
                }
                Reach::Nothing | Reach::Slot(_) | Reach::Slots => {}
            }
            groups.sort_unstable();
            groups.dedup();
            let mut split = None;
            match command.meta.sharding {
                Sharding::Database(how) => join = how,
                Sharding::Split(width, how) if groups.len() > 1 => split = Some((width, how)),
                _ => {}
            }
            plan.reads_remotely |= reach == Reach::Slots && groups.len() > 1 && split.is_none();
            if groups.is_empty() {
                // Any part can run it. The primary group of several shards has no buckets.
                let any = drafts.keys().next().copied().filter(|_| reach == Reach::Nothing);
                groups.push(any.unwrap_or_else(|| routes.primary().group().id()));
            }
            match split {
                // With an odd number of arguments, MSET fails.
                Some((width, how)) if (args.len() - 1).is_multiple_of(width) => {
                    groups
                        .iter()
                        .for_each(|group| drafts.entry(*group).or_default().commands.push((*db, smallvec![args[0]])));
                    owners = args[1..].chunks(width).map(|one| owner(routes.slot_of(one[0]))).collect();
                    for (one, group) in args[1..].chunks(width).zip(&owners) {
                        drafts
                            .entry(*group)
                            .or_default()
                            .commands
                            .last_mut()
                            .into_iter()
                            .for_each(|(_, line)| line.extend_from_slice(one));
                    }
                    join = how;
                }
                _ => {
                    if reach == Reach::Slots {
                        groups.truncate(1);
                    }
                    groups
                        .iter()
                        .for_each(|group| drafts.entry(*group).or_default().commands.push((*db, args.clone())));
                }
            }
            groups.shrink_to_fit();
            plan.joins.push((groups, join, owners));
            whole.push((*db, args));
        }
        if plan.reads_remotely && cannot_read_remotely {
            return Err(CANNOT_READ_REMOTELY);
        }
        if plan.is_whole && !is_one_command {
            // Invariant: the primary shard coordinates all locks of whole shards, so no two of them deadlock.
            for shard in shards.iter().map(|(shard, _)| *shard).chain([routes.primary()]) {
                drafts.entry(shard.group().id()).or_default();
            }
        }
        for (group, mut draft) in drafts {
            if plan.reads_remotely {
                draft.commands = std::mem::take(&mut whole);
                // The coordinator removes only the copies of keys that a command names, so it must get no others.
                draft.keys.drain(..draft.watches.len());
            }
            let head = UnitHead { kind, proto, watches: &draft.watches };
            let unit = encode_admitted_unit(
                head,
                &request.admission,
                draft.commands.iter().map(|(db, args)| (*db, &args[..])),
            );
            let planned = shards.iter().find(|(shard, _)| plan.is_whole && shard.group().id() == group);
            let buckets =
                draft.slots.iter().fold(planned.map_or(0, |(_, all)| *all), |all, slot| all | bucket_of(*slot));
            draft.slots.sort_unstable();
            draft.slots.dedup();
            let slots = (!plan.is_whole).then_some(draft.slots);
            plan.parts.extend(routes.group(group).map(|shard| Part {
                shard: shard.clone(),
                unit,
                slots,
                colocation: routes.colocation().version(),
                buckets,
                keys: draft.keys,
            }));
        }
        let is_current = |part: &Part| part.shard.engine().level() >= SHARED_TRANSACTIONS;
        if plan.reads_remotely && only_moves && plan.parts.iter().all(is_current) {
            plan.list_ends = u16::try_from(request.commands.len()).ok().filter(|moves| *moves <= MOST_MOVES);
        }
        Ok(plan)
    }

    /// Whether the parts can run without locks, if they only read.
    pub(super) fn may_read(&self) -> bool {
        !self.reads_remotely && !self.looks_around && (!self.is_whole || self.is_one_command)
    }

    /// The reply to the whole transaction, from those to the parts.
    pub(super) fn join(&self, replies: &[Bytes]) -> Bytes {
        if self.reads_remotely {
            return replies[0].clone();
        }
        let mut rests = BTreeMap::new();
        for (part, reply) in self.parts.iter().zip(replies) {
            // A watched key has changed, or the reply is too long.
            let Some(elements) = elements_of(reply) else { return reply.clone() };
            rests.insert(part.id(), elements.into_iter());
        }
        let mut out = ReplyBuf::new(self.proto);
        out.array(self.joins.len());
        self.join_each(|group| rests.get_mut(&group).and_then(Iterator::next).or(Some(MISSING)), &mut out);
        out.take()
    }

    /// Writes the reply to each command, until a group has no `next` reply. Returns their number.
    pub(super) fn join_each<'r>(&self, mut next: impl FnMut(GroupId) -> Option<&'r [u8]>, out: &mut ReplyBuf) -> usize {
        for (nth, (groups, join, owners)) in self.joins.iter().enumerate() {
            let replies: Option<SmallVec<[&[u8]; 2]>> = groups.iter().map(|group| next(*group)).collect();
            let Some(replies) = replies else { return nth };
            let first = *first_error_or_reply(&replies);
            let arrays = || replies.iter().map(|reply| elements_of(reply).unwrap_or_default());
            match join {
                _ if first.starts_with(b"-") || replies.len() == 1 => out.raw(first),
                Join::First => out.raw(first),
                Join::Sum => out.int(replies.iter().filter_map(|reply| parse_int(reply[1..].trim_ascii_end())).sum()),
                Join::Any => {
                    let keys: Vec<_> =
                        replies.iter().filter(|reply| !matches!(**reply, b"$-1\r\n" | b"_\r\n")).collect();
                    let choice = self.parts[0].shard.engine().random() as usize;
                    out.raw(choice.checked_rem(keys.len()).map_or(first, |at| keys[at]));
                }
                Join::Union => {
                    let all: Vec<&[u8]> = arrays().flatten().collect();
                    out.array(all.len());
                    all.into_iter().for_each(|element| out.raw(element));
                }
                Join::Elements => {
                    let mut rests: BTreeMap<_, _> = groups.iter().zip(arrays().map(Vec::into_iter)).collect();
                    out.array(owners.len());
                    owners
                        .iter()
                        .for_each(|owner| out.raw(rests.get_mut(owner).and_then(Iterator::next).unwrap_or(MISSING)));
                }
            }
        }
        self.joins.len()
    }
}

const MISSING: &[u8] = b"-ERR a reply is missing\r\n";

/// `replies` must not be empty.
pub(super) fn first_error_or_reply<R: AsRef<[u8]>>(replies: &[R]) -> &R {
    replies.iter().find(|reply| reply.as_ref().starts_with(b"-")).unwrap_or(&replies[0])
}

/// The elements of a reply, if it is an array.
pub(super) fn elements_of(reply: &[u8]) -> Option<Vec<&[u8]>> {
    let head = reply.strip_prefix(b"*").filter(|rest| !rest.starts_with(b"-"))?;
    let mut rest = &head[head.iter().position(|byte| *byte == b'\n')? + 1..];
    Some(std::iter::from_fn(|| rest.split_off(..skip_reply(rest)?)).collect())
}
