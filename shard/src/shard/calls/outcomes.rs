//! Gets the outcomes of blocking calls to this member, from feature level [`KEPT_OUTCOMES`] on.
//!
//! The group keeps each outcome until this member acknowledges it. Usually the member sees it in the log. While the
//! member lags, or reaches the leader only through a third member, it asks the leader for reports of its calls instead.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_common::memory::Need;
use quorate_keyspace::entry::encode_acknowledge_unit;
use quorate_keyspace::level::KEPT_OUTCOMES;
use quorate_keyspace::snapshot::CallReport;
use quorate_raft::Backoff;
use tokio::time::{sleep, timeout};

use crate::shard::executor::wire::{Request, Response};
use crate::shard::executor::{Executor, OnLock, Unit};

/// How long an acknowledgement waits for further outcomes, if no client waits for it.
const ACKNOWLEDGE_DELAY: Duration = Duration::from_millis(200);
/// How long an acknowledgement waits while the member's memory is nearly exhausted.
const ROOM_PATIENCE: Duration = Duration::from_secs(1);
/// Time between two checks whether this member needs a report, while it has calls in progress. A member that lags by
/// less needs none. No signal serves, because the check looks for entries that have failed to arrive.
const REPORT_EVERY: Duration = Duration::from_millis(100);

impl Executor {
    /// Acknowledges the outcomes that this member has seen, until the shard closes.
    pub async fn acknowledge_outcomes(&self) {
        let calls = self.engine.calls();
        loop {
            let revision = calls.to_acknowledge(ACKNOWLEDGE_DELAY).await;
            let Some(owner) = calls.owner().filter(|_| self.engine.level() >= KEPT_OUTCOMES) else { continue };

            // The acknowledgement may serve further calls. Their replies must not arrive faster than clients take them.
            let headroom = self.engine.memory().local.headroom();
            let has_room = || headroom.may_keep(Need::Answer, headroom.share());
            let _ = timeout(ROOM_PATIENCE, headroom.changed().until(has_room)).await;

            let mut backoff = Backoff::brief();
            while self.commit(Unit::of_member(encode_acknowledge_unit(owner, revision))).await.is_err() {
                backoff.pause().await;
            }
        }
    }

    /// Asks the leader for reports while calls are in progress and the log does not show their outcomes in time. Runs
    /// until the shard closes.
    pub async fn follow_calls(&self) {
        let calls = self.engine.calls();
        loop {
            calls.until_busy().await;
            let expected = self.acknowledged();
            sleep(REPORT_EVERY).await;
            let applied = self.engine.applied();
            let level = self.engine.level();
            // A feed sends outcomes at once, and other entries later.
            let lags = applied < expected && !self.engine.is_fed();
            let needs_report = calls.has_skipped_a_call(applied) || lags || !self.receives_log();
            if needs_report
                && level >= KEPT_OUTCOMES
                && let Some(report) = self.ask_for_report().await
            {
                // First, so that clients that get a reply do not read an earlier state afterwards.
                self.acknowledged.fetch_max(report.revision, Relaxed);
                calls.catch_up(&report, level);
                if let Some(epoch) = report.epoch.filter(|_| report.is_suspended) {
                    self.resume_own(epoch).await;
                }
            }
        }
    }

    async fn ask_for_report(&self) -> Option<CallReport> {
        let owner = self.engine.calls().owner()?;
        let seen = self.engine.calls().seen();
        let Some(leader) = self.leader_elsewhere() else { return self.report(owner, seen) };
        let request = Request::Calls { owner, seen, is_relayed: !self.receives_log() };
        let answer = self.group.ask_unless(leader, &request, self.write_timeout(), self.group.lost(leader)).await;
        let Ok(Response::Done { replies, .. }) = answer else { return None };
        CallReport::decode(&replies.concat()).ok()
    }

    /// Needs no barrier, because any applied state is a prefix of the log. `None` while a long entry is applied.
    fn report(&self, owner: u128, seen: u64) -> Option<CallReport> {
        Some(CallReport::of(&self.engine.between_entries()?, owner, seen))
    }

    /// This member's response to [`Request::Calls`].
    pub(in crate::shard) fn state_calls(&self, owner: u128, seen: u64, is_relayed: bool) -> Response {
        if is_relayed {
            self.engine.calls.connections.hear(owner);
        }
        self.report(owner, seen).map_or(Response::NotLeader, |report| Response::done(report.encode()))
    }

    /// Removes the final outcomes of members that have left the group, if this member leads. They stay as long as their
    /// member may only be cut off. Returns whether there were any.
    pub(super) async fn release_outcomes(&self) -> bool {
        let mut closed = self.engine.closed_call_owners();
        closed.retain(|owner| self.group.is_leader() && self.has_left(*owner));
        for owner in &closed {
            // If it fails, the next sweep tries again.
            self.write_here(encode_acknowledge_unit(*owner, u64::MAX), OnLock::Wait, self.deadline()).await;
        }
        !closed.is_empty()
    }
}
