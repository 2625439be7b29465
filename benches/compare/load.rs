//! The load generator: many connections on one thread, closed loop, without allocations per request.
//!
//! One thread with an event queue drives all connections, so that on a small machine the load takes little CPU from the
//! servers, and equally much from both sides. Each connection sends a round (its pipeline, and after writes a
//! command that waits for a replica), reads all replies, records the time, and sends the next round.
//!
//! Requests are templates such as `SET key:# @`, encoded once. In a template, `#` is the number of one of the
//! workload's keys, `+` a number that rises with each request and `?` a scrambled one, all with twelve digits. If a
//! [`Server`] has its own keys, `#` is one of those, and `%` the workload's number. `@` pads its word to
//! [`VALUE_BYTES`], or to the number of bytes that follows it.

use hdrhistogram::Histogram;
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

pub const VALUE_BYTES: usize = 100;
/// Commands that change nothing, so that no `WAIT` follows them.
const READS: [&str; 4] = ["GET", "JSON.GET", "ZRANGE", "PUBLISH"];
const DIGITS: usize = 12;
const NUMBERS: [char; 4] = ['#', '%', '+', '?'];

/// The command of [`Wait::Synced`].
pub const WAIT_FOR_SYNC: &[u8] = b"*4\r\n$7\r\nWAITAOF\r\n$1\r\n1\r\n$1\r\n1\r\n$1\r\n0\r\n";

pub const SET: Mix = Mix::only("SET key:# @");
pub const GET: Mix = Mix::only("GET key:#");

/// The templates of a workload. Each request uses one of the two.
#[derive(Debug, Clone, Copy)]
pub struct Mix {
    pub first: &'static str,
    pub second: &'static str,
    /// Share of the first one.
    pub first_percent: u64,
}

impl Mix {
    pub const fn only(template: &'static str) -> Mix {
        Mix { first: template, second: template, first_percent: 100 }
    }
}

/// The parameters of a workload.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    pub clients: usize,
    pub pipeline: usize,
    pub mix: Mix,
    pub wait: Wait,
    pub keys: Keys,
}

/// What a client waits for after each round with writes.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Wait {
    No,
    /// A replica has received the writes.
    Received,
    /// The primary and a replica have synced the writes.
    Synced,
}

/// The keys to use.
#[derive(Debug, Clone, Copy)]
pub enum Keys {
    /// Random keys out of this many.
    Random(u64),
    /// Random keys out of this many, but 95 % of the requests use the first 5 % of the keys.
    Skewed(u64),
    /// Each key once; then the load ends.
    Each(u64),
    /// Each of this many keys in turn, until the second number of requests is reached.
    Cycle(u64, u64),
    /// Random keys out of this many, until the second number of requests is reached.
    Sample(u64, u64),
}

/// The results of the measured time.
#[derive(Debug)]
pub struct Outcome {
    pub requests: u64,
    /// Including the requests of the warm-up.
    pub requests_with_warm: u64,
    pub elapsed: Duration,
    /// Latency of each request in nanoseconds: the duration of its round.
    pub latency: Histogram<u64>,
    pub errors: u64,
    pub first_error: Option<String>,
}

impl Outcome {
    /// Fails if a request got an error, because the figures would then measure something else.
    pub fn checked(self) -> anyhow::Result<Self> {
        anyhow::ensure!(self.errors == 0, "the load met {} errors, first {:?}", self.errors, self.first_error);
        Ok(self)
    }

    pub fn per_second(&self) -> f64 {
        self.requests as f64 / self.elapsed.as_secs_f64()
    }

    pub fn percentile_ms(&self, percentile: f64) -> f64 {
        self.latency.value_at_percentile(percentile) as f64 / 1e6
    }
}

struct Client {
    stream: TcpStream,
    keys: Rc<[u64]>,
    out: Vec<u8>,
    written: usize,
    input: Box<[u8]>,
    filled: usize,
    missing: usize,
    requests: usize,
    waits: bool,
    sent_at: Instant,
    idle: bool,
}

/// An encoded template.
pub struct Request {
    bytes: Vec<u8>,
    /// Where numbers belong, each with its sign in the template.
    numbers: Vec<(usize, u8)>,
    writes: bool,
}

impl Request {
    pub fn new(template: &str) -> Request {
        let zeros = "0".repeat(DIGITS);
        let words: Vec<&str> = template.split(' ').collect();
        let mut request = Request {
            bytes: format!("*{}\r\n", words.len()).into_bytes(),
            numbers: Vec::new(),
            writes: !READS.contains(&words[0]),
        };
        for word in words {
            let (start, bytes) =
                word.split_once('@').map_or((word, 0), |(start, size)| (start, size.parse().unwrap_or(VALUE_BYTES)));
            let mut text = start.replace(NUMBERS, &zeros);
            text.extend((0..bytes.saturating_sub(text.len())).map(|at| char::from(b'a' + (at * 7 % 26) as u8)));
            request.bytes.extend(format!("${}\r\n", text.len()).into_bytes());
            for (earlier, (at, _)) in word.match_indices(NUMBERS).enumerate() {
                let place = request.bytes.len() + at + earlier * (DIGITS - 1);
                request.numbers.push((place, word.as_bytes()[at]));
            }
            request.bytes.extend(text.into_bytes());
            request.bytes.extend(b"\r\n");
        }
        request
    }

