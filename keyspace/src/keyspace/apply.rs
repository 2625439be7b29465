//! Applies one log entry: resets the scratch data, runs the entry's units in order, and collects their replies and
//! effects.
//!
//! The shard's engine calls [`Keyspace::apply_with`] for each committed entry, on every replica. `unit_kinds` runs each
//! unit.
//!
//! Replicas pass different [`ApplyOptions`]: for example, a member needs only the replies that it has to deliver.
//! Invariant: apart from [`ApplyOptions::index`], the options change what is returned, but never the state.
//!
//! Terms:
//! * The *owner* of a unit is the member to which its client is connected. The log names a member by its *incarnation*,
//!   a UUID.
//! * The *origin* of a unit names its owner, and may give the unit a number. If the response to the unit is lost, the
//!   owner looks for that number in its own copy of the log. A number is valid for one *epoch*: once the owner has
//!   opened the next one, the unit cannot run.
//! * The *ceiling* is the most that the shard may store under its tenant's quota (`state/room.rs`). The *budget* is the
//!   most memory that the entry's commands may create (`base/entry_budget.rs`). The leader writes both into the entry.
//! * The *recorder* collects the entry's changes for the change log. With several shards, it splits them into ordered
//!   *records*, which wait in the shard's *outbox* ([`record_transfer`](crate::record_transfer)).

use std::mem::take;

use bytes::{Bytes, BytesMut};

use super::Keyspace;
use crate::base::buckets::Buckets;
use crate::base::ceiling::Room;
use crate::base::entry_budget::EntryBudget;
use crate::base::error::{CmdError, Corrupt};
use crate::base::hasher::Rng;
use crate::base::level;
use crate::base::reply::{Proto, ReplyBuf};
use crate::base::settings::Setting;
use crate::effects::{Effect, Effects, Interests, Recorder};
use crate::entry::{CallReply, Entry, Origin, Unit};
use crate::flash::misses;
use crate::state::garbage::Garbage;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::view::ShowView;
#[cfg(madsim)]
use crate::state::view::View;
use crate::work::EntryWork;

/// A reply buffer with a larger capacity is not reused for the next unit.
const KEPT_REPLY_BYTES: usize = 1 << 20;
/// A reply is copied out of a buffer that has this much more room than growing by doubling explains.
const UNUSED_REPLY_BYTES: usize = 64 << 10;

/// What this member wants to learn from an entry, and how carefully it applies the entry.
#[derive(Clone, Copy, Default)]
pub struct ApplyOptions<'a> {
    /// Whether to return the replies of all units.
    pub replies: bool,
    /// Which effects to collect, such as keyspace events and changed keys.
    pub effects: Interests,
    /// Whether to roll back units that panic. That costs a view per unit, so a running member asks for it only after a
    /// panic.
    pub guard: bool,
    /// The incarnation of this member. The effects contain the outcomes of the blocking calls that it owns.
    pub owner: Option<u128>,
    /// Whether a client waits for the reply to the unit that this member has sent under this number ([`Origin::once`]).
    /// The effects contain these replies.
    pub awaits: Option<&'a dyn Fn(u64) -> bool>,
    /// Gets the state before a long script, so that reads can use it until the entry is applied. Called once at most.
    pub show: Option<&'a ShowView>,
    /// Called with the position of each unit in the entry, before it runs.
    pub before_unit: Option<&'a dyn Fn(usize)>,
    /// Shows the simulator's oracles the state after each unit.
    #[cfg(madsim)]
    pub after_unit: Option<&'a dyn Fn(&View)>,
    /// The entry's index in the log. Unlike the other options, it must be equal on all replicas: while the change log
    /// is on, the state stores the index of the last recorded entry.
    pub index: u64,
}

