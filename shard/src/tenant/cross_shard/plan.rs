//! Divides commands into a part for each shard, and joins the replies of the parts.
//!
//! If each command can run where its keys are, perhaps after it was split by key, only commands travel. Otherwise the
//! plan has *remote reads*: the shard with the largest values runs all commands, on copies of the other shards' values.

mod planner;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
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

/// Room for the headers of a joined reply, which can be longer than those of its parts.
const HEADER_BYTES: usize = 32;

/// What one shard does for a request.
pub(super) struct Part {
    pub(super) shard: Arc<Executor>,
    /// The encoded commands.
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
    /// The groups that reply to the command.
    groups: Groups,
    how: Join,
    /// The group of each key, if the command is split.
    owners: Vec<GroupId>,
}

/// A request, divided among its shards.
pub(super) struct Plan {
    /// The coordinator, and then the others in the order of their groups.
    pub(super) parts: Vec<Part>,
    /// The coordinator runs all commands, on copies of the other shards' values.
    pub(super) reads_remotely: bool,
    /// The coordinator was chosen for its large values. Otherwise it is the first group.
    pub(super) is_anchored: bool,
    /// See [`Transaction::may_relocate`](super::commit::Transaction::may_relocate).
    pub(super) may_relocate: bool,
    /// See [`ShardLock::list_ends`](quorate_keyspace::ShardLock::list_ends).
    pub(super) list_ends: Option<u16>,
    /// A command reads or changes whole databases, so the parts lock whole shards.
    pub(super) is_whole: bool,
    /// The commands are independent, and the units are no transactions.
    pub(super) is_pipeline: bool,
    /// The request shares its transaction with no other one, because it watches keys.
    pub(super) runs_alone: bool,
    /// All commands change scripts or functions.
    pub(super) only_changes_code: bool,
    /// The request has one command, and watches no key.
    is_one_command: bool,
    /// A command may look at keys that it does not name.
    looks_around: bool,
    /// How to join the replies to each command, in the order of the commands.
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

/// Makes each part require the buckets that `owners` lists for its shard, so that its lock fails after a move.
pub(super) fn require_buckets(parts: &mut [Part], owners: &[(&Arc<Executor>, Buckets)]) {
    for part in parts {
        let owner = owners.iter().find(|(shard, _)| shard.group().id() == part.id());
        part.buckets = owner.map_or(0, |(_, buckets)| *buckets);
    }
}

impl Plan {
    /// Plans commands that form one transaction.
    pub(super) fn of<'a, P: Permitted<'a>>(
        routes: &Routes,
        request: &CrossShardRequest<'a, P>,
    ) -> Result<Self, CmdError> {
        Self::with_kind(routes, request, UnitKind::Transaction)
    }

    /// Plans commands whose parts are units of this kind.
    pub(super) fn with_kind<'a, P: Permitted<'a>>(
        routes: &Routes,
        request: &CrossShardRequest<'a, P>,
        kind: UnitKind,
    ) -> Result<Self, CmdError> {
        let mut planner = Planner::new(routes, request, kind);
        if request.view.is_some() {
            planner.forbid_remote_reads();
        }
        for watch in request.head.watches {
            planner.add_watch(watch);
        }
        for (db, permit) in &request.commands {
            let args = permit.args().iter().map(|arg| &arg[..]).collect();
            planner.add_command(*db, args, request.buckets)?;
        }
        planner.finish(kind, &request.admission)
    }

    /// The size of all parts' units.
    pub(super) fn bytes(&self) -> usize {
        self.parts.iter().map(|part| part.unit.len()).sum()
    }

    /// Whether the parts can run without locks, if they only read.
    pub(super) fn may_read(&self) -> bool {
        // Such a read checks afterwards that its keys have not changed, so it must know them (`read.rs`). Only a single
        // command on whole databases, such as KEYS, does without that check.
        let knows_its_keys = !self.looks_around && !self.is_whole;
        let is_single_listing = !self.looks_around && self.is_one_command;
        !self.reads_remotely && (knows_its_keys || is_single_listing)
    }

