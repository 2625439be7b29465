//! Delivers the effects of applied entries to listening clients of this member. Each tenant has one hub, for all its
//! shards.
//!
//! A session registers topics for its client's [`Mailbox`]. Before the engine of a group applies an entry, it asks for
//! the [`Interests`] of all listeners. Afterwards it publishes the effects. So every member serves its own clients in
//! the order of the log, whichever member leads.
//!
//! Invalidations of cached values are posted before any reply to the entry leaves. Messages and events are queued for one
//! task, which delivers them in steps. Invariant: a delivery holds the table's lock only for a step, because the consensus
//! thread needs it.

pub mod caches;
mod deliveries;
mod flushes;
mod mailbox;
mod monitors;
pub mod outbound;
mod shares;
#[cfg(test)]
mod tests;
mod unreported;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::SeqCst};

use bytes::Bytes;
use caches::{Broadcast, CacheFacts, Caches, Key, NOT_CACHING, Post, Reading, STEP_KEYS, Tracking};
use deliveries::Deliveries;
use flushes::Flushes;
use mailbox::{Fanout, encode_message};
use monitors::Monitors;
use outbound::{Item, Outbound};
use parking_lot::{Mutex, RwLock};
use quorate_keyspace::effects::event;
use quorate_keyspace::{Colocation, Effect, Interests, View, bucket_of, glob};
use quorate_raft::{BoxFuture, MemberId, Signal};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use shares::{Shares, Source};
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::Instant;
use unreported::Unreported;

pub use mailbox::{Mailbox, Notice, Take};
pub use shares::EventShare;
pub use unreported::Changes;

use crate::config::EVENTS;
use crate::config::{BufferLimit, Settings};
use crate::metrics::local::LocalAccount;
use crate::offload::{LARGE_BYTES, Placement, Workers};

/// Maximum memory of a client's subscriptions.
const SUBSCRIPTION_BYTES: usize = 32 << 20;
/// Approximate memory of a subscription in addition to its name.
const TOPIC_BYTES: usize = 256;
/// Number of subscriptions that [`Hub::leave`] ends at a time.
const LEAVE_TOPICS: usize = 1024;
/// Number of names that [`Hub::names`] copies under one lock.
const LISTED_TOPICS: usize = 4096;
/// Number of notices that are posted in one step of a delivery. Other work counts as well: a step takes about 2 ms.
pub const DELIVERY_STEPS: usize = 10_000;
/// The number of copied bytes that counts as a step.
const STEP_BYTES: usize = 1024;
/// Maximum size of adjacent messages on a channel that are posted as one notice, and their maximum number.
const RUN_BYTES: usize = 16 << 10;
const RUN_MESSAGES: usize = 64;
/// Number of effects that become messages at a time.
const EFFECTS: usize = 1024;
/// Maximum work of comparing a channel with a pattern, see [`glob::matches_within`]. Only patterns and channels of many
/// kilobytes exceed it, and then count as not matching.
const PATTERN_STEPS: usize = 1 << 22;
/// The amount of that work that counts as one step.
const PATTERN_STEPS_PER_STEP: usize = 64;

/// A topic that a client can subscribe to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// Messages on a channel.
    Channel(Bytes),
    /// Messages on all channels that match a pattern.
    Pattern(Bytes),
    /// Messages on a shard channel.
    ShardChannel(Bytes),
}

/// The kinds of subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Kind {
    /// SUBSCRIBE.
    Channel,
    /// PSUBSCRIBE.
    Pattern,
    /// SSUBSCRIBE.
    ShardChannel,
}

impl Kind {
    /// All kinds, in the order of their numbers.
    pub const ALL: [Self; 3] = [Self::Channel, Self::Pattern, Self::ShardChannel];

    /// The topic of a subscription.
    pub fn topic(self, name: Bytes) -> Topic {
        match self {
            Self::Channel => Topic::Channel(name),
            Self::Pattern => Topic::Pattern(name),
            Self::ShardChannel => Topic::ShardChannel(name),
        }
    }
}

impl Topic {
    fn parts(&self) -> (Kind, &Bytes) {
        match self {
            Self::Channel(name) => (Kind::Channel, name),
            Self::Pattern(name) => (Kind::Pattern, name),
            Self::ShardChannel(name) => (Kind::ShardChannel, name),
        }
    }

