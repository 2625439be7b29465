//! Runs the reads of a pool's round, in a tenant with one shard.
//!
//! The reads of all connections form one run, and positions in this file count its calls. A *pass* executes a part of
//! the run under one acquisition of the keyspace's lock, and one check of the lease. It ends early when its budget is
//! used up. It answers nothing if any of its reads needs more than a quick look, such as a long read or a key on flash;
//! such a read goes back to its session.
//!
//! Before that, the reads wait together for whatever their mode demands ([`PoolServer::start_reads`]).
//!
//! Reads have no effects, so it does no harm if a session repeats one whose reply the pool has dropped.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use quorate_common::config::ReadMode;
use quorate_common::offload::LARGE_BYTES;
use quorate_keyspace::Admission;
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_shard::shard::executor::QuickReads;
use tokio::time::Instant;

use super::replies::Timing;
use super::{Bundle, PoolServer, Received, calls_of, give_back_all, spawn};
use crate::dispatch::Admitted;
use crate::session::reservations::UNRESERVED_REPLY_BYTES;
use crate::session::runs::read_all;
use crate::session::samples::sample;
use crate::session::{FLUSH_BYTES, READ_COMMANDS};

thread_local! {
    /// The reply buffer of all pools on this thread. Invariant: it is empty between two uses, so it affects no result.
    static OUTPUT: Cell<BytesMut> = Cell::default();
}

/// The replies to adjacent calls of the run.
struct Replies {
    out: ReplyBuf,
    /// The position of the call whose reply begins `out`.
    first: usize,
    /// Where each reply ends in `out`.
    ends: Vec<usize>,
}

impl Replies {
    /// Takes this thread's buffer, for a run of this many calls.
    #[inline]
    fn new(proto: Proto, calls: usize) -> Self {
        let buffer = OUTPUT.take();
        debug_assert!(buffer.is_empty(), "invariant: the reply buffer is empty between two uses");

        let out = ReplyBuf::over(buffer, proto);
        Self { out, first: 0, ends: Vec::with_capacity(calls.min(READ_COMMANDS)) }
    }

    /// The position of the first call without a reply.
    #[inline]
    fn next_call(&self) -> usize {
        self.first + self.ends.len()
    }

    /// Where the reply to the call at a position begins in `out`, or will begin.
    #[inline]
    fn offset_of(&self, at: usize) -> usize {
        if at == self.first { 0 } else { self.ends[at - self.first - 1] }
    }

    /// Drops all replies. The next one belongs to the call at position `at`.
    #[inline]
    fn restart_at(&mut self, at: usize) {
        self.out.clear();
        self.ends.clear();
        self.first = at;
    }

    /// Leaves the buffer to the thread's next round, unless it has grown large.
    #[inline]
    fn recycle(mut self) {
        self.out.clear();
        if self.out.capacity() <= LARGE_BYTES {
            OUTPUT.set(self.out.into_inner());
        }
    }
}

/// Executes the passes of one run.
struct Reader<'a> {
    /// The executor's way to run short reads on this member, without any wait.
    quick: &'a QuickReads<'a>,
    run: Admitted<'a>,
    db: u16,
    admission: Admission<'a>,
    replies: Replies,
    /// Whether a pass may continue into the pipelines of later connections. It becomes false once such a pass has
    /// answered nothing.
    reads_ahead: bool,
    /// The average time of a read in the last pass, for the statistics.
    time_per_read: Duration,
}

impl Reader<'_> {
    /// Executes passes until the calls of one pipeline have replies. Stops early at a read that needs the session, or
    /// once the pipeline's replies are long. Returns the position after its last call with a reply.
    #[inline]
    fn answer(&mut self, pipeline: Range<usize>) -> usize {
        // The earlier pipelines are done, so the buffer is free unless a pass has read ahead into this one.
        if self.replies.next_call() <= pipeline.start {
            self.replies.restart_at(pipeline.start);
        }

        let offset = self.replies.offset_of(pipeline.start);
        while self.replies.next_call() < pipeline.end && self.replies.out.written() - offset < FLUSH_BYTES {
            // Only an empty buffer takes the replies to later pipelines, so it never holds those of two full passes.
            let may_read_ahead = self.reads_ahead && self.replies.ends.is_empty();
            let end = if may_read_ahead { self.run.len() } else { pipeline.end };

            let answered = self.pass(end);
            if answered > 0 {
                continue;
            }
            if end <= pipeline.end {
                break;
            }

            // The cause may be a read of a later connection, which must not send this one back to its session.
            self.reads_ahead = false;
        }

        pipeline.end.min(self.replies.next_call())
    }

    /// Executes one pass, from the first call without a reply up to at most position `end`. Returns the number of new
    /// replies.
    #[inline]
    fn pass(&mut self, end: usize) -> u32 {
        let start = self.replies.next_call();
        let calls = self.run.range(start..end.min(start + READ_COMMANDS));
        let replies_before = self.replies.ends.len();
        let began = Instant::now();

        let Replies { out, ends, .. } = &mut self.replies;
        let answered = self.quick.run(out, |view, moment, budget, out| {
            // The shard rejects reads whose user has changed.
            if !view.admit(moment, &self.admission, out) {
                return 0;
            }
            read_all(view, moment, budget, self.db, calls, out, |reply_end| ends.push(reply_end))
        });

        // The executor may discard the replies that the closure has written, for example if the lease has ended. Drop
        // their ends too.
        ends.truncate(replies_before + answered as usize);
        if answered > 0 {
            self.time_per_read = began.elapsed() / answered;
        }
        answered
    }
}

