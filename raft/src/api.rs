//! The traits that the upper layer implements: the state machine of a group, and services between peers.

use std::future::Future;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use bytes::{Bytes, BytesMut};
use quorate_storage::wal::SyncNeed;

use crate::chain::Chain;
use crate::integrity::Integrity;
use crate::types::{GroupId, MemberId};

/// A boxed future, for traits that must stay object safe.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The state machine can't continue, because its data is damaged or an invariant is broken.
///
/// This stops the member. A command that fails returns an error reply instead.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{words}")]
pub struct ApplyError {
    /// The reason.
    pub words: String,
    /// Whether another version of this program wrote the data, and it is not damaged.
    pub of_other_version: bool,
    /// Whether the state machine panicked. Its state may be half changed, and must not be read any more.
    pub panicked: bool,
}

impl ApplyError {
    /// Marks [`ApplyError::damaged_state`]. A text has to do that, because this released struct cannot gain a field.
    const DAMAGED_STATE: &str = "an entry needs a part of the data that is unreadable";

    /// An error about damaged data.
    #[must_use]
    pub fn new(words: impl Into<String>) -> Self {
        Self { words: words.into(), of_other_version: false, panicked: false }
    }

    /// The entry needs a part of the state that is damaged. For a [`Repairable`] state machine, this does not stop the
    /// member.
    #[must_use]
    pub fn damaged_state() -> Self {
        Self::new(Self::DAMAGED_STATE)
    }

    /// Returns whether this is an [`ApplyError::damaged_state`].
    pub fn is_damaged_state(&self) -> bool {
        self.words == Self::DAMAGED_STATE
    }

    /// A panic of the state machine.
    #[must_use]
    pub fn panicked() -> Self {
        Self { panicked: true, ..Self::new("it panicked") }
    }
}

/// The replicated state of a group.
///
/// Contract: `apply` is deterministic. Equal entries in the same order produce the same state on every member, with
/// or without `want_replies`. `apply`, `apply_quickly`, `view` and `install` are called one at a time, but not always
/// on the same thread.
pub trait StateMachine: Send + Sync + 'static {
    /// Appends to `out` one entry with these units. Called on the leader only. This may read the clock and draw random
    /// numbers, and writes them into the entry.
    fn encode_batch(&self, units: &[Bytes], out: &mut BytesMut);

    /// Like [`StateMachine::encode_batch`], for one unit in several pieces. This default copies the unit twice.
    fn encode_chain(&self, unit: &Chain, out: &mut BytesMut) {
        self.encode_batch(&[unit.joined()], out);
    }

    /// Names the index in the log of the entry that is applied next, also in a replay outside of a running group.
    fn begin_entry(&self, _index: u64) {}

    /// Applies one committed entry. With `want_replies` this returns one reply for each unit, in order. It may take
    /// long.
    fn apply(&self, entry: &Bytes, want_replies: bool) -> Result<Vec<Bytes>, ApplyError>;

    /// Applies an entry on the thread that sends heartbeats, if that takes a few milliseconds at most. `None`: nothing
    /// was changed, and the caller has to call `apply` on another thread.
    fn apply_quickly(&self, entry: &Bytes, want_replies: bool) -> Option<Result<Vec<Bytes>, ApplyError>> {
        Some(self.apply(entry, want_replies))
    }

    /// Applies an entry on which `apply` has panicked before. A unit that panics again has no effect and gets an error
    /// as its reply.
    fn apply_guarded(&self, entry: &Bytes, want_replies: bool) -> Result<Vec<Bytes>, ApplyError> {
        self.apply(entry, want_replies)
    }

    /// Returns what has to happen before an entry can be applied, if it needs data from elsewhere. The group waits for
    /// it as long as it takes, but not while it opens. The future may be dropped without a poll.
    fn prepare(&self, _entry: &Bytes) -> Option<BoxFuture<()>> {
        None
    }

    /// Returns whether other groups rely on an entry. Then it counts only once it is on disk, whatever the policy of
    /// the log.
    fn must_sync(&self, _entry: &Bytes) -> bool {
        false
    }

    /// Returns when each replica syncs an entry. Its leader may have written that into it.
    #[doc(hidden)]
    fn sync_need(&self, entry: &Bytes) -> SyncNeed {
        if self.must_sync(entry) { SyncNeed::Now } else { SyncNeed::Policy }
    }

    /// Returns the entry with a unit that does nothing in place of this one. A state machine that reports its units to
    /// [`Applying`](crate::Applying) must implement this.
    fn without_unit(&self, entry: &Bytes, _unit: usize) -> Bytes {
        entry.clone()
    }

    /// Returns the size of the state if parts of it are on disk, otherwise 0. Checkpoints and comparisons of such a
    /// state cost more, so they become rarer as it grows.
    fn paged_bytes(&self) -> u64 {
        0
    }

    /// Returns a consistent, immutable view of the whole state. This must take only microseconds.
    fn view(&self) -> Arc<dyn View>;

    /// Returns how much data is in files of its own, to which checkpoints only refer. That includes a restore in
    /// progress.
    fn file_bytes(&self) -> u64 {
        0
    }

    /// Returns the form in which a checkpoint stores a view. [`StateMachine::restore`] must accept it.
    fn for_checkpoint(&self, view: Arc<dyn View>) -> Arc<dyn View> {
        view
    }

    /// Returns whether a checkpoint would free much of the disk, even without new entries.
    fn wants_checkpoint(&self) -> bool {
        false
    }

    /// Begins to build a state from the header and the chunks of another view. `fast`: this member serves no clients
    /// meanwhile, so this may use all processors.
    fn restore(&self, header: &[u8], fast: bool) -> Result<Box<dyn Restore>, ApplyError>;

    /// Replaces the state by one that a [`Restore`] has built. This may take long.
    fn install(&self, view: Arc<dyn View>);

    /// Like [`StateMachine::install`], for a state machine that needs the index of the last entry in the new state.
    fn install_at(&self, _index: u64, view: Arc<dyn View>) {
        self.install(view);
    }

    /// Returns what keeps the group's work within the member's memory. Without it, a snapshot needs room for two
    /// states.
    fn memory_limit(&self) -> Option<&dyn MemoryLimit> {
        None
    }

    /// Returns what lets the group replace a damaged state with that of another replica. Without it, damage stops the
    /// member.
    fn repairable(&self) -> Option<&dyn Repairable> {
        None
    }
}