    /// Encodes a message for the subscribers of this topic.
    fn encode(&self, Message { channel, payload, .. }: &Message) -> Bytes {
        match self {
            Self::Channel(_) => encode_message(&[b"message", channel, payload]),
            Self::Pattern(pattern) => encode_message(&[b"pmessage", pattern, channel, payload]),
            Self::ShardChannel(_) => encode_message(&[b"smessage", channel, payload]),
        }
    }
}

/// The names of one kind in an ordered set of topics.
fn names<'a>(topics: impl Iterator<Item = &'a Topic>, kind: Kind) -> impl Iterator<Item = &'a Bytes> {
    topics.map(Topic::parts).take_while(move |(other, _)| *other == kind).map(|(_, name)| name)
}

/// Returns whether a pattern matches a channel, and how many steps of a delivery the comparison has taken.
pub fn fits(pattern: &[u8], channel: &[u8]) -> (bool, usize) {
    let mut left = PATTERN_STEPS;
    let fits = glob::matches_within(pattern, channel, &mut left);
    (fits, 1 + (PATTERN_STEPS - left) / PATTERN_STEPS_PER_STEP)
}

/// A published message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Whether SPUBLISH sent the message: only subscribers of the shard channel receive it.
    pub sharded: bool,
    /// The channel.
    pub channel: Bytes,
    /// The payload.
    pub payload: Bytes,
}

/// The error if the subscriptions of a client need too much memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("ERR too many subscriptions on this connection; nothing was subscribed")]
pub struct TooManyTopics;

/// `notify-keyspace-events`.
#[derive(Clone, Copy, Debug, Default)]
struct Announced {
    by_key: bool,
    by_event: bool,
    classes: u16,
}

impl Announced {
    fn parse(letters: &str) -> Self {
        let mut announced = Self::default();
        for letter in letters.chars() {
            announced.classes |= event::class(letter);
            announced.by_key |= letter == 'K';
            announced.by_event |= letter == 'E';
        }
        announced
    }

    fn interest(self) -> Interests {
        Interests::events(if self.by_key || self.by_event { self.classes } else { 0 })
    }
}

/// The listeners by id.
type Listeners = BTreeMap<u64, Arc<Mailbox>>;

/// The subscriptions of a client.
#[derive(Default)]
struct Subscriptions {
    topics: BTreeSet<Topic>,
    /// Approximate memory.
    bytes: usize,
}

impl Subscriptions {
    fn bytes(topic: &Topic) -> usize {
        topic.parts().1.len() + TOPIC_BYTES
    }
}

/// The position at which the next step continues to deliver a run of messages.
#[derive(Default)]
struct Place {
    /// Number of messages in the run; 0 before its first step.
    run: usize,
    /// Set if they are events that some subscribers get from another master.
    source: Option<Source>,
    /// Continue with the subscribers of this pattern. `None`: with those of the channel.
    pattern: Option<Bytes>,
    /// Continue with this client, or the first one after it.
    client: u64,
    /// Number of receivers so far. A client counts once for each subscription that fits.
    receivers: usize,
    /// A large message has to be encoded for this topic before the next step, without the table's lock.
    to_encode: Option<Topic>,
    encoded: Option<(Topic, Bytes)>,
}

#[derive(Default)]
struct Table {
    topics: BTreeMap<Topic, Listeners>,
    clients: BTreeMap<u64, Subscriptions>,
    shares: BTreeMap<Topic, Shares>,
    /// `cluster-per-master`: whether the shares apply.
    is_per_master: bool,
    /// Decides the bucket of an event.
    colocation: Colocation,
    /// Number of topics of each [`Kind`].
    kinds: [usize; 3],
    unreported: Unreported,
    announced: Announced,
    limit: BufferLimit,
    account: Arc<LocalAccount>,
}

impl Table {
    fn interests(&self) -> Interests {
        let mut wanted = Interests::NONE;
        if self.kinds != [0; 3] {
            wanted = wanted.and(Interests::MESSAGES);
        }
        if self.kinds[Kind::Channel as usize] + self.kinds[Kind::Pattern as usize] > 0 {
            wanted = wanted.and(self.announced.interest());
        }
        wanted
    }

