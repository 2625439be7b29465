//! Finds the keys on flash that an entry names, so that the engine can load them in parallel before it takes the lock.
//!
//! The list need not be complete: the entry loads any other key on demand.

use crate::base::args::is;
use crate::base::error::Corrupt;
use crate::base::level;
use crate::base::number::parse_int;
use crate::base::resp::read_command;
use crate::base::wire::Reader;
use crate::commands;
use crate::entry::{Entry, Unit};
use crate::flash::{Misses, misses, without_io};
use crate::item::Item;
use crate::keyspace::Keyspace;
use crate::sites;
use crate::spec::{Group, Meta, key, keys_of};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::link::LinkStep;
use crate::state::shards::locks::ShardLock;
use crate::steps::Step;
use crate::watches::WatchStep;

/// Whether a command looks at the values of its keys.
pub(super) fn uses_values(meta: &Meta) -> bool {
    meta.group != Group::Generic
        || matches!(meta.name, "rename" | "renamenx" | "move" | "copy" | "dump" | "sort" | "sort_ro")
}

impl Keyspace {
    /// The keys and values that an entry names and that are not in memory. It does no IO. They [have a
    /// scan](Misses::has_scan) if a command reads keys that it does not name.
    pub fn misses_of_entry(&self, entry: &[u8]) -> Misses {
        let look = || -> Result<(), Corrupt> {
            let mut entry = Entry::open(entry, level::LEVEL)?;
            while let Some((_, unit)) = entry.next_unit()? {
                self.state.look_at_unit(unit)?;
            }
            Ok(())
        };
        // Damaged bytes are reported when they are applied.
        without_io(look).1
    }
}

impl KeyspaceState {
    fn look_at_key(&self, db: u16, key: &[u8], needs_value: impl FnOnce(&Item) -> bool) {
        let slots = self.dbs.get(usize::from(db)).filter(|slots| slots.has_unloaded());
        if let Some(item) = slots.and_then(|slots| slots.get(self.place(key))).filter(|item| needs_value(item)) {
            item.value();
            // Most writes need only the ends, but any may look further.
            for end in item.cold_pages().and_then(|pages| pages.ends()).into_iter().flatten() {
                misses::record_scan();
                end.cold.filter(|cold| cold.cached().is_none()).map(misses::record);
            }
        }
    }

    fn look_at_command(&self, db: u16, args: &[&[u8]]) {
        let Ok((command, _)) = commands::lookup_full(args) else { return };
        if matches!(command.meta.name, "sort" | "sort_ro" | "keys" | "scan" | "randomkey") {
            misses::record_scan();
        }
        // A site records the value of each key that it keeps.
        let uses_values = uses_values(&command.meta) || self.sites.is_some();
        for (at, flags) in keys_of(&command.meta, args).unwrap_or_default() {
            self.look_at_key(db, args[at], |_| uses_values && flags & (key::OW | key::RM) == 0);
        }
    }

    fn look_at_lock(&self, lock: &ShardLock<'_>) -> Result<(), Corrupt> {
        for (_, unit) in lock.units()? {
            if let unit @ (Unit::Commands(_) | Unit::Link { .. }) = Unit::read(unit)? {
                self.look_at_unit(unit)?;
            }
        }
        Ok(())
    }

    fn look_at_unit(&self, unit: Unit<'_>) -> Result<(), Corrupt> {
        let mut args = Vec::new();
        match unit {
            Unit::Commands(mut commands) | Unit::Call(_, mut commands) => {
                while let Some((db, key, condition)) = commands.next_watch()? {
                    self.look_at_key(db, key, |item| condition.needs_value() || item.type_name() == "stream");
                }
                while let Some(db) = commands.next_command(&mut args)? {
                    self.look_at_command(db, &args);
                }
            }
            Unit::Expire(mut keys) | Unit::Evict(_, mut keys) => {
                while let Some((db, key)) = keys.next_key()? {
                    // The removal of expired fields changes the value.
                    self.look_at_key(db, key, |item| item.due_at() < item.last_expiry());
                }
            }
            Unit::Link {
                step: LinkStep::Commands { shard, mut bytes, .. } | LinkStep::Routed { shard, mut bytes, .. },
                ..
            } => {
                // A load adds new keys to hidden databases.
                let position = self.link().filter(|link| !link.is_loading).and_then(|link| link.positions.get(shard));
                let Some(mut db) = position.map(|position| position.db) else { return Ok(()) };
                while let Ok(size) = read_command(bytes, &mut args) {
                    match args[..] {
                        [name, number] if is(name, "select") => db = parse_int(number).unwrap_or(0) as u16,
                        _ => self.look_at_command(db, &args),
                    }
                    bytes = &bytes[size..];
                }
            }
            Unit::Step(step) => match &*step {
                Step::TakeLockIfSmall { keys, max_bytes, .. } if self.stored_bytes_of_keys(keys) > *max_bytes => {}
                Step::TakeLock(_, lock, keys) | Step::TakeLockIfSmall { lock, keys, .. } => {
                    keys.iter()
                        .for_each(|key| (0..self.databases()).for_each(|db| self.look_at_key(db, key, |_| true)));
                    self.look_at_lock(lock)?;
                }
                Step::Decide(id, ..) | Step::Commit(id, _) => {
                    let Some(bytes) = self.lock_of(*id) else { return Ok(()) };
                    self.look_at_lock(&ShardLock::read(&mut Reader::new("lock", &bytes))?)?;
                }
                _ => {}
            },
            Unit::Watch(WatchStep::Mark(keys)) => {
                keys.iter().for_each(|(db, key)| self.look_at_key(*db, key, |item| item.type_name() == "stream"));
            }
            Unit::Site(step) => {
                if let sites::Step::Merge { page, .. } = *step
                    && let Ok(page) = self.open_page(page, u64::MAX)
                {
                    page.keys.iter().for_each(|key| self.look_at_key(key.db, key.key, |_| true));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
