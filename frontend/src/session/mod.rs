//! A client connection. This file has the session's state and its loop.
//!
//! One task per connection reads the socket, parses all complete commands in its buffer, runs them in order, and writes
//! their replies.
//!
//! | term | meaning |
//! |---|---|
//! | *request* | the words of one command, as the client has sent them |
//! | *call* | a request together with its row of the command table |
//! | *batch* | the requests that the session parses at a time; their replies usually leave with one flush |
//! | *run* | adjacent calls of a batch that run together: reads share one check of the leadership, and writes one proposal |
//! | *unit* | a run of writes or of reads, encoded for the executor of its shard |
//! | *route* | the shard or shards on which a call runs (`routing.rs`) |
//! | *rate caps* | an operator's limits on a tenant's requests and written bytes per second |
//! | *gate* | says which checks, such as a pause or the rate caps, a command must pass now (`gate.rs`) |
//! | *notice* | what the server sends without a request, such as a message or an invalidation |
//! | *steps* | estimated CPU time ([`quorate_common::offload`]) |
//! | *turn* | the steps that a tenant may use on the IO threads, before its tasks wait for those of other tenants |
//! | *placement* | whether the session's task runs on an IO thread, or on one of the tenant's *workers* for long work |
//! | *local account* | counts the memory that a tenant's clients cause on this member |
//! | *charge* | sets the size of one `Part` of a connection's memory in that account, and replaces the earlier size |
//! | *fed* | this member has no usable replica of a shard, and gets only the shard's effects from another member |
//!
//! A command passes through these files:
//!
//! 1. `input.rs` waits for the client, and `parsing.rs` takes a batch from the read buffer.
//! 2. `batch.rs` divides the batch into runs, with the help of `routing.rs`, `runs.rs` and `pipelines.rs`. A command
//!    that joins no run goes through the checks of `single.rs`.
//! 3. `keyspace_commands.rs` or `server_commands.rs` runs it.
//! 4. `output.rs` sends the replies.
//!
//! While a client sends only plain reads and writes, its session lends the connection to a pool (`lending.rs`,
//! `plain.rs`).
//!
//! Invariants:
//!
//! * A run begins only when the one before it has ended. So a read sees the client's earlier writes.
//! * A session changes the keyspace only through units, and its reads run inside the executor. It looks at this
//!   member's state directly only for hints, such as the flags of a script.
//! * A session holds the output of at most one batch: the client must take the replies before the next batch runs.
//! * A session reserves memory before its buffers grow, unless the member has plenty (`reservations.rs`).
//! * No lack of memory keeps the reply to a write from a client that reads it (`write_replies.rs`).
//! * Notices wait in the client's mailbox ([`quorate_common::hub`]), and leave only between two replies: after each
//!   batch, while the client is idle, and while a command waits.

mod account;
mod batch;
mod blocking;
mod cross_slot;
mod effort;
mod gate;
mod idempotency;
mod input;
mod keyspace_commands;
mod lending;
mod listener;
mod memory;
mod merges;
mod named_limits;
#[cfg(test)]
mod notice_tests;
mod ops;
mod output;
mod parsing;
mod pipelines;
mod plain;
mod queued_queries;
mod replica;
mod reservations;
mod routing;
mod runs;
mod samples;
mod scan;
mod scripts;
mod search;
mod sentinel;
mod server_commands;
mod single;
mod socket;
#[cfg(not(madsim))]
mod socket_options;
mod subscribe;
mod tracking;
mod transaction;
mod users;
mod write_replies;

use std::sync::Arc;

use futures_util::FutureExt;
use quorate_common::memory::Reservation;
use quorate_common::offload::LONG_STEPS;
use quorate_common::resp::{Command, Parser};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::reply::ReplyBuf;
use quorate_raft::Stream;
use quorate_shard::shard::executor::ANSWER_BYTES;

