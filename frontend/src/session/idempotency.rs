//! CLIENT IDEMPOTENCY-KEY: which command a key belongs to. The keyspace keeps the records.
//!
//! Invariant: a write whose key was refused does not run, because clients send both without waiting for the first
//! reply.

use quorate_common::resp::Command;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::spec::flag;
use quorate_keyspace::{Admission, level};

use super::Session;
use super::routing::may_block;
use super::search::drops_documents;
use crate::connection::state::IdempotencyKey;
use crate::dispatch::{Call, Class, Permit, Resolved, SessionOp};

const WAS_REFUSED: CmdError =
    CmdError::fixed("ERR the idempotency key before this command was refused, so nothing was done");
const NOT_SUPPORTED: CmdError =
    CmdError::fixed("ERR a blocking command or MIGRATE cannot have an idempotency key; nothing was done");
const NOT_ATOMIC: CmdError =
    CmdError::fixed("ERR FT.DROPINDEX DD cannot have an idempotency key, because it is not atomic; nothing was done");

/// Whether a request is CLIENT IDEMPOTENCY-KEY, valid or not.
pub(super) fn sets_key(request: &Command) -> bool {
    matches!(request.args(), [name, sub, ..] if name.eq_ignore_ascii_case(b"client") && sub.eq_ignore_ascii_case(b"idempotency-key"))
}

impl Session {
    /// Why a command cannot run with the present key.
    pub(super) fn refusal_for_key(&self, call: &Call<'_>) -> Option<CmdError> {
        let key = self.state.idempotency_key.as_ref()?;
        let op = call.entry.session_op();
        let writes = matches!(call.entry.class, Class::Write | Class::Publish) && self.state.multi.is_none();
        if op == Some(SessionOp::Migrate) || writes && may_block(call) {
            return Some(NOT_SUPPORTED);
        }
        if writes && drops_documents(call) {
            return Some(NOT_ATOMIC);
        }

        // A client that has sent both in one pipeline must retry both after `-LOADING`.
        let lacks_key = *key == IdempotencyKey::Refused && (writes || op == Some(SessionOp::Exec));
        lacks_key.then(|| self.shared.check_level_known().err().unwrap_or(WAS_REFUSED))
    }

    /// Drops the key once its command has a reply. Commands about the connection and the server leave it, and so do
    /// reads between WATCH and MULTI.
    pub(super) fn spend_key(&mut self, request: &Command, call: &Resolved<'_>) {
        use SessionOp::{Discard, Exec, Migrate, Unwatch};
        let leaves = |call: &Call<'_>| match call.entry.class {
            Class::Server => !matches!(call.entry.session_op(), Some(Exec | Discard | Migrate | Unwatch)),
            class => class == Class::Read && self.state.watches.len() > 0,
        };
        if self.state.multi.is_none() && !sets_key(request) && !call.as_ref().is_ok_and(leaves) {
            self.state.idempotency_key = None;
        }
    }

    /// The admission of commands that run through the log.
    pub(super) fn write_admission<'c>(&self, mut calls: impl Iterator<Item = Permit<'c>>) -> Admission<'_> {
        let Some(IdempotencyKey::Given(key)) = &self.state.idempotency_key else {
            // Not every script was tried as a read, which would have refused it.
            let has_no_memory = self.memory_is_used_up()
                && self.shared.level() >= level::USERS
                && calls.any(|permit| permit.entry.runs_script);
            return Admission { has_no_memory, ..self.state.admission() };
        };
        // A repetition needs no memory, so the group decides. A script cannot be tried as a read first.
        let needs_memory = |permit: Permit<'_>| permit.entry.has(flag::DENYOOM) || permit.entry.runs_script;
        let has_no_memory = self.memory_is_used_up() && calls.any(needs_memory);
        Admission { idempotency_key: Some(key), has_no_memory, ..self.state.admission() }
    }
}
