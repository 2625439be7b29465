//! Client-side caching (CLIENT TRACKING): the keys that each client has cached, and their invalidation.
//!
//! A client reads through any member, and its own member invalidates what it has cached. A follower applies a change
//! earlier or later than the leader that answers the read. So each cached value has a revision of the keyspace: only
//! changes with a later one invalidate it. The session registers keys before it reads them (`Caches::begin`), and
//! compares the revision of the reply with the changes that its member has seen meanwhile (`Caches::end`).
//! Reads within a log entry, among them those of scripts, need neither step: the member learns of them when it applies
//! the entry, in their order among the changes (`Caches::read`). A read outside the log can also report keys that its
//! arguments do not name. The session registers those afterwards (`Hub::end_listed_read`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::mailbox::{INVALIDATED_KEY_BYTES, Mailbox, Notice};
use crate::acl::User;
use crate::config::BufferLimit;
use crate::memory::local::Charge;

/// Maximum number of cached values for each key that `tracking-table-max-keys` allows.
const VALUES_PER_KEY: usize = 16;
/// Maximum size of the names of tracked keys, for each key that `tracking-table-max-keys` allows.
const NAME_BYTES_PER_KEY: usize = 256;
/// Approximate memory of a tracked key in addition to its name, and of each client's value of it.
const KEY_BYTES: usize = 160;
const VALUE_BYTES: usize = 96;
/// The tracked keys may take one of this many parts of the local account, and so may an entry's invalidations for
/// BCAST.
const ACCOUNT_PARTS: usize = 4;
/// Keys under one lock. The thread that applies entries waits for it.
pub(super) const STEP_KEYS: usize = 256;
/// Maximum steps of matching an entry's keys with prefixes and permissions, about 10 ms. Beyond it, clients with BCAST
/// get an invalidation of all keys.
const BROADCAST_STEPS: u64 = 100_000;
/// This many lookups of prefixes are part of the cost of a change. Each further one takes [`PREFIX_STEPS`].
const FREE_PREFIXES: usize = 16;
const PREFIX_STEPS: u64 = 3;
/// As in Redis, each outdated key of a read gets a message of its own, unless there are more than this. While the table
/// is full, all keys of a long MGET are outdated at once, and their messages would take far more memory than the reply.
const SINGLE_INVALIDATIONS: usize = 16;
/// The revision of a value that the client does not have.
const NO_VALUE: u64 = u64::MAX;

/// Added to a client's id in the log if it does not cache what its unit reads. The log then names it only for NOLOOP.
pub const NOT_CACHING: u64 = 1 << 63;

/// A database and a key in it.
pub type Key = (u16, Bytes);

/// Another client that gets the invalidations (REDIRECT).
#[derive(Clone)]
pub struct Redirect {
    /// The client's id.
    pub client: u64,
    /// The way to it.
    pub route: Route,
}

impl std::fmt::Debug for Redirect {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Redirect").field("client", &self.client).finish_non_exhaustive()
    }
}

/// How invalidations reach the client of a [`Redirect`].
#[derive(Clone)]
pub enum Route {
    /// It is a client of this member.
    Mailbox(Arc<Mailbox>),
    /// It is a client of another member.
    Relay(Arc<dyn Relay>),
}

/// Sends invalidations to a client of another member.
pub trait Relay: Send + Sync {
    /// Queues an invalidation; `None` is one of all keys. Returns false if the client has disconnected, or its member
    /// does not respond. The thread that applies entries calls this, so it must be quick.
    fn post(&self, keys: Option<Arc<[Bytes]>>) -> bool;
}

/// What a client has asked for with CLIENT TRACKING ON.
#[derive(Debug, Default)]
pub struct Tracking {
    /// BCAST: the client receives invalidations for all keys with one of these prefixes, even if it has not read them.
    pub prefixes: Option<BTreeSet<Bytes>>,
    /// OPTIN: only reads after CLIENT CACHING YES are cached.
    pub opt_in: bool,
    /// OPTOUT: reads after CLIENT CACHING NO are not cached.
    pub opt_out: bool,
    /// NOLOOP: the client receives no invalidations for its own changes.
    pub no_loop: bool,
    /// REDIRECT.
    pub redirect: Option<Redirect>,
    /// The client of REDIRECT was disconnected or out of reach when a message was due.
    pub broken: AtomicBool,
    /// The client's user. With BCAST, it learns only of keys that it may read.
    pub user: Mutex<Option<Arc<User>>>,
}

