//! Makes room: a voter that exceeds its `maxmemory` asks the leader to evict keys. So the voter with the least room
//! decides.
//!
//! The leader ignores a member that has not applied the last eviction. Requests of several members, or of one that
//! lags, therefore do not add up. A new leader assumes that its predecessor has just evicted.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use quorate_common::metrics::Metrics;
use quorate_common::metrics::waits::Cause;
use quorate_keyspace::eviction::Policy;
use quorate_keyspace::{Evictor, Excess, Moment};
use quorate_raft::Signal;
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep, timeout};

use super::wire::Request;
use super::{Attempt, ExecError, Executor};
use crate::shard::engine::Engine;

/// Interval of the checks for excess memory that no signal announces. A member's memory also grows without entries, for
/// example in the buffers of clients. The data that a quota limits does not, so its shards check this way only while
/// eviction is stuck.
const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Somewhat more than an empty member allocates. If it starts with data, the measurement includes the error of its
/// estimate.
const MAX_FIXED_BYTES: u64 = 40 << 20;
/// The headroom of a quota absorbs smaller writes, and eviction follows them.
pub(super) const LARGE_WRITE_BYTES: usize = 256 << 10;
/// Pause after a round without progress. The excess is still there, so a wait for excess memory would end at once.
const NO_PROGRESS_PAUSE: Duration = Duration::from_millis(10);

/// A revision that includes every eviction, as long as this member leads in this term.
struct LastEviction {
    term: u64,
    revision: u64,
}

#[derive(Default)]
pub(super) struct Eviction {
    /// Held while the leader evicts a batch of keys.
    evictor: Mutex<Option<(Evictor, Option<LastEviction>)>>,
    /// A command waits for room.
    wanted: Notify,
    /// Signals the end of a round.
    round: Signal,
    /// The last round has failed, so waiting is useless.
    is_stuck: AtomicBool,
}

impl Executor {
    /// Wakes the commands that wait for room.
    pub(in crate::shard) fn note_eviction_round(&self) {
        self.eviction.round.notify();
    }

    /// Follows a change of the indexes' memory, which no entry signals.
    pub(in crate::shard) fn follow_index_memory(&self) {
        self.note_eviction_round();
        if self.engine.memory().excess().is_some() {
            self.want_room();
        }
    }

    /// Makes this member check its memory now.
    pub fn want_room(&self) {
        self.eviction.wanted.notify_one();
    }

    /// Waits for evictions while `lacks_room` holds, at most for `write-timeout`.
    pub async fn await_room(&self, lacks_room: fn(&Metrics) -> bool) {
        let Eviction { round, is_stuck, .. } = &self.eviction;
        let may_go_on = || !lacks_room(self.engine.memory()) || is_stuck.load(Relaxed) || !self.receives_log();
        self.want_room();

        let _wait = self.metrics.waits.begin(Cause::Memory);
        let _ = timeout(self.write_timeout(), round.until(may_go_on)).await;
    }

    /// Evicts keys whenever this member votes and exceeds its limit. `evict_clients` is tried first.
    pub(crate) async fn evict_keys(&self, evict_clients: impl Fn() -> bool) {
        let engine = &self.engine;
        let group = &self.group;
        let metrics = self.engine.memory();
        loop {
            // The policy may have ended during a pause.
            self.eviction.round.notify();
            // A replica that loads or lags does not get smaller by an eviction.
            engine.reconfigured().until(|| engine.has_policy() && !engine.is_fed()).await;
            let members_changed = group.leadership().next();
            metrics.set_voter(group.members().iter().any(|(id, _, votes)| *votes && *id == group.member_id()));
            tokio::select! {
                biased;
                () = engine.progress().until(|| metrics.excess().is_some()) => {}
                () = metrics.index_limit_exceeded().until(|| metrics.excess().is_some()) => {}
                () = self.eviction.wanted.notified() => {}
                () = members_changed => {}
                () = engine.reconfigured().until(|| !engine.has_policy() || engine.is_fed()) => {}
                () = sleep(MEMORY_SAMPLE_INTERVAL), if metrics.shard_sizes().is_none() || self.eviction.is_stuck.load(Relaxed) => {}
            }
            self.note_overhead();
            // In this order, the excess is never older than the revision.
            let seen = engine.applied();
            if metrics.do_indexes_count_for_eviction() && metrics.excess().is_some() {
                // Until the next step, the indexes still count the keys that were evicted.
                Box::pin(self.indexer.current()).await;
            }
            let went_on = match metrics.excess() {
                None => Ok(true),
                Some(_) if engine.is_fed() => Ok(false),
                Some(Excess::Bytes(_)) if engine.sweep_makes_room() || evict_clients() => Ok(false),
                Some(_) if engine.is_paused() => Err(ExecError::PAUSED),
                Some(excess) => self.make_room(seen, excess).await,
            };
            self.eviction.is_stuck.store(went_on.is_err(), Relaxed);
            if went_on != Ok(true) {
                sleep(NO_PROGRESS_PAUSE).await;
            }
        }
    }

