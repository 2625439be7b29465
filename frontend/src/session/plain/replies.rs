//! Sends the replies of a pool, and records the statistics of their commands.
//!
//! A pool never waits for a socket. It tries one write, and leaves the rest of the replies to the connection's session,
//! which enforces the limits for slow readers.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::{PoolServer, Received};
use crate::connection::pool::Connection;
use crate::dispatch::Admitted;
use crate::session::account::Caller;
use crate::session::{FLUSH_BYTES, KEEP_OUTPUT_BYTES};

/// When commands have ended, and how long they took. Many connections share one, which saves reading the clock for
/// each.
#[derive(Clone, Copy)]
pub(super) struct Timing {
    pub(super) now: Instant,
    pub(super) took: Duration,
}

impl Timing {
    /// The timing of commands that end now.
    #[inline]
    pub(super) fn since(began: Instant) -> Self {
        let now = Instant::now();
        Self { now, took: now - began }
    }
}

impl PoolServer {
    /// Sends the replies to `run`, which has the first commands of a pipeline. The connection stays in the pool only if
    /// these are all its commands, and the socket takes all replies.
    pub(super) fn reply(&self, received: Received, run: Admitted<'_>, replies: &[u8], timing: Timing) {
        let Received { mut connection, input, commands } = received;
        self.account(&mut connection, run, replies, timing);

        // Like slow commands, large requests and large replies have logs for the operator.
        let caller = Caller { shared: &self.shared, client: &connection.client };
        caller.note_large(run.iter().map(|permit| *permit), input.len(), replies.len());

        // Only the session checks long replies against `client-output-buffer-limit`, so the pool sends none of their
        // bytes. That setting has a limit for each class of clients, and index 0 is the class `normal`.
        let needs_check =
            replies.len() > KEEP_OUTPUT_BYTES && self.shared.settings.client_output_buffer_limits()[0].hard_bytes > 0;

        // An error holds the number of bytes that the stream has taken. That can be all of them, if only its flush is
        // missing.
        let sent = if needs_check {
            Err(0)
        } else {
            self.shared.metrics.socket_writes.inc();
            connection.send(replies)
        };

        let unsent = match sent {
            Ok(()) => {
                connection.client.count_output(&self.shared.metrics, replies.len());
                None
            }
            Err(sent_bytes) => {
                connection.client.count_output(&self.shared.metrics, sent_bytes);
                Some(vec![Bytes::copy_from_slice(&replies[sent_bytes..])])
            }
        };

        let is_complete = unsent.is_none() && run.len() == commands;
        if is_complete {
            connection.resume();
        } else {
            connection.give_back(input_after(&input, run), unsent);
        }
    }

    /// Like [`PoolServer::reply`], for replies that the log has returned in pieces. Leaves long ones to the session,
    /// without a copy.
    pub(super) fn reply_in_pieces(&self, mut received: Received, run: Admitted<'_>, replies: &[Bytes], timing: Timing) {
        let reply_bytes: usize = replies.iter().map(Bytes::len).sum();
        if reply_bytes < FLUSH_BYTES {
            return match replies {
                [whole] => self.reply(received, run, whole, timing),
                pieces => self.reply(received, run, &pieces.concat(), timing),
            };
        }

        // Long replies are not searched for errors to count.
        self.account(&mut received.connection, run, &[], timing);
        let caller = Caller { shared: &self.shared, client: &received.connection.client };
        caller.note_large(run.iter().map(|permit| *permit), received.input.len(), reply_bytes);

        received.connection.give_back(input_after(&received.input, run), Some(replies.to_vec()));
    }

    /// Records commands that have run, as their session would: in the statistics, and for CLIENT LIST and the idle
    /// timeout.
    pub(super) fn account(&self, connection: &mut Connection, run: Admitted<'_>, replies: &[u8], timing: Timing) {
        let caller = Caller { shared: &self.shared, client: &connection.client };
        caller.account(self.state.db, run, timing.took, replies);

        let last = run.range(run.len() - 1..run.len()).first().entry;
        connection.client.update(|view| {
            view.active = timing.now;
            view.last_command = &last.full_name;
        });

        let history = &mut connection.history;
        history.has_run = true;
        history.prepaid_commands = history.prepaid_commands.saturating_sub(run.len());
        self.shared.metrics.pooled.add(run.len() as u64);
    }
}

/// The requests in `input` that follow those of `run`.
fn input_after(input: &Bytes, run: Admitted<'_>) -> Bytes {
    let run_bytes: usize = run.iter().map(|permit| permit.request.wire_bytes()).sum();
    input.slice(run_bytes..)
}
