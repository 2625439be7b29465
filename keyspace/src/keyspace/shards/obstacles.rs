//! Checks that a shard owns what a unit needs, and that no transaction holds it.
//!
//! The check covers the whole unit before any of it runs, so its member can send it elsewhere. Reads outside the log
//! check each key when they look it up (`cx/read.rs`).

use crate::base::buckets::{Obstacle, bucket_of};
use crate::base::error::Corrupt;
use crate::commands::{self, Reach};
use crate::entry::{Commands, Unit};
use crate::event_streams::EventStep;
use crate::sites::page::keys_of_page;
use crate::sites::{Destination, Step};
use crate::state::blocking::waiters::Call;
use crate::state::view::View;

/// Whether a command waits if it finds no element.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfEmpty {
    Reply,
    /// The command is a blocking call, which then stays in the shard.
    Wait,
}

impl View {
    /// Why a unit of the log cannot run now. `args` is only a buffer.
    pub(crate) fn obstacle<'e>(&self, unit: &Unit<'e>, args: &mut Vec<&'e [u8]>) -> Result<Option<Obstacle>, Corrupt> {
        match unit {
            Unit::Commands(commands) => self.obstacle_to_commands(commands.clone(), IfEmpty::Reply, args),
            Unit::Call(_, commands) => self.obstacle_to_commands(commands.clone(), IfEmpty::Wait, args),
            Unit::Notify(_, call) => Ok(self.obstacle_to_notifying(call)),
            Unit::Watch(step) => Ok(self.obstacle_to_watching(step)),
            // With several shards, only the part of a transaction on all of them may change these.
            Unit::Users(..) | Unit::Setting(..) | Unit::Link { .. } => Ok(self.obstacle_to_all()),
            Unit::Site(step) => Ok(match **step {
                Step::Merge { page, .. } => self.obstacle_to_any().or_else(|| self.obstacle_to_page(page)),
                Step::Record => self.obstacle_to_any(),
                _ => self.obstacle_to_all(),
            }),
            // A backup locks all shards. Each event must then be in a queue or in its stream.
            Unit::Events(step) => Ok(match **step {
                EventStep::Deliver { slot, .. } => self.obstacle_at(slot),
                EventStep::Confirm { .. } => self.obstacle_to_any(),
            }),
            // The other units, such as steps, check what they need while they run.
            _ => Ok(None),
        }
    }

    /// Why a page with the changes of another site cannot be merged now.
    fn obstacle_to_page(&self, page: &[u8]) -> Option<Obstacle> {
        let Destination::Slot(first_slot) = Destination::of(page)? else { return None };
        if self.layout.buckets & bucket_of(first_slot) == 0 {
            return Some(Obstacle::Moved(self.layout.moves));
        }

        let is_locked = self.has_locks() && keys_of_page(page).any(|key| self.locks.cover(self.slot_of(key)));
        is_locked.then_some(Obstacle::Locked)
    }

    /// Why a call that only notifies its member cannot wait here. It changes no key, so locks do not matter to it.
    pub(super) fn obstacle_to_notifying(&self, call: &Call<'_>) -> Option<Obstacle> {
        let buckets = call.conditions().fold(0, |buckets, (key, _)| buckets | bucket_of(self.slot_of(key)));
        if buckets & !self.layout.buckets != 0 {
            return Some(Obstacle::Moved(self.layout.moves));
        }

        let is_closing = buckets & self.layout.closing() != 0;
        is_closing.then_some(Obstacle::Locked)
    }

    /// The first obstacle to a unit's watched keys, its commands, or its idempotency record.
    fn obstacle_to_commands<'e>(
        &self,
        mut commands: Commands<'e>,
        if_empty: IfEmpty,
        args: &mut Vec<&'e [u8]>,
    ) -> Result<Option<Obstacle>, Corrupt> {
        let mut obstacle = self.obstacle_to_any();
        while let Some((_, key, _)) = commands.next_watch()? {
            obstacle = obstacle.or_else(|| self.obstacle_at(self.slot_of(key)));
        }

        let mut has_keys = false;
        while obstacle.is_none() && commands.next_command(args)?.is_some() {
            // An unknown command only gets an error, which any shard can give.
            let reach =
                commands::lookup_full(args).map_or(Reach::Nothing, |(command, _)| self.colocation.reach(command, args));
            has_keys |= matches!(reach, Reach::Slot(_) | Reach::Slots);
            obstacle = self.obstacle_to_command(reach, args, if_empty);
        }

        // The idempotency record of a unit without keys is stored in slot 0.
        let needs_slot_zero = commands.admission.idempotency_key.is_some() && !has_keys;
        if obstacle.is_none() && needs_slot_zero {
            return Ok(self.obstacle_at(0));
        }
        Ok(obstacle)
    }

    fn obstacle_to_command(&self, reach: Reach, args: &[&[u8]], if_empty: IfEmpty) -> Option<Obstacle> {
        match reach {
            Reach::Nothing => None,
            // The move has already dismissed the calls that waited in its buckets.
            Reach::Slot(slot) if if_empty == IfEmpty::Wait && self.layout.closing() & bucket_of(slot) != 0 => {
                Some(Obstacle::Locked)
            }
            Reach::Slot(slot) | Reach::Around(slot) => self.obstacle_at(slot),
            Reach::Slots if if_empty == IfEmpty::Reply => {
                let (command, _) = commands::lookup_full(args).ok()?;
                self.colocation.keys(command, args).into_iter().find_map(|key| self.obstacle_at(self.slot_of(key)))
            }
            // These can reach any key, or wait for keys that a move could separate.
            Reach::Slots | Reach::Database | Reach::Everything | Reach::Unknown => self.obstacle_to_all(),
        }
    }
}