    /// Updates [`Metrics::overhead`]. Its fixed part is the least that this member has needed besides data, log and
    /// tables.
    pub fn note_overhead(&self) {
        if !self.engine.memory().measures_process() {
            return;
        }
        let log = self.node.wal_stats();
        let metrics = self.engine.memory();
        let (data, tables) = self.engine.with(|keyspace| (self.engine.memory_of(keyspace), keyspace.table_bytes()));
        let changing = log.cache_bytes + log.index_bytes + tables;
        // The size of the data is an estimate, and it may change meanwhile.
        let rest = metrics.all_allocated_bytes().saturating_sub(changing + data.min(MAX_FIXED_BYTES) / 2);
        metrics.fixed_overhead.set(metrics.fixed_overhead.get().min(rest));
        let needs = metrics.fixed_overhead.get() + changing;
        metrics.note_needs(needs);
        metrics.overhead.set(if self.engine.has_policy() { needs } else { 0 });
        metrics.refresh_memory();
    }

    /// Call this once the group is open, before clients use it.
    pub(crate) fn measure_overhead(&self) {
        let data = self.engine.with(|keyspace| self.engine.memory_of(keyspace));
        let rest = self.engine.memory().all_allocated_bytes().saturating_sub(data);
        self.engine.memory().fixed_overhead.set(rest.min(MAX_FIXED_BYTES));
        self.note_overhead();
    }

    /// Asks for one batch of keys to be evicted, and waits until this member has applied that. Returns whether anything
    /// has changed.
    async fn make_room(&self, seen: u64, excess: Excess) -> Result<bool, ExecError> {
        // Only a group at the feature level of search has documents, so its leader knows the second request.
        let request = match excess {
            Excess::Bytes(bytes) => Request::Evict { seen, bytes },
            Excess::Documents(count) => Request::EvictDocuments { seen, count },
        };
        let here = |deadline| self.evict_here(seen, excess, deadline);
        let revision = self.number_of_leader(request, here).await?;

        self.until_applied(revision).await;
        if self.engine.applied() < revision { Err(self.too_late()) } else { Ok(revision > seen) }
    }

    /// On the leader: evicts keys until a write of this size fits below the tenant's ceiling. Returns false if the
    /// write has to be retried, because this member no longer leads or the deadline has passed.
    pub(super) async fn evict_before(&self, bytes: usize, deadline: Instant) -> bool {
        let _wait = self.metrics.waits.begin(Cause::Memory);
        while let Some(lack) = self.engine.memory().eviction_before(bytes as u64) {
            let evicted = self.metrics.evicted_keys.get();
            let excess = Excess::Bytes(lack);
            if Instant::now() >= deadline || matches!(self.evict_here(u64::MAX, excess, deadline).await, Attempt::Again)
            {
                return false;
            }
            if self.metrics.evicted_keys.get() == evicted {
                break;
            }
        }
        true
    }

    /// Answers [`Request::Evict`] and [`Request::EvictDocuments`].
    pub(super) async fn evict_here(&self, seen: u64, excess: Excess, deadline: Instant) -> Attempt<Bytes> {
        let Some(mut held) = self.within(deadline, self.eviction.evictor.lock()).await else { return Attempt::Again };
        let (evictor, last) = held.get_or_insert_with(|| (Evictor::new(self.engine.moment().seed), None));

        let term = self.group.term();
        #[cfg(madsim)]
        if mutants::on(Mutant::NewLeaderEvictsAgain) {
            last.get_or_insert(LastEviction { term, revision: 0 }).term = term;
        }
        if last.as_ref().is_none_or(|last| last.term != term) {
            if let Some(failed) = Box::pin(self.barrier(deadline)).await {
                return failed;
            }
            *last = Some(LastEviction { term, revision: self.revision() });
        }

        if last.as_ref().is_some_and(|last| seen >= last.revision)
            && let Some(unit) = self.choose_keys(evictor, excess, deadline).await
        {
            let _passage = self.pass_fence(deadline).await;
            let outcome = self.propose(self.group.propose_upkeep(unit), deadline).await;
            *last = None;
            match outcome {
                Attempt::Done(Ok(_)) => *last = Some(LastEviction { term, revision: self.revision() }),
                Attempt::Done(Err(ExecError::Unknown(_))) => return Attempt::Again,
                failed => return failed,
            }
        }
        Attempt::Done(Ok(Bytes::copy_from_slice(&self.revision().to_be_bytes())))
    }

    /// A unit that evicts the excess, or a part of it.
    async fn choose_keys(&self, evictor: &mut Evictor, excess: Excess, deadline: Instant) -> Option<Bytes> {
        match excess {
            Excess::Bytes(bytes) => self.engine.load_evictions(evictor, bytes).await,
            Excess::Documents(count) => Box::pin(self.choose_documents(count, deadline)).await,
        }
    }

    /// A unit that evicts documents of this replica's indexes.
    async fn choose_documents(&self, count: u64, deadline: Instant) -> Option<Bytes> {
        let indexed = self.within(deadline, self.indexer.current()).await??;
        let Moment { now_ms, seed, .. } = self.engine.moment();

        let choose = move |_: &Engine| {
            let view = indexed.view.clone();
            // This releases the indexes before any key is read from flash.
            let draw = move |policy: Policy, numbers: &[u64]| indexed.indexes.draw_documents(policy, numbers);
            Evictor::new(seed).choose_documents(&view, now_ms, count, draw)
        };
        self.engine.off_thread(choose).await?
    }
}
