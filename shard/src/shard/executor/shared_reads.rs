//! Runs a unit that has the reads of several clients, for a pool of a tenant with several shards.
//!
//! No client may delay the others, so the unit waits neither for a lock nor for a long read. It runs on this member's
//! replica (`quick_reads.rs`), or else as a batch on the leader (`read_batches.rs`). The caller runs the remaining
//! reads separately.

use bytes::Bytes;
use quorate_common::config::ReadMode;
use quorate_keyspace::reply::{Proto, ReplyBuf};

use super::reads::reads_of_bytes;
use super::wire::Request;
use super::{Executor, QuickReads, ReadReplies, SharedOutcome, Unit};

/// A follower runs this many reads itself. For fewer, forwarding them costs no more than asking for the leader's
/// position.
const FOLLOWER_READS: usize = 8;
/// The leader's consensus thread runs at most this many fast reads at once, which takes about as long as a hand-over.
const FAST_READS: usize = 128;

/// The reads of several clients.
#[doc(hidden)]
pub struct SharedReads {
    unit: Bytes,
    commands: usize,
    /// How many of the commands have the flag `FAST`.
    fast_commands: usize,
}

impl SharedReads {
    /// Takes a unit with this many commands, of which `fast_commands` have the flag `FAST`.
    pub fn new(unit: &Unit, commands: usize, fast_commands: usize) -> Self {
        Self { unit: unit.bytes.joined(), commands, fast_commands }
    }

    /// Runs the reads on this member's replica.
    fn run_here(&self, quick: &QuickReads<'_>) -> SharedOutcome {
        let mut out = ReplyBuf::new(Proto::Resp2);
        quick.run(&mut out, reads_of_bytes(&self.unit));
        SharedOutcome::of_reads(out.take())
    }
}

impl Executor {
    /// Runs the first reads of a shared unit, perhaps none.
    #[doc(hidden)]
    pub async fn read_together(&self, mode: ReadMode, reads: SharedReads) -> SharedOutcome {
        if mode == ReadMode::Local {
            return Box::pin(self.read_together_locally(reads)).await;
        }

        // The waits are boxed, to keep the future small.
        let quick = match (self.group.is_leader(), mode) {
            (true, ReadMode::Lease) => self.leased_reads(),
            (true, _) => Box::pin(self.quorum_reads(reads.commands)).await,
            (false, _) if reads.commands >= FOLLOWER_READS => Box::pin(self.follower_reads(mode, reads.commands)).await,
            (false, _) => None,
        };
        match quick {
            Some(quick) => reads.run_here(&quick),
            None => outcome_of(self.forward_together(mode, reads).await),
        }
    }

    async fn read_together_locally(&self, reads: SharedReads) -> SharedOutcome {
        // With several shards, a client does not remember its writes for each, so it must see those of all clients.
        self.until_applied(self.acknowledged()).await;

        if !self.engine.is_fed() {
            return self.local_reads().map_or(SharedOutcome::NotRun, |quick| reads.run_here(&quick));
        }

        // Without a replica, even a local read needs the leader. A replica that this member gets later must first reach
        // the leader's state. One that has come meanwhile may have missed that.
        self.engine.feed.read_ahead();
        let answer = self.forward_together(ReadMode::Quorum, reads).await;
        outcome_of(answer.filter(|_| self.engine.is_fed()))
    }

    /// Has the leader run the reads. `None` if it does not answer soon.
    async fn forward_together(&self, mode: ReadMode, reads: SharedReads) -> Option<ReadReplies> {
        if !self.can_share_reads(mode) {
            return None;
        }

        let are_all_fast = reads.fast_commands == reads.commands && reads.commands <= FAST_READS;
        let no_memory = !self.engine.has_memory();

        let units = vec![(reads.unit, no_memory)];
        let request = if are_all_fast { Request::FastReads(mode, units) } else { Request::Reads(mode, units) };
        self.ask_for_reads(1, &request).await?.pop()
    }
}

/// Decodes the leader's answer to a shared unit.
fn outcome_of(answer: Option<ReadReplies>) -> SharedOutcome {
    answer.map_or(SharedOutcome::NotRun, |answer| SharedOutcome::of_reads(answer.joined()))
}
