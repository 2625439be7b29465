//! The way past a committed entry that crashes or hangs every member that applies it.
//!
//! [`Applying`] knows the unit that is being applied, so that the process can record it when it crashes or hangs. A
//! member with two such records for one unit pauses at its next start, and asks for an operator. The operator then
//! takes all members through two steps, each of which restarts the member:
//!
//! 1. [`SkipStep::Hold`]: the member promises not to apply the entry, and stays outside of the group. It refuses if it
//!    has applied the entry.
//! 2. [`SkipStep::Skip`]: from now on, the member reads the entry from its log without the unit. It also sends the
//!    entry to others in this form, so members that join later need no record.
//!
//! Invariant: no member skips a unit before all members hold it. Otherwise one could apply it, and they would diverge.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use std::{fmt, io};

use parking_lot::Mutex;
use quorate_storage::disk::{Disk, read_file, write_file_atomically};
use serde::{Deserialize, Serialize};

use crate::api::StateMachine;
use crate::error::ChangeError;
use crate::types::{Data, Entry, GroupId, Member, MemberId, Payload};

/// From this number of crashes or hangs in one unit on, a member suggests skipping it.
const STUCK_AFTER: usize = 2;

/// A unit in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UnitId {
    /// The term of its entry. A member that lags may have another entry at the same index.
    pub term: u64,
    /// The index of its entry.
    pub index: u64,
    /// Its position in the entry, from 0.
    pub unit: usize,
}

/// The form in files.
impl fmt::Display for UnitId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.term, self.index, self.unit)
    }
}

impl UnitId {
    fn parse(text: &str) -> Option<Self> {
        let [term, index, unit] = text.split(' ').collect::<Vec<_>>()[..] else { return None };
        Some(Self { term: term.parse().ok()?, index: index.parse().ok()?, unit: unit.parse().ok()? })
    }
}

thread_local! {
    /// Needs no lock and no destructor, so a signal handler may use it.
    static ON_THIS_THREAD: Cell<Option<(GroupId, UnitId)>> = const { Cell::new(None) };
}

/// The position of a state machine in the log. The state machine reports its units here.
#[derive(Default)]
pub struct Applying(Mutex<Position>);

#[derive(Default)]
struct Position {
    group: GroupId,
    at: UnitId,
    leader: MemberId,
    is_running: bool,
    /// The last entry that is known to be applied.
    applied: Option<u64>,
}

impl Applying {
    /// Reports that this thread begins to apply a unit of the current entry.
    pub fn begin_unit(&self, unit: usize) {
        let mut position = self.0.lock();
        (position.at.unit, position.is_running) = (unit, true);
        ON_THIS_THREAD.set(Some((position.group, position.at)));
    }

    /// Reports the end of the current entry. Call it before anybody can see the entry's effects: it blocks while a
    /// [`SkipStep`] is taken.
    pub fn end_entry(&self, is_applied: bool) {
        ON_THIS_THREAD.set(None);
        let mut position = self.0.lock();
        position.is_running = false;
        if is_applied {
            position.applied = Some(position.at.index);
        }
    }

    /// The member that has logged the current entry.
    pub fn leader(&self) -> MemberId {
        self.0.lock().leader
    }

    /// The unit that is being applied.
    pub fn current(&self) -> Option<UnitId> {
        let position = self.0.lock();
        position.is_running.then_some(position.at)
    }

    /// Returns and forgets the unit that this thread applies, with its group. It neither locks nor allocates.
    pub fn take_from_thread() -> Option<(GroupId, UnitId)> {
        ON_THIS_THREAD.take()
    }
}

/// A step of skipping a unit; see the module's documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SkipStep {
    /// Do not apply the unit's entry until one of the other steps follows.
    Hold,
    /// Apply the entry without the unit.
    Skip,
    /// Apply the entry as it is.
    Cancel,
}

/// What a member knows about units to skip.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkipStatus {
    /// The last entry that it is known to have applied.
    pub applied: Option<u64>,
    /// The unit in which it has crashed or hung, and which it has not applied since.
    pub failed: Option<UnitId>,
    /// The unit that it holds.
    pub held: Option<UnitId>,
    /// The units that it skips.
    pub skipped: Vec<UnitId>,
}

/// A member's records of units that have crashed or hung, and of the operator's decisions.
pub struct Skips {
    disk: Arc<dyn Disk>,
    /// A line for each crash or hang.
    failures: PathBuf,
    decisions: PathBuf,
    applying: Arc<Applying>,
    /// These change only with a restart.
    held: Option<UnitId>,
    skipped: Vec<UnitId>,
    /// The unit of the last failure, and its number of failures.
    failed: Mutex<Option<(UnitId, usize)>>,
    /// The index in `failed`, or the maximum. Other entries need no lock.
    failed_index: AtomicU64,
    /// The members according to the log, if this member has paused at its start.
    members: Mutex<Vec<(MemberId, Member)>>,
    /// What follows the index in the command that the log suggests.
    flags: String,
}

