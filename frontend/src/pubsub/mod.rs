//! Publish and subscribe across the members of a group.
//!
//! Each member delivers messages to its own subscribers ([`quorate_common::hub`]). The member that gets a PUBLISH
//! delivers the message and sends it to all others at once, without the log. It adds up the receivers that they report.
//! A member that does not respond counts as 0, and publishers wait for it only once. As in Redis, delivery is at most
//! once: a message is lost if the subscriber's member is unreachable. Messages of one publisher arrive in order.
//!
//! In a transaction or a script, a message is an effect of the log entry (`Effect::Message`) and only counts the
//! receivers that [`reports`] has put into the log. If the same client then uses PUBLISH, each member delivers that
//! message after it has applied the entry. The reverse order has an exception: if a member does not respond to a
//! PUBLISH in time, it may deliver the messages of the client's next transaction first.

mod batches;
mod outbox;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use quorate_common::hub::{Hub, Kind, Message};
use quorate_common::offload::LARGE_BYTES;
use quorate_common::wire::{Malformed, get_all};
use quorate_raft::MemberId;
use quorate_raft::services::PUBSUB;
use quorate_shard::shard::engine::Engine;
use quorate_shard::shard::executor::{Executor, LongReads};
use quorate_shard::tenant::{Router, Tenant};

use batches::Batches;
use outbox::{ANSWER_TIMEOUT, Outbox};
pub use quorate_shard::tasks::subscribers as reports;
use wire::{
    PUBLISH_HEADER, Request, decode_counts, digest, encode_counts, encode_digests, encode_messages, encode_names,
    encoded_len,
};

/// How long messages wait on a member that has not applied their publisher's last transaction. The messages of other
/// publishers wait after them, and their numbers of receivers must still arrive in time.
const LAG: Duration = Duration::from_millis(ANSWER_TIMEOUT.as_millis() as u64 / 2);

/// A message is too large for the connections between members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("ERR the message is too large to publish: {bytes} bytes, the limit is {limit}")]
pub struct TooLarge {
    bytes: usize,
    limit: usize,
}

/// Publishes messages to the members of a group. See the module's documentation.
pub struct PubSub {
    tenant: Arc<Tenant>,
    outboxes: Mutex<BTreeMap<MemberId, Arc<Outbox>>>,
    batches: Batches<Result<usize, TooLarge>>,
}

impl PubSub {
    /// The publisher of a tenant. Until that is ready, it knows only this member's subscribers.
    pub fn of_process(tenant: Arc<Tenant>) -> Self {
        Self { tenant, outboxes: Mutex::default(), batches: Batches::default() }
    }

    /// Starts to deliver the messages of other members, once the group is open.
    pub fn serve_peers(&self) {
        if let Some(main) = self.tenant.router().map(Router::primary) {
            let (hub, engine) = (self.tenant.hub.clone(), main.engine().clone());
            let for_peers =
                ForPeers { hub, engine, long_reads: self.tenant.long_reads.clone(), delivering: Mutex::default() };
            main.group().serve(Arc::new(for_peers), ForPeers::answer);
        }
    }

    /// The group whose members get the messages.
    fn main(&self) -> Option<&Executor> {
        self.tenant.ready().map(|router| &**router.primary())
    }

    /// The outboxes of all other members.
    fn others(&self) -> Vec<(MemberId, Arc<Outbox>)> {
        let Some(main) = self.main() else { return Vec::new() };
        let (group, metrics) = (main.group(), &self.tenant.metrics);
        let members = group.members();
        let ids = members.iter().map(|(id, _, _)| *id).filter(|id| *id != group.member_id());
        let mut outboxes = self.outboxes.lock();
        let others: Vec<_> = ids
            .map(|id| {
                let start = || Outbox::start(main.node().clone(), id, group.service(PUBSUB), metrics.clone());
                (id, outboxes.entry(id).or_insert_with(start).clone())
            })
            .collect();
        if outboxes.len() > others.len() {
            outboxes.retain(|id, outbox| {
                let stays = others.iter().any(|(other, _)| other == id);
                if !stays {
                    outbox.close();
                }
                stays
            });
        }
        others
    }

    /// Publishes messages, and returns the number of receivers of each in the whole group. `after` is a revision of the
    /// keyspace: the messages follow those that writes up to it have published.
    ///
    /// # Errors
    /// For each message that is too large for the other members. No subscriber has received it.
    pub async fn publish(&self, messages: &[Message], after: u64) -> Vec<Result<usize, TooLarge>> {
        if after > 0 {
            // They may have to wait, which must not delay other publishers.
            return self.publish_now(messages, after).await;
        }
        let publish = |all: Vec<Message>| async move { self.publish_now(&all, 0).await };
        self.batches.join(messages.to_vec(), publish).await.unwrap_or_else(|| vec![Ok(0); messages.len()])
    }

    async fn publish_now(&self, messages: &[Message], after: u64) -> Vec<Result<usize, TooLarge>> {
        let others = self.others();
        let limit = self
            .main()
            .filter(|_| !others.is_empty())
            .map_or(usize::MAX, |main| main.node().largest_call() - PUBLISH_HEADER);
        let mut published = Vec::with_capacity(messages.len());
        while published.len() < messages.len() {
            let rest = &messages[published.len()..];
            match fitting(rest, limit) {
                Ok(count) => {
                    let receivers = self.publish_together(&others, &rest[..count], after).await;
                    published.extend(receivers.into_iter().map(Ok));
                }
                Err(error) => published.push(Err(error)),
            }
        }
        published
    }

