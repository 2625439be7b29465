//! Who subscribes to what on this member. Sessions change the [`Table`], and `posting.rs` reads it to deliver messages.
//!
//! A Cluster client subscribes to keyspace events on every master, but every member learns of all events. So such a
//! subscription has a *share*, which selects the events that this member sends (`shares.rs`).
//!
//! Invariant: the table has each subscription twice, under its topic and under its client. A topic without subscribers
//! has no entry.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use quorate_keyspace::effects::event;
use quorate_keyspace::{Colocation, Interests};

use super::shares::Shares;
use super::topics::TOPIC_BYTES;
use super::unreported::Unreported;
use super::{EventShare, Hub, Kind, Mailbox, Topic};
use crate::config::BufferLimit;
use crate::memory::local::LocalAccount;

/// Maximum memory of a client's subscriptions.
pub(super) const SUBSCRIPTION_BYTES: usize = 32 << 20;
/// Number of subscriptions that [`Hub::leave`] ends under one lock.
pub(super) const LEAVE_TOPICS: usize = 1024;
/// Number of names that [`Hub::names`] copies under one lock.
pub(super) const LISTED_TOPICS: usize = 4096;

/// The error if the subscriptions of a client need too much memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("ERR too many subscriptions on this connection; nothing was subscribed")]
pub struct TooManyTopics;

/// The mailboxes of a topic's subscribers, by client id.
pub(super) type Subscribers = BTreeMap<u64, Arc<Mailbox>>;

/// The subscriptions of one client.
#[derive(Default)]
struct Subscriptions {
    topics: BTreeSet<Topic>,
    /// Their approximate memory.
    bytes: usize,
}

/// `notify-keyspace-events`: which events become messages, and on which channels.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Announced {
    /// The letter `K`: on the channel of the key.
    pub(super) by_key: bool,
    /// The letter `E`: on the channel of the event.
    pub(super) by_event: bool,
    /// The other letters, as bits.
    pub(super) classes: u16,
}

impl Announced {
    /// Reads the letters of the setting.
    pub(super) fn parse(letters: &str) -> Self {
        let mut announced = Self::default();
        for letter in letters.chars() {
            announced.classes |= event::class(letter);
            announced.by_key |= letter == 'K';
            announced.by_event |= letter == 'E';
        }
        announced
    }

    /// The events that entries have to record. As in Redis, there are none without `K` or `E`.
    pub(super) fn interest(self) -> Interests {
        let has_channel = self.by_key || self.by_event;
        Interests::events(if has_channel { self.classes } else { 0 })
    }
}

/// All subscriptions, and what a delivery needs besides them, so that it takes only one lock.
#[derive(Default)]
pub(super) struct Table {
    pub(super) topics: BTreeMap<Topic, Subscribers>,
    /// By client id.
    clients: BTreeMap<u64, Subscriptions>,
    /// Number of topics of each [`Kind`].
    kinds: [usize; 3],
    /// The topics whose numbers of subscribers the group does not know yet. If more topics have changed than exist, it
    /// reports all of them anew; so `note` takes the number of topics.
    pub(super) unreported: Unreported,
    /// The subscriptions that get only a share of the keyspace events (`shares.rs`).
    pub(super) shares: BTreeMap<Topic, Shares>,
    /// `cluster-per-master`: whether the shares apply.
    pub(super) is_per_master: bool,
    /// Decides the bucket of an event's key, for the shares.
    pub(super) colocation: Colocation,
    /// `notify-keyspace-events`.
    pub(super) announced: Announced,
    /// `client-output-buffer-limit` for subscribers.
    pub(super) limit: BufferLimit,
    /// The tenant's account for local memory. A message that waits in many mailboxes is charged to it once.
    pub(super) account: Arc<LocalAccount>,
}

impl Table {
    pub(super) fn new(account: Arc<LocalAccount>) -> Self {
        Self { account, ..Self::default() }
    }

