//! The task of a pool. It serves all ready connections together, so that they share the fixed costs of a request.
//!
//! Sessions lend their connections to it (`lending.rs`), and `connection/pool.rs` tells it which of them have input.
//! The task works in *rounds*. A round reads each ready connection once; the commands of one such read are a
//! *pipeline*, even if there is only one. All reads then run under one lock and share the cost of `read-mode`. The
//! writes of all pipelines with a single command form one unit, as do all single scripts. The connections have no
//! buffers and no timers of their own.
//!
//! This is only a shorter way to the same handlers, permits and executor. Whenever something is unusual, the pool
//! *gives back* the connection to its session, with the requests that have not run: after another kind of command, a
//! long read, an incomplete request or a slow reader. So giving back is always safe for commands that have not run, and
//! the pool needs no retries of its own.
//!
//! | file in `plain/` | job |
//! |---|---|
//! | `conditions.rs` | which commands a pool runs, and its rule for each check of the gate |
//! | `round.rs` | reads the sockets, pays the rate caps, and sorts the commands into bundles |
//! | `reads.rs`, `writes.rs` | run a bundle on one shard |
//! | `sharded.rs` | queues the commands by shard instead, if the tenant has several |
//! | `replies.rs` | sends the replies, and records the statistics |
//!
//! Invariant: a connection travels with its pipeline, in a [`Received`], until the commands have their replies. Only
//! then does it return to the pool and is read again, so its requests keep their order.

mod conditions;
mod reads;
mod replies;
mod round;
mod sharded;
mod writes;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use quorate_common::resp::Command;
use quorate_shard::shard::executor::Executor;

use self::conditions::Passed;
pub(super) use self::conditions::{Kind, Pipeline, pass_gate};
use self::sharded::Sharded;
use super::let_others_run;
use crate::connection::pool::{Connection, Pool, Ready, Terms};
use crate::connection::state::State;
use crate::context::Shared;
use crate::dispatch::{Admitted, Call, Entry, Resolved, admit_in};

/// The cost of a connection's two system calls: reading its requests, and sending their replies. Pools count work in
/// *steps* of about 100 ns (`keyspace/src/work.rs`).
const CONNECTION_STEPS: u64 = 40;

/// Returns the pool for connections with these terms, and starts its task if it is new. `state` belongs to one such
/// connection.
pub(super) fn join(shared: &Arc<Shared>, terms: Terms, state: &State) -> Arc<Pool> {
    shared.pools.join(terms, |ready| {
        let state = State {
            proto: state.proto,
            db: state.db,
            users_version: state.users_version,
            ..State::new(state.user.clone())
        };
        let server = Arc::new(PoolServer { shared: shared.clone(), terms, state });
        spawn(server.run(ready));
    })
}

/// Starts a task that is exempt from tokio's cooperative budget. Otherwise a socket would report "not ready" after some
/// calls, and the pool would mistake its client for a slow reader.
fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    #[cfg(not(madsim))]
    let task = tokio::task::unconstrained(task);
    quorate_raft::spawn(task);
}

/// A connection, with the pipeline that it has sent in a round.
struct Received {
    connection: Box<Connection>,
    /// The bytes of the pipeline.
    input: Bytes,
    /// The number of its commands.
    commands: usize,
}

impl Received {
    /// Returns the connection to its session, which then runs the whole pipeline. None of its commands must have had an
    /// effect.
    fn give_back(self) {
        self.connection.give_back(self.input, None);
    }
}

/// Returns each of these connections to its session.
fn give_back_all(pipelines: impl IntoIterator<Item = Received>) {
    pipelines.into_iter().for_each(Received::give_back);
}

/// A [`Call`] that owns its request, so that it can move into another task.
struct Parsed {
    request: Command,
    entry: &'static Entry,
    /// The position of the command's first own argument: 1, or 2 for a subcommand.
    first_arg: usize,
}

impl Parsed {
    fn call(&self) -> Call<'_> {
        Call { request: &self.request, entry: self.entry, first_arg: self.first_arg }
    }
}

/// Borrows commands in the form that [`PoolServer::admit`] takes.
fn calls_of(commands: &[Parsed]) -> Vec<Resolved<'_>> {
    commands.iter().map(|command| Ok(command.call())).collect()
}

/// The pipelines of one or more connections that run together.
#[derive(Default)]
struct Bundle {
    pipelines: Vec<Received>,
    /// The commands of the first pipeline, then those of the second, and so on.
    commands: Vec<Parsed>,
}

impl Bundle {
    /// Moves the pipelines that meet a condition into a bundle of their own.
    fn extract(&mut self, condition: impl Fn(&Received) -> bool) -> Self {
        let Self { pipelines, commands } = std::mem::take(self);
        let mut commands = commands.into_iter();
        let mut extracted = Self::default();

        for received in pipelines {
            let target = if condition(&received) { &mut extracted } else { &mut *self };
            target.commands.extend(commands.by_ref().take(received.commands));
            target.pipelines.push(received);
        }
        extracted
    }
}

/// Serves the connections of one pool. The pool's task shares it with the tasks that wait for its units.
struct PoolServer {
    shared: Arc<Shared>,
    terms: Terms,
    /// The state that all its connections have.
    state: State,
}

impl PoolServer {
    /// Runs rounds whenever a connection is ready or a shard has answered, until no session holds the pool.
    async fn run(self: Arc<Self>, ready: Arc<Ready>) {
        let workers = self.shared.long_reads.workers();
        // The ready connections that no round has taken yet. A `Slot` holds a waiting connection; it is not the slot of
        // a key.
        let mut slots = VecDeque::new();
        let mut sharded = Sharded::new(self.clone());

        while poll_fn(|cx| ready.poll_take(&mut slots, sharded.poll_answers(cx), cx)).await {
            // Tenants take turns on the IO threads, and a pool pays for its work as sessions do.
            if workers.is_turn_over() {
                workers.next_turn().await;
            }

            // A panic closes the connections of its round, and must not leave the others without a task.
            let round = catch_unwind(AssertUnwindSafe(|| sharded.settle() + self.round(&mut slots, &mut sharded)));
            let Ok(steps) = round else {
                // The queues may be inconsistent. Dropping them closes their connections too.
                sharded = Sharded::new(self.clone());
                continue;
            };

            if steps > 0 {
                workers.charge(steps);
                let_others_run().await;
            }
        }

        self.shared.pools.forget(&self.terms);
    }

    /// Returns `None` unless the pool may run commands now. See [`pass_gate`].
    fn pass_gate(&self) -> Option<Passed> {
        pass_gate(&self.shared, &self.terms, &self.state)
    }

    /// The tenant's primary shard, which has all keys unless there are several.
    fn primary(&self) -> &Arc<Executor> {
        self.shared.groups().primary()
    }

    /// Checks the permissions of the pool's user. Returns `None` if any call is denied. The sessions then find out
    /// which.
    fn admit<'a>(&self, calls: &'a [Resolved<'a>]) -> Option<Admitted<'a>> {
        let run = admit_in(self.state.db, self.state.user.as_deref(), calls).ok()?;
        let are_all_admitted = run.len() == calls.len();
        are_all_admitted.then_some(run)
    }
}
