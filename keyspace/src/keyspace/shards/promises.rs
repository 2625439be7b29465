//! The checks by which a lock *promises* that its part will fit (`locking.rs`), because a part must not fail after the
//! decision. A transaction that gathers needs no promise: its coordinator can roll all of it back.
//!
//! **Room** is the number of bytes below the ceiling of the tenant's quota. The lock checks that there is room for the
//! part's arguments. Arguments do not show all growth, such as that of COPY or a script. So the lock also runs the part
//! as a *trial*, rolls it back, and reserves the room that it took.
//!
//! **Work and memory.** Another trial runs the part under the limits of a transaction on one shard, and the lock
//! refuses a part that reaches any of them. Below [`level::TRIED_PARTS`], that trial checks only the memory of parts
//! with reads.
//!
//! The real run repeats the trial: its keys are locked, and it draws the same random numbers. Only its time is later.
//! So it gets a margin above the limits, and the grant for a script ends when one of its keys expires.

use std::mem::replace;

use crate::base::entry_budget::{NO_HEADROOM, OnExcess};
use crate::base::error::{CmdError, Corrupt};
use crate::base::hasher::Rng;
use crate::base::level;
use crate::base::reply::ReplyBuf;
use crate::commands;
use crate::cx::read_replies::Blocking;
use crate::cx::{Moment, TOO_LARGE_FOR_SITES};
use crate::entry::{Commands, Unit};
use crate::item::{Item, NEVER};
use crate::keyspace::shards::batches::HAS_WAITING_CALLS;
use crate::keyspace::sites::steps::stores_large_argument;
use crate::keyspace::units::Abort;
use crate::scripts::End;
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
    /// The entry's random numbers, if the trial has others.
    rng: Option<Rng>,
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

/// Whether a command writes each key by itself, and stores only its arguments, like MSET and DEL.
fn is_split_write(command: &Command<Handler>) -> bool {
    matches!(command.handler, Handler::Write(_)) && matches!(command.meta.sharding, Sharding::Split(..))
}

/// Whether a command could reach a limit of work or memory while other shards commit their parts. `is_alone`: its part
/// has no other command.
fn may_fail_alone(command: &Command<Handler>, is_alone: bool) -> bool {
    // A command such as FUNCTION LOAD has the same result in all shards. A shard with further commands tries it, too.
    let is_keyless_write =
        matches!(command.handler, Handler::Write(_) | Handler::Publish(_)) && command.meta.keys.is_empty();
    !(is_split_write(command) || is_alone && is_keyless_write)
}

/// The random numbers for the trials and the real run of a part. The parts of a transaction should draw different ones.
fn rng_of_part(id: TransactionId, lock: &ShardLock<'_>) -> Rng {
    let first_slot = lock.slots.iter().flatten().next().copied().unwrap_or(0);
    Rng::new(id as u64 ^ u64::from(first_slot) << 48 ^ lock.part.len() as u64)
}