    /// Returns how many of the messages, at least one, can be posted together.
    fn run(&self, messages: &[Message]) -> usize {
        let (first, mut bytes) = (&messages[0], 0);
        // A client whose subscriptions overlap gets all copies of a message before the next one.
        if !first.sharded && self.kinds[Kind::Pattern as usize] > 0 {
            return 1;
        }
        let belongs = |next: &&Message| {
            bytes += next.channel.len() + next.payload.len();
            bytes <= RUN_BYTES && (next.sharded, &next.channel) == (first.sharded, &first.channel)
        };
        messages.iter().take(RUN_MESSAGES).take_while(belongs).count().max(1)
    }

    /// Posts a run to the subscribers of a topic. Returns false if that needs another step.
    fn send(
        &self,
        (topic, listeners): (&Topic, &Listeners),
        run: &[Message],
        place: &mut Place,
        steps: &mut usize,
    ) -> bool {
        let mut bytes = 0;
        let mut encode = |message: &Message| {
            let encoded = topic.encode(message);
            bytes += encoded.len();
            encoded
        };
        let notice = match run {
            [Message { channel, payload, .. }]
                if topic.parts().1.len() + channel.len() + payload.len() >= LARGE_BYTES =>
            {
                let Some((_, encoded)) = place.encoded.as_ref().filter(|(ready, _)| ready == topic) else {
                    place.to_encode = Some(topic.clone());
                    return false;
                };
                Notice::Message(encoded.clone())
            }
            [message] => Notice::Message(encode(message)),
            _ => Notice::Messages(run.iter().map(encode).collect()),
        };
        let fanout = Fanout::of(&notice, listeners.len(), &self.account);
        let shares = place.source.and_then(|source| Some((self.shares.get(topic)?, source)));
        for (client, mailbox) in listeners.range(place.client..) {
            if *steps == 0 {
                place.client = *client;
                return false;
            }
            *steps -= 1;
            if shares.is_some_and(|(all, source)| all.get(client).is_some_and(|share| !share.includes(source))) {
                continue;
            }
            mailbox.post_shared(notice.clone(), fanout.clone(), self.limit);
            place.receivers += 1;
        }
        *steps = steps.saturating_sub(bytes / STEP_BYTES);
        true
    }

    /// Delivers a run from a place on. Returns false if the rest needs another step.
    fn deliver(&self, run: &[Message], place: &mut Place, steps: &mut usize) -> bool {
        let Message { sharded, channel, .. } = &run[0];
        if place.pattern.is_none() {
            let kind = if *sharded { Kind::ShardChannel } else { Kind::Channel };
            if let Some(listeners) = self.topics.get_key_value(&kind.topic(channel.clone()))
                && !self.send(listeners, run, place, steps)
            {
                return false;
            }
            if *sharded {
                return true;
            }
        }
        let from = Topic::Pattern(place.pattern.clone().unwrap_or_default());
        for (topic, listeners) in self.topics.range(from..) {
            let Topic::Pattern(pattern) = topic else { break };
            if place.pattern.as_ref() != Some(pattern) {
                (place.pattern, place.client) = (Some(pattern.clone()), 0);
            }
            if *steps == 0 {
                return false;
            }
            let (fits, work) = fits(pattern, channel);
            if fits && !self.send((topic, listeners), run, place, steps) {
                return false;
            }
            // Check the limit only here, so that each step makes progress.
            *steps = steps.saturating_sub(work);
        }
        true
    }

