//! Search: clients write the same few documents, and query them through any machine. `invariants/search.rs` checks each
//! reply.
//!
//! A client often queries right after it has written or read a document. The indexer may then lag, and other shards may
//! still hold the locks of a transaction.
//!
//! Some queries are slow, some are part of a transaction that only reads, and some return their hits through a cursor.

pub mod commands;
pub mod scan;

use std::collections::BTreeSet;
use std::time::Duration;

use quorate::resp::Reply;
use tokio::time::sleep;

use crate::invariants::calm;
use crate::invariants::search::{Change, Moment, NAME};
use crate::plan::chance::Chance;
use crate::record::coverage;
use crate::record::documents::Query;
use crate::record::history::Outcome;
use crate::workloads::caller::{Caller, Command, command};
use crate::workloads::client::of_error;
use commands::{CREATE, Form, PREFIX};

/// The keys have the numbers below this one. Those below `EXPIRING_KEYS` always get a TTL, and the others never.
const KEYS: u64 = 40;
const EXPIRING_KEYS: u64 = 4;
/// Every transaction writes this key. It is in the first bucket, whose shard usually runs its part first.
const HOT_KEY: u64 = KEYS;

const PAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// Another index comes and goes, which changes the definitions and starts rescans.
const OTHER_INDEX: &[&str] = &[
    "FT.CREATE other PREFIX 1 doc:1 SCHEMA tag TAG",
    "FT.ALTER other SCHEMA ADD number NUMERIC",
    "FT.DROPINDEX other",
];

struct Searcher {
    client: Caller,
    written: u64,
    /// Whether this client knows that the index exists.
    has_index: bool,
}

pub async fn work(client: Caller) {
    let mut searcher = Searcher { client, written: 0, has_index: false };
    while searcher.client.goes_on(80).await {
        // Keys would prevent a cluster from joining the sites.
        let run = &searcher.client.run;
        if run.plan.has_sites && !run.is_active_site() {
            continue;
        }
        if let Err(why) = searcher.take_turn().await {
            return searcher.client.violation(NAME, &why);
        }
    }
}

fn key_name(number: u64) -> String {
    if number == HOT_KEY { format!("{PREFIX}{{06S}}") } else { format!("{PREFIX}{number}") }
}

impl Searcher {
    async fn take_turn(&mut self) -> Result<(), String> {
        let chance = &mut self.client.chance;
        let action = chance.below(20);
        let key = chance.below(KEYS);
        match action {
            0..6 => self.write(&BTreeSet::from([key])).await,
            6..10 => {
                let keys = (0..4).map(|_| chance.below(KEYS)).chain([HOT_KEY]).collect();
                self.write(&keys).await;
            }
            10..14 => self.read(HOT_KEY).await?,
            14..17 => self.read(key % EXPIRING_KEYS).await?,
            17 => {
                let text = *chance.pick(OTHER_INDEX);
                self.client.ask(text).await;
            }
            _ => {}
        }

        if self.has_index {
            return self.query().await;
        }
        // Some documents are older than the index.
        if self.written > 0 {
            self.has_index = self.client.ask(CREATE).await.is_some_and(|replies| commands::has_created(&replies[0]));
        }
        Ok(())
    }

    fn draw_change(&mut self, key: u64) -> Change {
        let Caller { number, run, chance, .. } = &mut self.client;
        if key != HOT_KEY && chance.one_in(5) {
            return Change::Delete;
        }

        self.written += 1;
        let version = format!("{}@{}.{number}.{}", key_name(key), run.plan.site, self.written);
        // An unchanged vector keeps its node in the graph.
        let vector =
            if chance.one_in(2) { commands::draw_vector(&mut Chance::new(key)) } else { commands::draw_vector(chance) };
        let document = commands::draw_document(chance, version, vector);
        if key < EXPIRING_KEYS { Change::PutWithTtl(document) } else { Change::Put(document) }
    }

    async fn write(&mut self, keys: &BTreeSet<u64>) {
        let changes: Vec<(String, Change)> = keys.iter().map(|key| (key_name(*key), self.draw_change(*key))).collect();
        let ttl_ms = self.client.chance.between(10, 500);
        let mut request: Vec<Command> =
            changes.iter().flat_map(|(key, change)| commands::of_change(key, change, ttl_ms)).collect();
        if request.len() > 1 {
            request.insert(0, command("MULTI"));
            request.push(command("EXEC"));
        }

        let write = self.client.run.oracles.search.lock().send(&changes);
        let Some(reply) = self.ask(&request).await else { return };

        let mut history = self.client.run.oracles.search.lock();
        match reply.error().map(of_error) {
            None => history.acknowledge(write),
            Some(Some(Outcome::Failed(_))) => history.reject(write),
            Some(_) => {}
        }
    }

    /// Reads a document without the index.
    async fn read(&mut self, key: u64) -> Result<(), String> {
        let key = key_name(key);
        let began = self.client.run.oracles.search.lock().now();
        let Some(reply) = self.ask(&[command(&format!("HGET {key} version"))]).await else { return Ok(()) };
        self.check_read(began, &key, &reply)
    }