    /// Whether this client has any subscription.
    pub(super) fn has_subscriber(&self, client: u64) -> bool {
        self.clients.contains_key(&client)
    }

    /// Whether any client subscribes to a topic of this kind.
    pub(super) fn has_kind(&self, kind: Kind) -> bool {
        self.kinds[kind as usize] > 0
    }

    /// The effects that the subscribers may need.
    pub(super) fn interests(&self) -> Interests {
        let mut wanted = Interests::NONE;
        if self.kinds != [0; 3] {
            wanted = wanted.and(Interests::MESSAGES);
        }

        // Keyspace events never appear on shard channels.
        if self.has_kind(Kind::Channel) || self.has_kind(Kind::Pattern) {
            wanted = wanted.and(self.announced.interest());
        }
        wanted
    }

    /// See [`Hub::subscribe_with`].
    fn subscribe(
        &mut self,
        client: u64,
        mailbox: &Arc<Mailbox>,
        topic: Topic,
        share: Option<Arc<EventShare>>,
    ) -> Result<bool, TooManyTopics> {
        let bytes = topic.subscription_bytes();
        let own = self.clients.get(&client);
        let exists = own.is_some_and(|own| own.topics.contains(&topic));
        if !exists && own.map_or(0, |own| own.bytes) + bytes > SUBSCRIPTION_BYTES {
            return Err(TooManyTopics);
        }

        // A repeated subscription changes only the share.
        if let Some(share) = share {
            self.shares.entry(topic.clone()).or_default().insert(client, share);
        }
        if exists {
            return Ok(false);
        }

        let own = self.clients.entry(client).or_default();
        own.bytes += bytes;
        own.topics.insert(topic.clone());
        self.unreported.note(&topic, self.topics.len());

        let kind = topic.kind();
        let subscribers = self.topics.entry(topic).or_default();
        if subscribers.is_empty() {
            self.kinds[kind as usize] += 1;
        }
        let former = subscribers.insert(client, mailbox.clone());
        debug_assert!(former.is_none(), "invariant: a subscription under a topic is also under its client");
        Ok(true)
    }

    /// See [`Hub::unsubscribe`].
    fn unsubscribe(&mut self, client: u64, topic: &Topic) -> bool {
        let Some(own) = self.clients.get_mut(&client) else { return false };
        if !own.topics.remove(topic) {
            return false;
        }

        own.bytes -= topic.subscription_bytes();
        if own.topics.is_empty() {
            self.clients.remove(&client);
        }

        self.remove_from_topic(client, topic);
        true
    }

    /// Ends up to [`LEAVE_TOPICS`] subscriptions of a client. Returns true once it finds none left.
    fn unsubscribe_some(&mut self, client: u64) -> bool {
        for _ in 0..LEAVE_TOPICS {
            let Some(topic) = self.clients.get_mut(&client).and_then(|own| own.topics.pop_first()) else {
                self.clients.remove(&client);
                return true;
            };
            self.remove_from_topic(client, &topic);
        }
        false
    }

    /// Removes a subscription under its topic. The caller removes it under its client.
    fn remove_from_topic(&mut self, client: u64, topic: &Topic) {
        debug_assert!(
            self.topics.get(topic).is_some_and(|subscribers| subscribers.contains_key(&client)),
            "invariant: a subscription under a client is also under its topic"
        );
        self.unreported.note(topic, self.topics.len());

        if let Some(shares) = self.shares.get_mut(topic) {
            shares.remove(&client);
            if shares.is_empty() {
                self.shares.remove(topic);
            }
        }

        if let Some(subscribers) = self.topics.get_mut(topic) {
            subscribers.remove(&client);
            if subscribers.is_empty() {
                self.topics.remove(topic);
                self.kinds[topic.kind() as usize] -= 1;
            }
        }
        debug_assert!(
            self.kinds.iter().sum::<usize>() == self.topics.len(),
            "invariant: each topic counts once for its kind"
        );
    }
}

