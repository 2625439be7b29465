//! The two kinds of calls from which a member builds a blocking command with keys of several slots: one that only
//! notifies, and one that never waits.

use std::sync::atomic::Ordering::SeqCst;

use bytes::Bytes;
use quorate_keyspace::{Admission, Proto};

use super::{CallStart, Phase, Ticket};
use crate::shard::executor::{ExecError, Executor, Unit};

/// A notifying call that waits in a shard. Dropping it cancels the call.
pub(crate) struct Notifier(Ticket);

impl Notifier {
    /// Forgets earlier notifications. Call it before reading the keys, so that no later change is missed.
    pub(crate) fn reset(&self) {
        self.0.slot.is_ready.store(false, SeqCst);
    }

    /// Waits for a notification. Returns false if the shard has removed the call.
    pub(crate) async fn notified(&self) -> bool {
        let slot = &self.0.slot;
        loop {
            let changed = slot.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if !matches!(*slot.phase.lock(), Phase::Waiting(_) | Phase::Proposed { missed: false, .. }) {
                return false;
            }
            if slot.is_ready.load(SeqCst) {
                return true;
            }
            changed.await;
        }
    }
}

impl Executor {
    /// Adds a notifying call. The inner error is the client's reply if the shard has no room for it.
    pub(crate) async fn add_notifier(&self, call: Bytes) -> Result<Result<Notifier, Bytes>, ExecError> {
        let ticket = self.engine.calls().enter(true);
        Ok(match self.begin_call(&ticket, |id| Unit::of_waiting_call(id, &call)).await? {
            CallStart::Waiting(_) => Ok(Notifier(ticket)),
            CallStart::Done(refusal) => Err(refusal.concat().into()),
        })
    }

    /// Runs a blocking pop exactly once, without waiting. If the future is dropped, popped elements go back.
    pub(crate) async fn try_pop(
        &self,
        proto: Proto,
        admission: &Admission<'_>,
        db: u16,
        command: &[Bytes],
    ) -> Result<Bytes, ExecError> {
        let ticket = self.engine.calls().enter(false);
        let unit = |id| Unit::of_attempt(id, proto, admission, db, command);
        let reply = match self.begin_call(&ticket, unit).await? {
            CallStart::Done(reply) => reply,
            // The leader's response was lost, and the log has shown the outcome.
            CallStart::Waiting(_) => self.end_call(&ticket, unit).await?.ok_or_else(ExecError::missed)?,
        };
        Ok(if let [whole] = &reply[..] { whole.clone() } else { reply.concat().into() })
    }
}
