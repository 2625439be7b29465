//! Answers the requests for views and fences on this member's replica.
//!
//! [`Attempt::Again`] means that the view is gone or outdated, or that this replica cannot take one.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_common::config::ReadMode;
use quorate_common::metrics::waits::Cause;
use quorate_keyspace::flash::try_without_io;
use quorate_keyspace::{Moment, Proto, ReplyBuf, View};
use quorate_raft::{GroupTime, MemberId};
use quorate_search::Answer;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::time::{Instant, timeout};

use super::ViewUse;
use super::kept::{KeptView, OwnedView, Scope};
use super::wire::{IndexDemand, ViewDemand, ViewRequest, ViewStamp};
use crate::shard::executor::query_limits::refused;
use crate::shard::executor::search::{Floor, check_buckets, is_expiry_due};
use crate::shard::executor::{ANSWER_BYTES, Attempt, Executor, Query, QueryMemory, ReadReplies, Searcher, left};
use crate::shard::indexer::Loan;

/// A replica takes no view for another member while it keeps this many.
const MOST_VIEWS: usize = 4096;
/// A view waits for its next use while the other shards work, and this much longer.
const IDLE_MARGIN: Duration = Duration::from_secs(2);

/// A view, and those of the demanded indexes that exist.
struct Taken {
    view: View,
    loans: BTreeMap<Vec<u8>, Loan>,
    /// The scope if the view is only for queries.
    scope_of_queries: Scope,
    /// See [`ViewStamp::due_ms`].
    due_ms: u64,
}

fn response(reply: Bytes) -> ReadReplies {
    ReadReplies { commands: 1, replies: vec![reply], revision: None }
}

impl Executor {
    /// Makes one attempt to answer a request of any member.
    pub(in crate::shard::executor) async fn answer_view_request(
        &self,
        from: MemberId,
        request: ViewRequest,
    ) -> Attempt<ReadReplies> {
        let done = || Attempt::Done(Ok(response(Bytes::new())));
        match request {
            ViewRequest::Take { .. } if from != self.group.member_id() && self.kept_views.count() >= MOST_VIEWS => {
                Attempt::Again
            }
            ViewRequest::Take { id, time_left, demand } => {
                let attempt = self.keep_view(id, &demand, Instant::now() + time_left).await;
                attempt.map(|stamp| ReadReplies { revision: Some(stamp.revision), ..response(stamp.encode()) })
            }
            ViewRequest::Check { id } => self.check_kept_view(id).await.map(|()| response(Bytes::new())),
            ViewRequest::Read { id, now, may_need_memory, unit } => {
                self.read_kept_view(id, now, may_need_memory, unit).await
            }
            ViewRequest::Search { id, view_use, time_left, user, args } => {
                // The query needs no confirmation, so its mode does not matter.
                let search = |query: Query| async move { self.search_kept_view(id, view_use, &query).await };
                let searcher = Searcher::of(self);
                searcher
                    .answer_for_peer(ReadMode::Quorum, time_left, user.as_deref(), &args, search)
                    .await
                    .map(response)
            }
            ViewRequest::Release { id } => {
                self.kept_views.release(id);
                done()
            }
            ViewRequest::RaiseFence { id, lifetime } => {
                let members = self.raise_fence_here(from, id, lifetime).await as u32;
                Attempt::Done(Ok(response(Bytes::copy_from_slice(&members.to_be_bytes()))))
            }
            ViewRequest::LowerFence { id } => {
                self.fence.lower(from, id);
                done()
            }
        }
    }

    /// Makes sure that this replica has all that clients have seen, and that the locks which exist now have ended.
    /// Returns the result of the attempt if that fails.
    async fn confirm_replica<T>(&self, mode: ReadMode) -> Option<Attempt<T>> {
        #[cfg(madsim)]
        if mutants::on(Mutant::ListingsIgnoreLocks) {
            return self.barrier(self.deadline()).await;
        }

        let searcher = Searcher::of(self);
        match self.leader_elsewhere() {
            Some(leader) => (!searcher.prepare_own_replica(leader, mode).await).then_some(Attempt::Again),
            None => searcher.prepare_query(mode, self.deadline()).await,
        }
    }

