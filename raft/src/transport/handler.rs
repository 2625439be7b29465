//! What a group implements to receive the requests of its peers, and how it answers them.

use std::sync::Arc;

use bytes::BytesMut;
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use tokio::sync::mpsc;

use super::frame::{self, Frame, Kind};
use super::handshake::{PROMISES, SHORT_PROMISES};
use super::lanes::Lanes;
use crate::api::BoxFuture;
use crate::codec::rpc::Append;
use crate::codec::snapshot::Begin;
use crate::types::{GroupId, TypeConfig};

/// Handles the requests that peers send to one group. Each future that it returns runs in a task of its own.
pub(crate) trait RequestHandler: Send + Sync + 'static {
    /// Called for each append request when it arrives, while earlier ones of its stream may still wait.
    fn append_arrived(&self, request: &Append, answers: &Answers);

    /// Called with the first request of each append stream, and the run of the process that has sent it.
    fn stream_opened(&self, _first: &Append, _run: u128) {}

    /// Answers the append requests of one stream in order. The first error ends the stream.
    fn append(self: Arc<Self>, requests: mpsc::Receiver<Append>, answers: Answers) -> BoxFuture<()>;

    /// Answers a request about who leads.
    fn elect(self: Arc<Self>, request: Election, answers: Answers) -> BoxFuture<()>;

    /// Receives a snapshot. `frames` brings its pieces and its end. It closes early if the sender gives up.
    fn snapshot(self: Arc<Self>, begin: Begin, frames: mpsc::Receiver<Frame>, answers: Answers) -> BoxFuture<()>;
}

/// A request about who leads.
pub(crate) enum Election {
    PreVote(VoteRequest<TypeConfig>),
    Vote(VoteRequest<TypeConfig>),
    Transfer(TransferLeaderRequest<TypeConfig>),
}

/// Answers one request of a peer, or one stream of them.
#[derive(Clone)]
pub(crate) struct Answers {
    lanes: Lanes,
    revision: u8,
    group: GroupId,
    request: u64,
}

impl Answers {
    pub(super) fn new(lanes: Lanes, revision: u8, group: GroupId, request: u64) -> Self {
        Self { lanes, revision, group, request }
    }

    /// Whether the peer reads a follower's terms at the end of an answer. Versions before 0.4.0 would reject them.
    pub(crate) fn may_state_terms(&self) -> bool {
        self.revision >= PROMISES
    }

    /// Whether the peer, as a leader, is prepared for a fast failover.
    pub(crate) fn may_promise_briefly(&self) -> bool {
        self.revision >= SHORT_PROMISES
    }

    /// Returns false if the connection has ended.
    pub(crate) fn reply(&self, body: impl FnOnce(&mut BytesMut)) -> bool {
        self.lanes.answer(frame::encode(Kind::Reply, self.group, self.request, body))
    }

    /// Reports a failure with a code of [`frame::code`]. Returns false if the connection has ended.
    pub(crate) fn fail(&self, code: u8, reason: &str) -> bool {
        self.lanes.answer(frame::encode_failure(Kind::Failure, self.group, self.request, code, reason))
    }

    /// For tests: returns answers without a connection, and a function that takes the kinds of the frames sent so far.
    #[cfg(test)]
    pub(crate) fn observed(group: GroupId, request: u64) -> (Self, impl FnMut() -> Vec<u8>) {
        let (lanes, mut queues) = Lanes::new();
        let kinds = move || std::iter::from_fn(|| queues.try_next()).map(|one| one.frame[4]).collect();
        (Self::new(lanes, PROMISES, group, request), kinds)
    }
}