impl ApplyOptions<'_> {
    /// The number under which the effects must report the reply of a unit. `None` if no client can be waiting for that
    /// reply.
    pub(crate) fn awaited(&self, origin: Option<Origin>) -> Option<u64> {
        let origin = origin?;
        let (_epoch, number) = origin.once?;

        // This replica may collect effects for other members, such as those without a replica. It cannot know which
        // replies their clients wait for, so it reports all.
        if self.effects.meets(Interests::ALL_OWNERS) {
            return Some(number);
        }

        let is_own_unit = self.owner == Some(origin.owner);
        let has_waiting_client = is_own_unit && self.awaits.is_some_and(|awaits| awaits(number));
        has_waiting_client.then_some(number)
    }
}

/// The result of applying an entry.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// One buffer per unit, with the replies of its commands in order. Empty without [`ApplyOptions::replies`].
    pub replies: Vec<Bytes>,
    /// The requested effects, in the order in which they occurred.
    pub effects: Vec<Effect>,
    /// Number of units that panicked. They changed nothing, and all their replies are errors.
    pub panicked: usize,
    /// While the change log is on: the changes as Redis commands, in RESP.
    pub changes: Bytes,
}

impl Keyspace {
    /// Applies a log entry and returns its replies, if requested. See [`Keyspace::apply_with`].
    pub fn apply(&mut self, entry: &[u8], replies: bool) -> Result<Vec<Bytes>, Corrupt> {
        self.apply_with(entry, ApplyOptions { replies, ..ApplyOptions::default() }).map(|applied| applied.replies)
    }

    /// Sets the memory that this member can spare for the replies of those reads in each later entry that other members
    /// skip. They get the entry's budget, if that is more.
    pub fn set_room_for_reads(&mut self, bytes: u64) {
        self.room_for_reads = bytes;
    }

    /// Applies a log entry. An error means that the bytes are damaged, and the member must stop.
    ///
    /// # Panics
    /// If a command panics without a guard. The state may then be half changed and must not be used: load it again, and
    /// apply the entry with [`ApplyOptions::guard`].
    pub fn apply_with(&mut self, entry: &[u8], options: ApplyOptions<'_>) -> Result<Applied, Corrupt> {
        // A read can give up when a key is on flash. A half-applied entry cannot, so the caller must allow it to wait
        // for the disk.
        misses::assert_may_wait();

        let entry_bytes = entry.len();
        let entry = Entry::open(entry, self.known_level)?;
        self.state.entry_budget = EntryBudget::new(entry.budget, entry_bytes, self.room_for_reads);
        #[cfg(debug_assertions)]
        let before = super::invariants::Facts::of(&self.state);
        let mut run = EntryRun::begin(&mut self.state, entry, entry_bytes, options, take(&mut self.replies));

        for position in 0.. {
            let Some((origin, unit)) = run.entry.next_unit()? else { break };
            run.apply_unit(position, origin, unit)?;
        }

        let applied = run.finish(&mut self.replies)?;
        #[cfg(debug_assertions)]
        before.check_entry(&self.state);
        Ok(applied)
    }

    /// The estimated work of applying an entry with these options. The
    /// estimate also prefetches the keys of short units, because the entry is applied next.
    pub fn work_of_entry(&self, entry: &[u8], options: ApplyOptions<'_>) -> Result<EntryWork, Corrupt> {
        let is_reply_wanted = |origin| options.replies || options.awaited(origin).is_some();
        self.state.work_of_entry(entry, &is_reply_wanted)
    }
}

/// An entry while it is applied. `'e` is the lifetime of the entry's bytes, from which units and arguments borrow.
struct EntryRun<'a, 'e> {
    state: &'a mut KeyspaceState,
    /// The entry's header, and the units that have not run yet.
    entry: Entry<'e>,
    /// The length of the encoded entry. The budget and the shard's room grow with it, so that commands can store their
    /// own arguments.
    entry_bytes: usize,
    options: ApplyOptions<'a>,
    /// The buckets that the shard had when its share of the room below the ceiling was computed.
    buckets_of_share: Buckets,
    /// The arguments of the running command. All commands reuse this allocation.
    args: Vec<&'e [u8]>,
    /// The reply of the running unit.
    out: ReplyBuf,
    /// Becomes [`Applied::replies`].
    replies: Vec<Bytes>,
    /// Becomes [`Applied::panicked`].
    panicked: usize,
}

