//! Builds a [`Plan`]: finds the shards of each command, and collects what each shard has to lock and to run.
//!
//! Only the last command may show that the plan needs remote reads. So the planner keeps each command both divided
//! among the [`Draft`]s and undivided, and [`Planner::finish`] chooses.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_keyspace::commands::{Reach, SORT_SPANS_SLOTS, lookup_full};
use quorate_keyspace::entry::{UnitHead, UnitKind, Watch, encode_admitted_unit};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level::SHARED_TRANSACTIONS;
use quorate_keyspace::spec::{Command, Find, Group, Handler, Join, Sharding};
use quorate_keyspace::{Admission, Buckets, bucket_of};
use quorate_raft::GroupId;
use smallvec::{SmallVec, smallvec};

use super::{CrossShardRequest, Groups, Joining, Part, Plan};
use crate::shard::executor::Executor;
use crate::tenant::router::Routes;

const CANNOT_READ_REMOTELY: CmdError = CmdError::fixed(
    "CROSSSLOT A transaction cannot have both a command that combines keys of several shards and one that uses keys without \
     naming them; nothing was done. Send them separately, or give the keys one hash tag",
);

/// A request with more moves between lists copies them whole. The moves of a full batch must fit into a `u16`.
const MOST_MOVES: u16 = 1000;

/// The words of a command. Most commands need no allocation for them.
type Words<'a> = SmallVec<[&'a [u8]; 4]>;

/// A part while commands are added.
#[derive(Default)]
struct Draft<'a> {
    commands: Vec<(u16, Words<'a>)>,
    watches: Vec<Watch>,
    slots: Vec<u16>,
    keys: Vec<(u16, Bytes)>,
}