impl PoolServer {
    /// Runs the reads of a round now if their mode allows that, and otherwise in a task that waits first.
    #[inline]
    pub(super) fn start_reads(self: &Arc<Self>, bundle: Bundle, mode: ReadMode) {
        let began = Instant::now();
        match mode {
            // `leased_reads` returns `None` unless this member leads. Each pass of the reads then checks the lease.
            ReadMode::Lease => match self.primary().leased_reads() {
                Some(quick) => self.read(bundle, &quick, began, Duration::ZERO),
                None => spawn(self.clone().read_on_follower(bundle, mode, began)),
            },
            ReadMode::Quorum if self.primary().group().is_leader() => {
                spawn(self.clone().read_after_quorum(bundle, began))
            }
            ReadMode::Quorum => spawn(self.clone().read_on_follower(bundle, mode, began)),
            ReadMode::Local => self.start_local_reads(bundle, began),
        }
    }

    /// Starts reads that see any state with their client's own writes. Only the clients whose writes this member has
    /// not applied yet have to wait. Here and below, `began` is when the reads arrived.
    fn start_local_reads(self: &Arc<Self>, mut bundle: Bundle, began: Instant) {
        let applied = self.primary().engine().applied();
        let is_ahead = |received: &Received| received.connection.history.written > applied;
        if bundle.pipelines.iter().any(is_ahead) {
            spawn(self.clone().read_after_own_writes(bundle.extract(is_ahead), began));
        }
        if bundle.pipelines.is_empty() {
            return;
        }

        match self.primary().local_reads() {
            Some(quick) => self.read(bundle, &quick, began, Duration::ZERO),
            None => give_back_all(bundle.pipelines),
        }
    }

    /// Waits until this member has applied the writes of a bundle's clients, and then runs their local reads.
    async fn read_after_own_writes(self: Arc<Self>, mut bundle: Bundle, began: Instant) {
        // As in a session, a client waits only once for a write, even if this member lags for longer than the wait.
        let mut revision = 0;
        for received in &mut bundle.pipelines {
            revision = revision.max(std::mem::take(&mut received.connection.history.written));
        }

        self.primary().until_applied(revision).await;
        self.read_after_wait(bundle, self.primary().local_reads(), began);
    }

    /// Catches up with the leader once for all reads of a bundle, and then runs them here.
    async fn read_on_follower(self: Arc<Self>, bundle: Bundle, mode: ReadMode, began: Instant) {
        let quick = self.primary().follower_reads(mode, bundle.pipelines.len()).await;
        self.read_after_wait(bundle, quick, began);
    }

    /// Has a majority confirm the leadership once for all reads of a bundle, and then runs them here.
    async fn read_after_quorum(self: Arc<Self>, bundle: Bundle, began: Instant) {
        let quick = self.primary().quorum_reads(bundle.pipelines.len()).await;
        self.read_after_wait(bundle, quick, began);
    }

    /// Runs reads that have waited for `quick`. Without it, they must be forwarded or retried, which only sessions do.
    fn read_after_wait(&self, bundle: Bundle, quick: Option<QuickReads<'_>>, began: Instant) {
        let Some(quick) = quick else { return give_back_all(bundle.pipelines) };
        let now = Instant::now();
        self.read(bundle, &quick, now, now - began);
    }

    /// Runs the reads of a bundle, and replies to each connection in turn. `waited` is how long they have waited for
    /// the leader. `now` is the present time, which becomes the time of each client's last command.
    fn read(&self, bundle: Bundle, quick: &QuickReads<'_>, now: Instant, waited: Duration) {
        let Bundle { pipelines, commands } = bundle;
        debug_assert!(
            pipelines.iter().map(|received| received.commands).sum::<usize>() == commands.len(),
            "invariant: each read of a bundle belongs to one of its pipelines"
        );

        let calls = calls_of(&commands);
        let Some(run) = self.admit(&calls) else { return give_back_all(pipelines) };

        // Some pipelines are examined for what would be slow with several shards (`samples.rs`). That needs those of
        // one client.
        sample(&self.shared, self.state.db, run.range(0..pipelines[0].commands));

        let mut reader = Reader {
            quick,
            run,
            db: self.state.db,
            admission: self.state.admission(),
            replies: Replies::new(self.state.proto, run.len()),
            reads_ahead: true,
            time_per_read: Duration::ZERO,
        };

        let mut start = 0;
        for received in pipelines {
            let end = start + received.commands;
            let answered_end = reader.answer(start..end);
            let bytes = reader.replies.offset_of(start)..reader.replies.offset_of(answered_end);

            // What the socket does not take stays in memory, and only a session can wait for that memory.
            let lacks_memory =
                bytes.len() > UNRESERVED_REPLY_BYTES && !self.shared.metrics.local.headroom().has_plenty();
            if answered_end == start || lacks_memory {
                received.give_back();
            } else {
                // If some of its reads have no reply, `reply` leaves them to the session.
                let took = waited + reader.time_per_read * (answered_end - start) as u32;
                let replies = &reader.replies.out.bytes()[bytes];
                self.reply(received, run.range(start..answered_end), replies, Timing { now, took });
            }
            start = end;
        }

        reader.replies.recycle();
    }
}
