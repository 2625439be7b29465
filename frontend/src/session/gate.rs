//! Conditions that delay, reject or redirect a command: CLIENT PAUSE, rate caps, `maxmemory`, and
//! `follower-mode redirect`.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_common::hub::Take;
use quorate_common::metrics::Metrics;
use quorate_common::resp::Command;
use quorate_keyspace::commands::lookup_full;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::spec::{self, Group, flag};
use quorate_keyspace::{Colocation, LEVEL, View};
use smallvec::SmallVec;
use tokio::time::timeout;

use super::idempotency::sets_key;
use super::search::drops_documents;
use super::{READ_BYTES, Session};
use crate::connection::state::{IdempotencyKey, Watches};
use crate::context::LOADING;
use crate::dispatch::{Admitted, Call, Class, Entry, Permit, Resolved, SessionOp, slices};
use crate::server::catalog_of;

/// Commands that wait longer for a rate cap do not run if their client disconnects.
const PATIENCE: Duration = Duration::from_secs(1);

/// Flags of the commands that CLIENT PAUSE WRITE delays.
const MAY_CHANGE: u32 = flag::WRITE | flag::MAY_REPLICATE;
/// Redis allows this, and blocks all clients until the target has replied. Quorate serves other clients meanwhile, so
/// MIGRATE cannot be part of an atomic transaction.
const MIGRATE_IN_MULTI: CmdError =
    CmdError::fixed("ERR MIGRATE is not allowed in a transaction, because it waits for another server");
/// Every replica would need the same reply, but each builds its own index. redis-py's pipelines use MULTI by default.
const SEARCH_IN_MULTI: CmdError = CmdError::fixed(
    "ERR Search queries and FT.DROPINDEX DD are not allowed in a transaction. Send them outside MULTI; in redis-py, use \
     pipeline(transaction=False)",
);
const MONITOR_IN_MULTI: CmdError = CmdError::fixed("ERR MONITOR isn't allowed for DENY BLOCKING client");
/// Redis' error: it treats monitors like replicas.
pub(super) const MONITORS: CmdError = CmdError::fixed("ERR Replica can't interact with the keyspace");

const JOINING: CmdError =
    CmdError::fixed("LOADING This site is still copying the data of the other sites. Use another site, or retry later");

fn may_run_while_loading(entry: &Entry) -> bool {
    entry.has(flag::LOADING) && entry.class == Class::Server
}

fn may_run_while_joining(entry: &Entry) -> bool {
    may_run_while_loading(entry) || ["site|", "acl|", "config|"].iter().any(|name| entry.full_name.starts_with(name))
}

impl Session {
    /// Why a command is not allowed between MULTI and EXEC. Nothing may be queued while memory is exhausted, because
    /// the queue itself needs memory.
    pub(super) fn refusal_for_multi(&self, call: &Call<'_>) -> Option<CmdError> {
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
        let reads_index = entry.meta.group == Group::Search && entry.class == Class::Server;
        if reads_index || drops_documents(call) {
            return Some(SEARCH_IN_MULTI);
        }
        let may_repeat = self.state.idempotency_key.is_some() || sets_key(request);
        (!entry.ends_multi() && !may_repeat && self.memory_is_used_up()).then(|| self.memory().out_of_memory())
    }

    /// Why a command is not allowed while the data is loading. As in Redis.
    pub(super) fn refusal_while_loading(&self, entry: &Entry) -> Option<CmdError> {
        if may_run_while_loading(entry) {
            return None;
        }
        if !self.shared.is_loaded() {
            return Some(LOADING);
        }

        let must_wait_for_copy = self.shared.is_joining() && !may_run_while_joining(entry);
        must_wait_for_copy.then_some(JOINING)
    }

    /// Asks the leaders whether the first copy of a site is complete. Another member may have served the client
    /// already.
    pub(super) async fn see_first_copy(&mut self, call: &Resolved<'_>) {
        if call.as_ref().is_ok_and(|call| !may_run_while_joining(call.entry)) {
            let mut shards = self.shared.groups().groups();
            shards.retain(|shard| shard.engine().lacks_data());
            let requests = Vec::from_iter(shards.iter().map(|shard| shard.catch_up()));
            join_all(requests).await;
        }
    }

    /// Whether a command is unknown only because this member does not know the group's feature level yet.
    pub(super) fn may_know_later(&self, request: &Command) -> bool {
        self.shared.check_level_known().is_err()
            && catalog_of(&self.shared).call(request, LEVEL).is_ok()
            && !self.shared.disables(&request[0])
    }

    /// Whether a command with any of these flags is queued for EXEC.
    fn queued(&self, flags: u32) -> bool {
        let multi = self.state.multi.iter();
        multi.flat_map(|multi| &multi.queued).any(|queued| queued.flags & flags != 0)
    }

