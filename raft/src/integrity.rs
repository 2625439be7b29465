//! Records whether a replica's state can be trusted. `docs/internals/repair.md` describes what follows if it cannot.
//!
//! Invariant: damage is recorded here before the state is dropped, and stays recorded until a new state is complete and
//! durable. So a reader that takes a [`Trust`] first, and finds that it still holds afterwards, has seen an intact
//! state.
//!
//! A witness has no state either. It counts as damaged for as long as it exists, so every check that keeps a damaged
//! replica from serving also covers witnesses. Only [`Integrity::status`] tells the two apart.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use crate::runtime::Instant;
use crate::signal::Signal;
use crate::types::GroupId;

/// Part of the reason with which a member stops if no replica can repair its own.
///
/// Callers search the reason for this text, because [`NodeError`](crate::NodeError) is released and cannot gain a
/// variant.
pub const NO_INTACT_REPLICA: &str = "no intact replica can repair it";
/// Part of the reason with which a member stops if its data differs again soon after a repair.
///
/// Callers search the reason for this text, as for [`NO_INTACT_REPLICA`].
pub const KEPT_AS_EVIDENCE: &str = "it is kept for an investigation";
/// Why a replica has no state, although nothing is damaged.
pub(crate) const TOO_LARGE: &str = "its data does not fit into this member's memory-limit";

/// The reason with which a member stops if no other replica can serve in place of one that is too large.
pub(crate) fn too_large_to_continue(group: GroupId) -> String {
    format!("cannot load group {group}: {TOO_LARGE}. Nothing is lost. Start the member with more memory")
}

/// The bit of [`Integrity::state`] that is set from the damage until the end of its repair.
const DAMAGED: u64 = 1;
/// The other bits count the reports of damage.
const REPORT: u64 = 2;

/// Whether the state of a replica is intact. Its state machine and its group share this.
#[derive(Default)]
pub struct Integrity {
    /// Changes only under the lock of `record`.
    state: AtomicU64,
    is_witness: AtomicBool,
    /// Follows the dispute in the system state of the replica.
    is_disputed: AtomicBool,
    record: Mutex<Record>,
    changed: Signal,
}

#[derive(Default)]
struct Record {
    reason: String,
    obstacle: Option<String>,
    repairs: u64,
    repaired_at: Option<Instant>,
    /// The state was given up for its digest, and is not dropped yet.
    must_keep: bool,
    /// See [`Integrity::has_differed`].
    has_differed: bool,
    disputed_file: DisputedFile,
    kept_in: Option<PathBuf>,
    lost_writes: BTreeSet<PathBuf>,
}

/// The file in which a replica keeps its state after an undecided comparison.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum DisputedFile {
    /// No comparison calls for one.
    #[default]
    None,
    /// This replica has failed to keep its state in a file.
    Unkept,
    /// This replica is writing that file.
    Keeping,
    Kept,
}

/// The damage of a replica, and its repairs since the process started.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RepairStatus {
    /// Whether the replica is damaged now.
    pub is_damaged: bool,
    /// The latest damage; empty if there was none.
    pub reason: String,
    /// Why the last attempt to repair it has failed.
    pub obstacle: Option<String>,
    /// The number of completed repairs.
    pub repairs: u64,
    /// The time since the last of them.
    pub since_repair: Option<Duration>,
    /// Whether a comparison has found a difference, and it is not decided yet whether this replica is right.
    pub is_disputed: bool,
    /// The latest file in which the replica has kept a state that was disputed or outvoted.
    pub kept_in: Option<PathBuf>,
    /// The files with acknowledged writes that the group has lost. An operator may have deleted them since.
    pub lost_writes: BTreeSet<PathBuf>,
}

impl RepairStatus {
    /// Returns whether the state was dropped only because it did not fit in memory.
    pub fn was_too_large(&self) -> bool {
        self.reason == TOO_LARGE
    }
}

/// How sure it is that a state is wrong.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Proof {
    /// The state is unusable.
    Certain,
    DigestOnly,
}

/// The integrity of a state at the start of a read.
#[derive(Clone, Copy, Debug)]
pub struct Trust(u64);

impl Integrity {
    /// Reports that the state is damaged. It does not block, so any thread may call it under any lock.
    pub fn report(&self, reason: &str) {
        self.record_damage(reason, Proof::Certain);
    }

    /// Reports that only a digest speaks against the state. The replica keeps such a state in a file before it replaces
    /// it.
    pub(crate) fn report_difference(&self, reason: &str) {
        self.record_damage(reason, Proof::DigestOnly);
    }

    fn record_damage(&self, reason: &str, proof: Proof) {
        let mut record = self.record.lock();
        let before = self.state.load(SeqCst);
        if before & DAMAGED == 0 {
            reason.clone_into(&mut record.reason);
            record.must_keep = proof == Proof::DigestOnly;
            record.has_differed = proof == Proof::DigestOnly;
            record.disputed_file = DisputedFile::None;
        } else {
            // An entry that meets a damaged block has left the state half changed.
            record.must_keep &= proof == Proof::DigestOnly;
        }
        self.state.store((before + REPORT) | DAMAGED, SeqCst);

        drop(record);
        self.changed.notify();
    }

    /// Returns whether a comparison has found the latest damage. The state may then have given wrong results before.
    pub fn has_differed(&self) -> bool {
        self.record.lock().has_differed
    }

    /// Returns whether nothing may be served from the state: it is damaged or unloaded, or the replica is a witness.
    #[inline]
    pub fn is_damaged(&self) -> bool {
        !self.holds(self.trust())
    }

