//! One shard's steps in a transaction across shards.
//!
//! The client's member first locks the *coordinator*, and then the other shards. The transaction is committed if and
//! only if the coordinator applies `Decide` while it still has the lock. Then each shard runs its part. A part cannot
//! fail as a whole, so a command that exceeds a limit fails alone. Only the ceiling of a quota and the replies of reads
//! are checked before, with the lock (`promises.rs`).
//!
//! If a command needs values of several shards, the transaction *gathers*: locks return the values, the coordinator
//! runs all commands on copies, and its decision has what they have changed. `sim/tests/locks.rs` is a model of the
//! protocol.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::buckets::{ALL_BUCKETS, Obstacle, bucket_of};
use crate::base::entry_budget::OnExcess;
use crate::base::error::{CmdError, Corrupt};
use crate::base::level;
use crate::base::reply::ReplyBuf;
use crate::base::wire::{self, Reader};
use crate::commands;
use crate::cx::Moment;
use crate::entry::{Commands, Unit};
use crate::item::Item;
use crate::keyspace::shards::colocation::rules_of;
use crate::keyspace::shards::list_ends::{excerpt, is_cut};
use crate::keyspace::shards::outbox::is_freeze;
use crate::keyspace::units::Sender;
use crate::sites;
use crate::spec::Handler;
use crate::state::hidden::SHADOWS;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::link::LinkStep;
use crate::state::shards::layout::Layout;
use crate::state::shards::locks::{Decision, ShardLock, TransactionId};
use crate::state::sites::stream_shadow::acks_on_copy;
use crate::state::sites::touches::Touched;
use crate::state::view::View;
use crate::steps::{GATHERED_BYTES, Step, StepReply};
use crate::trie::Keyed;

impl KeyspaceState {
    pub(in crate::keyspace) fn run_step(
        &mut self,
        step: Step<'_>,
        sender: Sender,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        out.bound(usize::MAX);
        match step {
            Step::Found(databases, seed, level) if !self.is_created() => {
                self.create(databases, seed);
                (self.level, self.layout) = (level, Layout::EMPTY);
            }
            Step::Found(..) => {}
            Step::Release(outgoing) => return self.release(outgoing, out),
            // The source may have committed the same transaction already, and its part would run on these buckets
            // twice.
            Step::Adopt(adoption) if self.locks.whole.is_some() && adoption.number > self.layout.moves => {
                Obstacle::Locked.put(out);
                return Ok(());
            }
            Step::Adopt(adoption) => self.adopt(adoption)?,
            Step::Colocate(rules) => {
                self.colocate(rules, out);
                return Ok(());
            }
            Step::Stage(id, name, piece) if self.changes_rules(id) => self.add_piece(name, piece),
            Step::Stage(..) => {
                out.raw(&StepReply::Unknown.encode());
                return Ok(());
            }
            Step::ClearRecords => {
                self.clear_records(out);
                return Ok(());
            }
            Step::Collect { relayed, bytes } => {
                self.collect_records(relayed, bytes, out);
                return Ok(());
            }
            Step::Append(append) => return self.append_records(&append, out),
            Step::Drop(number) => self.drop_released(number),
            Step::TakeLock(id, lock, keys) => return self.lock(id, &lock, &keys, out),
            Step::TakeLockIfSmall { id, lock, keys, max_bytes } => {
                return self.lock_if_small(id, &lock, &keys, max_bytes, out);
            }
            Step::Lock(id, lock, keys) => return self.lock(id, &lock.into(), &keys, out),
            Step::Decide(id, decision, values) => {
                return self.end_lock(id, Some((decision, Some(&values))), sender, out);
            }
            Step::Commit(id, decision) => return self.end_lock(id, Some((decision, None)), sender, out),
            Step::Abort(id) => return self.end_lock(id, None, sender, out),
            Step::Forget(ids) => ids.into_iter().for_each(|id| self.remove_decision(id)),
        }
        out.ok();
        Ok(())
    }

    fn lock_if_small(
        &mut self,
        id: TransactionId,
        lock: &ShardLock<'_>,
        keys: &[&[u8]],
        max_bytes: u64,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        if self.level < level::SIZED_LOCKS {
            return Err(Corrupt::Bytes { what: "lock", why: "it needs a higher feature level" });
        }

        let bytes = self.stored_bytes_of_keys(keys);
        let is_repeated = self.item_of_lock(id).is_some();
        if bytes <= max_bytes || is_repeated {
            return self.lock(id, lock, keys, out);
        }
        out.raw(&StepReply::TooLarge(bytes).encode());
        Ok(())
    }

