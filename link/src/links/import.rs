//! The steps of an import. Its client reads the files, and sends their commands in requests to any member.
//!
//! The client counts the link's version itself. So it can repeat a request whose response was lost.

use quorate_keyspace::{Link, LinkPosition, LinkStep, level};
use serde::{Deserialize, Serialize};

use super::{Links, already_linked};
use crate::error::{Error, Result};
use crate::writer::Writer;

/// A step of an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ImportStep {
    /// Begins an import into empty databases.
    Begin,
    /// Begins one that replaces the databases for which it has keys.
    Replace,
    /// The start of commands that exceed a request.
    Partial,
    /// Whole commands, or their end.
    Commands,
    /// Makes the data visible.
    Commit,
    /// Ends the import, and discards its data unless that was committed.
    End,
    /// Begins an import that replaces all databases.
    #[serde(rename = "replace-all")]
    ReplaceAll,
}

impl Links {
    /// Takes a step of the import with this id. The first has version 0. Repeating the last step has no effect.
    ///
    /// # Errors
    /// If the step has failed. After [`Error::Temporary`], repeat it.
    pub async fn import(&self, id: u64, version: u64, step: ImportStep, bytes: &[u8]) -> Result<()> {
        self.check_level(level::LINKS)?;
        if step == ImportStep::ReplaceAll
            && self.router.groups().iter().any(|group| group.engine().level() < level::STREAMED_RESTORES)
        {
            return Err(self.level_error("this"));
        }

        let writer = Writer { router: &self.router, id, version, shard: 0 };
        let version_now = writer.attempt(&step.to_link_step(id, bytes)).await?.version();

        // The link also has the next version if an earlier request has taken the same step.
        let is_taken = version_now.checked_sub(1) == Some(version);
        if is_taken || step == ImportStep::End {
            return Ok(());
        }

        let could_not_begin = version == 0 && version_now == 0;
        if could_not_begin {
            return Err(already_linked());
        }
        Err(Error::Fatal("the import was cancelled, or was idle for a minute".into()))
    }
}

impl ImportStep {
    /// Returns the step of the link with this id. `bytes` are the commands, if this step has any.
    fn to_link_step(self, id: u64, bytes: &[u8]) -> LinkStep<'_> {
        let new_link = || Link { id, is_loading: true, positions: vec![LinkPosition::default()], ..Link::default() };
        match self {
            Self::Begin => LinkStep::Set(new_link()),
            Self::Replace => LinkStep::Set(Link { replaces: true, ..new_link() }),
            Self::ReplaceAll => {
                LinkStep::Set(Link { replaces: true, description: Link::REPLACES_ALL.to_vec(), ..new_link() })
            }
            Self::Partial => LinkStep::Commands { shard: 0, is_partial: true, bytes },
            Self::Commands => LinkStep::Commands { shard: 0, is_partial: false, bytes },
            Self::Commit => LinkStep::Commit(Link { id, has_loaded: true, ..Link::default() }),
            Self::End => LinkStep::End,
        }
    }
}
