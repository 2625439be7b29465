//! A follower's promise not to elect another leader, on which its leader's lease rests (`lease.rs`).
//!
//! Each answer to a leader states for how long it binds this member, because members may have different timeouts.
//! openraft keeps such promises with its *guard*: it rejects votes for this member's `election_max` after it has heard
//! from a leader (dissertation, §4.2.3), and also after a restart. [`Promise::binds`] covers the two cases in which a
//! promise is longer than the guard:
//!
//! * *Inherited*: the member has restarted with a shorter timeout. A small file, the *marker*, holds the longest
//!   promise that may bind it.
//! * *Assumed*: the leader runs a version before 0.4.0, which assumes that its followers have its own timeout.
//!
//! For a fast failover, a member gives *short* promises, which end long before the guard. To vote despite the guard, it
//! first *withdraws*: it promises nothing more, and waits until all that it has promised has ended.
//!
//! Invariant: this member votes for no other leader, not even for itself, while one of its promises lasts, unless the
//! leader has handed over. `docs/internals/consensus.md` has the whole argument. A leader is named by its [`Vote`]: its
//! term and its member.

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

/// The longest promise that a member gives. So an operator who corrects a far too long timeout does not wait long for
/// elections. A leader of an earlier version is taken to assume this duration too, until such a leader has reported its
/// own.
const LONGEST: Duration = Duration::from_secs(5);
/// A short promise lasts for `election_min` divided by this number.
const SHORT_PARTS: u32 = 4;
/// On a slow network, a short promise lasts for this many round trips instead. It would otherwise end before the leader
/// renews it.
const ROUND_TRIPS: u32 = 4;
/// The reason that a member reports when a promise keeps it out of an election.
pub(crate) const BOUND: &str = "a leader may still rely on the promise of this member";

/// The durations of this member's promises, and the marker. All of its groups share them; each has its own [`Promise`].
pub(crate) struct Promises {
    /// The duration of an ordinary promise. No answer promises more.
    duration: Duration,
    /// The least duration of a short promise. `None` if the fast failover is off.
    shortest: Option<Duration>,
    /// The promises of the previous process last until then.
    inherited_until: Instant,
    /// The longest lease that a leader of an earlier version has reported, in milliseconds. Zero before the first
    /// report.
    assumed_ms: AtomicU64,
    /// The file from which the next process reads for how long the promises of this one may last. The lock orders its
    /// writes.
    marker: tokio::sync::Mutex<Marker>,
}

impl Promises {
    /// Reads what the previous process may have promised, and records what this one will promise.
    ///
    /// Invariant: the marker holds at least [`Promises::duration`] before this member answers a leader.
    pub(crate) async fn open(config: &NodeConfig) -> Arc<Self> {
        let marker = Marker::promise(config.disk.clone(), &config.dir);
        let guard = config.timings.election_max;
        let stored = Duration::from_millis(marker.read().and_then(|text| text.parse().ok()).unwrap_or(0));

        // If the marker cannot be raised, this member promises only what the marker covers already.
        let wanted = guard.min(LONGEST);
        let is_recorded = stored >= wanted || write_marker(&marker, wanted).await;
        let duration = if is_recorded { wanted } else { stored };

        // openraft's guard begins anew at a start, so it covers all earlier promises that were not longer.
        let inherited = if stored > guard { stored } else { Duration::ZERO };
        #[cfg(madsim)]
        let inherited = if mutants::on(Mutant::LongerPromiseForgotten) { Duration::ZERO } else { inherited };
        let inherited_until = Instant::now() + inherited;

        let shortest = config.silence.map(|_| config.timings.election_min / SHORT_PARTS);
        let promises =
            Arc::new(Self { duration, shortest, inherited_until, assumed_ms: 0.into(), marker: marker.into() });

        // Lower the marker once the inherited promises have ended, so that the next start does not wait for them again.
        if !inherited.is_zero() {
            let wait_ms = inherited.as_millis() as u64;
            tracing::info!(wait_ms, "a leader may still rely on a longer election timeout, so this member votes later");
            let promises = Arc::downgrade(&promises);
            spawn(async move {
                runtime::sleep(inherited).await;
                if let Some(promises) = promises.upgrade() {
                    promises.update_marker().await;
                }
            });
        }
        promises
    }

