//! How a session waits at the gate: for the end of CLIENT PAUSE, for the rate caps, for a site's first copy, and for
//! memory.
//!
//! The gate may change during any wait, so the session asks it again afterwards.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_common::hub::Take;
use quorate_common::metrics::Metrics;
use quorate_keyspace::base::pause::PauseKind;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::spec::flag;
use tokio::time::{sleep, timeout};

use super::refusals::may_run_while_joining;
use super::{Check, written_bytes};
use crate::dispatch::{Admitted, Call, Resolved, SessionOp};
use crate::session::Session;
use crate::session::socket::{IDLE_READ_BYTES, READ_BYTES};

/// After this time in the queue of a rate cap, a session reads its socket, to notice a client that has disconnected.
/// That client's commands then do not run.
const PATIENCE: Duration = Duration::from_secs(1);
/// Flags of the commands that CLIENT PAUSE WRITE delays.
pub(in crate::session) const MAY_CHANGE: u32 = flag::WRITE | flag::MAY_REPLICATE;
/// The wait before a command is sent again to a shard whose pause this member does not see. The clocks of two members
/// differ a little, and nothing signals that the leader's has reached the end too.
const UNSEEN_PAUSE: Duration = Duration::from_millis(10);

impl Session {
    /// Waits while CLIENT PAUSE delays commands. Returns false if the connection was closed meanwhile; then nothing may
    /// run.
    pub(in crate::session) async fn unpaused(&mut self, writes: bool) -> bool {
        if !self.gate().requires(Check::Pause) {
            return true;
        }

        let shared = self.shared.clone();
        let least = if writes { PauseKind::Write } else { PauseKind::All };
        let wait = async {
            let _held = shared.pauses.time_left(least).map(|_| shared.clients.hold_back());
            shared.pauses.until_over(least).await;
        };

        // Otherwise paused connections would stay after their clients have gone, until no new one is accepted.
        let unpaused = self.unless_leaving(wait).await;
        self.state.closing |= unpaused.is_none();
        unpaused.is_some()
    }

    /// Learns of the pause for which a shard has rejected a command, so that [`Session::unpaused`] waits for its end.
    pub(in crate::session) async fn see_pause(&mut self) -> Result<(), CmdError> {
        self.shared.groups().primary().catch_up().await?;
        sleep(UNSEEN_PAUSE).await;
        Ok(())
    }

    /// Waits while CLIENT PAUSE delays a run. Returns false if the run must not begin: the connection has closed, or
    /// the users may have changed meanwhile. In the second case, its commands are left unanswered, so that they are
    /// checked again.
    pub(in crate::session) async fn may_begin(&mut self, run: Admitted<'_>) -> bool {
        let was_outdated = self.gate().requires(Check::OutdatedUsers);
        if !self.unpaused(self.may_change(run)).await {
            return false;
        }

        let has_become_outdated = self.gate().requires(Check::OutdatedUsers) && !was_outdated;
        if self.gate().requires(Check::ChangedUsers) || has_become_outdated {
            self.unanswered = run.len();
        }
        self.unanswered == 0
    }

    /// Whether CLIENT PAUSE WRITE delays a run. EXEC counts as the commands that it runs.
    pub(in crate::session) fn may_change(&self, run: Admitted<'_>) -> bool {
        self.gate().requires(Check::Pause)
            && run.iter().any(|permit| {
                self.flags_of(permit) & MAY_CHANGE != 0
                    || permit.entry.session_op() == Some(SessionOp::Exec) && self.queued(MAY_CHANGE)
            })
    }

    /// Waits until the tenant's caps admit a batch, or the connection has to close. Little is read meanwhile, so the
    /// client cannot run ahead.
    pub(in crate::session) async fn await_rate_caps(&mut self, calls: &[Resolved<'_>]) {
        // A pool may have paid for the first calls, and then given them back.
        let unpaid = &calls[self.lending.spend_prepaid(calls.len())..];
        let written_bytes = written_bytes(unpaid.iter().flatten().copied());

        let shared = self.shared.clone();
        let client = self.client.clone();
        let admitted = async {
            shared.rate_caps.requests.take(unpaid.len()).await;
            shared.rate_caps.written_bytes.take(written_bytes).await;
        };
        let wait = async {
            tokio::select! {
                biased;
                () = admitted => {}
                () = client.dismissed() => {}
                () = client.killed() => {}
            }
        };

        let mut wait = pin!(wait);
        let notices = self.may_notify(Take::All);
        if self.socket.meanwhile(notices, timeout(PATIENCE, &mut wait)).await.is_ok() {
            return;
        }

        // Otherwise clients that give up and retry would leave their connections and commands in the queue.
        while self.socket.stream.input.len() < READ_BYTES {
            tokio::select! {
                biased;
                () = &mut wait => return,
                read = self.socket.read(IDLE_READ_BYTES) => self.state.closing |= !read.unwrap_or(false),
            }
            if self.state.closing {
                return;
            }
        }
        self.socket.meanwhile(notices, wait).await;
    }

    /// Asks the leaders whether the first copy of a site is complete. Another member may have served the client
    /// already.
    pub(in crate::session) async fn see_first_copy(&mut self, call: &Resolved<'_>) {
        if call.as_ref().is_ok_and(|call| !may_run_while_joining(call.entry)) {
            let mut shards = self.shared.groups().groups();
            shards.retain(|shard| shard.engine().lacks_data());
            let requests = Vec::from_iter(shards.iter().map(|shard| shard.catch_up()));
            join_all(requests).await;
        }
    }

    /// Delays a command that needs memory while eviction is far behind, at most for `write-timeout`. As in Redis, it
    /// then runs.
    pub(in crate::session) async fn await_eviction(&mut self, call: &Resolved<'_>) {
        if call.as_ref().is_ok_and(|call| self.may_need_memory(call)) {
            self.route.group(&self.shared).await_room(Metrics::is_eviction_behind).await;
        }
    }

    /// Waits until this member has applied all acknowledged writes, if `maxmemory` may reject the call: a follower may
    /// be over its limit only because it has not applied a deletion yet.
    pub(in crate::session) async fn see_deletions(&mut self, call: &Resolved<'_>) {
        if !call.as_ref().is_ok_and(|call| self.may_need_memory(call)) {
            return;
        }
        let group = self.route.group(&self.shared);
        if !group.group().is_leader()
            && let Ok(revision) = group.latest_revision().await
        {
            group.until_applied(revision).await;
        }
    }

    fn may_need_memory(&self, call: &Call<'_>) -> bool {
        let needs_memory = call.entry.has(flag::DENYOOM) || call.entry.runs_script || self.state.multi.is_some();
        needs_memory && self.shared.is_loaded() && self.state.user.is_some()
    }
}