    /// Returns the messages that announce effects. Events are messages on Redis' channels for keyspace notifications.
    /// If subscribers have shares of the events of `leader`, also returns the source of each message.
    fn messages(&self, effects: &[Effect], leader: Option<MemberId>) -> (Vec<Message>, Vec<Option<Source>>) {
        let (mut messages, mut sources) = (Vec::with_capacity(effects.len()), Vec::new());
        let leader = leader.filter(|_| self.is_per_master && !self.shares.is_empty());
        for effect in effects {
            let mut add = |sharded, channel, payload| messages.push(Message { sharded, channel, payload });
            match effect {
                Effect::Message { sharded, channel, payload } => add(*sharded, channel.clone(), payload.clone()),
                Effect::Event { db, key, event } => {
                    if self.announced.by_key {
                        let channel = [format!("__keyspace@{db}__:").as_bytes(), key].concat();
                        add(false, channel.into(), Bytes::from_static(event.name.as_bytes()));
                    }
                    if self.announced.by_event {
                        add(false, format!("__keyevent@{db}__:{}", event.name).into(), key.clone());
                    }
                }
                _ => {}
            }
            if let Some(leader) = leader {
                let key = if let Effect::Event { key, .. } = effect { Some(key) } else { None };
                sources.resize(
                    messages.len(),
                    key.map(|key| Source { leader, bucket: bucket_of(self.colocation.slot_of(key)) }),
                );
            }
        }
        #[cfg(madsim)]
        if mutants::on(Mutant::LastEffectFirst) {
            messages.reverse();
        }
        (messages, sources)
    }

    fn forget(&mut self, client: u64, topic: &Topic) {
        self.unreported.note(topic, self.topics.len());
        if let Some(shares) = self.shares.get_mut(topic) {
            shares.remove(&client);
            if shares.is_empty() {
                self.shares.remove(topic);
            }
        }
        if let Some(listeners) = self.topics.get_mut(topic) {
            listeners.remove(&client);
            if listeners.is_empty() {
                self.topics.remove(topic);
                self.kinds[topic.parts().0 as usize] -= 1;
            }
        }
    }
}

/// See the module's documentation.
pub struct Hub {
    settings: Settings,
    table: RwLock<Table>,
    /// Lock it after the table.
    caches: Mutex<Caches>,
    /// Lock it before the table.
    flushes: Mutex<Flushes>,
    /// Signals that they have changed.
    flushed: Signal,
    monitors: Monitors,
    /// The interests of the table and of the caches, readable without a lock.
    interests: AtomicU32,
    /// The events of `notify-keyspace-events`, likewise.
    announced: AtomicU32,
    /// The generation of the settings that the table uses.
    generation: AtomicU64,
    deliveries: Deliveries,
    outbound: Outbound,
    /// Signals that the table may have changed.
    subscribed: Notify,
    /// Signals that the group has got a report of the subscriptions.
    reported: Notify,
    listeners_changed: Signal,
    /// When the first of the present clients began to use tracking.
    tracking_began: Mutex<Instant>,
}

impl Hub {
    /// A hub without listeners.
    pub fn new(settings: Settings) -> Self {
        Self::charging(settings, &Arc::default())
    }

    /// The same with the account for tracked keys and queued messages. Sessions charge their own subscriptions.
    pub fn charging(settings: Settings, account: &Arc<LocalAccount>) -> Self {
        let hub = Self {
            settings,
            table: RwLock::new(Table { account: account.clone(), ..Table::default() }),
            caches: Mutex::new(Caches::new(account.shared_charge())),
            flushes: Mutex::default(),
            flushed: Signal::default(),
            monitors: Monitors::new(account.clone()),
            interests: AtomicU32::new(0),
            announced: AtomicU32::new(0),
            generation: AtomicU64::new(0),
            deliveries: Deliveries::new(account.shared_charge()),
            outbound: Outbound::new(account.clone()),
            subscribed: Notify::new(),
            reported: Notify::new(),
            listeners_changed: Signal::default(),
            tracking_began: Mutex::new(Instant::now()),
        };
        hub.read_settings();
        hub
    }

    /// Adopts changed settings. Entries and reads do so, too, but this member may have none for a long time.
    pub fn follow_settings(&self) {
        if self.generation.load(SeqCst) != self.settings.generation() {
            self.read_settings();
        }
    }

    fn read_settings(&self) {
        let generation = self.settings.generation();
        // Notices count against the limit for subscribers, and replies against the one for normal clients.
        let [_, _, limit] = self.settings.client_output_buffer_limits();
        self.monitors.set_limit(limit);
        self.change(|table| {
            table.limit = limit;
            table.is_per_master = self.settings.cluster_per_master();
            table.announced = Announced::parse(&self.settings.notify_keyspace_events());
            self.announced.store(table.announced.interest().bits(), SeqCst);
        });
        self.with_caches(|caches, post| {
            caches.max_keys = self.settings.tracking_table_max_keys();
            // The next reads evict the rest.
            caches.evict(post);
        });
        self.generation.store(generation, SeqCst);
    }

