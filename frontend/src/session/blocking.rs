//! Blocking commands: BLPOP, XREAD with BLOCK and the like.
//!
//! The group's state holds the waiting call (`engine::calls`). The session only waits for the result. Meanwhile it
//! sends notices. It also keeps reading from the socket, because this is the only way to detect that a client has
//! disconnected. It parses the received data after the command.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_common::hub::Take;
use quorate_keyspace::commands::{DividedCommand, Reach};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_keyspace::{Admission, CallId, Rejection};
use quorate_raft::Pieces;
use quorate_shard::shard::calls::{CallOutcome, CallStart, Ticket};
use quorate_shard::shard::executor::{ExecError, Executor, Unit};
use quorate_shard::tenant::Retries;
use tokio::time::{Instant, sleep_until};

use super::Session;
use super::routing::reach_of;
use super::socket::IDLE_READ_BYTES;
use crate::connection::registry::Client;
use crate::dispatch::{Admitted, Class, Permit, ServerCx};

/// Effectively no limit, but safe to add to the current time.
pub(super) const LONGEST: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// The reply after CLIENT UNBLOCK ... ERROR.
pub(super) const UNBLOCKED: CmdError = CmdError::fixed("UNBLOCKED client unblocked via CLIENT UNBLOCK");

/// How a blocking command ended.
pub(super) enum End {
    Reply(Pieces),
    Timeout,
    Error(CmdError),
    /// The tenant's first split has removed this waiting call, whose keys have several slots.
    Split(Bytes),
    /// The member stops, and the call has taken nothing.
    Dismissed,
    /// A move has removed the call from its shard.
    Moved,
    Failed(ExecError),
}

impl End {
    /// Decodes the result of a call.
    fn of(reply: Pieces) -> Self {
        match Rejection::of_pieces(&reply) {
            None => Self::Reply(reply),
            Some(Rejection::Moved(_) | Rejection::Locked) => Self::Moved,
            Some(rejection @ (Rejection::UsersChanged | Rejection::Paused)) => Self::Failed(rejection.into()),
        }
    }
}

impl Session {
    /// Runs a blocking command.
    pub(super) async fn blocking_call(&mut self, call: Admitted<'_>) {
        let permit = call.first();
        // Only a read that has to wait needs the log.
        if permit.entry.class == Class::Read && !self.finds_nothing(call).await {
            return;
        }
        let proto = self.state.proto;
        let db = self.state.db;
        let client = self.client.clone();
        let group = self.route.group(&self.shared).clone();
        let Admission { user, version, .. } = self.state.admission();
        let user = user.map(<[u8]>::to_vec);
        let admission = Admission { user: user.as_deref(), version, ..Admission::DEFAULT };
        let unit = |id| Unit::admitted_call(id, proto, &admission, db, permit);
        let reads = permit.entry.class == Class::Read;
        let cached = self.begin_read(&group, std::iter::once((db, permit)));
        let shared = self.shared.clone();
        let slot = || {
            if let Reach::Slot(slot) = reach_of(&shared.groups().colocation(), &permit).0 { Some(slot) } else { None }
        };
        let owner = || slot().map(|slot| shared.groups().of_slot(slot));
        let began = Instant::now();
        let end = self.unless_closed(follow_moves(group.clone(), owner, began, &client, reads, unit)).await;
        if let Some(End::Split(waited)) = &end
            && self.has_cross_slot_calls()
        {
            self.end_read(cached, None);
            // Boxed, to keep the future of every session small.
            return Box::pin(self.divided_call(permit, DividedCommand::of_waiting(waited), Some(began))).await;
        }
        self.state.written = group.acknowledged();
        let seen = matches!(end, Some(End::Reply(_))).then_some(None);
        self.end_blocking(end).await;
        self.end_read(cached, seen);
    }

    /// Writes the reply to a blocking command. `None`: the client has gone.
    pub(super) async fn end_blocking(&mut self, end: Option<End>) {
        match end {
            None | Some(End::Dismissed) => self.state.closing = true,
            Some(End::Reply(reply)) => self.answer(reply).await,
            Some(End::Timeout) => self.out.null_array(),
            Some(End::Error(error)) => self.out.fail(&error),
            Some(End::Split(_) | End::Moved) => self.fail(ExecError::MOVED, 1).await,
            Some(End::Failed(error)) => self.fail(error, 1).await,
        }
    }

    /// Runs a read without waiting. Returns whether it has found nothing, and then drops its reply.
    async fn finds_nothing(&mut self, read: Admitted<'_>) -> bool {
        let mark = self.out.mark();
        let start = self.out.bytes().len();
        self.reads_in_pieces(read).await;
        let nothing = matches!(self.out.bytes().get(start..), Some(b"*-1\r\n" | b"_\r\n"));
        if nothing {
            self.out.truncate(mark);
        }
        nothing && !self.state.closing
    }

