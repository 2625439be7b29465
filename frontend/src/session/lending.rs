//! When a session lends its connection to a pool (`plain.rs`), and how it continues when the connection returns.
//!
//! A connection or a command is *plain* if a pool can serve it: see [`is_plain`] and `plain/conditions.rs`. The *terms*
//! of a pool are what all its connections have in common, such as the user, the database and the protocol.
//!
//! 1. After each batch, [`Session::consider_lending`] decides whether a pool could have run it.
//! 2. If so, [`Session::lend`] hands over the stream as soon as the session is between two requests. The session's task
//!    then sleeps.
//! 3. The pool returns the connection when it meets something unusual. The session *recalls* it when a notice, a kill
//!    or the idle timeout needs the session.
//! 4. [`Session::take_back`] finishes what the pool has begun.
//!
//! Invariant: a pool runs no command that changes the connection's `State`. What the session must know of the commands
//! that a pool has run comes back as their `History`, for example whether they have written.

use std::io::Result;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_keyspace::reply::Proto;
use tokio::time::{Instant, sleep_until};

use super::parsing::Unread;
use super::plain::{self, Kind, Pipeline};
use super::socket::READ_BYTES;
use super::{CLOSING, Session};
use crate::connection::memory::Part;
use crate::connection::pool::{History, Pool, Progress, Returned, Terms};
use crate::connection::registry::Client;
use crate::connection::state::{ReplyMode, State};
use crate::dispatch::Resolved;

/// After a pool has returned a connection without running a command, the session runs this many plain batches itself.
/// Otherwise a client that alternates between plain and other commands would pay for two hand-overs each time.
const BATCHES_AFTER_FUTILE_LOAN: u8 = 8;

/// What a session remembers about lending its connection.
#[derive(Default)]
pub(super) struct Lending {
    /// The last pool. Keeping it saves starting its task again.
    pool: Option<Arc<Pool>>,
    /// Selects the pool for the next loan. Set only if a pool could have run the last batch.
    terms: Option<Terms>,
    /// How many plain batches the session still runs itself; see [`BATCHES_AFTER_FUTILE_LOAN`].
    batches_to_keep: u8,
    /// See [`History::prepaid_commands`].
    prepaid_commands: usize,
}

impl Lending {
    /// Whether the session should call [`Session::lend`] at its next chance.
    pub(super) fn is_due(&self) -> bool {
        self.terms.is_some()
    }

    /// Returns for how many of the next `commands` a pool has paid at the rate caps. They then count as spent.
    pub(super) fn spend_prepaid(&mut self, commands: usize) -> usize {
        let spent = self.prepaid_commands.min(commands);
        self.prepaid_commands -= spent;
        spent
    }
}

/// Whether the connection has no state that changes how reads and writes run.
fn is_plain(state: &State) -> bool {
    // Subscribers, monitors and tracking clients also use their mailbox, which the pool checks.
    let State {
        proto: Proto::Resp2 | Proto::Resp3,
        user: Some(_),
        idempotency_key: None,
        no_touch: false,
        multi: None,
        reply: ReplyMode::On,
        tracking: None,
        monitor: false,
        caching: false,
        read_only: false,
        // Channels, patterns and shard channels.
        subscriptions: [0, 0, 0],
        in_exec: false,
        closing: false,
        // Without `..`, so that a new field needs a decision.
        db: _,
        users_version: _,
        watches: _,
        follows_redirects: _,
        has_published: _,
        written: _,
        replica: _,
    } = state
    else {
        return false;
    };
    true
}

/// Returns once a lent connection has had no command for `timeout`. Never returns if `timeout` is `None`.
async fn until_idle_for(client: &Client, timeout: Option<Duration>) {
    let Some(timeout) = timeout else { return std::future::pending().await };

    // The pool keeps no timers, and only notes the time of each command. So the deadline may have moved during the
    // sleep.
    loop {
        let deadline = client.update(|view| view.active) + timeout;
        if deadline <= Instant::now() {
            return;
        }
        sleep_until(deadline).await;
    }
}

