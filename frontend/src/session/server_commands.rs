//! Runs a server command, which is any command that the keyspace does not run. `single.rs` has checked it.
//!
//! | kind | example | runs in |
//! |---|---|---|
//! | changes how the session works | MULTI, SUBSCRIBE | `ops.rs` |
//! | reads a search index | FT.SEARCH | `search.rs` |
//! | concerns the calling connection | CLIENT SETNAME | a handler that gets the connection's state |
//! | needs the latest keys | MEMORY USAGE | a handler on the leader of the shard |
//! | any other | INFO | a handler on this member |
//!
//! The handlers are in `crate::server`.

use futures_util::future::join_all;
use quorate_common::config::ReadMode;
use quorate_common::hub::Take;
use quorate_keyspace::error::{CmdError, ErrorCode};
use quorate_keyspace::reply::LARGEST;
use quorate_keyspace::spec::flag;
use tokio::time::Instant;

use super::{FLUSH_BYTES, Session};
use crate::dispatch::{Admitted, ClientCx, Entry, Permit, Place, ServerCx, SessionOp};

/// Maximum size of the reply to a subcommand, as of CLIENT or COMMAND, on the Sentinel port for a client without a
/// password.
const SENTINEL_REPLY_BYTES: usize = 64 << 10;

/// The result of asking the leader to run a command.
#[derive(PartialEq, Eq)]
enum Asked {
    /// Another member leads, and its reply is in the output.
    Answered,
    /// This member has confirmed that it leads, and has to run the command itself.
    LeadsItself,
}

impl Session {
    /// Runs one server command, replies to it, and records its statistics.
    pub(super) async fn server_command(&mut self, call: Admitted<'_>) {
        let began = Instant::now();
        let replies_start = self.out.bytes().len();
        let before_reply = self.out.mark();
        let permit = call.first();

        let done = match permit.entry.session_op() {
            Some(op) => self.session_op(op, permit).await,
            None if permit.entry.concerns_client() => self.run_client_handler(permit).await,
            None => {
                // A few server commands read keys, such as MEMORY USAGE.
                let reads_keys = permit.place() == Place::Leader && self.shared.is_loaded();
                let calls = std::iter::once((self.state.db, permit));
                let tracked = if reads_keys { self.begin_read(self.route.group(&self.shared), calls) } else { None };

                let done = self.run_server_handler(permit).await;
                self.end_read(tracked, done.is_ok().then_some(None));
                done
            }
        };

        // On the Sentinel port, `fails_like_a_sentinel` closes the connection instead of replying with LOADING or
        // CLUSTERDOWN. Clients then try the next Sentinel.
        if let Err(error) = done {
            // The handler may have begun a reply.
            self.out.truncate(before_reply);
            if permit.entry.session_op() == Some(SessionOp::Exec) {
                // EXEC does its own retries, and must not be dispatched again.
                self.out.fail(&error);
            } else if !self.fails_like_a_sentinel(&error) {
                self.fail(error, 1).await;
            }

            // The command will be dispatched again, and is counted then.
            if self.unanswered > 0 {
                return;
            }
        }

        // The reply to SUBSCRIBE, CLIENT TRACKING and the like promises that the client misses nothing. So each shard
        // of which this member has no replica must first know which effects to send here.
        if let Some(router) = self.shared.ready() {
            if self.route.routes.is_some() {
                let shards = router.groups();
                let waits: Vec<_> = shards.iter().map(|shard| shard.await_interests()).collect();
                Box::pin(join_all(waits)).await;
            } else {
                router.primary().await_interests().await;
            }
        }

        // A flush charges the output too, but EXEC collects the replies of many commands before its first flush.
        self.charge_output();

        // The command may have flushed the output.
        let replies_start = replies_start.min(self.out.bytes().len());
        self.account(call, began, replies_start);
    }

    /// Runs a handler that reads or changes the state of this connection.
    #[inline]
    async fn run_client_handler(&mut self, permit: Permit<'_>) -> Result<(), CmdError> {
        // CLIENT INFO must show the effects of the earlier commands of its batch.
        self.show_state(Some(&permit.entry.full_name), self.unread.with_batch);

        let limit = self.bound_reply(permit.entry);
        let done = permit
            .run_for(&mut ClientCx {
                shared: &self.shared,
                client: &self.client,
                request: permit.request,
                state: &mut self.state,
                out: &mut self.out,
            })
            .await;
        self.end_bound(limit).and(done)
    }