    /// Takes a view, and keeps it under this id. The wait for its indexes ends at `ends_at`.
    async fn keep_view(&self, id: u64, demand: &ViewDemand, ends_at: Instant) -> Attempt<ViewStamp> {
        let trust = self.engine.integrity().trust();
        if let Some(failure) = self.confirm_replica(demand.mode).await {
            return failure;
        }

        let searcher = Searcher::of(self);
        let term = self.group.leading_term();
        let arrived_at = self.engine.clock().now();
        let floor = searcher.floor_of_query();
        let lag_ms = self.indexer.lag_ms();
        let Taken { view, loans, scope_of_queries, due_ms } = match self.take_view(demand, floor, ends_at).await {
            Ok(taken) => taken,
            Err(failure) => return failure,
        };
        let undisputed = self.check_undisputed();
        if !searcher.has_own_state() || !self.engine.integrity().holds(trust) {
            return Attempt::Again;
        }
        if let Err(error) = check_buckets(&view).and(undisputed) {
            return Attempt::Done(Err(error));
        }

        let stamp = ViewStamp {
            buckets: view.layout().buckets,
            revision: view.revision(),
            now: arrived_at.max(GroupTime { era: view.time().era, ms: view.now_ms() }),
            due_ms,
            has_locks: view.has_locks(),
        };

        // The check of the view waits for these locks, and fails if their transactions change it.
        let view = OwnedView::new(view.without_locks(), self.engine.clone());
        let scope = if demand.reads_keys { Scope::Keys } else { scope_of_queries };
        let kept = KeptView { view, loans, scope, mode: demand.mode, trust, term, lag_ms };
        self.kept_views.keep(id, kept, demand.timeout + IDLE_MARGIN);
        Attempt::Done(Ok(stamp))
    }

    /// Takes a view that includes `floor`, with its indexes. The error ends the attempt.
    async fn take_view<T>(&self, demand: &ViewDemand, floor: Floor, ends_at: Instant) -> Result<Taken, Attempt<T>> {
        // A view without an index does not wake the indexer.
        let view = self.engine.with(View::for_readers);
        let Some(first) = demand.indexes.iter().find(|index| view.index_name(&index.name).is_some()) else {
            return Ok(Taken { view, loans: BTreeMap::new(), scope_of_queries: Scope::Nothing, due_ms: u64::MAX });
        };
        drop(view);

        let searcher = Searcher::of(self);
        let mut has_advanced_time = false;
        loop {
            let wait = self.metrics.waits.begin(Cause::Index);
            let current = timeout(left(ends_at), self.indexer.current()).await;
            drop(wait);

            let current = current.map_err(|_| Attempt::Done(Err(searcher.error_of_step(&first.name))))?;
            let indexed = current.filter(|indexed| indexed.view.revision() >= floor.revision).ok_or(Attempt::Again)?;

            let name_of = |index: &IndexDemand| Some(indexed.view.index_name(&index.name)?.into_owned());
            let lend = |name: Vec<u8>| self.indexer.loans.lend(&indexed.indexes, &name).map(|loan| (name, loan));
            let loans = BTreeMap::from_iter(demand.indexes.iter().filter_map(name_of).filter_map(lend));

            let is_incomplete = |name: &Vec<u8>| loans.get(name).is_some_and(|loan| !loan.index.is_complete());
            let awaited = demand.indexes.iter().filter(|index| index.must_be_complete);
            let incomplete = awaited.filter_map(name_of).find(is_incomplete);
            if incomplete.is_none() && !is_expiry_due(&indexed, floor) {
                // No step runs while `indexed` exists, so the version is that of its view.
                let scope_of_queries = Scope::Documents(self.engine.documents_version());
                let due_ms = indexed.indexes.next_expiry_ms().unwrap_or(u64::MAX);
                return Ok(Taken { view: indexed.view.clone(), loans, scope_of_queries, due_ms });
            }
            drop(loans);
            drop(indexed);

            // Only the leader waits for a rescan, or for the entry that expires documents.
            if !self.group.is_leader() {
                return Err(Attempt::Again);
            }
            match incomplete {
                Some(name) => searcher.await_rescan(ends_at, &name).await.map_or(Ok(()), Err)?,
                None if has_advanced_time => return Err(Attempt::Again),
                None => {
                    self.advance_only_time(self.deadline()).await?;
                    has_advanced_time = true;
                }
            }
        }
    }

