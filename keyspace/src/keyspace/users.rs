//! Changes the users, and checks admissions against them.

use std::sync::Arc;

use bytes::Bytes;

use crate::acl::DEFAULT;
use crate::base::admission::Admission;
use crate::base::error::{CmdError, Corrupt};
use crate::base::{level, wire};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::users::{CHANGED_USER, MARK, StoredUser, StoredUsers, UserChange, stored_bytes_of_user};
use crate::state::view::View;

/// The user of a unit has changed since its admission.
pub(crate) struct Outdated;

impl View {
    /// The users. `default` is among them only if it was changed.
    pub fn users(&self) -> &Arc<StoredUsers> {
        &self.users
    }

    /// Checks that an admission still holds. Returns its user if that has restrictions.
    #[inline]
    pub(crate) fn restricted_user(&self, admission: &Admission<'_>) -> Result<Option<&Arc<StoredUser>>, Outdated> {
        if self.users.version == 0 && admission.version == 0 {
            return Ok(None);
        }
        match self.user_of(admission)? {
            Some(user) if user.revision > admission.version => Err(Outdated),
            user => Ok(user.filter(|user| !user.definition.is_unrestricted())),
        }
    }

    /// The user of an admission as it is now; `None` if no rules apply. Fails if the user was removed.
    pub(crate) fn user_of(&self, admission: &Admission<'_>) -> Result<Option<&Arc<StoredUser>>, Outdated> {
        let Some(name) = admission.user else { return Ok(None) };
        match self.users.by_name.get(name) {
            Some(user) if user.created <= admission.version => Ok(Some(user)),
            None if name == DEFAULT.as_bytes() => Ok(None),
            _ => Err(Outdated),
        }
    }
}

impl KeyspaceState {
    /// Checks that a change fits below the ceiling. A password that replaces another needs no room, and an operator can
    /// always reset one.
    pub(super) fn check_room_for_users(
        &self,
        admission: &Admission<'_>,
        change: &UserChange<'_>,
    ) -> Result<(), CmdError> {
        if self.room.ceiling.is_none() || self.room.is_promised || admission.user.is_none() {
            return Ok(());
        }
        let size = |name: &[u8], definition: &[u8]| stored_bytes_of_user(name.len() + definition.len());
        let (mut added, mut removed) = (0_u64, 0);
        for &(name, definition) in &change.users {
            added += if definition.is_empty() { 0 } else { size(name, definition) };
            removed += self.users.by_name.get(name).map_or(0, |user| size(name, &user.definition.encode()));
        }
        self.check_room_beside(self.user_bytes, added.saturating_sub(removed))
    }

    /// Applies a change. Returns false, and changes nothing, if it was computed from other users.
    pub(crate) fn change_users(&mut self, change: &UserChange<'_>) -> Result<bool, Corrupt> {
        if change.follows.is_some_and(|version| version != self.users.version) {
            return Ok(false);
        }
        let notes_changes = self.effects.recorder.is_on() && self.layout.is_home && self.level >= level::NOTED_USERS;
        let earlier = notes_changes.then(|| self.users.clone());

        if change.replaces {
            let names: Vec<Bytes> = self.users.by_name.keys().filter(|name| *name != DEFAULT).cloned().collect();
            names.iter().for_each(|name| self.remove_user(name));
        }
        for (name, definition) in &change.users {
            if definition.is_empty() {
                self.remove_user(name);
                continue;
            }
            let new = if *name == DEFAULT.as_bytes() { 0 } else { self.users_version.unwrap_or(self.revision + 1) };
            let created = self.users.by_name.get(*name).map_or(new, |user| user.created);
            self.put_user(name, value_of(created, self.now_ms, definition), self.users_version)?;
        }
        self.put_user(MARK, vec![u8::from(self.users.were_loaded || change.replaces)], self.users_version)?;
        self.user_bytes = self.users.stored_bytes();

        for name in earlier.map(|earlier| self.users.changed_since(&earlier)).unwrap_or_default() {
            self.effects.recorder.command(0, &[b"PING", &[CHANGED_USER, &name].concat()]);
        }
        Ok(true)
    }

    /// Replaces the users with those of another shard.
    pub(super) fn copy_users(&mut self, users: &StoredUsers) -> Result<(), Corrupt> {
        self.users.by_name.keys().cloned().collect::<Vec<_>>().iter().for_each(|name| self.remove_user(name));
        for (name, user) in &users.by_name {
            let value = value_of(user.created, user.changed_at_ms, &user.definition.encode());
            self.put_user(name, value, Some(user.revision))?;
        }
        self.user_bytes = self.users.stored_bytes();
        if users.version > 0 {
            self.put_user(MARK, vec![users.were_loaded.into()], Some(users.version))
        } else {
            Ok(())
        }
    }

    fn put_user(&mut self, name: &[u8], mut value: Vec<u8>, version: Option<u64>) -> Result<(), Corrupt> {
        version.inspect(|version| wire::put_u64(&mut value, *version));
        let item = self.put_system_item(|view| &mut view.user_items, name, &value);
        Arc::make_mut(&mut self.view.users).add(&item)
    }

    fn remove_user(&mut self, name: &[u8]) {
        self.take_system_item(|view| &mut view.user_items, name);
        Arc::make_mut(&mut self.view.users).by_name.remove(name);
    }
}

fn value_of(created: u64, changed_at_ms: u64, definition: &[u8]) -> Vec<u8> {
    let mut value = Vec::with_capacity(definition.len() + 32);
    [created, changed_at_ms].into_iter().for_each(|field| wire::put_u64(&mut value, field));
    wire::put_bytes(&mut value, definition);
    value
}
