//! Takes a batch of requests from the read buffer, and finds their commands. `batch.rs` then runs them.
//!
//! The limits here bound what one client can make the member parse and hold. `effort.rs` rejects a single request that
//! is too large before it has arrived.

use quorate_common::resp::{Command, Limits, Parser};
use quorate_keyspace::error::CmdError;

use super::effort::Size;
use super::gate::Check;
use super::{SENTINEL_ITEMS, Session};
use crate::context::Port;
use crate::dispatch::{Resolved, slices};
use crate::server::catalog_of;

/// Maximum number of commands per batch, so that one client's pipeline does not block others.
const BATCH_COMMANDS: usize = 1024;
/// A batch ends with the command that reaches this size.
const BATCH_BYTES: usize = 1 << 20;
/// Maximum size of an argument on the Sentinel port. That port is often open without a password, and shares memory with
/// the data.
const SENTINEL_BULK_BYTES: usize = 1024;

/// The number of unparsed bytes in the read buffer. CLIENT LIST shows it, and `input.rs` recognizes new input by it.
#[derive(Default)]
pub(super) struct Unread {
    /// Before the current batch was taken from the buffer.
    pub(super) with_batch: usize,
    /// After the current batch was taken.
    pub(super) after_batch: usize,
}

/// The size at which a batch ends.
struct BatchLimits {
    commands: usize,
    bytes: usize,
}

impl Session {
    /// Moves complete requests from the read buffer into `batch`, until that is full. If it meets a protocol error, it
    /// returns the error's text; the requests before the error are in `batch`.
    pub(super) fn parse(&mut self, parser: &mut Parser, batch: &mut Vec<Command>) -> Option<Vec<u8>> {
        let batch_limits = self.batch_limits();
        let request_limits = self.request_limits();
        let mut size = Size::default();
        let mut protocol_error = None;

        while batch.len() < batch_limits.commands && size.bytes < batch_limits.bytes {
            let request = match parser.next(&mut self.socket.stream.input, &request_limits) {
                Ok(Some(request)) => request,
                Ok(None) => break,
                Err(error) => {
                    protocol_error = Some(error.reply());
                    break;
                }
            };
            size.add(&request);
            batch.push(request);

            // This request may be AUTH, which raises the limits for the following ones.
            if !request_limits.authenticated {
                break;
            }
        }

        self.batch_size = size;
        protocol_error
    }

    /// The size at which the next batch ends.
    #[inline]
    fn batch_limits(&self) -> BatchLimits {
        // A batch waits for the tenant's rate caps as a whole. So it is limited to a *portion*, the amount that one
        // client may take at once while others wait. The Sentinel port has no rate caps.
        let caps = &self.shared.rate_caps;
        if self.gate().requires(Check::RateCaps) {
            return BatchLimits {
                commands: BATCH_COMMANDS.min(caps.requests.portion()),
                bytes: BATCH_BYTES.min(caps.written_bytes.portion()),
            };
        }

        let commands = if self.shared.is_on_sentinel_port() { SENTINEL_ITEMS } else { BATCH_COMMANDS };
        BatchLimits { commands, bytes: BATCH_BYTES }
    }

    /// What the parser accepts in one request of this client.
    #[inline]
    fn request_limits(&self) -> Limits {
        let authenticated = self.state.user.is_some();
        match self.shared.port {
            Port::Sentinel(_) => {
                Limits { max_bulk_bytes: SENTINEL_BULK_BYTES, max_args: SENTINEL_ITEMS, authenticated }
            }
            Port::Member | Port::Tenant => Limits {
                max_bulk_bytes: self.shared.settings.proto_max_bulk_len(),
                max_args: Limits::MAX_ARGS,
                authenticated,
            },
        }
    }

    /// Replies with a protocol error, and ends the connection, because nothing shows where its next request begins.
    pub(super) fn reject_protocol_error(&mut self, error: &[u8]) {
        // An earlier command, such as QUIT, has ended the connection, so no further reply follows.
        if self.state.closing {
            return;
        }

        self.out.raw(&[b"-", error, b"\r\n"].concat());
        self.shared.metrics.error_reply(error);
        self.state.closing = true;
    }

    /// Returns whether the client exceeds `client-query-buffer-limit`, and if so, counts and logs that its connection
    /// closes.
    ///
    /// `unfinished` is the size of its incomplete request. The watched keys and the commands queued for EXEC count too.
    /// (Redis 7.0 counts only the current argument, and stores earlier ones without a limit.) An unauthenticated client
    /// never reaches the limit, because the parser rejects more than ten small arguments.
    pub(super) fn check_query_limit(&self, unfinished: usize) -> bool {
        let queued = self.state.multi.as_ref().map_or(0, |multi| multi.bytes) + self.state.watches.bytes();
        if unfinished + queued <= self.shared.settings.client_query_buffer_limit() {
            return false;
        }

        self.shared.metrics.query_limit_closed.inc();
        // Clients must not be able to flood the log.
        if self.shared.metrics.client_lines.admits() {
            tracing::warn!(
                client = %self.client.addr,
                unfinished,
                queued,
                "closed the connection: an incomplete request exceeds client-query-buffer-limit"
            );
        }
        true
    }

    /// Accounts for a request that has not arrived completely, because it takes memory too.
    pub(super) fn note_incomplete_request(&self) {
        self.client.update(|view| view.input_bytes = self.unread.after_batch as u64);

        // The request may have pushed the tenant over `maxmemory`. No command runs yet, so wake the task that evicts
        // keys.
        if let Some(router) = self.shared.ready()
            && self.shared.metrics.is_eviction_behind()
        {
            router.primary().want_room();
        }
    }

    /// Finds the command of each request, or its error. A command is unknown if the settings disable it, or if it needs
    /// a higher feature level.
    pub(super) fn resolve<'a>(&self, batch: &'a [Command]) -> impl Iterator<Item = Resolved<'a>> {
        let level = self.shared.level();
        let catalog = catalog_of(&self.shared);
        batch.iter().map(move |request| {
            if self.shared.disables(&request[0]) {
                Err(CmdError::unknown_command(&slices(request)))
            } else {
                catalog.call(request, level)
            }
        })
    }
}
