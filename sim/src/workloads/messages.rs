//! Publishers, and subscribers on all members. `invariants/messages.rs` judges what the subscribers got.
//!
//! To add a way to publish, add it to [`WAYS`].

use std::sync::Arc;
use std::time::Duration;

use quorate::resp::Reply;
use tokio::time::sleep;

use crate::invariants::messages::{Heard, LAG, Message, Sent};
use crate::plan::chance::Chance;
use crate::plan::mutant::Mutant;
use crate::record::coverage;
use crate::record::history::Outcome;
use crate::record::trace::{Kind, Lane};
use crate::workloads::client::{Connection, of_error};
use crate::world::run::{Allowed, Run};

/// Which messages of a connection arrive in their order. PUBLISH does not use the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stream {
    Direct,
    Log,
    /// The events of one key.
    Key,
}

/// Events in the order of [`WAYS`].
const EVENTS: &[&str] = &["set", "append", "setrange", "del"];

const PUBLISH_ALL: &str = "for _, text in ipairs(ARGV) do redis.call('PUBLISH', 'news', text) end return #ARGV";
/// Exceeds its budget, so that nothing is published.
const PUBLISH_IN_VAIN: &str = "redis.call('PUBLISH', 'news', ARGV[1]) while true do end";

/// Ways to publish, each a pipeline. `@` stands for a new message, or for a new key.
const WAYS: &[(Stream, &[&[&str]])] = &[
    (Stream::Direct, &[&["PUBLISH", "news", "@"]]),
    (Stream::Direct, &[&["PUBLISH", "news", "@"], &["PUBLISH", "news", "@"], &["PUBLISH", "news", "@"]]),
    (Stream::Log, &[&["MULTI"], &["PUBLISH", "news", "@"], &["PUBLISH", "news", "@"], &["EXEC"]]),
    // The watched key changes, so that nothing is published.
    (Stream::Log, &[&["WATCH", "watched"], &["INCR", "watched"], &["MULTI"], &["PUBLISH", "news", "@"], &["EXEC"]]),
    (Stream::Log, &[&["EVAL", PUBLISH_ALL, "0", "@", "@"]]),
    (Stream::Log, &[&["EVAL", PUBLISH_IN_VAIN, "0", "@"]]),
    (
        Stream::Key,
        &[
            &["SET", "event:@", "x"],
            &["APPEND", "event:@", "x"],
            &["SETRANGE", "event:@", "1", "x"],
            &["DEL", "event:@"],
        ],
    ),
];

const SUBSCRIPTIONS: [[&str; 2]; 2] = [["SUBSCRIBE", "news"], ["PSUBSCRIBE", "__keyspace@0__:event:*"]];

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(4);
/// How long members may take to connect to each other again after all faults.
const SETTLED: Duration = Duration::from_secs(4);
/// How long clients publish after that.
const LAST: Duration = Duration::from_millis(500);