    /// Records that a leader of an earlier version assumes a promise of this duration.
    pub(crate) async fn assume(&self, lease: Duration) {
        let ms = lease.as_millis() as u64;
        let is_longest_so_far = self.assumed_ms.fetch_max(ms, SeqCst) < ms;
        if is_longest_so_far && lease > self.duration {
            self.update_marker().await;
        }
    }

    /// Returns the longest promise that a leader of an earlier version is known to assume, or zero.
    fn assumed(&self) -> Duration {
        Duration::from_millis(self.assumed_ms.load(SeqCst))
    }

    /// Writes to the marker the longest time for which a promise can outlast this process, if the process stops now or
    /// later.
    async fn update_marker(&self) {
        let marker = self.marker.lock().await;
        let inherited = self.inherited_until - Instant::now();
        write_marker(&marker, self.duration.max(self.assumed()).max(inherited)).await;
    }
}

/// Returns whether the marker was written. A failure is only logged, because a member must be able to start on a full
/// disk.
async fn write_marker(marker: &Marker, promise: Duration) -> bool {
    let marker = marker.clone();
    let written = runtime::blocking(move || marker.write(&promise.as_millis().to_string())).await;
    if let Err(error) = written.flatten() {
        tracing::warn!(%error, "cannot record the election timeout on disk");
        return false;
    }
    true
}

/// This member's promise in one group.
pub(crate) struct Promise {
    /// The durations and the marker, which all groups of this member share.
    member: Arc<Promises>,
    /// When a leader of an earlier version last contacted this member, in nanoseconds; zero: never.
    assumed_at: AtomicU64,
    /// Each answer and each withdrawal takes this lock, so no promise slips past a withdrawal.
    given: Mutex<Given>,
}

/// What this member has promised in one group, and to whom it may still promise.
struct Given {
    /// The end of all promises, including those of an earlier process.
    until: Instant,
    /// The number of withdrawals that are under way.
    withdrawals: usize,
    /// This member's vote after its last withdrawal.
    ///
    /// Invariant: leaders before that vote get no promise. An answer to one of them may still have been waiting for the
    /// disk.
    floor: Option<Vote>,
    /// The last leader that has got a short promise.
    short_to: Option<Vote>,
    /// The last consent that this member has given. It may have expired.
    consent: Option<Consent>,
}

/// This member's agreement to replace a leader in a fast failover (`group/failover.rs`).
#[derive(Clone, Copy)]
struct Consent {
    leader: Vote,
    until: Instant,
}

impl Promise {
    pub(crate) fn new(member: Arc<Promises>) -> Self {
        // The previous process may have given an ordinary promise just before it stopped.
        let until = Instant::now() + member.duration;
        let given = Given { until, withdrawals: 0, floor: None, short_to: None, consent: None };
        Self { member, assumed_at: 0.into(), given: given.into() }
    }

    /// Records a promise for an answer that leaves now, and returns its duration. `round_trip` is `None` if the
    /// leader's version is not prepared for short promises.
    pub(crate) fn give(&self, leader: Vote, round_trip: Option<Duration>) -> Duration {
        let mut given = self.given.lock();
        let has_withdrawn = given.withdrawals > 0 || Some(leader) < given.floor;
        #[cfg(madsim)]
        let has_withdrawn = has_withdrawn && !mutants::on(Mutant::PromiseAfterWithdrawal);
        if has_withdrawn {
            return Duration::ZERO;
        }

        // A promise is short if this member and the leader both support that. It is never longer than an ordinary one.
        let short = match (self.member.shortest, round_trip) {
            (Some(shortest), Some(round_trip)) => Some(shortest.max(ROUND_TRIPS * round_trip)),
            _ => None,
        };
        let duration = short.unwrap_or(Duration::MAX).min(self.member.duration);

        // A longer promise from an earlier answer still binds. A late answer to an earlier leader must not move
        // `short_to` back.
        given.until = given.until.max(Instant::now() + duration);
        if short.is_some() && Some(leader) > given.short_to {
            given.short_to = Some(leader);
        }
        duration
    }