    pub fn push(&self, out: &mut Vec<u8>, key: u64, number: u64, rising: u64) {
        let start = out.len();
        out.extend_from_slice(&self.bytes);
        for (at, sign) in &self.numbers {
            let mut rest = match sign {
                b'#' => key,
                b'%' => number,
                b'+' => rising,
                _ => rising.wrapping_mul(0x9E37_79B9_7F4A_7C15),
            };
            for digit in out[start + at..start + at + DIGITS].iter_mut().rev() {
                *digit = b'0' + (rest % 10) as u8;
                rest /= 10;
            }
        }
    }
}

struct Shared {
    plan: Plan,
    /// The templates of the plan.
    mix: [Request; 2],
    /// Number of requests sent.
    sent: u64,
    random: u64,
    next_key: u64,
    requests: u64,
    warm_requests: u64,
    latency: Histogram<u64>,
    errors: u64,
    first_error: Option<String>,
}

/// Runs a plan against `addr`: unmeasured for `warm`, then measured for `length`.
pub fn run(addr: SocketAddr, plan: Plan, warm: Duration, length: Duration) -> io::Result<Outcome> {
    run_until(addr, plan, warm, |measured| measured >= length)
}

/// Like [`run`], until `enough` returns true for the measured time.
pub fn run_until(
    addr: SocketAddr,
    plan: Plan,
    warm: Duration,
    enough: impl Fn(Duration) -> bool,
) -> io::Result<Outcome> {
    run_on(&[Server { addr, keys: Rc::default() }], plan, warm, enough)
}

/// One of several servers.
pub struct Server {
    pub addr: SocketAddr,
    /// The numbers of the keys that its clients use. Empty for all.
    pub keys: Rc<[u64]>,
}

/// Like [`run_until`], with the clients spread over servers.
pub fn run_on(
    servers: &[Server],
    plan: Plan,
    warm: Duration,
    enough: impl Fn(Duration) -> bool,
) -> io::Result<Outcome> {
    let mut poll = Poll::new()?;
    let mut events = Events::with_capacity(1024);
    let mut shared = Shared::new(plan)?;
    let mut clients = Vec::with_capacity(plan.clients);
    for number in 0..plan.clients {
        let mut client = Client::connect(&servers[number % servers.len()])?;
        let interest = Interest::READABLE | Interest::WRITABLE;
        poll.registry().register(&mut client.stream, Token(number), interest)?;
        clients.push(client);
    }
    let mut started = Instant::now();
    let mut measuring = false;
    for client in &mut clients {
        client.next_round(&mut shared)?;
    }
    loop {
        poll.poll(&mut events, Some(Duration::from_millis(100)))?;
        for event in &events {
            clients[event.token().0].ready(&mut shared)?;
        }
        let now = Instant::now();
        if !measuring && now - started >= warm {
            measuring = true;
            started = now;
            shared.forget();
        }
        let over = match plan.keys {
            Keys::Each(_) | Keys::Cycle(..) | Keys::Sample(..) => clients.iter().all(|client| client.idle),
            Keys::Random(_) | Keys::Skewed(_) => measuring && enough(now - started),
        };
        if over {
            return Ok(Outcome {
                requests: shared.requests,
                requests_with_warm: shared.warm_requests + shared.requests,
                elapsed: now - started,
                latency: shared.latency,
                errors: shared.errors,
                first_error: shared.first_error,
            });
        }
    }
}

/// Sends a template once for each of `keys` keys.
pub fn fill(addr: SocketAddr, template: &'static str, keys: u64) -> io::Result<Outcome> {
    let plan = Plan { clients: 16, pipeline: 64, mix: Mix::only(template), wait: Wait::No, keys: Keys::Each(keys) };
    run(addr, plan, Duration::ZERO, Duration::ZERO)
}

impl Shared {
    fn new(plan: Plan) -> io::Result<Shared> {
        Ok(Shared {
            plan,
            mix: [Request::new(plan.mix.first), Request::new(plan.mix.second)],
            sent: 0,
            random: 0x9E37_79B9_7F4A_7C15,
            next_key: 0,
            requests: 0,
            warm_requests: 0,
            latency: Histogram::new_with_bounds(1_000, 120_000_000_000, 3).map_err(io::Error::other)?,
            errors: 0,
            first_error: None,
        })
    }