impl Tracking {
    /// The id of the client that gets the invalidations, or 0.
    pub fn redirected_to(&self) -> i64 {
        self.redirect.as_ref().map_or(0, |redirect| redirect.client.cast_signed())
    }
}

struct Tracker {
    mailbox: Arc<Mailbox>,
    options: Arc<Tracking>,
    keys: BTreeSet<Key>,
}

/// Returns whether a client subscribes to channels. In RESP2, only subscribers receive invalidations.
pub(super) type Subscribers<'a> = &'a dyn Fn(u64) -> bool;

/// The data that sending an invalidation needs.
#[derive(Clone, Copy)]
pub(super) struct Post<'a> {
    pub(super) limit: BufferLimit,
    pub(super) subscribers: Subscribers<'a>,
}

impl Tracker {
    /// `None`: all keys.
    fn invalidate(&self, keys: Option<Arc<[Bytes]>>, post: Post<'_>) {
        let Some(redirect) = &self.options.redirect else {
            return self.mailbox.post(Notice::Invalidate { keys, as_message: false }, post.limit);
        };
        let is_reachable = match &redirect.route {
            Route::Mailbox(mailbox) if mailbox.is_closed() => false,
            Route::Mailbox(mailbox) => {
                let as_message = (post.subscribers)(redirect.client);
                mailbox.post(Notice::Invalidate { keys, as_message }, post.limit);
                true
            }
            Route::Relay(relay) => relay.post(keys),
        };

        if !is_reachable {
            self.options.broken.store(true, Relaxed);
            self.mailbox.post(Notice::RedirectBroken(redirect.client), post.limit);
        }
    }
}

/// The values of one key that a client has cached or is reading.
struct Holder {
    client: u64,
    /// The oldest value has at least this revision.
    revision: u64,
    is_reading: bool,
    /// The last change since the read began.
    changed: u64,
}

/// A read in progress by a client that uses CLIENT TRACKING.
#[must_use]
pub struct Reading {
    pub(super) keys: BTreeSet<Key>,
    /// The revision of this member's state when the read began.
    pub(super) began_at: u64,
}

/// The changed keys of an entry for clients with BCAST, by prefix.
#[derive(Default)]
pub(super) struct Broadcast {
    changes: BTreeMap<Bytes, BTreeMap<Bytes, Option<u64>>>,
    /// See [`BROADCAST_STEPS`].
    steps: u64,
}

/// The clients that use CLIENT TRACKING, and their cached keys.
#[derive(Default)]
pub struct Caches {
    trackers: BTreeMap<u64, Tracker>,
    keys: BTreeMap<Key, SmallVec<[Holder; 1]>>,
    /// Number of holders in `keys`.
    values: usize,
    /// Size of the names in `keys`.
    name_bytes: usize,
    prefixes: BTreeMap<Bytes, BTreeSet<u64>>,
    /// The lengths of the prefixes, each with their number.
    lengths: BTreeMap<usize, usize>,
    /// The last key that was evicted.
    evicted: Key,
    /// `tracking-table-max-keys`; 0: no limit.
    pub(super) max_keys: usize,
    charge: Charge,
}

/// For INFO.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheFacts {
    /// Clients with CLIENT TRACKING ON.
    pub clients: usize,
    /// Keys that any client has cached.
    pub keys: usize,
    /// Cached keys, counted once for each client.
    pub values: usize,
    /// Different prefixes of BCAST.
    pub prefixes: usize,
}

impl Caches {
    pub(super) fn new(charge: Charge) -> Self {
        Self { charge, ..Self::default() }
    }

    /// Approximate memory of the tracked keys.
    fn bytes(&self) -> usize {
        self.name_bytes + self.keys.len() * KEY_BYTES + self.values * VALUE_BYTES
    }

