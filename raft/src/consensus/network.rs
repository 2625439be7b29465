//! openraft's network, on top of the transport.
//!
//! An append stream is one exchange on the connection to the peer: requests leave as long as the window allows, and
//! answers come back in their order. The stream ends when openraft has no more requests and each has its answer; the
//! heartbeat waits for that. If the connection breaks it ends with an error, because it is unknown what has arrived.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, Stream, StreamExt};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse,
};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use quorate_storage::wal::{GroupLog, SyncPolicy};

use crate::codec::entry::payload_bytes;
use crate::codec::rpc::{
    AppendAnswer, Terms, put_append, put_transfer, put_vote_request, read_append_answer, read_vote_response,
};
use crate::codec::wire::Malformed;
use crate::consensus::followers::{Followers, Sending};
use crate::consensus::lease::LastContact;
use crate::consensus::own_flush::OwnFlush;
use crate::consensus::paced_input::PacedInput;
use crate::consensus::promise::{BOUND, Promise};
use crate::consensus::settled::SyncInquiry;
use crate::consensus::stand_back::StandBack;
use crate::consensus::state_machine::{Snapshot, SnapshotData, StateMachineAdapter};
use crate::counters::Counters;
use crate::cpu_shortage::EntryInterval;
use crate::events::Event;
use crate::placement::{ReplicaId, number_of};
use crate::runtime::branch::rare;
use crate::runtime::{Instant, sleep};
use crate::transport::{Exchange, HeldPeer, Kind, Lane, RequestError, Transport};
use crate::types::{GroupId, Listing, LogId, MemberId, TypeConfig, Vote};

type RpcError = RPCError<TypeConfig>;

/// Maximum number of requests of one stream without an answer. The receiver allows more.
const WINDOW: usize = 32;
/// Maximum number of bytes in them.
const WINDOW_BYTES: usize = 16 << 20;
/// The pauses after failed requests.
const FIRST_BACKOFF: Duration = Duration::from_millis(10);
const LONGEST_BACKOFF: Duration = Duration::from_millis(200);
/// The pause after a member has refused a snapshot. Each attempt takes a view and lists its chunks, and the causes
/// last: the member is loading its checkpoint, its disk is full, or it is a witness and the position is not settled.
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);
/// How long entries wait for a connection. After each failure, every group tries again at once, but only then can it
/// purge them.
const CONNECTION_TIMEOUT: Duration = Duration::from_millis(500);
/// A vote may take this many election timeouts, because the voter syncs it first. openraft ignores votes for an earlier
/// term.
const VOTE_TIMEOUTS: u32 = 4;
/// Longer than a follower forwards its reads after one has waited in vain.
const CLIENTS_STAY: Duration = Duration::from_millis(500);
/// Why a stream ends after [`Followers::cut_stream`].
const CUT: &str = "the member keeps the leader from purging its log";

/// Creates openraft's clients, and holds what they share.
#[derive(Clone)]
pub(crate) struct Network {
    /// The [key](ReplicaId::key) of this member's replica, and in a [`Client`] that of its target.
    pub(crate) group: GroupId,
    pub(crate) is_dependent: bool,
    pub(crate) transport: Transport,
    /// This member's own log. Its sync policy stands for that of a follower that does not state its own.
    pub(crate) log: GroupLog,
    /// This member's own state.
    pub(crate) machine: StateMachineAdapter,
    pub(crate) sync_inquiry: SyncInquiry,
    pub(crate) followers: Arc<Followers>,
    pub(crate) own_flush: Arc<OwnFlush>,
    pub(crate) last_contact: LastContact,
    pub(crate) interval: Arc<EntryInterval>,
    pub(crate) stand_back: Arc<StandBack>,
    pub(crate) promise: Arc<Promise>,
    pub(crate) counters: Arc<Counters>,
    /// Bytes of a snapshot in one message.
    pub(crate) piece_bytes: usize,
    /// Maximum bytes of snapshots per second; 0: unlimited.
    pub(crate) snapshot_rate: u64,
}

