//! Group time, by which keys expire, and how it follows the members' wall clocks.
//!
//! The leader stamps each entry. A majority of the voters' wall clocks bounds the time, so a minority of wrong clocks
//! changes nothing. Until a member has heard that majority since its start, the voters of a group that it leads take
//! its place. Reads hide expired keys at once; only log entries remove them.
//!
//! Time goes back only when a new *era* begins: after a majority of the clocks was ahead, and has been corrected.

mod agreement;
mod group_clock;
mod readings;

pub(crate) use self::group_clock::monotonic_us;
pub use self::group_clock::{GroupClock, GroupTime};
pub(crate) use self::readings::{Clocks, Reading, Voters};

#[cfg(test)]
mod tests {
    /// A generator of numbers below a bound. The numbers depend only on the seed.
    pub(super) fn chance(seed: u64) -> impl FnMut(u64) -> u64 {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        move |bound| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state % bound.max(1)
        }
    }
}