    /// The size of these keys in all databases. It needs no value from flash.
    pub(crate) fn stored_bytes_of_keys(&self, keys: &[&[u8]]) -> u64 {
        keys.iter().flat_map(|key| self.items_named(key)).map(|(_, item)| item.stored_bytes()).sum()
    }

    fn lock(
        &mut self,
        id: TransactionId,
        lock: &ShardLock<'_>,
        keys: &[&[u8]],
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        if lock.level() > self.level {
            return Err(Corrupt::Bytes { what: "lock", why: "it needs a higher feature level" });
        }
        if lock.colocation != self.colocation.version() {
            // Its slots may not be those of its keys.
            Obstacle::Moved(self.layout.moves).put(out);
            return Ok(());
        }
        let parts = lock.units()?.into_iter().map(|(_, unit)| Unit::read(unit)).collect::<Result<Vec<_>, _>>()?;
        if let Some(obstacle) = self.obstacle_to_lock(id, lock, &parts)? {
            // From now on no other transaction gets a lock, so this one cannot starve.
            let waits_for_slots = lock.slots.is_none() && self.locks.has_slots_in(ALL_BUCKETS);
            if waits_for_slots && self.locks.whole.is_none() && self.layout.closing() == 0 {
                self.add_lock(id, lock, 0);
            }
            obstacle.put(out);
            return Ok(());
        }
        let commits_load = parts.iter().any(commits_load);
        let lack_of_room = self.lack_of_room(id, lock, &parts)?;
        for part in parts {
            if !self.accepts(part, out)? {
                return Ok(());
            }
        }
        if let Some(error) = lack_of_room {
            out.fail(&error);
            return Ok(());
        }
        if lock.is_batch && !self.lends_to_batch(keys, out) {
            return Ok(());
        }
        let Some(reserved) = self.room_to_reserve(id, lock)? else {
            out.fail(&CmdError::OVER_QUOTA);
            return Ok(());
        };
        if let Some(error) = self.lack_of_memory(id, lock)? {
            out.fail(&error);
            return Ok(());
        }

        debug_assert!(
            lock.slots.is_some() || !self.locks.has_slots_in(ALL_BUCKETS),
            "invariant: a transaction gets the whole shard only after all locks on slots have ended"
        );
        if reserved > 0 || self.lock_of(id).is_none() {
            self.add_lock(id, lock, reserved);
        }
        self.record_before_copying(keys);
        if !out.is_muted() {
            let ends = self.ends_of(lock);
            let shadows = self.shadow_copies(keys, ends);
            let shadows = shadows.iter().map(|(db, item)| (*db, item));
            let items = keys.iter().flat_map(|key| self.items_named(key));
            let values = match ends {
                _ if commits_load => Some(self.use_of_databases().into()),
                Some(ends) => {
                    let copies = Vec::from_iter(items.map(|(db, item)| (db, excerpt(item, id, ends))));
                    self.pack_keys(copies.iter().map(|(db, item)| (*db, item)).chain(shadows)).map(Into::into)
                }
                None => self.pack_keys(items.chain(shadows)).map(Into::into),
            };
            let (clocks, buckets) = ([self.revision, self.now_ms], self.layout.buckets);
            out.raw(&StepReply::Granted { clocks, buckets, values }.encode());
        }
        Ok(())
    }

    fn obstacle_to_lock(
        &self,
        id: TransactionId,
        lock: &ShardLock<'_>,
        parts: &[Unit<'_>],
    ) -> Result<Option<Obstacle>, Corrupt> {
        // An element that is put back would change a key after its value or its revision was taken.
        let watches = |part: &Unit<'_>| matches!(part, Unit::Commands(commands) if commands.watches() > 0);
        // A site that joins must stay empty.
        let joins = |part: &Unit<'_>| match part {
            Unit::Site(step) => matches!(&**step, sites::Step::Begin { list, .. } if list.len() > 1),
            _ => false,
        };
        let looks_early =
            lock.gathers || parts.iter().any(|part| watches(part) || joins(part) || rules_of(part).is_some());
        let may_change = looks_early && self.holds_elements(|slot| lock.covers(slot))?;
        let Some(slots) = &lock.slots else {
            // A lock would keep a new shard from adopting its buckets, and nobody would end it.
            if self.layout.buckets == 0 && !self.layout.is_home {
                return Ok(self.obstacle_at(0));
            }
            let is_taken = self.locks.whole.map_or(self.layout.closing() != 0, |whole| whole != id);
            return Ok((is_taken || may_change || self.locks.has_slots_in(ALL_BUCKETS)).then_some(Obstacle::Locked));
        };
        let must_wait = may_change || slots.iter().any(|slot| bucket_of(*slot) & self.layout.closing() != 0);
        Ok(slots.iter().find_map(|slot| self.obstacle_at(*slot)).or(must_wait.then_some(Obstacle::Locked)))
    }

