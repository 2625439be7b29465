//! Runs of a pipeline that span shards, so that a change of shard does not cost a round trip.
//!
//! A run usually ends where the shard changes, so a pipeline proceeds *shard by shard*. A *span* is a run that
//! continues across such changes. `pipeline-order` says what other clients may see of it:
//!
//! | order | writes | reads |
//! |---|---|---|
//! | `strict` | are one cross-shard transaction | see one instant |
//! | `key` | go to all their shards at once, so only each key keeps its order (`parallel.rs`) | go to all their shards at once |
//!
//! Strict spans from different members wait for each other's locks. If many run at once, there is *contention*
//! (`connection/contention.rs`), and it is faster to run them command by command in a pool.
//!
//! `batch.rs` calls [`Session::sharded_run_end`], which decides whether a span saves time. `keyspace_commands.rs` then
//! calls [`Session::run_span`]. Commands that a span leaves unanswered are dispatched again, shard by shard if it has
//! answered few.

mod parallel;

use quorate_common::config::ReadMode;
use quorate_common::hub::Take;
use quorate_keyspace::ALL_BUCKETS;
#[cfg(madsim)]
use quorate_keyspace::base::mutants::{self, Mutant};
use quorate_keyspace::commands::Reach;
use quorate_keyspace::entry::{UnitHead, UnitKind};
use quorate_keyspace::level::SHARED_TRANSACTIONS;
use quorate_keyspace::spec::Sharding;
use quorate_raft::GroupId;
use quorate_shard::shard::executor::{ANSWER_BYTES, ExecError, Executor};
use quorate_shard::tenant::{CrossShardRequest, Routes};
use smallvec::SmallVec;

use super::routing::{AHEAD, Order, reach_of};
use super::runs::{returns_value, value_bytes};
use super::{READ_COMMANDS, Session};
use crate::dispatch::{Admitted, Call, Class, Resolved};

/// The round trips of a strict span of writes: a cross-shard transaction takes this many commits. Writes that change
/// the shard at most this often are cheaper shard by shard.
pub(super) const TRANSACTION_ROUNDS: usize = 4;
/// The round trips of a strict span of reads: one reads the keys, and one checks that they have not changed.
const READ_ROUNDS: usize = 2;
/// If a span answers fewer commands than this, the rest runs shard by shard. A span of reads ends early if its replies
/// are long, and most of the next span would be wasted too. A span of writes answers all its commands or none.
const FEW_READS: usize = 8;

/// A run that spans shards.
struct Span {
    order: Order,
    /// The number of its commands.
    end: usize,
}

/// Where a command of a span runs.
#[derive(Clone, Copy)]
struct Home {
    /// The shard of its first key.
    shard: GroupId,
    /// Whether it has keys in other shards too, as MSET may.
    is_cross_shard: bool,
}

/// Whether a run may include a shard. Otherwise its commands may wait or fail, which must not affect those of other
/// shards.
pub(super) fn is_ready(shard: &Executor, class: Class) -> bool {
    let group = shard.group();
    let has_leader = group.is_leader() || group.leader_id().is_some();
    if !has_leader {
        return false;
    }

    let engine = shard.engine();
    // Writes also need a shard that is within `maxmemory`, and whose eviction keeps up.
    class == Class::Read || engine.has_memory() && !engine.memory().is_eviction_behind()
}

/// The tenant's `pipeline-order`.
pub(super) fn order_of(routes: &Routes) -> Order {
    if routes.primary().engine().has_strict_pipelines() { Order::Strict } else { Order::Key }
}

/// Decides which commands a span can include, by their shards.
struct SpanShards<'a> {
    routes: &'a Routes,
    /// The class of the span's first command.
    class: Class,
    order: Order,
    /// The shards that were found ready, so that each is checked once.
    ready: SmallVec<[GroupId; 16]>,
}