    /// Runs a handler on this member, or on the leader if it needs the latest keys.
    async fn run_server_handler(&mut self, permit: Permit<'_>) -> Result<(), CmdError> {
        let reads_keys = permit.place() == Place::Leader && self.shared.is_loaded();
        if !reads_keys {
            return self.run_handler_here(permit).await;
        }

        loop {
            // What the handler reads counts only if the replica stays intact from here on. `trust` notes its state, for
            // `holds`.
            let engine = self.route.group(&self.shared).engine().clone();
            let trust = engine.integrity().trust();
            let before_reply = self.out.mark();

            if self.asks_leader() && self.ask_leader(permit).await? == Asked::Answered {
                return Ok(());
            }

            let done = self.run_handler_here(permit).await;
            if engine.integrity().holds(trust) {
                return done;
            }

            // The replica was damaged meanwhile, so another member has to answer.
            self.out.truncate(before_reply);
        }
    }

    /// Whether server commands that read keys run on the leader. They do unless the client accepts local reads, and
    /// this member has an intact replica.
    pub(super) fn asks_leader(&self) -> bool {
        if self.read_mode() != ReadMode::Local {
            return true;
        }
        if !self.shared.is_loaded() {
            return false;
        }

        let engine = self.route.group(&self.shared).engine();
        engine.is_fed() || engine.integrity().is_damaged()
    }

    /// Sends a command to the leader of its shard.
    async fn ask_leader(&mut self, permit: Permit<'_>) -> Result<Asked, CmdError> {
        let shard = self.route.group(&self.shared);
        let Some(reply) = shard.run_on_leader(self.state.proto, self.state.db, permit.request.args()).await? else {
            return Ok(Asked::LeadsItself);
        };

        // The key has left that shard. As an error, this makes the session dispatch the command again.
        if let Some(ErrorCode::TryAgain(_)) = CmdError::of_reply(&reply).as_ref().map(CmdError::code) {
            return Err(CmdError::KEYS_MOVING);
        }

        self.out.raw(&reply);
        Ok(Asked::Answered)
    }

    /// Runs a handler on this member, and sends notices while it waits.
    async fn run_handler_here(&mut self, permit: Permit<'_>) -> Result<(), CmdError> {
        // INFO and others report this member's state. A follower may have acknowledged writes that it has not applied
        // yet, so wait for those. Commands with the flag `FAST`, such as PING, do not wait.
        if self.shared.is_loaded() && !permit.entry.has(flag::FAST) {
            for shard in self.shared.groups().groups() {
                shard.until_applied(shard.acknowledged()).await;
            }
        }

        // The context borrows clones, because the session itself is borrowed mutably while the handler runs.
        let shared = self.shared.clone();
        let client = self.client.clone();
        let shard = self.route.shard().cloned();
        let cx = ServerCx::new(&shared, Some(&client), self.state.db, &permit).in_shard(shard.as_ref());

        let notices = self.may_notify(Take::All);
        let limit = self.bound_reply(permit.entry);
        let may_wait = permit.entry.blocks() && !self.state.in_exec;
        let done = if may_wait {
            self.server_blocking_call(permit, &cx).await
        } else {
            self.socket.meanwhile(notices, permit.run(&cx, &mut self.out)).await
        };
        self.end_bound(limit).and(done)
    }

    /// Limits the size of the next reply. It could be huge, because some commands add a long part for each argument or
    /// connection. Returns the limit, which the caller must pass to [`Session::end_bound`].
    pub(super) fn bound_reply(&mut self, entry: &Entry) -> usize {
        let is_anonymous_subcommand = entry.is_sub && self.shared.is_anonymous(&self.client);
        let limit = if is_anonymous_subcommand { SENTINEL_REPLY_BYTES } else { LARGEST };

        // A member that lacks memory still sends short replies, so that operators can look at it.
        let room = self.shared.metrics.local.room_on_member().max(FLUSH_BYTES);
        let limit = limit.min(room);

        self.out.bound(self.out.written().saturating_add(limit));
        limit
    }

    /// Lifts the limit of [`Session::bound_reply`]. Returns an error if the reply has exceeded it.
    pub(super) fn end_bound(&mut self, limit: usize) -> Result<(), CmdError> {
        self.out.bound(usize::MAX);
        match self.out.take_overflow() {
            None => Ok(()),
            Some(_) => Err(CmdError::reply_too_large(limit)),
        }
    }
}