    fn change<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = self.table.write();
        let result = change(&mut table);
        self.update_interests(&table, &self.caches.lock());
        self.subscribed.notify_one();
        self.listeners_changed.notify();
        result
    }

    /// The caller holds both locks, so that the last update wins.
    fn update_interests(&self, table: &Table, caches: &Caches) {
        let changes = if caches.is_empty() { Interests::NONE } else { Interests::CHANGES };
        self.interests.store(table.interests().and(changes).bits(), SeqCst);
    }

    fn with_caches<T>(&self, change: impl FnOnce(&mut Caches, Post<'_>) -> T) -> T {
        let table = self.table.read();
        let mut caches = self.caches.lock();
        let post = Post { limit: table.limit, subscribers: &|client| table.clients.contains_key(&client) };
        let result = change(&mut caches, post);
        caches.update_charge();
        self.update_interests(&table, &caches);
        result
    }

    /// MONITOR. Call [`Hub::leave`] when the client disconnects.
    pub fn monitor(&self, client: u64, mailbox: &Arc<Mailbox>) {
        self.monitors.add(client, mailbox);
        self.listeners_changed.notify();
    }

    /// Whether any client uses MONITOR.
    pub fn is_monitored(&self) -> bool {
        self.monitors.any()
    }

    /// Sends a command to all monitors. `source` is the address of its client. The caller must remove secrets.
    pub fn show_command<A: AsRef<[u8]>>(&self, now_us: u64, db: u16, source: impl std::fmt::Display, args: &[A]) {
        self.monitors.show(now_us, db, source, args);
    }

    /// CLIENT TRACKING ON. Call [`Hub::untrack`] when the client disconnects.
    pub fn track(&self, client: u64, mailbox: &Arc<Mailbox>, options: Arc<Tracking>) {
        mailbox.open();
        if !self.has_caches() {
            // Shards report no flush while nobody tracks, so one may have remained incomplete.
            self.end_flush();
        }
        self.with_caches(|caches, _| {
            if caches.is_empty() {
                *self.tracking_began.lock() = Instant::now();
            }
            caches.track(client, mailbox, options);
        });
        self.listeners_changed.notify();
    }

    /// Removes some of the keys that a client has cached. Returns whether none are left; otherwise call it again.
    pub fn untrack(&self, client: u64) -> bool {
        self.with_caches(|caches, _| caches.untrack(client))
    }

    /// See `Caches::begin`.
    pub fn begin_read(&self, client: u64, keys: BTreeSet<Key>, revision: impl FnOnce() -> u64) -> Reading {
        let mut rest = keys.iter();
        while rest.len() > 0 {
            let step: Vec<&Key> = rest.by_ref().take(STEP_KEYS).collect();
            self.caches.lock().begin(client, &step);
        }
        // The keys are already registered when an entry after this revision is applied.
        Reading { began_at: revision(), keys }
    }

    /// See `Caches::end`.
    pub fn end_read(&self, client: u64, reading: Reading, seen: Option<Option<u64>>) {
        let Reading { keys, began_at } = reading;
        let mut rest = keys.into_iter();
        loop {
            let step = rest.by_ref().take(STEP_KEYS).collect();
            let meets_limit = self.with_caches(|caches, post| {
                caches.end(client, step, began_at, seen, post);
                caches.evict(post)
            });
            if meets_limit && rest.len() == 0 {
                return;
            }
        }
    }

    /// Invalidates everything that a client has cached.
    pub fn flush_client(&self, client: u64) {
        self.with_caches(|caches, post| caches.flush_client(client, post));
    }

    /// Whether a client subscribes, monitors or caches.
    pub fn has_listeners(&self) -> bool {
        self.totals() != [0; 3] || self.is_monitored() || self.has_caches()
    }

    /// Signals that [`Hub::has_listeners`] may have become true.
    pub fn listeners_changed(&self) -> &Signal {
        &self.listeners_changed
    }

    /// Since when clients have used CLIENT TRACKING without a break; `None` if none does.
    pub fn tracking_since(&self) -> Option<Instant> {
        self.has_caches().then(|| *self.tracking_began.lock())
    }

    /// Whether any client uses CLIENT TRACKING.
    pub fn has_caches(&self) -> bool {
        !self.caches.lock().is_empty()
    }

    /// Facts about client-side caching.
    pub fn cache_facts(&self) -> CacheFacts {
        self.caches.lock().facts()
    }

    /// Subscribes a client. Returns false if it was subscribed already. The caller must call [`Hub::leave`] when the
    /// client disconnects.
    pub fn subscribe(&self, client: u64, mailbox: &Arc<Mailbox>, topic: Topic) -> Result<bool, TooManyTopics> {
        self.subscribe_with(client, mailbox, topic, None)
    }

    /// The same for a client that may get only a share of the keyspace events. It replaces the share of an existing subscription.
    pub fn subscribe_with(
        &self,
        client: u64,
        mailbox: &Arc<Mailbox>,
        topic: Topic,
        share: Option<Arc<EventShare>>,
    ) -> Result<bool, TooManyTopics> {
        mailbox.open();
        self.change(|table| {
            let bytes = Subscriptions::bytes(&topic);
            let known = table.clients.get(&client);
            let exists = known.is_some_and(|known| known.topics.contains(&topic));
            if !exists && known.map_or(0, |known| known.bytes) + bytes > SUBSCRIPTION_BYTES {
                return Err(TooManyTopics);
            }
            if let Some(share) = share {
                table.shares.entry(topic.clone()).or_default().insert(client, share);
            }
            if exists {
                return Ok(false);
            }
            let subscriptions = table.clients.entry(client).or_default();
            subscriptions.bytes += bytes;
            subscriptions.topics.insert(topic.clone());
            table.unreported.note(&topic, table.topics.len());
            let kind = topic.parts().0;
            let listeners = table.topics.entry(topic).or_default();
            table.kinds[kind as usize] += usize::from(listeners.is_empty());
            listeners.insert(client, mailbox.clone());
            Ok(true)
        })
    }

    /// Ends a subscription. Returns false if there was none.
    pub fn unsubscribe(&self, client: u64, topic: &Topic) -> bool {
        self.change(|table| {
            let Some(subscriptions) = table.clients.get_mut(&client) else { return false };
            if !subscriptions.topics.remove(topic) {
                return false;
            }
            subscriptions.bytes -= Subscriptions::bytes(topic);
            if subscriptions.topics.is_empty() {
                table.clients.remove(&client);
            }
            table.forget(client, topic);
            true
        })
    }

    /// Ends some subscriptions of a client, and MONITOR. Returns whether none are left; otherwise call it again.
    pub fn leave(&self, client: u64) -> bool {
        self.monitors.remove(client);
        self.change(|table| {
            for _ in 0..LEAVE_TOPICS {
                let Some(topic) = table.clients.get_mut(&client).and_then(|known| known.topics.pop_first()) else {
                    table.clients.remove(&client);
                    return true;
                };
                table.forget(client, &topic);
            }
            false
        })
    }

    /// Delivers messages to the subscribers on this member. Returns the number of receivers of each.
    pub async fn deliver(&self, messages: &[Message]) -> Vec<usize> {
        self.deliver_from(messages, &[]).await
    }

    /// `sources` is empty, or has one for each message.
    async fn deliver_from(&self, messages: &[Message], sources: &[Option<Source>]) -> Vec<usize> {
        let (mut receivers, mut place) = (Vec::with_capacity(messages.len()), Place::default());
        while !self.deliver_some(messages, sources, &mut receivers, &mut place) {
            if let Some(topic) = place.to_encode.take() {
                place.encoded = Some((topic.clone(), topic.encode(&messages[receivers.len()])));
            }
            yield_now().await;
        }
        receivers
    }

    /// One step of a delivery. Returns whether it was the last one.
    fn deliver_some(
        &self,
        messages: &[Message],
        sources: &[Option<Source>],
        receivers: &mut Vec<usize>,
        place: &mut Place,
    ) -> bool {
        let (table, mut steps) = (self.table.read(), DELIVERY_STEPS);
        while let rest @ [_, ..] = &messages[receivers.len()..] {
            if place.run == 0 {
                place.run = table.run(rest);
                if let Some(sources @ [first, ..]) = sources.get(receivers.len()..) {
                    let alike = sources.iter().take(place.run).take_while(|source| *source == first).count();
                    (place.run, place.source) = (alike, *first);
                }
            }
            if steps == 0 || !table.deliver(&rest[..place.run], place, &mut steps) {
                return false;
            }
            let done = std::mem::take(place);
            receivers.extend(std::iter::repeat_n(done.receivers, done.run));
            steps = steps.saturating_sub(done.run);
        }
        true
    }

    /// Delivers the queued effects of entries. Encoding a large message cannot be split into steps, so the task moves for it.
    async fn deliver_effects(&self, placement: &Placement) {
        while let Some((effects, leader)) = self.deliveries.take() {
            if effects.iter().any(|effect| deliveries::bytes(effect) >= LARGE_BYTES) {
                placement.move_to(&Workers::default()).await;
            }
            for effects in effects.chunks(EFFECTS) {
                let (messages, sources) = self.table.read().messages(effects, leader);
                self.deliver_from(&messages, &sources).await;
            }
            self.deliveries.done();
            placement.release();
            yield_now().await;
        }
    }

    /// Delivers the messages and events of entries, and late invalidations, until the task is aborted.
    pub async fn run(self: Arc<Self>) {
        let placement = Arc::new(Placement::default());
        let (hub, own) = (self.clone(), placement.clone());
        let deliver: BoxFuture<()> = Box::pin(async move {
            loop {
                hub.deliver_effects(&own).await;
                hub.deliveries.wait().await;
            }
        });
        tokio::select! {
            biased;
            () = placement.run(deliver) => {}
            () = self.end_late_flushes() => {}
        }
    }

    /// The revision of the keyspace up to which listeners have got all effects.
    pub fn delivered(&self) -> u64 {
        self.deliveries.delivered()
    }

    /// Waits until listeners have got all effects up to this revision.
    pub async fn until_delivered(&self, revision: u64) {
        self.deliveries.advanced.until(|| self.delivered() >= revision).await;
    }

    /// Copies the group's settings into those of this process.
    pub fn adopt_settings(&self, keyspace: &View) {
        if keyspace.colocation().version() > 0 {
            self.change(|table| table.colocation = keyspace.colocation().clone());
        }
        for (name, _) in self.settings.replicated() {
            if let Some(value) = keyspace.get_setting(name) {
                self.settings.set_replicated(name, &self.settings.replicated_text(name, value));
            }
        }
        if let Some(letters) = keyspace.get_setting(EVENTS).filter(|letters| *letters != 0) {
            self.settings.set_replicated(EVENTS, &self.settings.replicated_text(EVENTS, letters));
            self.follow_settings();
        }
    }

    /// Marks the effects of entries up to this revision as delivered, because no listener needs them.
    pub fn skip(&self, revision: u64) {
        self.deliveries.push(Vec::new(), revision, None);
    }

    /// Returns the subscriptions of a client, in their order.
    pub fn subscriptions(&self, client: u64, kind: Kind) -> Vec<Bytes> {
        let table = self.table.read();
        let topics =
            table.clients.get(&client).into_iter().flat_map(|known| known.topics.range(kind.topic(Bytes::new())..));
        names(topics, kind).cloned().collect()
    }

    /// The approximate memory of a client's subscriptions.
    pub fn subscription_bytes(&self, client: u64) -> usize {
        self.table.read().clients.get(&client).map_or(0, |known| known.bytes)
    }

    /// The approximate memory that subscriptions with these names would add.
    pub fn bytes_to_subscribe(names: &[Bytes]) -> usize {
        names.iter().map(|name| name.len() + TOPIC_BYTES).sum()
    }

    /// Returns the names that clients of this member subscribe to. Those that come or go meanwhile may be included.
    pub fn names(&self, kind: Kind) -> Vec<Bytes> {
        let (mut all, mut from) = (Vec::<Bytes>::new(), Bound::Included(kind.topic(Bytes::new())));
        loop {
            all.reserve(LISTED_TOPICS.min(all.len()));
            let (table, end) = (self.table.read(), all.len() + LISTED_TOPICS);
            let topics = table.topics.range((from, Bound::Unbounded)).map(|(topic, _)| topic);
            all.extend(names(topics, kind).take(LISTED_TOPICS).cloned());
            if all.len() < end {
                return all;
            }
            from = Bound::Excluded(kind.topic(all[end - 1].clone()));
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

    /// Returns the effects that any listener on this member needs.
    pub fn interests(&self) -> Interests {
        self.follow_settings();
        let monitors = if self.monitors.any() { Interests::SCRIPT_CALLS } else { Interests::NONE };
        let sites = if self.reaches_sites() { Interests::MESSAGES } else { Interests::NONE };
        Interests::from_bits(self.interests.load(SeqCst)).and(monitors).and(sites)
    }

    /// The queues for other sites.
    pub fn outbound(&self) -> &Outbound {
        &self.outbound
    }

    #[inline]
    fn reaches_sites(&self) -> bool {
        self.outbound.has_lanes() && self.settings.site_pubsub()
    }

    /// Queues the messages of this site's clients for the other sites. Returns how many are lost because too many wait.
    #[inline]
    pub fn send_to_sites<'m>(&self, messages: impl Iterator<Item = (bool, &'m Bytes, &'m Bytes)>) -> usize {
        if !self.reaches_sites() {
            return 0;
        }
        // A slice would keep the whole request in memory.
        let copy = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
        let item =
            |(sharded, channel, payload)| Item::Message { sharded, channel: copy(channel), payload: copy(payload) };
        messages.map(|message| self.outbound.push(&item(message))).sum()
    }

    /// Returns the effects that a subscriber on any member can receive.
    pub fn possible_subscriptions(&self) -> Interests {
        self.follow_settings();
        Interests::from_bits(self.announced.load(SeqCst)).and(Interests::MESSAGES)
    }

    /// Invalidates what an entry has changed, and queues its messages and events. `wanted` is the result of
    /// [`Hub::interests`] from before the entry was applied, and `revision` that of the keyspace afterwards. Returns the
    /// number of messages and events that are lost because too many wait.
    pub fn publish(&self, effects: &[Effect], wanted: Interests, revision: u64) -> usize {
        self.invalidate_changes(effects, wanted, revision);
        self.announce(effects, revision)
    }

    /// The first half of [`Hub::publish`].
    pub fn invalidate_changes(&self, effects: &[Effect], wanted: Interests, revision: u64) {
        if wanted.meets(Interests::CHANGES) {
            self.invalidate(effects, revision);
        } else if self.interests().meets(Interests::CHANGES) {
            // The first client has started tracking while the entry was applied, and may have read the old value of a
            // changed key.
            self.everything_changed();
        }
    }

    /// Queues events and messages. See [`Hub::publish`]; `revision` is 0 if they belong to no entry of the tenant's first group.
    pub fn announce(&self, effects: &[Effect], revision: u64) -> usize {
        self.announce_from(effects, revision, None)
    }

    /// The same for an entry that this leader has logged. Without one, no other member announces the events.
    pub fn announce_from(&self, effects: &[Effect], revision: u64, leader: Option<MemberId>) -> usize {
        let is_queued = |effect: &&Effect| matches!(effect, Effect::Event { .. } | Effect::Message { .. });
        self.deliveries.push(effects.iter().filter(is_queued).cloned().collect(), revision, leader)
    }

    fn invalidate(&self, effects: &[Effect], revision: u64) {
        if effects.iter().any(|effect| matches!(effect, Effect::DatabaseChanged { .. })) {
            return self.shard_flushed();
        }
        self.with_caches(|caches, post| {
            let mut broadcast = Broadcast::default();
            for effect in effects {
                match effect {
                    Effect::Changed { db, key, by } => {
                        let by = by.map(|client| client & !NOT_CACHING);
                        caches.changed(&(*db, key.clone()), by, revision, &mut broadcast, post);
                    }
                    // With `NOT_CACHING`, the id is that of no client.
                    Effect::Read { db, key: Some(key), by } => caches.read(*by, &(*db, key.clone()), post),
                    Effect::Read { key: None, by, .. } => caches.flush_client(*by, post),
                    _ => {}
                }
            }
            caches.broadcast(broadcast, post);
        });
    }
}
