//! Writes that run exactly once, although the leader's response may be lost.
//!
//! The log shows whether such a write has run: this member applies all entries in order, so it sees the write and
//! produces the reply itself. If this member applies its next epoch without having seen the write, the write can never
//! run, and the member sends it again. So only clients that are connected to the leader notice when it dies.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use quorate_keyspace::{CallReply, Origin};
use quorate_raft::{MemberId, Pieces};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::{Instant, sleep, timeout};

use super::{Fate, PAUSE, SentWrite};
use crate::shard::executor::{Attempt, ExecError, Executor, RESPONSE_GRACE, Unit, left, response_grace};

/// How long a write waits for an epoch. A member that lags far behind takes longer to apply one.
const EPOCH_TIMEOUT: Duration = Duration::from_millis(100);

/// Whether a write had no effect, because this member has opened a later epoch.
fn is_stale(reply: &Pieces) -> bool {
    let first = reply.iter().find(|piece| !piece.is_empty());
    first.is_some_and(|piece| CallReply::decode(piece.clone()) == CallReply::Stale)
}

impl Executor {
    /// Writes a unit here or on another member that leads, and finds out whether it has run.
    pub(in crate::shard) async fn write_once(
        &self,
        leader: Option<MemberId>,
        origin: Origin,
        unit: &Unit,
        deadline: Instant,
    ) -> Attempt<Pieces> {
        let calls = self.engine.calls();
        let mut sent = calls.begin_write();
        if sent.is_none() && leader.is_some() && !calls.is_behind() {
            // Boxed, like all rare paths here, to keep the future of every session small.
            if timeout(left(deadline).min(EPOCH_TIMEOUT), Box::pin(self.open_epoch(None))).await.is_err() {
                calls.fall_behind(None);
            }
            sent = calls.begin_write();
        }
        let named = Some(origin).filter(|origin| origin.client.is_some());
        let Some(mut sent) = sent else { return self.write_on(leader, named, unit, deadline, response_grace()).await };
        let (epoch, once) = (sent.epoch, Some((sent.epoch, sent.number)));
        let mut fate = None;
        // A former leader may know the outcome before this member has applied the log. A hanging one never answers.
        let settled = async {
            let shown = async {
                fate = Some(Box::pin(self.find_fate(&mut sent, deadline)).await);
                if fate == Some(Fate::Missed) {
                    pending().await
                }
            };
            let _ = timeout(RESPONSE_GRACE, shown).await;
        };
        match self.write_on(leader, Some(Origin { once, ..origin }), unit, deadline, settled).await {
            Attempt::Done(Ok(reply)) if is_stale(&reply) => {
                if calls.epoch_after(Some(epoch), EPOCH_TIMEOUT).await {
                    return Attempt::Again;
                }
                // This member lags far behind, but its clients can still write through the leader.
                calls.fall_behind(Some(epoch));
                Box::pin(self.write_on(leader, named, unit, deadline, response_grace())).await
            }
            #[cfg(madsim)]
            Attempt::Done(Err(ExecError::Unknown(_))) if mutants::on(Mutant::DoubtRerouted) && self.moves() > 0 => {
                Attempt::Done(Err(ExecError::MOVED))
            }
            Attempt::Done(Err(unknown @ ExecError::Unknown(_))) => {
                let fate = match fate {
                    Some(fate) => fate,
                    None => Box::pin(self.find_fate(&mut sent, deadline)).await,
                };
                match fate {
                    Fate::Done(reply) => Attempt::Done(Ok(vec![reply])),
                    Fate::NotDone => Attempt::Again,
                    Fate::Missed => Attempt::Done(Err(unknown)),
                }
            }
            attempt => attempt,
        }
    }

    /// Writes a unit that may run twice, so it needs no epoch.
    pub(crate) async fn write_idempotent(&self, unit: &Bytes, deadline: Instant) -> Result<Pieces, ExecError> {
        let unit = Unit::of_member(unit.clone());
        loop {
            let attempt = self.write_on(self.leader_elsewhere(), None, &unit, deadline, response_grace()).await;
            if let Some(done) = self.end_of(attempt, deadline).await {
                return done;
            }
        }
    }

    /// Opens the next epoch, and waits until the log shows whether a write has run. Returns [`Fate::Missed`] if this
    /// remains unknown at the deadline.
    async fn find_fate(&self, sent: &mut SentWrite, deadline: Instant) -> Fate {
        #[cfg(madsim)]
        if mutants::on(Mutant::WriteRepeated) {
            return Fate::NotDone;
        }
        let seen = Some(sent.epoch);
        let cut_off = async {
            while self.open_epoch(seen).await.is_err() {
                if self.check_reach().is_err() {
                    return;
                }
                sleep(PAUSE).await;
            }
            pending().await
        };
        tokio::select! {
            biased;
            fate = sent.fate() => fate,
            () = cut_off => Fate::Missed,
            () = self.overdue_unless(deadline, || self.receives_log()) => Fate::Missed,
        }
    }
}
