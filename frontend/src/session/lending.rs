//! When a session lends its connection to a pool (`plain.rs`), and how it continues when the connection returns.

use std::io::Result;
use std::sync::Arc;

use bytes::Bytes;
use quorate_keyspace::reply::Proto;
use quorate_raft::Stream;
use tokio::time::{Instant, sleep_until};

use super::socket::READ_BYTES;
use super::{Session, plain};
use crate::connection::memory::Part;
use crate::connection::pool::{Pool, Progress, Returned, Terms};
use crate::connection::state::{ReplyMode, State};
use crate::dispatch::Resolved;

/// After a pool has returned a connection without running a command, the session runs this many plain batches itself.
const BACKOFF_BATCHES: u8 = 8;

#[derive(Default)]
pub(super) struct Lending {
    /// The last pool. Keeping it saves starting its task again.
    pool: Option<Arc<Pool>>,
    /// Set if a pool could have run the last batch.
    terms: Option<Terms>,
    backoff: u8,
}

impl Lending {
    pub(super) fn is_due(&self) -> bool {
        self.terms.is_some()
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

impl Session {
    /// Decides whether to lend the connection after this batch. Clients tend to continue with similar commands.
    pub(super) fn consider_lending(&mut self, calls: &[Resolved<'_>]) {
        self.lending.terms = None;
        let strict_pipeline = self.route.strict_pipeline.take();
        let mut pipeline = plain::Pipeline::default();
        if !is_plain(&self.state)
            || self.batch_size.bytes >= READ_BYTES
            || self.client.mailbox.in_use()
            || !calls.iter().all(|call| call.as_ref().is_ok_and(|call| pipeline.add(&self.shared, call)))
        {
            return;
        }
        if self.lending.backoff > 0 {
            self.lending.backoff -= 1;
            return;
        }
        let (shared, settings) = (&self.shared, &self.shared.settings);
        let lane = self.client.id as usize % shared.pools.lanes.get_or_init(|| settings.io_threads());
        let follows_redirects = self.state.follows_redirects || shared.is_on_cluster_port(&self.client);
        let terms = Terms::new(&self.state, follows_redirects, settings.timeout(), lane);
        let can_serve = plain::is_usual(shared, &terms, &self.state)
            && match &self.route.routes {
                None => pipeline.kind != Some(plain::Kind::Reads) || !shared.groups().primary().engine().is_fed(),
                Some(routes) if strict_pipeline.is_some() => shared.pools.contention.is_high(routes),
                Some(_) => pipeline.kind != Some(plain::Kind::Scripts) && self.route.shard().is_some(),
            };
        self.lending.terms = can_serve.then_some(terms);
    }

    /// Lends the connection until it needs its session again. Call it between two requests, with empty buffers. Returns false if the
    /// connection has to be closed.
    pub(super) async fn lend(&mut self) -> Result<bool> {
        let Some(terms) = self.lending.terms.take() else { return Ok(true) };
        // A user belongs to one tenant, so a pool of the session's former tenant has other terms.
        let known = self.lending.pool.take().filter(|pool| pool.terms == terms);
        let pool = known.unwrap_or_else(|| plain::join(&self.shared, terms, &self.state));
        self.socket.stream.placement.release();
        self.client.charge(Part::Input, 0);
        let stream = std::mem::replace(&mut self.socket.stream.inner, Stream::Tls(Box::new(tokio::io::empty())));
        let (loan, mut returned) = self.lending.pool.insert(pool).lend(stream, self.client.clone());
        let (client, seen) = (&self.client, self.socket.seen);
        let idle_end = || terms.timeout.map(|timeout| client.update(|view| view.active) + timeout);
        let timed_out = async {
            while let Some(end) = idle_end().filter(|end| *end > Instant::now()) {
                sleep_until(end).await;
            }
        };
        let recall = async {
            tokio::select! {
                biased;
                () = client.mailbox.beyond(seen) => {}
                () = timed_out, if terms.timeout.is_some() => {}
            }
            loan.recall();
            std::future::pending().await
        };
        let returned = tokio::select! {
            biased;
            returned = &mut returned => returned,
            never = recall => never,
        };
        let Ok(returned) = returned else { return Ok(false) };
        let has_timed_out = returned.input.is_empty()
            && self
                .shared
                .settings
                .timeout()
                .is_some_and(|timeout| client.update(|view| view.active).elapsed() >= timeout);
        // Boxed, to keep the future of every lending session small.
        Ok(Box::pin(self.take_back(returned)).await? && !has_timed_out)
    }

    async fn take_back(&mut self, Returned { stream, input, output, partial, history }: Returned) -> Result<bool> {
        self.socket.stream.inner = stream;
        self.socket.stream.input.extend_from_slice(&input);
        self.unread = super::Unread::default();
        drop(input);
        if !history.has_run {
            self.lending.backoff = BACKOFF_BATCHES;
        }
        self.state.has_published |= history.has_published;
        if history.has_written {
            self.state.written = self.shared.groups().primary().acknowledged();
        }
        match output {
            None => {}
            Some(replies) if replies.iter().all(|piece| piece.is_empty()) => self.socket.send(&[], 0, None).await?,
            Some(replies) => {
                self.answer(replies).await;
                self.flush().await?;
                self.free_output();
            }
        }
        if !partial.is_empty() {
            Box::pin(self.complete(partial)).await?;
        }
        Ok(!history.has_ended && !self.state.closing && !self.client.must_leave())
    }

    /// Runs the commands that a pool has left out of a pipeline, and sends all its replies.
    async fn complete(&mut self, pipeline: Vec<Progress>) -> Result<()> {
        let mut batch = Vec::new();
        for progress in pipeline.into_iter().chain([Progress::Answered(Bytes::new())]) {
            match progress {
                Progress::NotRun(command) => batch.push(command),
                Progress::Answered(reply) => {
                    self.run_batch(&std::mem::take(&mut batch), None).await?;
                    // The batch may have ended early, and no reply must take the place of a missing one.
                    if self.state.closing || self.client.must_leave() {
                        break;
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
