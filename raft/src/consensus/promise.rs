//! A follower's promise not to elect another leader, on which its leader's lease rests.
//!
//! Each answer to a leader states for how long it binds this member, because members may have different timeouts. openraft
//! keeps a promise for this member's own `election_max`, also after a restart. This module covers the two longer cases:
//!
//! * The member has restarted with a shorter timeout. A marker file holds the longest promise that may still bind it.
//! * The leader runs a version before 0.4.0, which assumes that its followers have its own timeout.
//!
//! For a fast failover, a member promises far less than openraft keeps. To vote past openraft, it first *withdraws*: it promises nothing
//! more, and waits until all that it has promised has ended. `docs/internals/consensus.md` has the whole argument.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};

use crate::config::NodeConfig;
use crate::consensus::marker::Marker;
use crate::consensus::state_machine::RaftHandle;
use crate::runtime::{self, Instant, spawn};
use crate::types::Vote;

/// A member promises no more, so that an operator who corrects a far too long timeout does not wait long for elections.
/// It also takes this for the lease of a leader of an earlier version, until one of them has reported its own.
const LONGEST: Duration = Duration::from_secs(5);
/// A short promise lasts for this part of the election timeout, or for this many round trips.
const SHORT_PARTS: u32 = 4;
const ROUND_TRIPS: u32 = 4;
/// Why a member takes no part in an election.
pub(crate) const BOUND: &str = "a leader may still rely on the promise of this member";

/// The promises of this member, in all of its groups.
pub(crate) struct Promises {
    /// For how long each answer binds this member.
    duration: Duration,
    /// The least time instead, with fast failover.
    shortest: Option<Duration>,
    /// The promises of the previous process last until then.
    inherited_until: Instant,
    /// The longest lease that a leader of an earlier version is known to assume, in milliseconds; zero: none has said.
    assumed_ms: AtomicU64,
    marker: tokio::sync::Mutex<Marker>,
}

impl Promises {
    /// Invariant: the marker holds at least [`Promises::duration`] before this member answers a leader.
    pub(crate) async fn open(config: &NodeConfig) -> Arc<Self> {
        let (marker, own) = (Marker::promise(config.disk.clone(), &config.dir), config.timings.election_max);
        let stored = Duration::from_millis(marker.read().and_then(|text| text.parse().ok()).unwrap_or(0));
        let wanted = own.min(LONGEST);
        let duration = if stored >= wanted || store(&marker, wanted).await { wanted } else { stored };
        let inherited = if stored > own { stored } else { Duration::ZERO };
        #[cfg(madsim)]
        let inherited = if mutants::on(Mutant::LongerPromiseForgotten) { Duration::ZERO } else { inherited };
        let inherited_until = Instant::now() + inherited;
        let shortest = config.silence.map(|_| config.timings.election_min / SHORT_PARTS);
        let promises =
            Arc::new(Self { duration, shortest, inherited_until, assumed_ms: 0.into(), marker: marker.into() });
        if !inherited.is_zero() {
            let wait_ms = inherited.as_millis() as u64;
            tracing::info!(wait_ms, "a leader may still rely on a longer election timeout, so this member votes later");
            let promises = Arc::downgrade(&promises);
            spawn(async move {
                runtime::sleep(inherited).await;
                if let Some(promises) = promises.upgrade() {
                    promises.store().await;
                }
            });
        }
        promises
    }

    /// Records that a leader of an earlier version assumes a promise of this duration.
    pub(crate) async fn assume(&self, lease: Duration) {
        let ms = lease.as_millis() as u64;
        if self.assumed_ms.fetch_max(ms, SeqCst) < ms && lease > self.duration {
            self.store().await;
        }
    }

    fn assumed(&self) -> Duration {
        Duration::from_millis(self.assumed_ms.load(SeqCst))
    }

    async fn store(&self) {
        let marker = self.marker.lock().await;
        store(&marker, self.duration.max(self.assumed()).max(self.inherited_until - Instant::now())).await;
    }
}

/// Returns whether the marker was written. A member must be able to start on a full disk.
async fn store(marker: &Marker, promise: Duration) -> bool {
    let marker = marker.clone();
    let written = runtime::blocking(move || marker.write(&promise.as_millis().to_string())).await;
    let failure = written.and_then(|written| written).err();
    failure.inspect(|error| tracing::warn!(%error, "cannot record the election timeout on disk")).is_none()
}

