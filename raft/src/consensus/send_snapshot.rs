//! Sends a snapshot: in pieces, at a limited rate, and resumed after an interruption.
//!
//! The sender releases the parts of its view that the receiver has confirmed, so that writes meanwhile keep no more of
//! the old state in memory than what is still to be sent. Released chunks can't be sent again: if the receiver has lost
//! them, this snapshot ends, and openraft takes the next one from a fresh view.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use openraft::raft::SnapshotResponse;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use crate::api::{READ_AHEAD_CHUNKS, View};
use crate::codec::snapshot::{Resume, put_begin, put_end, put_piece};
use crate::codec::system::SystemState;
use crate::codec::wire::Reader;
use crate::codec::witness::{SETTLED_POSITION, UNSETTLED_POSITION};
use crate::config::CHECKPOINT_STEP_BYTES;
use crate::consensus::checkpoint::Applied;
use crate::consensus::followers::SnapshotProgress;
use crate::consensus::network::Client;
use crate::consensus::state_machine::{Snapshot, StateMachineAdapter};
use crate::integrity::{Integrity, Trust};
use crate::runtime::{self, Instant};
use crate::transport::{Exchange, Kind, Lane, RequestError};
use crate::types::{SnapshotMeta, TypeConfig, Vote};

/// Maximum number of pieces without an answer. The receiver allows more.
const PIECES: usize = 6;
/// No further chunk is encoded in advance from this size on, because requests may wait for the core meanwhile.
const ENCODED_BYTES: usize = 128 << 10;
/// The same for a state that is partly on disk, whose chunks are read together.
const PAGED_ENCODED_BYTES: usize = 2 << 20;
/// An interrupted snapshot is resumed after this pause, in which the transport can usually reconnect.
const RESUME_PAUSE: Duration = Duration::from_millis(200);
/// An interrupted snapshot is abandoned when it makes no progress for this time.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);
/// A piece without an answer for this long is lost.
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);
/// Why a snapshot ends if its state is no longer intact.
const DAMAGED: &str = "this member's data was found to be damaged";

/// A snapshot that is being sent. A view does not list the chunks that it has released, so their ids are kept here.
pub(super) struct Outgoing {
    meta: SnapshotMeta,
    system: SystemState,
    pub(super) header: Vec<u8>,
    view: Arc<dyn View>,
    pub(super) ids: Vec<u128>,
    integrity: Arc<Integrity>,
    /// The view is intact while this holds.
    trust: Trust,
    /// The last chunk that was released. The receiver has it, and all before it.
    released: Option<u128>,
    /// Bytes that the receiver has confirmed since.
    unreleased: usize,
}

impl Outgoing {
    pub(super) async fn new(snapshot: Snapshot, machine: &StateMachineAdapter, trust: Trust) -> Option<Self> {
        let view = snapshot.snapshot.view?;
        let listed = runtime::blocking(move || {
            let ids = view.chunks().map(|(id, _)| id).collect();
            (view, ids)
        });
        let (view, ids) = listed.await.ok()?;
        let view = match machine.memory_limit() {
            Some(limit) => limit.for_slow_reader(view),
            None => view,
        };

        let meta = snapshot.meta;
        let system = snapshot.snapshot.system;
        let integrity = machine.integrity().clone();
        Some(Self { meta, system, header: view.header(), view, ids, integrity, trust, released: None, unreleased: 0 })
    }

    /// Whether the replica has been without damage since the view was taken.
    pub(super) fn is_intact(&self) -> bool {
        self.integrity.holds(self.trust)
    }

    /// Encodes the chunk at this position, and some after it. That takes another thread, because they may be on the
    /// disk.
    pub(super) async fn encode_from(&self, first: usize) -> Result<VecDeque<Vec<u8>>, String> {
        let ids: Vec<u128> = self.ids[first..].iter().take(READ_AHEAD_CHUNKS).copied().collect();
        let view = self.view.clone();
        let integrity = self.integrity.clone();
        let trust = self.trust;

        let encode = move || {
            // The replica may have repaired itself meanwhile. Damage in the state that it has dropped must not start
            // another repair.
            if !integrity.holds(trust) {
                return Err(DAMAGED.to_owned());
            }

            view.read_ahead(&ids);
            let enough_bytes = if view.is_paged() { PAGED_ENCODED_BYTES } else { ENCODED_BYTES };
            let mut chunks = VecDeque::new();
            let mut total = 0;
            for id in ids {
                let mut bytes = Vec::new();
                view.encode(id, &mut bytes);
                total += bytes.len();
                chunks.push_back(bytes);
                if total >= enough_bytes {
                    break;
                }
            }
            view.failure().map_or(Ok(chunks), Err)
        };
        runtime::blocking(encode).await.map_err(|error| error.to_string())?
    }