impl Session {
    /// Decides whether to lend the connection after the batch of `calls`. Clients tend to continue with similar
    /// commands, so the session lends it if a pool could have run this batch.
    pub(super) fn consider_lending(&mut self, calls: &[Resolved<'_>]) {
        self.lending.terms = None;
        // This guard is set if the batch had a strict span (`pipelines.rs`, which also explains *contention*). It
        // counts the batch as running until this function returns.
        let strict_pipeline = self.route.strict_pipeline.take();

        let Some(pipeline) = self.as_plain_pipeline(calls) else { return };
        if self.lending.batches_to_keep > 0 {
            self.lending.batches_to_keep -= 1;
            return;
        }

        let terms = self.pool_terms();
        if plain::pass_gate(&self.shared, &terms, &self.state).is_none() {
            return;
        }

        let suits_shards = match &self.route.routes {
            // A member without a replica forwards all reads, which only sessions do.
            None => pipeline.kind != Some(Kind::Reads) || !self.shared.groups().primary().engine().is_fed(),
            // A pool runs a strict pipeline command by command. That beats a transaction only under contention.
            Some(routes) if strict_pipeline.is_some() => self.shared.pools.contention.is_high(routes),
            // With several shards, pools run neither scripts nor commands that need more than one shard.
            Some(_) => pipeline.kind != Some(Kind::Scripts) && self.route.shard().is_some(),
        };
        if suits_shards {
            self.lending.terms = Some(terms);
        }
    }

    /// Describes the last batch if both its commands and the connection are plain.
    #[inline]
    fn as_plain_pipeline(&self, calls: &[Resolved<'_>]) -> Option<Pipeline> {
        // A pool takes only what arrives whole in one read of the socket.
        let fits_one_read = self.batch_size.bytes < READ_BYTES;
        if !is_plain(&self.state) || !fits_one_read || self.client.mailbox.in_use() {
            return None;
        }

        let mut pipeline = Pipeline::default();
        for call in calls {
            let call = call.as_ref().ok()?;
            if !pipeline.add(&self.shared, call) {
                return None;
            }
        }
        Some(pipeline)
    }

    /// The terms of the pool that this connection would join.
    #[inline]
    fn pool_terms(&self) -> Terms {
        // A pool is one task. So the clients are spread over as many pools as there are IO threads.
        let settings = &self.shared.settings;
        let lanes = self.shared.pools.lanes.get_or_init(|| settings.io_threads());
        let lane = self.client.id as usize % lanes;

        let follows_redirects = self.state.follows_redirects || self.shared.is_on_cluster_port(&self.client);
        Terms::new(&self.state, follows_redirects, settings.timeout(), lane)
    }

    /// Lends the connection until it needs its session again. Call it between two requests, with empty buffers. Returns
    /// false if the connection has to be closed.
    pub(super) async fn lend(&mut self) -> Result<bool> {
        let Some(terms) = self.lending.terms.take() else { return Ok(true) };

        // A user belongs to one tenant, so a pool of the session's former tenant has other terms.
        let last_pool = self.lending.pool.take().filter(|pool| pool.terms == terms);
        let pool = last_pool.unwrap_or_else(|| plain::join(&self.shared, terms, &self.state));

        // While the pool has the stream, the session needs no worker thread and no read buffer.
        self.socket.stream.placement.release();
        self.client.charge(Part::Input, 0);
        let stream = self.socket.take_stream();
        let history = History { written: self.state.written, ..History::default() };
        let (lent, mut returned) = self.lending.pool.insert(pool).lend(stream, self.client.clone(), history);

        // A recall only asks for the connection. It then comes back like any other, once its commands have their
        // replies.
        let client = &self.client;
        let seen_notices = self.socket.seen;
        let recall = async {
            tokio::select! {
                biased;
                // Ends at the first notice that the session has not seen yet. A kill closes the mailbox, which ends it
                // too.
                () = client.mailbox.beyond(seen_notices) => {}
                () = until_idle_for(client, terms.timeout) => {}
            }
            lent.recall();
            std::future::pending().await
        };
        let returned = tokio::select! {
            biased;
            returned = &mut returned => returned,
            never = recall => never,
        };

        // After a panic, the pool has dropped the connection.
        let Ok(returned) = returned else { return Ok(false) };

        // A request may have arrived, or the setting may have changed, since the timeout recalled the connection.
        let is_idle_for = |timeout: Duration| client.update(|view| view.active).elapsed() >= timeout;
        let has_timed_out = returned.input.is_empty() && self.shared.settings.timeout().is_some_and(is_idle_for);

        // Boxed, to keep the future of every lending session small.
        let is_open = Box::pin(self.take_back(returned)).await?;
        Ok(is_open && !has_timed_out)
    }

    /// Resumes with a connection that a pool has returned, and sends the replies that the pool has left. Returns false
    /// if the connection has to be closed.
    async fn take_back(&mut self, returned: Returned) -> Result<bool> {
        let Returned { stream, input, output, partial, history } = returned;

        // The session's loop finds the requests that have not run as new input. They are copied, because they are a
        // slice of the pool's buffer, which a slow client must not keep in memory.
        self.socket.stream.inner = stream;
        self.socket.stream.input.extend_from_slice(&input);
        self.unread = Unread::default();
        drop(input);

        if !history.has_run {
            self.lending.batches_to_keep = BATCHES_AFTER_FUTILE_LOAN;
        }
        self.lending.prepaid_commands = history.prepaid_commands;
        self.state.has_published |= history.has_published;
        // With several shards, `find_route` sets this again for the shard of each command.
        self.state.written = history.written;
        if history.has_written {
            self.socket.owe_write_replies();
        }

        match output {
            None => {}
            // The stream has taken all replies, but still buffers some, as TLS can. Sending nothing flushes it.
            Some(replies) if replies.iter().all(|piece| piece.is_empty()) => self.socket.send(&[], 0, None).await?,
            Some(replies) => {
                self.answer(replies).await;
                self.flush().await?;
                self.free_output();
            }
        }

        // With several shards, a later command of a pipeline may have run although an earlier one has not.
        if !partial.is_empty() {
            Box::pin(self.complete(partial)).await?;
        }

        self.socket.settle_write_replies();
        Ok(!history.has_ended && !self.state.closing && !self.client.must_leave())
    }

    /// Completes a pipeline of which a pool has run only some commands, because some of their shards have refused them.
    /// Runs the others, and sends all replies in the order of the requests.
    async fn complete(&mut self, pipeline: Vec<Progress>) -> Result<()> {
        // Commands that have not run are collected until the next reply is due. An empty reply at the end runs the last
        // ones.
        let mut not_run = Vec::new();
        for progress in pipeline.into_iter().chain([Progress::Answered(Bytes::new())]) {
            match progress {
                Progress::NotRun(command) => not_run.push(command),
                Progress::Answered(reply) => {
                    let batch = std::mem::take(&mut not_run);
                    let answered = self.run_batch(&batch, None).await?;

                    // The batch may have ended early, and no reply must take the place of a missing one.
                    let is_evicted = self.client.is_evicted();
                    if self.state.closing || self.client.must_leave() && !is_evicted {
                        break;
                    }
                    // An evicted client must get the replies to its later writes.
                    for _ in answered..batch.len() {
                        self.out.fail(&CLOSING);
                    }
                    self.answer(vec![reply]).await;
                }
            }
        }

        self.flush().await?;
        self.free_output();
        Ok(())
    }
}
