//! Posts messages into the mailboxes of their subscribers.
//!
//! Messages are delivered in *runs*: adjacent messages on one channel, which a subscriber gets as one notice. A run
//! goes first to the subscribers of its channel, and then to those of each matching pattern. It has nothing to do with
//! a session's run of commands.
//!
//! One message may have very many receivers, but the table's lock must not be held for long. So a delivery counts its
//! work in *steps*, and releases the lock after each *portion* of [`DELIVERY_STEPS`]. A [`Cursor`] says where the next
//! portion continues. It holds names and ids instead of references, because the table may change between two portions.

use bytes::Bytes;
use tokio::task::yield_now;

use super::mailbox::Fanout;
use super::shares::Source;
use super::subscriptions::{Subscribers, Table};
use super::{Hub, Kind, Message, Notice, Topic, fits};
use crate::offload::LARGE_BYTES;

/// The steps of one portion of a delivery, which takes about 2 ms. Posting a notice is one step, and other work counts
/// as well.
pub const DELIVERY_STEPS: usize = 10_000;
/// The number of encoded bytes that counts as a step.
const STEP_BYTES: usize = 1024;
/// Maximum size of a run of several messages.
const RUN_BYTES: usize = 16 << 10;
/// Maximum number of messages in a run.
pub(super) const RUN_MESSAGES: usize = 64;

/// How far a part of a delivery has got within a portion.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Posted {
    All,
    /// The rest needs another portion, which continues at the cursor.
    Partly,
}

/// How far the delivery of a run has got.
#[derive(Default)]
struct Cursor {
    /// Number of messages in the run; 0 before it has begun.
    run_length: usize,
    /// The leader and the bucket from which the run's keyspace events come. Set only if some subscribers have shares of
    /// the events, and so may get these from another member (`shares.rs`).
    source: Option<Source>,
    /// Continue with the subscribers of this pattern. `None`: with the subscribers of the channel.
    pattern: Option<Bytes>,
    /// Continue with this client, or the first one after it.
    client: u64,
    /// Number of receivers so far. A client counts once for each subscription that fits.
    receivers: usize,
    /// The run is a large message, which has to be encoded for this topic before the next portion, without the table's
    /// lock.
    to_encode: Option<Topic>,
    /// The result of that, and the topic for which it is valid.
    encoded: Option<(Topic, Bytes)>,
}

impl Table {
    /// Returns how many messages at the start of `messages` form a run, at least one.
    fn run_length(&self, messages: &[Message]) -> usize {
        // A client may match a message through its channel and through patterns, and must get all those copies before
        // the next message. A run is posted topic by topic, which would break that order. So there are no longer runs
        // while patterns exist.
        let first = &messages[0];
        if !first.sharded && self.has_kind(Kind::Pattern) {
            return 1;
        }

        let mut length = 0;
        let mut bytes = 0;
        for message in messages.iter().take(RUN_MESSAGES) {
            bytes += message.channel.len() + message.payload.len();
            if bytes > RUN_BYTES || message.sharded != first.sharded || message.channel != first.channel {
                break;
            }
            length += 1;
        }
        length.max(1)
    }

    /// Posts a run to all its subscribers from the cursor on, as far as `steps_left` allows.
    fn post_run(&self, run: &[Message], cursor: &mut Cursor, steps_left: &mut usize) -> Posted {
        let Message { sharded, channel, .. } = &run[0];

        if cursor.pattern.is_none() {
            let kind = if *sharded { Kind::ShardChannel } else { Kind::Channel };
            if let Some((topic, subscribers)) = self.topics.get_key_value(&kind.topic(channel.clone()))
                && self.post_to_topic(topic, subscribers, run, cursor, steps_left) == Posted::Partly
            {
                return Posted::Partly;
            }

            // Patterns do not apply to shard channels.
            if *sharded {
                return Posted::All;
            }
        }

        let from = Topic::Pattern(cursor.pattern.clone().unwrap_or_default());
        for (topic, subscribers) in self.topics.range(from..) {
            let Topic::Pattern(pattern) = topic else { break };

            // Unless the last portion has ended within this pattern, begin with its first subscriber.
            if cursor.pattern.as_ref() != Some(pattern) {
                cursor.pattern = Some(pattern.clone());
                cursor.client = 0;
            }
            if *steps_left == 0 {
                return Posted::Partly;
            }

            let (matches, matching_steps) = fits(pattern, channel);
            if matches && self.post_to_topic(topic, subscribers, run, cursor, steps_left) == Posted::Partly {
                return Posted::Partly;
            }

            // The comparison counts only now. Otherwise a costly one could use up every portion before anything is
            // posted.
            *steps_left = steps_left.saturating_sub(matching_steps);
        }
        Posted::All
    }

