//! The hub's part of client-side caching (CLIENT TRACKING). `caches.rs` has the table of cached keys and its rules.
//!
//! Sessions call these functions around their reads, and the engine calls them after each entry. They add the locking,
//! and divide long work into portions of [`STEP_KEYS`] keys.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use quorate_keyspace::base::read_keys::KeyListing;
use quorate_keyspace::{Effect, Interests};
use tokio::time::Instant;

use super::caches::{Broadcast, CacheFacts, Key, NOT_CACHING, Reading, STEP_KEYS, Tracking};
use super::{Hub, Mailbox, Notice};

impl Hub {
    /// CLIENT TRACKING ON. Call [`Hub::untrack`] when the client disconnects.
    pub fn track(&self, client: u64, mailbox: &Arc<Mailbox>, options: Arc<Tracking>) {
        mailbox.open();

        // The invalidation for a FLUSHALL or FLUSHDB waits until all shards have reported it (`flushes.rs`). Shards
        // report nothing while no client tracks. So a flush may still be waiting since the last client left, and must
        // end before this one begins.
        if !self.has_caches() {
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

    /// Registers keys that a client is about to read, so that no change during the read is missed. `revision` must
    /// return the present revision of this member's keyspace. Always pass the result to [`Hub::end_read`].
    pub fn begin_read(&self, client: u64, keys: BTreeSet<Key>, revision: impl FnOnce() -> u64) -> Reading {
        let mut rest = keys.iter();
        while rest.len() > 0 {
            let portion: Vec<&Key> = rest.by_ref().take(STEP_KEYS).collect();
            self.caches.lock().begin(client, &portion);
        }

        // The revision is taken last. So the keys are already registered when any later entry is applied.
        Reading { began_at: revision(), keys }
    }

    /// Ends a read, and invalidates the keys whose changes its replies may lack.
    ///
    /// `seen` says which state the replies show:
    ///
    /// * `None`: the read has failed, so the client has got no values.
    /// * `Some(None)`: this member has answered, so they are at least as new as the revision of [`Hub::begin_read`].
    /// * `Some(Some(revision))`: they are at least as new as this revision, for example because another member has
    ///   answered.
    pub fn end_read(&self, client: u64, reading: Reading, seen: Option<Option<u64>>) {
        let Reading { keys, began_at } = reading;
        let mut rest = keys.into_iter();
        loop {
            let portion = rest.by_ref().take(STEP_KEYS).collect();
            let meets_limit = self.with_caches(|caches, post| {
                caches.end(client, portion, began_at, seen, post);
                caches.evict(post)
            });

            // `evict` removes one portion, and returns whether the caches are within their limits, such as
            // `tracking-table-max-keys`. Until they are, the loop continues even without keys, and only evicts.
            if meets_limit && rest.len() == 0 {
                return;
            }
        }
    }

    /// Like [`Hub::end_read`], for a read that has listed its keys. Exactly those stay tracked. `revision` is as for
    /// [`Hub::begin_read`].
    ///
    /// This member does not know which keys have changed during the read, unless they were registered. So the other
    /// keys are invalidated at once if it has applied any write since the read.
    pub fn end_listed_read(&self, client: u64, reading: Reading, listing: KeyListing, revision: impl FnOnce() -> u64) {
        let Reading { keys: registered, began_at } = reading;
        let KeyListing { keys: mut unregistered, revision: seen } = listing;
        let (read, unread) = registered.into_iter().partition(|key| unregistered.remove(key));
        let late = self.begin_read(client, unregistered, revision);

        self.end_read(client, Reading { keys: unread, began_at }, None);
        self.end_read(client, Reading { keys: read, began_at }, Some(Some(seen)));
        self.end_read(client, late, Some(Some(seen)));
    }

    /// Posts an invalidation that another member has relayed to a client of this one. `None`: all keys.
    pub fn post_relayed(&self, client: u64, mailbox: &Mailbox, keys: Option<Arc<[Bytes]>>) {
        let table = self.table.read();
        mailbox.open();
        mailbox.post(Notice::Invalidate { keys, as_message: table.has_subscriber(client) }, table.limit);
    }

    /// Invalidates everything that a client has cached.
    pub fn flush_client(&self, client: u64) {
        self.with_caches(|caches, post| caches.flush_client(client, post));
    }

    /// Whether any client uses CLIENT TRACKING.
    pub fn has_caches(&self) -> bool {
        !self.caches.lock().is_empty()
    }

    /// Since when clients have used CLIENT TRACKING without a break; `None` if none does.
    pub fn tracking_since(&self) -> Option<Instant> {
        if !self.has_caches() {
            return None;
        }
        Some(*self.tracking_began.lock())
    }

    /// The figures of client-side caching, for INFO and the metrics.
    pub fn cache_facts(&self) -> CacheFacts {
        self.caches.lock().facts()
    }

    /// Invalidates the cached values that an entry has changed. This is the first half of [`Hub::publish`], and has its
    /// arguments.
    pub fn invalidate_changes(&self, effects: &[Effect], wanted: Interests, revision: u64) {
        if wanted.meets(Interests::CHANGES) {
            self.invalidate(effects, revision);
        } else if self.interests().meets(Interests::CHANGES) {
            // The first client has started tracking while the entry was applied, and may have read the old value of a
            // changed key. The entry has not recorded its changes, so any key may be affected.
            self.everything_changed();
        }
    }

    /// Passes the changes and the reads of an entry to the caches, in the order in which they have happened.
    fn invalidate(&self, effects: &[Effect], revision: u64) {
        // A flush or SWAPDB invalidates all keys, which covers the entry's other changes. That invalidation may wait
        // for the tenant's other shards (`flushes.rs`).
        if effects.iter().any(|effect| matches!(effect, Effect::DatabaseChanged { .. })) {
            return self.shard_flushed();
        }

        self.with_caches(|caches, post| {
            // Clients that track prefixes (BCAST) get the keys of the whole entry together.
            let mut broadcast = Broadcast::default();

            // `by` is the id of the client of this member that has sent the command. Its session sets the bit
            // `NOT_CACHING` in the id if the client does not cache these reads, and is named only because of NOLOOP.
            for effect in effects {
                match effect {
                    Effect::Changed { db, key, by } => {
                        // With NOLOOP, the writer gets no invalidation for its own change. That needs its real id.
                        let writer = by.map(|client| client & !NOT_CACHING);
                        caches.changed(&(*db, key.clone()), writer, revision, &mut broadcast, post);
                    }
                    // Here `NOT_CACHING` stays set, so that the id matches no client, and the key is not tracked.
                    Effect::Read { db, key: Some(key), by } => caches.read(*by, &(*db, key.clone()), post),
                    // The entry has read too many keys to list them, so the client must not rely on its cache.
                    Effect::Read { key: None, by, .. } => caches.flush_client(*by, post),
                    _ => {}
                }
            }
            caches.broadcast(broadcast, post);
        });
    }
}