/// Whether a command may store more than its arguments show.
fn may_outgrow_arguments(command: &Command<Handler>, args: &[&[u8]]) -> bool {
    match command.handler {
        Handler::Script(_) => true,
        Handler::Write(_) if is_split_write(command) => false,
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
    fn begin_trial(&mut self, id: TransactionId, lock: &ShardLock<'_>, uses_scripts: bool) -> Trial {
        if uses_scripts {
            // A long script would otherwise stop, so that reads can get a state, and ask for another run.
            self.show_state();
        }

        let rng = (self.level >= level::TRIED_PARTS).then(|| replace(&mut self.rng, rng_of_part(id, lock)));
        let trial = Trial { script_us: self.script_us, scripts: uses_scripts.then(|| self.scripts.clone()), rng };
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
        if let Some(rng) = trial.rng {
            self.rng = rng;
        }
        self.open_account();
        Ok(())
    }

    /// Whether a lock has to run as a trial, to check the limits of work and memory. The commands of a pipeline may
    /// fail one by one.
    pub(crate) fn needs_trial_of_limits(&self, lock: &ShardLock<'_>) -> Result<bool, Corrupt> {
        if self.level < level::CHARGED_READS || lock.gathers {
            return Ok(false);
        }

        let mut args = Vec::new();
        for (_, unit) in lock.units()? {
            let Unit::Commands(mut commands) = Unit::read(unit)? else { continue };
            commands.skip_watches()?;
            let is_alone = commands.len() == 1;
            let needs_trial = |command: &Command<Handler>| {
                if self.level >= level::TRIED_PARTS {
                    may_fail_alone(command, is_alone)
                } else {
                    may_only_read(command)
                }
            };

            while commands.transaction && commands.next_command(&mut args)?.is_some() {
                if commands::lookup_full(&args).is_ok_and(|(command, _)| needs_trial(command)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Whether a lock is granted only after a trial against all limits.
    pub(super) fn is_tried(&self, lock: &ShardLock<'_>) -> Result<bool, Corrupt> {
        Ok(self.level >= level::TRIED_PARTS && self.needs_trial_of_limits(lock)?)
    }

    /// Why this shard cannot promise the work and the memory for a lock's commands: the error of the first that fails.
    pub(super) fn excess_in_trial(
        &mut self,
        id: TransactionId,
        lock: &ShardLock<'_>,
    ) -> Result<Option<CmdError>, Corrupt> {
        if !self.needs_trial_of_limits(lock)? || self.has_granted(id, lock) {
            return Ok(None);
        }

        let LockedCommands { units, uses_scripts, .. } = LockedCommands::of(lock)?;
        let may_calls_mislead_scripts = self.level >= level::TRIED_PARTS && uses_scripts && units.len() > 1;
        let ready_before = self.waiters.ready();

        // All units run, because a command may see the results of any earlier one.
        let mut args = Vec::new();
        let mut out = ReplyBuf::muted();
        let mut excess = None;
        let used_before = self.entry_budget.used;
        let trial = self.begin_trial(id, lock, uses_scripts);
        self.entry_budget.begin_unit(OnExcess::Fail);
        for mut commands in units {
            self.begin_locked_unit(&commands, &mut out);
            self.account.is_atomic = true;
            while excess.is_none()
                && let Some(db) = commands.next_command(&mut args)?
            {
                self.entry_budget.begin_command();
                let error = self.answer(db, &args, None, &mut out, Blocking::Never)?;
                excess = self.excess_of_command(error, &args, commands.len());
            }
        }

        // The real run serves blocking calls between the units of a batch, and a trial cannot.
        if may_calls_mislead_scripts && self.waiters.ready() > ready_before {
            excess = excess.or(Some(HAS_WAITING_CALLS));
        }
        let part_bytes = self.entry_budget.used - used_before;
        self.end_trial(trial)?;

        if excess.is_some() {
            return Ok(excess);
        }

        // The parts of this entry's locks are likely to run together, too. So later locks must see what this one has
        // used.
        self.entry_budget.used += part_bytes;
        Ok(None)
    }

    /// The error that ends a trial after a command, as it would end a transaction on one shard.
    fn excess_of_command(&self, error: Option<CmdError>, args: &[&[u8]], commands_left: usize) -> Option<CmdError> {
        if self.level < level::TRIED_PARTS {
            return error.filter(|error| *error == NO_HEADROOM || *error == CmdError::TOO_MUCH_MEMORY);
        }

        let lacks_work_for_rest = commands_left > 0 && self.work_left() == 0;
        let excess = error.filter(|error| Abort::of(error, args, self.level).is_some());
        excess.or_else(|| lacks_work_for_rest.then(|| End::Budget.into()))
    }

    /// When the trial of a lock's scripts no longer says what they will do: the first expiry among the keys of the
    /// lock's commands.
    pub(super) fn end_of_trial_of_scripts(&self, lock: &ShardLock<'_>) -> Result<u64, Corrupt> {
        if !self.is_tried(lock)? {
            return Ok(NEVER);
        }
        let LockedCommands { units, uses_scripts: true, .. } = LockedCommands::of(lock)? else { return Ok(NEVER) };

        let moment = Moment::new(self.now_ms, 0);
        let mut args = Vec::new();
        let mut end_ms = NEVER;
        for mut commands in units {
            while let Some(db) = commands.next_command(&mut args)? {
                let Ok((command, _)) = commands::lookup_full(&args) else { continue };
                let items =
                    self.colocation.keys(command, &args).into_iter().filter_map(|key| self.peek(&moment, db, key));
                end_ms = items.map(Item::last_expiry).fold(end_ms, u64::min);
            }
        }
        Ok(end_ms)
    }

    /// Prepares the real run of a lock that [was tried](Self::is_tried). Returns the entry's random numbers, which the
    /// caller puts back afterwards.
    pub(super) fn repeat_trial(&mut self, id: TransactionId, lock: &ShardLock<'_>) -> Rng {
        // Above the ceiling, a part may use the room that its own deletions have freed.
        if let Some(ceiling) = self.room.ceiling {
            self.raise_ceiling(self.size().saturating_sub(ceiling.bytes));
        }
        replace(&mut self.rng, rng_of_part(id, lock))
    }

    /// Gives a unit of such a lock the margin above its limits. Call it once the unit has begun.
    pub(super) fn add_margin(&mut self) {
        self.account.was_tried = true;
        self.memory_left = self.memory_left.saturating_mul(self.account.margin());
    }

    /// Why a site would fail its piece of a command such as MSET, while other shards run theirs.
    pub(super) fn refusal_of_split_write(&self, lock: &ShardLock<'_>) -> Result<Option<CmdError>, Corrupt> {
        if self.level < level::TRIED_PARTS || self.sites.is_none() || lock.gathers {
            return Ok(None);
        }

        let mut args = Vec::new();
        for mut commands in LockedCommands::of(lock)?.units {
            while commands.next_command(&mut args)?.is_some() {
                let Ok((command, _)) = commands::lookup_full(&args) else { continue };
                if is_split_write(command) && stores_large_argument(&command.meta, &args) {
                    return Ok(Some(TOO_LARGE_FOR_SITES));
                }
            }
        }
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

        let Growth { peak_bytes, have_keys_grown, is_over_quota } = self.try_growth(id, lock, locked)?;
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
    fn try_growth(
        &mut self,
        id: TransactionId,
        lock: &ShardLock<'_>,
        locked: LockedCommands<'_>,
    ) -> Result<Growth, Corrupt> {
        let size_before = self.size();
        let key_bytes_before = self.key_bytes();
        let mut peak_bytes = 0;
        let mut is_over_quota = false;

        let mut args = Vec::new();
        let mut out = ReplyBuf::muted();
        let trial = self.begin_trial(id, lock, locked.uses_scripts);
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