    /// Records that the receiver has this piece, and releases the part of the view that was sent.
    pub(super) fn confirmed(&mut self, piece: Piece) {
        self.unreleased += piece.bytes;
        // Not for each small chunk: a release visits every database.
        let Some(chunk) = piece.ends.filter(|_| self.unreleased >= CHECKPOINT_STEP_BYTES) else { return };
        // The view was taken for this snapshot alone, so nobody shares it.
        if let Some(view) = Arc::get_mut(&mut self.view) {
            view.release(chunk);
            (self.released, self.unreleased) = (Some(chunk), 0);
        }
    }
}

/// A piece without an answer.
#[derive(Clone, Copy)]
pub(super) struct Piece {
    pub(super) bytes: usize,
    /// The chunk that ends with it.
    pub(super) ends: Option<u128>,
}

impl Client {
    /// Sends a snapshot. If the connection breaks, this resumes it as long as there is progress.
    pub(crate) async fn send_snapshot(
        &self,
        vote: &Vote,
        snapshot: Snapshot,
        sent: &AtomicU64,
    ) -> Result<SnapshotResponse<TypeConfig>, RequestError> {
        if self.is_witness {
            let Snapshot { meta, snapshot } = snapshot;
            drop(snapshot.view);
            let position =
                Applied { last: meta.last_log_id, membership: meta.last_membership, system: snapshot.system };
            return self.send_position(vote, position).await;
        }

        let trust = self.network.machine.integrity().trust();
        let Some(mut outgoing) = Outgoing::new(snapshot, &self.network.machine, trust).await else {
            return Err(RequestError::Rejected(0, "there is no data to send yet".into()));
        };
        let mut moved = Instant::now();
        let mut before = 0;
        loop {
            let error = match self.send_snapshot_once(vote, &mut outgoing, sent).await {
                Err(error @ (RequestError::Unknown(_) | RequestError::NotSent(_))) => error,
                outcome => return outcome,
            };
            let now = sent.load(Relaxed);
            if now > before {
                (moved, before) = (Instant::now(), now);
            }
            if now == 0 || moved.elapsed() >= RESUME_TIMEOUT {
                return Err(error);
            }
            let group = self.network.group;
            tracing::info!(group, to = self.target, bytes = now, %error, "a snapshot was interrupted");
            tokio::time::sleep(RESUME_PAUSE).await;
        }
    }

    /// Sends a snapshot without data to a witness, as a single message.
    ///
    /// The leader finds out whether the position is settled, because a new witness knows no other member. It sends an
    /// unsettled one too: a new leader does not know yet whether the witness lacks anything.
    ///
    /// While a copy is down, the witness gets an earlier position, because the group needs it to commit anything.
    /// openraft then believes that the witness has the later one, which commits nothing: the leader has applied it. The
    /// witness rejects the next entries, and openraft finds its true position, as after a power failure.
    async fn send_position(&self, vote: &Vote, latest: Applied) -> Result<SnapshotResponse<TypeConfig>, RequestError> {
        let settled = self.settled_position(&latest).await;
        let is_settled = settled.is_some();
        let Applied { last, membership, system } = settled.unwrap_or(latest);
        let header = if is_settled { SETTLED_POSITION } else { UNSETTLED_POSITION };

        let mut exchange = self.peer.open(self.network.group, PIECE_TIMEOUT).await?;
        exchange.at_end(Some(Kind::SnapshotCancel));
        exchange
            .send(Lane::Bulk, Kind::SnapshotBegin, |out| {
                put_begin(out, vote, last.as_ref(), &membership, &system, header);
            })
            .await?;

        let answer = answered(&mut exchange).await?;
        let vote = Reader(answer).vote().map_err(|e| RequestError::Unknown(e.to_string()))?;
        Ok(SnapshotResponse::new(vote))
    }

    /// See [`SyncInquiry::settled_position`](super::settled::SyncInquiry::settled_position).
    async fn settled_position(&self, position: &Applied) -> Option<Applied> {
        #[cfg(madsim)]
        if mutants::on(Mutant::WitnessVotesEarly) && position.membership.voter_ids().all(|id| id != self.target) {
            return Some(position.clone());
        }

        // The witness must be able to continue with the entries of this member.
        let purged = self.network.sync_inquiry.log.purged().map(|(index, _)| index);
        let settled = self.network.sync_inquiry.settled_position(position.clone()).await;
        settled.filter(|settled| settled.index() >= purged)
    }

    /// Opens the exchange and sends the beginning. Returns how much the receiver has already.
    async fn begin_snapshot(&self, vote: &Vote, outgoing: &Outgoing) -> Result<(Exchange, Resume), RequestError> {
        let mut exchange = self.peer.open(self.network.group, PIECE_TIMEOUT).await?;
        exchange.at_end(Some(Kind::SnapshotCancel));
        let Outgoing { meta, system, header, .. } = outgoing;
        exchange
            .send(Lane::Bulk, Kind::SnapshotBegin, |out| {
                put_begin(out, vote, meta.last_log_id.as_ref(), &meta.last_membership, system, header);
            })
            .await?;
        let answer = answered(&mut exchange).await?;
        let resume = Resume::read(answer).map_err(|e| RequestError::Unknown(e.to_string()))?;
        Ok((exchange, resume))
    }