use crate::connection::memory::Part;
pub use crate::connection::registry;
use crate::connection::registry::Client;
use crate::connection::state::State;
pub use crate::context::{LOADING, Shared, WritingScripts};
use effort::Size;
use input::{IDLE_AFTER, Pause};
use lending::Lending;
use listener::Open;
use memory::QueueMemory;
use parsing::Unread;
use queued_queries::QueryView;
use reservations::RequestMemory;
use routing::Route;
use search::Deletion;
use socket::Socket;

#[cfg(not(madsim))]
pub use listener::listen_locally;
pub use listener::{Listener, listen};

/// The commands of a smaller batch need less memory than the read buffer, and are not charged to the local account.
const CHARGED_BATCH_BYTES: usize = 2 << 10;
/// On the Sentinel port, the maximum number of a request's arguments, of a batch's commands and of a connection's
/// subscriptions.
const SENTINEL_ITEMS: usize = 64;
/// Maximum size of a subscription's name on the Sentinel port. The names of all its events are shorter.
const SENTINEL_NAME_BYTES: usize = 64;
/// Replies are sent once they reach this size, even in the middle of a batch.
const FLUSH_BYTES: usize = ANSWER_BYTES;
/// Maximum number of reads under one acquisition of the keyspace's lock.
const READ_COMMANDS: usize = 128;
/// A larger output buffer is freed after use.
const KEEP_OUTPUT_BYTES: usize = 64 << 10;
/// The reply to a command that is skipped, if later commands have run.
const CLOSING: CmdError = CmdError::fixed("ERR the connection is being closed, so this command has not run");

/// Everything that belongs to one connection. Most files of this folder add methods to it.
struct Session {
    /// The tenant of the port to which the client has connected.
    port: Arc<Shared>,
    /// The client's present tenant. AUTH can select another one than that of the port.
    shared: Arc<Shared>,
    /// Keeps the client in its tenant's registry, and counts it towards `maxclients`.
    registered: Option<Open>,
    socket: Socket,
    /// The part of the connection that other tasks see, for example in CLIENT LIST and CLIENT KILL.
    client: Arc<Client>,
    /// What the client's commands have set, such as the database, the user and an open transaction.
    state: State,
    /// Where the present command runs.
    route: Route,
    /// The replies that are not sent yet.
    out: ReplyBuf,
    unread: Unread,
    /// The size of the current batch.
    batch_size: Size,
    /// The steps of the server commands in the open transaction.
    queued_steps: u64,
    /// How many commands at the end of the last run have not run and have no reply, usually because their routes or
    /// permissions were out of date. `run_batch` dispatches them again.
    unanswered: usize,
    /// What the present command has done so far, if it is FT.DROPINDEX DD.
    deletion: Deletion,
    /// The view of the transaction whose queries run at present.
    query_view: Option<Box<QueryView>>,
    /// The memory of the commands that the open transaction has queued.
    queue_memory: QueueMemory,
    /// The memory of a request that arrives or runs, and that of the replies in `out` (`reservations.rs`).
    request_memory: RequestMemory,
    reply_room: Option<Reservation>,
    lending: Lending,
}

/// Serves a connection until either side closes it.
fn serve(port: Arc<Shared>, stream: Stream, open: Open) -> impl Future<Output = ()> {
    let mut session = Session::new(open.shared.clone(), stream, open.client.clone());
    session.port = port;
    session.registered = Some(open);

    let placement = session.socket.stream.placement.clone();
    let task = async move {
        // A socket error ends only this connection.
        let _ = session.run().await;
        Box::pin(session.close()).await;

        // An evicted client may still be sending, and unread input would reset the connection, which loses the replies
        // to its writes. The session's memory must not wait for that.
        if session.client.is_evicted() && session.socket.has_written() {
            let mut stream = session.socket.take_stream();
            drop(session);
            Box::pin(listener::linger(&mut stream)).await;
        }
    };

    // The placement polls the task, so that it can move the task to a worker thread for long work.
    let task = task.boxed();
    async move { placement.run(task).await }
}

