//! Delivers the effects of applied entries to listening clients of this member. Each tenant has one hub, for all its
//! shards. This file has its state, its locks and its settings.
//!
//! A *listener* is a client that subscribes, monitors, or caches values (CLIENT TRACKING). Its session registers the
//! client's [`Mailbox`] here, and later sends the [`Notice`]s that arrive in it. Before the engine of a shard applies
//! an entry, it asks for the [`Interests`] of all listeners, so that the entry records only the *effects* that somebody
//! needs. Afterwards it publishes those effects. So every member serves its own clients in the order of the log,
//! whichever member leads.
//!
//! In this folder, *the group* is the tenant's primary group. It stores the replicated settings, and each member's
//! numbers of subscribers, so that a script's PUBLISH counts the same receivers on every replica. A *master* is a
//! member that Cluster clients see as the owner of some slots.
//!
//! | job | files |
//! |---|---|
//! | channels, patterns and messages | `topics.rs` |
//! | who subscribes to what | `subscriptions.rs`; `unreported.rs` reports that to the group |
//! | the effects of entries | `effects.rs`; `deliveries.rs` queues them, and `shares.rs` divides events among masters |
//! | posting messages to subscribers | `posting.rs`, `mailbox.rs` |
//! | cached values | `tracking.rs`, `caches.rs`, `flushes.rs` |
//! | MONITOR | `monitors.rs` |
//! | messages for other sites | `outbound.rs` |
//!
//! Invariants:
//!
//! * The invalidations of an entry are posted before any reply to it leaves. Its messages and events are only queued,
//!   and the task of [`Hub::run`] delivers them.
//! * No lock is held for long, because the thread that applies entries needs them, and also sends Raft's heartbeats. So
//!   work that grows with the number of clients, topics or keys proceeds in portions.
//! * Locks are taken in this order: `flushes`, `table`, `caches`.

pub mod caches;
mod deliveries;
mod effects;
mod flushes;
mod mailbox;
mod monitors;
pub mod outbound;
mod posting;
mod shares;
mod subscriptions;
#[cfg(test)]
mod tests;
mod topics;
mod tracking;
mod unreported;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::SeqCst};

use bytes::Bytes;
use caches::{Caches, Post};
use deliveries::Deliveries;
use flushes::Flushes;
use monitors::Monitors;
use outbound::{Item, Outbound};
use parking_lot::{Mutex, RwLock};
use quorate_keyspace::{Interests, View};
use quorate_raft::Signal;
use subscriptions::{Announced, Table};
use tokio::sync::Notify;
use tokio::time::Instant;

pub use mailbox::{Mailbox, Notice, Take};
pub use posting::DELIVERY_STEPS;
pub use shares::EventShare;
pub use subscriptions::TooManyTopics;
pub use topics::{Kind, Message, Topic, fits};
pub use unreported::Changes;

use crate::config::{EVENTS, Settings};
use crate::memory::local::LocalAccount;

/// The listeners of one tenant on this member. See the module's documentation.
pub struct Hub {
    settings: Settings,
    /// The subscriptions, and a copy of the settings that deliveries need.
    table: RwLock<Table>,
    /// The keys that tracking clients have cached.
    caches: Mutex<Caches>,
    /// The progress of a FLUSHALL or FLUSHDB through the tenant's shards.
    flushes: Mutex<Flushes>,
    /// Signals that `flushes` has changed.
    flushed: Signal,
    monitors: Monitors,
    /// The [`Interests`] of the table and of the caches. Every entry reads them, so they need no lock.
    interests: AtomicU32,
    /// The [`Interests`] in the events that `notify-keyspace-events` selects, whether or not anybody subscribes.
    announced: AtomicU32,
    /// The settings' counter of changes, as it was when the hub last copied them.
    generation: AtomicU64,
    deliveries: Deliveries,
    outbound: Outbound,
    /// Wakes the task that reports the subscriptions to the group, because the table may have changed.
    subscribed: Notify,
    /// Signals that the group has got a report of the subscriptions.
    reported: Notify,
    /// Signals that a client may have begun to listen.
    listeners_changed: Signal,
    /// When the number of tracking clients last rose from zero.
    tracking_began: Mutex<Instant>,
}

impl Hub {
    /// A hub without listeners, whose memory counts towards no tenant.
    pub fn new(settings: Settings) -> Self {
        Self::charging(settings, &Arc::default())
    }

