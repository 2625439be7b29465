//! Checks that a shard owns what a unit needs, and that no transaction holds it.
//!
//! The check covers the whole unit before any of it runs, so its member can send it elsewhere. Reads outside the log
//! check each key when they look it up (`cx/read.rs`).

use crate::base::buckets::{Obstacle, bucket_of};
use crate::base::error::Corrupt;
use crate::commands::{self, Reach};
use crate::entry::{Commands, Unit};
use crate::sites::page::keys_of_page;
use crate::sites::{Destination, Step};
use crate::state::blocking::waiters::Call;
use crate::state::view::View;

impl View {
    /// Why a unit of the log cannot run now.
    pub(crate) fn obstacle<'e>(&self, unit: &Unit<'e>, args: &mut Vec<&'e [u8]>) -> Result<Option<Obstacle>, Corrupt> {
        match unit {
            Unit::Commands(commands) => self.obstacle_to_commands(commands.clone(), false, args),
            Unit::Call(_, commands) => self.obstacle_to_commands(commands.clone(), true, args),
            Unit::Notify(_, call) => Ok(self.obstacle_to_notifying(call)),
            Unit::Users(..) | Unit::Setting(..) | Unit::Link { .. } => Ok(self.obstacle_to_all()),
            Unit::Site(step) => Ok(match **step {
                Step::Merge { page, .. } => self.obstacle_to_any().or_else(|| self.obstacle_to_page(page)),
                Step::Record => self.obstacle_to_any(),
                _ => self.obstacle_to_all(),
            }),
            _ => Ok(None),
        }
    }

    fn obstacle_to_page(&self, page: &[u8]) -> Option<Obstacle> {
        let Destination::Slot(first) = Destination::of(page)? else { return None };
        if self.layout.buckets & bucket_of(first) == 0 {
            return Some(Obstacle::Moved(self.layout.moves));
        }
        let is_locked = self.has_locks() && keys_of_page(page).any(|key| self.locks.cover(self.slot_of(key)));
        is_locked.then_some(Obstacle::Locked)
    }

    /// Locks do not matter to a call that only notifies.
    pub(super) fn obstacle_to_notifying(&self, call: &Call<'_>) -> Option<Obstacle> {
        let buckets = call.conditions().fold(0, |all, (key, _)| all | bucket_of(self.slot_of(key)));
        if buckets & !self.layout.buckets != 0 {
            return Some(Obstacle::Moved(self.layout.moves));
        }
        (buckets & self.layout.closing() != 0).then_some(Obstacle::Locked)
    }

    fn obstacle_to_commands<'e>(
        &self,
        mut commands: Commands<'e>,
        may_wait: bool,
        args: &mut Vec<&'e [u8]>,
    ) -> Result<Option<Obstacle>, Corrupt> {
        let (mut found, mut has_keys) = (self.obstacle_to_any(), false);
        while let Some((_, key, _)) = commands.next_watch()? {
            found = found.or_else(|| self.obstacle_at(self.slot_of(key)));
        }
        while found.is_none() && commands.next_command(args)?.is_some() {
            let reach =
                commands::lookup_full(args).map_or(Reach::Nothing, |(command, _)| self.colocation.reach(command, args));
            has_keys |= matches!(reach, Reach::Slot(_) | Reach::Slots);
            found = self.obstacle_to_call(reach, args, may_wait);
        }
        // The record of commands without keys has the first slot.
        let needs_first = commands.admission.idempotency_key.is_some() && !has_keys;
        Ok(found.or_else(|| self.obstacle_at(0).filter(|_| needs_first)))
    }

    /// `may_wait`: the call would wait if it found nothing.
    pub(super) fn obstacle_to_call(&self, reach: Reach, args: &[&[u8]], may_wait: bool) -> Option<Obstacle> {
        match reach {
            Reach::Nothing => None,
            Reach::Slot(slot) if may_wait && self.layout.closing() & bucket_of(slot) != 0 => Some(Obstacle::Locked),
            Reach::Slot(slot) | Reach::Around(slot) => self.obstacle_at(slot),
            Reach::Slots if !may_wait => {
                let (command, _) = commands::lookup_full(args).ok()?;
                self.colocation.keys(command, args).into_iter().find_map(|key| self.obstacle_at(self.slot_of(key)))
            }
            Reach::Slots | Reach::Database | Reach::Everything | Reach::Unknown => self.obstacle_to_all(),
        }
    }
}