    fn check_read(&self, began: Moment, key: &str, reply: &Reply) -> Result<(), String> {
        if reply.error().is_some() {
            return Ok(());
        }

        let version = commands::text_in(reply);
        let checked = self.client.run.oracles.search.lock().check_read(began, key, version.as_deref());
        checked.map_err(|why| format!("HGET: {why}"))
    }

    async fn query(&mut self) -> Result<(), String> {
        let queries = commands::draw_queries(&mut self.client.chance);
        let (query, form) = self.client.chance.pick(&queries);
        let way = self.client.chance.below(12);
        match way {
            0 => self.query_in_transaction(query, *form).await,
            1 => self.query_with_cursor(&Query { filter: query.filter, ranking: None }).await,
            // In the simulator, a query with a timeout is slow. The indexer has to copy its index for the writes of the
            // other clients (`shard/src/shard/executor/search.rs`).
            2 => self.query_alone(query, *form, command("TIMEOUT 5000")).await,
            _ => self.query_alone(query, *form, Command::new()).await,
        }
    }

    async fn query_alone(&mut self, query: &Query, form: Form, options: Command) -> Result<(), String> {
        let mut request = commands::of_query(query, form);
        request.extend(options);
        let text = request.join(" ");

        let began = self.client.run.oracles.search.lock().now();
        let Some(reply) = self.ask(&[request]).await else { return Ok(()) };
        self.check_query(began, query, form, &reply, &text)
    }

    /// Both the query and the read come after the transaction was sent. `instants.rs` checks that they agree.
    async fn query_in_transaction(&mut self, query: &Query, form: Form) -> Result<(), String> {
        let request = commands::of_query(query, form);
        let text = format!("{} in a transaction", request.join(" "));
        let key = key_name(HOT_KEY);
        let transaction = [command("MULTI"), command(&format!("HGET {key} version")), request, command("EXEC")];

        let began = self.client.run.oracles.search.lock().now();
        let Some(reply) = self.ask(&transaction).await else { return Ok(()) };
        if reply.error().is_some() {
            return self.check_error(&reply, &text);
        }
        let Some([of_read, of_query]) = reply.elements() else { return Err(format!("{text} has returned {reply:?}")) };

        self.client.run.cover(coverage::QUEUED_QUERIES);
        self.check_read(began, &key, of_read)?;
        self.check_query(began, query, form, of_query, &text)
    }

    /// Reads all pages through one connection, while the other clients write.
    async fn query_with_cursor(&mut self, query: &Query) -> Result<(), String> {
        let request = commands::of_query(query, Form::Cursor);
        let text = request.join(" ");

        let run = self.client.run.clone();
        let began = run.oracles.search.lock().now();
        let Some(mut reply) = self.ask(&[request]).await else { return Ok(()) };
        let opened = run.oracles.search.lock().now();

        let mut hits = Vec::new();
        loop {
            if reply.error().is_some() {
                return self.check_error(&reply, &text);
            }
            let page = commands::page_in(&reply).ok_or_else(|| format!("{text} has returned {reply:?}"))?;
            hits.extend(page.hits);
            if page.cursor == 0 {
                break;
            }

            sleep(self.client.chance.millis(1, 30)).await;
            let read = format!("FT.CURSOR READ documents {}", page.cursor);
            let next = self.client.send(&read, PAGE_TIMEOUT).await.and_then(|mut replies| replies.pop());
            // A pause can outlast the cursor, and so can a change of its user.
            let Some(next) = next.filter(|next| !commands::is_closed_cursor(next)) else { return Ok(()) };
            run.cover(coverage::CURSOR_PAGES);
            reply = next;
        }

        let checked = run.oracles.search.lock().check_cursor(began, opened, query, &hits);
        checked.map_err(|why| format!("{text}: {why}"))
    }

    fn check_query(
        &mut self,
        began: Moment,
        query: &Query,
        form: Form,
        reply: &Reply,
        text: &str,
    ) -> Result<(), String> {
        if reply.error().is_some() {
            return self.check_error(reply, text);
        }

        let run = &self.client.run;
        let hits = commands::hits_in(reply, form).ok_or_else(|| format!("{text} has returned {reply:?}"))?;
        run.cover(if run.plan.has_sites { coverage::SITE_QUERIES } else { coverage::QUERIES });
        run.oracles.search.lock().check_query(began, query, &hits).map_err(|why| format!("{text}: {why}"))
    }

    fn check_error(&mut self, reply: &Reply, text: &str) -> Result<(), String> {
        let run = &self.client.run;
        if commands::is_unknown_index(reply) {
            // Before a site joins again, the operator sends FLUSHALL, which removes the definitions.
            self.has_index = false;
            return if run.plan.has_sites { Ok(()) } else { Err(format!("{text} overlooks FT.CREATE")) };
        }

        let plan = &run.plan;
        let is_calm = plan.faults.is_empty() && plan.scenario.is_none() && !plan.tuning.forms && !plan.has_sites;
        let has_failed = commands::is_timeout(reply) || self.client.has_failed(reply, text);
        if has_failed && is_calm {
            self.client.violation(calm::NAME, &format!("{text} has returned {reply:?}"));
        }
        Ok(())
    }

    /// Returns the reply to the last command.
    async fn ask(&mut self, request: &[Command]) -> Option<Reply> {
        self.client.ask_commands(request).await?.pop()
    }
}
