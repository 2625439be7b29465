//! Explains why a commit or a barrier on the leader was slow.
//!
//! The leader knows its own stalls. If they explain less than half of the time, it has waited for the other voters.

use std::time::Duration;

use super::Group;

/// What a slow commit or barrier has mostly waited for.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delay {
    /// Syncs of this member's log.
    Disk,
    /// Entries that took long to apply.
    Applying,
    /// Entries that waited for memory.
    Memory,
    /// Entries that waited for their data ([`StateMachine::prepare`](crate::StateMachine::prepare)).
    Preparing,
    /// The responses of a majority.
    Followers,
}

impl Group {
    /// Explains a wait of this length that has just ended.
    #[doc(hidden)]
    pub fn explain_delay(&self, waited: Duration) -> Delay {
        let Some(replica) = self.handle.replica() else { return Delay::Followers };
        let consensus = &replica.consensus;
        let stalls = &consensus.machine.checkpoints().counters.stalls;

        let parts = [
            (Delay::Disk, consensus.log.slow_syncs().part_of_last(waited)),
            (Delay::Applying, stalls.applying.part_of_last(waited)),
            (Delay::Memory, stalls.memory.part_of_last(waited)),
            (Delay::Preparing, stalls.preparing.part_of_last(waited)),
        ];
        let explained: Duration = parts.iter().map(|(_, part)| *part).sum();

        match parts.into_iter().max_by_key(|(_, part)| *part) {
            Some((delay, _)) if explained >= waited / 2 => delay,
            _ => Delay::Followers,
        }
    }
}