    /// Checks all that could keep a part from running. If something does, writes the reply.
    fn accepts(&mut self, part: Unit<'_>, out: &mut ReplyBuf) -> Result<bool, Corrupt> {
        match part {
            _ if rules_of(&part).is_some() && self.level >= level::SHARDED_RULES => {
                Ok(self.why_rules_stay().inspect(|error| out.fail(error)).is_none())
            }
            Unit::Commands(mut commands) => {
                if !self.admit(&commands.admission, out) {
                    return Ok(false);
                }
                out.set_proto(commands.proto);
                while let Some((db, key, revision)) = commands.next_watch()? {
                    if self.has_changed(&Moment::new(self.now_ms, 0), db, key, revision) {
                        out.null_array();
                        return Ok(false);
                    }
                }
                Ok(true)
            }
            Unit::Link { id, version, step } => {
                let refusal = match self.link_refusal(id, &step) {
                    None => self.try_routed(id, version, &step)?,
                    refusal => refusal,
                };
                Ok(refusal.inspect(|error| out.fail(error)).is_none())
            }
            Unit::Site(step) => Ok(self.check_site_step(*step).inspect_err(|error| out.fail(error)).is_ok()),
            Unit::Setting("change-log", 1..) if self.layout.is_sharded() && self.level < level::OUTBOXES => {
                out.error("ERR the change log needs a tenant with one shard; nothing was changed");
                Ok(false)
            }
            Unit::Users(..) | Unit::Setting(..) | Unit::Ping => Ok(true),
            _ => Err(Corrupt::Bytes { what: "lock", why: "unknown kind of part" }),
        }
    }