impl Network {
    /// The time between entries, by which the pauses of a member's stream grow (`paced_input.rs`). Zero for a member
    /// whose clients wait for it to apply entries. The member has just acknowledged the entries up to `acknowledged`.
    fn interval_for(&self, member: MemberId, acknowledged: LogId) -> Duration {
        // Beside apply threads, the consensus thread limits the writes of all groups, and most of its work is for
        // messages. But if the leader's own disk lags, commits need every follower: a pause would then lengthen the
        // commits, and so itself.
        let mut interval = self.interval.get();
        if self.transport.apply_threads().are_active() && self.own_flush.has_reported(acknowledged) {
            interval = interval.max(self.interval.unpaced());
        }

        if interval.is_zero() || self.followers.has_served_within(member, CLIENTS_STAY) {
            Duration::ZERO
        } else {
            interval
        }
    }

    /// The placement number in [`Network::group`].
    fn replica(&self) -> u32 {
        ReplicaId::of_key(self.group).number
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: MemberId, node: &Arc<Listing>) -> Client {
        let number = if self.is_dependent { number_of(node) } else { 0 };
        let group = ReplicaId { number, ..ReplicaId::of_key(self.group) }.key();
        Client {
            network: Arc::new(Network { group, ..self.clone() }),
            target,
            peer: self.transport.hold(target, node),
            is_witness: node.is_witness,
            lane: Lane::Log,
        }
    }

    async fn new_heartbeat_client(&mut self, target: MemberId, node: &Arc<Listing>) -> Client {
        // Heartbeats overtake queued entries, because they only show that the leader is alive.
        Client { lane: Lane::Urgent, ..self.new_client(target, node).await }
    }
}

/// openraft's client for one member.
pub(crate) struct Client {
    pub(crate) network: Arc<Network>,
    pub(crate) target: MemberId,
    /// Held, because openraft knows a member earlier and longer than the directory does.
    pub(crate) peer: HeldPeer,
    /// The target gets snapshots without data.
    pub(crate) is_witness: bool,
    /// All requests of a stream take one lane, so that they can't overtake each other.
    lane: Lane,
}

fn unreachable(error: &RequestError) -> RpcError {
    RPCError::Unreachable(Unreachable::new(error))
}

fn malformed(error: &Malformed) -> RpcError {
    RPCError::Network(NetworkError::new(error))
}

/// An append stream that is open.
struct AppendStream<S> {
    network: Arc<Network>,
    target: MemberId,
    vote: Option<Vote>,
    exchange: Exchange,
    input: PacedInput<S>,
    lane: Lane,
    /// The requests without an answer: when each was sent, and its size.
    open: std::collections::VecDeque<(Instant, usize)>,
    open_bytes: usize,
    input_ended: bool,
    ended: bool,
}

impl<S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin> AppendStream<S> {
    async fn next(&mut self) -> Option<Result<AppendAnswer, RpcError>> {
        loop {
            if self.ended || (self.input_ended && self.open.is_empty()) {
                return None;
            }
            let room = self.open.len() < WINDOW && self.open_bytes < WINDOW_BYTES;
            let request = tokio::select! {
                biased;
                answer = self.exchange.answer(), if !self.open.is_empty() => return Some(self.read(answer)),
                request = self.input.next(&self.network.log), if room && !self.input_ended => request,
            };
            self.input_ended = request.is_none();
            if let Some(request) = request
                && let Err(error) = self.send(request).await
            {
                return Some(Err(error));
            }
        }
    }

    /// Takes the answer to the oldest open request.
    fn read(&mut self, answer: Result<Bytes, RequestError>) -> Result<AppendAnswer, RpcError> {
        let (sent, bytes) = self.open.pop_front().unwrap_or_else(|| (Instant::now(), 0));
        self.open_bytes -= bytes;
        let result = match answer {
            Ok(body) => read_append_answer(body)
                .map_err(|e| malformed(&e))
                .and_then(|(answer, terms)| self.check(answer, terms, sent)),
            Err(error) => {
                self.network.followers.request_failed(self.target, &error);
                Err(unreachable(&error))
            }
        };
        // An error ends the stream on the other side, too.
        self.ended = !matches!(result, Ok(Ok(_)));
        result
    }