/// The part of a [`StateMachine`] that lets it run without a state for a while.
pub trait Repairable: Send + Sync {
    /// Returns where both sides report damage.
    fn integrity(&self) -> &Arc<Integrity>;

    /// Frees the damaged state. No entry is applied before the next [`StateMachine::install_at`]. Blocks.
    fn drop_state(&self);

    /// Learns that the new state is durable, so that nothing needs the files of the damaged one. Blocks.
    fn end_repair(&self);

    /// Returns whether all members know the entries and requests of a dispute. If not, an undecided comparison only
    /// makes the replicas keep their states in files.
    fn supports_disputes(&self) -> bool;

    /// Returns an empty state machine that can load this replica's last checkpoint, and apply its log. Nothing that it
    /// does may reach this one, its files or its clients. The error says why there is none. Blocks.
    fn twin(&self) -> Result<Arc<dyn StateMachine>, String>;
}

/// The part of a [`StateMachine`] that keeps entries, checkpoints and snapshots within the member's memory.
pub trait MemoryLimit: Send + Sync {
    /// Returns what an entry or some chunks of this size have to wait for, if memory is short.
    ///
    /// Invariant: that is only a [`Relief`]. openraft has one queue for entries and snapshots, so waiting for either
    /// would deadlock.
    fn wait_for(&self, bytes: usize) -> Option<BoxFuture<()>>;

    /// Returns how many bytes of entries may wait for the disk of a follower, if memory is short.
    fn most_queued_bytes(&self) -> Option<usize>;

    /// Counts the entries that this member has proposed in any group, and that have no result yet. They share its free
    /// memory.
    fn entries_in_flight(&self) -> &AtomicU32;

    /// Announces work that holds a view, and that needs only this member's disk and processors to end.
    fn begin_relief(&self) -> Box<dyn Relief>;

