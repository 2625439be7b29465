//! Sends the reads of many sessions to the leader in one request, while this member has no usable replica.
//!
//! One *batch* is in flight, and the next one grows meanwhile. So that no client delays the others, the leader waits
//! only until its leadership is confirmed, and answers only the quick reads. A session whose reads the batch has not
//! answered forwards them alone. After a batch has failed, all sessions do so for a while.
//!
//! The response has a *head* for each unit, and then the replies of all units in their order. A head consists of two
//! big-endian `u32`: how many commands have run (0 if the unit must be forwarded alone), and the size of their replies.

use std::sync::OnceLock;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_common::config::ReadMode;
use quorate_keyspace::Moment;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::reads::{Quick, reads_of_unit};
use super::wire::{Request, Response};
use super::{ANSWER_BYTES, Executor, ReadReplies, joined};

/// Maximum number of units in a batch, and of those that wait for the next batch.
const MAX_UNITS: usize = 1024;
/// A larger unit gains little from a batch.
const MAX_UNIT_BYTES: usize = 4 << 10;
/// The leader runs no further unit of a batch once the replies have this size.
const REPLY_BYTES: usize = 4 * ANSWER_BYTES;
/// How long a batch waits for the leader's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long sessions forward their reads alone after a batch has failed.
const ALONE_FOR: Duration = Duration::from_secs(1);
/// The size of a unit's head in the response.
const HEAD_BYTES: usize = 4 + 4;

/// The reads of one session, while they wait for the next batch.
pub(super) struct QueuedReads {
    mode: ReadMode,
    unit: Bytes,
    /// See [`Request::Read`].
    no_memory: bool,
    /// Dropping this without an answer makes the session forward its reads alone.
    session: oneshot::Sender<ReadReplies>,
}

/// The queue of [`Executor::send_read_batches`]. Unset until that task has started.
pub(super) type Queue = OnceLock<mpsc::Sender<QueuedReads>>;

impl Executor {
    /// Runs a unit of reads with the next batch. `None` if the caller must forward it alone.
    pub(super) async fn read_in_batch(&self, mode: ReadMode, unit: &Bytes, no_memory: bool) -> Option<ReadReplies> {
        let queue = self.read_batches.get()?;
        if unit.len() > MAX_UNIT_BYTES {
            return None;
        }

        let (session, answer) = oneshot::channel();
        queue.try_send(QueuedReads { mode, unit: unit.clone(), no_memory, session }).ok()?;
        answer.await.ok()
    }

    /// The task that sends one batch after the other. Runs until the shard closes.
    pub(crate) async fn send_read_batches(&self) {
        let (sender, mut queue) = mpsc::channel(MAX_UNITS);
        let _ = self.read_batches.set(sender);

        while let Some(first) = queue.recv().await {
            // The yield lets the reads of other ready connections join the batch.
            tokio::task::yield_now().await;
            let others = std::iter::from_fn(|| queue.try_recv().ok());
            let batch = std::iter::once(first).chain(others).take(MAX_UNITS).collect();

            let has_response = self.send_read_batch(batch).await;
            if !has_response {
                // The next batch would probably fail too, and only delay its reads. Dropped reads return to their
                // sessions at once.
                let drop_all = async { while queue.recv().await.is_some() {} };
                let _ = timeout(ALONE_FOR, drop_all).await;
            }
        }
    }

    /// Sends one batch, and passes the replies to each unit on to its session. Returns whether the leader has
    /// responded.
    async fn send_read_batch(&self, batch: Vec<QueuedReads>) -> bool {
        let all_accept_lease = batch.iter().all(|reads| reads.mode == ReadMode::Lease);
        let mode = if all_accept_lease { ReadMode::Lease } else { ReadMode::Quorum };
        let (units, sessions): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|reads| ((reads.unit, reads.no_memory), reads.session)).unzip();
        let Some(answers) = self.ask_for_reads(units.len(), &Request::Reads(mode, units)).await else { return false };

        for (session, answer) in sessions.into_iter().zip(answers) {
            if answer.commands > 0 {
                // A copy, so that a slow client does not keep the replies of others in memory.
                let replies = vec![answer.replies.concat().into()];
                let _ = session.send(ReadReplies { replies, ..answer });
            }
        }
        true
    }

    /// Sends the leader a [`Request::Reads`] or [`Request::FastReads`] with this many units, and returns the result of
    /// each. `None` if no other member leads, or if no valid response arrives in time. Both requests have the same
    /// response. `FastReads` is for a few commands that take constant time.
    pub(super) async fn ask_for_reads(&self, units: usize, request: &Request) -> Option<Vec<ReadReplies>> {
        let leader = self.leader_elsewhere()?;
        let response = self.group.ask_unless(leader, request, RESPONSE_TIMEOUT, self.group.lost(leader)).await;
        let Ok(Response::Done { revision, replies, .. }) = response else { return None };

        // Clients are about to see this revision, so the change log must order their later writes after it.
        self.engine.raise_floor(revision);

        let whole = joined(replies);
        let (mut heads, mut rest) = whole.split_at_checked(units * HEAD_BYTES)?;
        let mut answers = Vec::with_capacity(units);
        for _ in 0..units {
            let commands = heads.get_u32();
            let reply_bytes = heads.get_u32() as usize;
            let replies = whole.slice_ref(rest.split_off(..reply_bytes)?);

            // An unanswered unit is counted when its session forwards it.
            self.metrics.proxied.add(u64::from(commands > 0));
            answers.push(ReadReplies { commands, replies: vec![replies], revision: Some(revision) });
        }
        Some(answers)
    }

    /// The leader's response to a batch. Each unit comes with its flag `no_memory`. The caller has confirmed that this
    /// member leads.
    pub(super) async fn answer_read_batch(&self, units: Vec<(Bytes, bool)>) -> Response {
        let mut heads = BytesMut::with_capacity(units.len() * HEAD_BYTES);
        let mut replies = BytesMut::new();
        // Taken before the reads, because the response promises a lower bound for what they have seen.
        let revision = self.revision();

        // The batch shares its thread, so it yields whenever it has used the work budget of one quick read.
        // Only the steps of that budget matter here, and they do not depend on the arguments.
        let steps_per_turn = self.engine.quick(0, false).steps;
        let mut steps = 0;

        for (unit, no_memory) in &units {
            // `View::read_unit_into` expects an empty buffer, so the units cannot share one.
            let mut out = ReplyBuf::new(Proto::Resp2);
            let mut commands = 0;
            if replies.len() < REPLY_BYTES {
                // Only this callback sees the moment of the reads, so it also counts their work.
                let is_current = |moment: &Moment| {
                    steps += moment.steps().max(1);
                    moment.hidden() == 0 && self.group.is_leader()
                };
                match self.read_quickly(&mut reads_of_unit(unit, !no_memory, &mut out), is_current) {
                    Quick::Answered(answered) => commands = answered,
                    // The unit may have used its whole budget before it gave up.
                    Quick::Long => steps += steps_per_turn,
                    Quick::Unconfirmed => {}
                }
            }

            heads.put_u32(commands);
            heads.put_u32(out.bytes().len() as u32);
            replies.put_slice(out.bytes());

            if steps >= steps_per_turn {
                steps = 0;
                tokio::task::yield_now().await;
            }
        }

        // The heads have the numbers of commands, so `answered` means nothing here.
        Response::Done { answered: u32::MAX, revision, replies: vec![heads.freeze(), replies.freeze()] }
    }
}
