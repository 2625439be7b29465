//! Runs reads, writes, scripts and PUBLISH, once `batch.rs` or `single.rs` has checked their permissions and found
//! their route.
//!
//! [`Session::keyspace_run`] chooses the [`Way`] of a run. The two usual ways are in this file: writes go through the
//! shard's log, and reads run inside its executor. Either adds the replies to the session's output, or leaves the last
//! commands of the run unanswered, so that `batch.rs` dispatches them again.
//!
//! While a command waits, `Socket::meanwhile` sends the client's notices. A [`Take`] selects those that may precede the
//! reply.

use bytes::Bytes;
use quorate_common::config::ReadMode;
use quorate_common::hub::Take;
use quorate_keyspace::reply::Mark;
use quorate_keyspace::spec::flag;
use quorate_keyspace::{UnitHead, UnitKind};
use quorate_shard::shard::executor::{CommitPolicy, ExecError, ReadReplies, WriteReplies};
use tokio::time::Instant;

use super::gate::Check;
use super::reservations::ReadOutcome;
use super::routing::{Order, Target, may_block};
use super::runs::{read_all, unit_of};
use super::search::drops_documents;
use super::{FLUSH_BYTES, READ_COMMANDS, Session, samples, scripts};
use crate::connection::state::ReplyMode;
use crate::dispatch::{Admitted, Class};

/// How a run is executed.
enum Way {
    /// Its commands belong to different shards (`pipelines.rs`).
    Span(Order),
    /// It is one command that can block, such as BLPOP, with keys of several slots (`cross_slot.rs`).
    CrossSlotCall,
    /// It is any other command that needs several shards (`routing.rs`).
    CrossShard,
    /// It is one command with an idempotency key. Only the log can record that key.
    Idempotent,
    /// It is one script that may turn out to write nothing (`scripts.rs`).
    ScriptAsRead,
    /// It is one command that may wait for data (`blocking.rs`).
    Blocking,
    /// It is FT.DROPINDEX DD, which first deletes the documents (`search.rs`).
    DropDocuments,
    Publish,
    Writes,
    Reads,
}

impl Session {
    /// Runs adjacent keyspace commands, and records their statistics. The first command gives the run its class; a run
    /// of writes may include a few quick reads.
    pub(super) async fn keyspace_run(&mut self, run: Admitted<'_>) {
        // `redirect` and `out_of_memory` write the error replies if they return true.
        let class = run.first().entry.class;
        if class != Class::Publish && self.must_redirect(run) && self.redirect(run) {
            return;
        }

        // A write with an idempotency key may have run before. It must then get its recorded reply even if memory is
        // used up, so only the shard can refuse it.
        let has_idempotency_key = self.state.idempotency_key.is_some() && class != Class::Read;
        if class == Class::Write && !has_idempotency_key && self.out_of_memory(run) {
            return;
        }
        if class == Class::Write
            && let Err(error) = self.begin_writes(run.iter()).await
        {
            return self.fail(error, run.len()).await;
        }
        if self.gate().requires(Check::Pause) && !self.may_begin(run).await {
            return;
        }

        // Monitors must see a script before the commands that it calls, and a blocking command before it waits.
        if run.first().entry.runs_script || may_block(&run.first()) {
            self.caller().show_to_monitors(run.iter().map(|permit| (self.state.db, permit)));
        }

        let mut began = Instant::now();
        let replies_start = self.out.bytes().len();
        if self.route.routes.is_none() {
            // Before an operator splits this only shard, a check reports which commands would fail or become slow on
            // several shards. Count those that would fail, and look at a sample of the runs for those that would be
            // slow.
            self.note_cross_slot(run);
            samples::sample(&self.shared, self.state.db, run);
        } else if run.iter().any(|permit| permit.entry.runs_script) {
            // Cache a new script in all shards, so that EVALSHA finds it for any key. Here and below, rare ways are
            // boxed, to keep the future of every session small.
            Box::pin(self.spread_scripts(run.iter())).await;
        }

        match self.way_of(run, has_idempotency_key) {
            Way::Span(order) => Box::pin(self.run_span(run, order)).await,
            Way::CrossSlotCall => {
                Box::pin(self.cross_slot_call(run)).await;
                if may_block(&run.first()) {
                    began = Instant::now();
                }
            }
            Way::CrossShard => Box::pin(self.cross_shard(run)).await,
            Way::Idempotent => {
                // A shard never defers a command with an idempotency key.
                self.writes(run).await;
            }
            Way::ScriptAsRead => {
                let is_done = self.script_as_read(run).await;
                if !is_done {
                    self.all_writes(run).await;
                }
            }
            Way::Blocking => {
                self.blocking_call(run).await;
                // The time that a blocking command waits does not count in the statistics.
                began = Instant::now();
            }
            Way::DropDocuments => Box::pin(self.drop_index_with_documents(run)).await,
            Way::Publish => self.publish(run).await,
            Way::Writes => self.all_writes(run).await,
            Way::Reads => self.reads_in_pieces(run).await,
        }

        // Unanswered commands are counted when they come up again.
        if self.unanswered < run.len() {
            self.account(run.range(0..run.len() - self.unanswered), began, replies_start);
        }
    }

