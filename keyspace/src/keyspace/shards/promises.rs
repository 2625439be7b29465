//! The checks by which a lock *promises* that its part will fit (`locking.rs`). A part cannot fail after the decision,
//! so its lock checks that there is *room* for its arguments: bytes below the ceiling of the tenant's quota.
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

/// What a trial has found out about the size of the shard.
struct Growth {
    /// The most bytes by which the shard was larger after any command.
    peak_bytes: u64,
    /// Whether the keys were larger at the end.
    have_keys_grown: bool,
    /// Whether a command has failed for lack of room.
    is_over_quota: bool,
}

/// The bytes that the arguments of commands would store. The two kinds have separate limits.
#[derive(Default)]
struct ArgumentBytes {
    keys: u64,
    /// Scripts, functions and the definitions of search indexes.
    code: u64,
}

impl ArgumentBytes {
    fn add(&mut self, mut commands: Commands<'_>) -> Result<(), Corrupt> {
        let mut args = Vec::new();
        while commands.next_command(&mut args)?.is_some() {
            let Ok((command, _)) = commands::lookup_full(&args) else { continue };

            // SCRIPT LOAD lacks the flag, as in Redis.
            let is_script_load = command.meta.group == Group::Scripting && command.meta.name == "load";
            let stores_arguments = command.meta.flags & flag::DENYOOM != 0 || is_script_load;
            if !stores_arguments {
                continue;
            }

            match command.meta.group {
                Group::Scripting | Group::Search => self.code += bytes_of_arguments(&args),
                _ => self.keys += bytes_of_arguments(&args),
            }
        }
        Ok(())
    }
}

/// Whether a command may store more than its arguments show.
fn may_outgrow_arguments(command: &Command<Handler>, args: &[&[u8]]) -> bool {
    match command.handler {
        Handler::Script(_) => true,
        // Such commands, like MSET and DEL, treat each key by itself, and store only their arguments.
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
    /// Begins to run commands that [`Self::end_trial`] rolls back.
    fn begin_trial(&mut self, uses_scripts: bool) -> Trial {
        if uses_scripts {
            // A long script would otherwise stop, so that reads can get a state, and ask for another run.
            self.show_state();
        }

        let trial = Trial { script_us: self.script_us, scripts: uses_scripts.then(|| self.scripts.clone()) };
        self.keep_changes();
        trial
    }

    fn end_trial(&mut self, trial: Trial) -> Result<(), Corrupt> {
        let is_complete = false;
        self.stop_keeping(is_complete);

        if let Some(scripts) = trial.scripts {
            self.script_use = ScriptUse::of(&scripts)?;
            self.view.script_us = trial.script_us;
            self.view.scripts = scripts;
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
    pub(super) fn lack_of_memory_for_reads(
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
        let locked = LockedCommands::of(lock)?;
        if !locked.may_outgrow_arguments {
            return Ok(Some(0));
        }

        let Growth { peak_bytes, have_keys_grown, is_over_quota } = self.try_growth(locked)?;
        if is_over_quota {
            return Ok(None);
        }

        // As on one shard, a transaction may write before it deletes, and use the spare room meanwhile.
        let spare_bytes = if have_keys_grown { 0 } else { ceiling.spare() };
        let with_other_locks = peak_bytes + self.reserved_by_others(id);
        let fits_tenant = peak_bytes == 0 || self.has_room_in_tenant(with_other_locks.saturating_sub(spare_bytes));
        let fits = fits_tenant && self.has_room(peak_bytes.saturating_sub(spare_bytes));
        Ok(fits.then_some(peak_bytes))
    }

    /// Runs the commands as a trial, up to the first that exceeds the quota.
    fn try_growth(&mut self, locked: LockedCommands<'_>) -> Result<Growth, Corrupt> {
        let size_before = self.size();
        let key_bytes_before = self.key_bytes();
        let mut peak_bytes = 0;
        let mut is_over_quota = false;

        let mut args = Vec::new();
        let mut out = ReplyBuf::muted();
        let trial = self.begin_trial(locked.uses_scripts);
        for mut commands in locked.units {
            self.begin_locked_unit(&commands, &mut out);
            self.account.is_atomic = true;
            while !is_over_quota && let Some(db) = commands.next_command(&mut args)? {
                let error = self.answer(db, &args, None, &mut out, Blocking::Never)?;
                is_over_quota = error == Some(CmdError::OVER_QUOTA);
                peak_bytes = self.size().saturating_sub(size_before).max(peak_bytes);
            }
        }

        let have_keys_grown = self.key_bytes() > key_bytes_before;
        self.end_trial(trial)?;
        Ok(Growth { peak_bytes, have_keys_grown, is_over_quota })
    }

    /// The bytes that the locks of all other transactions have reserved.
    fn reserved_by_others(&self, id: TransactionId) -> u64 {
        self.locks.reserved.iter().filter(|(holder, _)| **holder != id).map(|(_, bytes)| *bytes).sum()
    }

    /// Whether these bytes fit below the entry's ceiling, whatever this shard's share is.
    fn has_room_in_tenant(&self, bytes: u64) -> bool {
        self.has_room(bytes.saturating_sub(self.room.withheld))
    }

    /// Why this shard cannot promise the room for the arguments of a lock's parts.
    pub(super) fn lack_of_room_for_arguments(
        &self,
        id: TransactionId,
        lock: &ShardLock<'_>,
        parts: &[Unit<'_>],
    ) -> Result<Option<CmdError>, Corrupt> {
        if !self.needs_promise(id, lock) {
            return Ok(None);
        }

        let mut bytes = ArgumentBytes::default();
        for part in parts {
            match part {
                Unit::Commands(commands) => bytes.add(commands.clone())?,
                Unit::Users(admission, change) => return Ok(self.check_room_for_users(admission, change).err()),
                _ => {}
            }
        }

        // The other locks hold the parts that were promised before. A lock on the whole shard has no others beside it.
        let promised_bytes = if bytes.keys > 0 && lock.slots.is_some() { self.locked_bytes() } else { 0 };
        if !self.has_room_in_tenant(bytes.keys + promised_bytes) {
            return Ok(Some(CmdError::OVER_QUOTA));
        }
        Ok(self.check_room_beside(self.script_use.bytes(), bytes.code).err())
    }
}
