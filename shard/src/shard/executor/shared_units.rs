//! Runs units that have the commands of several clients. No client may delay the others, so these units wait neither
//! for a lock nor for a long read. The caller runs their commands separately then.

use bytes::Bytes;
use quorate_keyspace::Rejection;
use quorate_keyspace::reply::{Proto, ReplyBuf};

use super::reads::reads_of_bytes;
use super::wire::Request;
use super::{ExecError, Executor, OnLock, ReadReplies, Refusal, Unit, joined};

/// A follower runs this many reads itself. For fewer, forwarding them costs no more than asking for the leader's
/// position.
const FOLLOWER_READS: usize = 8;
/// The leader's consensus thread runs at most this many fast reads at once, which takes about as long as a hand-over.
const FAST_READS: usize = 128;

impl Executor {
    /// Commits writes. Returns the replies to those that have run, counted from the first. Needs feature level 6.
    ///
    /// # Errors
    /// If all of them fail.
    pub async fn commit_shared(&self, unit: Unit) -> Result<Bytes, ExecError> {
        match self.commit_bundle(Unit { on_lock: OnLock::Reject, ..unit }).await {
            Ok(written) => Ok(joined(written.replies)),
            Err(error) if error.is_outdated() || error == ExecError::NotDone(Refusal::Locked) => Ok(Bytes::new()),
            Err(error) if error.is_disk_full() => Ok(Bytes::new()),
            Err(error) => Err(error),
        }
    }

    /// Runs this many reads under the lease, of which `fast` have that flag. Returns the replies to those that have
    /// run, counted from the first.
    pub async fn read_shared(&self, unit: Unit, reads: usize, fast: usize) -> Bytes {
        let unit = unit.bytes.joined();
        let mut quick = self.leased_reads();
        if quick.is_none() && reads >= FOLLOWER_READS {
            quick = Box::pin(self.follower_reads(reads)).await;
        }
        if let Some(quick) = quick {
            let mut out = ReplyBuf::new(Proto::Resp2);
            quick.run(&mut out, reads_of_bytes(&unit));
            return out.take();
        }

        let kind = if fast == reads && reads <= FAST_READS { Request::FastReads } else { Request::Reads };
        let answer =
            self.ask_for_reads(1, &kind(vec![(unit, !self.engine.has_memory())])).await.and_then(|mut all| all.pop());
        answer.map(ReadReplies::joined).filter(|replies| Rejection::of(replies).is_none()).unwrap_or_default()
    }
}
