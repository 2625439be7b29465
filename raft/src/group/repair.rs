//! Repairs a damaged replica with a copy of any intact one. `docs/internals/repair.md` has the argument.
//!
//! The replica votes and appends as usual meanwhile. It may even have to lead, if no intact one has all committed
//! entries. Then it serves nothing, and hands over as soon as another voter has its log.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::{join, join_all};
use quorate_storage::checkpoint::CheckpointError;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use quorate_storage::space::Borrower;
use tokio::time::{sleep, timeout};

use super::hand_over::Target;
use super::majority::no_majority;
use super::messages::{GroupRequest, MALFORMED, outcome};
use super::replica::Replica;
use crate::api::{AnswerSize, Residency, View, can_hold};
use crate::backoff::Backoff;
use crate::codec::repair::{Condition, Offer, RepairRequest, read_chunks};
use crate::consensus::checkpoint::borrow;
use crate::consensus::log_store::sync;
use crate::consensus::receive_snapshot::checkpoint_bytes;
use crate::consensus::send_snapshot::RateLimit;
use crate::consensus::state_machine::Rebuilt;
use crate::integrity::{NO_INTACT_REPLICA, TOO_LARGE, too_large_to_continue};
use crate::runtime::{Instant, blocking};
use crate::services::GROUPS;
use crate::throttle::Throttle;
use crate::types::{MemberId, Metrics};

/// How long a replica may take to report its condition, and this one to reach that position.
const CONDITION_TIMEOUT: Duration = Duration::from_secs(1);
/// How long it may take to hold a view, or to encode some chunks.
const COPY_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two attempts. It does not grow, because each attempt also samples the conditions of the other
/// replicas.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The first pause after a leader without a state has failed to hand over. Just after its election, it knows no
/// successor yet.
const FIRST_HAND_OVER_PAUSE: Duration = Duration::from_millis(2);
/// After an attempt that lacked memory or disk space, the pause is this many times as long as the attempt.
const PAUSE_AFTER_OVERFLOW: u32 = 10;
/// How long a copy waits for a broken connection, before it begins anew.
const RESUME_TIMEOUT: Duration = Duration::from_secs(2);
/// A member stops this long after it has found no intact replica, so that the others can come to the same result.
const STOP_AFTER: Duration = Duration::from_secs(3);

/// The advice while only a silent member can help. Nobody but the operator knows whether that member will return.
const ADVICE_FOR_SILENCE: &str = "Only a member that does not respond may have an intact replica. Start it again, or restore a backup \
                                  (quorate restore) if its disk is lost";

/// Begins the obstacle after a copy for which the disk had no room.
const NO_ROOM: &str = "the last copy of the data did not fit on this member's disk";
/// Why a replica falls behind while its disk is full.
const LOG_IS_FULL: &str = "this member cannot catch up with it, because its own disk is full. Free disk space";

/// The condition of each other replica, or why it is unknown.
type Conditions = BTreeMap<MemberId, Result<Condition, String>>;

/// Whether a repair is possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Prospect {
    /// Some replica has a state that the logs continue up to this replica's own, or is getting one.
    Possible,
    /// Only a replica that has not responded could help.
    Unknown,
    Impossible,
}

/// The last entry to which the logs of these replicas can bring an intact state. `None` if there is no such state.
fn reach(conditions: impl Iterator<Item = Condition>) -> Option<u64> {
    let mut reach = None;
    let mut logs = Vec::new();
    for condition in conditions {
        match condition {
            Condition::Intact { applied, last_log } => reach = reach.max(Some(applied.max(last_log))),
            Condition::Damaged { purged, last_log } => logs.push((purged, last_log.unwrap_or(u64::MAX))),
            Condition::Witness { purged, last_log } => logs.push((purged, last_log)),
            Condition::Receiving => {}
        }
    }

    logs.sort_unstable();
    let extend = |reach: u64, (purged, last_log): (u64, u64)| if purged <= reach { reach.max(last_log) } else { reach };
    Some(logs.into_iter().fold(reach?, extend))
}

