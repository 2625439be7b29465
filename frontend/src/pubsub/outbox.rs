//! The messages for one other member.
//!
//! One call is in progress at a time, so messages arrive in order. The next call carries all messages that were
//! published meanwhile.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_common::memory::local::Charge;
use quorate_common::metrics::Metrics;
use quorate_raft::{CallError, MemberId, Node, ServiceId, blocking, spawn};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};

use super::wire;

/// How long publishers wait for the number of receivers on a member.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum duration of a call. The connection detects an unreachable member earlier.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long messages wait for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);
/// Pause before a member that does not answer is called again.
const PAUSE: Duration = Duration::from_millis(50);
/// Maximum size of the messages that wait for a member.
const WAITING_BYTES: usize = 32 << 20;
/// Nor may they take more than one of this many parts of the local account.
const ACCOUNT_PARTS: usize = 8;
/// Maximum size of the messages in one call, unless those of a single publisher are larger. It also bounds how long the
/// member takes to deliver them: it must answer within [`ANSWER_TIMEOUT`].
const CALL_BYTES: usize = 1 << 20;
/// Approximate memory of a message in addition to its bytes, here and on the other member.
pub(super) const MESSAGE_BYTES: usize = 256;

/// The messages of one batch of publishers: encoded, and the waiting receiver of the answer.
struct Item {
    messages: Bytes,
    count: usize,
    /// See [`Request::Publish`](wire::Request::Publish).
    after: u64,
    answer: oneshot::Sender<Vec<usize>>,
}

impl Item {
    /// Approximate memory.
    fn bytes(&self) -> usize {
        self.messages.len() + self.count * MESSAGE_BYTES
    }
}

#[derive(Default)]
struct Queue {
    items: VecDeque<Item>,
    bytes: usize,
    /// The member does not respond, so no publisher waits for it.
    is_silent: bool,
    /// The member has left the group.
    is_closed: bool,
}

/// See the module's documentation.
pub(super) struct Outbox {
    queue: Mutex<Queue>,
    wake: Notify,
    metrics: Arc<Metrics>,
    /// Follows the size of the queue, under its lock.
    charge: Charge,
}

impl Outbox {
    /// Starts to send what is pushed.
    pub(super) fn start(node: Node, to: MemberId, service: ServiceId, metrics: Arc<Metrics>) -> Arc<Self> {
        let outbox = Arc::new(Self::new(metrics));
        spawn(outbox.clone().run(node, to, service));
        outbox
    }

    fn new(metrics: Arc<Metrics>) -> Self {
        Self { queue: Mutex::default(), wake: Notify::new(), charge: metrics.local.shared_charge(), metrics }
    }

    /// Adds messages. Returns a channel for their numbers of receivers, or `None` if the caller must not wait for them.
    pub(super) fn push(&self, messages: Bytes, count: usize, after: u64) -> Option<oneshot::Receiver<Vec<usize>>> {
        let mut queue = self.queue.lock();
        if queue.is_closed {
            return None;
        }
        if queue.bytes > WAITING_BYTES.min(self.charge.share(ACCOUNT_PARTS)) {
            self.metrics.messages_lost.add(count as u64);
            return None;
        }
        let (answer, receivers) = oneshot::channel();
        let item = Item { messages, count, after, answer };
        queue.bytes += item.bytes();
        self.charge.set(queue.bytes);
        queue.items.push_back(item);
        let is_silent = queue.is_silent;
        drop(queue);
        self.wake.notify_one();
        (!is_silent).then_some(receivers)
    }

    /// Sends nothing more, and releases all publishers that wait.
    pub(super) fn close(&self) {
        let mut queue = self.queue.lock();
        queue.is_closed = true;
        queue.items.clear();
        queue.bytes = 0;
        self.charge.set(0);
        drop(queue);
        self.wake.notify_one();
    }

    /// Returns whether the member does not answer.
    pub(super) fn is_silent(&self) -> bool {
        self.queue.lock().is_silent
    }

