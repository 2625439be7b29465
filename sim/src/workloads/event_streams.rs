//! Clients that create an event stream in a database of their own, change keys in all shards, and read the stream at
//! the end. The invariant `event_streams` checks its entries.

use std::time::Duration;

use quorate::resp::Reply;
use tokio::time::{Instant, sleep};

use crate::invariants::event_streams::{Changes, Entry, Event, NAME, Outcome};
use crate::plan::FIRST_RECORDER_DB;
use crate::record::coverage;
use crate::record::history;
use crate::workloads::caller::{Caller, Command, command};
use crate::workloads::client::of_error;

/// They are in different quarters of the buckets.
const TAGS: [&str; 4] = ["{b}", "{c}", "{d}", "{a}"];
/// It exceeds the work limit, so its write is rolled back.
const ENDLESS_SCRIPT: &str = "redis.call('SET', KEYS[1], ARGV[1]) while true do end";
/// Removes the string that keeps a stream from taking entries.
const UNBLOCK_SCRIPT: &str = "if redis.call('TYPE', KEYS[1]).ok == 'string' then redis.call('DEL', KEYS[1]) end";
/// How long events may take once all faults have ended.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

struct Recorder {
    client: Caller,
    db: usize,
    stream: String,
    /// A flush would remove keys before they expire. So a client either flushes, or writes keys with a TTL.
    flushes: bool,
    changes: Changes,
    turns: u64,
}

/// `nth` counts these clients from 0.
pub async fn work(mut client: Caller, nth: usize) {
    let stream = format!("{}events", client.chance.pick(&TAGS));
    let db = usize::from(FIRST_RECORDER_DB) + nth;
    let mut recorder = Recorder { client, db, stream, flushes: nth == 1, changes: Changes::default(), turns: 0 };

    let create = command(&format!("EVENTSTREAM CREATE {} EVENTS 3 set copy_to expired VALUES", recorder.stream));
    while recorder.write(vec![create.clone()]).await != Some(Outcome::Acknowledged) {
        if !recorder.client.goes_on(100).await {
            return;
        }
    }

    // Events usually wait for milliseconds. Behind a string, they wait through moves, snapshots and failovers.
    if recorder.client.chance.below(2) == 0 {
        recorder.write(vec![command(&format!("SET {} blocked NX", recorder.stream))]).await;
    }

    while recorder.client.goes_on(40).await {
        recorder.take_turn().await;
    }
    if let Err(violation) = recorder.check_stream().await {
        recorder.client.violation(NAME, &violation);
    }
}

fn transaction(commands: &[String]) -> Vec<Command> {
    ["MULTI"].into_iter().chain(commands.iter().map(String::as_str)).chain(["EXEC"]).map(command).collect()
}

/// Parses an element of the reply to XRANGE.
fn parse_entry(entry: &Reply) -> Option<Entry> {
    let fields = entry.elements()?.get(1)?.elements()?;
    let field = |name: &str| {
        let pair = fields.chunks(2).find(|pair| pair[0].text() == Some(name.as_bytes()))?;
        Some(String::from_utf8_lossy(pair.get(1)?.text()?).into_owned())
    };

    let name = field("event")?;
    if name == "flushdb" {
        return Some(Entry::Flush);
    }
    let event = Event { key: field("key")?, name, value: field("value")? };
    Some(Entry::OfKey { event, revision: field("revision")?.parse().ok()? })
}

impl Recorder {
    async fn take_turn(&mut self) {
        self.turns += 1;
        let value = format!("v{}", self.turns);
        let first = self.client.chance.below(TAGS.len() as u64) as usize;
        let other = first + 1 + self.client.chance.below(TAGS.len() as u64 - 1) as usize;
        let [key, other] = [first, other].map(|at| format!("{}recorded", TAGS[at % TAGS.len()]));
        let set = format!("SET {key} {value}");

        let (commands, events) = match self.client.chance.below(16) {
            0 if self.flushes => {
                let outcome = self.write(vec![command("FLUSHDB")]).await;
                return outcome.into_iter().for_each(|outcome| self.changes.add_flush(outcome));
            }
            1 | 2 if !self.flushes => {
                let key = format!("{key}{}", self.turns);
                let line = format!("SET {key} {value} PX {}", self.client.chance.between(1, 300));
                (vec![command(&line)], vec![(key.clone(), "set"), (key, "expired")])
            }
            3 => (vec![["EVAL", ENDLESS_SCRIPT, "1", &key, &value].map(str::to_owned).into()], Vec::new()),
            // Each lock runs its part as a trial, and rolls that back.
            4 | 5 => {
                let commands = [set, format!("SET {other} {value}"), format!("GET {key}")];
                (transaction(&commands), vec![(key, "set"), (other, "set")])
            }
            // The coordinator changes a copy of one of the keys.
            6 | 7 => {
                let commands = [set, format!("COPY {key} {other} REPLACE")];
                (transaction(&commands), vec![(key, "set"), (other, "copy_to")])
            }
            8 if self.client.chance.below(8) == 0 => return self.unblock_stream().await,
            _ => (vec![command(&set)], vec![(key, "set")]),
        };

        let Some(outcome) = self.write(commands).await else { return };
        for (key, name) in events {
            self.changes.add(Event { key, name: name.to_owned(), value: value.clone() }, outcome);
        }
    }

    async fn unblock_stream(&mut self) {
        self.write(vec![["EVAL", UNBLOCK_SCRIPT, "1", &self.stream].map(str::to_owned).into()]).await;
    }

    /// Sends commands in the client's database, and returns the reply to the last. `None` if that is unknown.
    async fn ask(&mut self, commands: Vec<Command>) -> Option<Reply> {
        let select = command(&format!("SELECT {}", self.db));
        let mut replies = self.client.ask_commands(&[vec![select], commands].concat()).await?;

        // After an error of SELECT or MULTI, the other commands have run in another way than they were meant to.
        let last = replies.pop()?;
        replies.iter().all(|reply| reply.error().is_none()).then_some(last)
    }

    /// `None` if the write has certainly failed.
    async fn write(&mut self, commands: Vec<Command>) -> Option<Outcome> {
        let Some(reply) = self.ask(commands).await else { return Some(Outcome::Unknown) };
        let has_inner_error = reply.elements().is_some_and(|replies| replies.iter().any(|one| one.error().is_some()));

        match reply.error().map(of_error) {
            Some(Some(history::Outcome::Failed(_))) => None,
            None if !has_inner_error => Some(Outcome::Acknowledged),
            _ => Some(Outcome::Unknown),
        }
    }

    async fn check_stream(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + DELIVERY_TIMEOUT;
        let mut problem = "the stream cannot be read".to_owned();

        while Instant::now() < deadline {
            self.unblock_stream().await;
            let reply = self.ask(vec![command(&format!("XRANGE {} - +", self.stream))]).await;
            if let Some(elements) = reply.as_ref().and_then(Reply::elements) {
                let parse = |entry| parse_entry(entry).ok_or_else(|| format!("an entry is malformed: {entry:?}"));
                let entries = elements.iter().map(parse).collect::<Result<Vec<Entry>, String>>()?;
                self.changes.check(&entries)?;

                let Some(missing) = self.changes.first_missing(&entries) else {
                    entries.iter().for_each(|_| self.client.run.cover(coverage::EVENTS));
                    return Ok(());
                };
                problem = missing;
            }
            sleep(Duration::from_millis(200)).await;
        }
        Err(problem)
    }
}