/// This member's promise in one group.
pub(crate) struct Promise {
    member: Arc<Promises>,
    /// When a leader of an earlier version last contacted this member, in nanoseconds; zero: never.
    assumed_at: AtomicU64,
    given: Mutex<Given>,
}

struct Given {
    /// The end of all promises, including those of an earlier process.
    until: Instant,
    /// The number of withdrawals that are under way.
    withdrawals: usize,
    /// Invariant: earlier leaders get no promise. An answer to them may still have been waiting for the disk.
    floor: Option<Vote>,
    /// The last leader that has got a short promise.
    short_to: Option<Vote>,
    /// The last leader whose replacement this member has agreed to, and until when.
    consent: Option<(Vote, Instant)>,
}

impl Promise {
    pub(crate) fn new(member: Arc<Promises>) -> Self {
        let until = Instant::now() + member.duration;
        let given = Given { until, withdrawals: 0, floor: None, short_to: None, consent: None };
        Self { member, assumed_at: 0.into(), given: given.into() }
    }

    /// The promise for an answer that leaves now. A leader that is prepared for short ones has a `round_trip`.
    pub(crate) fn give(&self, leader: Vote, round_trip: Option<Duration>) -> Duration {
        let mut given = self.given.lock();
        let has_withdrawn = given.withdrawals > 0 || Some(leader) < given.floor;
        #[cfg(madsim)]
        let has_withdrawn = has_withdrawn && !mutants::on(Mutant::PromiseAfterWithdrawal);
        if has_withdrawn {
            return Duration::ZERO;
        }

        let short = self.member.shortest.zip(round_trip).map(|(least, round_trip)| least.max(ROUND_TRIPS * round_trip));
        let duration = short.unwrap_or(Duration::MAX).min(self.member.duration);
        given.until = given.until.max(Instant::now() + duration);
        if short.is_some() && Some(leader) > given.short_to {
            given.short_to = Some(leader);
        }
        duration
    }

    /// Whether a fast failover may replace this leader.
    pub(crate) fn is_short_to(&self, leader: Vote) -> bool {
        self.given.lock().short_to == Some(leader) && !self.binds()
    }

    /// Agrees for a while to vote against this leader as soon as the promises allow it.
    pub(crate) fn consent(&self, leader: Vote) {
        self.given.lock().consent = Some((leader, Instant::now() + self.member.duration));
    }

    /// The leader against which this member may vote past openraft's lease.
    pub(crate) fn consented(&self) -> Option<Vote> {
        self.given.lock().consent.filter(|(_, until)| Instant::now() < *until).map(|(leader, _)| leader)
    }

    /// Waits until the promises so far have ended. A promise that is given during the wait may still be valid afterwards.
    pub(crate) async fn outlast(&self) {
        let until = self.given.lock().until;
        // The clock of timers may differ from that of promises.
        while Instant::now() < until {
            runtime::sleep(until - Instant::now()).await;
        }
    }

    /// Withdraws, and then runs `vote`, which must have reached openraft's queue when it returns.
    pub(crate) async fn withdrawn<T>(&self, raft: &RaftHandle, vote: impl Future<Output = T>) -> T {
        self.given.lock().withdrawals += 1;
        #[cfg(madsim)]
        self.forget_if(Mutant::VoteBeforePromiseEnds);
        self.outlast().await;

        let outcome = vote.await;
        if let Ok(now) = raft.with_raft_state(|state| *state.vote_ref()).await {
            let mut given = self.given.lock();
            given.withdrawals -= 1;
            if Some(now) > given.floor {
                given.floor = Some(now);
            }
        }
        outcome
    }

    #[cfg(madsim)]
    pub(crate) fn forget_if(&self, mutant: Mutant) {
        if mutants::on(mutant) {
            self.given.lock().until = Instant::now();
        }
    }

    /// Records a request of a leader that does not read the duration in the answer.
    pub(crate) fn renew_assumed(&self) {
        self.assumed_at.store(Instant::now().as_nanos(), SeqCst);
    }

    /// Whether this member must neither vote nor ask for votes, even if openraft would.
    pub(crate) fn binds(&self) -> bool {
        let (now, assumed_at) = (Instant::now(), self.assumed_at.load(SeqCst));
        let assumed = Some(self.member.assumed()).filter(|lease| !lease.is_zero()).unwrap_or(LONGEST);
        now < self.member.inherited_until || assumed_at != 0 && now.as_nanos() < assumed_at + assumed.as_nanos() as u64
    }
}
