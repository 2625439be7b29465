//! Grants or refuses the lock of a transaction across shards, the first step of the protocol in `transactions.rs`.
//!
//! A lock covers some slots, or the whole shard. A request for one passes three stages:
//!
//! 1. An *obstacle* makes the member try again: the shard does not own a slot, or another lock or a move holds it.
//! 2. A *refusal* ends the transaction, and is its reply. This is the last moment at which a part can fail as a whole.
//! 3. The *grant* stores the lock, and returns the shard's clocks and the values that the coordinator needs.
//!
//! A lock on the whole shard is stored already while it waits for the locks on slots to end. So a stored lock is not
//! always a granted one.

use bytes::Bytes;

use crate::base::buckets::{ALL_BUCKETS, Obstacle, bucket_of};
use crate::base::error::{CmdError, Corrupt};
use crate::base::level;
use crate::base::reply::ReplyBuf;
use crate::base::time::ShardTime;
use crate::commands::event_streams::stream_to_create;
use crate::cx::Moment;
use crate::entry::{Commands, Unit};
use crate::item::NEVER;
use crate::keyspace::shards::parts::{commits_load, is_checked_against_keys, rules_of};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::shards::locks::{ShardLock, TransactionId};
use crate::steps::StepReply;

const NEEDS_HIGHER_LEVEL: Corrupt = Corrupt::Bytes { what: "lock", why: "it needs a higher feature level" };

/// The result of the checks of a lock that has no obstacle.
enum Verdict {
    /// The lock keeps this much room below the quota for its part.
    Grant { reserved_bytes: u64 },
    /// The transaction fails with this error.
    Refuse(CmdError),
    /// A part is rejected, and its reply is written.
    PartRejected,
}

impl KeyspaceState {
    /// Like [`Self::take_lock`], but only reports the size of the values if it exceeds `max_bytes`. The member may then
    /// choose this shard as the coordinator, whose values need no copy.
    pub(super) fn take_lock_if_small(
        &mut self,
        id: TransactionId,
        lock: &ShardLock<'_>,
        keys: &[&[u8]],
        max_bytes: u64,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        if self.level < level::SIZED_LOCKS {
            return Err(NEEDS_HIGHER_LEVEL);
        }

        // `TooLarge` says that the shard has no lock, so a repeated step must not get that reply.
        let bytes = self.stored_bytes_of_keys(keys);
        let is_repeated = self.item_of_lock(id).is_some();
        if bytes <= max_bytes || is_repeated {
            return self.take_lock(id, lock, keys, out);
        }

        out.raw(&StepReply::TooLarge(bytes).encode());
        Ok(())
    }

    /// Takes a lock if it can, and returns the values of `keys` with it.
    pub(super) fn take_lock(
        &mut self,
        id: TransactionId,
        lock: &ShardLock<'_>,
        keys: &[&[u8]],
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        if lock.level() > self.level {
            return Err(NEEDS_HIGHER_LEVEL);
        }

        // The member has computed the slots by other rules, so they may not be those of the keys.
        if lock.colocation != self.colocation.version() {
            Obstacle::Moved(self.layout.moves).put(out);
            return Ok(());
        }

        let parts = lock.units()?.into_iter().map(|(_, unit)| Unit::read(unit)).collect::<Result<Vec<_>, _>>()?;
        if let Some(obstacle) = self.obstacle_to_lock(id, lock, &parts)? {
            // From now on no other transaction gets a lock, so this one cannot starve.
            if self.is_next_for_whole_shard(lock) {
                self.add_lock(id, lock, 0);
            }
            obstacle.put(out);
            return Ok(());
        }

        let is_end_of_load = parts.iter().any(commits_load);
        let valid_until_ms = self.end_of_checks(&parts)?.min(self.end_of_trial_of_scripts(lock)?);
        match self.check_lock(id, lock, parts, keys, out)? {
            Verdict::Grant { reserved_bytes } => self.store_granted_lock(id, lock, reserved_bytes),
            Verdict::Refuse(error) => {
                out.fail(&error);
                return Ok(());
            }
            Verdict::PartRejected => return Ok(()),
        }
        self.record_before_copying(keys);

        // Only the replica that replies has to copy values.
        if !out.is_muted() {
            let values = if is_end_of_load {
                Some(Bytes::from(self.use_of_databases()))
            } else {
                self.pack_copies(id, lock, keys).map(Bytes::from)
            };
            let clocks = [self.revision, self.time().encode(self.level)];
            if valid_until_ms != NEVER {
                let valid_until = ShardTime { era: self.era, ms: valid_until_ms };
                out.raw(&StepReply::encode_validity(valid_until.encode(self.level)));
            }
            out.raw(&StepReply::Granted { clocks, buckets: self.layout.buckets, values }.encode());
        }
        Ok(())
    }

