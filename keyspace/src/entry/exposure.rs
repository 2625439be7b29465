//! Finds the units that show keys to a client or to another shard, so that a leader can refuse them while its replicas
//! differ.
//!
//! Only the leader asks, before it proposes a unit. So a change here needs no feature level.

use super::Unit;
use crate::steps::Step;

/// Whether a unit runs a client's commands, or begins to hand keys to another shard. It may have a floor and an origin,
/// and may be only the first piece of its commands.
///
/// Other units end work that has begun, change users or settings, or store what sources and sites send.
pub fn exposes_keys(unit: &[u8]) -> bool {
    match Unit::read_with_origin(unit) {
        Ok((_, Unit::Commands(_) | Unit::Call(..))) | Err(_) => true,
        Ok((_, Unit::Step(step))) => {
            matches!(*step, Step::TakeLock(..) | Step::TakeLockIfSmall { .. } | Step::Lock(..) | Step::Release(_))
        }
        Ok(_) => false,
    }
}
