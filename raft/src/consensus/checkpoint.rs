//! The checkpoints of one group, which let it purge its log (dissertation, §5.1).
//!
//! A checkpoint is a *view* of the state: a frozen copy that shares its memory with the live state. A view consists of
//! *chunks*. Each has an id, and a *revision* that changes with its content. An *incremental* checkpoint writes only
//! the chunks whose revision differs from the last checkpoint's; a *full* one writes all of them to a new store
//! (`storage/src/checkpoint.rs`).
//!
//! This file has what outlasts a single checkpoint. When openraft asks for one, `builder.rs` decides whether it is
//! needed and handles its outcome, and `job.rs` writes it in the background.
//!
//! Invariant: [`Checkpoints::durable`] rises only after the position is on disk, because the log may then be purged up
//! to it.

mod builder;
mod job;

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_storage::checkpoint::CheckpointStore;
use quorate_storage::space::{Borrower, Loan, Reserve};
use tokio::sync::{Notify, Semaphore};

pub(crate) use self::builder::Builder;
pub(crate) use self::job::{Extent, Job};
use crate::api::{StateMachine, View};
use crate::codec::repair::encode_position;
use crate::codec::system::SystemState;
use crate::config::Limits;
use crate::consensus::independence::Independence;
use crate::consensus::log_store::Durable;
use crate::consensus::marker::Marker;
use crate::counters::Counters;
use crate::integrity::Integrity;
use crate::runtime::{self, Instant};
use crate::signal::Signal;
use crate::types::{GroupId, LogId, SnapshotMeta, StoredMembership};

/// Returns the kind of error that stands for damaged data.
pub(crate) fn corrupt(error: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}

/// A position in the log, with the membership and this crate's replicated state there.
#[derive(Clone, Default)]
pub(crate) struct Applied {
    /// The last applied entry. `None` before the first one.
    pub(crate) last: Option<LogId>,
    pub(crate) membership: StoredMembership,
    pub(crate) system: SystemState,
}

impl Applied {
    /// Returns the index of the last applied entry.
    pub(crate) fn index(&self) -> Option<u64> {
        self.last.as_ref().map(LogId::index)
    }

    /// Returns the position as openraft describes a snapshot.
    pub(crate) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.last, last_membership: self.membership.clone() }
    }
}

/// What the last durable checkpoint holds. The next one compares its view with this, to find the chunks that have
/// changed.
#[derive(Default)]
pub(crate) struct Contents {
    /// The checkpoint's position. `None` if there is no checkpoint.
    pub(crate) meta: Option<SnapshotMeta>,
    /// The revision of each chunk, by its id.
    pub(crate) chunks: BTreeMap<u128, u64>,
    /// The revision of the whole view.
    pub(crate) revision: u64,
}

impl Contents {
    /// Returns the contents of a checkpoint that holds all of `view`.
    pub(crate) fn of(meta: SnapshotMeta, view: &dyn View) -> Self {
        Self { meta: Some(meta), chunks: view.chunks().collect(), revision: view.revision() }
    }
}

/// The checkpoints of one group.
pub(crate) struct Checkpoints {
    pub(crate) group: GroupId,
    pub(crate) store: CheckpointStore,
    /// The index up to which the log may be purged. The log store shares it.
    pub(crate) durable: Durable,
    /// Locked while a checkpoint is written.
    pub(crate) contents: Arc<tokio::sync::Mutex<Contents>>,
    /// Bytes of all entries applied so far: how much the log has grown, whatever was purged.
    pub(crate) log_bytes: AtomicU64,
    /// Set once the group runs. Before that, checkpoints are written at full speed.
    limits: OnceLock<Limits>,
    /// A caller waits for the checkpoint, so it is written at full speed.
    hurry: AtomicBool,
    /// A move of keys between shards waits until the log is purged (`group/compaction.rs`), so the checkpoint is
    /// written faster.
    pub(crate) ends_move: AtomicBool,
    /// A snapshot is being installed, or waits for that. A running checkpoint is older, and ends.
    pub(crate) installing: AtomicBool,
    /// Limits how many of this member's groups write a received snapshot to disk at the same time.
    pub(crate) install_turn: OnceLock<Arc<Semaphore>>,
    /// The disk is full, and the last checkpoint has shown that a new store would be smaller.
    pub(crate) wants_rewrite: AtomicBool,
    /// Disk space that the member keeps from other programs. A checkpoint may borrow it when the disk is nearly full.
    reserve: Option<Arc<Reserve>>,
    /// Wakes [`Checkpoints::wait_durable`] when a checkpoint has been committed.
    written: Notify,
    /// Signals the end of a checkpoint, whatever its outcome.
    pub(crate) ended: Signal,
    pub(crate) counters: Arc<Counters>,
    /// Records whether the state is damaged. A damaged state gets no checkpoint.
    pub(crate) integrity: Arc<Integrity>,
    /// Records whether the state, and so the next checkpoint, is a copy of another replica's.
    pub(crate) independence: Independence,
    /// The file with a copy of the last checkpoint's position: see [`Marker::position`]. `None` if the replica cannot
    /// be repaired.
    position: Option<Marker>,
}