fn prospect(own_purged: u64, others: &Conditions) -> Prospect {
    let known = || others.values().flatten().copied();
    let is_any_receiving = known().any(|condition| condition == Condition::Receiving);

    if is_any_receiving || reach(known()) >= Some(own_purged) {
        Prospect::Possible
    } else if others.values().any(Result::is_err) {
        Prospect::Unknown
    } else {
        Prospect::Impossible
    }
}

/// What a damaged leader knows of another voter.
struct Voter {
    id: MemberId,
    condition: Condition,
    /// The last entry that it has confirmed to this leader.
    matched: Option<u64>,
}

/// Returns the voter that should take over from a damaged leader which has purged its log up to `own_purged`.
///
/// Only one that has the leader's log can win the election, and the leader has no snapshot for the others. The courier
/// may lack the oldest entries too. It then brings another voter up to date, and hands over again.
fn courier_among(voters: &[Voter], own_purged: u64) -> Option<MemberId> {
    let applied_by = |voter: &Voter| match voter.condition {
        Condition::Intact { applied, .. } => Some(applied),
        _ => None,
    };
    let newest_state = voters.iter().filter_map(applied_by).max()?;
    if newest_state >= own_purged {
        return None;
    }

    let following = voters.iter().filter(|voter| voter.matched >= Some(own_purged));
    let (purged, courier) = following.filter_map(|voter| Some((voter.condition.continues_from()?, voter.id))).min()?;
    (purged < own_purged).then_some(courier)
}

/// Why an attempt to repair has failed. The texts are for the log and the status.
enum Obstacle {
    /// This member lacks memory or disk space. Another source would not help, and the attempt may have been costly.
    Local(String),
    /// The sources cannot help at the moment.
    Remote(String),
}

impl Obstacle {
    fn too_large() -> Self {
        Self::Local(TOO_LARGE.to_owned())
    }

    fn no_room(error: CheckpointError) -> Self {
        Self::Local(format!("{NO_ROOM} ({error}). Free disk space, or delete keys"))
    }
}

impl From<String> for Obstacle {
    fn from(text: String) -> Self {
        Self::Remote(text)
    }
}

