//! Runs a unit that has the reads of several clients. No client may delay the others, so the unit waits neither for a
//! lock nor for a long read. The caller runs the remaining reads separately.

use quorate_keyspace::reply::{Proto, ReplyBuf};

use super::reads::reads_of_bytes;
use super::wire::Request;
use super::{Executor, SharedOutcome, Unit};

/// A follower runs this many reads itself. For fewer, forwarding them costs no more than asking for the leader's
/// position.
const FOLLOWER_READS: usize = 8;
/// The leader's consensus thread runs at most this many fast reads at once, which takes about as long as a hand-over.
const FAST_READS: usize = 128;

impl Executor {
    /// Runs this many reads under the lease, of which `fast` have that flag.
    #[doc(hidden)]
    pub async fn read_together(&self, unit: Unit, reads: usize, fast: usize) -> SharedOutcome {
        let unit = unit.bytes.joined();
        let mut quick = self.leased_reads();
        if quick.is_none() && reads >= FOLLOWER_READS {
            quick = Box::pin(self.follower_reads(reads)).await;
        }
        if let Some(quick) = quick {
            let mut out = ReplyBuf::new(Proto::Resp2);
            quick.run(&mut out, reads_of_bytes(&unit));
            return SharedOutcome::of_reads(out.take());
        }

        let kind = if fast == reads && reads <= FAST_READS { Request::FastReads } else { Request::Reads };
        let answer =
            self.ask_for_reads(1, &kind(vec![(unit, !self.engine.has_memory())])).await.and_then(|mut all| all.pop());
        answer.map_or(SharedOutcome::NotRun, |answer| SharedOutcome::of_reads(answer.joined()))
    }
}