    /// Succeeds if a view still shows the present state, after the locks that exist now have ended.
    async fn check_kept_view(&self, id: u64) -> Attempt<()> {
        // A view that is outdated already needs no confirmation.
        if !self.is_kept_view_current(id) {
            return Attempt::Again;
        }
        let Some(mode) = self.kept_views.get(id).map(|kept| kept.mode) else { return Attempt::Again };
        if let Some(failure) = self.confirm_replica(mode).await {
            return failure;
        }
        if self.is_kept_view_current(id) { Attempt::Done(Ok(())) } else { Attempt::Again }
    }

    fn is_kept_view_current(&self, id: u64) -> bool {
        let Some(kept) = self.kept_views.get(id) else { return false };
        let has_same_keys = || self.engine.with(|present| present.has_same_keys(kept.view.get()));
        let is_current = match kept.scope {
            Scope::Keys => has_same_keys(),
            Scope::Documents(version) => has_same_keys() || self.engine.has_documents_of(version),
            Scope::Nothing => true,
        };
        is_current && Searcher::of(self).has_own_state() && self.engine.integrity().holds(kept.trust)
    }

    /// Runs a unit of reads on a view, at the time `now`.
    async fn read_kept_view(
        &self,
        id: u64,
        now: GroupTime,
        may_need_memory: bool,
        unit: Bytes,
    ) -> Attempt<ReadReplies> {
        let Some(kept) = self.kept_views.get(id) else { return Attempt::Again };
        let view = kept.view.get();

        let (replies, moment) = match self.read_view_quickly(view, now.ms, may_need_memory, &unit) {
            Some(done) => done,
            None => match Box::pin(self.read_view_long(view.clone(), now.ms, may_need_memory, unit)).await {
                Ok(done) => done,
                Err(error) => return self.if_intact(kept.trust, Attempt::Done(Err(error))),
            },
        };

        // The expiry of hidden keys must be committed (`expiry.rs`). The time may be that of another shard's leader.
        if moment.hidden() > 0 && view.now_ms() < now.ms {
            self.engine.clock().observe(now);
            if let Err(failure) = self.advance_time(self.deadline()).await {
                return failure;
            }
            // Another leader with a slower clock may have shown clients the keys that this read treats as expired.
            if self.group.leading_term() != kept.term {
                return Attempt::Again;
            }
        }

        self.count(&moment);
        self.if_intact(kept.trust, Attempt::Done(Ok(replies)))
    }

    /// Runs reads on this thread. `None` if they exceed the budget of quick reads, or need keys on flash.
    fn read_view_quickly(
        &self,
        view: &View,
        now_ms: u64,
        may_need_memory: bool,
        unit: &[u8],
    ) -> Option<(ReadReplies, Moment)> {
        let mut moment = self.engine.moment();
        moment.now_ms = now_ms;
        let budget = self.engine.quick(ANSWER_BYTES, may_need_memory);
        let mut out = ReplyBuf::new(Proto::Resp2);
        let answered = try_without_io(|| view.read_unit_into(&moment, unit, budget, &mut out));

        self.engine.worked(moment.steps());
        self.workers().charge(moment.steps());
        matches!(answered, Ok(Ok(1..))).then(|| (response(out.take()), moment))
    }

    /// Runs a query on a view.
    pub(super) async fn search_kept_view(
        &self,
        id: u64,
        view_use: ViewUse,
        query: &Query,
    ) -> Attempt<(Answer, QueryMemory)> {
        let Some(kept) = self.kept_views.get(id) else { return Attempt::Again };
        if view_use == ViewUse::Last {
            self.kept_views.release(id);
        }

        let searcher = Searcher::of(self);
        let view = kept.view.get().clone();
        let name = view.index_name(query.request.index()).map(|name| name.into_owned());
        let Some((name, loan)) = name.and_then(|name| kept.loans.get(&name).map(|loan| (name, loan.clone()))) else {
            return Attempt::Done(Err(refused(&query.request.unknown_index())));
        };
        if query.request.needs_complete_index() && !loan.index.is_complete() {
            return Attempt::Done(Err(searcher.error_of_step(&name)));
        }

        let trust = kept.trust;
        let lag_ms = kept.lag_ms;
        drop(kept);
        self.if_intact(trust, searcher.search_loan(query, loan, view, lag_ms).await)
    }
}