impl Session {
    /// The session of a new connection. It is logged in already if its certificate names a user, or no password is
    /// required.
    fn new(shared: Arc<Shared>, stream: Stream, client: Arc<Client>) -> Self {
        let state = State::new(None);
        let login = client.login().or_else(|| shared.default_login());
        let out = ReplyBuf::new(state.proto);
        let socket = Socket::new(stream, shared.clone(), client.clone());

        let mut session = Self {
            port: shared.clone(),
            shared,
            registered: None,
            socket,
            client,
            state,
            route: Route::default(),
            out,
            unread: Unread::default(),
            batch_size: Size::default(),
            queued_steps: 0,
            unanswered: 0,
            deletion: Deletion::default(),
            query_view: None,
            queue_memory: QueueMemory::default(),
            request_memory: RequestMemory::Unreserved,
            reply_room: None,
            lending: Lending::default(),
        };
        session.log_in(login);
        session
    }

    /// Alternates between waiting without buffers and running requests, until the connection has to be closed.
    async fn run(&mut self) -> std::io::Result<()> {
        loop {
            let is_open = if let RequestMemory::Awaited(bytes) = self.request_memory {
                // Thousands of sessions may wait here, so they do that without the large state of a busy one.
                Box::pin(self.await_request_room(bytes)).await;
                !self.client.must_leave()
            } else {
                self.read(Pause::Idle).await? && self.may_become_busy().await
            };
            if !is_open {
                return Ok(());
            }

            // Boxed, so that an idle connection does not hold the state of any command.
            let is_open = Box::pin(self.run_until_idle()).await?;
            if !is_open {
                return Ok(());
            }

            if self.request_memory.stops_reading() {
                continue;
            }

            self.free_while_idle();
            if self.lending.is_due() {
                let is_open = Box::pin(self.lend()).await?;
                if !is_open {
                    return Ok(());
                }
            }
        }
    }

    /// Waits until an idle session may take the state of a busy one. Returns false if it was closed meanwhile.
    #[inline]
    async fn may_become_busy(&mut self) -> bool {
        // Thousands of sessions may wake up together, and all but a few then wait for their tenant's turn. Unless
        // memory is plentiful, they do that here, while they are still small.
        if self.is_turn_over() && !self.headroom().has_plenty() {
            self.next_turn().await;
        }

        self.socket.may_grow().await
    }

    /// Frees what only a busy connection needs. The read buffer and the output must be empty.
    #[inline]
    fn free_while_idle(&mut self) {
        self.socket.stream.free_input();
        self.free_output();
        self.client.charge(Part::Batch, 0);
        self.batch_size = Size::default();

        // An idle connection must not keep a deleted shard.
        self.route = Route::default();
    }

    /// Runs requests until the client has sent nothing for a while, a pool can take over, or the member lacks memory
    /// for the buffers. Returns false if the connection has to be closed.
    async fn run_until_idle(&mut self) -> std::io::Result<bool> {
        let mut parser = Parser::default();
        let mut batch = Vec::new();

        let mut idle_timer = std::pin::pin!(tokio::time::sleep(IDLE_AFTER));
        loop {
            self.read_ahead(&parser)?;
            let is_open = self.run_buffered_requests(&mut parser, &mut batch).await?;
            if !is_open {
                return Ok(false);
            }

            // A request that waits for memory is still whole in the read buffer, so it needs no parser meanwhile.
            if self.request_memory.stops_reading() {
                return Ok(true);
            }

            // Only between two requests can the session drop its buffers.
            let is_between_requests = self.socket.stream.input.is_empty() && parser.is_idle();
            if is_between_requests && (self.lending.is_due() || !self.headroom().has_plenty()) {
                return Ok(true);
            }

            let pause = if is_between_requests { Pause::Until(idle_timer.as_mut()) } else { Pause::WithinRequest };
            let is_open = self.read(pause).await?;
            if !is_open {
                return Ok(false);
            }

            // `read` returns without input only if the idle timer has ended.
            let has_paused = self.socket.stream.input.is_empty();
            if has_paused {
                return Ok(true);
            }
        }
    }

