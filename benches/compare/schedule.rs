//! The load generator with an open loop: requests leave on a schedule, whether earlier ones have a reply or not.
//!
//! A request's latency counts from its planned start, so a stall counts for every request that was planned during it.
//! Each client sends only reads or only writes. So a slow write never delays a read in its own connection.

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use quorate_testkit::resp::reply_length;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::load::{GET, Request, WAIT_FOR_SYNC, Wait};

pub const CLIENTS: u64 = 200;
pub const REQUESTS_PER_SECOND: u64 = 10_000;
/// One of this many clients writes.
const CLIENTS_PER_WRITER: u64 = 5;
/// The requests of this time count for nothing, because the servers are still accepting the connections.
const WARM_UP: Duration = Duration::from_millis(500);
/// The requests of this time after the work count for nothing either. A replica of Redis reports its last sync only
/// after a second, unless more writes follow.
const COOL_DOWN: Duration = Duration::from_millis(200);
/// A server that has sent no reply for this long has failed.
const TIMEOUT: Duration = Duration::from_secs(30);

/// What the clients send.
#[derive(Clone, Copy)]
pub struct Schedule {
    /// The template of the writes.
    pub write: &'static str,
    pub wait: Wait,
    /// The number of keys, from which each request chooses one at random.
    pub keys: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Read,
    Write,
}

/// One request that has got its reply.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    pub kind: Kind,
    /// The planned start, counted from the end of the warm-up.
    pub planned: Duration,
    pub latency: Duration,
}

/// The state that the sending and the receiving thread share.
struct Run {
    schedule: Schedule,
    streams: Vec<TcpStream>,
    start: Instant,
    /// The work has ended, so no more requests leave.
    is_over: AtomicBool,
    /// The number of all requests, once the last has left.
    total: AtomicU64,
}

/// The replies that one client has got.
#[derive(Clone, Default)]
struct Inbox {
    unparsed: Vec<u8>,
    replies: u64,
}

/// Sends requests to `addr` while `work` runs, and returns a sample for each.
pub fn during(
    addr: SocketAddr,
    schedule: Schedule,
    work: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<Vec<Sample>> {
    let poll = Poll::new()?;
    let mut streams = Vec::new();
    for client in 0..CLIENTS as usize {
        let mut stream = connect(addr)?;
        poll.registry().register(&mut stream, Token(client), Interest::READABLE)?;
        streams.push(stream);
    }

    let run = Run { schedule, streams, start: Instant::now(), is_over: false.into(), total: u64::MAX.into() };

    scope(|threads| {
        let sender = threads.spawn(|| run.send());
        let receiver = threads.spawn(|| run.receive(poll));

        sleep(WARM_UP);
        // The run also ends after a panic, for which the scope would otherwise wait forever.
        let end = EndOfRun(&run);
        let worked = work();
        let measured = WARM_UP..run.start.elapsed();
        sleep(COOL_DOWN);
        drop(end);

        let sent = sender.join().ok().context("the sender has ended in a panic")?;
        let samples = receiver.join().ok().context("the receiver has ended in a panic")?;
        worked?;
        sent?;

        let counted = samples?.into_iter().filter(|sample| measured.contains(&sample.planned));
        Ok(counted.map(|sample| Sample { planned: sample.planned.saturating_sub(WARM_UP), ..sample }).collect())
    })
}

struct EndOfRun<'a>(&'a Run);

impl Drop for EndOfRun<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, SeqCst);
    }
}

fn connect(addr: SocketAddr) -> io::Result<TcpStream> {
    let stream = std::net::TcpStream::connect(addr)?;
    stream.set_nodelay(true)?;
    stream.set_nonblocking(true)?;
    Ok(TcpStream::from_std(stream))
}

/// The clients take turns, so a request's number says which client sends it.
fn kind_of(request: u64) -> Kind {
    if (request % CLIENTS).is_multiple_of(CLIENTS_PER_WRITER) { Kind::Write } else { Kind::Read }
}

fn planned_start(request: u64) -> Duration {
    Duration::from_nanos(request * 1_000_000_000 / REQUESTS_PER_SECOND)
}

impl Run {
    fn send(&self) -> io::Result<()> {
        let read = Request::new(GET.first);
        let write = Request::new(self.schedule.write);
        let mut random = SmallRng::seed_from_u64(1);
        let mut out = Vec::new();
        let mut request = 0;

        while !self.is_over.load(SeqCst) {
            sleep(planned_start(request).saturating_sub(self.start.elapsed()));

            let key = random.random_range(0..self.schedule.keys);
            out.clear();
            match kind_of(request) {
                Kind::Read => read.push(&mut out, key, key, request),
                Kind::Write => write.push(&mut out, key, key, request),
            }
            if self.replies_to(kind_of(request)) > 1 {
                out.extend_from_slice(WAIT_FOR_SYNC);
            }

            // A socket is full only after a stall of many seconds, which fails the run.
            (&self.streams[(request % CLIENTS) as usize]).write_all(&out)?;
            request += 1;
        }

        self.total.store(request, SeqCst);
        Ok(())
    }

    fn replies_to(&self, kind: Kind) -> u64 {
        if kind == Kind::Write && self.schedule.wait == Wait::Synced { 2 } else { 1 }
    }

    fn receive(&self, mut poll: Poll) -> anyhow::Result<Vec<Sample>> {
        let mut events = Events::with_capacity(CLIENTS as usize);
        let mut inboxes = vec![Inbox::default(); CLIENTS as usize];
        let mut buffer = vec![0; 1 << 20];
        let mut samples = Vec::new();
        let mut last_reply = Instant::now();

        while (samples.len() as u64) < self.total.load(SeqCst) {
            poll.poll(&mut events, Some(Duration::from_millis(100)))?;
            for Token(client) in events.iter().map(mio::event::Event::token) {
                // The buffer holds more than the replies of TIMEOUT, so one read empties the socket.
                let count = match (&self.streams[client]).read(&mut buffer) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                    count => count?,
                };
                ensure!(count > 0, "the server has closed a connection");

                last_reply = Instant::now();
                inboxes[client].unparsed.extend_from_slice(&buffer[..count]);
                self.take_replies(client as u64, &mut inboxes[client], &mut samples)?;
            }
            ensure!(last_reply.elapsed() < TIMEOUT, "the server has stopped replying");
        }
        Ok(samples)
    }

    /// Adds a sample for each request of a client whose replies are complete.
    fn take_replies(&self, client: u64, inbox: &mut Inbox, samples: &mut Vec<Sample>) -> anyhow::Result<()> {
        let now = self.start.elapsed();
        let kind = kind_of(client);
        let replies_per_request = self.replies_to(kind);

        let mut rest = &inbox.unparsed[..];
        while let Some(length) = reply_length(rest)? {
            ensure!(rest[0] != b'-', "the server has replied {}", rest[..length].escape_ascii());
            rest = &rest[length..];

            inbox.replies += 1;
            if inbox.replies.is_multiple_of(replies_per_request) {
                let earlier_requests = inbox.replies / replies_per_request - 1;
                let planned = planned_start(earlier_requests * CLIENTS + client);
                samples.push(Sample { kind, planned, latency: now.saturating_sub(planned) });
            }
        }

        let parsed = inbox.unparsed.len() - rest.len();
        inbox.unparsed.drain(..parsed);
        Ok(())
    }
}
