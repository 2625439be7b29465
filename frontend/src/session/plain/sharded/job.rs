//! The pipeline of one connection, while its commands wait in queues or run on their shards.
//!
//! The shards answer in any order, so a job collects the replies. It ends when none of its commands is queued or under
//! way. Then it sends the replies in the order of the requests, and leaves the commands that have not run to the
//! session.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use quorate_raft::GroupId;
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::connection::contention::Counted;
use crate::connection::memory::Part;
use crate::connection::pool::Progress;
use crate::session::memory::running_bytes;
use crate::session::plain::replies::Timing;
use crate::session::plain::{Kind, Parsed, PoolServer, Received, calls_of};
use crate::session::{CHARGED_BATCH_BYTES, FLUSH_BYTES};

/// The shard of each command of a pipeline. Most pipelines have one command.
pub(super) type Shards = SmallVec<[GroupId; 1]>;

/// Stands for a command in a queue or a unit.
#[derive(Clone, Copy)]
pub(super) struct Ticket {
    /// The number of its job in [`Jobs`].
    pub(super) job: usize,
    /// Its position in the job's pipeline.
    pub(super) at: usize,
}

/// A pipeline whose commands wait or run.
pub(super) struct Job {
    received: Received,
    commands: Vec<Parsed>,
    pub(super) kind: Kind,
    pub(super) shards: Shards,
    /// Set if each command waits for the one before it. The guard counts the job as a running strict pipeline, by which
    /// the tenant recognizes contention for locks (`connection/contention.rs`).
    one_by_one: Option<Counted>,
    /// The replies, in the order of their arrival.
    replies: Vec<u8>,
    /// Where the reply to each command is in `replies`. The range is empty until the command has run.
    places: SmallVec<[Range<usize>; 1]>,
    /// The number of commands that wait in a queue or run.
    open_tickets: usize,
    /// Set once no further command may be queued. The session runs the rest.
    pub(super) is_stopped: bool,
    began: Instant,
}

impl Job {
    /// A job of which no command is queued yet. Charges a large pipeline to its client, until the job ends.
    #[inline]
    pub(super) fn new(
        received: Received,
        commands: Vec<Parsed>,
        kind: Kind,
        shards: Shards,
        one_by_one: Option<Counted>,
    ) -> Self {
        if received.input.len() >= CHARGED_BATCH_BYTES {
            let bytes = commands.iter().map(|command| running_bytes(&command.request)).sum();
            received.connection.client.charge(Part::Batch, bytes);
        }

        Self {
            places: SmallVec::from_elem(0..0, commands.len()),
            received,
            commands,
            kind,
            shards,
            one_by_one,
            replies: Vec::new(),
            open_tickets: 0,
            is_stopped: false,
            began: Instant::now(),
        }
    }

    /// The number of its commands that can be under way together.
    pub(super) fn width(&self) -> usize {
        if self.one_by_one.is_some() { 1 } else { self.commands.len() }
    }

    /// Counts a new ticket for the command at a position.
    #[inline]
    pub(super) fn open_ticket(&mut self, at: usize) {
        debug_assert!(!self.has_run(at), "invariant: a command that has run is never queued again");
        debug_assert!(
            self.one_by_one.is_none() || at == 0 || self.has_run(at - 1),
            "invariant: a command whose order matters is queued only after the one before it has run"
        );
        self.open_tickets += 1;
    }

    fn has_run(&self, at: usize) -> bool {
        !self.places[at].is_empty()
    }

    /// Keeps the reply to the command at a position.
    pub(super) fn accept(&mut self, at: usize, reply: &[u8]) {
        debug_assert!(!self.has_run(at), "invariant: each command of a job gets one reply");

        let start = self.replies.len();
        self.places[at] = start..start + reply.len();
        self.replies.extend_from_slice(reply);
        if self.replies.len() >= CHARGED_BATCH_BYTES {
            let client = &self.received.connection.client;
            if self.kind == Kind::Writes {
                client.charge_write_replies(self.replies.capacity());
            } else {
                client.charge(Part::Replies, self.replies.capacity());
            }
        }

        // The session sends large replies as they come. Until it takes over, each shard adds at most the replies of one
        // unit.
        self.is_stopped |= self.replies.len() >= FLUSH_BYTES;
    }

    /// Whether the next command is to be queued, now that the one at this position has its reply.
    #[inline]
    pub(super) fn continues_after(&self, at: usize) -> bool {
        let next_one_waits = self.one_by_one.is_some() && at + 1 < self.commands.len();
        next_one_waits && !self.is_stopped && !self.received.connection.client.must_leave()
    }

