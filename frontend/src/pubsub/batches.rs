//! Joins the messages of concurrent publishers, so that each subscriber gets them in one write, and each member in one
//! call.
//!
//! The first publisher of a batch waits for others, and publishes for all.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_common::hub::Message;
use quorate_raft::gather;
use tokio::sync::oneshot;

use super::outbox::MESSAGE_BYTES;
use super::wire::encoded_len;

/// Maximum size of a batch, unless the messages of its first publisher are larger.
const BATCH_BYTES: usize = 256 << 10;

struct Batch<T> {
    messages: Vec<Message>,
    bytes: usize,
    /// The publishers after the first, each with the number of its messages.
    others: Vec<(usize, oneshot::Sender<Vec<T>>)>,
}

/// See the module's documentation. `T` is the result for a message.
pub(super) struct Batches<T> {
    /// The latest batch, until its first publisher takes it or is dropped.
    open: Mutex<Weak<Mutex<Option<Batch<T>>>>>,
}

impl<T> Default for Batches<T> {
    fn default() -> Self {
        Self { open: Mutex::default() }
    }
}

impl<T> Batches<T> {
    /// Returns a result for each message. The first publisher of the batch gets them from `publish`.
    ///
    /// `None` if the first publisher was dropped: subscribers may have got the messages or not.
    pub(super) async fn join<F: Future<Output = Vec<T>>>(
        &self,
        messages: Vec<Message>,
        publish: impl FnOnce(Vec<Message>) -> F,
    ) -> Option<Vec<T>> {
        let (count, bytes) = (messages.len(), messages.iter().map(|one| encoded_len(one) + MESSAGE_BYTES).sum());
        let messages = match self.add(messages, bytes) {
            Ok(results) => return results.await.ok(),
            Err(messages) => messages,
        };
        let batch = Arc::new(Mutex::new(Some(Batch { messages, bytes, others: Vec::new() })));
        *self.open.lock() = Arc::downgrade(&batch);
        gather(|| batch.lock().as_ref().map_or(0, |batch| batch.bytes as u64)).await;
        let Batch { messages, others, .. } = batch.lock().take()?;
        let mut results = publish(messages).await.into_iter();
        let own = results.by_ref().take(count).collect();
        for (count, publisher) in others {
            // It may have stopped waiting.
            let _ = publisher.send(results.by_ref().take(count).collect());
        }
        Some(own)
    }

    /// Adds messages to the open batch. Returns them if there is none with enough room.
    fn add(&self, messages: Vec<Message>, bytes: usize) -> Result<oneshot::Receiver<Vec<T>>, Vec<Message>> {
        let Some(open) = self.open.lock().upgrade() else { return Err(messages) };
        let mut open = open.lock();
        let Some(batch) = open.as_mut().filter(|batch| batch.bytes + bytes <= BATCH_BYTES) else {
            return Err(messages);
        };
        let (publisher, results) = oneshot::channel();
        batch.others.push((messages.len(), publisher));
        batch.messages.extend(messages);
        batch.bytes += bytes;
        Ok(results)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;

    /// Publishes payloads of these sizes. Each result is the size, and the number of messages in its batch.
    async fn publish(batches: &Batches<(usize, usize)>, sizes: &[usize]) -> Option<Vec<(usize, usize)>> {
        let message = |size: &usize| Message { sharded: false, channel: "c".into(), payload: vec![0; *size].into() };
        let results = |all: Vec<Message>| async move { all.iter().map(|one| (one.payload.len(), all.len())).collect() };
        batches.join(sizes.iter().map(message).collect(), results).await
    }

    #[tokio::test]
    async fn concurrent_publishers_share_a_batch_of_limited_size_and_get_their_own_results() {
        let batches = Batches::default();
        let publishers = [&[1, 2][..], &[3], &[4, 5], &[BATCH_BYTES], &[6], &[7]];
        let results = join_all(publishers.map(|sizes| publish(&batches, sizes))).await;
        let results: Vec<_> = results.into_iter().map(Option::unwrap).collect();
        let large = [(BATCH_BYTES, 1)];
        assert_eq!(results, [&[(1, 5), (2, 5)][..], &[(3, 5)], &[(4, 5), (5, 5)], &large, &[(6, 2)], &[(7, 2)]]);
        assert_eq!(publish(&batches, &[8]).await.unwrap(), [(8, 1)]);
    }

    #[tokio::test]
    async fn nobody_waits_for_a_first_publisher_that_is_dropped() {
        let batches = Batches::default();
        let (mut first, mut second) = (Box::pin(publish(&batches, &[1])), Box::pin(publish(&batches, &[2])));
        assert!(first.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none());
        drop(first);
        assert_eq!(second.await, None);
        assert_eq!(publish(&batches, &[3]).await.unwrap(), [(3, 1)]);
    }
}