fn read_lines(disk: &dyn Disk, path: &Path) -> io::Result<Vec<String>> {
    match read_file(disk, path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()))),
    }
}

impl Skips {
    /// Reads the records in a data directory. Blocks.
    ///
    /// # Errors
    /// If the decisions are unreadable. Without them, this member could apply a unit that the others skip.
    pub fn read(disk: Arc<dyn Disk>, dir: &Path, group: GroupId, applying: Arc<Applying>) -> io::Result<Self> {
        let [failures, decisions] = ["stuck", "skipped"].map(|kind| dir.join(format!("group-{group}.{kind}")));
        applying.0.lock().group = group;
        let (mut held, mut skipped) = (None, Vec::new());
        for line in read_lines(&*disk, &decisions)? {
            match line.split_once(' ').and_then(|(step, unit)| Some((step, UnitId::parse(unit)?))) {
                Some(("held", unit)) => held = Some(unit),
                Some(("skipped", unit)) => skipped.push(unit),
                _ => return Err(io::Error::other(format!("{} has an invalid line: {line:?}", decisions.display()))),
            }
        }
        // A process that dies may leave half a line.
        let units: Vec<UnitId> = read_lines(&*disk, &failures)?.iter().filter_map(|line| UnitId::parse(line)).collect();
        let last = units.last().filter(|last| !skipped.contains(last));
        let failed = last.map(|last| (*last, units.iter().filter(|unit| *unit == last).count()));
        let failed_index = AtomicU64::new(failed.map_or(u64::MAX, |(unit, _)| unit.index));
        let (failed, members) = (Mutex::new(failed), Mutex::default());
        Ok(Self {
            disk,
            failures,
            decisions,
            applying,
            held,
            skipped,
            failed,
            failed_index,
            members,
            flags: String::new(),
        })
    }

    /// Names the group's tenant in the log's advice.
    #[must_use]
    pub fn of_tenant(self, name: &str) -> Self {
        Self { flags: format!(" --tenant {name}"), ..self }
    }

    /// The file to which a crashing process appends the [`UnitId`], as one line.
    pub fn failures_path(&self) -> &Path {
        &self.failures
    }

    /// The position of the state machine.
    pub fn applying(&self) -> &Arc<Applying> {
        &self.applying
    }

    /// Records and logs that a unit has been running for too long, unless it has ended meanwhile. Blocks.
    pub fn report_hang(&self, unit: UnitId, time: Duration) {
        let position = self.applying.0.lock();
        if !position.is_running || position.at != unit {
            return;
        }
        let mut failed = self.failed.lock();
        let count = 1 + failed.filter(|(known, _)| *known == unit).map_or(0, |(_, count)| count);
        *failed = Some((unit, count));
        self.failed_index.store(unit.index, SeqCst);
        let lines = format!("{unit}\n").repeat(count);
        if let Err(error) = write_file_atomically(&*self.disk, &self.failures, lines.as_bytes()) {
            tracing::error!(%error, "cannot record on disk that an entry hangs");
        }
        let (UnitId { index, unit, .. }, flags) = (unit, &self.flags);
        let advice = if count < STUCK_AFTER {
            "If it does not end, kill this member and start it again".to_owned()
        } else {
            format!("To skip it, kill this member, start it again, and run 'quorate skip {index}{flags}'")
        };
        tracing::error!(
            "unit {unit} of log entry {index} has been running for {time:?}, and blocks all writes. {advice}"
        );
    }

    /// What this member knows.
    pub fn status(&self) -> SkipStatus {
        let applied = self.applying.0.lock().applied;
        let failed = self.failed.lock().map(|(unit, _)| unit);
        let held = self.held.filter(|held| applied < Some(held.index));
        SkipStatus { applied, failed, held, skipped: self.skipped.clone() }
    }

    /// The members according to the log. Empty unless this member has paused at its start.
    pub fn members(&self) -> Vec<(MemberId, Member)> {
        self.members.lock().clone()
    }

    /// Takes a step, and then calls `restart`, which must not return. No entry ends in between. Blocks.
    ///
    /// # Errors
    /// If the step is not allowed, or cannot be recorded.
    pub fn take_step(&self, step: SkipStep, unit: UnitId, restart: impl FnOnce()) -> Result<(), ChangeError> {
        let position = self.applying.0.lock();
        let index = unit.index;
        if position.applied >= Some(index) {
            return Err(ChangeError::Refused(format!("this member has applied entry {index}")));
        }
        if step != SkipStep::Hold && self.held != Some(unit) {
            return Err(ChangeError::Refused(format!("this member does not hold that unit of entry {index}")));
        }
        let mut lines: String = self.skipped.iter().map(|unit| format!("skipped {unit}\n")).collect();
        match step {
            SkipStep::Hold => lines += &format!("held {unit}\n"),
            SkipStep::Skip => lines += &format!("skipped {unit}\n"),
            SkipStep::Cancel => {}
        }
        let written = write_file_atomically(&*self.disk, &self.decisions, lines.as_bytes());
        written.map_err(|error| ChangeError::Unknown(format!("cannot write {}: {error}", self.decisions.display())))?;
        tracing::warn!(?step, index, unit = unit.unit, "restarting this member for 'quorate skip'");
        restart();
        Ok(())
    }

