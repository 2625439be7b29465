//! Requests to the leader, and the leader's answers. [`wire`] has their encoding.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_common::config::ReadMode;
use quorate_common::memory::Limit;
use quorate_common::metrics::waits::Cause;
use quorate_common::offload::LARGE_BYTES;
use quorate_keyspace::Excess;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::level::SCRIPTS;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_raft::{AnswerSize, BoxFuture, CallError, Chain, MemberId};
use tokio::time::Instant;

use super::error::{ExecError, Refusal};
use super::listings::AwaitedLocks;
use super::reads::{Reads, reads_of_unit};
use super::wire::{self, Encoded, Request, Response};
use super::{Attempt, Executor, Exporter, OnLock, ReadReplies, Searcher};

/// The transport needs a timeout, but the executor decides when a request is overdue.
pub(in crate::shard) const NO_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Runs a forwarded server command on the leader ([`Request::Server`]). The frontend implements it.
pub trait ServerCommandRunner: Send + Sync + 'static {
    /// Runs the command and returns its reply.
    fn run(&self, proto: Proto, db: u16, args: Vec<Bytes>) -> BoxFuture<Bytes>;
    /// Closes the connections that exceed `maxmemory-clients`, so that their buffers evict no key. Returns whether it
    /// did.
    fn evict_clients(&self) -> bool {
        false
    }
}

impl Executor {
    /// Starts to answer other members. `runner` runs the server commands that they forward.
    pub fn set_command_runner(self: &Arc<Self>, runner: Arc<dyn ServerCommandRunner>) {
        self.group.serve((Arc::downgrade(self), runner), |(executor, runner), from, request| async move {
            match (executor.upgrade(), request) {
                (Some(executor), Ok(Encoded(request))) => {
                    Executor::answer_encoded(executor, from, request, runner).await
                }
                _ => Response::NotLeader,
            }
        });
        self.serve_feeds();
    }

    /// Sends a request to another member, and waits until that stops leading or becomes unreachable. If the reply is
    /// lost, a read can be retried. The outcome of a write is unknown, so this waits for its reply until
    /// `response_grace` ends.
    pub(super) async fn ask(
        &self,
        leader: MemberId,
        request: Chain,
        deadline: Instant,
        response_grace: Option<impl Future<Output = ()>>,
    ) -> Attempt<ReadReplies> {
        let is_write = response_grace.is_some();
        let limit = self.node.largest_call();
        if request.size() > limit {
            return Attempt::Done(Err(ExecError::invalid(format!(
                "the command is too large to forward to the leader: {} bytes, the limit is {limit}",
                request.size()
            ))));
        }
        self.metrics.proxied.inc();
        let _wait = self.metrics.waits.begin(Cause::Leader);
        let mut over = std::pin::pin!(async {
            let why = tokio::select! {
                biased;
                why = self.group.lost(leader) => why,
                () = self.overdue(deadline) => "no response in time".to_owned(),
            };
            // Also after a timeout: if this member was paused, the response may be waiting in its socket.
            if let Some(response_grace) = response_grace {
                response_grace.await;
            }
            why
        });
        let _turn = tokio::select! {
            biased;
            turn = self.forwarded.acquire() => turn,
            _ = &mut over => return Attempt::Again,
        };

        // A write has taken effect when its reply arrives, so this member accepts that reply however little memory it
        // has.
        let size = if is_write { AnswerSize::Any } else { AnswerSize::Limited };
        match self
            .node
            .call_for_client(leader, self.group.service(wire::SERVICE), request, NO_TIMEOUT, size, over)
            .await
        {
            Ok(answer) => match Response::decode(answer) {
                Ok(Response::Done { answered, revision, replies }) => {
                    self.engine.raise_floor(revision);
                    Attempt::Done(Ok(ReadReplies { commands: answered, replies, revision: Some(revision) }))
                }
                Ok(Response::NotLeader) => Attempt::Again,
                Ok(Response::Refused(line)) => {
                    Attempt::Done(Err(ExecError::NotDone(Refusal::of(&CmdError::new(line)))))
                }
                Ok(Response::Unknown(line)) => Attempt::Done(Err(ExecError::Unknown(line))),
                Err(malformed) if is_write => Attempt::Done(Err(ExecError::unknown(&malformed.to_string()))),
                Err(_) => Attempt::Again,
            },
            Err(CallError::NotSent(_)) => Attempt::Again,
            Err(CallError::Unknown(why)) if is_write => Attempt::Done(Err(ExecError::unknown(&why))),
            Err(error) if error.lacks_memory() => Attempt::Done(Err(self.lacks_reply_memory(Limit::Member))),
            Err(CallError::Unknown(_)) => Attempt::Again,
        }
    }

    /// Decodes and answers a request: a large one on the tenant's workers.
    async fn answer_encoded(
        self: Arc<Self>,
        from: MemberId,
        request: Bytes,
        runner: Arc<dyn ServerCommandRunner>,
    ) -> Response {
        let workers = self.long_reads.workers();
        let is_large = request.len() >= LARGE_BYTES;
        let decoded = if is_large {
            Box::pin(workers.run(async move { Request::decode(request) })).await
        } else {
            Request::decode(request)
        };
        let request = match decoded {
            Ok(request) => request,
            Err(malformed) => return Response::Refused(ExecError::invalid(malformed).to_string()),
        };
        if matches!(request, Request::Read { .. } | Request::Reads(..) | Request::FastReads(..))
            && workers.is_turn_over()
        {
            workers.next_turn().await;
        }
        let trust = self.engine.integrity().trust();
        let reads_state = !matches!(request, Request::Write(_) | Request::SharedWrite(_) | Request::Level);
        let reads_keys = matches!(request, Request::Read { .. } | Request::Search { .. });

        // The runner moves server commands itself.
        let mut response = if is_large && !matches!(request, Request::Server { .. }) {
            let executor = self.clone();
            Box::pin(workers.run(async move { executor.answer(from, request, &*runner).await })).await
        } else {
            self.answer(from, request, &*runner).await
        };
        let undisputed = self.check_undisputed();
        if reads_state && !self.engine.integrity().holds(trust) {
            return Response::NotLeader;
        }
        if let Response::Done { replies, .. } = &mut response {
            if reads_keys && let Err(disputed) = undisputed {
                return Response::Refused(disputed.to_string());
            }
            self.metrics.local.charge_pieces(replies);
        }
        response
    }

