//! Tells whether a unit may write documents of a search index. A leader whose indexer is behind delays only such units.

use crate::base::error::Corrupt;
use crate::commands;
use crate::entry::{Commands, Unit};
use crate::spec::Handler;
use crate::state::dirty_keys::Prefixes;

/// The prefixes of all search indexes of a shard.
#[derive(Default)]
pub struct IndexedPrefixes(Prefixes);

impl IndexedPrefixes {
    /// The prefixes may overlap, and have any order.
    pub fn new(prefixes: Vec<Vec<u8>>) -> Self {
        Self(Prefixes::new(prefixes))
    }

    /// Whether a unit may write a key with one of the prefixes. It judges a script by its declared keys, if it has any.
    /// A unit that it cannot decode, such as the first piece of a large one, may write any key.
    pub fn may_be_written_by(&self, unit: &[u8]) -> bool {
        match Unit::read_with_origin(unit).map(|(_, unit)| unit) {
            Ok(Unit::Commands(commands)) => self.are_named_by(commands).unwrap_or(true),
            Ok(Unit::Link { .. } | Unit::Site(_)) | Err(_) => true,
            Ok(_) => false,
        }
    }

    fn are_named_by(&self, mut commands: Commands<'_>) -> Result<bool, Corrupt> {
        let mut args = Vec::new();
        while let Some(db) = commands.next_command(&mut args)? {
            let Ok((command, _)) = commands::lookup_full(&args) else { continue };
            let keys = commands::named_keys(command, &args);

            let is_covered = keys.iter().any(|key| self.0.cover(key));
            let may_write = match command.handler {
                Handler::Write(_) => is_covered,
                Handler::Script(_) => is_covered || keys.is_empty(),
                _ => false,
            };
            if db == 0 && may_write {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
