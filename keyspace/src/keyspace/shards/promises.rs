//! The room for a transaction across shards. A part cannot fail after the decision, so its lock checks that the
//! arguments fit.
//!
//! Arguments do not show all growth, such as that of COPY or a script. So the lock also runs the part as a *trial*,
//! rolls it back, and reserves the room that it took. The keys are locked, so only the time or random numbers can make
//! the real run take more. A transaction that gathers needs no promise, because its coordinator can roll all of it
//! back.
//!
//! The replies of a part's reads must not fail after the decision either. Another trial measures them, and the lock
//! refuses a part that exceeds the entry's budget or `write-memory-limit`.

use crate::base::entry_budget::{NO_HEADROOM, OnExcess};
use crate::base::error::{CmdError, Corrupt};
use crate::base::level;
use crate::base::reply::ReplyBuf;
use crate::commands;
use crate::cx::read_replies::Blocking;
use crate::entry::{Commands, Unit};
use crate::spec::{Command, Group, Handler, Sharding, flag, keys_of};
use crate::state::db::Slot;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::room::bytes_of_arguments;
use crate::state::scripts::cache::ScriptUse;
use crate::state::shards::locks::{ShardLock, TransactionId};

/// What a trial has to restore beside its rollback point.
struct Trial {
    script_us: u64,
    /// The script cache, if the trial may change it.
    scripts: Option<Slot>,
}

/// The commands of a lock, as a trial needs them.
struct LockedCommands<'a> {
    /// The units with commands, each after its watched keys.
    units: Vec<Commands<'a>>,
    uses_scripts: bool,
    /// Whether a transaction may store more than its arguments show. The commands of a pipeline may fail one by one.
    may_outgrow_arguments: bool,
}

impl<'a> LockedCommands<'a> {
    fn of(lock: &ShardLock<'a>) -> Result<Self, Corrupt> {
        let mut locked = Self { units: Vec::new(), uses_scripts: false, may_outgrow_arguments: false };
        let mut args = Vec::new();

        for (_, unit) in lock.units()? {
            let Unit::Commands(mut commands) = Unit::read(unit)? else { continue };
            commands.skip_watches()?;
            locked.units.push(commands.clone());

            while commands.next_command(&mut args)?.is_some() {
                let Ok((command, _)) = commands::lookup_full(&args) else { continue };
                locked.may_outgrow_arguments |= commands.transaction && may_outgrow_arguments(command, &args);
                locked.uses_scripts |= command.meta.group == Group::Scripting;
            }
        }
        Ok(locked)
    }
}

fn may_outgrow_arguments(command: &Command<Handler>, args: &[&[u8]]) -> bool {
    match command.handler {
        Handler::Script(_) => true,
        Handler::Write(_) if matches!(command.meta.sharding, Sharding::Split(..)) => false,
        Handler::Write(_) => !keys_of(&command.meta, args).unwrap_or_default().is_empty(),
        _ => false,
    }
}

/// Whether a command may have a reply that is charged only once it is complete: a read, or a write that may only read,
/// such as SORT.
///
/// The rows of these writes cannot say so: all bits of the flags are taken, and the released `Meta` cannot gain a
/// field.
fn may_only_read(command: &Command<Handler>) -> bool {
    matches!(command.handler, Handler::Read(_))
        || matches!(command.meta.name, "sort" | "georadius" | "georadiusbymember")
}

impl KeyspaceState {
    fn begin_trial(&mut self, uses_scripts: bool) -> Trial {
        if uses_scripts {
            // Otherwise a long script would ask for another run.
            self.show_state();
        }
        let trial = Trial { script_us: self.script_us, scripts: uses_scripts.then(|| self.scripts.clone()) };
        self.keep_changes();
        trial
    }

    fn end_trial(&mut self, trial: Trial) -> Result<(), Corrupt> {
        self.stop_keeping(false);
        if let Some(scripts) = trial.scripts {
            self.script_use = ScriptUse::of(&scripts)?;
            (self.view.script_us, self.view.scripts) = (trial.script_us, scripts);
        }
        self.open_account();
        Ok(())
    }