impl<'a, 'e> EntryRun<'a, 'e> {
    /// Replaces the scratch data of the previous entry.
    #[inline]
    fn begin(
        state: &'a mut KeyspaceState,
        entry: Entry<'e>,
        entry_bytes: usize,
        options: ApplyOptions<'a>,
        reply_buffer: BytesMut,
    ) -> Self {
        // Frees what the previous entry has removed, if the caller has not taken it.
        state.garbage = Garbage::default();

        // The *room* is the free space below the ceiling. All shards of a tenant may see the same room at once, and
        // could fill it several times over. So each shard takes only a share, which grows with its number of buckets.
        state.room = Room::default();
        let buckets_of_share = state.layout.buckets;
        state.withhold_room(entry.ceiling, entry_bytes);

        // The change log has an id only while it is on.
        let is_recording = state.change_position.id != 0;
        state.effects = Effects::new(options.effects, options.owner);
        state.effects.recorder = Recorder::new(is_recording).with_limit(entry.record_limit);
        state.guard = options.guard;
        state.show = options.show.cloned();
        state.script_work = 0;

        state.follow_stamp(entry.stamp.time());
        state.remove_ended_pause();
        state.rng = Rng::new(entry.stamp.seed);

        let out = ReplyBuf::over(reply_buffer, Proto::Resp2);
        let replies = Vec::with_capacity(if options.replies { entry.len() } else { 0 });
        let args = Vec::with_capacity(16);
        Self { state, entry, entry_bytes, options, buckets_of_share, args, out, replies, panicked: 0 }
    }

    /// Applies the unit at this position of the entry, and delivers its reply.
    #[inline]
    fn apply_unit(&mut self, position: usize, origin: Option<Origin>, unit: Unit<'e>) -> Result<(), Corrupt> {
        // The change log of several shards is ordered by revisions. A unit's floor is the highest revision that its
        // member has seen in any shard, so the unit must get a later one. A *step* is a unit that belongs to a protocol
        // between shards, such as a move.
        if self.entry.floor > 0 || self.state.has_outbox() {
            let is_step = matches!(unit, Unit::Step(_));
            self.state.order_unit(self.entry.floor, is_step, self.entry_bytes);
        }
        debug_assert!(
            self.state.revision >= self.entry.floor || !self.state.is_created(),
            "invariant: a unit follows all that its member has seen (revision {}, floor {})",
            self.state.revision,
            self.entry.floor
        );

        let is_stale = origin.is_some_and(|origin| self.is_stale(origin));
        let awaited = self.options.awaited(origin).filter(|_| !is_stale);
        let is_reply_wanted = self.options.replies || awaited.is_some();

        self.begin_room_of_unit();
        self.state.effects.begin_unit(origin.map(|origin| origin.owner));
        self.out.mute(!is_reply_wanted);

        if is_stale {
            // The buffer still has the bound of the previous unit.
            self.out.bound(usize::MAX);
            self.out.raw(&CallReply::Stale.encode());
        } else {
            self.execute(position, origin, unit)?;
        }

        #[cfg(madsim)]
        if let Some(after_unit) = self.options.after_unit {
            after_unit(&self.state.view);
        }

        if is_reply_wanted {
            self.deliver_reply(awaited);
        }
        Ok(())
    }

    /// Whether a unit is from an epoch that has ended. Its owner may have sent it again in a later epoch, so it must
    /// not run.
    #[inline]
    fn is_stale(&self, origin: Origin) -> bool {
        origin.once.is_some_and(|(epoch, _number)| self.state.waiters.epoch(origin.owner) != Some(epoch))
    }

