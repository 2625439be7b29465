//! Eviction policies, and the record of how a key is used.
//!
//! Invariant: that record is local to a member. It is in no chunk, and never influences the result of an entry.

use crate::base::settings::{Setting, Settings};

/// The values of `maxmemory-policy`. The setting stores the index.
pub const POLICIES: &[&str] = &[
    "volatile-lru",
    "volatile-lfu",
    "volatile-random",
    "volatile-ttl",
    "allkeys-lru",
    "allkeys-lfu",
    "allkeys-random",
    "noeviction",
];

/// Which keys a policy evicts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// The keys that were not used for the longest time.
    Lru,
    /// The keys that are used least often.
    Lfu,
    /// Any.
    Random,
    /// The keys that expire next.
    Ttl,
}

/// A policy other than `noeviction`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Which keys it evicts first.
    pub order: Order,
    /// Whether it evicts only keys with a TTL.
    pub is_volatile: bool,
}

impl Settings {
    /// The eviction policy, if there is one.
    #[inline]
    pub fn policy(&self) -> Option<Policy> {
        use Order::{Lfu, Lru, Random, Ttl};
        let index = self.limit(Setting::MaxmemoryPolicy);
        Some(Policy { order: *[Lru, Lfu, Random, Ttl, Lru, Lfu, Random].get(index)?, is_volatile: index < 4 })
    }

    /// Whether the policy depends on how keys are used.
    pub fn ranks_by_use(&self) -> bool {
        self.policy().is_some_and(|policy| matches!(policy.order, Order::Lru | Order::Lfu))
    }
}

/// How a key was used, in 24 bits. 0: not since its last write. With [`COUNTED`], 15 bits hold the minute of the last
/// use and 8 bits a logarithmic count. Otherwise 23 bits hold the second of the last read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Access(pub(crate) u32);

const COUNTED: u32 = 1 << 23;
const SECONDS: u32 = COUNTED - 1;
const MINUTES: u32 = SECONDS >> 8;
/// The count of a new key, so that it is not the first to go.
pub(crate) const FIRST_COUNT: u8 = 5;

/// The time from `then` to `now` on a clock that wraps at `mask`. The clock of another member may be a little ahead.
fn elapsed(now: u32, then: u32, mask: u32) -> u64 {
    const AHEAD: u32 = 60;
    u64::from((now.wrapping_add(AHEAD).wrapping_sub(then) & mask).saturating_sub(AHEAD))
}

impl Access {
    /// A read at this time.
    #[inline]
    pub(crate) fn at(now_ms: u64) -> Self {
        Self((now_ms / 1000) as u32 & SECONDS)
    }

    /// The count at the last use.
    pub(crate) fn count(self) -> u8 {
        if self.0 & COUNTED == 0 { FIRST_COUNT } else { self.0 as u8 }
    }

    /// The seconds since the last use. `written` are those since the last write.
    pub(crate) fn idle_seconds(self, now_ms: u64, written: u64) -> u64 {
        match self.0 {
            0 => written,
            second @ ..COUNTED => written.min(elapsed(Self::at(now_ms).0, second, SECONDS)),
            counted => written.min(60 * elapsed((now_ms / 60_000) as u32, counted >> 8, MINUTES)),
        }
    }
}

/// Counts uses for the LFU policies, on the same scale as Redis.
#[derive(Clone, Copy)]
pub(crate) struct Frequency {
    pub(crate) now_ms: u64,
    log_factor: u64,
    decay_minutes: u64,
}

impl Frequency {
    /// `None` with other policies.
    #[inline]
    pub(crate) fn of(settings: &Settings, now_ms: u64) -> Option<Self> {
        (settings.policy()?.order == Order::Lfu).then(|| Self {
            now_ms,
            log_factor: settings.limit(Setting::LfuLogFactor) as u64,
            decay_minutes: settings.limit(Setting::LfuDecayTime) as u64,
        })
    }

    /// The present count. `written` are the seconds since the last write.
    pub(crate) fn count(self, access: Access, written: u64) -> u8 {
        let decay = (access.idle_seconds(self.now_ms, written) / 60).checked_div(self.decay_minutes).unwrap_or(0);
        access.count().saturating_sub(u8::try_from(decay).unwrap_or(u8::MAX))
    }

    /// This count, as of now.
    pub(crate) fn counted(self, count: u8) -> Access {
        Access(COUNTED | ((self.now_ms / 60_000) as u32 & MINUTES) << 8 | u32::from(count))
    }

    /// One more use. The higher the count, the less likely it grows.
    pub(crate) fn used(self, count: u8, random: u64) -> Access {
        let odds = u64::from(count.saturating_sub(FIRST_COUNT)) * self.log_factor + 1;
        self.counted(count.saturating_add(u8::from(random.is_multiple_of(odds))))
    }
}
