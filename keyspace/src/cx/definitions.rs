//! The definitions of search indexes, for the commands that manage them.

use super::{ReadCx, WriteCx};
use crate::base::buckets::ALL_BUCKETS;
use crate::base::error::CmdError;
use crate::schema::Definition;
use crate::state::view::View;

impl WriteCx<'_> {
    /// The state, to look up indexes and aliases.
    pub(crate) fn indexes(&self) -> &View {
        &self.state.view
    }

    /// A revision that is the same in all shards, and that only later writes exceed. `None` if the shards run this
    /// command one by one, as they do for a link.
    pub(crate) fn revision_of_tenant(&self) -> Option<u64> {
        let has_all_keys = self.state.layout.buckets == ALL_BUCKETS;
        self.state.decided_revision.or(has_all_keys.then_some(self.state.revision))
    }

    /// Stores a definition, in place of the one with its name.
    pub(crate) fn put_definition(&mut self, definition: &Definition) -> Result<(), CmdError> {
        self.state.put_definition(definition)?;
        self.state.changed = true;
        Ok(())
    }

    /// Removes an index with its aliases.
    pub(crate) fn remove_definition(&mut self, name: &[u8]) {
        self.state.remove_definition(name);
        self.state.changed = true;
    }

    /// Stores an alias, in place of the one with its name.
    pub(crate) fn put_alias(&mut self, alias: &[u8], index: &[u8]) -> Result<(), CmdError> {
        self.state.put_alias(alias, index)?;
        self.state.changed = true;
        Ok(())
    }

    pub(crate) fn remove_alias(&mut self, alias: &[u8]) {
        self.state.remove_alias(alias);
        self.state.changed = true;
    }
}

impl<'a> ReadCx<'a> {
    /// The names of all indexes, in order.
    pub(crate) fn index_names(&self) -> Vec<&'a [u8]> {
        self.view.definitions().into_iter().map(|(name, _)| name).collect()
    }
}
