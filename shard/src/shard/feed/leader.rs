//! Feeds the members that have no replica: collects what they need, and answers their polls.
//!
//! A poll waits until an effect is urgent, or its sender needs a revision. Otherwise it is answered a while after the
//! next entry, so plain writes cause no messages of their own, and an idle group none at all.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_common::memory::Room;
use quorate_keyspace::snapshot::CallReport;
use quorate_keyspace::{Interests, View, level};
use quorate_raft::services::{FEEDS, PeerRequest, service_fn};
use quorate_raft::{MemberId, Pieces};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::history::KEPT_FOR;
use super::wire::{FeedRequest, Poll, code, encode_update};
use super::{Listener, Listeners, Summary, Update, is_urgent, share_of};
use crate::shard::executor::Executor;

/// How long effects that are not urgent wait.
const DELAY: Duration = Duration::from_secs(1);
/// How often the room is checked while there are writes, or while clients wait for memory, which can become free
/// without an entry.
const CHECK_EVERY_MS: u64 = 50;

fn answer_request(executor: Option<Arc<Executor>>, from: MemberId, body: Bytes) -> impl Future<Output = Pieces> {
    // Not in the future, because the requests of a member must take effect in their order.
    let accepted = executor.zip(FeedRequest::decode(body).ok());
    // While the group is upgraded, its leader would collect for a poll that it cannot answer.
    let accepted = accepted.filter(|(executor, request)| {
        request.poll.is_none() || executor.group.is_dependent() || executor.engine.level() >= level::TENANTS
    });
    let accepted = accepted.map(|(executor, request)| (executor.accept(from, request), executor, request.poll));
    async move {
        vec![match accepted {
            Some((replaced, executor, Some(poll))) => executor.answer_poll(from, poll, replaced).await,
            Some(_) => answer(code::DONE),
            None => answer(code::NOT_NOW),
        }]
    }
}

fn answer(code: u8) -> Bytes {
    vec![code].into()
}

impl Executor {
    pub(in crate::shard) fn serve_feeds(self: &Arc<Self>) {
        let executor = Arc::downgrade(self);
        let service = service_fn(move |from, body| answer_request(executor.upgrade(), from, body));
        self.node.serve(self.group.service(FEEDS), service);
    }

    /// Registers the interests in a request. The result ends when the same member polls again.
    pub(super) fn accept(&self, from: MemberId, request: FeedRequest) -> oneshot::Receiver<()> {
        let (mut listeners, (poll, ended)) = (self.engine.feed.listeners.lock(), oneshot::channel());
        let (key, interests) = ((from, request.poll.is_some()), request.interests);
        listeners.insert(key, Listener { run: self.group.connected_run(from), gone_since: None, interests, poll });
        listeners.retain(|_, listener| listener.interests != Interests::NONE);
        self.collect_for(&listeners);
        ended
    }

    /// Call this when this member's replica opens, or it is no longer fed.
    pub(crate) fn update_collection(&self) {
        self.collect_for(&self.engine.feed.listeners.lock());
    }

    /// Any member can lose its replica of a tenant, so their replicas always collect. A replica that replays its log
    /// does not.
    fn collect_for(&self, listeners: &Listeners) {
        let own =
            if self.group.is_dependent() || self.engine.is_fed() { Interests::ALL_OWNERS } else { Interests::NONE };
        let all = listeners.values().fold(own, |all, listener| all.and(listener.interests));
        self.engine.collect(if self.group.replica_number().is_some() { all } else { Interests::NONE });
    }

    /// Whether a member is connected, and has said that it may be fed.
    pub(crate) fn feeds(&self, member: MemberId) -> bool {
        let run = self.group.connected_run(member);
        run.is_some()
            && self.engine.feed.listeners.lock().iter().any(|((id, _), listener)| *id == member && listener.run == run)
    }

