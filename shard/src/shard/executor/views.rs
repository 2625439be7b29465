//! One shard's part of a *read view* (`tenant/read_view.rs`). A replica keeps a view of its state and a version of some
//! indexes for a member, which can then check whether the shard has changed, and run reads and queries on that view.
//!
//! | file | job |
//! |---|---|
//! | this one | the side of the client's member: [`ShardView`], and its use of the fence |
//! | `keeper.rs` | the side of the replica, which answers the requests |
//! | `kept.rs` | the views that a replica keeps, and when it gives them up |
//! | `wire.rs` | the requests, and their encoding |
//!
//! The leader keeps the view. Only a view for queries alone can be on this member's follower.

mod keeper;
mod kept;
mod wire;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::{Buf, Bytes};
use quorate_keyspace::Rejection;
use quorate_raft::{GroupTime, MemberId};
use quorate_search::Answer;
use tokio::time::Instant;

pub(super) use self::kept::KeptViews;
use self::wire::ViewStamp;
pub use self::wire::{ViewDemand, ViewRequest};
use super::query_limits::ERROR_GRACE;
use super::wire::Request;
use super::{Attempt, ExecError, Executor, NO_GRACE, Query, QueryMemory, ReadReplies, Searcher, left};

/// A view that a replica of one shard keeps for this member. Dropping this releases it.
///
/// The replica may give the view up at any time. Its uses then fail with [`ExecError::MOVED`], so that the request
/// starts over.
pub(crate) struct ShardView {
    shard: Arc<Executor>,
    /// The member with that replica.
    keeper: MemberId,
    id: u64,
    is_released: AtomicBool,
    pub(crate) stamp: ViewStamp,
}

/// Whether more reads or queries follow on a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ViewUse {
    /// The replica releases the view when the query begins, which saves a request, and frees the index early.
    Last,
    /// The replica keeps the view.
    NotLast,
}

impl ShardView {
    /// Takes a view that includes all that clients have seen before this call. Its wait for indexes ends at `ends_at`.
    pub(crate) async fn take(shard: &Arc<Executor>, demand: &ViewDemand, ends_at: Instant) -> Result<Self, ExecError> {
        shard.check_data()?;
        let deadline = shard.begin()?.max(ends_at);
        let this_member = shard.group.member_id();

        loop {
            let leader = shard.leader_elsewhere();
            let mut attempt = Attempt::Again;
            if leader.is_none() || !demand.reads_keys {
                attempt = Self::take_from(this_member, shard, demand, ends_at, deadline).await;
            }
            if let (Attempt::Again, Some(leader)) = (&attempt, leader) {
                attempt = Self::take_from(leader, shard, demand, ends_at, deadline).await;
            }

            if let Some(result) = shard.end_of(attempt, deadline).await {
                return result;
            }
        }
    }

    async fn take_from(
        keeper: MemberId,
        shard: &Arc<Executor>,
        demand: &ViewDemand,
        ends_at: Instant,
        deadline: Instant,
    ) -> Attempt<Self> {
        // If the response is lost, or this future is dropped, the view is released too.
        let id = shard.engine.random();
        let mut view =
            Self { shard: shard.clone(), keeper, id, is_released: false.into(), stamp: ViewStamp::default() };

        let request = ViewRequest::Take { id, time_left: left(ends_at), demand: demand.clone() };
        match shard.ask_keeper(keeper, request, deadline + ERROR_GRACE).await {
            Attempt::Done(Ok(response)) => match ViewStamp::decode(response.joined()) {
                Some(stamp) => view.stamp = stamp,
                None => return Attempt::Done(Err(ExecError::invalid("a shard has sent a malformed reply"))),
            },
            Attempt::Done(Err(error)) => return Attempt::Done(Err(error)),
            Attempt::Again => return Attempt::Again,
        }
        Attempt::Done(Ok(view))
    }

    pub(crate) fn shard(&self) -> &Arc<Executor> {
        &self.shard
    }

    /// Whether the shard certainly has not changed in what the view is for: neither until this call, nor by a
    /// transaction that has its lock by then.
    pub(crate) async fn is_current(&self) -> Result<bool, ExecError> {
        let request = ViewRequest::Check { id: self.id };
        match self.shard.ask_keeper(self.keeper, request, self.shard.deadline()).await {
            Attempt::Done(result) => result.map(|_| true),
            Attempt::Again => Ok(false),
        }
    }

