//! The definitions of search indexes, and their aliases.
//!
//! They are items beside the cached scripts and the libraries ([`cache`](crate::state::scripts::cache)). So every shard
//! has a copy, and checkpoints, moves and backups carry them. The item of an index holds its
//! [encoded](Definition::encode) definition, and that of an alias holds the name of its index.

use std::borrow::Cow;

use crate::base::error::CmdError;
use crate::base::resp::put_command;
use crate::item::Item;
use crate::schema::rdb::StoredIndex;
use crate::schema::{Definition, InitialScan};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::scripts::cache::{ALIAS, INDEX, ITEM_HEAD, key_of};
use crate::state::view::View;
use crate::trie::Keyed;

/// Maximum number of indexes and aliases together.
const MAX_NAMES: usize = 2048;
/// Maximum size of a definition, or of an alias with the name of its index.
const MAX_ITEM_BYTES: usize = 128 << 10;

fn name_of(item: &Item) -> &[u8] {
    &item.key()[1..]
}

fn value_of(item: &Item) -> Cow<'_, [u8]> {
    item.as_str().map(|value| value.whole()).unwrap_or_default()
}

impl View {
    /// The items of one kind, in the order of their names.
    fn sorted_items(&self, kind: u8) -> Vec<&Item> {
        let mut items: Vec<&Item> = self.items_of(kind).collect();
        items.sort_by(|one, other| one.key().cmp(other.key()));
        items
    }

    /// The name and the [encoded](Definition::encode) definition of each search index, in the order of their names.
    pub fn definitions(&self) -> Vec<(&[u8], Cow<'_, [u8]>)> {
        self.sorted_items(INDEX).into_iter().map(|item| (name_of(item), value_of(item))).collect()
    }

    /// The name of the search index that has this name or alias.
    pub fn index_name<'a>(&'a self, name: &'a [u8]) -> Option<Cow<'a, [u8]>> {
        if self.has_index(name) { Some(name.into()) } else { self.target_of_alias(name) }
    }

    pub(crate) fn has_index(&self, name: &[u8]) -> bool {
        self.system_item(INDEX, name).is_some()
    }

    pub(crate) fn target_of_alias(&self, alias: &[u8]) -> Option<Cow<'_, [u8]>> {
        self.system_item(ALIAS, alias).map(value_of)
    }

    /// The definition of the search index that has this name or alias.
    pub fn definition(&self, name: &[u8]) -> Option<Definition> {
        let item = self.system_item(INDEX, &self.index_name(name)?)?;
        Definition::decode(&value_of(item))
    }

    fn aliases_of(&self, index: &[u8]) -> Vec<Vec<u8>> {
        let aliases = self.sorted_items(ALIAS).into_iter().filter(|alias| *value_of(alias) == *index);
        aliases.map(|alias| name_of(alias).to_vec()).collect()
    }

    /// All indexes with their aliases, for an RDB file. As in Redis, an index covers all keys of such a file.
    pub(crate) fn stored_indexes(&self) -> Vec<StoredIndex> {
        let definitions = self.definitions().into_iter().filter_map(|(_, encoded)| Definition::decode(&encoded));
        let stored = |definition: Definition| StoredIndex {
            aliases: self.aliases_of(&definition.name),
            definition: Definition { initial_scan: InitialScan::Full, ..definition },
            unsupported: None,
        };
        definitions.map(stored).collect()
    }

    /// The commands that create all search indexes and their aliases, in RESP.
    pub fn definition_commands(&self) -> Vec<u8> {
        self.stored_indexes().iter().flat_map(StoredIndex::commands).collect()
    }

    /// The items of all indexes and aliases.
    pub(crate) fn definition_items(&self) -> Vec<Item> {
        self.items_of(INDEX).chain(self.items_of(ALIAS)).cloned().collect()
    }
}

impl StoredIndex {
    /// The commands that create the index and its aliases, in RESP.
    pub fn commands(&self) -> Vec<u8> {
        let mut commands = self.definition.encode();
        for alias in &self.aliases {
            put_command(&mut commands, &[b"FT._ALIASADDIFNX", alias, &self.definition.name]);
        }
        commands
    }
}

impl KeyspaceState {
    /// Stores a definition, in place of the one with its name.
    pub(crate) fn put_definition(&mut self, definition: &Definition) -> Result<(), CmdError> {
        self.put_checked(INDEX, &definition.name, &definition.encode())
    }

    /// Stores an alias, in place of the one with its name.
    pub(crate) fn put_alias(&mut self, alias: &[u8], index: &[u8]) -> Result<(), CmdError> {
        self.put_checked(ALIAS, alias, index)
    }

    /// Stores an index or an alias, unless that would exceed a limit.
    fn put_checked(&mut self, kind: u8, name: &[u8], value: &[u8]) -> Result<(), CmdError> {
        let bytes = name.len() + value.len();
        if bytes > MAX_ITEM_BYTES {
            return Err(CmdError::fixed("ERR the definition exceeds 128 KB; nothing was changed"));
        }
        let is_new = self.system_item(kind, name).is_none();
        if is_new && self.script_use.definitions().count >= MAX_NAMES {
            return Err(CmdError::new(format!(
                "ERR a tenant can have {MAX_NAMES} indexes and aliases; nothing was changed. Drop an index first"
            )));
        }
        self.check_script_room(bytes, bytes + ITEM_HEAD)?;

        self.keep_definitions();
        self.put_script_item(&key_of(kind, name), value);
        Ok(())
    }

    /// Stores again an item that [`View::definition_items`] has returned. Returns false, and changes nothing, if its
    /// name now has another meaning.
    pub(crate) fn restore_definition_item(&mut self, item: &Item) -> bool {
        let present = [INDEX, ALIAS].into_iter().find_map(|kind| self.system_item(kind, name_of(item)));
        if let Some(present) = present {
            return present.key() == item.key() && value_of(present) == value_of(item);
        }

        self.keep_definitions();
        self.put_script_item(item.key(), &value_of(item));
        true
    }

    pub(crate) fn remove_alias(&mut self, alias: &[u8]) {
        self.keep_definitions();
        self.take_script_item(&key_of(ALIAS, alias));
    }

    /// Removes an index with its aliases.
    pub(crate) fn remove_definition(&mut self, name: &[u8]) {
        for alias in self.aliases_of(name) {
            self.remove_alias(&alias);
        }
        self.keep_definitions();
        self.take_script_item(&key_of(INDEX, name));
    }

    /// Removes all indexes and aliases.
    pub(crate) fn remove_all_definitions(&mut self) {
        if self.script_use.definitions().count > 0 {
            self.keep_definitions();
            self.remove_script_items(&[INDEX, ALIAS]);
        }
    }

    /// Lets a rollback undo the next change of the definitions.
    pub(in crate::state) fn keep_definitions(&mut self) {
        if let Some(point) = &mut self.rollback {
            point.scripts.get_or_insert_with(|| self.view.scripts.clone());
        }
    }
}
