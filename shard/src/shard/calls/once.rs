//! Writes that run exactly once, although the leader's response may be lost.
//!
//! Each such write carries a number and this member's *epoch* (`epochs.rs`), and the group rejects the writes of an
//! earlier epoch. If the response is lost, the member opens its next epoch, and learns the write's *fate* from the log:
//!
//! * If the write has run, the member applies it before that epoch, and produces the reply itself.
//! * If the member applies the epoch without having seen the write, the write can never run, and the member sends it
//!   again.
//! * If the member skips those entries or never gets them, the client gets `-UNKNOWN`.
//!
//! So usually only the clients that are connected to the leader notice when it dies.
//!
//! `write-timeout` limits the wait for a leader and a majority. Once the next epoch is committed, the outcome is in the
//! log, and only this member is late. So its client keeps waiting while the log can still reach it.
//!
//! All rare paths here are boxed, to keep the future of every session small.

use std::time::Duration;

use bytes::Bytes;
use quorate_keyspace::{CallReply, Origin};
use quorate_raft::{Backoff, MemberId, Pieces};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::{Instant, sleep};

use super::{Fate, SentWrite};
use crate::shard::executor::{Attempt, ExecError, Executor, RESPONSE_GRACE, Unit, left, response_grace};

/// How long a write waits until this member has applied a committed epoch. A member that lags far behind takes longer.
const EPOCH_TIMEOUT: Duration = Duration::from_millis(100);
/// A member that lags for longer may never catch up.
const LONGEST_LAG: Duration = Duration::from_secs(300);

/// Whether the group has rejected a write without running it, because this member has opened a later epoch.
fn is_stale(reply: &Pieces) -> bool {
    let first = reply.iter().find(|piece| !piece.is_empty());
    first.is_some_and(|piece| CallReply::decode(piece.clone()) == CallReply::Stale)
}

impl Executor {
    /// Makes one attempt to write a unit: on `leader`, or here if that is `None`. If the response is lost, finds out
    /// from the log whether the unit has run.
    pub(in crate::shard) async fn write_once(
        &self,
        leader: Option<MemberId>,
        origin: Origin,
        unit: &Unit,
        deadline: Instant,
    ) -> Attempt<Pieces> {
        // The write gets a number if this member has an epoch. Otherwise the member may open one first. The write's
        // entry must follow the acknowledged revision, so no reply in an earlier entry is mistaken for its own.
        let calls = self.engine.calls();
        let mut sent = calls.begin_write_after(self.acknowledged());
        if sent.is_none() && self.should_open_epoch(leader) {
            if let Err(error) = Box::pin(self.commit_epoch(None)).await {
                return Attempt::Done(Err(error));
            }
            // The wait for the epoch may have included an election.
            if self.leader_elsewhere() != leader {
                return Attempt::Again;
            }
            sent = calls.begin_write_after(self.acknowledged());
        }

        // A write without a number ends in `-UNKNOWN` if its response is lost. It needs an origin only to name its
        // client.
        let unnumbered = if origin.client.is_some() { Some(origin) } else { None };
        let Some(mut sent) = sent else {
            return self.write_on(leader, unnumbered, unit, deadline, response_grace()).await;
        };
        let epoch = sent.epoch;
        let numbered = Origin { once: Some((epoch, sent.number)), ..origin };

        // `write_on` polls this future only once the leader is lost or overdue. The log and the response then race: a
        // former leader may know the outcome before this member has applied the log, but a hanging one never answers.
        let mut fate = None;
        let search_log = async {
            let grace_end = Instant::now() + RESPONSE_GRACE;
            fate = Some(Box::pin(self.find_fate(&mut sent, leader, deadline)).await);
            if fate == Some(Fate::Missed) {
                // Only the response can still show the outcome.
                sleep(left(grace_end)).await;
            }
        };

        match self.write_on(leader, Some(numbered), unit, deadline, search_log).await {
            // The write has not run, because its epoch had ended, for example after another write lost its response.
            Attempt::Done(Ok(reply)) if is_stale(&reply) => {
                if Box::pin(self.replace_stale_epoch(epoch)).await {
                    return Attempt::Again;
                }
                // Until this member has a valid epoch, its clients write without numbers.
                calls.fall_behind(calls.epoch());
                Box::pin(self.write_on(leader, unnumbered, unit, deadline, response_grace())).await
            }
            #[cfg(madsim)]
            Attempt::Done(Err(ExecError::Unknown(_))) if mutants::on(Mutant::DoubtRerouted) && self.moves() > 0 => {
                Attempt::Done(Err(ExecError::MOVED))
            }
            Attempt::Done(Err(unknown @ ExecError::Unknown(_))) => {
                // The attempt may have ended without `search_log`, for example because the connection broke.
                let fate = match fate {
                    Some(fate) => fate,
                    None => Box::pin(self.find_fate(&mut sent, leader, deadline)).await,
                };
                match fate {
                    Fate::Done(_) if self.check_undisputed().is_err() => {
                        Attempt::Done(Err(ExecError::disputed_reply()))
                    }
                    Fate::Done(reply) => Attempt::Done(Ok(vec![reply])),
                    Fate::NotDone => Attempt::Again,
                    Fate::Missed => Attempt::Done(Err(unknown)),
                }
            }
            attempt => attempt,
        }
    }

