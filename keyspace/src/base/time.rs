//! The time of a shard, and how it goes back after wrong clocks.
//!
//! Time only rises within an *era*. The cluster begins the next era when a majority of its clocks agrees on a much
//! earlier time. Each shard follows once it has removed its expired keys, so that none of them comes back
//! (`keyspace/expiry.rs`). Until then its time stands still.
//!
//! Invariant: a time of another era never changes a shard's time, whether it comes from a former leader, a transaction
//! or a move.

use super::level::{self, Level};

/// The bits of the milliseconds. They reach beyond the year 10000.
const MS_BITS: u32 = 48;
const LATEST_MS: u64 = (1 << MS_BITS) - 1;

/// A moment in group time. Each moment of an era follows all moments of earlier eras.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardTime {
    /// How often the cluster's time has gone back.
    pub era: u16,
    /// Milliseconds since 1970.
    pub ms: u64,
}

impl ShardTime {
    /// The number that stands for this time in entries, steps and snapshots of this level. Numbers keep the order of
    /// their times.
    pub fn encode(self, level: Level) -> u64 {
        if level >= level::ERAS { u64::from(self.era) << MS_BITS | self.ms.min(LATEST_MS) } else { self.ms }
    }

    /// The reverse of [`ShardTime::encode`].
    pub fn decode(number: u64, level: Level) -> Self {
        if level >= level::ERAS {
            Self { era: (number >> MS_BITS) as u16, ms: number & LATEST_MS }
        } else {
            Self { era: 0, ms: number }
        }
    }
}