    /// Posts a run to the subscribers of one topic from the cursor on, as far as `steps_left` allows.
    fn post_to_topic(
        &self,
        topic: &Topic,
        subscribers: &Subscribers,
        run: &[Message],
        cursor: &mut Cursor,
        steps_left: &mut usize,
    ) -> Posted {
        let mut encoded_bytes = 0;
        let mut encode = |message: &Message| {
            let encoded = topic.encode(message);
            encoded_bytes += encoded.len();
            encoded
        };
        let is_large =
            |message: &Message| topic.name().len() + message.channel.len() + message.payload.len() >= LARGE_BYTES;

        // The run is encoded once for all these subscribers.
        let notice = match run {
            [message] if is_large(message) => match &cursor.encoded {
                Some((encoded_for, encoded)) if encoded_for == topic => Notice::Message(encoded.clone()),
                _ => {
                    cursor.to_encode = Some(topic.clone());
                    return Posted::Partly;
                }
            },
            [message] => Notice::Message(encode(message)),
            _ => Notice::Messages(run.iter().map(encode).collect()),
        };

        // The mailboxes share the notice's bytes. A `Fanout` charges those once, instead of once for each mailbox.
        let fanout = Fanout::of(&notice, subscribers.len(), &self.account);
        let shares = cursor.source.and_then(|source| Some((self.shares.get(topic)?, source)));

        for (client, mailbox) in subscribers.range(cursor.client..) {
            if *steps_left == 0 {
                cursor.client = *client;
                return Posted::Partly;
            }
            *steps_left -= 1;

            let gets_it_elsewhere =
                shares.is_some_and(|(shares, source)| shares.get(client).is_some_and(|share| !share.includes(source)));
            if !gets_it_elsewhere {
                mailbox.post_shared(notice.clone(), fanout.clone(), self.limit);
                cursor.receivers += 1;
            }
        }

        *steps_left = steps_left.saturating_sub(encoded_bytes / STEP_BYTES);
        Posted::All
    }
}

impl Hub {
    /// Delivers messages to the subscribers on this member. Returns the number of receivers of each.
    pub async fn deliver(&self, messages: &[Message]) -> Vec<usize> {
        self.deliver_from(messages, &[]).await
    }

    /// Like [`Hub::deliver`], but respects the subscribers' shares of events. `sources` is empty, or has one element
    /// for each message.
    pub(super) async fn deliver_from(&self, messages: &[Message], sources: &[Option<Source>]) -> Vec<usize> {
        // It has a count for each delivered message, so its length is the position of the next one.
        let mut receivers = Vec::with_capacity(messages.len());
        let mut cursor = Cursor::default();

        while self.deliver_portion(messages, sources, &mut receivers, &mut cursor) == Posted::Partly {
            if let Some(topic) = cursor.to_encode.take() {
                let encoded = topic.encode(&messages[receivers.len()]);
                cursor.encoded = Some((topic, encoded));
            }
            yield_now().await;
        }
        receivers
    }

    /// Continues a delivery under one acquisition of the table's lock, and adds a count to `receivers` for each message
    /// that it completes.
    fn deliver_portion(
        &self,
        messages: &[Message],
        sources: &[Option<Source>],
        receivers: &mut Vec<usize>,
        cursor: &mut Cursor,
    ) -> Posted {
        let table = self.table.read();
        let mut steps_left = DELIVERY_STEPS;

        while receivers.len() < messages.len() {
            let rest = &messages[receivers.len()..];
            if cursor.run_length == 0 {
                cursor.run_length = table.run_length(rest);

                // A subscriber gets all of a run or nothing, so the run ends before the first message with another
                // source. If `sources` is empty, the pattern does not match, and the run has no source.
                if let Some(sources @ [first, ..]) = sources.get(receivers.len()..) {
                    cursor.run_length =
                        sources.iter().take(cursor.run_length).take_while(|source| *source == first).count();
                    cursor.source = *first;
                }
            }

            if steps_left == 0 || table.post_run(&rest[..cursor.run_length], cursor, &mut steps_left) == Posted::Partly
            {
                return Posted::Partly;
            }

            // Each message costs a step, even without receivers.
            let done = std::mem::take(cursor);
            receivers.extend(std::iter::repeat_n(done.receivers, done.run_length));
            steps_left = steps_left.saturating_sub(done.run_length);
        }
        Posted::All
    }
}
