//! Gives keys private handles, and drops what was loaded into them. [`crate::flash::allowance`] decides when.
//!
//! An entry does this in the live keyspace, and writes its changed keys to flash as the sweep would. A long read has a
//! copy of its view.
//!
//! Invariant: like the sweep, it changes no revision, no chunk and no stored size. So replicas may differ in their
//! rounds.

use std::collections::BTreeSet;

use triomphe::Arc;

use crate::flash::Flash;
use crate::flash::allowance::{Allowance, EntryRounds, KeyPosition, LoadLimits, Missing, NamedKey, Preparation};
use crate::flash::misses;
use crate::flash::store::WINDOW;
use crate::state::flash::batch::{SweepBatch, Visit};
use crate::state::flash::policy::{Policy, Unload};
use crate::state::flash::unload::Scope;
use crate::state::garbage::Garbage;
use crate::state::keys::Key;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::view::View;
use crate::trie::Keyed;

/// The view that gets private handles.
#[derive(Clone, Copy)]
enum Owner {
    /// The new handles count in its accounts, in place of the old ones.
    LiveKeyspace,
    /// The live keyspace keeps the old handles.
    Copy,
}

fn missing_of(key: Key<'_>) -> Option<Missing> {
    match key {
        Key::Stub(stub) => stub.cached().is_none().then(|| Missing::Key(stub.tier_bytes())),
        Key::Resident(item) => match item.unloaded() {
            Some(value) => value.cached().is_none().then(|| Missing::Value(value.stored().tier_bytes())),
            None => item.cold_pages().map(|_| Missing::Pages),
        },
    }
}

impl View {
    fn keys_at(&self, KeyPosition { slot, tag, db }: KeyPosition) -> impl Iterator<Item = Key<'_>> {
        self.dbs.get(usize::from(db)).into_iter().flat_map(move |slots| slots.with_tag(slot, tag))
    }

    fn missing_at(&self, position: KeyPosition) -> Missing {
        self.keys_at(position).find_map(missing_of).unwrap_or(Missing::Nothing)
    }

    /// Finds out what a look at a key would load. It does no IO.
    pub(crate) fn named_key(&self, db: u16, key: &[u8]) -> NamedKey {
        let place = self.place(key);
        let position = KeyPosition { slot: place.slot, tag: place.hash, db };
        NamedKey { position, missing: self.missing_at(position) }
    }

    fn join_round(&mut self, allowance: &mut Allowance, keys: &[NamedKey], owner: Owner) {
        for key in keys {
            // The end of the last round may have unloaded the key since it was named.
            if allowance.hold(key.position, self.missing_at(key.position)) {
                self.make_handles_private(key.position, owner);
            }
        }
    }

    fn make_handles_private(&mut self, KeyPosition { slot, tag, db }: KeyPosition, owner: Owner) {
        let hasher = self.hasher;
        self.dbs[usize::from(db)].rearrange(slot, tag, |_, leaf| {
            match owner {
                Owner::LiveKeyspace => leaf.renew_handles(|block| !Arc::is_unique(block), |_| true),
                Owner::Copy => leaf.detach_handles(),
            }

            for item in leaf.resident_mut().iter_mut().filter(|item| item.is_split() && hasher.hash(item.key()) == tag)
            {
                *item = match owner {
                    Owner::LiveKeyspace => item.renewed(),
                    Owner::Copy => item.detached().into_owned(),
                };
            }
        });
    }

    /// Moves the leaves of these keys to flash. If the store rejects a block, the changed keys stay in memory.
    fn unload_keys(&mut self, flash: &Flash, keys: &BTreeSet<KeyPosition>) {
        let policy = Policy::new(flash.clone(), Unload::All, self.now_ms).with_large_values();
        let mut visits: Vec<Visit> = Vec::new();

        // After MOVE or SWAPDB, a key is in another database.
        let databases = Vec::from_iter((0..self.databases()).filter(|db| self.dbsize(*db) > 0));
        for db in databases {
            for &KeyPosition { slot, tag, .. } in keys {
                let leaf = self.dbs[usize::from(db)].slot(slot).and_then(|keys| keys.leaf_from(tag));
                let Some(leaf) = leaf.filter(|leaf| leaf.tags().contains(&tag)) else { continue };

                let is_planned = visits.last().is_some_and(|last| last.leaf.is(&leaf));
                if !is_planned && policy.changes(leaf.items()) {
                    let unload = Some((Scope::Leaf { pages: usize::MAX }, policy.clone()));
                    visits.push(Visit { db, slot, leaf, unload });
                }
                if visits.len() == WINDOW {
                    self.install_batch(&SweepBatch::write(flash, std::mem::take(&mut visits)));
                }
            }
        }
        self.install_batch(&SweepBatch::write(flash, visits));
    }
}