fn owned(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// A publisher or a subscriber.
pub struct Messenger {
    number: usize,
    run: Arc<Run>,
    chance: Chance,
    /// After all faults, it stays with a machine until a time.
    home: Option<(usize, Duration)>,
    /// The number of its last connection, and of its last message.
    connections: usize,
    sent: u64,
}

impl Messenger {
    pub fn new(number: usize, run: Arc<Run>) -> Self {
        let chance = Chance::new(run.plan.seed.rotate_left(12) ^ number as u64);
        Self { number, run, chance, home: None, connections: 0, sent: 0 }
    }

    /// Publishes or listens until the clients have to stop.
    pub async fn work(self) {
        if self.number.is_multiple_of(2) { self.publish().await } else { self.listen().await }
    }

    fn stops(&self) -> bool {
        self.home.map_or_else(|| self.run.clients_stop(), |(_, end)| self.run.trace.now() > end)
    }

    async fn connect(&mut self) -> Option<Connection> {
        let count = self.run.machines().len() as u64;
        let machine = self.home.map_or_else(|| self.chance.between(1, count) as usize, |(machine, _)| machine);
        self.connections += 1;
        Connection::open(&self.run.plan, machine, CONNECT_TIMEOUT).await
    }

    async fn listen(mut self) {
        while !self.stops() {
            sleep(self.chance.millis(1, 50)).await;
            let Some(connection) = self.connect().await else { continue };
            let mut heard = Heard { machine: connection.machine, asked: self.run.trace.now_ns(), ..Heard::default() };
            // However it ends, the oracle needs to know of it.
            let _ = self.hear(connection, &mut heard).await;
            let text = format!("heard {} messages of machine {}", heard.messages.len(), heard.machine);
            self.run.trace.record(Lane::Client(self.number), Kind::Op, text);
            self.run.messages.lock().heard.push(heard);
        }
    }

    /// Subscribes and collects messages. Returns an error if the connection is broken.
    async fn hear(&mut self, mut connection: Connection, heard: &mut Heard) -> Result<(), String> {
        connection.send(&SUBSCRIPTIONS.map(|words| owned(&words))).await?;
        loop {
            // All messages from before this request come before its reply.
            let asked = self.run.trace.now_ns();
            connection.send(&[owned(&["PING"])]).await?;
            loop {
                let Reply::Array(parts) = connection.reply(TIMEOUT).await? else { return Ok(()) };
                if parts.first().and_then(Reply::text) == Some(&b"pong"[..]) {
                    break;
                }
                if let Some(message) = message(&parts) {
                    if self.run.plan.mutant == Some(Mutant::MessagesLost) && self.chance.one_in(20) {
                        continue;
                    }
                    self.run.cover(coverage::HEARD);
                    heard.messages.push(message);
                }
            }
            heard.since.get_or_insert(self.run.trace.now_ns());
            heard.until = asked;
            if self.stops() || self.home.is_none() && self.chance.one_in(100) {
                return Ok(());
            }
            sleep(self.chance.millis(1, 200)).await;
        }
    }

    async fn publish(mut self) {
        let mut connection = None;
        while !self.stops() {
            sleep(self.chance.millis(1, 100)).await;
            let Some(mut open) = connection.take() else {
                connection = self.connect().await;
                continue;
            };
            if self.run.may(open.machine) != Allowed::All {
                connection = Some(open);
                continue;
            }
            let (stream, commands) = *self.chance.pick(WAYS);
            let is_certain = self.publish_by(&mut open, stream, commands).await;
            connection = (is_certain && !self.chance.one_in(60)).then_some(open);
        }
    }

    /// Publishes messages. Returns false if an outcome is unknown: the next messages may overtake these.
    async fn publish_by(&mut self, connection: &mut Connection, stream: Stream, commands: &[&[&str]]) -> bool {
        let (mut messages, mut requests) = (Vec::new(), Vec::new());
        let key = format!("{}.{}", self.number, self.sent);
        for (at, words) in commands.iter().enumerate() {
            let mut request = owned(words);
            for word in request.iter_mut().filter(|word| word.ends_with('@')) {
                self.sent += 1;
                let message = match stream {
                    Stream::Key => (key.clone(), at as u64),
                    _ => (format!("{}.{} {stream:?}", self.number, self.connections), self.sent),
                };
                *word = match stream {
                    Stream::Key => word.replace('@', &key),
                    _ => format!("{}.{}", message.0, message.1),
                };
                messages.push((at, message));
            }
            requests.push(request);
        }
        if self.run.plan.mutant == Some(Mutant::PublishedAtOnce) {
            requests.retain(|request| request[0] != "MULTI");
        }
        let (call, mut replies) = (self.run.trace.now_ns(), Vec::new());
        if connection.send(&requests).await.is_ok() {
            while replies.len() < requests.len()
                && let Ok(reply) = connection.reply(TIMEOUT).await
            {
                replies.push(reply);
            }
        }
        // If a member rejects MULTI while it starts, it publishes the next messages at once.
        let rejects_first = stream == Stream::Log && replies.iter().rev().skip(1).any(|reply| reply.error().is_some());
        let is_answered = replies.len() == requests.len() && !rejects_first;
        let mut is_certain = true;
        let ret = self.run.trace.now_ns();
        for (at, message) in messages {
            // The last reply tells whether a transaction was committed.
            let reply = if stream == Stream::Log { replies.last() } else { replies.get(at) };
            let (published, receivers) = match reply.filter(|_| is_answered) {
                None => (None, 0),
                Some(Reply::Error(text)) if matches!(of_error(text), Some(Outcome::Unknown(_))) => (None, 0),
                // The transaction was aborted.
                Some(Reply::Error(_) | Reply::Null) => (Some(false), 0),
                Some(Reply::Int(count)) if stream == Stream::Direct => (Some(true), *count as usize),
                // DEL has found no key.
                Some(Reply::Int(0)) => (Some(false), 0),
                Some(_) => (Some(true), 0),
            };
            is_certain &= published.is_some();
            let text = format!("published {message:?}: {published:?}, {receivers} receivers");
            self.run.trace.record(Lane::Client(self.number), Kind::Op, text);
            self.run.messages.lock().sent.push(Sent { message, call, ret, published, receivers });
        }
        is_certain
    }
}

/// The message in what a subscriber has received. Other replies confirm subscriptions.
fn message(parts: &[Reply]) -> Option<Message> {
    let texts = parts.iter().map(|part| std::str::from_utf8(part.text().unwrap_or_default()).unwrap_or_default());
    match texts.collect::<Vec<&str>>()[..] {
        ["message", _, payload] => {
            let (stream, number) = payload.rsplit_once('.')?;
            Some((stream.to_owned(), number.parse().ok()?))
        }
        ["pmessage", _, channel, event] => {
            let (_, key) = channel.split_once("event:")?;
            Some((key.to_owned(), EVENTS.iter().position(|known| *known == event)? as u64))
        }
        _ => None,
    }
}

/// After all faults: each machine gets a publisher and a subscriber, and no message may be missing. Returns the time
/// from which on that holds.
pub async fn close(run: Arc<Run>) -> u64 {
    if run.plan.messengers == 0 {
        return u64::MAX;
    }
    sleep(SETTLED).await;
    let calm_since = run.trace.now();
    run.messages.lock().idle_since = calm_since.as_nanos() as u64;
    let mut tasks = Vec::new();
    for machine in run.machines() {
        // The numbers decide who publishes.
        for (number, lasts) in [(0, LAST), (1, LAST + 2 * Duration::from_nanos(LAG))] {
            let mut messenger = Messenger::new(200 + 2 * machine.number + number, run.clone());
            messenger.home = Some((machine.number, calm_since + lasts));
            tasks.push(tokio::spawn(messenger.work()));
        }
    }
    for task in tasks {
        let _ = task.await;
    }
    if run.plan.faults.is_empty() { 0 } else { calm_since.as_nanos() as u64 }
}