    /// Drops old records, and the interests of processes that have gone. Returns whether a later call will drop more.
    pub(in crate::shard) fn tidy_feeds(&self) -> bool {
        let mut listeners = self.engine.feed.listeners.lock();
        listeners.retain(|(id, polls), Listener { run, gone_since, poll, .. }| {
            let is_connected = || run.is_some() && *run == self.group.connected_run(*id);
            if !poll.is_closed() || !polls && is_connected() {
                *gone_since = None;
                return true;
            }
            gone_since.get_or_insert_with(Instant::now).elapsed() < KEPT_FOR
        });
        self.collect_for(&listeners);
        let has_records = self.engine.history(|| None).expire();
        has_records || listeners.values().any(|listener| listener.gone_since.is_some())
    }

    pub(super) async fn answer_poll(&self, from: MemberId, poll: Poll, mut replaced: oneshot::Receiver<()>) -> Bytes {
        let (engine, mut entries, mut read, mut due_at) = (&self.engine, Vec::new(), poll.after, None);
        let trust = engine.integrity().trust();
        let (to, lacks_changes) = loop {
            let (urgent, progress) = (engine.urgent_records().next(), engine.progress().next());
            let leadership = self.group.leadership().next();
            // Another replica is asked only for what the leader lacks.
            let may_answer = self.group.is_leader() || poll.at == Some(0) && self.group.replica_number().is_some();
            if !may_answer || !engine.integrity().holds(trust) {
                return answer(code::NOT_NOW);
            }
            let after = poll.after.unwrap_or(0);
            let (last, records, is_crowded, has_changes) = {
                let history = engine.history(|| self.group.applied_index());
                let records = read.map_or(Some(Vec::new()), |read| history.after(read));
                (history.last, records, history.is_crowded_after(after), history.has_changes_after(after))
            };
            let Some(records) = records else { return answer(code::GAP) };
            let mut is_due = poll.after.is_none() || is_crowded || poll.at.is_some_and(|at| last.revision >= at);
            is_due |= self.engine.memory().room() != poll.room;
            for record in records {
                let effects = share_of(&record.effects, poll.owner, poll.wanted);
                is_due |= record.redefines || effects.iter().any(is_urgent);
                entries.extend((!effects.is_empty()).then_some((record.at.revision, effects)));
            }
            read = read.map(|read| read.max(last.index));
            let lacks_changes = poll.wanted.meets(Interests::CHANGES) && !has_changes;
            let is_ready = last.index >= after && engine.level() >= level::TENANTS;
            if is_ready && (is_due || lacks_changes || due_at.is_some_and(|at: Instant| at <= Instant::now())) {
                break (last, lacks_changes);
            }
            if !is_ready && !self.group.is_leader() {
                return answer(code::NOT_NOW);
            }
            if last.index > after && is_ready {
                due_at.get_or_insert_with(|| Instant::now() + DELAY);
            }

            // All polls check at the same moments, which wakes the thread only once. Group time can stand still.
            let until_check = Duration::from_millis(CHECK_EVERY_MS * 5 / 4 - engine.now_ms() % CHECK_EVERY_MS);
            tokio::select! {
                biased;
                _ = &mut replaced => return answer(code::NOT_NOW),
                () = urgent => {}
                () = leadership => {}
                () = progress, if due_at.is_none() || poll.at.is_some() || !is_ready => {}
                () = sleep(until_check), if due_at.is_some() || poll.room != Room::Enough || !is_ready => {}
            }
        };
        // A long entry delays only a restart. The view is taken last, so it includes the position.
        let (owners, whole) = (engine.call_owners(), poll.after.is_none().then(|| engine.between_entries()));
        let outline: View = whole.clone().flatten().unwrap_or_else(|| engine.current());
        let has_state = self.group.replica_number().is_some() && engine.integrity().holds(trust);
        if matches!(whole, Some(None)) || outline.revision() < to.revision || !has_state {
            return answer(code::NOT_NOW);
        }
        let restart = whole.map(|_| CallReport::of(&outline, poll.owner, poll.seen));
        let owner = owners.into_iter().flatten().find(|owner| owner.id == poll.owner);
        let subscriber_report = outline.last_subscriber_report(from);
        let summary = Summary::new(outline, owner, subscriber_report, self.engine.memory());
        encode_update(&Update { to, summary, entries, lacks_changes, restart }, &poll)
    }
}