    /// Returns whether the replica has applied the beginning of a dispute, and not its end. Clients must then get
    /// nothing from its keys. Ask after a read, because the read may wait for that entry. Ask before
    /// [`Integrity::holds`], because the loser is marked as damaged before the dispute ends.
    #[inline]
    pub fn is_disputed(&self) -> bool {
        #[cfg(madsim)]
        if mutants::on(Mutant::DisputedStateServes) {
            return false;
        }
        self.is_disputed.load(SeqCst)
    }

    /// Records whether the system state has a dispute.
    pub(crate) fn set_disputed(&self, is_disputed: bool) {
        if self.is_disputed.swap(is_disputed, SeqCst) && !is_disputed {
            self.end_dispute();
        }
    }

    /// Call this before a read.
    #[inline]
    pub fn trust(&self) -> Trust {
        Trust(self.state.load(SeqCst))
    }

    /// Returns whether the state has been intact ever since the trust was taken.
    #[inline]
    pub fn holds(&self, trust: Trust) -> bool {
        #[cfg(madsim)]
        if mutants::on(if self.is_witness() { Mutant::WitnessServes } else { Mutant::DamagedStateServes }) {
            return true;
        }
        trust.0 & DAMAGED == 0 && self.state.load(SeqCst) == trust.0
    }

    /// Returns the damage and the repairs so far.
    pub fn status(&self) -> RepairStatus {
        let record = self.record.lock();
        RepairStatus {
            is_damaged: self.needs_repair() && !self.is_witness(),
            reason: record.reason.clone(),
            obstacle: record.obstacle.clone(),
            repairs: record.repairs,
            since_repair: record.repaired_at.map(|at| at.elapsed()),
            is_disputed: self.is_disputed() || record.disputed_file != DisputedFile::None,
            kept_in: record.kept_in.clone(),
            lost_writes: record.lost_writes.clone(),
        }
    }

    /// Equals [`Integrity::is_damaged`], except under a mutant of the simulator.
    #[inline]
    pub(crate) fn needs_repair(&self) -> bool {
        self.state.load(SeqCst) & DAMAGED != 0
    }

    /// Grows with each report. So it also shows damage to the new state of a repair.
    pub(crate) fn reports(&self) -> u64 {
        self.state.load(SeqCst) / REPORT
    }

    /// Waits until the state is damaged.
    pub async fn until_damaged(&self) {
        self.changed.until(|| self.needs_repair()).await;
    }

    /// Waits until the state is intact.
    pub(crate) async fn until_intact(&self) {
        self.changed.until(|| !self.needs_repair()).await;
    }

    pub(crate) async fn until_repairs_exceed(&self, repairs: u64) {
        self.changed.until(|| self.record.lock().repairs > repairs).await;
    }

    pub(crate) fn set_obstacle(&self, obstacle: Option<String>) {
        self.record.lock().obstacle = obstacle;
    }

    /// Returns once for each report whether the damaged state must be kept.
    pub(crate) fn take_duty_to_keep(&self) -> bool {
        std::mem::take(&mut self.record.lock().must_keep)
    }

    pub(crate) fn note_kept(&self, path: PathBuf) {
        self.record.lock().kept_in = Some(path);
    }

    pub(crate) fn note_lost_writes(&self, file: PathBuf) {
        self.record.lock().lost_writes.insert(file);
    }

    /// Records that the state is disputed. Returns whether the caller has to keep it, which is needed once in each
    /// dispute.
    pub(crate) fn begin_dispute(&self) -> bool {
        let mut record = self.record.lock();
        let must_keep = matches!(record.disputed_file, DisputedFile::None | DisputedFile::Unkept);
        if must_keep {
            record.disputed_file = DisputedFile::Keeping;
        }
        must_keep
    }

    /// Returns whether the state is disputed, and not in a file yet.
    pub(crate) fn has_unkept_dispute(&self) -> bool {
        matches!(self.record.lock().disputed_file, DisputedFile::Keeping | DisputedFile::Unkept)
    }

    /// Records the result of keeping a disputed state, unless the dispute has ended meanwhile.
    pub(crate) fn end_keeping(&self, result: DisputedFile) {
        let mut record = self.record.lock();
        if record.disputed_file == DisputedFile::Keeping {
            record.disputed_file = result;
        }
    }

    pub(crate) fn end_dispute(&self) {
        self.record.lock().disputed_file = DisputedFile::None;
    }

    pub(crate) fn end_repair(&self) {
        assert!(!self.is_witness(), "invariant: a witness never gets a state");
        let mut record = self.record.lock();
        record.repairs += 1;
        record.repaired_at = Some(Instant::now());
        record.obstacle = None;
        self.state.fetch_and(!DAMAGED, SeqCst);

        drop(record);
        self.changed.notify();
    }

    /// Forgets the damage of an earlier replica of the same state machine.
    pub(crate) fn begin_replica(&self) {
        let mut record = self.record.lock();
        record.obstacle = None;
        record.disputed_file = DisputedFile::None;
        self.is_witness.store(false, SeqCst);
        self.state.fetch_and(!DAMAGED, SeqCst);
    }

    /// Like [`Integrity::begin_replica`], for a replica that never gets a state.
    pub(crate) fn begin_witness(&self) {
        let mut record = self.record.lock();
        record.obstacle = None;
        record.disputed_file = DisputedFile::None;
        record.must_keep = false;
        self.is_witness.store(true, SeqCst);
        self.state.store((self.state.load(SeqCst) + REPORT) | DAMAGED, SeqCst);

        drop(record);
        self.changed.notify();
    }

    #[inline]
    pub(crate) fn is_witness(&self) -> bool {
        self.is_witness.load(SeqCst)
    }
}
