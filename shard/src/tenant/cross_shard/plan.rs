//! Divides commands into a part for each shard, and joins the replies of the parts.
//!
//! If each command can run where its keys are, perhaps after it was split by key, only commands travel. Otherwise the
//! plan has *remote reads*: the shard with the largest values runs all commands, on copies of the other shards' values.

mod planner;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_common::resp::split_array;
use quorate_keyspace::entry::UnitKind;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::spec::Join;
use quorate_keyspace::{Buckets, Proto, ReplyBuf};
use quorate_raft::GroupId;
use smallvec::SmallVec;

use self::planner::Planner;
use super::CrossShardRequest;
use crate::shard::executor::{Executor, Permitted};
use crate::tenant::router::Routes;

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
    /// The keys that the request names in this shard, each with its database. Without remote reads, also those that it
    /// watches.
    pub(super) keys: Vec<(u16, Bytes)>,
}

impl Part {
    pub(super) fn id(&self) -> GroupId {
        self.shard.group().id()
    }
}

/// The groups that run a command. Most commands need no allocation for them.
type Groups = SmallVec<[GroupId; 2]>;

/// How the reply to a command follows from those of its groups.
struct Joining {
    groups: Groups,
    how: Join,
    /// The group of each key, if the command is split.
    owners: Vec<GroupId>,
}

/// See the module's documentation.
pub(super) struct Plan {
    /// The coordinator, and then the others in the order of their groups.
    pub(super) parts: Vec<Part>,
    pub(super) reads_remotely: bool,
    /// The coordinator was chosen for its large values. Otherwise it is the first group.
    pub(super) is_anchored: bool,
    /// See [`Transaction::may_relocate`](super::commit::Transaction::may_relocate).
    pub(super) may_relocate: bool,
    /// See [`ShardLock::list_ends`](quorate_keyspace::ShardLock::list_ends).
    pub(super) list_ends: Option<u16>,
    /// A command reads or changes whole databases, and whether that is all that the request does.
    pub(super) is_whole: bool,
    /// The commands are independent, and the units are no transactions.
    pub(super) is_pipeline: bool,
    /// It shares its transaction with no other request.
    pub(super) runs_alone: bool,
    /// All commands change scripts or functions.
    pub(super) only_changes_code: bool,
    is_one_command: bool,
    /// A command may look at keys that it does not name.
    looks_around: bool,
    /// One for each command.
    joins: Vec<Joining>,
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
        let mut planner = Planner::new(routes, request, kind);
        for watch in request.head.watches {
            planner.add_watch(watch);
        }
        for (db, permit) in &request.commands {
            planner.add_command(*db, permit.args().iter().map(|arg| &arg[..]).collect(), request.buckets)?;
        }
        planner.finish(kind, &request.admission)
    }

    /// Whether the parts can run without locks, if they only read.
    pub(super) fn may_read(&self) -> bool {
        !self.reads_remotely && !self.looks_around && (!self.is_whole || self.is_one_command)
    }

    /// Whether the member has learned since the planning that another shard has larger values than the coordinator.
    pub(super) fn should_relocate(&self, routes: &Routes) -> bool {
        let bytes = |part: &Part| routes.large_slots.bytes(part.slots.as_deref().unwrap_or_default());
        self.may_relocate && self.parts[1..].iter().any(|part| bytes(part) > bytes(&self.parts[0]))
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
        for (nth, Joining { groups, how, owners }) in self.joins.iter().enumerate() {
            let replies: Option<SmallVec<[&[u8]; 2]>> = groups.iter().map(|group| next(*group)).collect();
            let Some(replies) = replies else { return nth };
            let first = *first_error_or_reply(&replies);
            let arrays = || replies.iter().map(|reply| elements_of(reply).unwrap_or_default());
            match how {
                _ if CmdError::is_in(first) || replies.len() == 1 => out.raw(first),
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
    replies.iter().find(|reply| CmdError::is_in(reply.as_ref())).unwrap_or(&replies[0])
}

/// The elements of a reply, if it is an array.
pub(super) fn elements_of(reply: &[u8]) -> Option<Vec<&[u8]>> {
    split_array(reply).map(Iterator::collect)
}