    /// Runs an encoded unit with one read or one transaction of reads. Keys count as expired as they do at `now`.
    pub(crate) async fn read(&self, unit: Bytes, now: GroupTime) -> Result<ReadReplies, ExecError> {
        let shard = &self.shard;
        let request = ViewRequest::Read { id: self.id, now, may_need_memory: shard.engine.has_memory(), unit };
        let answer = unless_lost(shard.ask_keeper(self.keeper, request, shard.deadline()).await)?;

        match Rejection::of_pieces(&answer.replies) {
            // The view has no locks. Its buckets were about to move.
            Some(Rejection::Locked) => Err(ExecError::MOVED),
            Some(rejection) => {
                shard.note_rejection(rejection);
                Err(rejection.into())
            }
            None if self.is_local() => Ok(answer),
            None => shard.charge_forwarded(answer),
        }
    }

    /// Runs a query, whose index must be one of the view's [`ViewDemand`].
    pub(crate) async fn search(&self, query: &Query, view_use: ViewUse) -> Result<(Answer, QueryMemory), ExecError> {
        let shard = &self.shard;
        if self.is_local() {
            return unless_lost(shard.search_kept_view(self.id, view_use, query).await);
        }

        let request = ViewRequest::Search {
            id: self.id,
            view_use,
            time_left: left(query.ends_at),
            user: query.request.user().map(Bytes::copy_from_slice),
            args: query.request.arguments().iter().map(|argument| Bytes::copy_from_slice(argument)).collect(),
        };
        let response = unless_lost(shard.ask_keeper(self.keeper, request, query.ends_at + ERROR_GRACE).await)?;
        self.is_released.fetch_or(view_use == ViewUse::Last, Relaxed);
        Searcher::of(shard).decode_answer(query, response).await
    }

    fn is_local(&self) -> bool {
        self.keeper == self.shard.group.member_id()
    }
}

impl Drop for ShardView {
    fn drop(&mut self) {
        if self.is_local() {
            self.shard.kept_views.release(self.id);
        } else if !*self.is_released.get_mut() {
            self.shard.tell_keeper(self.keeper, ViewRequest::Release { id: self.id });
        }
    }
}

/// Only the keeper of a view can answer, so another attempt needs another view.
fn unless_lost<T>(attempt: Attempt<T>) -> Result<T, ExecError> {
    match attempt {
        Attempt::Done(result) => result,
        Attempt::Again => Err(ExecError::MOVED),
    }
}

/// This member's use of one shard's fence (`fence.rs`). Dropping this lowers the fence.
pub(crate) struct RaisedFence {
    shard: Arc<Executor>,
    leader: MemberId,
    id: u64,
    /// The number of members that have used the fence lately.
    pub(crate) members: u32,
}

impl RaisedFence {
    /// Raises the fence for at most `lifetime`, and waits until the shard is quiet. It makes one attempt, and ignores a
    /// failure: the check of the view then finds the writes.
    pub(crate) async fn raise(shard: &Arc<Executor>, lifetime: Duration) -> Self {
        let leader = shard.leader_elsewhere().unwrap_or(shard.group.member_id());
        let id = shard.engine.random();
        let mut fence = Self { shard: shard.clone(), leader, id, members: 1 };

        let request = ViewRequest::RaiseFence { id, lifetime };
        if let Attempt::Done(Ok(response)) = shard.ask_keeper(leader, request, Instant::now() + lifetime).await {
            fence.members = response.joined().try_get_u32().unwrap_or(1);
        }
        fence
    }
}

impl Drop for RaisedFence {
    fn drop(&mut self) {
        if self.leader == self.shard.group.member_id() {
            self.shard.fence.lower(self.leader, self.id);
        } else {
            self.shard.tell_keeper(self.leader, ViewRequest::LowerFence { id: self.id });
        }
    }
}

impl Executor {
    /// Makes one attempt to have a member answer a request. That can be this member.
    async fn ask_keeper(&self, keeper: MemberId, request: ViewRequest, deadline: Instant) -> Attempt<ReadReplies> {
        if keeper == self.group.member_id() {
            return Box::pin(self.answer_view_request(keeper, request)).await;
        }
        Box::pin(self.ask(keeper, Request::View(request).encode().into(), deadline, NO_GRACE)).await
    }

    /// Sends a request in the background. If it is lost, its view or fence ends after its lifetime.
    fn tell_keeper(self: &Arc<Self>, keeper: MemberId, request: ViewRequest) {
        // Outside the runtime, the member has stopped.
        if tokio::runtime::Handle::try_current().is_ok() {
            let shard = self.clone();
            quorate_raft::spawn(async move { _ = shard.ask_keeper(keeper, request, shard.deadline()).await });
        }
    }
}