    /// Runs a server command that can wait as long as the client wants: WAIT.
    pub(super) async fn server_blocking_call(&mut self, permit: Permit<'_>, cx: &ServerCx<'_>) -> Result<(), CmdError> {
        let client = self.client.clone();
        let mut out = std::mem::replace(&mut self.out, ReplyBuf::muted());
        let run = async {
            let blocked = client.blocking.begin(true);
            let request = tokio::select! {
                biased;
                done = permit.run(cx, &mut out) => return done,
                request = blocked.requested() => request,
            };
            drop(blocked);
            let _ = request.done.send(true);
            // A client that is not blocked gets the present number at once.
            if request.with_error { Err(UNBLOCKED) } else { permit.run(cx, &mut out).await }
        };
        let done = self.unless_leaving(run).await;
        self.out = out;
        self.state.closing |= done.is_none();
        done.unwrap_or(Ok(()))
    }

    /// Like [`Self::unless_closed`], for work without effects: it also ends when the member stops.
    pub(super) async fn unless_leaving<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let client = self.client.clone();
        let work = async {
            tokio::select! {
                biased;
                () = client.dismissed() => None,
                done = work => Some(done),
            }
        };
        self.unless_closed(work).await.flatten()
    }

    /// Waits for a result, unless the client disconnects or is killed before.
    pub(super) async fn unless_closed<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let mailbox = self.client.mailbox.clone();
        let mut work = pin!(work);
        loop {
            let seen = self.socket.seen;
            tokio::select! {
                biased;
                // First, so that a client that has gone takes no element. Thousands may block, and send nothing.
                read = self.socket.read(IDLE_READ_BYTES) => match read {
                    // Without reading on, nobody would notice that the client disconnects.
                    Ok(true) if !self.check_query_limit(self.socket.stream.input.len()) => continue,
                    _ => break,
                },
                done = &mut work => return Some(done),
                () = mailbox.beyond(seen) => {}
            }
            let mut sending = pin!(self.socket.send_notices(self.state.proto, Take::All));
            let sent = tokio::select! {
                biased;
                // Release it now: other clients may wait for it, and this client may be slow to read.
                done = &mut work => {
                    // The reply must not interrupt a notice. A socket error shows when the reply is sent.
                    let _ = sending.await;
                    return Some(done);
                }
                sent = &mut sending => sent,
            };
            if self.client.is_killed() || sent.is_err() {
                break;
            }
        }

        // The work may be a write that has taken effect. It ends soon, because an evicted client is also dismissed.
        if self.client.is_evicted() && self.socket.owes_write_replies() { Some(work.await) } else { None }
    }
}

/// Runs a call, and proposes it to the next `owner` of its keys when they move. It keeps its timeout and what it waits
/// for.
async fn follow_moves(
    mut group: Arc<Executor>,
    owner: impl Fn() -> Option<Arc<Executor>>,
    began: Instant,
    client: &Client,
    reads: bool,
    unit: impl Fn(CallId) -> Unit,
) -> End {
    let mut waited = None::<Bytes>;
    let mut retries = Retries::default();
    loop {
        let ticket = group.engine().calls().enter(reads);
        waited.iter().for_each(|call| ticket.resume(call.clone()));
        match run(&group, &ticket, began, client, reads, &unit).await {
            End::Moved => retries = Retries::default(),
            End::Failed(error) if error == ExecError::MOVED => {}
            end => return end,
        }
        waited = ticket.call().cloned();
        drop(ticket);
        // The session dispatches a call again that has not waited yet.
        let may_go_on = waited.is_some() && retries.pause(group.write_timeout()).await;
        let Some(call) = waited.as_ref().filter(|_| may_go_on) else { return End::Failed(ExecError::MOVED) };
        let Some(next) = owner() else { return End::Split(call.clone()) };
        group = next;
    }
}

async fn run(
    group: &Executor,
    ticket: &Ticket,
    began: Instant,
    client: &Client,
    reads: bool,
    unit: impl Fn(CallId) -> Unit,
) -> End {
    let limit = match group.begin_call(ticket, &unit).await {
        Ok(CallStart::Done(reply)) => return End::of(reply),
        Ok(CallStart::Waiting(limit)) => limit,
        Err(error) => return End::Failed(error),
    };
    let blocked = client.blocking.begin(limit.is_some());
    let request = tokio::select! {
        biased;
        ended = group.end_call(ticket, &unit) => return match ended {
            Ok(reply) => reply.map_or(End::Timeout, End::of),
            Err(error) => End::Failed(error),
        },
        request = blocked.requested() => Some(request),
        () = client.dismissed() => None,
        () = sleep_until(group.timeout_of_call(began, limit.unwrap_or(LONGEST).min(LONGEST))) => None,
    };
    ticket.cancel();
    let (answer, was_moved) = match group.within_timeout(ticket.settled()).await {
        Some(CallOutcome::Done(reply)) => match End::of(vec![reply]) {
            End::Moved => (None, true),
            end => (Some(end), false),
        },
        _ => (None, false),
    };
    let with_error = request.as_ref().is_some_and(|request| request.with_error);
    if let Some(request) = request {
        let _ = request.done.send(answer.is_none());
    }
    match answer {
        Some(end) => end,
        // The group may have served the call, and this member does not know it yet. So do not reply as after a timeout,
        // which would mean that the call took nothing.
        None if !reads && !was_moved && !ticket.has_not_run() => End::Failed(ExecError::unsettled()),
        None if with_error => End::Error(UNBLOCKED),
        None if client.must_leave() => End::Dismissed,
        None => End::Timeout,
    }
}