impl SpanShards<'_> {
    /// Returns where a call runs, or `None` if the span must end before it.
    #[inline]
    fn home_of(&mut self, call: &Call<'_>) -> Option<Home> {
        let routes = self.routes;
        let is_strict = self.order == Order::Strict;

        // A transaction cannot end early, as a unit does when its scripts take long.
        if is_strict && call.entry.runs_script {
            return None;
        }

        // `slots` is empty unless the call has several. Only a transaction keeps such a call atomic.
        let (reach, slots) = reach_of(routes.colocation(), call);
        let shard = match reach {
            Reach::Slot(slot) => routes.owner(slot),
            Reach::Slots if is_strict => routes.owner(slots[0]),
            _ => return None,
        };

        // A call on several shards can join only if each of them can run its own part of it.
        let owners = || slots.iter().map(|slot| routes.owner(*slot));
        let is_cross_shard = owners().any(|owner| owner != shard);
        let can_be_split = matches!(call.entry.meta.sharding, Sharding::Split(..));
        if is_cross_shard && !can_be_split {
            return None;
        }

        let are_ready = self.is_ready(shard) && owners().all(|owner| self.is_ready(owner));
        are_ready.then_some(Home { shard, is_cross_shard })
    }

    /// Whether the span may include a shard.
    #[inline]
    fn is_ready(&mut self, id: GroupId) -> bool {
        if self.ready.contains(&id) {
            return true;
        }

        let is_shard_ready = self.routes.group(id).is_some_and(|shard| is_ready(shard, self.class));
        if is_shard_ready {
            self.ready.push(id);
        }
        is_shard_ready
    }
}