    /// Call it after a change.
    pub(super) fn update_charge(&self) {
        debug_assert!(self.values >= self.keys.len(), "invariant: each tracked key has a holder");
        debug_assert!(!self.keys.is_empty() || self.bytes() == 0, "invariant: without tracked keys, no bytes count");
        self.charge.set(self.bytes());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.trackers.is_empty()
    }

    pub(super) fn facts(&self) -> CacheFacts {
        let (clients, prefixes) = (self.trackers.len(), self.prefixes.len());
        CacheFacts { clients, keys: self.keys.len(), values: self.values, prefixes }
    }

    /// CLIENT TRACKING ON, also to change the options. What the client has cached stays tracked.
    pub(super) fn track(&mut self, client: u64, mailbox: &Arc<Mailbox>, options: Arc<Tracking>) {
        self.forget_prefixes(client);
        for prefix in options.prefixes.iter().flatten() {
            let clients = self.prefixes.entry(prefix.clone()).or_default();
            if clients.is_empty() {
                *self.lengths.entry(prefix.len()).or_default() += 1;
            }
            clients.insert(client);
        }
        if let Some(Redirect { route: Route::Mailbox(target), .. }) = &options.redirect {
            target.open();
        }
        let keys = self.trackers.remove(&client).map_or_else(BTreeSet::new, |before| before.keys);
        self.trackers.insert(client, Tracker { mailbox: mailbox.clone(), options, keys });
    }

    fn forget_prefixes(&mut self, client: u64) {
        let prefixes = self.trackers.get(&client).and_then(|tracker| tracker.options.prefixes.as_ref());
        for prefix in prefixes.into_iter().flatten() {
            let Some(clients) = self.prefixes.get_mut(prefix) else { continue };
            clients.remove(&client);
            if clients.is_empty() {
                self.prefixes.remove(prefix);
                if let Some(count) = self.lengths.get_mut(&prefix.len()) {
                    *count -= 1;
                    if *count == 0 {
                        self.lengths.remove(&prefix.len());
                    }
                }
            }
        }
    }

    /// Removes some keys of a client, and finally the client. Returns whether the client was removed.
    pub(super) fn untrack(&mut self, client: u64) -> bool {
        for _ in 0..STEP_KEYS {
            let Some(key) = self.trackers.get_mut(&client).and_then(|tracker| tracker.keys.pop_first()) else {
                self.forget_prefixes(client);
                self.trackers.remove(&client);
                return true;
            };
            self.update_holder(&key, client, |_| false);
        }
        false
    }

    /// Updates a client's holder of a key, if it has one. Removes it if `update` returns false, but not from the
    /// client.
    fn update_holder(&mut self, key: &Key, client: u64, update: impl FnOnce(&mut Holder) -> bool) {
        let Some(holders) = self.keys.get_mut(key) else { return };
        let Ok(at) = holders.binary_search_by_key(&client, |holder| holder.client) else { return };
        if update(&mut holders[at]) {
            return;
        }
        holders.remove(at);
        self.values -= 1;
        if holders.is_empty() {
            self.keys.remove(key);
            self.name_bytes -= key.1.len();
        }
    }

    /// The client's holder of a key; a new one has no value. `None` if the client does not track single keys.
    fn holder(&mut self, client: u64, key: &Key) -> Option<&mut Holder> {
        let tracker = self.trackers.get_mut(&client).filter(|tracker| tracker.options.prefixes.is_none())?;
        // All clients share the name.
        let known = self.keys.get_key_value(key).map(|(name, _)| name.clone());
        self.name_bytes += if known.is_none() { key.1.len() } else { 0 };
        let name = known.unwrap_or_else(|| key.clone());
        let holders = self.keys.entry(name.clone()).or_default();
        let at = holders.binary_search_by_key(&client, |holder| holder.client).unwrap_or_else(|at| {
            holders.insert(at, Holder { client, revision: NO_VALUE, is_reading: false, changed: 0 });
            self.values += 1;
            tracker.keys.insert(name);
            at
        });
        Some(&mut holders[at])
    }

