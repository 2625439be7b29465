//! Follows the feed of the leader while this member has no usable replica, and changes between the two sources.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Buf;
use futures_util::future::join_all;
use quorate_common::memory::Room;
use quorate_keyspace::{Interests, View, level};
use quorate_raft::MemberId;
use tokio::time::{sleep, timeout};

use super::wire::{FeedRequest, Poll, code, decode_update};
use super::{Follower, Position};
use crate::shard::executor::{ExecError, Executor, NO_TIMEOUT, RETRY_PAUSE};

/// A replica that lacks fewer entries is about to reach the feed. It always learns of commits later, so the feed waits
/// for it.
const NEARLY_CAUGHT_UP: u64 = 200;
/// The feed waits at most this long.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(50);
/// The timeout of requests that do not wait for entries.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a leader has not answered a poll or a request for its revision, for example because it runs an
/// earlier version. Nothing signals that the same leader would answer now.
const FAILURE_PAUSE: Duration = Duration::from_millis(50);

enum Polled {
    Done,
    Gap,
    Failed,
}

impl Executor {
    fn follower(&self) -> &Follower {
        &self.engine.feed.follower
    }

    /// Runs until the shard closes.
    pub(crate) async fn follow_feed(&self) {
        let (engine, group) = (&self.engine, &self.group);
        loop {
            if !engine.is_fed() {
                self.update_collection();
                tokio::select! {
                    biased;
                    () = group.leadership().until(|| !group.keeps_replica()) => {}
                    () = engine.reconfigured().until(|| engine.is_fed()) => {}
                    () = self.catch_up_with_reads() => {}
                }
                engine.leave_replica();
                self.follower().reads_changed.notify();
            }
            self.update_collection();

            let from = engine.fed_up_to();
            let catch_up = || async {
                group.leadership().until(|| group.keeps_replica()).await;
                engine.reconfigured().until(|| !engine.is_vacant()).await;
                if let Some(from) = from {
                    group.until_applied(from.index).await;
                }
            };
            let lag = || {
                let applied = group.applied_index().unwrap_or(0);
                let has_state = group.keeps_replica() && !engine.is_vacant();
                has_state.then(|| from.map_or(0, |from| from.index.saturating_sub(applied)))
            };
            if lag().is_some_and(|lag| lag < NEARLY_CAUGHT_UP) {
                let _ = timeout(CATCH_UP_TIMEOUT, catch_up()).await;
            }
            if self.return_to_replica() {
                continue;
            }
            // A replica that has caught up may begin after the feed's position.
            let (is_caught_up, interests) = (lag() == Some(0), self.drop_ended_interests());
            let is_new = !self.confirmed().covers(interests);
            let at = if is_caught_up || is_new { Some(0) } else { engine.demanded() };
            let poll = async {
                self.poll_leader(from, interests, at).await;
                // Such polls are answered at once, and a leader's own without a wait for the network.
                if engine.fed_up_to() == from && (is_caught_up || group.is_leader()) {
                    sleep(RETRY_PAUSE).await;
                }
            };
            tokio::select! {
                biased;
                () = poll => {}
                () = catch_up(), if !is_caught_up => {}
                _ = engine.demand().find(|| engine.demanded()), if at.is_none() => {}
                () = self.follower().interested.until(|| !interests.covers(engine.interests())) => {}
            }
        }
    }

    /// Relies on this member's replica again, if that is possible now.
    pub(crate) fn return_to_replica(&self) -> bool {
        let returns = self.group.keeps_replica() && self.engine.return_to_replica(|| self.group.applied_index());
        if returns {
            self.follower().polled.notify();
            self.follower().interested.notify();
        }
        returns
    }

    /// Notes when the replica has all that the leader has shown to local reads. Never returns.
    async fn catch_up_with_reads(&self) {
        loop {
            self.follower().reads_changed.until(|| self.engine.feed.has_read_ahead()).await;
            let Ok(revision) = self.latest_revision().await else {
                sleep(FAILURE_PAUSE).await;
                continue;
            };
            self.engine.progress().until(|| self.engine.applied() >= revision).await;
            self.follower().has_read_ahead.store(self.engine.is_fed(), SeqCst);
            self.follower().reads_changed.notify();
        }
    }

    /// Waits for [`Executor::catch_up_with_reads`].
    pub(in crate::shard) async fn until_reads_have_caught_up(&self) -> Result<(), ExecError> {
        let caught_up =
            self.follower().reads_changed.until(|| !self.engine.feed.has_read_ahead() || self.engine.is_fed());
        self.within(self.begin()?, caught_up).await.ok_or_else(|| self.too_late())
    }

    /// Returns the present interests. Meanwhile none counts as confirmed, so that a new listener cannot rely on one
    /// that ends.
    fn drop_ended_interests(&self) -> Interests {
        let (before, interests) = (self.follower().confirmed.swap(0, SeqCst), self.engine.interests());
        self.follower().confirmed.fetch_or(before & interests.bits(), SeqCst);
        self.follower().polled.notify();
        interests
    }

    fn confirmed(&self) -> Interests {
        Interests::from_bits(self.follower().confirmed.load(SeqCst))
    }

    /// Call this after a client has begun to listen. Returns once it will miss no effect.
    pub async fn await_interests(&self) {
        if !self.group.is_dependent() && !self.engine.is_fed() {
            return;
        }
        let (fed, interests) = (self.follower(), self.engine.interests());
        let is_served = || !self.engine.is_fed() || self.confirmed().covers(interests);
        fed.interested.notify();
        // Boxed, to keep the future of every session small.
        if !is_served() && Box::pin(timeout(TIMEOUT, fed.polled.until(is_served))).await.is_err() {
            // The next update then says whether cached values may have changed.
            fed.confirmed.fetch_or(interests.bits(), SeqCst);
        }
    }

