//! Reads the other members' clocks regularly, over the connections that exist. So each member knows the
//! agreed time before it leads.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};

use super::replica::Replica;
use crate::api::Pieces;
use crate::clock::{GroupClock, GroupTime, Reading, Voters, monotonic_us};
use crate::services::CLOCKS;
use crate::types::MemberId;

/// The pause between two rounds of readings, for each other voter, so that a member's traffic does not grow with the
/// cluster.
const PAUSE_PER_VOTER: Duration = Duration::from_millis(250);
/// It counts at least and at most this many. A reading is valid for ten seconds.
const COUNTED_VOTERS: (usize, usize) = (2, 12);
/// The pause until the group's time is known. A TTL that is set before can be too short by the time that all were down.
const READ_AT_FIRST_EVERY: Duration = Duration::from_millis(50);
/// A later answer says little about the clock.
const TIMEOUT: Duration = Duration::from_secs(1);
/// A clock that is off by more deserves a warning. In milliseconds.
const WARN_ABOVE_MS: u64 = 1000;

/// Returns this member's clocks to another: its wall clock in microseconds, group time in milliseconds, the index of
/// its latest membership, and the era. A member before 0.8.0 omits the era.
pub(crate) async fn answer(clock: Arc<GroupClock>) -> Pieces {
    let now = clock.now();
    let answer = [clock.wall_us().cast_unsigned(), now.ms, clock.membership.load(Relaxed), now.era.into()];
    vec![answer.map(u64::to_be_bytes).concat().into()]
}

/// Reads the other members' clocks for as long as the group runs.
pub(crate) async fn watch(group: Weak<Replica>) {
    loop {
        let Some(replica) = group.upgrade().filter(|replica| !replica.is_stopping()) else { return };
        let clock = replica.clocks.clock().clone();
        let before = clock.now();
        let pause = replica.read_clocks().await;
        drop(replica);

        // A new era needs new readings at once.
        let has_new_era =
            tokio::time::timeout(pause, clock.changed().until(|| clock.era() != before.era)).await.is_ok();
        if has_new_era && clock.now_ms() + WARN_ABOVE_MS < before.ms {
            let back_ms = before.ms - clock.now_ms();
            tracing::warn!(
                back_ms,
                "the cluster's time was ahead of a majority of the clocks, and goes back to theirs"
            );
        }
    }
}

impl Replica {
    /// Reads each clock once. Returns the pause before the next round.
    async fn read_clocks(&self) -> Duration {
        let me = self.me.member;
        let metrics = self.consensus.metrics();
        let membership = metrics.membership_config.membership();
        let index = metrics.membership_config.log_id().as_ref().map_or(0, |id| id.index);
        let voters = Voters { ids: membership.voter_ids().collect(), index };
        let mut round = self.clocks.begin_round(me, &voters);
        let others = membership.nodes().map(|(id, _)| *id).filter(|id| *id != me && self.transport.is_connected(*id));
        let mut answers: FuturesUnordered<_> =
            others.map(|id| async move { (id, self.read_clock(id).await) }).collect();
        while let Some((id, reading)) = answers.next().await {
            if let Some((reading, membership)) = reading {
                self.clocks.add(&mut round, id, reading, membership, &voters);
                self.clocks.agree(me, &voters);
            }
        }
        self.warn_of_clocks();

        let counted = voters.ids.len().saturating_sub(1).clamp(COUNTED_VOTERS.0, COUNTED_VOTERS.1);
        if self.clocks.are_settled(&voters.ids) { PAUSE_PER_VOTER * counted as u32 } else { READ_AT_FIRST_EVERY }
    }

    /// The leader warns about all clocks, the others about their own.
    fn warn_of_clocks(&self) {
        let leads = self.consensus.raft.is_leader();
        let now = monotonic_us();
        for (member, skew_ms) in self.clocks.skews_ms() {
            let concerned = leads || member == self.me.member;
            if skew_ms.unsigned_abs() > WARN_ABOVE_MS && concerned && self.clocks.may_warn(Some(member), now) {
                tracing::warn!(group = self.id, member, skew_ms, "a member's clock is wrong: check NTP on its machine");
            }
        }
        let ahead_ms = self.clocks.time_ahead().as_millis() as u64;
        if leads && ahead_ms > WARN_ABOVE_MS && self.clocks.may_warn(None, now) {
            tracing::warn!(
                group = self.id,
                ahead_ms,
                "a wrong clock has set the cluster's time ahead: keys with an absolute expiry time expire early until \
                 real time has caught up"
            );
        }
    }

    async fn read_clock(&self, id: MemberId) -> Option<(Reading, u64)> {
        let asked = monotonic_us();
        let answer = self.transport.call(id, CLOCKS, Bytes::new(), TIMEOUT).await.ok()?;
        self.transport.add_round_trip(id, Duration::from_micros(monotonic_us().abs_diff(asked)));

        let mut fields = answer.as_chunks().0.iter().copied().map(u64::from_be_bytes);
        let wall = fields.next()?.cast_signed();
        let ms = fields.next()?;
        let membership = fields.next().unwrap_or(0);
        let era = fields.next().unwrap_or(0).try_into().ok()?;
        // A restarted member does not know how long it was down. The others do, even if no majority agrees.
        self.clocks.clock().observe(GroupTime { era, ms });
        Some((Reading::new(asked, wall, monotonic_us()), membership))
    }
}