    async fn send_snapshot_once(
        &self,
        vote: &Vote,
        outgoing: &mut Outgoing,
        sent: &AtomicU64,
    ) -> Result<SnapshotResponse<TypeConfig>, RequestError> {
        let (mut exchange, resume) = self.begin_snapshot(vote, outgoing).await?;
        let last = outgoing.meta.last_log_id.as_ref().map_or(0, |last| last.index());
        self.network.followers.receives_snapshot(self.target, last);
        // A receiver that has restarted has nothing of the snapshot, and the released chunks can't be sent again.
        if outgoing.released.is_some_and(|released| resume.from <= released) {
            return Err(RequestError::Rejected(0, "the receiver has restarted and needs a newer snapshot".into()));
        }

        let how = match (sent.load(Relaxed), resume.bytes) {
            (0, 0) => "sending a snapshot",
            (_, 0) => "sending a snapshot again from the start",
            _ => "resuming a snapshot",
        };
        tracing::info!(group = self.network.group, to = self.target, bytes = resume.bytes, "{how}");

        let chunks_total = outgoing.ids.len() as u64;
        let mut progress = SnapshotProgress { chunks_done: resume.chunks, chunks_total, bytes_sent: resume.bytes };
        let mut limit = RateLimit::new(self.network.snapshot_rate);
        let mut open: VecDeque<Piece> = VecDeque::new();
        let first = outgoing.ids.partition_point(|id| *id < resume.from);
        let mut encoded = VecDeque::new();
        for at in first..outgoing.ids.len() {
            let id = outgoing.ids[at];
            if encoded.is_empty() {
                encoded = outgoing.encode_from(at).await.map_err(|why| RequestError::Rejected(0, why))?;
            }
            let bytes = encoded.pop_front().unwrap_or_default();
            let mut rest = &bytes[..];
            loop {
                let (piece, after) = rest.split_at(rest.len().min(self.network.piece_bytes));
                rest = after;
                while open.len() >= PIECES {
                    confirm(&mut exchange, &mut open, outgoing).await?;
                }
                exchange
                    .send(Lane::Bulk, Kind::SnapshotPiece, |out| put_piece(out, id, rest.is_empty(), piece))
                    .await?;
                open.push_back(Piece { bytes: piece.len(), ends: rest.is_empty().then_some(id) });
                progress.bytes_sent += piece.len() as u64;
                sent.store(progress.bytes_sent, Relaxed);
                self.network.counters.snapshot_bytes_sent.fetch_add(piece.len() as u64, Relaxed);
                limit.wait(piece.len()).await;
                if rest.is_empty() {
                    break;
                }
            }
            progress.chunks_done += 1;
            self.network.followers.snapshot_progress(self.target, progress);
        }
        while !open.is_empty() {
            confirm(&mut exchange, &mut open, outgoing).await?;
        }
        if !outgoing.is_intact() {
            return Err(RequestError::Rejected(0, DAMAGED.into()));
        }
        let chunks = progress.chunks_done;
        let total = progress.bytes_sent;
        exchange.send(Lane::Bulk, Kind::SnapshotEnd, |out| put_end(out, chunks, total)).await?;
        // No timeout: installing takes as long as the other disk needs, and the connection notices a dead peer.
        let body = exchange.answer().await?;
        exchange.at_end(None);
        let vote = Reader(body).vote().map_err(|e| RequestError::Unknown(e.to_string()))?;
        Ok(SnapshotResponse::new(vote))
    }
}

/// Waits until the receiver has confirmed the oldest piece.
async fn confirm(
    exchange: &mut Exchange,
    open: &mut VecDeque<Piece>,
    outgoing: &mut Outgoing,
) -> Result<(), RequestError> {
    answered(exchange).await?;
    if let Some(piece) = open.pop_front() {
        outgoing.confirmed(piece);
    }
    Ok(())
}

/// Limits the bytes that are sent per second.
pub(crate) struct RateLimit {
    rate: u64,
    begun: Instant,
    sent: u64,
}

impl RateLimit {
    pub(crate) fn new(rate: u64) -> Self {
        Self { rate, begun: Instant::now(), sent: 0 }
    }

    pub(crate) async fn wait(&mut self, bytes: usize) {
        self.sent += bytes as u64;
        if self.rate > 0 {
            let due = self.begun + Duration::from_secs_f64(self.sent as f64 / self.rate as f64);
            let left = due - Instant::now();
            if !left.is_zero() {
                tokio::time::sleep(left).await;
            }
        }
    }
}

async fn answered(exchange: &mut Exchange) -> Result<Bytes, RequestError> {
    match tokio::time::timeout(PIECE_TIMEOUT, exchange.answer()).await {
        Ok(answer) => answer,
        Err(_) => Err(RequestError::Unknown("a piece of the snapshot was not acknowledged in time".into())),
    }
}