    /// Waits while CLIENT PAUSE delays commands. Returns false if the connection was closed meanwhile; then nothing may
    /// run.
    pub(super) async fn unpaused(&mut self, writes: bool) -> bool {
        if !self.shared.clients.has_pause() {
            return true;
        }
        let shared = self.shared.clone();
        // Otherwise paused connections would stay after their clients have gone, until no new one is accepted.
        let unpaused = self.unless_leaving(shared.clients.may_run(writes)).await;
        self.state.closing |= unpaused.is_none();
        unpaused.is_some()
    }

    /// Waits while CLIENT PAUSE delays a run. Returns false if the run must not begin: the connection has closed, or
    /// the users may have changed meanwhile. In the second case, its commands are left unanswered, so that they are
    /// checked again.
    pub(super) async fn may_begin(&mut self, run: Admitted<'_>) -> bool {
        let was_outdated = self.shared.users.is_outdated();
        if !self.unpaused(self.may_change(run)).await {
            return false;
        }
        let users = &self.shared.users;
        if users.version() != self.state.users_version || users.is_outdated() && !was_outdated {
            self.unanswered = run.len();
        }
        self.unanswered == 0
    }

    /// Waits until the tenant's caps admit a batch, or the connection has to close. Little is read meanwhile, so the
    /// client cannot run ahead.
    pub(super) async fn await_rate_caps(&mut self, calls: &[Resolved<'_>]) {
        let writes = calls.iter().flatten().filter(|call| call.entry.class == Class::Write);
        let written_bytes: usize = writes.map(|call| call.request.wire_bytes()).sum();
        let shared = self.shared.clone();
        let client = self.client.clone();
        let admitted = async {
            shared.rate_caps.requests.take(calls.len()).await;
            shared.rate_caps.written_bytes.take(written_bytes).await;
        };
        let wait = async {
            tokio::select! {
                biased;
                () = admitted => {}
                () = client.dismissed() => {}
                () = client.killed() => {}
            }
        };

        let mut wait = pin!(wait);
        let notices = self.may_notify(Take::All);
        if self.socket.meanwhile(notices, timeout(PATIENCE, &mut wait)).await.is_ok() {
            return;
        }

        // Otherwise clients that give up and retry would leave their connections and commands in the queue.
        while self.socket.stream.input.len() < READ_BYTES {
            tokio::select! {
                biased;
                () = &mut wait => return,
                read = self.socket.read(READ_BYTES) => self.state.closing |= !read.unwrap_or(false),
            }
            if self.state.closing {
                return;
            }
        }
        self.socket.meanwhile(notices, wait).await;
    }

    /// Rejects EXEC if it needs memory and memory is exhausted.
    pub(super) fn exec_out_of_memory(&self, entry: &Entry) -> Option<CmdError> {
        let is_exec = entry.session_op() == Some(SessionOp::Exec) && self.state.idempotency_key.is_none();
        (is_exec && self.queued(flag::DENYOOM) && self.memory_is_used_up()).then(|| self.memory().out_of_memory())
    }

    /// Returns the flags of a call. A script's flags depend on what it declares about itself.
    pub(super) fn flags_of(&self, permit: Permit<'_>) -> u32 {
        if !permit.entry.runs_script || !self.shared.is_loaded() {
            return permit.entry.flags;
        }
        let view = self.shared.groups().primary().engine().known(View::clone);
        view.flags_of_call(permit.keyspace(), &slices(permit.request))
    }

    /// Whether CLIENT PAUSE WRITE delays a run. EXEC counts as the commands that it runs.
    pub(super) fn may_change(&self, run: Admitted<'_>) -> bool {
        self.shared.clients.has_pause()
            && run.iter().any(|permit| {
                self.flags_of(permit) & MAY_CHANGE != 0
                    || permit.entry.session_op() == Some(SessionOp::Exec) && self.queued(MAY_CHANGE)
            })
    }

    /// Whether the client sees a cluster.
    #[inline]
    pub(super) fn redirects(&self) -> bool {
        self.shared.redirects(Some(&self.client))
    }

    /// Whether to redirect the client to the leader (`follower-mode redirect`, `cluster-client-port`, CLIENT CAPA
    /// redirect).
    pub(super) fn must_redirect(&self, run: Admitted<'_>) -> bool {
        let first = run.first();
        let group = || self.route.group(&self.shared).group();
        // Other members may not know of a move yet, and would send the client back.
        let has_master =
            || self.route.routes.is_none() || self.route.shard().is_some() && !self.route.retries.have_begun();
        (self.redirects() || self.state.follows_redirects && self.route.routes.is_none())
            && !(self.state.read_only && first.entry.class != Class::Write)
            && self.shared.is_loaded()
            && has_master()
            && !group().is_leader()
    }

    /// Replies with `-MOVED` if the client must go to the leader, which aborts an open transaction. Returns whether it
    /// did.
    pub(super) fn sends_away(&mut self, call: Admitted<'_>) -> bool {
        let sent = self.must_redirect(call) && self.redirect(call);
        if sent && let Some(multi) = &mut self.state.multi {
            multi.broken = true;
        }
        sent
    }

    fn may_need_memory(&self, call: &Call<'_>) -> bool {
        let needs_memory = call.entry.has(flag::DENYOOM) || call.entry.runs_script || self.state.multi.is_some();
        needs_memory && self.shared.is_loaded() && self.state.user.is_some()
    }

    /// Delays a command that needs memory while eviction is far behind, at most for `write-timeout`. As in Redis, it
    /// then runs.
    pub(super) async fn await_eviction(&mut self, call: &Resolved<'_>) {
        if call.as_ref().is_ok_and(|call| self.may_need_memory(call)) {
            self.route.group(&self.shared).await_room(Metrics::is_eviction_behind).await;
        }
    }

    /// Waits until this member has applied all acknowledged writes, if `maxmemory` may reject the call: a follower may
    /// be over its limit only because it has not applied a deletion yet.
    pub(super) async fn see_deletions(&mut self, call: &Resolved<'_>) {
        if !call.as_ref().is_ok_and(|call| self.may_need_memory(call)) {
            return;
        }
        let group = self.route.group(&self.shared);
        if !group.group().is_leader()
            && let Ok(revision) = group.latest_revision().await
        {
            group.until_applied(revision).await;
        }
    }

    /// Rejects a run of commands that may need more memory while `maxmemory` is exceeded. A run has other commands too
    /// only if it was formed below the limit.
    pub(super) fn out_of_memory(&mut self, run: Admitted<'_>) -> bool {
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

    pub(super) fn memory_is_used_up(&self) -> bool {
        self.memory().is_memory_used_up()
    }

    /// The metrics that account for the memory of the present command's shard.
    #[inline]
    pub(super) fn memory(&self) -> &Metrics {
        self.route.shard().map_or(&self.shared.metrics, |shard| shard.engine().memory())
    }

    /// Replies with `-MOVED` to each command that names a key. Returns false if none does, or during an election or
    /// a transfer of the leadership: then the run is forwarded, and waits for the leader. So is a run with a key under
    /// a colocation rule, because the client computes another slot for it.
    pub(super) fn redirect(&mut self, run: Admitted<'_>) -> bool {
        let group = self.route.group(&self.shared).group();
        let Some((id, leader)) = group.leader().filter(|(id, _)| *id != group.member_id()) else { return false };
        if self
            .route
            .routes
            .as_ref()
            .is_some_and(|routes| run.iter().any(|permit| is_colocated(routes.colocation(), &permit)))
        {
            return false;
        }
        let slot = |permit: Permit<'_>| {
            let args = slices(permit.request);
            let (first, _) = *spec::keys_of(permit.entry.meta, &args)?.first()?;
            Some(quorate_keyspace::slot_of(args[first]))
        };
        let keys: SmallVec<[Option<u16>; 16]> = run.iter().map(slot).collect();
        if keys.iter().all(Option::is_none) {
            return false;
        }
        for (key, permit) in keys.into_iter().zip(run.iter()) {
            self.shared.metrics.commands.rejected(permit.entry.index);
            let line = if self.redirects() {
                let address = self.shared.address_for(Some(&self.client), id, &leader.client);
                format!("MOVED {} {address}", key.unwrap_or(0))
            } else {
                format!("REDIRECT {}", leader.client)
            };
            self.out.error(&line);
            self.shared.metrics.error_reply(line.as_bytes());
        }
        true
    }

    /// Rejects a command before it runs. This aborts an open transaction, and a rejected EXEC ends it.
    pub(super) fn refuse(&mut self, command: &Command, error: &CmdError, entry: Option<&Entry>) {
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
    pub(super) fn hang_up(&mut self) {
        if self.shared.clients.http_requests.lock().is_due(()) {
            tracing::warn!(client = %self.client.addr, "closed the connection: HTTP request on the client port, possibly from a web page");
        }
        self.out.clear();
        self.state.closing = true;
    }
}

/// Whether a colocation rule decides where a call runs.
fn is_colocated(colocation: &Colocation, call: &Call<'_>) -> bool {
    if colocation.rules().is_empty() {
        return false;
    }
    let args = slices(call.request);
    let keys = match lookup_full(&args) {
        Ok((command, _)) => colocation.keys(command, &args),
        Err(_) => spec::keys_of(call.entry.meta, &args).into_iter().flatten().map(|(at, _)| args[at]).collect(),
    };
    keys.iter().any(|key| colocation.matched(key).is_some())
}

/// Words that begin a line of an HTTP request. GET is a Redis command, but an HTTP request continues with a Host line.
pub(super) fn is_of_http(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:")
}
