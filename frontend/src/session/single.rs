//! Runs one command, in any state of the connection.
//!
//! `batch.rs` sends here whatever cannot join a run: server commands, invalid or denied requests, and all commands of a
//! connection that is in a transaction, subscribes, monitors or has turned replies off. The command is refused, queued
//! for EXEC, or run.
//!
//! The order of the checks decides which error a client sees if several apply. Most conditions themselves are in
//! `gate/refusals.rs`.

use quorate_common::resp::Command;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::spec::flag;

use super::Session;
use super::gate::{self, Check, is_of_http};
use super::routing::Target;
use super::subscribe::is_confirmed;
use crate::connection::state::ReplyMode;
use crate::context::LOADING;
use crate::dispatch::{Call, Class, Resolved, SessionOp, admit_in};
use crate::tenants;

impl Session {
    /// Runs a single command, and applies CLIENT REPLY to its reply.
    pub(super) async fn run_alone(&mut self, request: &Command, call: &Resolved<'_>) {
        let before_reply = self.out.mark();
        let mode_before = self.state.reply;

        self.check_and_run(request, call).await;
        if self.unanswered > 0 {
            // The command comes up again, so it has not used up CLIENT REPLY SKIP.
            return;
        }

        // CLIENT REPLY OFF and SKIP suppress the reply. The command that turns replies on is answered, and
        // subscriptions are confirmed in any case.
        let is_silent = mode_before != ReplyMode::On && self.state.reply != ReplyMode::On;
        if is_silent && !call.as_ref().is_ok_and(is_confirmed) {
            self.out.truncate(before_reply);
        }

        self.state.reply = match (mode_before, self.state.reply) {
            // This was the command to skip.
            (ReplyMode::Skip, ReplyMode::Skip) => ReplyMode::On,
            // This was CLIENT REPLY SKIP itself.
            (_, ReplyMode::SkipNext) => ReplyMode::Skip,
            (_, mode) => mode,
        };
    }

    /// Refuses, queues or runs a command.
    async fn check_and_run(&mut self, request: &Command, resolved: &Resolved<'_>) {
        let call = match resolved {
            Ok(call) => call,
            Err(error) => return self.refuse_unresolved(request, error),
        };
        let entry = call.entry;

        // Permissions need a copy of the users that is recent enough.
        if let Err(error) = self.update_users(call).await {
            return self.refuse(request, &error, Some(entry));
        }

        // If the client's login is no longer valid, `follow_users` kills the connection, and the command gets no reply.
        let is_revoked = !self.follow_users();
        if is_revoked {
            return;
        }

        // A queued command will run in the database that the transaction has selected so far.
        let queue = self.state.multi.as_ref().filter(|_| !entry.runs_in_multi());
        let db = queue.map_or(self.state.db, |multi| multi.db);
        let admitted = match admit_in(db, self.state.user.as_deref(), std::slice::from_ref(resolved)) {
            Ok(admitted) => admitted,
            Err(_) if self.finds_newer_users().await => {
                // The newer users may permit the command, so it is dispatched again.
                self.unanswered = 1;
                return;
            }
            Err(error) => {
                self.log_denial(db, call, &entry.full_name);
                return self.refuse(request, &error, Some(entry));
            }
        };

        if let Some(error) = self.refusal_in_present_state(call) {
            return self.refuse(request, &error, Some(entry));
        }

        // Wait for the end of CLIENT PAUSE. If `may_begin` fails, the connection has closed, or the command is
        // dispatched again.
        let may_be_paused = self.gate().requires(Check::Pause) && !entry.has(flag::IGNORES_PAUSE);
        if may_be_paused && !self.may_begin(admitted).await {
            return;
        }

        // The route of a queued command does not matter: EXEC routes the transaction as a whole.
        if self.state.multi.is_some() && !entry.runs_in_multi() {
            return self.queue(admitted);
        }

        // Some commands cannot run with several shards, such as MIGRATE with keys of several slots.
        if let Target::Nowhere(error) = self.route.target.clone() {
            return self.refuse(request, &error, Some(entry));
        }

        if entry.class != Class::Server {
            return self.keyspace_run(admitted).await;
        }

        // Some server commands have keys, such as MEMORY USAGE and WATCH, so they may be redirected too. The conditions
        // of EXEC may concern any shard.
        let is_redirected = entry.session_op() != Some(SessionOp::Exec) && self.sends_away(admitted);
        if is_redirected {
            return;
        }

        // MIGRATE is the only server command that several shards may refuse because of its keys. Count such calls for
        // the operator, as `keyspace_run` does for other commands.
        if entry.session_op() == Some(SessionOp::Migrate) {
            self.note_cross_slot(admitted);
        }
        self.server_command(admitted).await;
    }

    /// Refuses a request that names no command, has the wrong number of arguments, or was too large.
    fn refuse_unresolved(&mut self, request: &Command, error: &CmdError) {
        if is_of_http(&request[0]) {
            // A web page can make a browser send HTTP to this port. The body of its request must not run as commands.
            self.hang_up();
        } else if self.may_know_later(request) {
            // This member has no state, and does not know the feature level yet. Clients retry after LOADING, but not
            // after "unknown command".
            self.refuse(request, &LOADING, None);
        } else {
            self.refuse(request, error, None);
        }
    }

    /// The error if the state of the connection or of its tenant forbids a call that the user may make.
    #[inline]
    fn refusal_in_present_state(&self, call: &Call<'_>) -> Option<CmdError> {
        let entry = call.entry;
        if let Some(error) = self.refusal_for_subscriber(entry) {
            return Some(error);
        }
        // This concerns the connection's idempotency key, not the keys of the command.
        if let Some(error) = self.refusal_for_key(call) {
            return Some(error);
        }
        if let Some(error) = tenants::refusal(&self.shared, entry) {
            return Some(error);
        }
        if self.state.monitor && entry.class != Class::Server {
            return Some(gate::MONITORS);
        }
        if let Some(error) = self.refusal_while_loading(entry) {
            return Some(error);
        }
        if self.state.multi.is_some()
            && let Some(error) = self.refusal_for_multi(call)
        {
            return Some(error);
        }
        self.exec_out_of_memory(entry)
    }
}