    /// The time from which the checks of watched keys and conditions no longer hold, because one of their keys has
    /// expired. The transaction may run at a later time than its lock.
    fn end_of_checks(&self, parts: &[Unit<'_>]) -> Result<u64, Corrupt> {
        let mut end_ms = NEVER;
        for part in parts.iter().filter(|_| self.level >= level::REVISIONS) {
            if let Unit::Commands(commands) = part {
                end_ms = end_ms.min(self.first_watched_expiry(&Moment::new(self.now_ms, 0), commands.clone())?);
            }
        }
        Ok(end_ms)
    }

    /// Why the shard cannot grant a lock now, although it or another shard may do so later.
    fn obstacle_to_lock(
        &self,
        id: TransactionId,
        lock: &ShardLock<'_>,
        parts: &[Unit<'_>],
    ) -> Result<Option<Obstacle>, Corrupt> {
        // A popped element that no client has received goes back into its key, even under a lock. That must not happen
        // after the lock has copied or checked the key.
        let relies_on_keys = lock.gathers || parts.iter().any(is_checked_against_keys);
        let may_keys_change = relies_on_keys && self.holds_elements(|slot| lock.covers(slot))?;

        let obstacle = match &lock.slots {
            Some(slots) => self.obstacle_to_locking_slots(slots),
            None => self.obstacle_to_locking_shard(id),
        };
        Ok(obstacle.or(may_keys_change.then_some(Obstacle::Locked)))
    }

    fn obstacle_to_locking_slots(&self, slots: &[u16]) -> Option<Obstacle> {
        if let Some(obstacle) = slots.iter().find_map(|slot| self.obstacle_at(*slot)) {
            return Some(obstacle);
        }

        // New locks would keep a move from ever releasing its buckets.
        let is_closing = slots.iter().any(|slot| bucket_of(*slot) & self.layout.closing() != 0);
        is_closing.then_some(Obstacle::Locked)
    }

    fn obstacle_to_locking_shard(&self, id: TransactionId) -> Option<Obstacle> {
        // A lock would keep a new shard from adopting its buckets, and nobody would end it.
        if self.layout.is_vacant() {
            return self.obstacle_at(0);
        }

        // A transaction that was next in line before a move began goes before the move.
        let is_taken = match self.locks.whole {
            Some(holder) => holder != id,
            None => self.layout.closing() != 0,
        };
        (is_taken || self.locks.has_slots_in(ALL_BUCKETS)).then_some(Obstacle::Locked)
    }

    /// Whether a lock wants the whole shard, waits for locks on slots, and has no other such lock or move before it.
    fn is_next_for_whole_shard(&self, lock: &ShardLock<'_>) -> bool {
        let waits_for_slots = lock.slots.is_none() && self.locks.has_slots_in(ALL_BUCKETS);
        waits_for_slots && self.locks.whole.is_none() && self.layout.closing() == 0
    }

    /// Checks all that could keep the parts from running. The order of the checks decides which error a client gets.
    fn check_lock(
        &mut self,
        id: TransactionId,
        lock: &ShardLock<'_>,
        parts: Vec<Unit<'_>>,
        keys: &[&[u8]],
        out: &mut ReplyBuf,
    ) -> Result<Verdict, Corrupt> {
        // A part's own rejection takes precedence, but its check consumes the part.
        let lack_of_room = self.lack_of_room_for_arguments(id, lock, &parts)?;
        for part in parts {
            if self.rejects_for_pause(&part, out)? || !self.accepts_part(part, out)? {
                return Ok(Verdict::PartRejected);
            }
        }
        if let Some(error) = lack_of_room.or(self.refusal_of_event_rules(lock)?).or(self.refusal_of_split_write(lock)?)
        {
            return Ok(Verdict::Refuse(error));
        }

        if lock.is_batch
            && let Some(error) = self.refusal_of_batch(keys)
        {
            return Ok(Verdict::Refuse(error));
        }

        // These two checks may run the parts as trials, and so come last.
        let Some(reserved_bytes) = self.room_to_reserve(id, lock)? else {
            return Ok(Verdict::Refuse(CmdError::OVER_QUOTA));
        };
        if let Some(error) = self.excess_in_trial(id, lock)? {
            return Ok(Verdict::Refuse(error));
        }
        Ok(Verdict::Grant { reserved_bytes })
    }

    /// Whether a part could run. If not, writes the transaction's reply.
    fn accepts_part(&mut self, part: Unit<'_>, out: &mut ReplyBuf) -> Result<bool, Corrupt> {
        let changes_rules = rules_of(&part).is_some() && self.level >= level::SHARDED_RULES;
        let refusal = match part {
            _ if changes_rules => self.refusal_of_new_rules(),
            Unit::Commands(commands) => return self.accepts_commands(commands, out),
            Unit::Link { id, version, step } => match self.link_refusal(id, &step) {
                Some(refusal) => Some(refusal),
                None => self.try_routed(id, version, &step)?,
            },
            Unit::Site(step) => self.check_site_step(*step).err(),
            Unit::Setting("change-log", 1..) if self.layout.is_sharded() && self.level < level::OUTBOXES => {
                out.error("ERR the change log needs a tenant with one shard; nothing was changed");
                return Ok(false);
            }
            Unit::Users(..) | Unit::Setting(..) | Unit::Ping => None,
            _ => return Err(Corrupt::Bytes { what: "lock", why: "unknown kind of part" }),
        };

        if let Some(error) = &refusal {
            out.fail(error);
        }
        Ok(refusal.is_none())
    }

    /// Whether the client's user and its watched keys are unchanged, and its conditions hold. If not, writes the
    /// transaction's reply.
    fn accepts_commands(&mut self, mut commands: Commands<'_>, out: &mut ReplyBuf) -> Result<bool, Corrupt> {
        if !self.admit(&commands.admission, out) {
            return Ok(false);
        }
        out.set_proto(commands.proto);

        // The check draws no random numbers, so the seed of its `Moment` is 0.
        if let Some(unmet) = self.first_unmet(&Moment::new(self.now_ms, 0), &mut commands)? {
            unmet.reply(out);
            return Ok(false);
        }
        Ok(true)
    }

    /// Why a new rule of a lock cannot have its event stream. All shards add the rule, but only one has that key.
    fn refusal_of_event_rules(&self, lock: &ShardLock<'_>) -> Result<Option<CmdError>, Corrupt> {
        // Only a lock on the whole shard can add a rule.
        if lock.slots.is_some() || self.level < level::EVENT_STREAMS {
            return Ok(None);
        }

        let mut args = Vec::new();
        for (_, unit) in lock.units()? {
            let Unit::Commands(mut commands) = Unit::read(unit)? else { continue };
            let Ok(user) = self.restricted_user(&commands.admission) else { continue };
            commands.skip_watches()?;
            while let Some(db) = commands.next_command(&mut args)? {
                let stream = stream_to_create(user.map(AsRef::as_ref), db, &args);
                let refusal = stream.and_then(|stream| self.refusal_of_event_stream(db, &stream));
                if refusal.is_some() {
                    return Ok(refusal);
                }
            }
        }
        Ok(None)
    }

    fn store_granted_lock(&mut self, id: TransactionId, lock: &ShardLock<'_>, reserved_bytes: u64) {
        debug_assert!(
            lock.slots.is_some() || !self.locks.has_slots_in(ALL_BUCKETS),
            "invariant: a transaction gets the whole shard only after all locks on slots have ended"
        );

        // A lock that has waited for the whole shard is stored already, but without reserved room.
        if reserved_bytes > 0 || self.lock_of(id).is_none() {
            self.add_lock(id, lock, reserved_bytes);
        }
    }
}