    /// A client begins to read keys. Always call [`Caches::end`] with them.
    pub(super) fn begin(&mut self, client: u64, keys: &[&Key]) {
        // Eviction waits for the end of the read, which invalidates the keys that are not tracked.
        if self.bytes() / 2 > self.charge.share(ACCOUNT_PARTS) {
            return;
        }
        for key in keys {
            if let Some(holder) = self.holder(client, key) {
                (holder.is_reading, holder.changed) = (true, 0);
            }
        }
        self.update_charge();
    }

    /// The entry that is being applied has read a key for a client: every change from now on invalidates the value.
    pub(super) fn read(&mut self, client: u64, key: &Key, post: Post<'_>) {
        if let Some(holder) = self.holder(client, key) {
            holder.revision = 0;
            self.evict(post);
        }
    }

    /// The read of some keys has ended. `seen` is a lower bound for the revision of another member's replies, or `None`
    /// for replies of this member. The outer option is `None` if the read has failed.
    ///
    /// This sends an invalidation at once for changes that the replies may not contain, because their entries are
    /// already applied.
    pub(super) fn end(
        &mut self,
        client: u64,
        keys: Vec<Key>,
        began_at: u64,
        seen: Option<Option<u64>>,
        post: Post<'_>,
    ) {
        let seen = seen.map(|seen| seen.unwrap_or(began_at));
        let Some(tracker) = self.trackers.get(&client) else { return };
        let by_prefix = tracker.options.prefixes.is_some();
        let mut outdated = BTreeSet::new();
        for key in keys {
            // Unless it was evicted, or all keys have changed.
            let mut is_tracked = by_prefix;
            let mut is_current = seen.is_none_or(|seen| began_at <= seen);
            self.update_holder(&key, client, |holder| {
                holder.is_reading = false;
                if let Some(seen) = seen {
                    is_current &= holder.changed <= seen;
                    holder.revision = holder.revision.min(seen);
                }
                is_tracked = is_current && holder.revision != NO_VALUE;
                is_tracked
            });
            if !is_tracked && let Some(tracker) = self.trackers.get_mut(&client) {
                tracker.keys.remove(&key);
            }
            if seen.is_some() && !(is_tracked && is_current) {
                outdated.insert(key);
            }
        }

        let Some(tracker) = self.trackers.get(&client) else { return };
        let names = outdated.into_iter().map(|(_, name)| name);
        if names.len() > SINGLE_INVALIDATIONS {
            tracker.invalidate(Some(names.collect()), post);
        } else {
            names.for_each(|name| tracker.invalidate(Some([name].into()), post));
        }
    }

    /// A key has changed. `by`: see [`quorate_keyspace::Effect::Changed`].
    pub(super) fn changed(&mut self, key: &Key, by: Option<u64>, revision: u64, all: &mut Broadcast, post: Post<'_>) {
        for (nth, length) in self.lengths.range(..=key.1.len()).map(|(length, _)| *length).enumerate() {
            if all.steps > BROADCAST_STEPS {
                break;
            }
            all.steps += if nth < FREE_PREFIXES { 0 } else { PREFIX_STEPS };
            if self.prefixes.contains_key(&key.1[..length]) {
                let changes = all.changes.entry(key.1.slice(..length)).or_default();
                let last = changes.entry(key.1.clone()).or_insert(by);
                *last = last.filter(|client| by == Some(*client));
            }
        }
        let Self { keys, trackers, values, name_bytes, .. } = self;
        let Some(holders) = keys.get_mut(key) else { return };
        holders.retain(|holder| {
            // With NOLOOP, the client may have replaced the value that it has read, so others' changes still matter.
            if by == Some(holder.client) && trackers.get(&holder.client).is_some_and(|tracker| tracker.options.no_loop)
            {
                return true;
            }
            if holder.revision < revision
                && let Some(tracker) = trackers.get(&holder.client)
            {
                tracker.invalidate(Some([key.1.clone()].into()), post);
                holder.revision = NO_VALUE;
            }
            holder.changed = holder.changed.max(revision);
            let keep = holder.is_reading || holder.revision != NO_VALUE;
            if !keep {
                *values -= 1;
                if let Some(tracker) = trackers.get_mut(&holder.client) {
                    tracker.keys.remove(key);
                }
            }
            keep
        });
        if holders.is_empty() {
            keys.remove(key);
            *name_bytes -= key.1.len();
        }
    }