    fn forget(&mut self) {
        self.warm_requests = self.requests;
        self.requests = 0;
        self.errors = 0;
        self.latency.reset();
    }

    fn random(&mut self) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random
    }

    fn key(&mut self) -> Option<u64> {
        match self.plan.keys {
            Keys::Random(count) => Some(self.random() % count),
            Keys::Skewed(count) => {
                let (hot, is_cold) = (count / 20, (self.random() >> 32).is_multiple_of(20));
                Some(if is_cold { hot + self.random() % (count - hot) } else { self.random() % hot })
            }
            Keys::Each(count) => {
                self.next_key += 1;
                (self.next_key <= count).then_some(self.next_key - 1)
            }
            Keys::Cycle(keys, count) => {
                self.next_key += 1;
                (self.next_key <= count).then_some(self.next_key % keys)
            }
            Keys::Sample(keys, count) => {
                self.next_key += 1;
                (self.next_key <= count).then(|| self.random() % keys)
            }
        }
    }
}

impl Client {
    fn connect(server: &Server) -> io::Result<Client> {
        let stream = std::net::TcpStream::connect(server.addr)?;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        Ok(Client {
            stream: TcpStream::from_std(stream),
            keys: server.keys.clone(),
            out: Vec::with_capacity(64 * (VALUE_BYTES + 64)),
            written: 0,
            input: vec![0; 128 * 1024].into_boxed_slice(),
            filled: 0,
            missing: 0,
            requests: 0,
            waits: false,
            sent_at: Instant::now(),
            idle: false,
        })
    }

    fn next_round(&mut self, shared: &mut Shared) -> io::Result<()> {
        self.out.clear();
        self.written = 0;
        self.requests = 0;
        let mut writes = false;
        for _ in 0..shared.plan.pipeline {
            let Some(number) = shared.key() else { break };
            let key = (number as usize).checked_rem(self.keys.len()).map_or(number, |at| self.keys[at]);
            let first = match shared.plan.mix.first_percent {
                100 => true,
                percent => (shared.random() >> 32) % 100 < percent,
            };
            let request = &shared.mix[usize::from(!first)];
            request.push(&mut self.out, key, number, shared.sent);
            writes |= request.writes;
            shared.sent += 1;
            self.requests += 1;
        }
        if self.requests == 0 {
            self.idle = true;
            return Ok(());
        }
        self.waits = writes && shared.plan.wait != Wait::No;
        if self.waits {
            self.out.extend_from_slice(match shared.plan.wait {
                Wait::Synced => WAIT_FOR_SYNC,
                _ => b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n",
            });
        }
        self.missing = self.requests + usize::from(self.waits);
        self.sent_at = Instant::now();
        self.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        while self.written < self.out.len() {
            match self.stream.write(&self.out[self.written..]) {
                Ok(count) => self.written += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn ready(&mut self, shared: &mut Shared) -> io::Result<()> {
        self.flush()?;
        loop {
            let room = self.input.len() - self.filled;
            match self.stream.read(&mut self.input[self.filled..]) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => {
                    self.filled += count;
                    self.take_replies(shared);
                    if self.missing == 0 && !self.idle {
                        let taken = self.sent_at.elapsed().as_nanos() as u64;
                        shared.latency.saturating_record_n(taken, self.requests as u64);
                        shared.requests += self.requests as u64;
                        self.next_round(shared)?;
                    }
                    // A short read has emptied the socket; an event signals further data.
                    if count < room {
                        return Ok(());
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Counts the complete replies in the input and keeps the rest. Supports only the reply types of these workloads:
    /// lines, bulk strings, and arrays of them.
    fn take_replies(&mut self, shared: &mut Shared) {
        let mut at = 0;
        while self.missing > 0 {
            let input = &self.input[at..self.filled];
            let Some(end) = input.iter().position(|byte| *byte == b'\n') else {
                break;
            };
            let mut length = end + 1;
            match input[0] {
                b'$' if input[1] != b'-' => {
                    length += number(&input[1..end - 1]) + 2;
                    if length > input.len() {
                        break;
                    }
                }
                b'*' if input[1] != b'-' => self.missing += number(&input[1..end - 1]),
                b'-' => note_error(shared, &input[..end]),
                b':' if self.waits && self.missing == 1 && input[1] == b'0' => {
                    note_error(shared, b"no replica has the write");
                }
                _ => {}
            }
            at += length;
            self.missing -= 1;
        }
        self.input.copy_within(at..self.filled, 0);
        self.filled -= at;
    }
}

fn note_error(shared: &mut Shared, line: &[u8]) {
    shared.errors += 1;
    if shared.first_error.is_none() {
        shared.first_error = Some(line.escape_ascii().to_string());
    }
}

fn number(digits: &[u8]) -> usize {
    digits.iter().fold(0, |sum, digit| sum * 10 + usize::from(digit - b'0'))
}
