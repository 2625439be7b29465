//! Proposes blocking calls, and cancels those of disconnected clients.
//!
//! A member proposes its calls, and other writes, in an *epoch* (`epochs.rs`), and the group rejects those of an
//! earlier one. If the outcome of a proposal is unknown, the member opens a new epoch. Once it has applied that epoch,
//! either it has seen the call's outcome in the log, or the call can never run. So clients keep waiting when the leader
//! changes, and no call runs twice.

use std::time::Duration;

use quorate_keyspace::level::USERS;
use quorate_keyspace::{Admission, CallId, CallReply, Proto, encode_cancel_unit, encode_open_unit};
use quorate_raft::{Backoff, Pieces};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::Instant;

use super::{CallOutcome, CallStart, PAUSE, Step, Ticket};
use crate::shard::executor::{ExecError, Executor, Unit};

/// How long to wait until this member has applied its new epoch.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Calls with a timeout of at least five ticks end at a tick, as in an idle Redis. Workers that wait for nothing then
/// share the entries that cancel and repeat their calls.
const TIMEOUT_TICK_MS: u64 = 100;
/// Maximum number of calls that one entry cancels.
const CANCEL_CALLS: usize = 10_000;

impl Executor {
    /// When a call times out.
    pub fn timeout_of_call(&self, began: Instant, limit: Duration) -> Instant {
        if limit < Duration::from_millis(5 * TIMEOUT_TICK_MS) {
            return began + limit;
        }
        let end_ms = (began + limit - self.created).as_millis() as u64 + 1;
        self.created + Duration::from_millis(end_ms.next_multiple_of(TIMEOUT_TICK_MS))
    }

    /// Proposes a blocking call. `unit` encodes it.
    ///
    /// # Errors
    /// If the call has certainly not run, or if no leader confirmed its outcome in time. After any error, the caller
    /// may try again, unless [`Ticket::is_missed`].
    pub async fn begin_call(&self, ticket: &Ticket, unit: impl Fn(CallId) -> Unit) -> Result<CallStart, ExecError> {
        let mut unknown = None;
        loop {
            let id = match ticket.next() {
                Step::Propose(id) => id,
                Step::Wait(timeout_ms) => return Ok(CallStart::Waiting(limit(timeout_ms))),
                Step::GiveUp => return Err(unknown.take().unwrap_or_else(ExecError::missed)),
                Step::Open(seen) => {
                    self.open_epoch(seen).await.map_err(|error| unknown.take().unwrap_or(error))?;
                    continue;
                }
            };
            let unit = match ticket.call() {
                Some(call) => Unit::of_waiting_call(id, call),
                None => unit(id),
            };
            match self.commit(unit).await {
                Ok(reply) => match decode(reply) {
                    Ok(reply) => {
                        ticket.answered();
                        return Ok(CallStart::Done(reply));
                    }
                    Err(CallReply::Waiting { timeout_ms }) => {
                        ticket.waited_by(self.acknowledged());
                        return Ok(CallStart::Waiting(limit(timeout_ms)));
                    }
                    // Another epoch is on its way to this member, or the group keeps too many outcomes for it.
                    Err(_) => {}
                },
                #[cfg(madsim)]
                Err(ExecError::Unknown(_)) if mutants::on(Mutant::BlockingCallRepeated) => ticket.rejected(),
                Err(error @ ExecError::Unknown(_)) => unknown = Some(error),
                Err(error) => {
                    ticket.rejected();
                    return Err(error);
                }
            }
        }
    }

    /// Waits until a call is settled. Proposes the call again if the group has lost it. Returns `None` if it was
    /// cancelled.
    ///
    /// # Errors
    /// If this member was removed from its group, or if it is unknown whether the call has run.
    pub async fn end_call(&self, ticket: &Ticket, unit: impl Fn(CallId) -> Unit) -> Result<Option<Pieces>, ExecError> {
        loop {
            match ticket.settled().await {
                CallOutcome::Done(reply) => return Ok(Some(vec![reply])),
                CallOutcome::Cancelled => return Ok(None),
                CallOutcome::Lost => {}
            }

            let mut backoff = Backoff::brief();
            loop {
                self.check_membership()
                    .map_err(|gone| if ticket.may_have_written() { ExecError::missed() } else { gone })?;
                match self.begin_call(ticket, &unit).await {
                    Ok(CallStart::Done(reply)) => return Ok(Some(reply)),
                    Ok(CallStart::Waiting(_)) => break,
                    Err(error) if ticket.is_missed() || error.is_final() || error.is_outdated() => return Err(error),
                    Err(_) => backoff.pause().await,
                }
            }
        }
    }

