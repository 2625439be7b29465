//! Statistics about executed commands: calls, time, errors, and the slow log.
//!
//! Invariants: this never changes a reply, and no secret reaches the slow log.

use std::borrow::Cow;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use memchr::memmem::Finder;
use quorate_common::metrics::slowlog::SlowLog;
use quorate_common::resp::split_replies;
use quorate_keyspace::Colocation;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::spec::flag;
use tokio::time::Instant;

use super::Session;
use super::routing::may_block;
use crate::connection::registry::Client;
use crate::context::Shared;
use crate::dispatch::{Admitted, Call, Permit, slices};

/// Finds an error that follows another reply, or bytes of a value that look like one.
static LATER_ERROR: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(b"\r\n-"));

/// The client whose commands have run.
pub(super) struct Caller<'a> {
    pub(super) shared: &'a Shared,
    pub(super) client: &'a Client,
}

impl Session {
    pub(super) fn caller(&self) -> Caller<'_> {
        Caller { shared: &self.shared, client: &self.client }
    }

    /// Records a run whose replies begin at `start`. A large run has already sent some of them.
    pub(super) fn account(&self, run: Admitted<'_>, began: Instant, start: usize) {
        self.caller().account(self.state.db, run, began.elapsed(), self.out.bytes().get(start..).unwrap_or_default());
    }
}

impl Caller<'_> {
    /// Records a run of commands: calls, time, errors and slow commands.
    pub(super) fn account(&self, db: u16, run: Admitted<'_>, took: Duration, replies: &[u8]) {
        let metrics = &self.shared.metrics;
        let nanos = took.as_nanos() as u64 / run.len() as u64;
        if took >= Duration::from_millis(1) {
            metrics.latency.record("command", took.as_millis() as u64, self.shared.env.wall_ms() / 1000);
        }
        self.client.commands.add(run.len() as u64);
        self.note_slow(run.iter(), took);
        if metrics.usage.is_watched() {
            self.count_keys(db, run);
        }
        let others = run.iter().filter(|permit| !permit.entry.runs_script && !may_block(permit));
        self.show_to_monitors(others.map(|permit| (db, permit)));
        let mut index = run.first().entry.index;
        let mut same = 0;
        for permit in run.iter() {
            if permit.entry.index != index {
                metrics.commands.called(index, same, nanos * same);
                (index, same) = (permit.entry.index, 0);
            }
            same += 1;
        }
        metrics.commands.called(index, same, nanos * same);
        // Split the replies only if there may be an error.
        if CmdError::is_in(replies) || run.len() > 1 && LATER_ERROR.find(replies).is_some() {
            for (reply, permit) in split_replies(replies).zip(run.iter()) {
                if let Some(line) = reply.strip_prefix(b"-") {
                    metrics.commands.failed(permit.entry.index);
                    metrics.error_reply(line);
                }
            }
        }
    }

    /// Counts the first keys of some commands, for the dashboard.
    #[cold]
    fn count_keys(&self, db: u16, run: Admitted<'_>) {
        let usage = &self.shared.metrics.usage;
        for call in run.iter().filter(|_| usage.takes_sample()) {
            let Some(command) = call.entry.keyspace_row() else { continue };
            Colocation::default().keys(command, &slices(call.request)).first().inspect(|key| usage.count(db, key));
        }
    }

    /// MONITOR: shows commands that have run, each with its database.
    pub(super) fn show_to_monitors<'c>(&self, run: impl Iterator<Item = (u16, Permit<'c>)>) {
        if !self.shared.hub.is_monitored() {
            return;
        }
        let now_us = self.shared.env.wall_us();
        // Redis shows scripts despite their flag, which only means that it shows them before they run.
        let is_hidden = |call: &Call<'_>| call.entry.has(flag::SKIP_MONITOR | flag::ADMIN) && !call.entry.runs_script;
        for (db, permit) in run.filter(|(_, permit)| !is_hidden(permit)) {
            self.shared.hub.show_command(now_us, db, self.client.addr, &redacted(&permit));
        }
    }

    /// Adds a slow run or transaction to the slow log.
    pub(super) fn note_slow<'c>(&self, run: impl Iterator<Item = Permit<'c>> + Clone, took: Duration) {
        let slowlog = &self.shared.metrics.slowlog;
        let took_us = took.as_micros() as u64;
        if slowlog.wants(took_us) {
            self.log(slowlog, took_us, run.map(|permit| *permit));
        }
    }

    /// Adds large requests and replies to their logs. No request is larger than `input_bytes`.
    #[inline]
    pub(super) fn note_large<'c>(
        &self,
        run: impl Iterator<Item = Call<'c>> + Clone,
        input_bytes: usize,
        reply_bytes: usize,
    ) {
        let requests = &self.shared.metrics.large_requests;
        let replies = &self.shared.metrics.large_replies;
        if requests.wants(input_bytes as u64) {
            for call in run.clone().filter(|call| requests.wants(call.request.wire_bytes() as u64)) {
                self.log(requests, call.request.wire_bytes() as u64, [call].into_iter());
            }
        }
        if replies.wants(reply_bytes as u64) {
            self.log(replies, reply_bytes as u64, run);
        }
    }

    /// Commands that are measured together get one entry, which shows the first without the `fast` flag and the number
    /// of the others.
    #[cold]
    fn log<'c>(&self, log: &SlowLog, amount: u64, run: impl Iterator<Item = Call<'c>> + Clone) {
        let run = run.filter(|call| !call.entry.has(flag::SKIP_SLOWLOG));
        let suspect = run.clone().find(|call| !call.entry.has(flag::FAST)).or_else(|| run.clone().next());
        let Some(suspect) = suspect else { return };

        let addr = self.client.addr.to_string();
        let name = self.client.update(|view| view.name.clone());
        log.push(self.shared.env.wall_ms() / 1000, amount, (&redacted(&suspect), run.count() - 1), addr, name);
    }
}

/// The command without secrets, redacted like in Redis.
fn redacted<'c>(call: &Call<'c>) -> Cow<'c, [Bytes]> {
    let line = call.request.args();
    call.entry.meta.redact.map_or(line.into(), |redact| redact(line).into())
}