    /// Whether a write that has found no epoch should open one, which costs an entry.
    fn should_open_epoch(&self, leader: Option<MemberId>) -> bool {
        // A leader's own reply crosses no network. But with flash, the write may meet a damaged block. The replica then
        // drops its state and produces no reply, while the other replicas apply the write.
        let may_lose_reply = leader.is_some() || self.engine.uses_flash();

        // An epoch helps only if the group accepts it, and if this member follows the log, by a replica or by a feed.
        may_lose_reply && !self.engine.calls().is_behind() && self.engine.is_informed()
    }

    /// Writes a unit that may run twice, so it needs no epoch. If the response is lost, the caller gets the error, and
    /// may repeat it.
    pub(crate) async fn write_idempotent(&self, unit: &Bytes, deadline: Instant) -> Result<Pieces, ExecError> {
        let unit = Unit::of_member(unit.clone());
        loop {
            let attempt = self.write_on(self.leader_elsewhere(), None, &unit, deadline, response_grace()).await;
            if let Some(result) = self.end_of(attempt, deadline).await {
                return result;
            }
        }
    }

    /// Makes sure that an epoch after `seen` is committed, or any epoch if that is `None`. Unlike
    /// [`Executor::open_epoch`], this also succeeds while this member lags too far to apply the epoch.
    async fn commit_epoch(&self, seen: Option<u64>) -> Result<(), ExecError> {
        let calls = self.engine.calls();
        // Unlike `epoch`, `latest_epoch` includes an epoch that the leader has confirmed, and that this member has not
        // applied yet.
        let is_committed = || calls.latest_epoch() > seen;
        if is_committed() {
            return Ok(());
        }

        // `open_epoch` proposes the epoch, and waits until this member has applied it. The leader's confirmation cuts
        // that short.
        let confirmed = async {
            calls.on_confirmation.until(is_committed).await;
            // `open_epoch` gets a little more time. While it runs, blocking calls wait for its epoch. They need an
            // applied one, and would otherwise open yet another.
            sleep(EPOCH_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            () = confirmed => Ok(()),
            opened = self.open_epoch(seen) => opened,
        }
    }

    /// Finds or opens an epoch after one that the group has rejected. Returns whether there is one.
    async fn replace_stale_epoch(&self, stale: u64) -> bool {
        let calls = self.engine.calls();
        let is_replaced = || calls.latest_epoch() > Some(stale);
        if is_replaced() {
            return true;
        }

        // Usually this process has opened the later epoch itself, and is about to apply it or to get its confirmation.
        let has_applied_later = calls.epoch_after(Some(stale), EPOCH_TIMEOUT).await;
        if has_applied_later || is_replaced() {
            return true;
        }

        // The previous process may have opened a higher epoch. Then no new one takes effect until this member has seen
        // that.
        let has_begun = calls.state.lock().has_begun;
        has_begun && self.commit_epoch(Some(stale)).await.is_ok()
    }

    /// Opens the next epoch, and waits until the log shows whether a write has run. Returns [`Fate::Missed`] if it
    /// cannot. `leader` is the member to which the write was forwarded.
    async fn find_fate(&self, sent: &mut SentWrite, leader: Option<MemberId>, deadline: Instant) -> Fate {
        #[cfg(madsim)]
        if mutants::on(Mutant::WriteRepeated) {
            return Fate::NotDone;
        }

        // This future drives the search, and ends only when the log cannot be expected to show the fate.
        let epoch = sent.epoch;
        let give_up = async {
            let is_fate_in_log = self.end_epoch(epoch, leader, deadline).await;
            if is_fate_in_log {
                // Wait until the deadline, which a backlog extends only while entries can reach this member. Then keep
                // waiting for as long as this member can still catch up.
                self.overdue_unless(deadline, || self.receives_log()).await;
                self.until_log_is_out_of_reach().await;
            }
        };
        tokio::select! {
            biased;
            fate = sent.fate() => fate,
            () = give_up => Fate::Missed,
        }
    }

    /// Commits the end of an epoch, and returns whether that has succeeded. It tries at least once, because the
    /// deadline may have passed only through this member's own slowness.
    async fn end_epoch(&self, epoch: u64, leader: Option<MemberId>, deadline: Instant) -> bool {
        let mut backoff = Backoff::brief();
        while self.commit_epoch(Some(epoch)).await.is_err() {
            // A follower that lacks CPU time or bandwidth seems to be cut off for a while, so it keeps trying. A member
            // that has proposed the write itself has stepped down by then, and gives up.
            let was_forwarded = leader.is_some();
            let reach = if was_forwarded { self.check_membership() } else { self.check_reach() };
            if reach.is_err() || Instant::now() >= deadline {
                return false;
            }
            backoff.pause().await;
        }
        true
    }

    /// Returns once this member cannot expect to apply the entries that are committed.
    async fn until_log_is_out_of_reach(&self) {
        let began = Instant::now();
        while began.elapsed() < LONGEST_LAG {
            // This samples on purpose: a signal would end the wait at each brief loss of the leader. The pause comes
            // first, because a member that has just resumed may still be connecting.
            sleep(self.write_timeout() / 2).await;

            // A fed member needs no room in its own log to learn the fate.
            let can_take_entries = self.engine.is_fed() || self.group.can_append();
            let has_leader = self.group.leader_id().is_some() && self.check_reach().is_ok();
            let can_catch_up = can_take_entries && has_leader && self.receives_log();
            if !can_catch_up {
                return;
            }
        }
    }
}
