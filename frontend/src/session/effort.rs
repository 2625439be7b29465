//! Estimates the work of a session's commands, so that long ones leave the IO thread ([`quorate_common::offload`]).
//! Rejects requests that are too large before they have arrived.
//!
//! The executor estimates what commands do with keys. This is about the rest: parsing, permissions, encoding and server
//! commands.

use quorate_common::offload::{LARGE_BYTES, LONG_STEPS};
use quorate_common::resp::{Command, Parser};
use quorate_keyspace::error::CmdError;
use quorate_keyspace::spec::flag;
use quorate_raft::Limits;

use super::Session;
use super::socket::READ_BYTES;
use crate::dispatch::{BoxFuture, Class, Entry, Resolved, SessionOp, slices};
use crate::server::catalog_of;

/// The steps of a command and of an argument, and the number of bytes that take a step to copy into new memory.
const COMMAND_STEPS: u64 = 8;
const ARGUMENT_STEPS: u64 = 2;
const STEP_BYTES: u64 = 256;
/// The steps of a server command with a constant cost, such as INFO.
const SERVER_STEPS: u64 = 1000;
/// The steps of ending a subscription.
const SUBSCRIPTION_STEPS: u64 = 10;
/// The assumed size of an argument in a transaction, whose arguments are not counted.
const QUEUED_ARGUMENT_BYTES: usize = 12;
/// The read buffer grows to the size of a large argument once one of this many parts has arrived. An announcement takes
/// no memory.
const PROOF_PARTS: usize = 16;

/// The size of some commands.
#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    pub(super) commands: usize,
    pub(super) arguments: usize,
    pub(super) bytes: usize,
}

impl Size {
    #[inline]
    pub(super) fn add(&mut self, command: &Command) {
        self.commands += 1;
        self.arguments += command.len();
        self.bytes += command.wire_bytes();
    }

    #[inline]
    pub(super) fn steps(self) -> u64 {
        self.commands as u64 * COMMAND_STEPS + self.arguments as u64 * ARGUMENT_STEPS + self.bytes as u64 / STEP_BYTES
    }
}