    /// Sets the ceiling of the next unit: the entry's ceiling, less the room that this shard leaves to the others.
    #[inline]
    fn begin_room_of_unit(&mut self) {
        let state = &mut *self.state;

        // The keys of adopted buckets would use up the share that the shard had without them, so it gets a new share.
        let has_adopted_buckets = state.layout.buckets & !self.buckets_of_share != 0;
        if has_adopted_buckets && state.level >= level::ADOPTED_ROOM {
            self.buckets_of_share = state.layout.buckets;
            state.withhold_room(self.entry.ceiling, self.entry_bytes);
        }

        let ceiling = state.room.share_of(self.entry.ceiling);
        state.room.begin_unit(ceiling);
    }

    /// Runs a unit. Under [`ApplyOptions::guard`], a unit that panics is rolled back, and gets errors as its replies.
    #[inline]
    fn execute(&mut self, position: usize, origin: Option<Origin>, unit: Unit<'e>) -> Result<(), Corrupt> {
        let Self { state, options, args, out, panicked, .. } = self;
        let expected_replies = unit.replies();
        let sender = origin.and_then(|origin| Some((origin.owner, origin.client?)));
        let run = |state: &mut KeyspaceState| {
            if let Some(before_unit) = options.before_unit {
                before_unit(position);
            }
            state.run_any_unit(unit, sender, args, out)
        };

        if !options.guard {
            return run(state);
        }

        let has_panicked = state.guarded(run)?;
        if has_panicked {
            // The client counts replies, so each command gets one in place of the partial output.
            *panicked += 1;
            out.end_count();
            out.clear();
            for _ in 0..expected_replies {
                out.fail(&CmdError::PANICKED);
            }
        }
        Ok(())
    }

    /// Moves the reply of the last unit to the effects if it is `awaited` under a number, and to the entry's replies if
    /// those are wanted.
    #[inline]
    fn deliver_reply(&mut self, awaited: Option<u64>) {
        let is_large = self.out.capacity() > KEPT_REPLY_BYTES;
        let is_mostly_unused = self.out.capacity() > UNUSED_REPLY_BYTES + 2 * self.out.written();

        // An error may have replaced a long reply. Hundreds of such units must not each keep a large allocation.
        let reply = if is_mostly_unused { Bytes::copy_from_slice(self.out.bytes()) } else { self.out.take() };
        if is_large || is_mostly_unused {
            // The rest of the buffer shares the reply's allocation, and would keep all of it in memory.
            self.out = ReplyBuf::new(self.out.proto());
        }

        if let Some(number) = awaited {
            self.state.effects.reply(number, reply.clone());
        }
        if self.options.replies {
            self.replies.push(reply);
        }
    }

    /// Does the work that follows the last unit. The unused part of the reply buffer goes to `spare_buffer`.
    #[inline]
    fn finish(self, spare_buffer: &mut BytesMut) -> Result<Applied, Corrupt> {
        let Self { state, entry, options, out, replies, panicked, .. } = self;
        *spare_buffer = out.into_inner();

        // `rounds` limits how much of the data that this entry has loaded from flash stays in memory. The next entry
        // gets its own limit.
        state.rounds = None;

        // A record notes how many buckets the shard had while its commands ran. So it must be stored before a move
        // releases buckets below. The recorder's cuts are the boundaries between its records.
        let has_records = state.effects.recorder.has_cuts();
        if has_records {
            state.store_records();
        }
        // The entry may have ended the last lock that kept a move from releasing its buckets.
        state.release_if_free()?;

        // A blocking command on several slots only waits here. Its owner learns now that a key has an element for it.
        state.notify_calls();
        // The quota also counts data other than keys, such as scripts and users.
        state.note_other_bytes();

        // Only the primary shard (`is_home`) has the change log. The changes of the other shards reach it through their
        // outboxes. If the change log starts anew with this entry, the entry's random seed becomes its id.
        let has_change_log = state.settings.get(Setting::ChangeLog) != 0 && state.layout.is_home;
        let recorder = take(&mut state.effects.recorder);
        let changes = state.change_position.advance(recorder, has_change_log, options.index, entry.stamp.seed);

        let effects = take(&mut state.effects).into_found();
        Ok(Applied { replies, effects, panicked, changes })
    }
}