impl From<&str> for Obstacle {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

fn pause_after_costly_attempt(began: Instant) -> Duration {
    RETRY_PAUSE + PAUSE_AFTER_OVERFLOW * began.elapsed()
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl Replica {
    /// Never returns.
    pub(super) async fn repair_damage(self: &Arc<Self>) {
        // An earlier replica of the group may have ended while it was damaged.
        self.stand_back.set_damaged(self.consensus.is_witness());
        if self.consensus.is_witness() {
            return self.avoid_leading(std::future::pending()).await;
        }
        loop {
            self.consensus.machine.integrity().until_damaged().await;
            Box::pin(self.repair()).await;
        }
    }

    async fn repair(self: &Arc<Self>) {
        let integrity = self.consensus.machine.integrity();
        let before = integrity.status();
        if !before.is_damaged {
            return;
        }

        let began = Instant::now();
        tracing::error!(
            group = self.id,
            reason = before.reason,
            "this member cannot use its replica: replacing it with a copy of another one. Its clients use the others meanwhile"
        );
        self.stand_back.set_damaged(true);
        self.leader_changed.notify();
        #[cfg(madsim)]
        if mutants::on(Mutant::RepairForgetsVote) {
            let mut vote = BytesMut::new();
            crate::codec::wire::put_vote(&mut vote, &crate::types::Vote::new(0, self.me.member));
            self.consensus.log.save_vote(vote.freeze(), Box::new(drop));
        }

        let repaired = || integrity.until_repairs_exceed(before.repairs);
        let copy = async {
            tokio::select! {
                biased;
                // A snapshot of the leader ends the repair, too.
                () = repaired() => {}
                never = self.keep_trying() => match never {},
            }
            self.stand_back.set_damaged(false);
            self.leader_changed.notify();
        };
        join(copy, self.avoid_leading(repaired())).await;

        let took_ms = began.elapsed().as_millis() as u64;
        tracing::warn!(group = self.id, took_ms, reason = before.reason, "this member's replica is repaired");
        self.announce_checkpoint().await;
    }

    /// Hands over whenever this member leads, until the repair ends. A transfer that has begun must not be cancelled.
    async fn avoid_leading(&self, repaired: impl Future<Output = ()>) {
        let mut repaired = std::pin::pin!(repaired);
        let first_pauses = || Backoff::new(FIRST_HAND_OVER_PAUSE.min(self.timings.heartbeat), self.timings.heartbeat);
        let mut pauses = first_pauses();
        loop {
            let turn = async {
                self.leader_changed.until(|| self.consensus.raft.is_leader()).await;
                self.changing.lock().await
            };
            let one = tokio::select! {
                biased;
                () = &mut repaired => return,
                one = turn => one,
            };

            if let Err(error) = self.hand_over_for_repair().await {
                tracing::debug!(group = self.id, %error, "a leader without a state cannot hand over yet");
                self.hand_over_to_courier().await;
            }
            drop(one);

            if !self.consensus.raft.is_leader() {
                pauses = first_pauses();
            }
            pauses.pause().await;
        }
    }

    /// Hands over to another voter without a state, if this leader has purged what the intact voters lack, and that
    /// voter has older entries. Each such transfer leads to a longer log, so they cannot form a cycle.
    async fn hand_over_to_courier(&self) {
        // A witness has not purged what the copies lack.
        if self.consensus.is_witness() || self.leading().is_err() {
            return;
        }

        let conditions = self.conditions().await;
        let Ok(metrics) = self.leading() else { return };
        let matched = |id: MemberId| Some((*metrics.replication.as_ref()?.get(&id)?)?.index());
        let voters = metrics.membership_config.voter_ids().filter_map(|id| {
            let condition = *conditions.get(&id)?.as_ref().ok()?;
            Some(Voter { id, condition, matched: matched(id) })
        });
        let Some(courier) = courier_among(&Vec::from_iter(voters), self.purged()) else { return };

        tracing::warn!(group = self.id, to = courier, "transferring leadership to a member with the older entries");
        if let Err(error) = self.hand_over(Target::Courier(courier)).await {
            tracing::debug!(group = self.id, %error, "a damaged leader cannot hand over yet");
        }
    }

    /// openraft purges the log only up to the checkpoints that it has asked for, and it has not asked for that of the
    /// repair.
    async fn announce_checkpoint(&self) {
        let consensus = &self.consensus;
        let durable = consensus.machine.checkpoints().durable.index();
        let is_known = |metrics: &Metrics| metrics.snapshot.map(|id| id.index()) >= durable;

        // openraft ignores the request while the checkpoint of the damaged state is ending.
        while !is_known(&consensus.metrics())
            && !consensus.is_damaged()
            && consensus.raft.trigger().snapshot().await.is_ok()
        {
            let _ = timeout(RETRY_PAUSE, consensus.machine.integrity().until_damaged()).await;
        }
    }

    async fn keep_trying(self: &Arc<Self>) -> Infallible {
        let consensus = &self.consensus;
        let integrity = consensus.machine.integrity();
        // The copy needs the memory of the damaged state.
        if let Ok(Err(error)) =
            consensus.raft.with_state_machine(|machine| Box::pin(machine.drop_damaged_state())).await
        {
            consensus.health.fail(format!("cannot free damaged data: {error}"));
        }

        let mut logged = Throttle::default();
        let mut report = |obstacle: String, prospect: Prospect| {
            if logged.is_due(prospect == Prospect::Unknown) {
                tracing::warn!(group = self.id, obstacle, "cannot repair this member's replica yet, retrying");
            }
            integrity.set_obstacle(Some(obstacle));
        };

        let mut impossible_since = None;
        let mut next_attempt = Instant::now();
        loop {
            let others = self.conditions().await;
            let prospect = prospect(self.purged(), &others);
            impossible_since = match prospect {
                _ if consensus.requests.snapshots.is_receiving() => None,
                Prospect::Possible => None,
                // The silent members may have stopped for the same reason.
                Prospect::Unknown => impossible_since,
                Prospect::Impossible => impossible_since.or_else(|| Some(Instant::now())),
            };
            if impossible_since.is_some_and(|since| since.elapsed() >= STOP_AFTER) {
                self.give_up();
            }

            let began = Instant::now();
            if began >= next_attempt {
                match self.repair_from_any(others.clone()).await {
                    Ok(()) => {}
                    Err(Obstacle::Local(text)) => {
                        next_attempt = Instant::now() + pause_after_costly_attempt(began);
                        report(text, prospect);
                    }
                    Err(Obstacle::Remote(text)) if prospect == Prospect::Unknown => {
                        report(format!("{text}. {ADVICE_FOR_SILENCE}"), prospect);
                    }
                    Err(Obstacle::Remote(text)) => report(text, prospect),
                }
            }

            self.shorten_log(&others).await;
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Keeps a repair that waits from filling the disk. Invariant: a majority of the voters has all purged entries in
    /// intact states.
    async fn shorten_log(&self, others: &Conditions) {
        let consensus = &self.consensus;
        if !consensus.is_damaged() {
            return;
        }

        let usual_bytes = self.limits.checkpoint_log_bytes + self.limits.keep_log_bytes;
        let is_long =
            consensus.log.bytes().max(consensus.log.pinned_bytes()) > usual_bytes || !consensus.log.has_room();
        let purgeable = match consensus.machine.given_up_index() {
            None if is_long => self.applied_by_majority(others),
            // A restart needs the log to build that state again. But a log that cannot grow would stall all groups of
            // this member.
            Some(given_up) if !consensus.log.has_room_to_delete(0) => {
                self.applied_by_majority(others).min(Some(given_up))
            }
            _ => None,
        };
        let Some(index) = purgeable.filter(|index| *index > self.purged()) else { return };

        if let Err(error) = self.purge_without_state(index).await {
            tracing::debug!(group = self.id, %error, "cannot save the position of a damaged replica");
        }
    }

    /// Purges the log up to an entry, or up to the last applied one, with only a position in place of a checkpoint.
    pub(super) async fn purge_without_state(&self, index: u64) -> std::io::Result<()> {
        let consensus = &self.consensus;
        let durable = || consensus.machine.checkpoints().durable.index();

        if durable() < Some(index) {
            // If a start finds a position beyond the end of the log, openraft purges the whole log.
            let applied = consensus.machine.applied();
            sync(&consensus.log).await?;
            let _loan = borrow(consensus.log.reserve(), Borrower::Checkpoint).await;
            consensus.machine.save_position(applied).await?;
        }

        // openraft purges only up to the last checkpoint that it has asked for. If it is late, the next call purges.
        let _ = consensus.raft.trigger().snapshot().await;
        let is_known = |metrics: &Metrics| metrics.snapshot.map(|id| id.index()) >= durable();
        consensus.wait_for(Instant::now() + RETRY_PAUSE, is_known).await;
        let _ = consensus.raft.trigger().purge_log(index).await;
        Ok(())
    }

    /// The last entry that a majority of the voters has applied to intact states.
    fn applied_by_majority(&self, others: &Conditions) -> Option<u64> {
        let metrics = self.consensus.metrics();
        let intact = || {
            others.iter().filter_map(|(id, condition)| match condition {
                Ok(Condition::Intact { applied, .. }) => Some((*id, *applied)),
                _ => None,
            })
        };
        let has_majority = |index: &u64| {
            let holders = intact().filter(|(_, applied)| applied >= index).map(|(id, _)| id);
            no_majority(&metrics, &holders.collect()).is_none()
        };
        intact().map(|(_, applied)| applied).filter(has_majority).max()
    }

    fn give_up(&self) {
        let status = self.consensus.machine.integrity().status();
        if status.was_too_large() {
            return self.consensus.health.fail(too_large_to_continue(self.id));
        }

        let reason = status.reason;
        self.consensus.health.fail(format!(
            "the data of group {} is damaged, and {NO_INTACT_REPLICA} from entry {} on: {reason}. The checkpoint and the log are \
             kept. Start the members again, which verifies their checkpoints. If they stop again, restore a backup (quorate restore)",
            self.id,
            self.purged()
        ));
    }

    async fn conditions(&self) -> Conditions {
        let ask = async |id| {
            let answer = self.ask_for_repair(id, RepairRequest::Condition).await;
            (id, answer.and_then(|answer| Condition::read(answer).map_err(text)))
        };
        let membership = self.consensus.metrics().membership_config;
        let others: Vec<MemberId> = membership.nodes().map(|(id, _)| *id).filter(|id| *id != self.me.member).collect();
        join_all(others.into_iter().map(ask)).await.into_iter().collect()
    }

    /// Writes a state that was given up for its digest to a file, because the repair replaces its checkpoint.
    async fn keep_given_up_state(&self) -> Result<(), Obstacle> {
        let consensus = &self.consensus;
        let Err(obstacle) = consensus.machine.keep_given_up_state().await else { return Ok(()) };

        let updated = consensus.raft.with_state_machine(|machine| Box::pin(machine.update_given_up_state()));
        if let Ok(Err(error)) = updated.await {
            consensus.health.fail(format!("cannot continue a repair: {error}; the next start continues it"));
        }
        Err(Obstacle::Local(obstacle))
    }

    /// Tries each replica once. The error says why each has failed.
    async fn repair_from_any(self: &Arc<Self>, others: Conditions) -> Result<(), Obstacle> {
        self.keep_given_up_state().await?;

        // The size is an estimate, so it must not hold up the repair of a replica that did fit.
        let was_too_large = self.consensus.machine.integrity().status().was_too_large();
        if was_too_large && !can_hold(&*self.consensus.requests.machine, Residency::Unloaded) {
            return Err(Obstacle::too_large());
        }

        // A replica that was outvoted may have copied its state from one that is still wrong, and any copy may be
        // wrong like its source. The leader comes last, because it has the most work.
        let responding = others.iter().filter(|(_, condition)| condition.is_ok()).map(|(id, _)| *id);
        let responding: Vec<MemberId> = responding.collect();
        let (right, copies) = join(self.known_to_be_right(responding.clone()), self.known_copies(responding)).await;
        let leader = self.known_leader().map(|(id, _)| id);
        let suspect = self.comparisons.suspect_source();
        let mut others = Vec::from_iter(others);
        others.sort_by_key(|(id, _)| {
            (!right.contains(id), Some(*id) == suspect, copies.contains(id), Some(*id) == leader)
        });

        let mut reasons = Vec::new();
        for (id, condition) in others {
            let reason = match condition {
                Ok(Condition::Intact { applied, .. }) => match self.repair_from(id, applied).await {
                    Err(Obstacle::Remote(reason)) => reason,
                    done_or_local => return done_or_local,
                },
                Ok(Condition::Damaged { .. }) => "its data is damaged, too".into(),
                Ok(Condition::Receiving) => "it is still receiving its data".into(),
                Ok(Condition::Witness { .. }) => "it is a witness".into(),
                Err(why) => why,
            };
            reasons.push(format!("member {id}: {reason}"));
        }

        Err(if reasons.is_empty() { "there is no other replica".into() } else { reasons.join("; ").into() })
    }

    async fn repair_from(&self, source: MemberId, applied: u64) -> Result<(), Obstacle> {
        let consensus = &self.consensus;
        if applied < self.purged() {
            return Err("its data is older than this member's log".into());
        }
        if consensus.machine.has_ruling_after(applied) {
            return Err("it does not know yet whether it has lost the dispute".into());
        }
        // A replica that lags may get a snapshot from the leader anyway.
        if timeout(CONDITION_TIMEOUT, consensus.machine.until_applied(applied)).await.is_err() {
            let is_log_full = !consensus.log.has_reserve();
            return Err(if is_log_full { LOG_IS_FULL.into() } else { "this member has not caught up with it".into() });
        }

        let _loan = borrow(consensus.log.reserve(), Borrower::Checkpoint).await;
        self.check_room(0)?;

        let offer = Offer::read(self.ask_for_repair(source, RepairRequest::Hold).await?).map_err(text)?;
        let _copying = self.copying.begin();
        // A lack of room on this member shows only late in a copy, so it stays in the status until a copy has
        // succeeded.
        let integrity = consensus.machine.integrity();
        integrity.set_obstacle(integrity.status().obstacle.filter(|obstacle| obstacle.starts_with(NO_ROOM)));
        tracing::info!(group = self.id, from = source, index = offer.index, "copying the data for a repair");
        let view = self.copy(source, &offer).await?;

        // The end of the repair cancels this function, so the note cannot wait for its result.
        self.comparisons.note_source(source);

        let index = offer.index;
        consensus.machine.until_applied(index).await;
        let rebuilt = consensus.raft.with_state_machine(move |machine| Box::pin(machine.repair_with(index, view)));
        match rebuilt.await.map_err(text)? {
            Ok(Rebuilt::Intact) => Ok(()),
            Ok(Rebuilt::Unusable) => Err("the copy of its data could not be brought up to date".into()),
            Ok(Rebuilt::NoRoom(error)) => Err(Obstacle::no_room(error)),
            Err(error) => {
                consensus.health.fail(format!("cannot complete a repair: {error}; the next start continues it"));
                Err(Obstacle::Local(text(error)))
            }
        }
    }

    /// Checks that the disk has room for a checkpoint of this size.
    fn check_room(&self, bytes: u64) -> Result<(), Obstacle> {
        self.consensus.machine.checkpoints().store.check_room(bytes).map_err(Obstacle::no_room)
    }

    /// Builds the state that another replica holds.
    async fn copy(&self, source: MemberId, offer: &Offer) -> Result<Arc<dyn View>, Obstacle> {
        let requests = &self.consensus.requests;
        let ask = |first| self.ask_for_repair(source, RepairRequest::Chunks { index: offer.index, first });
        let file_bytes = requests.machine.file_bytes();
        let mut restore = requests.machine.restore(&offer.header, false).map_err(text)?;
        let mut rate = RateLimit::new(self.limits.snapshot_rate);

        let mut copied = 0;
        let mut bytes = 0;
        let mut next = ask(0).await;
        while copied < offer.chunks {
            if requests.snapshots.is_receiving() {
                return Err("the leader is sending a snapshot instead".into());
            }

            let answer = next?;
            rate.wait(answer.len()).await;
            // Views may still keep the damaged state.
            if let Some(relieved) = requests.machine.memory_limit().and_then(|limit| limit.wait_for(answer.len())) {
                relieved.await;
            }
            bytes += answer.len() as u64;
            if !can_hold(&*requests.machine, Residency::Loading(bytes)) {
                return Err(Obstacle::too_large());
            }

            let chunks = blocking(move || read_chunks(answer)).await.map_err(text)?.map_err(text)?;
            if chunks.is_empty() {
                return Err("its copy has ended early".into());
            }
            copied += chunks.len() as u64;

            // The request after the last chunk frees the view.
            let add = move || chunks.iter().try_for_each(|(id, bytes)| restore.add(*id, bytes)).map(|()| restore);
            let added;
            (added, next) = join(blocking(add), ask(copied)).await;
            restore = added.map_err(text)?.map_err(text)?;
            self.check_room(checkpoint_bytes(&*requests.machine, file_bytes, bytes))?;
        }
        Ok(blocking(move || restore.finish()).await.map_err(text)?.map_err(text)?)
    }

    async fn ask_for_repair(&self, id: MemberId, request: RepairRequest) -> Result<Bytes, String> {
        let limit = if request == RepairRequest::Condition { CONDITION_TIMEOUT } else { COPY_TIMEOUT };
        let may_resume = matches!(request, RepairRequest::Chunks { .. });

        let mut failed_at = None;
        let answer = loop {
            // A copy checks the memory itself, and then names the real obstacle.
            let body = GroupRequest::Repair(request).encode(self.id);
            match self.transport.call_sized(id, GROUPS.into(), body, limit, AnswerSize::Any).await {
                Err(_) if may_resume && failed_at.get_or_insert_with(Instant::now).elapsed() < RESUME_TIMEOUT => {
                    sleep(RETRY_PAUSE).await;
                }
                answer => break answer.map_err(text)?,
            }
        };

        match answer.split_first() {
            Some((&outcome::DONE, _)) => Ok(answer.slice(1..)),
            Some((_, MALFORMED)) | None => Err("its version cannot supply a repair, so upgrade it".into()),
            Some((_, why)) => Err(String::from_utf8_lossy(why).into_owned()),
        }
    }

    /// Answers [`GroupRequest::Repair`].
    pub(super) async fn answer_repair(&self, from: MemberId, request: RepairRequest) -> Result<Bytes, String> {
        let consensus = &self.consensus;
        let mut out = BytesMut::new();
        out.put_u8(outcome::DONE);

        match request {
            RepairRequest::Condition => self.condition().put(&mut out),
            RepairRequest::Hold => self.supplies.hold(from, &consensus.raft, &consensus.machine).await?.put(&mut out),
            RepairRequest::Chunks { index, first } => {
                out = self.supplies.chunks(from, index, first as usize, out).await?;
            }
        }
        Ok(out.freeze())
    }

    pub(super) fn condition(&self) -> Condition {
        let consensus = &self.consensus;
        let last_log = self.last_log();
        if consensus.is_witness() {
            return Condition::Witness { purged: self.purged(), last_log };
        }
        if self.copying.is_in_progress() || consensus.requests.snapshots.is_receiving() {
            return Condition::Receiving;
        }
        if consensus.machine.integrity().needs_repair() {
            return Condition::Damaged { purged: self.purged(), last_log: Some(last_log) };
        }
        Condition::Intact { applied: consensus.machine.applied_index().unwrap_or(0), last_log }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repair_is_impossible_only_if_all_replicas_have_responded_and_no_log_continues_a_state() {
        let with = |one, other| prospect(100, &Conditions::from([(2, one), (3, other)]));
        let damaged = |purged| Ok(Condition::Damaged { purged, last_log: None });
        let lagging = |purged, last_log| Ok(Condition::Damaged { purged, last_log: Some(last_log) });
        let intact = |last_log| Ok(Condition::Intact { applied: 10, last_log });

        assert_eq!(with(damaged(50), damaged(0)), Prospect::Impossible);
        assert_eq!(with(damaged(50), intact(49)), Prospect::Impossible);
        assert_eq!(with(damaged(50), intact(50)), Prospect::Possible);
        assert_eq!(with(lagging(50, 99), intact(50)), Prospect::Impossible);
        assert_eq!(with(lagging(50, 100), intact(50)), Prospect::Possible);
        assert_eq!(with(damaged(50), Ok(Condition::Receiving)), Prospect::Possible);
        assert_eq!(with(damaged(50), Err("down".into())), Prospect::Unknown);
    }

    #[test]
    fn a_courier_has_the_log_of_the_leader_and_older_entries() {
        let intact = |applied| Voter { id: 2, condition: Condition::Intact { applied, last_log: 60 }, matched: None };
        let damaged =
            |id, purged, matched| Voter { id, condition: Condition::Damaged { purged, last_log: None }, matched };

        assert_eq!(courier_among(&[intact(50), damaged(3, 40, Some(120)), damaged(4, 30, Some(120))], 100), Some(4));
        assert_eq!(courier_among(&[intact(50), damaged(3, 30, None), damaged(4, 80, Some(120))], 100), Some(4));
        assert_eq!(courier_among(&[intact(50), damaged(3, 30, Some(90)), damaged(4, 100, Some(120))], 100), None);
        assert_eq!(courier_among(&[intact(100), damaged(3, 30, Some(120))], 100), None);
        assert_eq!(courier_among(&[damaged(3, 30, Some(120))], 100), None);
    }
}
