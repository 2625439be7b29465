//! Changes to the cached scripts and libraries, in their items and in the index together.

use crate::base::error::CmdError;
use crate::item::Item;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::scripts::cache::{EVAL_BYTES, FUNCTION, ITEM_HEAD, Kept, LIBRARY, SCRIPT, kept, key_of};
use crate::trie::Keyed;

/// Memory for the scripts of SCRIPT LOAD and for libraries, which are never evicted.
const LOADED_BYTES: usize = 64 << 20;

const FULL: CmdError = CmdError::fixed(
    "ERR the scripts and functions use all memory that is reserved for them (64 MB); nothing was done. Remove some with \
     SCRIPT FLUSH or FUNCTION DELETE",
);

impl KeyspaceState {
    pub(in crate::state) fn put_script_item(&mut self, key: &[u8], value: &[u8]) {
        self.take_script_item(key);
        let item = self.put_system_item(|view| &mut view.scripts, key, value);
        self.script_use.add(&item);
    }

    pub(in crate::state) fn take_script_item(&mut self, key: &[u8]) -> bool {
        let item = self.take_system_item(|view| &mut view.scripts, key);
        if let Some(item) = &item {
            self.script_use.remove(item);
        }
        item.is_some()
    }

    /// Adds a script to the cache, or keeps it there longer.
    pub(crate) fn cache_script(&mut self, sha1: &str, source: &[u8], keep: Kept) -> Result<(), CmdError> {
        let known = self.view.script_item(sha1.as_bytes());
        match known.and_then(kept) {
            Some(Kept::UntilFlush) => return Ok(()),
            Some(Kept::ForNow) if keep == Kept::ForNow && !known.is_some_and(|item| self.script_use.is_old(item)) => {
                return Ok(());
            }
            _ => {}
        }
        match keep {
            // It would evict all others, and then itself.
            Kept::ForNow if source.len() > EVAL_BYTES / 2 => return Ok(()),
            Kept::UntilFlush => self.check_script_room(source.len(), source.len() + ITEM_HEAD)?,
            // The script still runs without being cached, because it may delete keys.
            Kept::ForNow
                if known.is_none() && self.check_room_beside(self.script_use.bytes(), source.len() as u64).is_err() =>
            {
                return Ok(());
            }
            Kept::ForNow => {}
        }
        self.put_script_item(&key_of(SCRIPT, sha1.as_bytes()), &[&[keep as u8], source].concat());
        while let Some(oldest) = self.script_use.excess() {
            self.take_script_item(oldest.key());
        }
        Ok(())
    }

    /// Returns an error if there is no room for this many more bytes of libraries or loaded scripts, whose items take
    /// `stored` bytes.
    pub(crate) fn check_script_room(&self, bytes: usize, stored: usize) -> Result<(), CmdError> {
        let loaded = self.script_use.loaded_bytes;
        if loaded.saturating_add(bytes).saturating_add(ITEM_HEAD) > LOADED_BYTES {
            return Err(FULL);
        }
        match self.room.ceiling.filter(|_| self.room.is_promised) {
            // All shards must decide alike, whatever keys they have.
            Some(ceiling) if (loaded + stored) as u64 > ceiling.quota.saturating_add(ceiling.spare()) => {
                Err(CmdError::OVER_QUOTA)
            }
            Some(_) => Ok(()),
            None => self.check_room_beside(self.script_use.bytes(), stored as u64),
        }
    }

    pub(in crate::state) fn remove_script_items(&mut self, kinds: &[u8]) {
        let of_kind = |item: &&Item| kinds.iter().any(|kind| item.key().first() == Some(kind));
        let items = self.view.scripts.iter().map(|(_, item)| item);
        let found: Vec<Item> = items.filter(of_kind).cloned().collect();
        for item in found {
            self.take_script_item(item.key());
        }
    }

    /// Removes all scripts.
    pub(crate) fn flush_scripts(&mut self) {
        self.remove_script_items(&[SCRIPT]);
        quorate_lua::cache::release();
    }

    /// Adds a library. The caller has removed the one that it replaces.
    pub(crate) fn add_library<'f>(&mut self, name: &[u8], source: &[u8], functions: impl Iterator<Item = &'f [u8]>) {
        self.put_script_item(&key_of(LIBRARY, name), source);
        functions.for_each(|function| self.put_script_item(&key_of(FUNCTION, &function.to_ascii_lowercase()), name));
    }

    /// Removes a library with its functions. Returns whether it existed.
    pub(crate) fn remove_library(&mut self, name: &[u8]) -> bool {
        let items = self.view.items_of(FUNCTION);
        let functions: Vec<Item> =
            items.filter(|item| item.as_str().is_some_and(|library| library.equals(name))).cloned().collect();
        for item in functions {
            self.take_script_item(item.key());
        }
        self.take_script_item(&key_of(LIBRARY, name))
    }

    /// Removes all libraries.
    pub(crate) fn flush_libraries(&mut self) {
        self.remove_script_items(&[LIBRARY, FUNCTION]);
        quorate_lua::cache::release();
    }
}