    /// Releases all publishers that wait for the member.
    fn set_silent(&self) {
        let mut queue = self.queue.lock();
        queue.is_silent = true;
        for item in &mut queue.items {
            item.answer = oneshot::channel().0;
        }
    }

    /// Drops all messages, because the member cannot be reached. Returns their number.
    fn lose(&self) -> usize {
        let mut queue = self.queue.lock();
        queue.is_silent = true;
        queue.bytes = 0;
        self.charge.set(0);
        queue.items.drain(..).map(|item| item.count).sum()
    }

    /// Waits for messages. An empty call shows when a silent member answers again. Returns `None` at the end.
    async fn next(&self) -> Option<Vec<Item>> {
        loop {
            let is_silent = {
                let mut queue = self.queue.lock();
                if queue.is_closed {
                    return None;
                }
                let (mut items, mut bytes) = (Vec::new(), 0);
                while let Some(next) = queue.items.front()
                    && (items.is_empty() || bytes + next.bytes() <= CALL_BYTES)
                {
                    bytes += next.bytes();
                    items.extend(queue.items.pop_front());
                }
                queue.bytes -= bytes;
                debug_assert!(
                    !queue.items.is_empty() || queue.bytes == 0,
                    "invariant: an empty outbox counts no bytes"
                );
                self.charge.set(queue.bytes);
                if !items.is_empty() {
                    return Some(items);
                }
                queue.is_silent
            };
            if is_silent {
                sleep(PAUSE).await;
                return Some(Vec::new());
            }
            self.wake.notified().await;
        }
    }

    async fn run(self: Arc<Self>, node: Node, to: MemberId, service: ServiceId) {
        while let Some(mut items) = self.next().await {
            let after = items.iter().map(|item| item.after).max().unwrap_or(0);
            // Such an item is alone in its call.
            let large = items.first().map(|item| item.messages.clone()).filter(|messages| messages.len() > CALL_BYTES);
            let body = match large {
                Some(messages) => blocking(move || wire::encode_publish(after, std::iter::once(&messages))).await,
                None => Ok(wire::encode_publish(after, items.iter().map(|item| &item.messages))),
            };
            // The process is ending.
            let Ok(body) = body else { return self.close() };
            let (count, began) = (items.iter().map(|item| item.count).sum::<usize>(), Instant::now());
            let answer = loop {
                let mut call = pin!(node.call(to, service, body.clone(), CALL_TIMEOUT));
                let called = tokio::select! {
                    biased;
                    called = &mut call => called,
                    () = sleep(ANSWER_TIMEOUT) => {
                        items.clear();
                        self.set_silent();
                        call.await
                    }
                };
                match called {
                    Ok(answer) => break Some(answer),
                    // Certainly not delivered.
                    Err(CallError::NotSent(_)) if began.elapsed() < CONNECT_TIMEOUT => sleep(PAUSE).await,
                    Err(_) => break None,
                }
            };
            match answer {
                None => self.metrics.messages_lost.add((count + self.lose()) as u64),
                Some(answer) => {
                    self.queue.lock().is_silent = false;
                    let mut counts = wire::decode_counts(&answer);
                    for Item { count, answer, .. } in items {
                        // The publisher may have stopped waiting.
                        let _ = answer.send(counts.by_ref().take(count).collect());
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_closed_outbox_releases_its_publishers() {
        let outbox = Outbox::new(Arc::new(Metrics::new(Vec::new())));
        let before = outbox.push(Bytes::from_static(b"x"), 1, 0).unwrap();
        outbox.close();
        // The publisher owns the outbox too, so the queue is never dropped.
        assert!(before.await.is_err());
        assert!(outbox.push(Bytes::from_static(b"x"), 1, 0).is_none());
        assert!(outbox.next().await.is_none());
    }

    #[test]
    fn messages_beyond_the_limit_count_as_lost() {
        let outbox = Outbox::new(Arc::new(Metrics::new(Vec::new())));
        outbox.push(vec![0; WAITING_BYTES].into(), 1, 0).unwrap();
        assert!(outbox.push(Bytes::from_static(b"x"), 3, 0).is_none());
        assert_eq!(outbox.metrics.messages_lost.get(), 3);
    }
}