    /// Returns whether a fast failover may replace this leader: it gets short promises, and no inherited or assumed one
    /// lasts.
    pub(crate) fn is_short_to(&self, leader: Vote) -> bool {
        self.given.lock().short_to == Some(leader) && !self.binds()
    }

    /// Agrees for a while to vote against this leader as soon as the promises allow it.
    pub(crate) fn consent(&self, leader: Vote) {
        self.given.lock().consent = Some(Consent { leader, until: Instant::now() + self.member.duration });
    }

    /// Returns the leader against which this member may vote despite openraft's guard. It must
    /// [withdraw](Promise::withdrawn) for that.
    pub(crate) fn consented(&self) -> Option<Vote> {
        let consent = self.given.lock().consent?;
        if Instant::now() < consent.until { Some(consent.leader) } else { None }
    }

    /// Waits until the promises so far have ended. A promise that is given during the wait may still be valid
    /// afterwards.
    pub(crate) async fn outlast(&self) {
        let until = self.given.lock().until;
        // Promises are measured with `Instant`. Timers use another clock, so a sleep may end before `until`.
        while Instant::now() < until {
            runtime::sleep(until - Instant::now()).await;
        }
    }

    /// Withdraws, and then runs `vote`, which skips openraft's guard. Returns the result of `vote`.
    ///
    /// The future `vote` must not complete before its request is in openraft's queue.
    pub(crate) async fn withdrawn<T>(&self, raft: &RaftHandle, vote: impl Future<Output = T>) -> T {
        // From here on each answer promises zero time, so the wait covers all promises.
        self.given.lock().withdrawals += 1;
        #[cfg(madsim)]
        self.forget_if(Mutant::VoteBeforePromiseEnds);
        self.outlast().await;

        let voting_since = Instant::now();
        let outcome = vote.await;

        // This request queues behind the vote, so it sees the vote's effect. It fails only if openraft has stopped. The
        // withdrawal then never ends, which is safe.
        if let Ok(current) = raft.with_raft_state(|state| *state.vote_ref()).await {
            let mut given = self.given.lock();
            assert!(
                given.until <= voting_since,
                "invariant: no promise lasts while this member votes, but one has lasted {:?} longer",
                given.until - voting_since
            );

            given.withdrawals -= 1;
            if Some(current) > given.floor {
                given.floor = Some(current);
            }
        }
        outcome
    }

    /// A deliberate fault of the simulator: this member forgets its promises.
    #[cfg(madsim)]
    pub(crate) fn forget_if(&self, mutant: Mutant) {
        if mutants::on(mutant) {
            self.given.lock().until = Instant::now();
        }
    }

    /// Records a request of a leader that does not read the duration in the answer, and so assumes a promise from now
    /// on.
    pub(crate) fn renew_assumed(&self) {
        self.assumed_at.store(Instant::now().as_nanos(), SeqCst);
    }

    /// Returns whether an inherited or assumed promise lasts. This member must then neither vote nor ask for votes,
    /// even if openraft would.
    pub(crate) fn binds(&self) -> bool {
        let now = Instant::now();
        if now < self.member.inherited_until {
            return true;
        }

        let assumed_at = self.assumed_at.load(SeqCst);
        let reported = self.member.assumed();
        let assumed = if reported.is_zero() { LONGEST } else { reported };
        assumed_at != 0 && now.as_nanos() < assumed_at + assumed.as_nanos() as u64
    }
}
