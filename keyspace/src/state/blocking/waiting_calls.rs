//! Changes to the waiting calls, in their items and in the index together.

use crate::base::error::{CmdError, Corrupt};
use crate::effects::Outcome;
use crate::item::Item;
use crate::state::blocking::outcomes::{KeptOutcome, OutcomeKey};
use crate::state::blocking::waiters::{Call, CallId, CallOwner, call_key, id_of, owner_key};
use crate::state::keyspace_state::KeyspaceState;

impl KeyspaceState {
    fn put_waiting(&mut self, key: &[u8], value: &[u8]) -> Item {
        self.put_system_item(|view| &mut view.waiting, key, value)
    }

    fn take_waiting(&mut self, key: &[u8]) -> Option<Item> {
        self.take_system_item(|view| &mut view.waiting, key)
    }

    /// A call, if it waits.
    pub(crate) fn waiting_call(&self, id: CallId) -> Option<Item> {
        let key = call_key(id.owner, id.number);
        self.view.waiting.get(self.view.hasher.hash(&key), &key).cloned()
    }

    /// Adds a call after all others.
    pub(crate) fn add_call(&mut self, id: CallId, call: &Call<'_>) -> Result<(), CmdError> {
        let (key, value) = (call_key(id.owner, id.number), call.encode());
        let bytes = call.weight(value.len());
        self.waiters.check_room(id.owner, bytes)?;
        self.check_room_beside(self.waiters.stored_bytes(), (bytes + call.key_bytes()) as u64)?;
        let item = self.put_waiting(&key, &value);
        self.waiters.add(&item).expect("an item that was just encoded");
        Ok(())
    }

    /// Removes a call. Returns whether it was waiting.
    pub(crate) fn remove_call(&mut self, owner: u128, number: u64) -> bool {
        let item = self.take_waiting(&call_key(owner, number));
        if let Some(item) = &item {
            self.waiters.remove(item);
        }
        item.is_some()
    }

    /// Notifies the calls whose keys have something for them. Call it at the end of each entry.
    #[inline]
    pub(crate) fn notify_calls(&mut self) {
        if !self.waiters.notifiers.has_changes() {
            return;
        }
        for order in self.waiters.notifiers.take_ready(&self.view) {
            if let Some((owner, number)) = self.waiters.id_at(order).filter(|(owner, _)| self.effects.is_owner(*owner))
            {
                self.effects.call(owner, number, Outcome::Ready);
            }
        }
    }

    /// Keeps the outcome of a call, after all others.
    pub(crate) fn keep_outcome(&mut self, key: OutcomeKey, outcome: &KeptOutcome) {
        self.remove_outcome(key);
        let item = self.put_waiting(&key.encode(), &outcome.encode());
        self.waiters.outcomes.add(key, &item);
    }

    /// Removes an outcome, and returns its item if it was kept.
    pub(crate) fn remove_outcome(&mut self, key: OutcomeKey) -> Option<Item> {
        let item = self.take_waiting(&key.encode())?;
        self.waiters.outcomes.remove(key, &item);
        Some(item)
    }

    /// An outcome, if it is kept.
    pub(crate) fn outcome(&self, key: OutcomeKey) -> Result<Option<KeptOutcome>, Corrupt> {
        let key = key.encode();
        self.view.waiting.get(self.view.hasher.hash(&key), &key).map(KeptOutcome::of).transpose()
    }

    /// Removes an outcome, and returns it if it was kept.
    pub(crate) fn take_outcome(&mut self, key: OutcomeKey) -> Result<Option<KeptOutcome>, Corrupt> {
        self.remove_outcome(key).as_ref().map(KeptOutcome::of).transpose()
    }

    /// Opens an epoch of a member, if it is later than the current one. `keep`: its calls keep waiting. Otherwise the
    /// member has restarted, and they have lost their clients. Returns whether it has opened the epoch.
    pub(crate) fn open_epoch(&mut self, owner: u128, epoch: u64, keep: bool) -> bool {
        if self.waiters.epoch(owner) >= Some(epoch) {
            return false;
        }
        if !keep {
            self.remove_calls_of(owner);
            self.effects.epoch(owner, None);
        }
        self.put_owner(CallOwner { id: owner, epoch, is_suspended: false, has_calls: false });
        self.effects.epoch(owner, Some(epoch));
        true
    }

    fn put_owner(&mut self, owner: CallOwner) {
        let item = self.put_waiting(&owner_key(owner.id), &owner.encode());
        self.waiters.add(&item).expect("an item that was just encoded");
    }

    /// Suspends the calls of a member that is unreachable, or resumes them, if this is its current epoch. Suspended
    /// calls keep their places but get nothing.
    pub(crate) fn suspend_calls(&mut self, owner: u128, epoch: u64, suspended: bool) {
        let current = self.waiters.owner(owner).filter(|owner| owner.epoch == epoch && owner.is_suspended != suspended);
        if let Some(current) = current {
            self.put_owner(CallOwner { is_suspended: suspended, ..current });
        }
    }

    /// Removes a member with its calls, if this is its current epoch. Returns whether it is.
    pub(crate) fn close_epoch(&mut self, owner: u128, epoch: u64) -> bool {
        let is_current = self.waiters.epoch(owner) == Some(epoch);
        if is_current {
            self.remove_calls_of(owner);
            self.take_waiting(&owner_key(owner));
            self.waiters.remove_member(owner);
            self.effects.epoch(owner, None);
        }
        is_current
    }

    fn remove_calls_of(&mut self, owner: u128) {
        for item in self.waiters.calls_of(owner) {
            let (owner, number) = id_of(&item);
            self.remove_call(owner, number);
        }
    }

    /// The type of what a key holds, as one of [`event`](crate::effects::event); 0 if it does not exist.
    pub(crate) fn kind_of(&self, db: u16, key: &[u8]) -> u16 {
        let place = self.view.place(key);
        let item = self.view.dbs.get(usize::from(db)).and_then(|slots| slots.get(place));
        item.filter(|item| !item.is_expired(self.view.now_ms)).map_or(0, Item::event_class)
    }
}
