//! The users of the group. Each is an item, from which a view also keeps the parsed definition.
//!
//! `default` has an item only once it was changed. One more item marks the last change: its revision is the *version*
//! of the users. All shards of a tenant need the same versions, so there each item ends with the revision that counts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use crate::acl::{DEFAULT, Definition, Passwords};
use crate::base::error::Corrupt;
use crate::base::wire::Reader;
use crate::item::Item;
use crate::state::db::Slot;
use crate::trie::Keyed;

/// The key of the mark. No name has a space.
pub(crate) const MARK: &[u8] = b" ";

/// In the change log, a PING with this text and a name says that this user was changed or removed. Readers of that log
/// may not see passwords, so it has no definition.
pub const CHANGED_USER: &[u8] = b"changed-user:";

/// A user in the replicated state.
#[derive(Debug)]
pub struct StoredUser {
    /// The name.
    pub name: Bytes,
    /// Passwords and permissions.
    pub definition: Definition,
    /// The revision of its creation; 0 for `default`. A user that is created again is another one.
    pub created: u64,
    /// The revision of its last change.
    pub revision: u64,
    /// The group time of that change, in milliseconds since 1970.
    pub changed_at_ms: u64,
    /// The size of its item.
    pub bytes: usize,
}

/// All stored users.
#[derive(Clone, Debug, Default)]
pub struct StoredUsers {
    /// By name.
    pub by_name: BTreeMap<Bytes, Arc<StoredUser>>,
    /// The revision of the last change; 0 if there was none.
    pub version: u64,
    /// Whether the users were ever replaced by those of a file.
    pub were_loaded: bool,
}

/// What a user with a name and a definition of this size counts towards a quota. Members also keep the parsed
/// definition.
pub(crate) fn stored_bytes_of_user(bytes: usize) -> u64 {
    2 * bytes as u64 + 256
}

impl StoredUsers {
    /// Whether the users were changed in more than the cluster's `requirepass`.
    pub fn have_rules(&self) -> bool {
        let is_only_password = |user: &Arc<StoredUser>| {
            let mut with_password = Definition::of_default();
            with_password.passwords.clone_from(&user.definition.passwords);
            matches!(with_password.passwords, Passwords::Shared(_)) && user.definition == with_password
        };
        let has_only_password =
            self.by_name.len() == 1 && self.by_name.get(DEFAULT.as_bytes()).is_some_and(is_only_password);
        self.version > 0 && !has_only_password
    }

    /// The definition of a user, which `default` has even without an item.
    pub fn definition(&self, name: &[u8]) -> Option<Definition> {
        let stored = self.by_name.get(name).map(|user| user.definition.clone());
        stored.or_else(|| (name == DEFAULT.as_bytes()).then(Definition::of_default))
    }

    /// The names of the `earlier` users that are missing here, or have another definition. The first `requirepass` of a
    /// cluster is no change, because its members had that password before.
    pub(crate) fn changed_since(&self, earlier: &Self) -> BTreeSet<Bytes> {
        let is_changed = |name: &Bytes| {
            let Some((old, mut new)) = earlier.definition(name).zip(self.definition(name)) else { return true };
            if old.passwords == Passwords::Configured && new.passwords.follow_requirepass() {
                new.passwords = Passwords::Configured;
            }
            old != new
        };
        earlier.by_name.keys().cloned().chain([Bytes::from(DEFAULT)]).filter(is_changed).collect()
    }

    pub(crate) fn stored_bytes(&self) -> u64 {
        self.by_name.values().map(|user| stored_bytes_of_user(user.bytes)).sum()
    }

    pub(crate) fn of(items: &Slot) -> Result<Self, Corrupt> {
        let mut users = Self::default();
        items.iter().try_for_each(|(_, item)| users.add(item))?;
        Ok(users)
    }

    pub(crate) fn add(&mut self, item: &Item) -> Result<(), Corrupt> {
        let value = item.as_str().ok_or(Corrupt::Bytes { what: "user", why: "no string" })?.whole();
        let mut reader = Reader::new("user", &value);
        let version = |reader: &mut Reader<'_>| if reader.left() > 0 { reader.u64() } else { Ok(item.revision()) };
        if item.key() == MARK {
            (self.were_loaded, self.version) = (reader.u8()? != 0, version(&mut reader)?);
            return reader.end();
        }
        let (name, created, changed_at_ms) = (Bytes::copy_from_slice(item.key()), reader.u64()?, reader.u64()?);
        let (definition, bytes) = (Definition::decode(reader.bytes()?)?, name.len() + value.len());
        let revision = version(&mut reader)?;
        let user = StoredUser { name: name.clone(), definition, created, revision, changed_at_ms, bytes };
        self.by_name.insert(name, Arc::new(user));
        reader.end()
    }
}

/// A change of the users. The member computes the new definitions, so no password reaches the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserChange<'a> {
    /// The version of the users from which it was computed. `None`: it does not depend on them.
    pub follows: Option<u64>,
    /// Whether to remove all users but `default` first.
    pub replaces: bool,
    /// Names, each with an encoded [`Definition`], or with no bytes to remove the user.
    pub users: Vec<(&'a [u8], &'a [u8])>,
}
