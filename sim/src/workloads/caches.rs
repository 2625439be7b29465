//! Clients that cache counters (CLIENT TRACKING), and increment them. `invariants/cached_values.rs` judges what is in
//! their caches.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate::resp::Reply;
use tokio::time::sleep;

use crate::invariants::cached_values::{Look, Seen};
use crate::plan::Plan;
use crate::plan::chance::Chance;
use crate::record::coverage;
use crate::record::history::Outcome;
use crate::record::trace::{Kind, Lane};
use crate::workloads::client::{Connection, of_error};
use crate::world::run::{Allowed, Run};

/// Number of counters; small, so that they change often.
const KEYS: u64 = 3;
const PREFIX: &str = "cached:";
const MODES: &[&str] = &[
    "CLIENT TRACKING ON",
    "CLIENT TRACKING ON NOLOOP",
    "CLIENT TRACKING ON BCAST",
    "CLIENT TRACKING ON BCAST PREFIX cached: NOLOOP",
];
/// A client that gets no reply in this time clears its cache.
const TIMEOUT: Duration = Duration::from_millis(300);

/// A client with a cache.
pub struct Cache {
    number: usize,
    run: Arc<Run>,
    chance: Chance,
    connection: Option<Connection>,
    values: BTreeMap<u64, i64>,
}

impl Cache {
    pub fn new(number: usize, run: Arc<Run>) -> Self {
        let chance = Chance::new(run.plan.seed.rotate_left(56) ^ number as u64);
        Self { number, run, chance, connection: None, values: BTreeMap::new() }
    }

    pub async fn work(mut self) {
        while !self.run.clients_stop() {
            sleep(self.chance.millis(1, 20)).await;
            let done = if self.connection.is_none() { self.connect().await } else { self.step().await };
            if done.is_none() {
                // Without a connection, the client does not hear of changes.
                self.connection = None;
                self.values.clear();
            }
        }
    }

    async fn connect(&mut self) -> Option<()> {
        let machine = self.chance.between(1, self.run.machines().len() as u64) as usize;
        self.connection = Connection::open(&self.run.plan, machine, TIMEOUT).await;
        // A member that cannot confirm its users returns an error, and RESP2 has no invalidations.
        self.ask("HELLO 3").await.filter(|reply| reply.error().is_none())?;
        let mode = *self.chance.pick(MODES);
        // Until an upgrade is complete, this is an error.
        matches!(self.ask(mode).await?, Reply::Simple(_)).then_some(())
    }

    /// Uses the cache, or fills it. Returns `None` if the connection is broken.
    async fn step(&mut self) -> Option<()> {
        let key = self.chance.below(KEYS);
        let at = self.run.trace.now_ns();
        // All invalidations from before this request come before its reply.
        self.ask("PING").await?;
        if let Some(value) = self.values.get(&key) {
            self.run.cover(coverage::CACHED);
            self.saw(key, Seen::Cached, *value, at);
        }
        let machine = self.connection.as_ref()?.machine;
        if self.run.may(machine) != Allowed::All {
            return Some(());
        }
        // A client whose cache is full sends only PING, also to a member that is cut off.
        if self.chance.one_in(if self.number.is_multiple_of(3) { 4 } else { 100 }) {
            // With NOLOOP, the client does not hear of its own changes.
            self.values.remove(&key);
            match self.ask(&format!("INCR {PREFIX}{key}")).await? {
                Reply::Int(value) => self.saw(key, Seen::Counted, value, self.run.trace.now_ns()),
                // The change may still come, so this connection would not hear of it.
                reply if reply.error().and_then(of_error).is_some_and(|o| matches!(o, Outcome::Unknown(_))) => {
                    return None;
                }
                _ => {}
            }
        } else if !self.values.contains_key(&key) {
            let value = match self.ask(&format!("GET {PREFIX}{key}")).await? {
                Reply::Null => 0,
                Reply::Bulk(text) => std::str::from_utf8(&text).ok()?.parse().ok()?,
                _ => return Some(()),
            };
            self.values.insert(key, value);
        }
        Some(())
    }

    fn saw(&self, key: u64, seen: Seen, value: i64, at: u64) {
        let machine = self.connection.as_ref().map_or(0, |connection| connection.machine);
        let look = Look { client: self.number, machine, key, seen, value, at };
        self.run.trace.record(Lane::Client(self.number), Kind::Op, format!("{seen:?} {PREFIX}{key}: {value}"));
        self.run.looks.lock().push(look);
    }

    /// Sends a command and waits for its reply. Until then, removes invalidated values from the cache.
    async fn ask(&mut self, line: &str) -> Option<Reply> {
        let connection = self.connection.as_mut()?;
        connection.send(&[line.split(' ').map(str::to_owned).collect()]).await.ok()?;
        loop {
            let reply = connection.reply(TIMEOUT).await.ok()?;
            let Reply::Push(parts) = reply else { return Some(reply) };
            match parts.get(1) {
                Some(Reply::Array(keys)) => {
                    let names = keys.iter().filter_map(|key| std::str::from_utf8(key.text()?).ok());
                    let numbers = names.filter_map(|name| name.strip_prefix(PREFIX)?.parse::<u64>().ok());
                    for key in numbers {
                        self.values.remove(&key);
                    }
                }
                _ => self.values.clear(),
            }
        }
    }
}

/// How long after a change a cached value may be outdated: the documented limit by the slowest clock, and the time
/// after which a client notices that its member is paused.
pub fn limit(plan: &Plan) -> Duration {
    Duration::from_millis(plan.longest_election_ms() * 10) * 20 / 19 + 2 * TIMEOUT
}