    async fn send(&mut self, mut request: AppendEntriesRequest<TypeConfig>) -> Result<(), RpcError> {
        self.vote = Some(request.vote);
        // Invariant: a follower never applies an entry before the leader. Otherwise a client that has seen its effect
        // on the follower could miss it in the next read, which the leader serves. The next message reports the rest.
        let applied = self.network.machine.last_applied();
        if applied < request.leader_commit && request.entries.is_empty() {
            self.network.followers.lack_commit.store(true, Relaxed);
        }
        request.leader_commit = request.leader_commit.min(applied);
        let bytes = request.entries.iter().map(payload_bytes).sum();
        let began = Instant::now();
        let sent = self.exchange.send_pieces(self.lane, Kind::Append, move |out| put_append(out, &request)).await;
        if let Err(error) = sent {
            self.ended = true;
            return Err(unreachable(&error));
        }
        self.open.push_back((began, bytes));
        self.open_bytes += bytes;
        Ok(())
    }

    /// Checks whether the member still has what it had acknowledged. openraft assumes that this cannot happen, but a
    /// leader must not fail because another member has lost its disk.
    fn check(&mut self, answer: AppendAnswer, terms: Option<Terms>, sent: Instant) -> Result<AppendAnswer, RpcError> {
        let Some(vote) = self.vote else { return Ok(answer) };
        // Even if its log conflicts, the member has accepted this leader.
        if matches!(answer, Ok(_) | Err(AppendError::Conflict { .. })) {
            self.network.last_contact.record(
                self.target,
                vote,
                sent,
                terms.map_or(Duration::ZERO, |terms| terms.promise),
            );
        }
        if !terms.map_or_else(|| self.network.log.sync_policy() == SyncPolicy::Always, |terms| terms.syncs) {
            self.network.followers.syncs_later(self.target, vote);
        }
        match &answer {
            Ok(Some(id)) => {
                self.network.own_flush.acknowledged(*id);
                self.network.followers.matches(self.target, self.network.replica(), vote, id.index());
                self.input.is_spare = self.network.followers.is_spare(self.target, vote, id.index());
                self.input.interval = self.network.interval_for(self.target, *id);
            }
            Err(AppendError::Conflict { log_id: at, .. }) => {
                if let Some(is_news) =
                    self.network.followers.conflicts(self.target, self.network.replica(), vote, at.index())
                {
                    let reason = format!(
                        "member {} no longer has entry {} that it had acknowledged: its disk has lost data; remove \
                         it, empty its data directory and let it join again",
                        self.target,
                        at.index()
                    );
                    if is_news {
                        tracing::error!(member = self.target, "{reason}");
                    }
                    return Err(unreachable(&RequestError::Rejected(0, reason)));
                }
            }
            _ => {}
        }
        Ok(answer)
    }
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendAnswer, RpcError> {
        let input = futures_util::stream::iter([rpc]);
        let mut output = self.stream_append(input, option).await?;
        let ended = || Err(RPCError::Network(NetworkError::from_string("the stream ended without an answer")));
        output.next().await.unwrap_or_else(ended)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendAnswer, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let wait = if self.lane == Lane::Log { CONNECTION_TIMEOUT } else { option.soft_ttl() };
            let opened = self.peer.open(self.network.group, wait).await;
            let mut exchange = opened.map_err(|error| unreachable(&error))?;
            exchange.at_end(Some(Kind::AppendEnd));
            let stream = AppendStream {
                network: self.network.clone(),
                target: self.target,
                vote: None,
                exchange,
                input: PacedInput::new(input),
                lane: self.lane,
                open: std::collections::VecDeque::new(),
                open_bytes: 0,
                input_ended: false,
                ended: false,
            };
            let output = futures_util::stream::unfold(Box::new(stream), |mut stream| async move {
                stream.next().await.map(|item| (item, stream))
            });
            // openraft sends no further heartbeat before this one has ended.
            if self.lane == Lane::Urgent {
                return Ok(output.take_until(sleep(option.hard_ttl())).boxed());
            }
            let mut output = output.boxed();
            let mut cut = rare(self.network.followers.stream_cut(self.target)).fuse();
            let until_cut = futures_util::stream::poll_fn(move |cx| match output.poll_next_unpin(cx) {
                Poll::Pending => {
                    cut.poll_unpin(cx).map(|()| Some(Err(unreachable(&RequestError::Unknown(CUT.into())))))
                }
                ready => ready,
            });
            Ok(until_cut.boxed())
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let timeout = option.hard_ttl() * VOTE_TIMEOUTS;
        #[cfg(madsim)]
        let timeout = if mutants::on(Mutant::LateVoteIgnored) { option.hard_ttl() } else { timeout };
        self.ask_vote(Kind::Vote, &rpc, timeout).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let Network { log, machine, stand_back, promise, .. } = &*self.network;
        if promise.binds() {
            return Err(RPCError::Network(NetworkError::from_string(BOUND)));
        }
        let backlog = log.last_index().unwrap_or(0).saturating_sub(machine.applied_index().unwrap_or(0));
        if stand_back.withholds_request(rpc.vote.leader_id().term, backlog, Instant::now()) {
            return Err(RPCError::Network(NetworkError::from_string("this member lets the others try first")));
        }
        self.ask_vote(Kind::PreVote, &rpc, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let attempt = async {
            let result = self.attempt_snapshot(vote, snapshot).await;
            if result.as_ref().is_err_and(|error| error.refusal().is_some()) {
                sleep(REFUSAL_PAUSE).await;
            }
            result
        };

        tokio::select! {
            biased;
            closed = cancel => {
                tracing::debug!(group = self.network.group, to = self.target, "a snapshot is no longer needed");
                Err(StreamingError::Closed(closed))
            }
            result = attempt => result.map_err(|error| StreamingError::Unreachable(Unreachable::new(&error))),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<openraft::raft::TransferLeaderResponse<TypeConfig>, RpcError> {
        self.peer
            .ask(Lane::Urgent, Kind::Transfer, self.network.group, option.hard_ttl(), |out| put_transfer(out, &req))
            .await
            .map(|_| Ok(()))
            .map_err(|error| unreachable(&error))
    }

    fn backoff(&self) -> Option<Backoff> {
        let transport = self.network.transport.clone();
        let target = self.target;
        // Only a member that rejects requests gets longer pauses. One that returns needs its entries at once.
        let next = move |pause: &Duration| {
            Some(if transport.is_connected(target) { (*pause * 2).min(LONGEST_BACKOFF) } else { FIRST_BACKOFF })
        };
        // Such a member still accepts requests without entries, and each success restarts the pauses.
        let first = if self.network.followers.disk_trouble(target).is_some() { LONGEST_BACKOFF } else { FIRST_BACKOFF };
        Some(Backoff::new(std::iter::successors(Some(first), next)))
    }
}

impl Client {
    /// Sends a snapshot, and records and logs the outcome.
    async fn attempt_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<TypeConfig>, RequestError> {
        let network = &self.network;
        let target = self.target;
        // A witness may get an earlier position. Its conflict at this one must not count as a loss of data.
        let last = snapshot.meta.last_log_id.filter(|_| !self.is_witness);

        let mut sending = Sending::new(&network.followers, target);
        let sent = AtomicU64::new(0);
        let result = self.send_snapshot(&vote, snapshot, &sent).await;
        let bytes = sent.load(Relaxed);

        match &result {
            Ok(response) => {
                sending.installed();
                if let Some(last) = last.filter(|_| response.vote == vote) {
                    network.followers.matches(target, network.replica(), vote, last.index());
                }
                network.counters.snapshots_sent.fetch_add(1, Relaxed);
                network.counters.emit(Event::SnapshotSent { to: target, bytes });
                tracing::debug!(group = network.group, to = target, bytes, "snapshot sent and installed");
            }
            Err(error) => {
                if network.followers.snapshot_failed(target, error) {
                    tracing::warn!(group = network.group, to = target, bytes, %error, "cannot send a snapshot");
                }
            }
        }
        result
    }

    async fn ask_vote(
        &self,
        kind: Kind,
        request: &VoteRequest<TypeConfig>,
        timeout: Duration,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let body: Bytes = self
            .peer
            .ask(Lane::Urgent, kind, self.network.group, timeout, |out| put_vote_request(out, request))
            .await
            .map_err(|error| unreachable(&error))?;
        read_vote_response(body).map_err(|e| malformed(&e))
    }
}
