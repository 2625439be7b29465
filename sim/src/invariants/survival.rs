//! A crash costs no member its data: everything that the disk promised to keep is enough to restart (Raft paper,
//! section 5.6: servers restart from stable storage). Unsynced bytes may be lost, torn or kept.
//!
//! So a member whose disk has kept all its promises must never report damaged or missing data.

use crate::record::trace::Trace;

pub const NAME: &str = "no data loss on a crash";
/// No member gives up a repair while its log continues the state of an intact replica.
pub const REPAIR: &str = "damage is repaired";

/// Parts of the errors with which members reject a directory.
const DAMAGE: [&str; 5] = ["no intact replica", "corrupt", "is gone", "is lost", "does not read back"];

/// Part of the error when a machine is refused as a member; its hint also mentions lost disks.
const REFUSED: &str = "already has the peer address";

/// True if a process that ended with this error found its data damaged or missing.
pub fn is_damage(words: &str) -> bool {
    !words.contains(REFUSED) && DAMAGE.iter().any(|word| words.contains(word))
}

/// Checks the error of a process that ended by itself on a sound disk.
pub fn ended(machine: usize, words: &str, trace: &Trace) {
    if is_damage(words) {
        trace.violation(NAME, format!("machine {machine} cannot start: {words}"));
    }
}

/// Checks why a process with a sound flash disk has stopped itself.
pub fn stopped(machine: usize, reason: &str, trace: &Trace) {
    if reason.contains("flash file") {
        trace.violation(NAME, format!("machine {machine} has lost a block: {reason}"));
    }
}
