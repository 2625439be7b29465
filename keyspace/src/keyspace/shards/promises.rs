//! The room for a transaction across shards. A part cannot fail after the decision, so its lock checks that the arguments fit.
//!
//! Arguments do not show all growth, such as that of COPY or a script. So the lock also runs the part as a *trial*, rolls it back,
//! and reserves the room that it took. The keys are locked, so only the time or random numbers can make the real run take more.
//! A transaction that gathers needs no promise, because its coordinator can roll all of it back.

use crate::base::error::{CmdError, Corrupt};
use crate::base::reply::ReplyBuf;
use crate::commands;
use crate::entry::Unit;
use crate::keyspace::handlers::Blocking;
use crate::spec::{Group, Handler, Sharding, flag, keys_of};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::room::bytes_of_arguments;
use crate::state::scripts::cache::ScriptUse;
use crate::state::shards::locks::{ShardLock, TransactionId};

impl KeyspaceState {
    /// Whether a lock still has to check its room.
    fn needs_promise(&self, id: TransactionId, lock: &ShardLock<'_>) -> bool {
        // A lock on slots that exists was granted before. One on the whole shard may only have been waiting.
        self.room.ceiling.is_some() && !lock.gathers && (lock.slots.is_none() || self.lock_of(id).is_none())
    }

    /// The bytes that a lock has to reserve, according to a trial of its units. `None` if they do not fit.
    pub(super) fn room_to_reserve(&mut self, id: TransactionId, lock: &ShardLock<'_>) -> Result<Option<u64>, Corrupt> {
        let Some(ceiling) = self.room.ceiling.filter(|_| self.needs_promise(id, lock)) else { return Ok(Some(0)) };
        let (mut units, mut args, mut needs_trial, mut uses_scripts) = (Vec::new(), Vec::new(), false, false);
        for (_, unit) in lock.units()? {
            let Unit::Commands(mut commands) = Unit::read(unit)? else { continue };
            commands.skip_watches()?;
            let mut rest = commands.clone();
            while rest.next_command(&mut args)?.is_some() {
                let Ok((command, _)) = commands::lookup_full(&args) else { continue };
                let may_outgrow_arguments = match command.handler {
                    Handler::Script(_) => true,
                    Handler::Write(_) if matches!(command.meta.sharding, Sharding::Split(..)) => false,
                    Handler::Write(_) => !keys_of(&command.meta, &args).unwrap_or_default().is_empty(),
                    _ => false,
                };
                // The commands of a pipeline may fail one by one.
                needs_trial |= commands.transaction && may_outgrow_arguments;
                uses_scripts |= command.meta.group == Group::Scripting;
            }
            units.push(commands);
        }
        if !needs_trial {
            return Ok(Some(0));
        }
        if uses_scripts {
            // Otherwise a long script would ask for another run.
            self.show_state();
        }
        let (size, key_bytes, script_us) = (self.size(), self.key_bytes(), self.script_us);
        let scripts = uses_scripts.then(|| self.scripts.clone());
        let (mut peak, mut is_over, mut out) = (0, false, ReplyBuf::muted());
        self.keep_changes();
        for mut commands in units {
            self.begin_locked_unit(&commands, &mut out);
            self.account.is_atomic = true;
            while !is_over && let Some(db) = commands.next_command(&mut args)? {
                is_over = self.answer(db, &args, None, &mut out, Blocking::Never)? == Some(CmdError::OVER_QUOTA);
                peak = self.size().saturating_sub(size).max(peak);
            }
        }
        // As on one shard, a transaction may write before it deletes.
        let spare = if self.key_bytes() > key_bytes { 0 } else { ceiling.spare() };
        self.stop_keeping(false);
        if let Some(scripts) = scripts {
            self.script_use = ScriptUse::of(&scripts)?;
            (self.view.script_us, self.view.scripts) = (script_us, scripts);
        }
        self.open_account();
        let others = self.locks.reserved.iter().filter(|(other, _)| **other != id).map(|(_, bytes)| *bytes);
        let fits =
            !is_over && (peak == 0 || self.has_room_in_tenant((peak + others.sum::<u64>()).saturating_sub(spare)));
        Ok((fits && self.has_room(peak.saturating_sub(spare))).then_some(peak))
    }

    /// Whether these bytes fit below the entry's ceiling, whatever this shard's share is.
    fn has_room_in_tenant(&self, bytes: u64) -> bool {
        self.has_room(bytes.saturating_sub(self.room.withheld))
    }

    /// Why this shard cannot promise the room for the parts of a lock.
    pub(super) fn lack_of_room(
        &self,
        id: TransactionId,
        lock: &ShardLock<'_>,
        parts: &[Unit<'_>],
    ) -> Result<Option<CmdError>, Corrupt> {
        if !self.needs_promise(id, lock) {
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
                    Group::Search if needs_memory => code += bytes_of_arguments(&args),
                    _ if needs_memory => keys += bytes_of_arguments(&args),
                    _ => {}
                }
            }
        }
        // The other locks hold the parts that were promised before.
        let promised = if keys > 0 && lock.slots.is_some() { self.locked_bytes() } else { 0 };
        let lack = (!self.has_room_in_tenant(keys + promised)).then_some(CmdError::OVER_QUOTA);
        Ok(lack.or(self.check_room_beside(self.script_use.bytes(), code).err()))
    }
}