    /// Chooses the way of a run from its route and its first command.
    #[inline]
    fn way_of(&self, run: Admitted<'_>, has_idempotency_key: bool) -> Way {
        if let Some(order) = self.route.span {
            return Way::Span(order);
        }
        if drops_documents(&run.first()) {
            return Way::DropDocuments;
        }
        if self.route.target == Target::CrossShard {
            return if self.is_cross_slot_call(run) { Way::CrossSlotCall } else { Way::CrossShard };
        }

        let first = run.first();
        if has_idempotency_key {
            Way::Idempotent
        } else if run.len() == 1 && self.may_only_read(&first) {
            Way::ScriptAsRead
        } else if may_block(&first) {
            Way::Blocking
        } else if first.entry.class == Class::Publish {
            Way::Publish
        } else if first.entry.class == Class::Write || first.entry.runs_script {
            Way::Writes
        } else {
            Way::Reads
        }
    }

    /// Runs FT.DROPINDEX DD. It is not atomic, but a repetition continues it.
    async fn drop_index_with_documents(&mut self, call: Admitted<'_>) {
        if let Err(error) = self.drop_documents(call.first()).await {
            return self.fail(error, 1).await;
        }

        if self.route.target == Target::CrossShard {
            self.cross_shard(call).await;
        } else {
            self.all_writes(call).await;
        }
    }

    /// Runs commands through the log, and sends again those that the shard defers.
    #[inline]
    async fn all_writes(&mut self, run: Admitted<'_>) {
        let mut left = run.len();
        while left > 0 {
            left = self.writes(run.range(run.len() - left..run.len())).await;

            // Other commands may have used up the memory meanwhile. The next dispatch waits for room, or rejects the
            // rest.
            let lacks_memory = || {
                self.memory_is_used_up()
                    || self.gate().requires(Check::Eviction)
                    || self.gate().requires(Check::WriteReplies)
            };
            if left > 0 && lacks_memory() {
                self.unanswered = left;
                return;
            }
        }
    }

    /// Runs commands through the log, as one unit. Returns how many at their end the shard has *deferred*: it ends a
    /// unit early if its scripts have used up their limit of work, or the entry its budget of memory. Deferred commands
    /// have not run.
    async fn writes(&mut self, run: Admitted<'_>) -> usize {
        // `MAY_REPLICATE` marks scripts, which can publish; for the few other commands with it, these steps do no harm.
        // The client's next PUBLISH must follow the script's messages (`has_published`). And the script's count of
        // receivers must include the client's own subscriptions, so the primary shard must know them first.
        let publishes = run.iter().any(|permit| permit.entry.has(flag::MAY_REPLICATE));
        self.state.has_published |= publishes;
        if publishes {
            self.report_own_subscriptions().await;
        }

        let shard = self.route.group(&self.shared);
        let unit = unit_of(self.state.proto, self.state.db, &self.write_admission(run.iter()), run)
            .sent_by(self.sender(run.iter()));

        // The messages that a script publishes, and the invalidations that the unit causes, must come after its
        // replies.
        let notices = self.may_notify(if publishes { Take::Nothing } else { Take::BeforeInvalidation });
        let written = self.socket.meanwhile(notices, shard.commit_with(unit, CommitPolicy::Resend)).await.into_result();

        // The leader may have answered before this member has applied the unit. Local reads wait for this revision.
        self.state.written = shard.acknowledged();
        if run.iter().any(|permit| scripts::manages_scripts(&permit)) {
            // The session looks up scripts in this member's state, so that must have the change before the next
            // command.
            self.state.see_writes(shard).await;
        }

        match written {
            Ok(WriteReplies { replies, deferred }) => {
                self.answer(replies).await;
                deferred
            }
            Err(error) => {
                // This leaves the commands unanswered if new routes or users may help. Otherwise each gets the error as
                // its reply.
                self.fail(error, run.len()).await;
                0
            }
        }
    }