/// The names of ordered topics, up to the first topic of another kind.
fn leading_names<'a>(topics: impl Iterator<Item = &'a Topic>, kind: Kind) -> impl Iterator<Item = &'a Bytes> {
    topics.take_while(move |topic| topic.kind() == kind).map(Topic::name)
}

impl Hub {
    /// Subscribes a client. Returns false if it was subscribed already. The caller must call [`Hub::leave`] when the
    /// client disconnects.
    pub fn subscribe(&self, client: u64, mailbox: &Arc<Mailbox>, topic: Topic) -> Result<bool, TooManyTopics> {
        self.subscribe_with(client, mailbox, topic, None)
    }

    /// Like [`Hub::subscribe`], for a client that may get only a share of the keyspace events. That replaces the share
    /// of an existing subscription.
    pub fn subscribe_with(
        &self,
        client: u64,
        mailbox: &Arc<Mailbox>,
        topic: Topic,
        share: Option<Arc<EventShare>>,
    ) -> Result<bool, TooManyTopics> {
        // From now on, the client's session looks for notices in the mailbox.
        mailbox.open();
        self.change_table(|table| table.subscribe(client, mailbox, topic, share))
    }

    /// Ends a subscription. Returns false if there was none.
    pub fn unsubscribe(&self, client: u64, topic: &Topic) -> bool {
        self.change_table(|table| table.unsubscribe(client, topic))
    }

    /// Ends some subscriptions of a client, and MONITOR. Returns whether none are left; otherwise call it again.
    pub fn leave(&self, client: u64) -> bool {
        self.monitors.remove(client);
        self.change_table(|table| table.unsubscribe_some(client))
    }

    /// Returns the sorted names of a client's subscriptions of one kind.
    pub fn subscriptions(&self, client: u64, kind: Kind) -> Vec<Bytes> {
        let table = self.table.read();
        let Some(own) = table.clients.get(&client) else { return Vec::new() };
        leading_names(own.topics.range(kind.first_topic()..), kind).cloned().collect()
    }

    /// The approximate memory of a client's subscriptions.
    pub fn subscription_bytes(&self, client: u64) -> usize {
        self.table.read().clients.get(&client).map_or(0, |own| own.bytes)
    }

    /// The approximate memory that subscriptions with these names would add.
    pub fn bytes_to_subscribe(names: &[Bytes]) -> usize {
        names.iter().map(|name| name.len() + TOPIC_BYTES).sum()
    }

    /// Returns the names of one kind that clients of this member subscribe to. It takes the lock for one portion at a
    /// time, so a name that comes or goes meanwhile may or may not be included.
    pub fn names(&self, kind: Kind) -> Vec<Bytes> {
        let mut names = Vec::<Bytes>::new();
        let mut from = Bound::Included(kind.first_topic());
        loop {
            // Growing a long list copies it, which should not happen under the lock. Most lists are short, so the first
            // portion reserves nothing.
            names.reserve(LISTED_TOPICS.min(names.len()));
            let full_length = names.len() + LISTED_TOPICS;

            let table = self.table.read();
            let topics = table.topics.range((from, Bound::Unbounded)).map(|(topic, _)| topic);
            names.extend(leading_names(topics, kind).take(LISTED_TOPICS).cloned());
            if names.len() < full_length {
                return names;
            }

            from = Bound::Excluded(kind.topic(names[full_length - 1].clone()));
        }
    }

    /// Returns the number of this member's subscribers of a name.
    pub fn subscribers(&self, kind: Kind, name: &Bytes) -> usize {
        self.table.read().topics.get(&kind.topic(name.clone())).map_or(0, BTreeMap::len)
    }

    /// Returns the number of names of each [`Kind`] that clients of this member subscribe to.
    pub fn totals(&self) -> [usize; 3] {
        self.table.read().kinds
    }
}
