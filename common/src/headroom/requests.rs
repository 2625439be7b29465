//! Keeps the large requests of all clients within the headroom.
//!
//! A request is in memory three times: in its buffer, in the log and as a value. While all large requests fit like
//! that, they arrive in parallel. Otherwise they take turns, and TCP holds back those that wait. Only a request that
//! does not fit alone is rejected.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_keyspace::CmdError;
use quorate_raft::Signal;
use tokio::time::timeout;

use super::Headroom;

/// A request waits this long for earlier ones. Then their claims lapse, because their clients may have stalled. If
/// entries are waiting for a relief, the request first waits for that relief, and then this long again.
const LONGEST_TURN: Duration = Duration::from_secs(1);
/// How long freed memory may take to show in the samples.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// How long a request that fits into a share waits for a member to recover from exhaustion.
const RECOVERY_TIME: Duration = Duration::from_secs(5);

/// The reply to a request for which these bytes are missing.
pub fn no_room_for_request(bytes: u64) -> CmdError {
    CmdError::new(format!(
        "OOM the request needs {} MB of memory, which memory-limit does not leave; nothing was done. Send smaller requests, \
         or add memory",
        bytes.div_ceil(1 << 20)
    ))
}

/// The large requests of a member.
#[derive(Debug, Default)]
pub(super) struct LargeRequests {
    claims: Mutex<Claims>,
    /// Held by the request that gets the next turn.
    queue: tokio::sync::Mutex<()>,
    ended: Signal,
}

#[derive(Debug, Default)]
struct Claims {
    /// Only the claims of this round count.
    round: u64,
    bytes: u64,
}

/// A large request, from its first bytes until it has run.
#[derive(Debug)]
pub struct LargeRequest {
    headroom: Arc<Headroom>,
    /// The bytes that it was allowed to allocate, and has not allocated yet.
    claim: u64,
    round: u64,
}

impl Headroom {
    /// Registers a large request that has begun to arrive.
    pub fn begin_request(self: &Arc<Self>) -> LargeRequest {
        LargeRequest { headroom: self.clone(), claim: 0, round: 0 }
    }

    /// The bytes that requests may allocate now.
    fn room_for_requests(&self) -> u64 {
        self.marks().map_or(u64::MAX, |marks| marks.room_for_requests(self.resident_bytes()))
    }

    /// Waits for the work that could make room for a request, and returns whether these bytes fit then.
    pub async fn make_room_for(&self, bytes: u64) -> bool {
        let fits = || bytes <= self.room_for_requests();
        if fits() {
            return true;
        }

        self.until_relieved(|_| !fits()).await;
        let fits_into_share = bytes <= self.share() as u64;
        let patience = if fits_into_share { RECOVERY_TIME } else { SETTLE_TIME };
        if timeout(patience, self.changed.until(fits)).await.is_ok() {
            return true;
        }

        // One relief can lead to another: defragmenting only begins when a checkpoint has dropped its view.
        self.until_relieved(|_| !fits()).await;
        fits()
    }

    /// Waits until the earlier requests let the next one begin. Returns false if their clients seem to have stalled.
    async fn await_turn(&self, may_begin: impl Fn() -> bool) -> bool {
        let one_turn = || timeout(LONGEST_TURN, self.requests.ended.until(&may_begin));
        if one_turn().await.is_ok() {
            return true;
        }
        if !self.has_waiters() {
            return false;
        }

        // The earlier requests may be waiting for a relief, and not for their clients. More requests would only pile up
        // behind them.
        self.until_relieved(|_| !may_begin()).await;
        one_turn().await.is_ok()
    }
}

impl LargeRequest {
    /// Waits until the request may allocate this many more bytes. Returns false if the member cannot hold them.
    pub async fn admit(&mut self, bytes: u64) -> bool {
        let headroom = self.headroom.clone();
        let requests = &headroom.requests;
        let is_admitted = self.release() >= bytes;

        let fits_beside_others = || requests.claims.lock().bytes.saturating_add(bytes) <= headroom.room_for_requests();
        if is_admitted || fits_beside_others() {
            self.claim(bytes);
            return true;
        }

        requests.ended.notify();
        let is_alone = || requests.claims.lock().bytes == 0;

        // Reject a request that cannot fit before it joins the queue, where it would delay the others. Each earlier
        // request frees about as much as it has claimed when it ends, so only the bytes beyond those claims must fit
        // now.
        let beyond_claims = bytes.saturating_sub(requests.claims.lock().bytes);
        if !headroom.make_room_for(beyond_claims).await {
            return false;
        }

        let _first = requests.queue.lock().await;
        if !headroom.await_turn(|| is_alone() || fits_beside_others()).await {
            let mut claims = requests.claims.lock();
            *claims = Claims { round: claims.round + 1, bytes: 0 };
        }

        let fits = headroom.make_room_for(bytes).await;
        if fits {
            self.claim(bytes);
        }
        fits
    }

    fn claim(&mut self, bytes: u64) {
        let mut claims = self.headroom.requests.claims.lock();
        claims.bytes += bytes;
        self.claim = bytes;
        self.round = claims.round;
    }

    /// Gives up the claim. Returns its size, unless it has lapsed.
    fn release(&mut self) -> u64 {
        let mut claims = self.headroom.requests.claims.lock();
        let claim = std::mem::take(&mut self.claim);
        let counted = if claims.round == self.round { claim } else { 0 };
        debug_assert!(
            counted <= claims.bytes,
            "invariant: a round includes each of its claims ({counted} of {claims:?})"
        );
        claims.bytes -= counted;
        counted
    }
}

impl Drop for LargeRequest {
    fn drop(&mut self) {
        self.release();
        self.headroom.requests.ended.notify();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    const MB: u64 = 1 << 20;

    #[tokio::test]
    async fn a_claim_lapses_only_after_the_relief_for_which_entries_wait() {
        let headroom = Arc::<Headroom>::default();
        headroom.configure(230 * MB, 64 * MB);
        headroom.note_resident(190 * MB);

        let mut first = headroom.begin_request();
        assert!(first.admit(12 * MB).await);
        let checkpoint = headroom.begin_view_relief();
        let waiting_entry = headroom.count_as_waiter();

        let mut second = headroom.begin_request();
        let mut admission = pin!(second.admit(12 * MB));
        assert!(timeout(3 * LONGEST_TURN, admission.as_mut()).await.is_err());

        // The first request still does not end, so its client has stalled.
        drop((checkpoint, waiting_entry));
        assert!(admission.await);
    }
}