    /// Answers another member with a single attempt; the caller decides about retries.
    async fn answer(&self, from: MemberId, request: Request, runner: &dyn ServerCommandRunner) -> Response {
        if request != Request::Level && !self.group.is_leader() {
            return Response::NotLeader;
        }
        if matches!(request, Request::Write(_) | Request::ReadIndex(_)) {
            self.group.note_clients_of(from);
        }
        let on_lock = if matches!(request, Request::SharedWrite(_)) { OnLock::Reject } else { OnLock::Wait };
        let deadline = self.deadline();
        if let Request::ReadIndex(mode) | Request::Reads(mode, _) | Request::FastReads(mode, _) = request
            && let Some(failure) = self.confirm_leadership(mode, deadline).await
        {
            return respond(failure, Response::done);
        }

        // All but the most common requests are boxed, to keep their future small.
        match request {
            Request::ReadIndex(_) => self.state_read_index(),
            Request::Level => self.state_level(),
            Request::Calls { owner, seen, is_relayed } => self.state_calls(owner, seen, is_relayed),
            Request::Position => Box::pin(self.state_position()).await,
            Request::Write(unit) | Request::SharedWrite(unit) => {
                let response = respond(self.write_here(unit, on_lock, deadline).await, Response::done);
                // The state may have been dropped since the write.
                let revision = self.revision().max(self.engine.applied());
                // Members of earlier builds do not know revisions.
                if self.engine.level() >= SCRIPTS { response.at(revision) } else { response }
            }
            Request::Read { unit, quorum, revision, no_memory } => {
                let mode = if quorum { ReadMode::Quorum } else { ReadMode::Lease };
                if AwaitedLocks::of(mode, &unit) == AwaitedLocks::AllPresent
                    && let Some(failure) = Box::pin(self.pass_present_locks(mode, deadline)).await
                {
                    return respond(failure, Response::done);
                }
                Box::pin(self.until_readable(&unit)).await;

                let seen = if revision { self.revision() } else { 0 };
                let mut out = ReplyBuf::new(Proto::Resp2);
                let mut reads = Reads { mode, deadline: Some(deadline), ..reads_of_unit(&unit, !no_memory, &mut out) };
                let attempt = Box::pin(self.read_here(&mut reads)).await;
                drop(reads);
                respond(attempt, |ReadReplies { commands, replies, .. }| {
                    let replies = if replies.is_empty() { vec![out.take()] } else { replies };
                    Response::Done { answered: commands, revision: seen, replies }
                })
            }
            Request::Reads(_, units) | Request::FastReads(_, units) => self.answer_read_batch(units).await,
            Request::Evict { seen, bytes } => {
                respond(Box::pin(self.evict_here(seen, Excess::Bytes(bytes), deadline)).await, Response::done)
            }
            Request::EvictDocuments { seen, count } => {
                respond(Box::pin(self.evict_here(seen, Excess::Documents(count), deadline)).await, Response::done)
            }
            Request::Users(mode) => respond(Box::pin(self.users_here(mode, deadline)).await, Response::done),
            Request::Revisions(keys) => respond(Box::pin(self.revisions_here(&keys, deadline)).await, Response::done),
            Request::Portables { db, keys } => {
                respond(Box::pin(Exporter::of(self).portables_here(db, &keys, deadline)).await, Response::done)
            }
            Request::Receipt { receipt, wanted, wait_ms } => {
                respond(Box::pin(self.receipt_here(receipt, wanted, wait_ms, deadline)).await, Response::done)
            }
            Request::Link(query) => respond(Box::pin(self.query_link_here(&query, deadline)).await, Response::done),
            Request::Compare(query) => respond(Box::pin(self.compare_here(query, deadline)).await, Response::done),
            Request::Search { quorum, timeout_ms, user, args } => {
                let mode = if quorum { ReadMode::Quorum } else { ReadMode::Lease };
                let time_left = Duration::from_millis(timeout_ms.into());
                respond(
                    Box::pin(Searcher::of(self).search_for_peer(mode, time_left, user.as_deref(), &args)).await,
                    Response::done,
                )
            }
            Request::View(request) => {
                respond(Box::pin(self.answer_view_request(from, request)).await, |answer| Response::Done {
                    answered: answer.commands,
                    revision: answer.revision.unwrap_or(0),
                    replies: answer.replies,
                })
            }
            Request::Server { proto, db, args } => match Box::pin(self.barrier(deadline)).await {
                Some(failure) => respond(failure, Response::done),
                None => Response::done(runner.run(proto, db, args).await),
            },
        }
    }
}

fn respond<T>(attempt: Attempt<T>, done: impl FnOnce(T) -> Response) -> Response {
    match attempt {
        Attempt::Done(Ok(result)) => done(result),
        Attempt::Done(Err(ExecError::NotDone(refusal))) => Response::Refused(refusal.to_string()),
        Attempt::Done(Err(ExecError::Unknown(line))) => Response::Unknown(line),
        Attempt::Again => Response::NotLeader,
    }
}
