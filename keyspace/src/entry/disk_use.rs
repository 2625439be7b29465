//! Classifies units by whether they add data, so that a leader with a full disk can still accept deletions.
//!
//! Only the leader asks, before it proposes a unit. So a change here needs no feature level.

use super::{Commands, Unit};
use crate::base::error::Corrupt;
use crate::base::pause;
use crate::commands::lookup_full;
use crate::event_streams::EventStep;
use crate::spec::{Handler, flag};
use crate::steps::Step;
use crate::watches::WatchStep;

/// What a unit means for a full disk. The last case is rejected first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum DiskUse {
    /// The unit empties a database, ends work that has begun, or lets a member learn outcomes.
    Essential,
    /// The unit has only commands that `maxmemory` allows too, such as `DEL`.
    Deletion,
    /// The unit may add data.
    Addition,
}

impl DiskUse {
    /// Classifies a unit, which may have a floor and an origin.
    pub fn of(unit: &[u8]) -> Self {
        Self::of_unit(unit).unwrap_or(Self::Addition)
    }

    fn of_unit(unit: &[u8]) -> Result<Self, Corrupt> {
        Ok(match Unit::read_with_origin(unit)?.1 {
            Unit::Commands(commands) | Unit::Call(_, commands) => Self::of_commands(commands)?,
            Unit::Step(step) => Self::of_step(&step)?,
            Unit::Expire(_) | Unit::Evict(..) | Unit::Notify(..) => Self::Deletion,
            Unit::Events(step) if matches!(*step, EventStep::Confirm { .. }) => Self::Deletion,
            // A transaction that deletes keys may watch missing ones.
            Unit::Watch(WatchStep::Mark(_)) => Self::Deletion,
            Unit::Watch(WatchStep::Release(_)) => Self::Essential,
            // A backup of several shards locks them with a ping.
            Unit::Ping => Self::Deletion,
            // A pause delays deletions too, so clients must be able to end it.
            Unit::Setting(pause::REQUEST, _) => Self::Essential,
            Unit::Open { .. }
            | Unit::Close { .. }
            | Unit::Cancel { .. }
            | Unit::Suspend { .. }
            | Unit::Acknowledge { .. } => Self::Essential,
            _ => Self::Addition,
        })
    }

    fn of_commands(mut commands: Commands<'_>) -> Result<Self, Corrupt> {
        let mut growth = Self::Essential;
        let mut args = Vec::new();
        while commands.next_command(&mut args)?.is_some() {
            let Ok((command, _)) = lookup_full(&args) else { return Ok(Self::Addition) };
            growth = growth.max(match command.handler {
                _ if command.meta.flags & flag::DENYOOM != 0 => Self::Addition,
                Handler::Write(_) if command.meta.keys.is_empty() => Self::Essential,
                Handler::Write(_) | Handler::Read(_) => Self::Deletion,
                Handler::Script(_) | Handler::Publish(_) | Handler::Container => Self::Addition,
            });
        }
        Ok(growth)
    }

    fn of_step(step: &Step<'_>) -> Result<Self, Corrupt> {
        match step {
            Step::TakeLock(_, lock, _) | Step::TakeLockIfSmall { lock, .. } => {
                // The coordinator may write anything to a shard whose values it gathers.
                let least = match lock.slots {
                    _ if lock.gathers => Self::Addition,
                    Some(_) => Self::Deletion,
                    None => Self::Essential,
                };
                let units = lock.units()?.into_iter().filter(|(_, unit)| !unit.is_empty());
                Ok(units.map(|(_, unit)| Self::of(unit)).fold(least, Self::max))
            }
            Step::Decide(..)
            | Step::Commit(..)
            | Step::Abort(_)
            | Step::Forget(_)
            | Step::Adopt(_)
            | Step::Drop(_)
            | Step::ClearRecords => Ok(Self::Essential),
            _ => Ok(Self::Addition),
        }
    }
}