impl Checkpoints {
    pub(crate) fn new(group: GroupId, store: CheckpointStore, durable: Durable, counters: Arc<Counters>) -> Self {
        Self {
            group,
            store,
            durable,
            contents: Arc::default(),
            log_bytes: AtomicU64::new(0),
            limits: OnceLock::new(),
            hurry: AtomicBool::new(false),
            ends_move: AtomicBool::new(false),
            installing: AtomicBool::new(false),
            install_turn: OnceLock::new(),
            wants_rewrite: AtomicBool::new(false),
            reserve: None,
            written: Notify::new(),
            ended: Signal::default(),
            counters,
            integrity: Arc::default(),
            independence: Independence::default(),
            position: None,
        }
    }

    /// Prepares for repairs: checkpoints then heed the state's integrity, and copy their position to a file.
    pub(crate) fn with_repairs(self, integrity: Arc<Integrity>, position: Marker) -> Self {
        Self { integrity, position: Some(position), ..self }
    }

    /// Returns whether this replica can go on without a state, and repair itself.
    pub(crate) fn is_repairable(&self) -> bool {
        self.position.is_some()
    }

    /// Call this before openraft or the replica relies on a checkpoint at this position.
    #[track_caller]
    pub(crate) fn assert_is_durable(&self, position: Option<LogId>) {
        let index = position.map(|id| id.index());
        let durable = self.durable.index();
        assert!(
            index <= durable,
            "invariant: the position {index:?} is in a durable checkpoint, which ends at {durable:?}"
        );
    }

    /// Copies the position of a durable checkpoint to its own file, so that a replica can start if the checkpoint is
    /// damaged. Blocks.
    ///
    /// A failure must not keep the log from being purged, which frees a full disk. A start recognizes an outdated copy.
    pub(crate) fn save_position(&self, applied: &Applied) {
        let Some(file) = &self.position else { return };
        let bytes = encode_position(&applied.meta(), &applied.system);
        if file.read_bytes().as_ref() != Some(&bytes)
            && let Err(error) = file.write_bytes(&bytes)
        {
            tracing::warn!(
                group = self.group,
                %error,
                "cannot copy the position of a checkpoint: until the next one, damage to it may need --rebuild"
            );
        }
    }

    /// Makes only the position durable, so that a replica without a state can purge its log. Blocks.
    pub(crate) fn advance_without_state(&self, contents: &mut Contents, applied: &Applied) -> io::Result<()> {
        // A repair may have ended since the caller decided. An intact state needs its log until a real checkpoint
        // replaces it.
        let (Some(file), Some(index)) = (&self.position, applied.index()) else { return Ok(()) };
        if !self.integrity.needs_repair() || self.durable.index() >= Some(index) {
            return Ok(());
        }

        file.write_bytes(&encode_position(&applied.meta(), &applied.system))?;
        // No chunk is known at this position, so the repair's checkpoint must be a full one.
        *contents = Contents { meta: Some(applied.meta()), ..Contents::default() };
        self.durable.raise(index);
        Ok(())
    }

    /// Lets checkpoints borrow reserved disk space, so that they can free a full disk.
    pub(crate) fn with_reserve(self, reserve: Option<Arc<Reserve>>) -> Self {
        Self { reserve, ..self }
    }

    /// Writes checkpoints at the pace of these limits from now on.
    pub(crate) fn set_limits(&self, limits: Limits) {
        let _ = self.limits.set(limits);
    }

    /// Writes the current checkpoint, or the next one, at full speed.
    pub(crate) fn hurry(&self) {
        self.hurry.store(true, SeqCst);
    }

    /// Waits until a durable checkpoint holds the index. Returns false if `timeout` passes first.
    pub(crate) async fn wait_durable(&self, index: u64, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        loop {
            // Register before the check, so that no commit in between is missed.
            let written = self.written.notified();
            tokio::pin!(written);
            written.as_mut().enable();
            if self.durable.index() >= Some(index) {
                return true;
            }

            let left = deadline - Instant::now();
            if left.is_zero() || tokio::time::timeout(left, written).await.is_err() {
                return self.durable.index() >= Some(index);
            }
        }
    }
}

/// Calls [`Reserve::lend`] on another thread, because it blocks. Returns `None` if there is no reserve, or it lends
/// nothing.
pub(crate) async fn borrow(reserve: Option<&Arc<Reserve>>, borrower: Borrower) -> Option<Loan> {
    let reserve = reserve?.clone();
    runtime::blocking(move || reserve.lend(borrower)).await.ok()?
}

/// Waits until the member has the memory to open a checkpoint store, and returns a guard to keep until the checkpoint
/// ends. Returns `None` if the member's memory has no limit. See
/// [`MemoryLimit::store_turn`](crate::MemoryLimit::store_turn).
pub(crate) async fn store_turn(machine: &dyn StateMachine) -> Option<Box<dyn Send>> {
    Some(machine.memory_limit()?.store_turn().await)
}