    /// A hub without listeners that charges tracked keys and queued messages to `account`. Sessions charge their own
    /// subscriptions.
    pub fn charging(settings: Settings, account: &Arc<LocalAccount>) -> Self {
        let hub = Self {
            settings,
            table: RwLock::new(Table::new(account.clone())),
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

    /// Copies the replicated settings and the colocation rules from the group's state into this process.
    pub fn adopt_settings(&self, keyspace: &View) {
        // Version 0 means that the tenant has never had rules. The table starts without rules, so it needs no change
        // then.
        if keyspace.colocation().version() > 0 {
            self.change_table(|table| table.colocation = keyspace.colocation().clone());
        }

        for (name, _) in self.settings.replicated() {
            if let Some(value) = keyspace.get_setting(name) {
                self.settings.set_replicated(name, &self.settings.replicated_text(name, value));
            }
        }

        // The group stores the letters of `notify-keyspace-events` as bits, and always sets the lowest bit. So 0 means
        // that the group has no value, and then this member's own applies.
        if let Some(letters) = keyspace.get_setting(EVENTS).filter(|letters| *letters != 0) {
            self.settings.set_replicated(EVENTS, &self.settings.replicated_text(EVENTS, letters));
            self.follow_settings();
        }
    }

    /// Applies the settings of this process to the hub, if they have changed. [`Hub::interests`] does so too, but this
    /// member may apply no entry for a long time.
    pub fn follow_settings(&self) {
        if self.generation.load(SeqCst) != self.settings.generation() {
            self.read_settings();
        }
    }

    /// Copies the settings that the hub needs into its parts.
    fn read_settings(&self) {
        // The generation is read first, so that a change during this function causes another call.
        let generation = self.settings.generation();

        // The limits are for normal clients, replicas and subscribers. Notices count against the limit for subscribers.
        let [_, _, limit] = self.settings.client_output_buffer_limits();
        self.monitors.set_limit(limit);

        self.change_table(|table| {
            table.limit = limit;
            table.is_per_master = self.settings.cluster_per_master();
            table.announced = Announced::parse(&self.settings.notify_keyspace_events());
            self.announced.store(table.announced.interest().bits(), SeqCst);
        });

        self.with_caches(|caches, post| {
            caches.max_keys = self.settings.tracking_table_max_keys();
            // This evicts one portion of the keys above a lower limit. The next reads evict the rest.
            caches.evict(post);
        });

        self.generation.store(generation, SeqCst);
    }

    /// Changes the table, updates the interests, and wakes the tasks that follow the subscriptions.
    fn change_table<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = self.table.write();
        let result = change(&mut table);

        self.update_interests(&table, &self.caches.lock());
        self.subscribed.notify_one();
        self.listeners_changed.notify();
        result
    }

    /// Changes the caches, and updates their charge and the interests. `change` also gets what it needs to post
    /// invalidations.
    fn with_caches<T>(&self, change: impl FnOnce(&mut Caches, Post<'_>) -> T) -> T {
        let table = self.table.read();
        let mut caches = self.caches.lock();

        // With CLIENT TRACKING REDIRECT, another connection gets a client's invalidations. If that one is a subscriber,
        // it can take them as messages.
        let post = Post { limit: table.limit, subscribers: &|client| table.has_subscriber(client) };
        let result = change(&mut caches, post);

        caches.update_charge();
        self.update_interests(&table, &caches);
        result
    }

    /// Recomputes `interests`. The caller holds both locks, so that an older result cannot overwrite a newer one.
    fn update_interests(&self, table: &Table, caches: &Caches) {
        let changes = if caches.is_empty() { Interests::NONE } else { Interests::CHANGES };
        self.interests.store(table.interests().and(changes).bits(), SeqCst);
    }

    /// Returns the effects that any listener on this member needs, or that other sites need.
    pub fn interests(&self) -> Interests {
        self.follow_settings();

        // `and` is the union.
        let of_monitors = if self.monitors.any() { Interests::SCRIPT_CALLS } else { Interests::NONE };
        let of_sites = if self.reaches_sites() { Interests::MESSAGES } else { Interests::NONE };
        Interests::from_bits(self.interests.load(SeqCst)).and(of_monitors).and(of_sites)
    }

    /// Returns the effects that a subscriber on any member can receive.
    pub fn possible_subscriptions(&self) -> Interests {
        self.follow_settings();
        Interests::from_bits(self.announced.load(SeqCst)).and(Interests::MESSAGES)
    }

    /// Whether a client subscribes, monitors or caches.
    pub fn has_listeners(&self) -> bool {
        self.totals() != [0; 3] || self.is_monitored() || self.has_caches()
    }

    /// Signals that [`Hub::has_listeners`] may have become true.
    pub fn listeners_changed(&self) -> &Signal {
        &self.listeners_changed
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

    /// The queues for other sites.
    pub fn outbound(&self) -> &Outbound {
        &self.outbound
    }

    /// Whether published messages also go to other sites (`site-pubsub`). A *lane* is the queue for one other site.
    #[inline]
    fn reaches_sites(&self) -> bool {
        self.outbound.has_lanes() && self.settings.site_pubsub()
    }

    /// Queues the messages of this site's clients for the other sites. Each is given as the fields of a [`Message`]:
    /// `sharded`, the channel and the payload. Returns how many are lost because too many wait.
    #[inline]
    pub fn send_to_sites<'m>(&self, messages: impl Iterator<Item = (bool, &'m Bytes, &'m Bytes)>) -> usize {
        if !self.reaches_sites() {
            return 0;
        }

        let mut lost = 0;
        for (sharded, channel, payload) in messages {
            // A slice would keep the whole request in memory.
            let channel = Bytes::copy_from_slice(channel);
            let payload = Bytes::copy_from_slice(payload);
            lost += self.outbound.push(&Item::Message { sharded, channel, payload });
        }
        lost
    }
}
