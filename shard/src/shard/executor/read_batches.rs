//! Sends the reads of many sessions to the leader in one request, while this member has no usable replica.
//!
//! One batch is in flight, and the next one grows meanwhile. The leader waits only for its lease, and answers the quick
//! reads. The session forwards any other read alone, and also all reads of a batch that fails, and for a while after it.

use std::sync::OnceLock;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_keyspace::Moment;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::reads::{Quick, reads_of_unit};
use super::wire::{Request, Response};
use super::{ANSWER_BYTES, Executor, ReadReplies, joined};

/// Maximum number of reads that wait for the next batch.
const READS: usize = 1024;
/// A larger unit gains little from a batch.
const UNIT_BYTES: usize = 4 << 10;
/// The leader runs no further read of a batch once the replies have this size.
const REPLY_BYTES: usize = 4 * ANSWER_BYTES;
/// How long a batch waits for the leader's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long reads go alone after a batch has failed.
const ALONE_FOR: Duration = Duration::from_secs(1);
/// A response begins with two numbers for each read: how many commands have run, and the size of their replies.
const HEAD_BYTES: usize = 4 + 4;

/// An element of [`Request::Reads`], and the session that waits for it.
type Waiting = ((Bytes, bool), oneshot::Sender<ReadReplies>);

/// The queue of [`Executor::send_read_batches`].
pub(super) type Queue = OnceLock<mpsc::Sender<Waiting>>;

impl Executor {
    /// Runs a unit of reads with the next batch. `None` if it must be forwarded alone.
    pub(super) async fn read_in_batch(&self, unit: &Bytes, no_memory: bool) -> Option<ReadReplies> {
        let (queue, (session, answer)) = (self.read_batches.get()?, oneshot::channel());
        (unit.len() <= UNIT_BYTES).then(|| queue.try_send(((unit.clone(), no_memory), session)).ok())??;
        answer.await.ok()
    }

    /// Runs until the shard closes.
    pub(crate) async fn send_read_batches(&self) {
        let (queue, mut waiting) = mpsc::channel(READS);
        let _ = self.read_batches.set(queue);
        while let Some(first) = waiting.recv().await {
            // Lets the reads of other ready connections join.
            tokio::task::yield_now().await;
            let others = std::iter::from_fn(|| waiting.try_recv().ok());
            if self.send_read_batch(std::iter::once(first).chain(others).take(READS).unzip()).await.is_none() {
                let _ = timeout(ALONE_FOR, async { while waiting.recv().await.is_some() {} }).await;
            }
        }
    }

    async fn send_read_batch(
        &self,
        (reads, sessions): (Vec<(Bytes, bool)>, Vec<oneshot::Sender<ReadReplies>>),
    ) -> Option<()> {
        for (session, answer) in
            sessions.into_iter().zip(self.ask_for_reads(reads.len(), &Request::Reads(reads)).await?)
        {
            if answer.commands > 0 {
                // A copy, so that a slow client does not keep the replies of others in memory.
                let _ = session.send(ReadReplies { replies: vec![answer.replies.concat().into()], ..answer });
            }
        }
        Some(())
    }

    /// Sends [`Request::Reads`] to another member that leads. Returns the result of each unit.
    pub(super) async fn ask_for_reads(&self, units: usize, reads: &Request) -> Option<Vec<ReadReplies>> {
        let leader = self.leader_elsewhere()?;
        let answer = self.group.ask_unless(leader, reads, RESPONSE_TIMEOUT, self.group.lost(leader)).await;
        let Ok(Response::Done { revision, replies, .. }) = answer else { return None };
        self.engine.raise_floor(revision);

        let whole = joined(replies);
        let (mut heads, mut rest) = whole.split_at_checked(units * HEAD_BYTES)?;
        let next = |_| {
            let (commands, replies) = (heads.get_u32(), rest.split_off(..heads.get_u32() as usize)?);
            self.metrics.proxied.add(u64::from(commands > 0));
            Some(ReadReplies { commands, replies: vec![whole.slice_ref(replies)], revision: Some(revision) })
        };
        (0..units).map(next).collect()
    }

    /// This member's response to [`Request::Reads`], once it has confirmed that it leads.
    pub(super) async fn answer_read_batch(&self, units: Vec<(Bytes, bool)>) -> Response {
        let (mut heads, mut replies) = (BytesMut::with_capacity(units.len() * HEAD_BYTES), BytesMut::new());
        let (revision, turn, mut steps) = (self.revision(), self.engine.quick(0, false).steps, 0);
        for (unit, no_memory) in &units {
            // Each unit needs an empty buffer.
            let (mut out, mut commands) = (ReplyBuf::new(Proto::Resp2), 0);
            let is_current = |moment: &Moment| {
                steps += moment.steps().max(1);
                moment.hidden() == 0 && self.group.is_leader()
            };
            if replies.len() < REPLY_BYTES {
                match self.read_quickly(&mut reads_of_unit(unit, !no_memory, &mut out), is_current) {
                    Quick::Answered(answered) => commands = answered,
                    Quick::Long => steps += turn,
                    Quick::Unconfirmed => {}
                }
            }
            heads.put_u32(commands);
            heads.put_u32(out.bytes().len() as u32);
            replies.put_slice(out.bytes());
            if steps >= turn {
                steps = 0;
                tokio::task::yield_now().await;
            }
        }
        Response::Done { answered: u32::MAX, revision, replies: vec![heads.freeze(), replies.freeze()] }
    }
}