impl Session {
    /// Continues on a worker of the tenant, until the session waits for the next request.
    pub(super) fn offload(&self) -> impl Future<Output = ()> + use<'_> {
        self.socket.stream.placement.move_to(self.shared.long_reads.workers())
    }

    /// Whether the session has to wait for its tenant's next turn on the IO threads.
    #[inline]
    pub(super) fn is_turn_over(&self) -> bool {
        self.shared.long_reads.workers().is_turn_over() && !self.socket.stream.placement.has_moved()
    }

    /// Boxed, to keep the future of every session small.
    pub(super) fn next_turn(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.shared.long_reads.workers().next_turn())
    }

    /// Whether the rest of a batch, which begins with this call, may take long. Charges the tenant for a server
    /// command.
    #[inline]
    pub(super) fn is_long(&self, call: &Resolved<'_>) -> bool {
        let mut steps = self.steps_of(self.batch_size);
        if let Ok(call) = call
            && call.entry.class == Class::Server
        {
            let own = self.server_steps(call.entry);
            self.shared.long_reads.workers().charge(own);
            steps = steps.saturating_add(own);
        }
        steps >= LONG_STEPS
    }

    /// The steps of commands, including their permission checks.
    #[inline]
    fn steps_of(&self, size: Size) -> u64 {
        let Some(user) = self.state.user.as_ref().filter(|user| !user.is_unrestricted()) else { return size.steps() };
        // After a change of the users, all subscriptions are checked again.
        if self.state.subscriptions != [0; 3] && self.state.users_version != self.shared.users.version() {
            return LONG_STEPS;
        }
        user.check_cost().steps(size.arguments, size.bytes).saturating_add(size.steps())
    }

    fn server_steps(&self, entry: &Entry) -> u64 {
        match entry.session_op() {
            Some(SessionOp::Reset) => self.steps_of_leaving(),
            Some(SessionOp::Unsubscribe(kind)) => self.state.subscriptions[kind as usize] as u64 * SUBSCRIPTION_STEPS,
            Some(SessionOp::Exec | SessionOp::Discard | SessionOp::Unwatch) => self.steps_of_transaction(),
            Some(_) => 0,
            None if self.state.multi.is_some() => 0,
            None => steps_of_handler(entry),
        }
    }

    fn steps_of_transaction(&self) -> u64 {
        let (commands, bytes) = self.state.multi.as_ref().map_or((0, 0), |multi| (multi.queued.len(), multi.bytes));
        let arguments = bytes / QUEUED_ARGUMENT_BYTES + self.state.watches.len();
        let handlers = self.state.multi.as_ref().map_or(0, |_| self.queued_steps);
        self.steps_of(Size { commands, arguments, bytes: bytes + self.state.watches.bytes() }).saturating_add(handlers)
    }

    /// The steps of dropping what the connection holds.
    pub(super) fn steps_of_leaving(&self) -> u64 {
        let subscriptions = self.state.subscriptions.iter().sum::<usize>() as u64 * SUBSCRIPTION_STEPS;
        let tracking = if self.state.tracking.is_some() { LONG_STEPS } else { 0 };
        self.steps_of_transaction().saturating_add(subscriptions + tracking)
    }

    /// Looks at an incomplete request. If it is too large, discards it, and returns its beginning and the reply.
    /// Otherwise makes room for a large argument, so that the buffer is not copied while it grows.
    pub(super) fn check_size(&mut self, parser: &mut Parser) -> Option<(Command, CmdError)> {
        let mut refusal = self.refusal_for_size(parser);
        if refusal.is_none() && self.must_reserve_request(parser) {
            refusal = self.reserve_request(parser).err();
        }
        if let Some(error) = refusal {
            return Some((parser.discard(&mut self.socket.stream.input), error));
        }

        if self.request_memory.stops_reading() {
            return None;
        }

        let input = &mut self.socket.stream.input;
        let missing = parser.missing(input);
        if input.len() >= LARGE_BYTES.max(missing / PROOF_PARTS) && input.capacity() - input.len() < missing {
            input.reserve(missing + 2 * READ_BYTES);
        }
        None
    }

    fn refusal_for_size(&self, parser: &Parser) -> Option<CmdError> {
        let metrics = &self.shared.metrics;
        let (bytes, memory) = parser.announced();
        // While a command runs, the local account counts a copy of its arguments. Near its limit, it closes
        // connections.
        let memory = memory.saturating_add(bytes);
        let limit = metrics.local_limit() / 4 * 3;
        if metrics.is_enforced() && limit > 0 && memory as u64 > limit {
            return Some(CmdError::new(format!(
                "ERR the command is too large for the tenant's limit of local memory: it needs at least {memory} bytes, and \
                 may use {limit}; nothing was done"
            )));
        }
        let limit = Limits::default().unit_bytes;
        // A lower `client-query-buffer-limit` closes the connection instead, as in Redis.
        if bytes <= limit || self.shared.settings.client_query_buffer_limit() <= limit {
            return None;
        }
        let beginning = parser.beginning(&self.socket.stream.input);
        let entry = catalog_of(&self.shared).of_line(&slices(&beginning))?;
        (entry.class == Class::Write).then(|| {
            CmdError::new(format!(
                "ERR the command is too large to replicate: at least {bytes} bytes, the limit is {limit}; nothing was done"
            ))
        })
    }
}

/// The steps of a server command's handler, according to its row. Nothing shows beforehand how many items a listing
/// has. Unlike in Redis, PUBSUB NUMPAT lists all patterns, to compare them with those of other members.
pub(super) fn steps_of_handler(entry: &Entry) -> u64 {
    if entry.class != Class::Server || entry.has(flag::FAST) || entry.session_op().is_some() {
        0
    } else if entry.meta.complexity != "O(1)" || entry.full_name == "pubsub|numpat" {
        LONG_STEPS
    } else if entry.concerns_client() || entry.blocks() {
        0
    } else {
        SERVER_STEPS
    }
}
