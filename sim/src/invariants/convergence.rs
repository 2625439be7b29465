//! Liveness: once the faults end, writes succeed on every machine's port within a bounded time, and all members reach
//! the same state (Raft paper, section 5.6: a majority that can communicate makes progress).
//!
//! The bounds are in simulated time, and twice the highest values ever measured: ten seconds are dozens of elections.

use std::time::Duration;

pub const NAME: &str = "recovery after faults";
/// Maximum time to form a group without faults.
pub const TOGETHER: Duration = Duration::from_secs(5);
/// Maximum time after the last fault until all members serve and agree, besides the time that they replay scripts.
pub const BACK: Duration = Duration::from_secs(10);

pub const PLACEMENT: &str = "placement converges, and then stays";
/// Maximum further time until the replicas of tenants are in place.
pub const PLACED: Duration = Duration::from_secs(30);
/// While moves of buckets advance, [`PLACED`] may pass this many more times.
pub const MOST_EXTENSIONS: u32 = 2;
/// Longer than two rounds of the placer.
pub const STAYS: Duration = Duration::from_millis(4500);
