//! The search indexes of a load. Its commands on definitions are put aside, and run when the load commits.

use super::failure;
use crate::base::args::{Args, is};
use crate::base::error::CmdError;
use crate::base::level;
use crate::base::resp::{put_command, read_command};
use crate::schema::Definition;
use crate::spec::Group;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::link::Link;

/// The key of these commands in [`View::link_items`](crate::View).
pub(super) const DEFINITIONS: &[u8] = b"definitions";

impl KeyspaceState {
    /// Whether a command of a link changes definitions.
    pub(super) fn changes_definitions(&self, args: &[&[u8]]) -> bool {
        let has_prefix = args.first().and_then(|name| name.get(..3)).is_some_and(|start| is(start, "ft."));
        has_prefix && self.known_command(args).is_some_and(|(command, _)| command.meta.group == Group::Search)
    }

    /// Puts such a command aside.
    pub(super) fn stage_definition(&mut self, args: &[&[u8]]) -> Result<(), CmdError> {
        // An index that is not supported should stop the load now, and not at its end.
        if is(args[0], "ft._createifnx") || is(args[0], "ft.create") {
            Definition::parse_at(&mut Args::new(args, 1), self.level)?;
        }

        let mut bytes = Vec::new();
        put_command(&mut bytes, args);
        self.put_aside(DEFINITIONS, &bytes);
        Ok(())
    }

    /// Adds the staged definitions to the group's, or replaces those if the link replaces all data. After an error, the
    /// caller must restore the group's definitions.
    pub(super) fn commit_definitions(&mut self, link: &Link) -> Result<(), CmdError> {
        if self.level < level::SEARCH {
            return Ok(());
        }
        let former = self.definition_items();
        self.remove_all_definitions();

        let commands = self.link_item(DEFINITIONS).unwrap_or_default();
        let mut rest = &commands[..];
        let mut args = Vec::new();
        while let Ok(size) = read_command(rest, &mut args) {
            self.open_account();
            self.run_foreign(0, &args).map_err(|error| CmdError::new(format!("ERR {}", failure(&args, &error))))?;
            rest = &rest[size..];
        }

        if link.replaces_everything() {
            return Ok(());
        }
        for item in former {
            let is_kept = self.restore_definition_item(&item);
            if !is_kept && !link.replaces {
                return Err(CmdError::fixed(
                    "ERR the import would change a search index of the group: to allow that, pass --replace",
                ));
            }
        }
        Ok(())
    }
}
