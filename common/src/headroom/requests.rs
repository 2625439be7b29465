//! Keeps the large requests of all clients within the headroom.
//!
//! A request is in memory three times: in its buffer, in the log and as a value. While all large requests fit like that, they arrive
//! in parallel. Otherwise they take turns, and TCP holds back those that wait. Only a request that does not fit alone is rejected.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use quorate_keyspace::CmdError;
use quorate_raft::Signal;
use tokio::time::timeout;

use super::Headroom;

/// A slow client loses its turn to the next one after this time.
const LONGEST_TURN: Duration = Duration::from_secs(1);
/// How long freed memory may take to show in the samples.
const SETTLE_TIME: Duration = Duration::from_millis(500);
const NOBODY: u64 = 0;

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
    /// The sum of their claims.
    claimed: AtomicU64,
    last_number: AtomicU64,
    /// The number of the request that has the turn.
    turn: AtomicU64,
    /// Held by the request that gets the next turn.
    queue: tokio::sync::Mutex<()>,
    ended: Signal,
}

/// A large request, from its first bytes until it has run.
#[derive(Debug)]
pub struct LargeRequest {
    headroom: Arc<Headroom>,
    number: u64,
    /// The bytes that it was allowed to allocate, and has not allocated yet.
    claim: u64,
}

impl Headroom {
    /// Registers a large request that has begun to arrive.
    pub fn begin_request(self: &Arc<Self>) -> LargeRequest {
        let number = self.requests.last_number.fetch_add(1, SeqCst) + 1;
        LargeRequest { headroom: self.clone(), number, claim: 0 }
    }

    /// The bytes that requests may allocate. They get a share of the reserve, so that a full member still accepts deletions.
    fn room_for_requests(&self) -> u64 {
        if self.is_exhausted() { 0 } else { self.free_bytes().max(self.share() as u64) }
    }

    /// Waits for the work that could make room for a request, and returns whether these bytes fit then.
    pub async fn make_room_for(&self, bytes: u64) -> bool {
        let fits = || bytes <= self.room_for_requests();
        if fits() {
            return true;
        }

        self.until_relieved(|| !fits()).await;
        timeout(SETTLE_TIME, self.changed.until(fits)).await.is_ok()
    }
}

impl LargeRequest {
    /// Waits until the request may allocate this many more bytes. Returns false if the member cannot hold them.
    pub async fn admit(&mut self, bytes: u64) -> bool {
        self.set_claim(0);

        let has_turn = self.headroom.requests.turn.load(SeqCst) == self.number;
        if !has_turn && !self.fits_beside_others(bytes) {
            self.wait_in_queue(bytes).await;
        }

        let fits = self.headroom.make_room_for(bytes).await;
        self.set_claim(if fits { bytes } else { 0 });
        fits
    }

    fn fits_beside_others(&self, bytes: u64) -> bool {
        self.headroom.requests.claimed.load(SeqCst).saturating_add(bytes) <= self.headroom.room_for_requests()
    }

    async fn wait_in_queue(&self, bytes: u64) {
        let requests = &self.headroom.requests;
        let _first = requests.queue.lock().await;

        let may_continue = || requests.claimed.load(SeqCst) == 0 || self.fits_beside_others(bytes);
        let is_turn_free = || requests.turn.load(SeqCst) == NOBODY && bytes <= self.headroom.share() as u64;
        let _ = timeout(LONGEST_TURN, requests.ended.until(|| may_continue() || is_turn_free())).await;
        requests.turn.store(self.number, SeqCst);
    }

    fn set_claim(&mut self, bytes: u64) {
        let before = std::mem::replace(&mut self.claim, bytes);
        self.headroom.requests.claimed.fetch_add(bytes.wrapping_sub(before), SeqCst);
    }
}

impl Drop for LargeRequest {
    fn drop(&mut self) {
        self.set_claim(0);
        let requests = &self.headroom.requests;
        let _ = requests.turn.compare_exchange(self.number, NOBODY, SeqCst, SeqCst);
        requests.ended.notify();
    }
}