impl KeyspaceState {
    /// Call this before work that may load one key, if that work is no command.
    pub(crate) fn prepare_key(&mut self, db: u16, key: &[u8]) {
        if self.rounds.is_some() {
            self.prepare_keys(&[self.named_key(db, key)]);
        }
    }

    /// Makes room for the keys of the next command. It may wait for the store.
    pub(crate) fn prepare_keys(&mut self, keys: &[NamedKey]) {
        let Some(EntryRounds { flash, allowance }) = self.rounds.as_deref_mut() else { return };
        match allowance.prepare(keys) {
            Preparation::Nothing => return,
            Preparation::JoinRound => {}
            Preparation::BeginRound => {
                self.view.unload_keys(flash, &allowance.end_round());

                // Removed and replaced items have the private handles, too.
                self.garbage = Garbage::default();
                if let Some(rollback) = &mut self.rollback {
                    rollback.drop_caches();
                }
            }
        }
        self.view.join_round(allowance, keys, Owner::LiveKeyspace);
    }
}

/// The rounds of a long read.
pub(crate) struct ReadRounds<'v> {
    shared: &'v View,
    /// A copy of `shared` with the private handles of this round.
    copy: Option<View>,
    allowance: Allowance,
    /// What the keys of the next command are known to load, and what it may load beyond that.
    foreseen_bytes: u64,
    unforeseen_bytes: u64,
    /// See [`View::read_unit_within`].
    reserve: &'v dyn Fn(u64) -> bool,
}

impl<'v> ReadRounds<'v> {
    pub(crate) fn new(shared: &'v View, limits: LoadLimits, reserve: &'v dyn Fn(u64) -> bool) -> Self {
        Self {
            shared,
            copy: None,
            allowance: Allowance::new(limits),
            foreseen_bytes: 0,
            unforeseen_bytes: limits.unforeseen_bytes,
            reserve,
        }
    }

    /// The view for the next command.
    pub(crate) fn view(&self) -> &View {
        self.copy.as_ref().unwrap_or(self.shared)
    }

    /// Makes room for the keys of the next command, which loads this many bytes. Returns false if the member lacks that
    /// memory.
    pub(crate) fn prepare_keys(&mut self, keys: &[NamedKey], bytes: u64) -> bool {
        self.foreseen_bytes = bytes;
        match self.allowance.prepare(keys) {
            Preparation::Nothing => return true,
            Preparation::JoinRound => {}
            Preparation::BeginRound => self.end_round(),
        }

        if !(self.reserve)(self.allowance.held_bytes() + bytes) {
            self.end_round();
            if !(self.reserve)(bytes) {
                return false;
            }
        }

        let copy = self.copy.get_or_insert_with(|| self.shared.clone());
        copy.join_round(&mut self.allowance, keys, Owner::Copy);
        true
    }

    /// Runs the prepared command. Returns `None` if it was stopped because it loads too much.
    pub(crate) fn run<T>(&self, command: impl FnOnce(&View) -> T) -> Option<T> {
        misses::load_at_most(self.foreseen_bytes.saturating_add(self.unforeseen_bytes), || command(self.view()))
    }

    /// Drops the copy. The shared keys take over its records of their use, which eviction needs.
    pub(crate) fn end_round(&mut self) {
        let positions = self.allowance.end_round();
        let Some(copy) = self.copy.take() else { return };

        let pairs =
            positions.into_iter().flat_map(|position| self.shared.keys_at(position).zip(copy.keys_at(position)));
        for (shared, private) in pairs {
            let Some(loaded) = private.in_memory() else { continue };
            match shared {
                Key::Resident(item) => item.set_access(loaded.access()),
                Key::Stub(stub) => stub.set_access(loaded.access()),
            }
        }
    }
}