    /// Sends the changes of an entry to the clients with BCAST.
    pub(super) fn broadcast(&self, all: Broadcast, post: Post<'_>) {
        if all.steps > BROADCAST_STEPS {
            let trackers = self.trackers.values().filter(|tracker| tracker.options.prefixes.is_some());
            return trackers.for_each(|tracker| tracker.invalidate(None, post));
        }
        let (mut left, mut room) = (BROADCAST_STEPS - all.steps, self.charge.share(ACCOUNT_PARTS));
        for (prefix, changes) in all.changes {
            let keys: Arc<[Bytes]> = changes.keys().cloned().collect();
            let bytes: usize = keys.iter().map(Bytes::len).sum();
            let authors: BTreeSet<u64> = changes.values().flatten().copied().collect();
            for client in self.prefixes.get(&prefix).into_iter().flatten() {
                let Some(tracker) = self.trackers.get(client) else { continue };
                // Each session encodes its own copy. If those overdrew the account, clients that read promptly would be
                // closed.
                let Some(rest) = room.checked_sub(bytes + keys.len() * INVALIDATED_KEY_BYTES) else {
                    tracker.invalidate(None, post);
                    continue;
                };
                room = rest;
                let user = tracker
                    .options
                    .user
                    .lock()
                    .as_ref()
                    .filter(|user| !user.is_unrestricted())
                    .map(|user| (user.stored(), user.check_cost().steps(keys.len(), bytes)));
                let hides_own = tracker.options.no_loop && authors.contains(client);
                if !hides_own && user.is_none() {
                    tracker.invalidate(Some(keys.clone()), post);
                    continue;
                }
                let Some(rest) = left.checked_sub(user.as_ref().map_or(0, |(_, steps)| *steps)) else {
                    tracker.invalidate(None, post);
                    continue;
                };
                left = rest;
                let others = changes.iter().filter(|(key, by)| {
                    !(hides_own && **by == Some(*client))
                        && user.as_ref().is_none_or(|(user, _)| user.definition.may_read(key))
                });
                let keys: Arc<[Bytes]> = others.map(|(key, _)| key.clone()).collect();
                if !keys.is_empty() {
                    tracker.invalidate(Some(keys), post);
                }
            }
        }
    }

    /// Any value that this client has cached may be outdated.
    pub(super) fn flush_client(&self, client: u64, post: Post<'_>) {
        if let Some(tracker) = self.trackers.get(&client) {
            tracker.invalidate(None, post);
        }
    }

    /// Any key may have changed. Returns data that the caller must drop after releasing the lock.
    pub(super) fn flush(&mut self, post: Post<'_>) -> impl Send + use<> {
        (self.values, self.name_bytes) = (0, 0);
        let mut sets = Vec::new();
        for tracker in self.trackers.values_mut() {
            tracker.invalidate(None, post);
            sets.push(std::mem::take(&mut tracker.keys));
        }
        (std::mem::take(&mut self.keys), sets)
    }

    /// Invalidates some keys if there are too many, each time the next ones in their order. Returns whether the limit
    /// is met.
    pub(super) fn evict(&mut self, post: Post<'_>) -> bool {
        let max = if self.max_keys == 0 { usize::MAX } else { self.max_keys };
        for _ in 0..STEP_KEYS {
            if self.keys.len() <= max
                && self.values <= max.saturating_mul(VALUES_PER_KEY)
                && self.name_bytes <= max.saturating_mul(NAME_BYTES_PER_KEY)
                && self.bytes() <= self.charge.share(ACCOUNT_PARTS)
            {
                return true;
            }
            let next = self.keys.range((Excluded(&self.evicted), Unbounded)).next().or(self.keys.first_key_value());
            let Some(key) = next.map(|(key, _)| key.clone()) else { return true };
            self.name_bytes -= key.1.len();
            for holder in self.keys.remove(&key).unwrap_or_default() {
                self.values -= 1;
                if let Some(tracker) = self.trackers.get_mut(&holder.client) {
                    tracker.keys.remove(&key);
                    tracker.invalidate(Some([key.1.clone()].into()), post);
                }
            }
            self.evicted = key;
        }
        false
    }
}