    /// Opens an epoch after `seen`, and waits until this member has applied it.
    pub(crate) async fn open_epoch(&self, seen: Option<u64>) -> Result<(), ExecError> {
        let calls = self.engine.calls();
        let owner = calls.owner().ok_or_else(ExecError::removed)?;
        let deadline = self.begin()?;
        // One epoch serves all clients that wait for one.
        let _opening = self.within_timeout(calls.opening_epoch.lock()).await.ok_or_else(|| self.too_late())?;
        while calls.epoch() <= seen {
            // Another epoch would make the writes fail that use the confirmed one.
            let only_lags =
                calls.latest_epoch() > seen && self.engine.applied() < calls.state.lock().confirmed_revision;
            let opened = if only_lags { Ok(()) } else { self.propose_epoch(owner, deadline).await };

            // Opening a second epoch is harmless.
            let applied = async {
                match opened {
                    Ok(()) => Ok(calls.epoch_after(seen, APPLY_TIMEOUT).await),
                    Err(error @ ExecError::NotDone(_)) => Err(error),
                    Err(ExecError::Unknown(_)) => Ok(calls.epoch_after(seen, PAUSE / 4).await),
                }
            };
            tokio::select! {
                biased;
                applied = applied => applied?,
                () = self.overdue_unless(deadline, || self.learns_outcomes()) => return Err(self.too_late()),
            };
        }
        Ok(())
    }

    async fn propose_epoch(&self, owner: u128, deadline: Instant) -> Result<(), ExecError> {
        let (epoch, keep) = self.engine.next_epoch();
        self.write_idempotent(&encode_open_unit(owner, epoch, keep), deadline).await?;

        // Before its feed has begun, a member would miss the entries of its writes without noticing.
        if self.engine.is_informed() {
            self.engine.calls().confirm_epoch(epoch, self.acknowledged());
        }
        Ok(())
    }

    /// Cancels the calls of disconnected clients until the shard closes.
    pub async fn cancel_calls(&self) {
        let calls = self.engine.calls();
        let mut backoff = Backoff::brief();
        loop {
            let mut numbers = calls.to_cancel().await;
            let later = numbers.split_off(numbers.len().min(CANCEL_CALLS));
            calls.cancel_later(later);
            if let Some(owner) = calls.owner()
                && self.commit(Unit::of_member(encode_cancel_unit(owner, &numbers))).await.is_err()
            {
                calls.cancel_later(numbers);
                backoff.pause().await;
            } else {
                backoff.reset();
            }
        }
    }

    /// Runs a command that puts popped elements back, exactly once.
    pub(crate) async fn push_back(&self, db: u16, command: &[&[u8]]) -> Result<(), ExecError> {
        let ticket = self.engine.calls().enter(false);
        let admission = || if self.engine.level() >= USERS { Admission::MEMBER } else { Admission::DEFAULT };
        let unit = |id| Unit::of_call(id, Proto::Resp2, &admission(), db, command);

        let mut backoff = Backoff::brief();
        while let Err(error) = self.begin_call(&ticket, unit).await {
            if ticket.is_missed() || error.is_final() || error == ExecError::MOVED || self.group.is_removed() {
                return Err(error);
            }
            backoff.pause().await;
        }
        Ok(())
    }
}

fn limit(timeout_ms: u64) -> Option<Duration> {
    (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms))
}

/// Returns a command's reply, or any other result as an error.
fn decode(mut reply: Pieces) -> Result<Pieces, CallReply> {
    let first = reply.first_mut().map(std::mem::take).unwrap_or_default();
    match CallReply::decode(first) {
        CallReply::Done(first) => {
            if let Some(place) = reply.first_mut() {
                *place = first;
            }
            Ok(reply)
        }
        other => Err(other),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn replies_of_calls_are_told_apart() {
        let reply = vec![Bytes::from_static(b"$1\r\n"), Bytes::from_static(b"a\r\n")];
        assert_eq!(decode(reply.clone()).unwrap(), reply);
        assert_eq!(
            decode(vec![Bytes::from_static(b"\x01\x05\0\0\0\0\0\0\0")]),
            Err(CallReply::Waiting { timeout_ms: 5 })
        );
        assert_eq!(decode(vec![Bytes::from_static(b"\x02")]), Err(CallReply::Stale));
    }
}