    /// Whether the member has learned since the planning that another shard has larger values than the coordinator.
    pub(super) fn should_relocate(&self, routes: &Routes) -> bool {
        let bytes = |part: &Part| routes.large_slots.bytes(part.slots.as_deref().unwrap_or_default());
        self.may_relocate && self.parts[1..].iter().any(|part| bytes(part) > bytes(&self.parts[0]))
    }

    /// The reply to the whole transaction, from those to the parts.
    pub(super) fn join(&self, replies: &[Bytes]) -> Bytes {
        // The coordinator has run all commands.
        if self.reads_remotely {
            return replies[0].clone();
        }

        // A part replies with an array, unless a watched key has changed, or its reply is too long. The whole
        // transaction then gets that reply.
        let mut unjoined = BTreeMap::new();
        for (part, reply) in self.parts.iter().zip(replies) {
            let Some(elements) = elements_of(reply) else { return reply.clone() };
            unjoined.insert(part.id(), elements.into_iter());
        }

        // A buffer that grows would take up to twice the size of the reply.
        let capacity = replies.iter().map(Bytes::len).sum::<usize>() + HEADER_BYTES;
        let mut out = ReplyBuf::over(BytesMut::with_capacity(capacity), self.proto);
        out.array(self.joins.len());
        let next_reply = |group: GroupId| Some(unjoined.get_mut(&group).and_then(Iterator::next).unwrap_or(MISSING));
        self.join_each(next_reply, &mut out);
        out.take()
    }

    /// Writes the reply to each command, until `next_reply` has none for one of its groups. Returns the number of
    /// replies that it has written.
    pub(super) fn join_each<'r>(
        &self,
        mut next_reply: impl FnMut(GroupId) -> Option<&'r [u8]>,
        out: &mut ReplyBuf,
    ) -> usize {
        for (written, joining) in self.joins.iter().enumerate() {
            let replies: Option<SmallVec<[&[u8]; 2]>> = joining.groups.iter().map(|group| next_reply(*group)).collect();
            let Some(replies) = replies else { return written };
            self.join_command(joining, &replies, out);
        }
        self.joins.len()
    }

    /// Writes the reply to one command, from the replies of its groups.
    fn join_command(&self, joining: &Joining, replies: &[&[u8]], out: &mut ReplyBuf) {
        let first = *first_error_or_reply(replies);
        if CmdError::is_in(first) || replies.len() == 1 {
            out.raw(first);
            return;
        }

        match joining.how {
            Join::First => out.raw(first),
            Join::Sum => {
                let numbers = replies.iter().filter_map(|reply| parse_int(reply[1..].trim_ascii_end()));
                out.int(numbers.sum());
            }
            // Any reply that is not null, as for RANDOMKEY.
            Join::Any => {
                let keys: Vec<_> = replies.iter().filter(|reply| !matches!(**reply, b"$-1\r\n" | b"_\r\n")).collect();
                let choice = self.parts[0].shard.engine().random() as usize;
                out.raw(if keys.is_empty() { first } else { keys[choice % keys.len()] });
            }
            Join::Union => {
                // A list of short elements would be larger than the reply, so they are split twice.
                let elements = || replies.iter().filter_map(|reply| split_array(reply)).flatten();
                out.array(elements().count());
                for element in elements() {
                    out.raw(element);
                }
            }
            // One element for each key, in the order of the command's keys, as for MGET.
            Join::Elements => {
                let arrays = replies.iter().map(|reply| elements_of(reply).unwrap_or_default().into_iter());
                let mut unjoined: BTreeMap<_, _> = joining.groups.iter().zip(arrays).collect();
                out.array(joining.owners.len());
                for owner in &joining.owners {
                    out.raw(unjoined.get_mut(owner).and_then(Iterator::next).unwrap_or(MISSING));
                }
            }
        }
    }
}

/// Stands in for a reply that a shard should have sent.
const MISSING: &[u8] = b"-ERR a reply is missing\r\n";

/// The first error among the replies, or else the first reply. `replies` must not be empty.
pub(super) fn first_error_or_reply<R: AsRef<[u8]>>(replies: &[R]) -> &R {
    replies.iter().find(|reply| CmdError::is_in(reply.as_ref())).unwrap_or(&replies[0])
}

/// The elements of a reply, if it is an array.
pub(super) fn elements_of(reply: &[u8]) -> Option<Vec<&[u8]>> {
    split_array(reply).map(Iterator::collect)
}