    /// Pauses a starting member while it holds a unit, or for `pause` if a unit has failed repeatedly. `checkpoint` is
    /// the last entry in its checkpoint.
    pub(crate) async fn pause_start(
        &self,
        checkpoint: Option<u64>,
        pause: Duration,
        members: impl FnOnce() -> io::Result<Vec<(MemberId, Member)>>,
    ) -> io::Result<()> {
        if let Some(index) = checkpoint {
            self.applying.0.lock().applied = checkpoint;
            self.after_entry(index);
        }
        let (held, failed, flags) = (self.status().held, *self.failed.lock(), &self.flags);
        let stuck = failed.filter(|(_, count)| *count >= STUCK_AFTER);
        if held.is_some() || stuck.is_some() {
            *self.members.lock() = members()?;
        }
        if let Some(UnitId { index, .. }) = held {
            tracing::warn!(
                "this member stays outside of its group until 'quorate skip {index}{flags}' completes. If that command was \
                 interrupted, run it again, or run it with --cancel"
            );
            std::future::pending::<()>().await;
        }
        if let Some((UnitId { index, unit, .. }, count)) = stuck {
            tracing::error!(
                "this member has crashed or hung {count} times in unit {unit} of log entry {index}, and tries again in \
                 {pause:?}. If no member can apply this entry, run 'quorate skip {index}{flags}': the shard then \
                 treats this unit as failed, and keeps all other writes. Please report this bug"
            );
            tokio::time::sleep(pause).await;
        }
        Ok(())
    }

    /// Announces the entry that the state machine gets next.
    pub(crate) fn before_entry(&self, term: u64, leader: MemberId, index: u64) {
        let mut position = self.applying.0.lock();
        (position.at, position.leader) = (UnitId { term, index, unit: 0 }, leader);
    }

    /// Forgets the failures of an entry that is applied now.
    pub(crate) fn after_entry(&self, index: u64) {
        if index < self.failed_index.load(SeqCst) {
            return;
        }
        self.failed_index.store(u64::MAX, SeqCst);
        *self.failed.lock() = None;
        if let Err(error) = self.disk.remove(&self.failures) {
            tracing::warn!(%error, file = %self.failures.display(), "cannot remove an outdated file");
        }
    }

    /// Removes the skipped units from an entry.
    pub(crate) fn amend(&self, machine: &dyn StateMachine, mut entry: Entry) -> Entry {
        let id = (entry.log_id.committed_leader_id().term, entry.log_id.index());
        for skipped in self.skipped.iter().filter(|skipped| (skipped.term, skipped.index) == id) {
            if let Payload::Normal(Data::App(bytes)) = &mut entry.payload {
                *bytes = machine.without_unit(bytes, skipped.unit);
            }
        }
        entry
    }
}

#[cfg(test)]
mod tests {
    use quorate_storage::disk::OsDisk;

    use super::*;

    const UNIT: UnitId = UnitId { term: 2, index: 7, unit: 1 };

    fn start(dir: &Path) -> Skips {
        Skips::read(Arc::new(OsDisk), dir, 1, Arc::default()).unwrap()
    }

    fn begin(skips: &Skips) {
        skips.before_entry(UNIT.term, 1, UNIT.index);
        skips.applying().begin_unit(UNIT.unit);
    }

    #[test]
    fn a_unit_that_ends_after_all_cannot_be_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let skips = start(dir.path());
        begin(&skips);
        skips.report_hang(UNIT, Duration::ZERO);
        assert_eq!(start(dir.path()).status().failed, Some(UNIT));
        skips.applying().end_entry(true);
        skips.after_entry(UNIT.index);
        skips.report_hang(UNIT, Duration::ZERO);
        let refused = skips.take_step(SkipStep::Hold, UNIT, || panic!("restarted")).unwrap_err();
        assert!(refused.to_string().contains("has applied entry 7"), "{refused}");
        assert_eq!(start(dir.path()).status(), SkipStatus::default());
    }

    #[test]
    fn only_a_held_unit_is_skipped_and_decisions_survive_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let step = |step| start(dir.path()).take_step(step, UNIT, || ()).map(|()| start(dir.path()).status());
        assert!(step(SkipStep::Skip).is_err());
        assert_eq!(step(SkipStep::Hold).unwrap().held, Some(UNIT));
        assert_eq!(step(SkipStep::Cancel).unwrap(), SkipStatus::default());
        step(SkipStep::Hold).unwrap();
        assert_eq!(step(SkipStep::Skip).unwrap(), SkipStatus { skipped: vec![UNIT], ..SkipStatus::default() });
        assert!(step(SkipStep::Cancel).is_err());
        std::fs::write(dir.path().join("group-1.skipped"), "skipped 2 7").unwrap();
        assert!(Skips::read(Arc::new(OsDisk), dir.path(), 1, Arc::default()).is_err());
    }
}