    /// The items of a key in all databases. MOVE, COPY and scripts can reach any of them.
    fn items_named<'v>(&'v self, key: &'v [u8]) -> impl Iterator<Item = (u16, &'v Item)> {
        let place = self.place(key);
        (0..).zip(&self.dbs).filter_map(move |(db, slots)| Some((db, slots.get(place)?)))
    }

    /// Ends a lock, and runs its part if there is a decision. The coordinator also gets the values of the other shards.
    fn end_lock(
        &mut self,
        id: TransactionId,
        commit: Option<(Decision, Option<&[&[u8]]>)>,
        sender: Sender,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        let Some(bytes) = self.lock_of(id) else {
            let decided = self.decision_of(id).map(|decision| StepReply::Committed(decision, Default::default()));
            out.raw(&decided.unwrap_or(StepReply::Unknown).encode());
            return Ok(());
        };
        let (lock, mut reply) = (ShardLock::read(&mut Reader::new("lock", &bytes))?, StepReply::Unknown);
        if let Some((mut decision, values)) = commit {
            let mut replies = if out.is_muted() { ReplyBuf::muted() } else { ReplyBuf::new(out.proto()) };
            self.room.is_promised = !lock.gathers;
            self.make_room_for_part(lock.part.len(), self.locks.reserved.get(&id).copied().unwrap_or(0));
            self.begin_record_at(decision.revision, id);
            if self.has_outbox() && is_freeze(&lock) {
                if self.has_recorded_under(id) {
                    replies.error("ERR an element was put back meanwhile");
                }
            } else if lock.is_batch {
                self.run_batch((id, &lock), &mut decision, values, sender, &mut replies)?;
            } else {
                self.run_part((id, &lock), &mut decision, values, sender, &mut replies)?;
            }
            self.tally_commit(id, lock.coordinator, values.map(|_| &decision.participants[..]));
            match values {
                Some(_) if !decision.participants.is_empty() => self.add_decision(id, &decision),
                _ => decision = Decision::default(),
            }
            reply = StepReply::Committed(decision, replies.take());
        }
        out.raw(&reply.encode());
        self.remove_lock(id, &lock);
        self.end_record_of_lock();
        self.unlocks += 1;
        if std::mem::take(&mut self.layout.has_delayed_calls) {
            (0..self.databases()).for_each(|db| self.waiters.signal_database(db));
        }
        self.serve_ready()
    }

    fn run_part(
        &mut self,
        (id, lock): (TransactionId, &ShardLock<'_>),
        decision: &mut Decision,
        values: Option<&[&[u8]]>,
        sender: Sender,
        out: &mut ReplyBuf,
    ) -> Result<(), Corrupt> {
        let (part, args) = (Unit::read(lock.part)?, &mut Vec::new());
        if values.is_some() && lock.gathers || runs_script(&part, args)? {
            // Readers must see neither the keys of other shards nor an earlier time.
            self.show_state();
        }
        self.revision = self.revision.max(decision.revision);
        let own_now_ms = std::mem::replace(&mut self.now_ms, decision.now_ms);
        let done = match (part, values) {
            (_, None) if lock.gathers => self.install(id, lock, &decision.changes),
            (Unit::Commands(mut commands), values) => {
                commands.skip_watches()?;
                if let Some(values) = values.filter(|_| lock.gathers) {
                    let changes = self.run_gathered(lock, &[(commands, sender)], values, std::slice::from_mut(out));
                    changes.map(|changes| (decision.changes, decision.revision) = (changes.into(), self.revision))
                } else {
                    self.begin_locked_unit(&commands, out);
                    self.run_commands(&mut commands, sender, args, out).map(drop)
                }
            }
            (part @ Unit::Step(_), _) => rules_of(&part).map_or(Ok(()), |rules| self.commit_rules(rules.to_vec(), out)),
            (part, values) => {
                if commits_load(&part) {
                    // All shards must replace the same databases, or refuse together.
                    if let Some(values) = values {
                        let of_all =
                            |db: usize| values.iter().filter_map(|one| one.get(db)).fold(0, |all, one| all | one);
                        decision.changes = (0..self.dbs.len()).map(of_all).collect();
                    }
                    self.use_in_all_shards = Some(decision.changes.to_vec());
                }
                self.users_version = Some(decision.revision + 1);
                let done = self.run_unobstructed(part, sender, args, out);
                (self.users_version, self.use_in_all_shards) = (None, None);
                done
            }
        };
        debug_assert!(
            self.revision >= decision.revision,
            "invariant: a part commits after the revisions of all locks of its transaction ({} before {})",
            self.revision,
            decision.revision
        );
        self.now_ms = self.now_ms.max(own_now_ms);
        done
    }

    /// Runs transactions on this shard's keys and on copies of the others. Returns what they have changed of those.
    pub(super) fn run_gathered(
        &mut self,
        lock: &ShardLock<'_>,
        units: &[(Commands<'_>, Sender)],
        values: &[&[u8]],
        replies: &mut [ReplyBuf],
    ) -> Result<Vec<u8>, Corrupt> {
        let (mut foreign, mut args) = (BTreeSet::new(), Vec::new());
        for mut rest in units.iter().map(|(commands, _)| commands.clone()) {
            while rest.next_command(&mut args)?.is_some() {
                let keys = commands::lookup_full(&args).map(|(command, _)| self.colocation.keys(command, &args));
                foreign.extend(keys.into_iter().flatten().filter(|key| !lock.covers(self.slot_of(key))));
            }
        }
        let (mut copied, own_bytes, base) = (BTreeMap::new(), self.key_bytes(), self.revision);
        for values in values.iter().filter(|values| !values.is_empty()) {
            let copies = self.unpack_keys(values)?;
            self.add_shadow_copies(&copies);
            for (db, item) in copies.items() {
                let (place, revision) = (self.place(item.key()), self.revision);
                self.database(db).upsert(place, revision, |_| Some(item.clone()));
                copied.insert((db, item.key().to_vec()), item.revision());
            }
        }
        // The ceiling allows for these keys in their own shards.
        self.raise_ceiling(self.key_bytes().saturating_sub(own_bytes));
        let mut changes = Vec::new();
        let mut collect = |state: &Self| {
            let is_gone = |(db, key): &&(u16, Vec<u8>)| state.value(*db, key).is_none();
            let is_new = |(db, item): &(u16, &Item)| copied.get(&(*db, item.key().to_vec())) != Some(&item.revision());
            let Some(packed) = state.pack_keys(foreign.iter().flat_map(|key| state.items_named(key)).filter(is_new))
            else {
                return false;
            };
            let cells = state.sites().map(|_| state.changed_cells(foreign.iter().copied(), base));
            if cells.as_ref().is_some_and(|cells| packed.len() + cells.len() > GATHERED_BYTES) {
                return false;
            }
            changes.clear();
            wire::put_bytes(&mut changes, &packed);
            for (db, key) in copied.keys().filter(is_gone) {
                wire::put_u64(&mut changes, u64::from(*db));
                wire::put_bytes(&mut changes, key);
            }
            if let Some(cells) = cells {
                wire::put_u64(&mut changes, SHADOWS.into());
                wire::put_bytes(&mut changes, &cells);
            }
            true
        };
        for ((commands, sender), out) in units.iter().zip(replies) {
            self.begin_locked_unit(commands, out);
            self.account.gathers = true;

            // No other shard has run anything yet, so the budget can roll all of it back.
            if self.level >= level::CHARGED_READS {
                self.entry_budget.begin_unit(OnExcess::Fail);
            }
            self.run_transaction(commands, *sender, &mut args, out, &mut collect)?;
            self.entry_budget.on_excess = OnExcess::Run;
            self.account.gathers = false;
            if lock.is_batch {
                self.serve_ready()?;
            }
        }
        for key in foreign {
            let (place, revision) = (self.place(key), self.revision);
            for db in 0..self.databases() {
                let item = self.database(db).remove(place, revision);
                self.garbage.item(item);
                if self.sites.is_some() {
                    let shadow = self.shadow_database(db).remove(place, revision);
                    self.garbage.item(shadow);
                }
            }
        }
        Ok(changes)
    }

    /// Applies the changes that the coordinator has made to this shard's keys. It has announced their events.
    pub(in crate::keyspace) fn install(
        &mut self,
        id: TransactionId,
        lock: &ShardLock<'_>,
        changes: &[u8],
    ) -> Result<(), Corrupt> {
        if changes.is_empty() {
            return Ok(());
        }
        let mut reader = Reader::new("decision", changes);
        let packed = Some(reader.bytes()?).filter(|packed| !packed.is_empty());
        let changed = packed.map(|packed| self.unpack_keys(packed)).transpose()?;
        let changed = changed.iter().flat_map(View::items).map(|(db, item)| (db, item.key(), Some(item)));
        let mut removed = reader.rest(|reader| Ok((reader.u16()?, reader.bytes()?, None)))?;
        let (cells, ends) = (removed.pop_if(|(db, ..)| *db == SHADOWS), self.ends_of(lock));
        self.revision += 1;
        let mut acks = Vec::new();
        for (db, key, item) in changed.chain(removed) {
            let (place, revision, now_ms) = (self.place(key), self.revision, self.now_ms);
            if db >= self.databases() || !lock.covers(place.slot) {
                continue;
            }
            if item.zip(ends).is_some_and(|(item, ends)| self.install_ends(db, item, id, ends)) {
                continue;
            }
            let new = item.map(|item| item.rekeyed(key, revision, item.head().expire_at, now_ms));
            let old = match new {
                Some(new) => self.database(db).upsert(place, revision, |_| Some(new)),
                None => self.database(db).remove(place, revision),
            };
            if self.sites.is_some() && old.as_ref().zip(ends).is_some_and(|(old, ends)| is_cut(old, ends)) {
                // The key has expired, and the coordinator has cancelled only the cells that it had.
                self.record_item(db, place, None, &Touched::WHOLE);
            }
            if self.sites.is_some() {
                acks.extend(acks_on_copy(&self.hasher, old.as_ref(), item).map(|touched| (db, place, touched)));
            }
            self.garbage.item(old);
            self.effects.changed(db, key);
            match item {
                Some(_) => self.waiters.signal(db, key),
                None => self.waiters.signal_removal(db, key),
            }
        }
        cells.map_or(Ok(()), |(_, cells, _)| self.install_cells(lock, cells))?;
        for (db, place, touched) in acks {
            self.revision += 1;
            self.record_key(db, place, &touched);
        }
        Ok(())
    }

    /// Encodes items exactly; no bytes if there are none. `None` if they exceed [`GATHERED_BYTES`].
    fn pack_keys<'v>(&self, items: impl Iterator<Item = (u16, &'v Item)>) -> Option<Vec<u8>> {
        let mut items = items.peekable();
        if items.peek().is_none() { Some(Vec::new()) } else { self.with_only(items).pack(GATHERED_BYTES) }
    }

    fn unpack_keys(&self, packed: &[u8]) -> Result<View, Corrupt> {
        let view = Some(View::unpack(packed)?).filter(|view| view.databases() == self.databases());
        view.ok_or(Corrupt::Bytes { what: "transaction", why: "values of another tenant" })
    }
}

fn commits_load(part: &Unit<'_>) -> bool {
    matches!(part, Unit::Link { step: LinkStep::Commit(_), .. })
}

pub(super) fn runs_script<'e>(part: &Unit<'e>, args: &mut Vec<&'e [u8]>) -> Result<bool, Corrupt> {
    let Unit::Commands(commands) = part else { return Ok(false) };
    let mut rest = commands.clone();
    while rest.next_command(args)?.is_some() {
        if commands::lookup_full(args).is_ok_and(|(command, _)| matches!(command.handler, Handler::Script(_))) {
            return Ok(true);
        }
    }
    Ok(false)
}