impl<'a> Draft<'a> {
    fn extend_last_command(&mut self, words: &[&'a [u8]]) {
        if let Some((_db, command)) = self.commands.last_mut() {
            command.extend_from_slice(words);
        }
    }
}

/// A plan while commands are added. Add the watched keys first.
pub(super) struct Planner<'r, 'a> {
    routes: &'r Routes,
    /// The shards and their buckets when the planning began. A move may change the routes meanwhile.
    shards: Vec<(&'r Arc<Executor>, Buckets)>,
    plan: Plan,
    drafts: BTreeMap<GroupId, Draft<'a>>,
    /// The undivided commands, for a plan with remote reads.
    commands: Vec<(u16, Words<'a>)>,
    /// A command uses keys without naming them, so nobody could copy those.
    cannot_read_remotely: bool,
    /// All commands move an element between lists.
    only_moves: bool,
}

impl<'r, 'a> Planner<'r, 'a> {
    pub(super) fn new<P>(routes: &'r Routes, request: &CrossShardRequest<'a, P>, kind: UnitKind) -> Self {
        let has_watches = !request.head.watches.is_empty();
        let plan = Plan {
            parts: Vec::new(),
            reads_remotely: false,
            is_anchored: false,
            may_relocate: false,
            list_ends: None,
            is_whole: false,
            is_pipeline: kind == UnitKind::Batch,
            runs_alone: has_watches,
            is_one_command: request.commands.len() == 1 && !has_watches,
            only_changes_code: true,
            looks_around: false,
            joins: Vec::with_capacity(request.commands.len()),
            proto: request.head.proto,
        };
        Self {
            routes,
            shards: routes.shards(),
            plan,
            drafts: BTreeMap::new(),
            commands: Vec::with_capacity(request.commands.len()),
            cannot_read_remotely: false,
            only_moves: true,
        }
    }

    pub(super) fn add_watch(&mut self, watch: &Watch) {
        let key = watch.name();
        let slot = self.routes.slot_of(&key);
        let group = self.add_key(watch.db, key, slot);
        self.draft(group).watches.push(watch.clone());
    }

    /// Adds a command to the parts of its shards. One that reads a whole database covers only the shards with some of
    /// the `visible` buckets.
    pub(super) fn add_command(&mut self, db: u16, args: Words<'a>, visible: Buckets) -> Result<(), CmdError> {
        let routes = self.routes;
        let (command, _) = lookup_full(&args)?;
        let reach = routes.colocation().reach(command, &args);

        // Its groups are the owners of its keys, and of whatever else it reaches.
        let mut groups = Groups::new();
        for key in routes.colocation().keys(command, &args) {
            let slot = if let Reach::Slot(slot) = reach { slot } else { routes.slot_of(key) };
            groups.push(self.add_key(db, Bytes::copy_from_slice(key), slot));
        }
        self.add_unnamed(reach, visible, &mut groups)?;
        groups.sort_unstable();
        groups.dedup();

        self.note_demands(command, reach, &groups);

        let mut joining = match command.meta.sharding {
            // With an odd number of arguments, MSET fails. It stays whole then, so that a shard returns the error.
            Sharding::Split(width, how) if groups.len() > 1 && (args.len() - 1).is_multiple_of(width) => {
                // If the keys end before the last word, that word applies to all of them, like the path of JSON.MGET.
                let has_shared_word = matches!(command.meta.keys[0].find, Find::Range { last: -2, .. });
                let (keyed, shared) = args.split_at(args.len() - usize::from(has_shared_word));
                let owners = self.split(db, keyed, shared, width, &groups);
                Joining { groups, how, owners }
            }
            sharding => {
                let how = if let Sharding::Database(how) = sharding { how } else { Join::First };
                let groups = self.send_whole(db, &args, reach, groups);
                Joining { groups, how, owners: Vec::new() }
            }
        };

        joining.groups.shrink_to_fit();
        self.plan.joins.push(joining);
        self.commands.push((db, args));
        Ok(())
    }

    /// Records what a command with these groups demands of the whole plan.
    fn note_demands(&mut self, command: &Command<Handler>, reach: Reach, groups: &[GroupId]) {
        // A page of SCAN can reach any slot of its shard.
        let is_whole =
            matches!(reach, Reach::Database | Reach::Everything) || command.meta.sharding == Sharding::Cursor;
        let looks_around = matches!(reach, Reach::Around(_));
        let runs_script = matches!(command.handler, Handler::Script(_));
        let changes_code = reach == Reach::Everything && command.meta.group == Group::Scripting;
        let is_splittable = matches!(command.meta.sharding, Sharding::Split(..));
        let combines_shards = reach == Reach::Slots && groups.len() > 1 && !is_splittable;

        // In a batch, another client's transaction may have changed the copy of its key, which then has no revision.
        self.plan.runs_alone |= command.meta.name == "revision";
        self.plan.is_whole |= is_whole;
        self.plan.only_changes_code &= changes_code;
        self.plan.looks_around |= looks_around || runs_script;
        self.plan.reads_remotely |= combines_shards;
        self.cannot_read_remotely |= is_whole || looks_around;
        self.only_moves &= command.meta.sharding == Sharding::ListEnds;
    }

    /// Records that the commands run on a read view, which has no copies of other shards' values.
    pub(super) fn forbid_remote_reads(&mut self) {
        self.cannot_read_remotely = true;
    }

    /// Chooses the coordinator, and encodes the parts as units of this kind.
    pub(super) fn finish(mut self, kind: UnitKind, admission: &Admission<'_>) -> Result<Plan, CmdError> {
        if self.plan.reads_remotely && self.cannot_read_remotely {
            return Err(CANNOT_READ_REMOTELY);
        }

        // Invariant: the primary shard coordinates all locks of whole shards, so no two of them deadlock.
        if self.plan.is_whole && (!self.plan.is_one_command || self.plan.looks_around) {
            for group in self.all_groups() {
                self.draft(group);
            }
        }

        // Moves between lists copy only the ends of their lists, so any coordinator suits them.
        let copies_whole_values = self.plan.reads_remotely && !self.only_moves;
        let mut drafts = Vec::from_iter(std::mem::take(&mut self.drafts));
        if copies_whole_values {
            self.put_largest_first(&mut drafts);
        }

        for (group, mut draft) in drafts {
            if self.plan.reads_remotely {
                // The first group takes all commands, and leaves none for the others. It removes only the copies of
                // keys that the commands name, so it must get no copies of watched keys.
                draft.commands = std::mem::take(&mut self.commands);
                draft.keys.drain(..draft.watches.len());
            }

            let head = UnitHead { kind, proto: self.plan.proto, watches: &draft.watches };
            let unit = encode_admitted_unit(head, admission, draft.commands.iter().map(|(db, args)| (*db, &args[..])));
            let part = self.part(group, draft, unit);
            self.plan.parts.extend(part);
        }

        // Below that level, shards copy whole values, and the coordinator stays the same.
        let has_level = |part: &Part| part.shard.engine().level() >= SHARED_TRANSACTIONS;
        if self.plan.reads_remotely && self.plan.parts.iter().all(has_level) {
            if copies_whole_values {
                self.plan.may_relocate = true;
            } else {
                self.plan.list_ends = u16::try_from(self.plan.joins.len()).ok().filter(|moves| *moves <= MOST_MOVES);
            }
        }
        Ok(self.plan)
    }

    /// Makes the shard with the largest known values the coordinator, so that those are not copied. The other drafts
    /// keep their order.
    fn put_largest_first(&mut self, drafts: &mut [(GroupId, Draft<'a>)]) {
        let large_slots = &self.routes.large_slots;
        let bytes_of = |(_, draft): &(GroupId, Draft<'a>)| large_slots.bytes(&draft.slots);

        // `max_by_key` returns the last of equals. So in reverse, the lowest group wins a tie.
        let largest = (0..drafts.len()).rev().max_by_key(|at| bytes_of(&drafts[*at])).unwrap_or(0);
        drafts[..=largest].rotate_right(1);
        self.plan.is_anchored = bytes_of(&drafts[0]) > 0;
    }

    fn draft(&mut self, group: GroupId) -> &mut Draft<'a> {
        self.drafts.entry(group).or_default()
    }

    /// The group that owned a slot when the planning began.
    fn owner(&self, slot: u16) -> GroupId {
        let found = self.shards.iter().find(|(_, buckets)| buckets & bucket_of(slot) != 0);
        found.map_or(0, |(shard, _)| shard.group().id())
    }

    /// The shards with buckets, and the primary one.
    fn all_groups(&self) -> Groups {
        let shards = self.shards.iter().map(|(shard, _)| *shard).chain([self.routes.primary()]);
        shards.map(|shard| shard.group().id()).collect()
    }

    /// Adds a key to the part of its owner, and returns that group.
    fn add_key(&mut self, db: u16, key: Bytes, slot: u16) -> GroupId {
        let group = self.owner(slot);
        let draft = self.draft(group);
        draft.slots.push(slot);
        draft.keys.push((db, key));
        group
    }

    /// Adds the groups with keys that a command uses without naming them.
    fn add_unnamed(&mut self, reach: Reach, visible: Buckets, groups: &mut Groups) -> Result<(), CmdError> {
        match reach {
            Reach::Unknown => return Err(SORT_SPANS_SLOTS),
            Reach::Around(slot) => {
                let group = self.owner(slot);
                self.draft(group).slots.push(slot);
                groups.push(group);
            }
            Reach::Everything => groups.extend(self.all_groups()),
            Reach::Database => {
                let covered = self.shards.iter().filter(|(_, buckets)| buckets & visible != 0);
                groups.extend(covered.map(|(shard, _)| shard.group().id()));
            }
            Reach::Nothing | Reach::Slot(_) | Reach::Slots => {}
        }
        Ok(())
    }

    /// Gives each group the command with only its own keys. `keyed` has the command's name, and then `width` words for
    /// each key. All groups get the `shared` words after those. Returns the owner of each key.
    fn split(
        &mut self,
        db: u16,
        keyed: &[&'a [u8]],
        shared: &[&'a [u8]],
        width: usize,
        groups: &[GroupId],
    ) -> Vec<GroupId> {
        let name = keyed[0];
        for group in groups {
            self.draft(*group).commands.push((db, smallvec![name]));
        }

        let mut owners = Vec::with_capacity(keyed.len() / width);
        for words in keyed[1..].chunks(width) {
            let owner = self.owner(self.routes.slot_of(words[0]));
            self.draft(owner).extend_last_command(words);
            owners.push(owner);
        }

        for group in groups {
            self.draft(*group).extend_last_command(shared);
        }
        owners
    }

    /// Gives the undivided command to those of its groups that have to run it, and returns them.
    fn send_whole(&mut self, db: u16, args: &Words<'a>, reach: Reach, mut groups: Groups) -> Groups {
        if groups.is_empty() {
            // Any part can run it. The primary group of several shards has no buckets.
            let any = self.drafts.keys().next().copied().filter(|_| reach == Reach::Nothing);
            groups.push(any.unwrap_or_else(|| self.routes.primary().group().id()));
        }

        // A command that combines keys runs only once. If they are in several shards, the plan has remote reads.
        if reach == Reach::Slots {
            groups.truncate(1);
        }

        for group in &groups {
            self.draft(*group).commands.push((db, args.clone()));
        }
        groups
    }

    /// Completes a draft. `None` if the routes lack its group.
    fn part(&self, group: GroupId, mut draft: Draft<'_>, unit: Bytes) -> Option<Part> {
        // A part for a whole shard needs all buckets that the plan has assumed there.
        let planned = self.shards.iter().find(|(shard, _)| self.plan.is_whole && shard.group().id() == group);
        let assumed = planned.map_or(0, |(_, buckets)| *buckets);
        let buckets = draft.slots.iter().fold(assumed, |all, slot| all | bucket_of(*slot));

        draft.slots.sort_unstable();
        draft.slots.dedup();

        Some(Part {
            shard: self.routes.group(group)?.clone(),
            unit,
            slots: (!self.plan.is_whole).then_some(draft.slots),
            colocation: self.routes.colocation().version(),
            buckets,
            keys: draft.keys,
        })
    }
}