    /// Runs and answers all complete requests in the read buffer, batch by batch. Returns false if the connection has
    /// to be closed. `batch` is empty between two calls, and only saves allocations.
    #[inline]
    async fn run_buffered_requests(&mut self, parser: &mut Parser, batch: &mut Vec<Command>) -> std::io::Result<bool> {
        loop {
            self.unread.with_batch = self.socket.stream.input.len();
            let protocol_error = self.parse(parser, batch);
            self.unread.after_batch = self.socket.stream.input.len();

            // An incomplete request may already be too large. Its beginning then stands for it, as a batch that is
            // refused.
            let mut refusal = None;
            if batch.is_empty()
                && protocol_error.is_none()
                && let Some((beginning, error)) = self.check_size(parser)
            {
                batch.push(beginning);
                refusal = Some(error);
                self.unread.after_batch = self.socket.stream.input.len();
            }

            let was_empty = batch.is_empty();
            self.run_batch(batch, refusal).await?;
            batch.clear();

            // What remains is the parser's list of the arguments of an incomplete request, and the allocation of
            // `batch`.
            self.client.charge(Part::Batch, parser.list_bytes() + batch.capacity() * size_of::<Command>());

            // The requests before a protocol error have run, and its reply follows theirs.
            if let Some(error) = protocol_error {
                self.reject_protocol_error(&error);
            }
            self.flush().await?;
            self.socket.settle_write_replies();
            if self.state.closing || self.client.must_leave() {
                return Ok(false);
            }

            let unread_bytes = self.socket.stream.input.len();
            let needs_input = was_empty || unread_bytes == 0;
            if needs_input {
                let is_over_limit = self.check_query_limit(unread_bytes + parser.list_bytes());
                return Ok(!is_over_limit);
            }
        }
    }

    /// Ends the client's tracking, and closes the socket. The rest is freed when the session is dropped.
    async fn close(&mut self) {
        // Freeing many subscriptions or queued commands would hold up the other clients of this thread.
        if self.steps_of_leaving() >= LONG_STEPS {
            self.offload().await;
        }
        self.state.end_tracking(&self.shared.hub, &self.client).await;

        // The hub only closes the mailbox of a slow subscriber. Its session counts and logs that.
        if let Some(bytes) = self.client.mailbox.overflowed() {
            self.socket.over_output_limit(bytes);
        }

        listener::close(&mut self.socket.stream.inner).await;

        // The server dismisses clients when it stops serving their tenant. Such a client may still be sending, and
        // unread input would reset the connection, which loses replies.
        let is_dismissed = self.client.must_leave() && !self.client.is_killed();
        if is_dismissed {
            listener::linger(&mut self.socket.stream.inner).await;
        }
    }
}

/// Moves the task to the end of its thread's queue. Unlike `yield_now`, it costs no system call.
async fn let_others_run() {
    let mut has_moved = false;
    std::future::poll_fn(|cx| {
        if has_moved {
            return std::task::Poll::Ready(());
        }
        has_moved = true;
        cx.waker().wake_by_ref();
        std::task::Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn future_bytes<'a, F: Future>(_: fn(&'a mut Session) -> F) -> usize {
        size_of::<F>()
    }

    /// No reservation covers the future of a busy session, and thousands of sessions can have one while they wait for
    /// memory. If this test fails, box the future of the rare command that has grown. Clippy's lint `large_futures`
    /// finds it.
    #[test]
    fn the_state_of_a_busy_session_is_small() {
        let bytes = future_bytes(Session::run_until_idle);
        assert!(bytes <= 12 << 10, "{bytes} bytes");
    }
}