impl Session {
    /// Like [`Session::run_end`] in a tenant with several shards. Notes in the route whether the run spans shards.
    pub(super) fn sharded_run_end(&mut self, calls: &[Resolved<'_>], class: Class) -> usize {
        // `within_shard` looks at about `AHEAD` commands. If they all have one shard, their run is long enough without
        // a span.
        let in_first_shard = self.within_shard(calls);
        let changes_shard_soon = in_first_shard.len() < calls.len().min(AHEAD);

        if changes_shard_soon && let Some(span) = self.span(calls, class) {
            // Under contention, a pool serves strict pipelines better than transactions do. A pool takes at most
            // `AHEAD` commands.
            let is_for_pool = span.order == Order::Strict && span.end <= AHEAD && self.count_strict_pipeline();
            if !is_for_pool {
                self.route.span = Some(span.order);
                return span.end;
            }

            // The pool takes over after this batch. Until then, do without the locks of a transaction.
            self.route.shard_by_shard = span.end;
        }
        self.run_end(in_first_shard, class)
    }

    /// Counts a strict pipeline until the end of its batch. Returns whether the contention among such pipelines is
    /// high.
    fn count_strict_pipeline(&mut self) -> bool {
        let contention = &self.shared.pools.contention;
        self.route.strict_pipeline = Some(contention.count());
        self.route.routes.as_ref().is_some_and(|routes| contention.is_high(routes))
    }

    /// The span that begins with the first call, if there is one that saves round trips.
    fn span(&self, calls: &[Resolved<'_>], class: Class) -> Option<Span> {
        // A Cluster client must get a redirect for each shard that this member does not lead.
        let routes = self.route.routes.as_ref()?;
        if self.route.shard_by_shard > 0 || self.redirects() {
            return None;
        }

        let candidates = match class {
            Class::Write => calls,
            // Local reads cost no round trip.
            Class::Read if self.read_mode() != ReadMode::Local => &calls[..calls.len().min(READ_COMMANDS)],
            _ => return None,
        };
        let candidates = &candidates[..self.run_end(candidates, class)];

        // Below that feature level, there is no `pipeline-order`, and pipelines always run shard by shard.
        if candidates.len() == 1 || routes.level() < SHARED_TRANSACTIONS {
            return None;
        }

        let order = order_of(routes);
        #[cfg(madsim)]
        let order = if order == Order::Strict && class == Class::Write && mutants::on(Mutant::StrictRunsInParallel) {
            Order::Key
        } else {
            order
        };
        let strict_rounds = if class == Class::Write { TRANSACTION_ROUNDS } else { READ_ROUNDS };

        // Extend the span as far as possible, and count the round trips that its commands would add shard by shard.
        let mut shards = SpanShards { routes, class, order, ready: SmallVec::new() };
        let mut end = 0;
        let mut added_rounds = 0;
        let mut last_shard = None;
        let mut returned_bytes = None;
        for call in candidates.iter().map_while(|call| call.as_ref().ok()) {
            let Some(home) = shards.home_of(call) else { break };

            // The replies to writes are held together, so their size is limited. The first value always fits.
            if class == Class::Write && returns_value(call) {
                let size = self.returned_bytes(routes, home, call)?;
                if returned_bytes.is_some_and(|bytes| bytes + size > ANSWER_BYTES) {
                    break;
                }
                returned_bytes = Some(returned_bytes.unwrap_or(0) + size);
            }

            if last_shard.is_some_and(|last| last != home.shard) {
                added_rounds += 1;
            }
            if home.is_cross_shard {
                // This command needs several shards even if it runs alone, so the span is always worth it.
                added_rounds += strict_rounds + 1;
            }
            last_shard = Some(home.shard);
            end += 1;
        }

        let break_even = match order {
            Order::Strict => strict_rounds,
            Order::Key => 0,
        };
        let saves_time = end > 1 && added_rounds > break_even;
        saves_time.then_some(Span { order, end })
    }

    /// Estimates the size of the values that a call returns, as `runs.rs` does within one shard. If this member cannot
    /// look them up, they count as `ANSWER_BYTES`, which is the limit for the whole span. `None` if the routes lack the
    /// call's shard.
    #[inline]
    fn returned_bytes(&self, routes: &Routes, home: Home, call: &Call<'_>) -> Option<usize> {
        let engine = routes.group(home.shard)?.engine();
        if home.is_cross_shard || engine.is_fed() {
            return Some(ANSWER_BYTES);
        }
        Some(engine.with(|view| value_bytes(engine, view, self.state.db, call)))
    }

    /// Runs commands that span shards. Leaves those unanswered that have to be dispatched again.
    pub(super) async fn run_span(&mut self, run: Admitted<'_>, order: Order) {
        let only_reads = run.first().entry.class == Class::Read;

        // The routes exist, because `span` has used them. Without them, it is safe to dispatch the commands again.
        let Some(routes) = self.route.routes.clone() else {
            self.unanswered = run.len();
            return;
        };
        if order == Order::Key && !only_reads {
            return self.write_in_parallel(run).await;
        }
        if only_reads {
            self.release_before_reads();
        }

        // CLIENT TRACKING registers the keys before the reads, so that it misses no change in between.
        let commands: Vec<_> = run.iter().map(|permit| (self.state.db, permit)).collect();
        let tracked = self.begin_cross_shard_reads(&routes, &commands);

        let request = CrossShardRequest {
            head: UnitHead { kind: UnitKind::Batch, proto: self.state.proto, watches: &[] },
            admission: self.state.admission(),
            commands,
            read_mode: only_reads.then(|| self.read_mode()),
            view: None,
            // This only limits commands on a whole database, and a span has none.
            buckets: ALL_BUCKETS,
            client: self.sender(run.iter()),
            // `is_ready` has checked the memory of each shard.
            needs_memory: false,
        };
        let notices = self.may_notify(Take::Nothing);
        let outcome = self.socket.meanwhile(notices, routes.run_pipeline(request, order == Order::Strict)).await;
        self.end_cross_shard_reads(tracked, outcome.as_ref().ok().map(|(_, joined)| joined));

        let answered = match outcome {
            Ok((answered, joined)) => {
                self.answer(vec![joined.reply]).await;
                answered
            }
            // `fail` arranges the retry after an outdated route or user. Writes that may have run must not be repeated.
            Err(error) if error.is_outdated() || matches!(error, ExecError::Unknown(_)) => {
                return self.fail(error, run.len()).await;
            }
            // Nothing has run. The refusal may concern only one of the shards, so the others get their chance shard by
            // shard.
            Err(_) => 0,
        };

        self.unanswered = run.len() - answered;
        if answered < FEW_READS {
            self.route.shard_by_shard = run.len();
        }
    }
}