    async fn poll_leader(&self, from: Option<Position>, interests: Interests, at: Option<u64>) {
        let group = &self.group;
        let (leader, _) = group.leadership().find(|| group.leader().filter(|_| group.cut_off().is_none())).await;
        let after = from.map(|from| from.index);
        let mut polled = self.poll(leader, from, after, interests, at).await;
        if matches!(polled, Polled::Gap) {
            // A new replica begins with a snapshot, but the older ones may have the effects.
            for other in
                group.voters_with_data().into_iter().filter(|id| *id != leader && group.connected_run(*id).is_some())
            {
                self.poll(other, from, after, interests, Some(0)).await;
                if self.engine.fed_up_to() != from {
                    return;
                }
            }
            tracing::info!("no replica has the effects that this member has missed; clients' caches are invalidated");
            polled = self.poll(leader, from, None, interests, Some(0)).await;
        }
        if !matches!(polled, Polled::Done) {
            let _ = timeout(if from.is_some() { RETRY_PAUSE } else { FAILURE_PAUSE }, group.lost(leader)).await;
        }
    }

    async fn poll(
        &self,
        source: MemberId,
        from: Option<Position>,
        after: Option<u64>,
        interests: Interests,
        at: Option<u64>,
    ) -> Polled {
        let (engine, group, confirmed) = (&self.engine, &self.group, self.confirmed());
        let before = engine.known(View::outline);
        let poll = Poll {
            owner: group.incarnation().as_u128(),
            after,
            outline: from.map_or(0, |_| before.revision()),
            seen: engine.calls().seen(),
            wanted: Interests::from_bits(confirmed.bits() & interests.bits()),
            at,
            room: self.engine.memory().fed_room().unwrap_or(Room::Enough),
        };
        let request = FeedRequest { interests: interests.and(Interests::ALL_OWNERS), poll: Some(poll) };
        let mut answer = if source == group.member_id() {
            let replaced = self.accept(source, request);
            self.answer_poll(source, poll, replaced).await
        } else {
            let leads = group.leader().is_some_and(|(leader, _)| leader == source);
            let over = async { if leads { group.lost(source).await } else { std::future::pending().await } };
            let limit = if leads { NO_TIMEOUT } else { TIMEOUT };
            group.ask_unless(source, &request, limit, over).await.unwrap_or_default()
        };
        match answer.try_get_u8() {
            Ok(code::DONE) => {}
            Ok(code::GAP) => return Polled::Gap,
            _ => return Polled::Failed,
        }
        let update = decode_update(answer, &poll, &before).ok();
        // A restart must not go back, because its effects would come twice.
        let Some(update) = update.filter(|update| from.is_none_or(|from| update.to.index >= from.index)) else {
            return Polled::Failed;
        };
        engine.feed.leader.store(group.leader().map_or(source, |(leader, _)| leader), SeqCst);
        engine.update(from, update);
        // A client may have given up waiting meanwhile.
        let _ = self.follower().confirmed.compare_exchange(confirmed.bits(), interests.bits(), SeqCst, SeqCst);
        self.follower().polled.notify();
        self.note_eviction_round();
        Polled::Done
    }

    /// Tells all members what to collect for this one, so that any of them can feed it later. Runs until the shard
    /// closes.
    pub(crate) async fn spread_interests(&self) {
        let (engine, group) = (&self.engine, &self.group);
        // The run of each member's process, and what it has confirmed.
        let mut announced: BTreeMap<MemberId, (u128, Option<Interests>)> = BTreeMap::new();
        let mut connections = group.connection_changes();
        loop {
            let (interested, leadership) = (self.follower().interested.next(), group.leadership().next());
            let interests = match (group.is_dependent(), engine.is_fed()) {
                (true, _) => engine.interests(),
                (false, true) => engine.interests().and(Interests::ALL_OWNERS),
                (false, false) => Interests::NONE,
            };
            // A member forgets the interests of one that was not connected for a while.
            let repeats = std::mem::replace(&mut connections, group.connection_changes()) != connections;
            let members =
                if interests == Interests::NONE && announced.is_empty() { Vec::new() } else { group.members() };
            let is_same = |id: &MemberId, run: u128| group.connected_run(*id).is_none_or(|now| now == run);
            announced.retain(|id, (run, _)| members.iter().any(|(member, ..)| member == id) && is_same(id, *run));
            let tell = async |id: MemberId| {
                let (run, known) =
                    (group.connected_run(id)?, announced.get(&id).map_or(Some(Interests::NONE), |(_, known)| *known));
                let request = (known != Some(interests) || repeats).then_some(FeedRequest { interests, poll: None })?;
                let answer = group.ask(id, &request, TIMEOUT).await;
                Some((id, (run, answer.ok().map(|_| interests))))
            };
            let answers = join_all(members.iter().map(|(id, ..)| tell(*id)).collect::<Vec<_>>()).await;
            announced.extend(answers.into_iter().flatten());
            announced.retain(|_, (_, known)| *known != Some(Interests::NONE));
            // Only tenants lose their replicas. A member of an earlier version never confirms a request.
            if !group.is_dependent()
                && interests == Interests::NONE
                && (announced.is_empty() || engine.level() < level::TENANTS)
            {
                return;
            }
            tokio::select! {
                biased;
                () = interested => {}
                () = leadership => {}
                () = sleep(TIMEOUT), if interests != Interests::NONE || !announced.is_empty() => {}
            }
        }
    }
}