    /// Returns whether a view would interrupt work that frees memory, and that ends by itself. A checkpoint that can
    /// wait then begins a little later.
    #[doc(hidden)]
    fn is_bad_time_for_view(&self) -> bool {
        false
    }

    /// Waits until a checkpoint has the memory to open its store. It keeps the result until it ends.
    fn store_turn(&self) -> BoxFuture<Box<dyn Send>>;

    /// Prepares a view for a reader that cannot be hurried. The result may move its chunks to the disk.
    fn for_slow_reader(&self, view: Arc<dyn View>) -> Arc<dyn View>;

    /// Returns whether a snapshot must wait on the disk, instead of being built beside the present state.
    fn needs_staging(&self, progress: Arrival) -> bool;

    /// Begins to keep a snapshot on the disk. Blocks.
    fn stage(&self, header: &[u8]) -> Result<Box<dyn Staging>, ApplyError>;

    /// Frees the present state, to make room for a staged snapshot. Only [`StateMachine::install_at`] may follow.
    /// Blocks.
    fn vacate(&self);

    /// Returns whether the member has the memory for a state. If not, a [`Repairable`] replica continues without one.
    fn can_hold(&self, state: Residency) -> bool;
}

/// [`MemoryLimit::can_hold`] for any state machine.
pub(crate) fn can_hold(machine: &dyn StateMachine, state: Residency) -> bool {
    machine.memory_limit().is_none_or(|limit| limit.can_hold(state))
}

/// How much of a replica's state is in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Residency {
    /// The state is complete, and an entry is about to change it.
    Loaded,
    /// Chunks of this many bytes have been loaded.
    Loading(u64),
    /// Only the other replicas have it.
    Unloaded,
}

/// How far a snapshot has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// Only its header is there.
    Beginning,
    /// Some of it is in memory already.
    Partial,
}

/// Work that gives memory back, until this is dropped.
pub trait Relief: Send + Sync {
    /// Returns whether memory is short, so that the work must not pause.
    fn is_urgent(&self) -> bool;

    /// Learns how long a checkpoint still needs its view if it does not pause. The last call reports zero.
    #[doc(hidden)]
    fn note_time_left(&self, _time_left: std::time::Duration) {}
}

/// The chunks of a snapshot on the disk. It is dropped once their state is installed. Both methods block.
pub trait Staging: Send {
    /// Checks and stores the next chunks.
    fn add(&mut self, chunks: &[(u128, Vec<u8>)]) -> Result<(), ApplyError>;
    /// Returns the chunks one by one, in the same order.
    fn next_chunk(&mut self) -> std::io::Result<Option<(u128, Vec<u8>)>>;
}

/// A range of chunk ids in which chunks may have changed, with all chunks that are in it now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The range.
    pub ids: RangeInclusive<u128>,
    /// The chunks in order: the id, and the revision of the last change.
    pub chunks: Vec<(u128, u64)>,
}

/// The number of chunks for one call of [`View::read_ahead`].
pub const READ_AHEAD_CHUNKS: usize = 64;

