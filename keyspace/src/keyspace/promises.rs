//! The room for a transaction across shards. A part cannot fail after the decision, so its lock checks that the arguments fit.
//!
//! What the arguments do not show, such as the writes of a script, is checked when the part runs. As with the other limits, only
//! that command then fails. A transaction that gathers needs no promise, because its coordinator can roll all of it back.

use crate::base::error::{CmdError, Corrupt};
use crate::commands;
use crate::entry::Unit;
use crate::spec::{Group, flag};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::locks::{ShardLock, TransactionId};
use crate::state::room::bytes_of_arguments;

impl KeyspaceState {
    /// Why this shard cannot promise the room for the parts of a lock.
    pub(super) fn lack_of_room(
        &self,
        id: TransactionId,
        lock: &ShardLock<'_>,
        parts: &[Unit<'_>],
    ) -> Result<Option<CmdError>, Corrupt> {
        // A lock on slots that exists was granted before. One on the whole shard may only have been waiting.
        if self.room.ceiling.is_none() || lock.gathers || lock.slots.is_some() && self.lock_of(id).is_some() {
            return Ok(None);
        }
        let (mut keys, mut code) = (0, 0);
        for part in parts {
            let mut rest = match part {
                Unit::Commands(commands) => commands.clone(),
                Unit::Users(admission, change) => return Ok(self.check_room_for_users(admission, change).err()),
                _ => continue,
            };
            let mut args = Vec::new();
            while rest.next_command(&mut args)?.is_some() {
                let Ok((command, _)) = commands::lookup_full(&args) else { continue };
                let needs_memory = command.meta.flags & flag::DENYOOM != 0;
                match command.meta.group {
                    // SCRIPT LOAD lacks the flag, as in Redis.
                    Group::Scripting if needs_memory || command.meta.name == "load" => {
                        code += bytes_of_arguments(&args)
                    }
                    _ if needs_memory => keys += bytes_of_arguments(&args),
                    _ => {}
                }
            }
        }
        // The other locks hold the parts that were promised before.
        let promised = if keys > 0 && lock.slots.is_some() { self.locked_bytes() } else { 0 };
        let lack = (!self.has_room(keys + promised)).then_some(CmdError::OVER_QUOTA);
        Ok(lack.or(self.check_room_beside(self.script_use.bytes(), code).err()))
    }
}