    async fn publish_together(
        &self,
        others: &[(MemberId, Arc<Outbox>)],
        messages: &[Message],
        after: u64,
    ) -> Vec<usize> {
        let mut waiting = Vec::with_capacity(others.len());
        if !others.is_empty() {
            let encoded = encode_messages(messages);
            waiting.extend(others.iter().filter_map(|(_, outbox)| outbox.push(encoded.clone(), messages.len(), after)));
        }
        if let Some(main) = self.main() {
            main.engine().reported(after, LAG).await;
        }
        let mut receivers = self.tenant.hub.deliver(messages).await;
        for answer in waiting {
            add(&mut receivers, answer.await.unwrap_or_default());
        }
        receivers
    }

    /// Sends a request to all other members, and returns the responses that arrive in time.
    async fn ask(&self, request: Request) -> Vec<Bytes> {
        let Some(main) = self.main() else { return Vec::new() };
        let others = self.others();
        let others = others.iter().filter(|(_, outbox)| !outbox.is_silent());
        let answers = others.map(|(id, _)| main.group().ask(*id, &request, ANSWER_TIMEOUT));
        join_all(answers).await.into_iter().flatten().collect()
    }

    /// Returns the names that clients of any member subscribe to, in their order.
    pub async fn names(&self, kind: Kind) -> BTreeSet<Bytes> {
        let others = self.ask(Request::Names(kind)).await;
        let others = others.into_iter().flat_map(|answer| get_all(answer).unwrap_or_default());
        self.tenant.hub.names(kind).into_iter().chain(others).collect()
    }

    /// Returns the number of different patterns that clients of any member subscribe to.
    pub async fn patterns(&self) -> usize {
        let others = self.ask(Request::Patterns).await;
        let others = others.iter().flat_map(|answer| answer.as_chunks::<8>().0).copied();
        self.tenant.hub.names(Kind::Pattern).iter().map(digest).chain(others).collect::<BTreeSet<_>>().len()
    }

    /// Returns the number of subscribers of each name in the whole group.
    pub async fn subscribers(&self, kind: Kind, names: Vec<Bytes>) -> Vec<usize> {
        let mut total: Vec<_> = names.iter().map(|name| self.tenant.hub.subscribers(kind, name)).collect();
        for answer in self.ask(Request::Subscribers(kind, names)).await {
            add(&mut total, decode_counts(&answer));
        }
        total
    }
}

impl Drop for PubSub {
    fn drop(&mut self) {
        self.outboxes.lock().values().for_each(|outbox| outbox.close());
    }
}

/// Returns how many of the messages fit into one call: at least one, or an error if the first is too large.
fn fitting(messages: &[Message], limit: usize) -> Result<usize, TooLarge> {
    let mut bytes = 0;
    let fits = |message: &&Message| {
        bytes += encoded_len(message);
        bytes <= limit
    };
    match messages.iter().take_while(fits).count() {
        0 => Err(TooLarge { bytes: encoded_len(&messages[0]), limit }),
        count => Ok(count),
    }
}

fn add(total: &mut [usize], more: impl IntoIterator<Item = usize>) {
    total.iter_mut().zip(more).for_each(|(total, more)| *total += more);
}

/// Delivers to this member's subscribers what other members send.
struct ForPeers {
    hub: Arc<Hub>,
    engine: Arc<Engine>,
    long_reads: Arc<LongReads>,
    /// Held while the messages of a member are delivered, so that messages on a new connection do not overtake those of
    /// a broken one.
    delivering: Mutex<BTreeMap<MemberId, Arc<tokio::sync::Mutex<()>>>>,
}

impl ForPeers {
    async fn answer(self: Arc<Self>, from: MemberId, request: Result<Request, Malformed>) -> Bytes {
        // Messages keep their order, and are delivered in steps.
        if matches!(request, Ok(Request::Publish(..))) {
            return self.answer_here(from, request).await;
        }
        self.long_reads.workers().run(self.clone().answer_here(from, request)).await
    }

    async fn answer_here(self: Arc<Self>, from: MemberId, request: Result<Request, Malformed>) -> Bytes {
        let Self { hub, engine, long_reads, delivering } = &*self;
        match request {
            Ok(Request::Publish(after, messages)) => {
                let delivering = delivering.lock().entry(from).or_default().clone();
                let _turn = delivering.lock().await;
                engine.reported(after, LAG).await;
                if messages.iter().all(|message| encoded_len(message) < LARGE_BYTES) {
                    return encode_counts(hub.deliver(&messages).await);
                }
                let hub = hub.clone();
                encode_counts(long_reads.workers().run(async move { hub.deliver(&messages).await }).await)
            }
            Ok(Request::Names(kind)) => encode_names(&hub.names(kind)),
            Ok(Request::Patterns) => encode_digests(&hub.names(Kind::Pattern)),
            Ok(Request::Subscribers(kind, names)) => {
                encode_counts(names.iter().map(|name| hub.subscribers(kind, name)))
            }
            Err(malformed) => {
                tracing::warn!(%malformed, "ignored a request of another member");
                Bytes::new()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_raft::services::PeerRequest;

    use super::*;

    #[test]
    fn a_call_takes_messages_up_to_the_exact_limit() {
        let message = |bytes: usize| Message { sharded: false, channel: "c".into(), payload: vec![0; bytes].into() };
        let call = |message: &Message| Request::Publish(7, vec![message.clone()]).encode().len();
        let (largest, larger, small) = (message(100), message(101), message(1));
        let limit = call(&largest) - PUBLISH_HEADER;
        assert_eq!(fitting(std::slice::from_ref(&largest), limit), Ok(1));
        assert_eq!(fitting(std::slice::from_ref(&larger), limit), Err(TooLarge { bytes: limit + 1, limit }));
        // Neighbours of a large message are published.
        assert_eq!(fitting(&[small.clone(), small.clone(), larger.clone(), small.clone()], limit), Ok(2));
        assert!(fitting(&[larger, small], limit).is_err());
    }
}