/// An immutable state that is read in chunks.
pub trait View: Send + Sync {
    /// Returns the data that a [`Restore`] needs before the chunks.
    fn header(&self) -> Vec<u8>;
    /// Returns the non-empty chunks: the id, and the revision of the last change. In two views of one history, the same
    /// revision means the same chunk.
    fn chunks(&self) -> Box<dyn Iterator<Item = (u128, u64)> + '_>;
    /// Returns the revision of the whole state. It grows with each change.
    fn revision(&self) -> u64 {
        0
    }
    /// Returns how many writes have changed something since the state was loaded, for [`Event::Checkpoint`].
    ///
    /// [`Event::Checkpoint`]: crate::Event::Checkpoint
    fn writes(&self) -> u64 {
        0
    }
    /// Returns the number of keys in each database, for the head of a backup.
    #[doc(hidden)]
    fn keys_by_database(&self) -> Vec<u64> {
        Vec::new()
    }
    /// Returns the ranges in which chunks have changed since an earlier revision of the same history. They may include
    /// chunks that did not change, as this default does, but must not omit a change.
    fn changes(&self, since: u64) -> Box<dyn Iterator<Item = Change> + '_> {
        let _ = since;
        Box::new(std::iter::once(Change { ids: 0..=u128::MAX, chunks: self.chunks().collect() }))
    }
    /// Returns whether parts of it may be on disk. Then `encode` and `digest` block, except for the chunks of the last
    /// `read_ahead`.
    fn is_paged(&self) -> bool {
        false
    }
    /// Reads these chunks from disk in parallel, and keeps them until the next call. Blocks.
    fn read_ahead(&self, _chunks: &[u128]) {}
    /// Appends the bytes of a chunk.
    fn encode(&self, chunk: u128, out: &mut Vec<u8>);
    /// Returns why a view of [`MemoryLimit::for_slow_reader`] has lost chunks. Its reader must check this before it
    /// uses what the other methods have returned.
    fn failure(&self) -> Option<String> {
        None
    }
    /// Returns a digest of a chunk's bytes. It is the same on all members with the same data. Leaves the bytes in
    /// `buffer`.
    fn digest(&self, chunk: u128, buffer: &mut Vec<u8>) -> u128;
    /// Called before the view is written as a checkpoint, after which a restart no longer applies its entries. May
    /// block.
    fn before_checkpoint(&self) {}
    /// Returns the files to which a checkpoint of it refers, or to which the last one may.
    fn files(&self) -> Option<&dyn CheckpointFiles> {
        None
    }
    /// Frees the memory that only chunks up to this id need. They are not read any more.
    fn release(&mut self, _upto: u128) {}
    /// Allows the implementation to downcast the view in [`StateMachine::install`].
    fn as_any(&self) -> &dyn std::any::Any;
}

/// Files of the state machine that are part of its checkpoints. A checkpoint calls these in their order, on a thread
/// that may block.
pub trait CheckpointFiles {
    /// Returns whether the checkpoint must replace all chunks of the last one.
    fn begin(&self) -> bool;
    /// Takes the place of [`View::read_ahead`]. Returns false if the disk has no room: the checkpoint is then tried
    /// again later.
    fn write(&self, chunks: &[u128]) -> bool;
    /// Returns whether entries wait for [`CheckpointFiles::write`], so that the checkpoint must not pause. It does not
    /// block.
    fn is_urgent(&self) -> bool;
    /// Makes them durable, before the commit. An error stops the member.
    fn sync(&self) -> std::io::Result<()>;
    /// Follows the commit. `is_full`: the checkpoint has replaced all chunks.
    fn end(&self, is_full: bool);
}

/// A state under construction.
pub trait Restore: Send {
    /// Returns whether the other methods may wait for a disk.
    fn may_block(&self) -> bool {
        false
    }
    /// Adds a chunk. Chunks arrive in ascending order of their ids, each at most once.
    fn add(&mut self, chunk: u128, bytes: &[u8]) -> Result<(), ApplyError>;
    /// Returns the state after the last chunk.
    fn finish(self: Box<Self>) -> Result<Arc<dyn View>, ApplyError>;
}

/// Consecutive pieces of one message. A few bytes can be put before a large piece without copying it.
pub type Pieces = Vec<Bytes>;

/// Identifies a service that members offer to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceId {
    /// The number of the service.
    pub number: u8,
    /// The group that it belongs to; 0 if it belongs to the whole node.
    pub group: GroupId,
}

impl From<u8> for ServiceId {
    /// A service of the whole node.
    fn from(number: u8) -> Self {
        Self { number, group: 0 }
    }
}

/// Answers the calls of other members (`Node::call`).
pub trait Service: Send + Sync + 'static {
    /// Answers one call. The calls of one peer begin in their order and run concurrently. The answer may have any
    /// length.
    fn call(&self, from: MemberId, body: Bytes) -> BoxFuture<Pieces>;

    /// Whether a call takes so little work that the consensus thread may answer it. That saves two changes of threads.
    /// A member whose apply threads are active does not ask.
    fn is_light(&self, _body: &[u8]) -> bool {
        false
    }
}

/// The answers that a call accepts.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AnswerSize {
    /// The call accepts only the answers that [`Node::limit_answers`](crate::Node::limit_answers) allows.
    Limited,
    /// The call accepts an answer of any size, because the caller could not get the answer again.
    Any,
}
