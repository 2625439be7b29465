//! The state machine of a replica whose state is damaged. All of this runs in openraft's queue, between two entries.
//!
//! The position, the membership and the system state go on as usual, so openraft notices nothing. Only the entries of
//! the state machine are *passed over*. They stay in the log, and a repair applies those that its copy of another state
//! lacks.
//!
//! Invariant: the state is dropped before the first entry is passed over. So no state ever appears newer than it is.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use openraft::storage::RaftLogReader;
use quorate_storage::checkpoint::CheckpointError;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use super::{ApplyReason, StateMachineAdapter, Turn};
use crate::api::{ApplyError, Residency, View, can_hold};
use crate::integrity::TOO_LARGE;
use crate::runtime::blocking;
use crate::types::{Data, Entry, Payload, Replies};

/// The result of installing a repair's copy. Unless it is intact, the replica has dropped the copy, and needs a new
/// one.
pub(crate) enum Rebuilt {
    Intact,
    /// The copy is damaged too, or the log no longer continues it.
    Unusable,
    /// The disk has no room for its checkpoint.
    NoRoom(CheckpointError),
}

pub(super) fn is_damaged_state(error: &io::Error) -> bool {
    error.get_ref().and_then(|inner| inner.downcast_ref()).is_some_and(ApplyError::is_damaged_state)
}

fn is_for_state_machine(entry: &Entry) -> bool {
    matches!(entry.payload, Payload::Normal(Data::App(_)))
}

impl StateMachineAdapter {
    /// Applies the next entry, or passes over it if the state is damaged. An entry that is passed over has no replies.
    pub(super) async fn apply_or_pass_over(&self, entry: Entry, apply_reason: ApplyReason) -> io::Result<Replies> {
        if !is_for_state_machine(&entry) || !self.integrity().needs_repair() {
            match self.apply_entry(entry.payload, entry.log_id, apply_reason).await {
                Ok(replies) => return Ok(replies),
                Err(error) => self.report_if_repairable(error)?,
            }
        }

        self.drop_damaged_state().await?;
        // The successor of a deleted replica shares its integrity, and may have reset it.
        assert!(
            self.shared.is_stateless.load(SeqCst) || self.shared.is_deleted.load(SeqCst),
            "invariant: the state is dropped before entry {} is passed over",
            entry.log_id.index()
        );

        self.apply_at_once(&Payload::Blank, entry.log_id, ApplyReason::Next)
    }

    /// Reports the damage on which an entry has failed, so that the replica repairs itself. Returns any other error.
    pub(super) fn report_if_repairable(&self, error: io::Error) -> io::Result<()> {
        let is_repairable = is_damaged_state(&error) && self.checkpoints().is_repairable();
        if !is_repairable {
            return Err(error);
        }

        self.integrity().report(&error.to_string());
        Ok(())
    }

    /// Treats the state as damaged if it has outgrown the member's memory, so that the replica drops it. A leader
    /// rejects writes instead.
    pub(super) fn check_fit(&self, apply_reason: ApplyReason) -> io::Result<()> {
        let may_unload = apply_reason != ApplyReason::Awaited && self.checkpoints().is_repairable();
        if !may_unload || can_hold(&*self.shared.machine, Residency::Loaded) {
            return Ok(());
        }

        self.integrity().report(TOO_LARGE);
        Err(io::Error::other(ApplyError::damaged_state()))
    }

    pub(super) fn check_no_damage_since(&self, reports: u64) -> io::Result<()> {
        if self.integrity().reports() == reports { Ok(()) } else { Err(io::Error::other(ApplyError::damaged_state())) }
    }

    /// Frees the state, if it is damaged and still there.
    pub(crate) async fn drop_damaged_state(&self) -> io::Result<()> {
        #[cfg(madsim)]
        if mutants::on(Mutant::DamagedStateServes) {
            return Ok(());
        }
        if !self.integrity().needs_repair() || self.shared.is_stateless.swap(true, SeqCst) {
            return Ok(());
        }

        self.hold_given_up_state();
        self.shared.digests.reset();
        self.change_unless_deleted(|adapter| {
            adapter.shared.machine.repairable().inspect(|machine| machine.drop_state());
        })
        .await
    }

