//! Follows the disputes in the system state, and gives up a state that has lost one.
//!
//! Invariant: a replica that a ruling names is marked as damaged, also on disk, before it applies that ruling. So it
//! serves nothing between the end of the dispute and the end of its repair.

use std::io;

use bytes::Bytes;

use super::StateMachineAdapter;
use crate::codec::comparison::{Digest, Testimony, hex};
use crate::codec::dispute::Dispute;
use crate::codec::system::SystemCommand;
use crate::types::MemberId;

/// The last ruling that this process has met.
#[derive(Clone, Copy)]
pub(crate) struct LastRuling {
    /// The index of its own entry.
    pub(crate) entry: u64,
    /// The position of its comparison, and the right digest there.
    pub(crate) right: (u64, Digest),
}

impl StateMachineAdapter {
    /// Sets the replica's member. Call this before the first entry.
    pub(crate) fn belong_to(&self, member: MemberId) {
        let _ = self.shared.member.set(member);
    }

    /// Returns the open dispute.
    pub(crate) fn dispute(&self) -> Option<Dispute> {
        self.shared.applied.lock().system.dispute.clone()
    }

    pub(crate) fn last_ruling(&self) -> Option<LastRuling> {
        *self.shared.last_ruling.lock()
    }

    /// Returns whether a dispute has ended after this entry. What replicas had there says nothing about them any more.
    pub(crate) fn has_ruling_after(&self, index: u64) -> bool {
        self.last_ruling().is_some_and(|ruling| index < ruling.entry)
    }

    /// See [`Repairable::supports_disputes`](crate::Repairable::supports_disputes).
    pub(crate) fn supports_disputes(&self) -> bool {
        self.shared.machine.repairable().is_some_and(|machine| machine.supports_disputes())
    }

    /// See [`Digests::before_damage`](crate::consensus::digests::Digests::before_damage).
    pub(crate) fn digest_before_damage(&self) -> Option<(u64, Testimony)> {
        self.shared.digests.before_damage()
    }

    /// Call this after each change of the system state, and before the position shows that change.
    pub(super) fn publish_dispute(&self, dispute: Option<&Dispute>) {
        self.integrity().set_disputed(dispute.is_some());
    }

    /// Gives up the state if the next entry, which has this system command, is a ruling against it.
    pub(super) async fn heed_ruling(&self, command: &Bytes, entry: u64) -> io::Result<()> {
        let Ok(SystemCommand::Ruling(ruling)) = SystemCommand::decode(command.clone()) else { return Ok(()) };
        if !self.dispute().is_some_and(|dispute| ruling.ends(&dispute)) {
            return Ok(());
        }
        *self.shared.last_ruling.lock() = Some(LastRuling { entry, right: (ruling.index, ruling.right) });

        let has_lost = self.shared.member.get().is_some_and(|member| ruling.losers.contains(member));
        if !has_lost || self.integrity().needs_repair() {
            return Ok(());
        }
        let Some(health) = self.shared.health.get() else {
            return Err(self.defer("the next entry begins a repair"));
        };
        self.check_not_deleted()?;

        let reason = format!(
            "it has lost a dispute: at entry {}, the right data has the digest {}",
            ruling.index,
            hex(&ruling.right)
        );
        health.report_damage(reason, self.independence().standing().into()).await;

        // After a second difference within a day, the member stops instead.
        health.failure().map_or(Ok(()), |failure| Err(io::Error::other(failure)))
    }
}
