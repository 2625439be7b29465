//! How a session refuses a command at the gate: while the data is loading, above `maxmemory`, and in a transaction that
//! cannot include it.

use quorate_common::resp::Command;
use quorate_keyspace::LEVEL;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::spec::flag;

use super::Check;
use crate::connection::state::{IdempotencyKey, Watches};
use crate::context::LOADING;
use crate::dispatch::{Admitted, Call, Class, Entry, SessionOp, slices};
use crate::server::catalog_of;
use crate::session::Session;
use crate::session::idempotency::sets_key;
use crate::session::search::drops_documents;

/// Redis allows this, and blocks all clients until the target has replied. Quorate serves other clients meanwhile, so
/// MIGRATE cannot be part of an atomic transaction.
const MIGRATE_IN_MULTI: CmdError =
    CmdError::fixed("ERR MIGRATE is not allowed in a transaction, because it waits for another server");
/// It deletes the documents in many batches. redis-py's pipelines use MULTI by default.
const DELETION_IN_MULTI: CmdError = CmdError::fixed(
    "ERR FT.DROPINDEX DD is not allowed in a transaction, because it is not atomic. Send it outside MULTI; in redis-py, use \
     pipeline(transaction=False)",
);
const MONITOR_IN_MULTI: CmdError = CmdError::fixed("ERR MONITOR isn't allowed for DENY BLOCKING client");
/// Redis' error: it treats monitors like replicas.
pub(in crate::session) const MONITORS: CmdError = CmdError::fixed("ERR Replica can't interact with the keyspace");
const JOINING: CmdError =
    CmdError::fixed("LOADING This site is still copying the data of the other sites. Use another site, or retry later");

fn may_run_while_loading(entry: &Entry) -> bool {
    entry.has(flag::LOADING) && entry.class == Class::Server
}

pub(super) fn may_run_while_joining(entry: &Entry) -> bool {
    may_run_while_loading(entry) || ["site|", "acl|", "config|"].iter().any(|name| entry.full_name.starts_with(name))
}

impl Session {
    /// Why a command is not allowed between MULTI and EXEC. Nothing may be queued while memory is exhausted, because
    /// the queue itself needs memory.
    pub(in crate::session) fn refusal_for_multi(&self, call: &Call<'_>) -> Option<CmdError> {
        let Call { entry, request, .. } = *call;
        if entry.has(flag::NO_MULTI) {
            return Some(CmdError::fixed("ERR Command not allowed inside a transaction"));
        }
        if entry.session_op() == Some(SessionOp::Monitor) {
            return Some(MONITOR_IN_MULTI);
        }
        if entry.session_op() == Some(SessionOp::Migrate) {
            return Some(MIGRATE_IN_MULTI);
        }
        if sets_key(request)
            && let Err(error) = self.shared.check_level_known()
        {
            return Some(error);
        }
        if drops_documents(call) {
            return Some(DELETION_IN_MULTI);
        }
        let may_repeat = self.state.idempotency_key.is_some() || sets_key(request);
        (!entry.ends_multi() && !may_repeat && self.memory_is_used_up()).then(|| self.memory().out_of_memory())
    }

    /// Why a command is not allowed while the data is loading. As in Redis.
    pub(in crate::session) fn refusal_while_loading(&self, entry: &Entry) -> Option<CmdError> {
        if may_run_while_loading(entry) {
            return None;
        }
        if self.gate().requires(Check::Loading) {
            return Some(LOADING);
        }

        let must_wait_for_copy = self.gate().requires(Check::FirstCopy) && !may_run_while_joining(entry);
        must_wait_for_copy.then_some(JOINING)
    }

    /// Whether a command is unknown only because this member does not know the group's feature level yet.
    pub(in crate::session) fn may_know_later(&self, request: &Command) -> bool {
        self.shared.check_level_known().is_err()
            && catalog_of(&self.shared).call(request, LEVEL).is_ok()
            && !self.shared.disables(&request[0])
    }

    /// Rejects EXEC if it needs memory and memory is exhausted.
    pub(in crate::session) fn exec_out_of_memory(&self, entry: &Entry) -> Option<CmdError> {
        let is_exec = entry.session_op() == Some(SessionOp::Exec) && self.state.idempotency_key.is_none();
        (is_exec && self.queued(flag::DENYOOM) && self.memory_is_used_up()).then(|| self.memory().out_of_memory())
    }

    /// Rejects a run of commands that may need more memory while `maxmemory` is exceeded. A run has other commands too
    /// only if it was formed below the limit.
    pub(in crate::session) fn out_of_memory(&mut self, run: Admitted<'_>) -> bool {
        if !self.memory_is_used_up() || !run.iter().all(|permit| self.flags_of(permit) & flag::DENYOOM != 0) {
            return false;
        }
        let error = self.memory().out_of_memory();
        for permit in run.iter() {
            self.out.fail(&error);
            self.shared.metrics.commands.rejected(permit.entry.index);
            self.shared.metrics.error_reply(error.text().as_bytes());
        }
        true
    }

    /// Rejects a command before it runs. This aborts an open transaction, and a rejected EXEC ends it.
    pub(in crate::session) fn refuse(&mut self, command: &Command, error: &CmdError, entry: Option<&Entry>) {
        if let Some(multi) = &mut self.state.multi {
            multi.broken = true;
        }
        if sets_key(command) {
            self.state.idempotency_key = Some(IdempotencyKey::Refused);
        }
        // A command with a wrong number of arguments is still counted under its name.
        if let Some(entry) = entry.or_else(|| catalog_of(&self.shared).of_line(&slices(command))) {
            self.shared.metrics.commands.rejected(entry.index);
        }
        let line = if command[0].eq_ignore_ascii_case(b"exec") {
            (self.state.multi, self.state.watches) = (None, Watches::default());
            format!("EXECABORT Transaction discarded because of: {}", error.reason()).into_bytes()
        } else if entry.is_none() && error.is_unknown_command() {
            // Copy the bytes unchanged, because they may be invalid UTF-8.
            CmdError::unknown_command_line(&slices(command))
        } else {
            error.text().as_bytes().to_vec()
        };
        self.shared.metrics.error_reply(&line);
        self.out.raw(b"-");
        self.out.raw(&line);
        self.out.raw(b"\r\n");
    }

    /// Closes the connection without a reply, because a web page has probably made a browser connect to this port.
    pub(in crate::session) fn hang_up(&mut self) {
        if self.shared.clients.http_requests.lock().is_due(()) {
            tracing::warn!(client = %self.client.addr, "closed the connection: HTTP request on the client port, possibly from a web page");
        }
        self.out.clear();
        self.state.closing = true;
    }
}

/// Words that begin a line of an HTTP request. GET is a Redis command, but an HTTP request continues with a Host line.
pub(in crate::session) fn is_of_http(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:")
}