    /// Whether a lock has to run as a trial, to measure the replies of a transaction's reads. A read in a pipeline may
    /// fail alone.
    pub(crate) fn needs_trial_of_reads(&self, lock: &ShardLock<'_>) -> Result<bool, Corrupt> {
        if self.level < level::CHARGED_READS || lock.gathers {
            return Ok(false);
        }

        let mut args = Vec::new();
        for (_, unit) in lock.units()? {
            let Unit::Commands(mut commands) = Unit::read(unit)? else { continue };
            commands.skip_watches()?;
            while commands.transaction && commands.next_command(&mut args)?.is_some() {
                if commands::lookup_full(&args).is_ok_and(|(command, _)| may_only_read(command)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Why this shard cannot promise the memory for the replies of a lock's reads.
    pub(super) fn lack_of_memory(
        &mut self,
        id: TransactionId,
        lock: &ShardLock<'_>,
    ) -> Result<Option<CmdError>, Corrupt> {
        if !self.needs_trial_of_reads(lock)? || self.has_granted(id, lock) {
            return Ok(None);
        }

        let LockedCommands { units, uses_scripts, .. } = LockedCommands::of(lock)?;

        // The writes run too, because a read may see their results, and may leave a later write too little memory.
        let mut args = Vec::new();
        let mut out = ReplyBuf::muted();
        let mut lack = None;
        let used_before = self.entry_budget.used;
        let trial = self.begin_trial(uses_scripts);
        self.entry_budget.begin_unit(OnExcess::Fail);
        for mut commands in units {
            self.begin_locked_unit(&commands, &mut out);
            self.account.is_atomic = true;
            while lack.is_none()
                && let Some(db) = commands.next_command(&mut args)?
            {
                self.entry_budget.begin_command();
                let error = self.answer(db, &args, None, &mut out, Blocking::Never)?;
                lack = error.filter(|error| *error == NO_HEADROOM || *error == CmdError::TOO_MUCH_MEMORY);
            }
        }
        let part_bytes = self.entry_budget.used - used_before;
        self.end_trial(trial)?;

        if lack.is_some() {
            return Ok(lack);
        }

        // The parts of this entry's locks are likely to run together, too. So later locks must see what this one has
        // used.
        self.entry_budget.used += part_bytes;
        Ok(None)
    }

    /// Whether this shard has granted a lock before. A lock on the whole shard that exists may only have been waiting.
    fn has_granted(&self, id: TransactionId, lock: &ShardLock<'_>) -> bool {
        lock.slots.is_some() && self.lock_of(id).is_some()
    }

    /// Whether a lock still has to check its room.
    fn needs_promise(&self, id: TransactionId, lock: &ShardLock<'_>) -> bool {
        self.room.ceiling.is_some() && !lock.gathers && !self.has_granted(id, lock)
    }

    /// The bytes that a lock has to reserve, according to a trial of its units. `None` if they do not fit.
    pub(super) fn room_to_reserve(&mut self, id: TransactionId, lock: &ShardLock<'_>) -> Result<Option<u64>, Corrupt> {
        let Some(ceiling) = self.room.ceiling.filter(|_| self.needs_promise(id, lock)) else { return Ok(Some(0)) };
        let LockedCommands { units, uses_scripts, may_outgrow_arguments } = LockedCommands::of(lock)?;
        if !may_outgrow_arguments {
            return Ok(Some(0));
        }

        let mut args = Vec::new();
        let size = self.size();
        let key_bytes = self.key_bytes();
        let mut peak = 0;
        let mut is_over = false;
        let mut out = ReplyBuf::muted();
        let trial = self.begin_trial(uses_scripts);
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
        self.end_trial(trial)?;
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
        let mut keys = 0;
        let mut code = 0;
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