    /// Sends the replies, and leaves the commands that have not run to the session.
    pub(super) fn end(mut self, server: &PoolServer) {
        let connection = &mut self.received.connection;
        connection.client.charge(Part::Batch, 0);
        connection.client.release_replies();
        if self.kind == Kind::Writes {
            connection.history.has_written = true;
            // A local read needs this once the tenant has only its primary shard.
            connection.history.written = server.primary().acknowledged();
        }

        // A gap is a command that has not run, although a later one has.
        let timing = Timing::since(self.began);
        let answered = self.places.iter().take_while(|place| !place.is_empty()).count();
        let has_gap = self.places[answered..].iter().any(|place| !place.is_empty());
        if has_gap {
            return self.give_back_with_replies(server, timing.now);
        }
        if answered == 0 {
            return self.received.give_back();
        }

        // `reply` needs admitted calls, for the statistics. The check can fail now, because ACL SETUSER changes the
        // rules of the pool's user in place. The commands have run, so the client must get their replies anyway.
        let calls = calls_of(&self.commands[..answered]);
        let Some(run) = server.admit(&calls) else {
            drop(calls);
            return self.give_back_with_replies(server, timing.now);
        };

        let in_order: SmallVec<[&[u8]; 16]> =
            self.places[..answered].iter().map(|place| &self.replies[place.clone()]).collect();
        match in_order[..] {
            [only] => server.reply(self.received, run, only, timing),
            _ => server.reply(self.received, run, &in_order.concat(), timing),
        }
    }

    /// Returns the connection to its session, with the reply to each command that has run and the request of each other
    /// one. So the session repeats no command (`Session::complete`).
    fn give_back_with_replies(self, server: &PoolServer, now: Instant) {
        let Self { mut received, commands, replies, places, .. } = self;

        // These replies wait in the session until the client has read the earlier ones. If they are large, they count
        // towards the tenant's local account until they are dropped.
        let mut replies = Bytes::from(replies);
        server.shared.metrics.local.charge_pieces(std::slice::from_mut(&mut replies));

        let mut progress = Vec::new();
        for (command, place) in commands.into_iter().zip(places) {
            if place.is_empty() {
                progress.push(Progress::NotRun(command.request));
                continue;
            }

            // The session only passes this reply on, so the command is counted here. A job does not time its single
            // commands.
            if let Some(run) = server.admit(&[Ok(command.call())]) {
                let timing = Timing { now, took: Duration::ZERO };
                server.account(&mut received.connection, run, &replies[place.clone()], timing);
            }
            progress.push(Progress::Answered(replies.slice(place)));
        }
        received.connection.give_back_partial(progress);
    }
}

/// The jobs of a pool, by number. The number of a job that has ended is used again.
#[derive(Default)]
pub(super) struct Jobs {
    by_number: Vec<Option<Job>>,
    free_numbers: Vec<usize>,
}

impl Jobs {
    /// The number of jobs that have not ended.
    #[inline]
    pub(super) fn count(&self) -> usize {
        self.by_number.len() - self.free_numbers.len()
    }

    /// Adds a job, and returns its number.
    #[inline]
    pub(super) fn insert(&mut self, job: Job) -> usize {
        match self.free_numbers.pop() {
            Some(number) => {
                debug_assert!(self.by_number[number].is_none(), "invariant: a free number has no job");
                self.by_number[number] = Some(job);
                number
            }
            None => {
                self.by_number.push(Some(job));
                self.by_number.len() - 1
            }
        }
    }

    /// The job of a ticket.
    #[inline]
    pub(super) fn of(&mut self, ticket: Ticket) -> &mut Job {
        self.by_number[ticket.job].as_mut().expect("invariant: a job outlives its tickets")
    }

    /// The command that a ticket stands for.
    #[inline]
    pub(super) fn command(&self, ticket: Ticket) -> Option<&Parsed> {
        self.by_number[ticket.job].as_ref().map(|job| &job.commands[ticket.at])
    }

    /// Notes that a ticket has returned. If it was the last one of its job, removes and returns the job.
    #[inline]
    pub(super) fn close(&mut self, ticket: Ticket) -> Option<Job> {
        self.of(ticket).open_tickets -= 1;
        let job = self.by_number[ticket.job].take_if(|job| job.open_tickets == 0)?;

        self.free_numbers.push(ticket.job);
        Some(job)
    }
}