    /// Runs the reads of a run in pieces with a limited number of commands and reply bytes, so that a client cannot
    /// make the member buffer the replies to a pipeline of large values. A socket error closes the connection.
    pub(super) async fn reads_in_pieces(&mut self, run: Admitted<'_>) {
        let earlier_bytes = self.out.bytes().len();
        let mut at = 0;
        while at < run.len() {
            // `run_batch` has checked the turn before the first piece.
            if at > 0 && self.is_turn_over() {
                self.next_turn().await;
            }

            let end = run.len().min(at + READ_COMMANDS);
            let mut was_cut_short = false;
            match self.reads(run.range(at..end)).await {
                Ok(ReadOutcome::Answered(answered)) => {
                    at += answered;
                    was_cut_short = at < end;
                }
                Ok(ReadOutcome::Dropped(shortage)) => match Box::pin(self.await_reply_room(shortage)).await {
                    // The next pass reads again, and a flush would give the room back.
                    Ok(()) if !self.state.closing => continue,
                    Ok(()) => return,
                    Err(error) => {
                        (at..end).for_each(|_| self.out.fail(&error));
                        at = end;
                    }
                },
                // The later pieces have the same outdated route or user, so all of them are dispatched again.
                Err(error) if error.is_outdated() => {
                    return self.fail(error, run.len() - at).await;
                }
                Err(error) => {
                    for _ in at..end {
                        self.out.error(&error.to_string());
                    }
                    at = end;
                }
            }

            // After a piece that was cut short, the next one may take long, and only a write to the socket reveals that
            // the client has disconnected. Replies that CLIENT REPLY suppresses must not be sent early.
            let wants_replies = self.state.reply == ReplyMode::On;
            let is_flush_due = was_cut_short || self.out.bytes().len() >= FLUSH_BYTES;
            if wants_replies && is_flush_due && self.flush_reads(earlier_bytes).await.is_err() {
                self.state.closing = true;
            }
            if self.state.closing || self.client.is_killed() {
                return;
            }
        }
    }

    /// Runs reads until their budget of work and reply bytes is used up.
    pub(super) async fn reads(&mut self, run: Admitted<'_>) -> Result<ReadOutcome, ExecError> {
        let db = self.state.db;
        let proto = self.state.proto;
        let mode = self.read_mode();
        let notices = self.may_notify(Take::BeforeInvalidation);
        if self.caches_unnamed_keys(run.iter()) {
            let head = UnitHead { kind: UnitKind::Batch, proto, watches: &[] };
            let calls = run.iter().map(|permit| (db, permit)).collect();
            let read = Box::pin(self.read_and_track(head, calls, notices)).await?;
            return Ok(self.answer_reads(read, run.len(), self.out.mark()).await);
        }

        let shard = self.route.group(&self.shared);

        // A local read does not ask the leader, but must still see the client's own writes.
        if mode == ReadMode::Local {
            self.state.see_writes(shard).await;
        }

        // CLIENT TRACKING registers the keys before the read, so that it misses no change in between.
        let tracked = self.begin_read(shard, run.iter().map(|permit| (db, permit)));

        // The executor calls the first closure to read here, or the second one to get a unit for another member or
        // thread. The admission names the user, whom the keyspace checks again. `moment` has the time at which the
        // reads run.
        let admission = self.state.admission();
        let before_replies = self.out.mark();
        let reading = shard.read(
            mode,
            &mut self.out,
            |keyspace, moment, budget, out| {
                if !keyspace.admit(moment, &admission, out) {
                    // The only reply is the rejection, which the executor turns into an error.
                    return 1;
                }
                read_all(keyspace, moment, budget, db, run, out, |_| ())
            },
            || unit_of(proto, db, &admission, run),
        );
        let outcome = self.socket.meanwhile(notices, reading).await;

        let seen_revision = outcome.as_ref().ok().map(|read| read.revision);
        let answered = match outcome {
            Ok(read) => Ok(self.answer_reads(read, run.len(), before_replies).await),
            Err(error) => Err(error),
        };
        self.end_read(tracked, seen_revision);
        answered
    }

    /// Adds the replies to some of `count` reads to the output. If the member lacks the memory, it drops them, and
    /// those that quick reads have written after `before_replies`.
    #[inline]
    async fn answer_reads(&mut self, read: ReadReplies, count: usize, before_replies: Mark) -> ReadOutcome {
        if let Err(shortage) = self.reserve_replies(read.replies.iter().map(Bytes::len).sum()) {
            self.out.truncate(before_replies);
            return ReadOutcome::Dropped(shortage);
        }

        self.answer(read.replies).await;
        // The number may come from another member. The caller relies on progress, and on a number within the run.
        ReadOutcome::Answered(count.min(read.commands as usize).max(1))
    }
}