    /// Runs a change on another thread. A deletion of the replica waits for it, as for an entry. Otherwise a slow
    /// change could reach the replica's successor, which shares the state machine and its integrity.
    async fn change_unless_deleted(&self, change: fn(&Self)) -> io::Result<()> {
        let adapter = self.clone();
        blocking(move || {
            let _in_progress = adapter.shared.entry_in_progress.lock();
            adapter.check_not_deleted()?;
            change(&adapter);
            Ok(())
        })
        .await?
    }

    /// Replaces a damaged state with that of another replica after the entry `index`, and brings it to this replica's
    /// position.
    ///
    /// An error stops the member.
    pub(crate) async fn repair_with(&self, index: u64, view: Arc<dyn View>) -> io::Result<Rebuilt> {
        // A snapshot of the leader may have come first.
        if !self.integrity().needs_repair() {
            return Ok(Rebuilt::Intact);
        }
        assert!(self.applied_index() >= Some(index), "invariant: a repair's state is not ahead of the position");

        // That snapshot may have been given up for its digest too.
        self.drop_damaged_state().await?;
        if self.given_up_index().is_some() {
            return Ok(Rebuilt::Unusable);
        }
        // The source may have lost a dispute during the copy.
        if self.has_ruling_after(index) {
            return Ok(Rebuilt::Unusable);
        }

        let rebuilt = match self.rebuild_from(index, view).await {
            Err(error) if is_damaged_state(&error) => Rebuilt::Unusable,
            rebuilt => rebuilt?,
        };

        match rebuilt {
            Rebuilt::Intact => self.end_repair().await?,
            Rebuilt::Unusable | Rebuilt::NoRoom(_) => self.drop_damaged_state().await?,
        }
        Ok(rebuilt)
    }

    async fn rebuild_from(&self, index: u64, view: Arc<dyn View>) -> io::Result<Rebuilt> {
        self.install_and_catch_up(index, view).await?;

        // A checkpoint at `index` could be older than the last one, up to which openraft may purge the log. It does not
        // wait for room: that would hold up all entries, including those that delete the data.
        match self.write_copy(&self.shared.machine.view(), &self.applied()).await? {
            Ok(_contents) => Ok(Rebuilt::Intact),
            Err(no_room) => Ok(Rebuilt::NoRoom(no_room)),
        }
    }

    /// Installs a state after the entry `index`, and applies the entries up to this replica's position.
    pub(super) async fn install_and_catch_up(&self, index: u64, view: Arc<dyn View>) -> io::Result<()> {
        // Taking the lock waits until a checkpoint of the damaged state has ended. A deletion of the replica waits for
        // this lock too.
        let contents = self.checkpoints().contents.lock().await;
        self.check_not_deleted()?;
        self.shared.is_stateless.store(false, SeqCst);

        let machine = self.shared.machine.clone();
        let reports = self.integrity().reports();
        if let Err(unwound) = blocking(move || machine.install_at(index, view)).await {
            return self.check_no_damage_since(reports).and(Err(unwound));
        }
        drop(contents);

        self.apply_missed(index + 1).await
    }

    async fn apply_missed(&self, mut next: u64) -> io::Result<()> {
        let mut log = self.log.clone().expect("openraft's handle has the log");
        let end = self.applied_index().map_or(0, |index| index + 1);
        let mut turn = Turn::begin();

        while next < end {
            let entries = log.limited_get_log_entries(next, end).await?;
            if entries.first().is_none_or(|first| first.log_id.index() != next) {
                // openraft had planned this purge before the damage.
                return Err(io::Error::other(ApplyError::damaged_state()));
            }
            next += entries.len() as u64;

            for entry in entries.into_iter().filter(is_for_state_machine) {
                turn.yield_if_over().await;
                self.apply_entry(entry.payload, entry.log_id, ApplyReason::Missed).await?;
            }
        }
        Ok(())
    }

    /// Lets the replica serve again. Its state and its checkpoint must both be at its position.
    pub(super) async fn end_repair(&self) -> io::Result<()> {
        self.checkpoints().assert_is_durable(self.last_applied());

        self.change_unless_deleted(|adapter| {
            let shared = &adapter.shared;
            shared.health.get().inspect(|health| health.remove_marker());
            shared.machine.repairable().inspect(|machine| machine.end_repair());

            shared.is_stateless.store(false, SeqCst);
            adapter.integrity().end_repair();
        })
        .await
    }
}
