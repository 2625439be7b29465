//! Follows a source that refuses PSYNC: copies its keys with SCAN and DUMP, and again when a notification names them.
//!
//! Invariant: the link subscribes before it scans, and takes a key from the inbox before it reads it. So a later change names the key again.
//! Notifications are lost between connections, so each one begins with a scan. Commands that cause none show in the source's statistics.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::mem::take;
use std::time::Duration;

use futures_util::future::select_all;
use quorate_keyspace::base::resp::put_command;
use quorate_keyspace::{Link, LinkPosition, LinkStep, View};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::address::Credentials;
use crate::connection::{Connection, Reply, greet};
use crate::error::{Error, Result, shown};
use crate::input::Sink;
use crate::links::{Links, ScanView};
use crate::notifications::{Inbox, KeySet, subscribe};
use crate::state::{Description, Writer};
use crate::stream::BATCH_BYTES;
use crate::verify::is_equal;

/// Maximum number of keys in a pipeline.
const PIPELINE: usize = 250;
/// The number of keys after which the scan and the changed keys take turns. A turn is one write, unless its values are large.
const TURN: usize = 2000;
const POLL_EVERY: Duration = Duration::from_secs(1);
/// Commands without notifications: those that need a scan, a copy of all streams, and one of the functions.
const SILENT: [&str; 3] = [
    "flushall flushdb swapdb",
    "xreadgroup xack xackdel xdelex xnack xclaim xautoclaim",
    "function|load function|delete function|flush function|restore",
];
/// The RDB types of streams, and those of modules and arrays.
const STREAMS: [u8; 5] = [15, 19, 21, 26, 27];
const UNSUPPORTED: [u8; 2] = [7, 28];

/// Why keys are copied. A scan of the source writes only those that differ, and a scan of the copy only deletes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Change,
    ScanOfNode(usize),
    ScanOfCopy,
}

struct Copier<'a> {
    links: &'a Links,
    writer: Writer<'a>,
    link: Link,
    description: Description,
    /// One for each shard of the source.
    nodes: Vec<Connection>,
    /// The source is older than Redis 7.0.
    is_old: bool,
    inbox: &'a Inbox,
    /// Keys from the inbox. It is read again only after them, so that hot keys starve no others.
    due: BTreeSet<(u16, Vec<u8>)>,
    streams: KeySet,
    /// What is left of the present scan: databases, each with its cursor.
    scan: VecDeque<(Cause, u16, u64)>,
    needs_scan: bool,
    /// The keys that the last scan has read, and those that it has repaired.
    scanned: u64,
    repaired: u64,
    /// The number of calls of each kind in [`SILENT`].
    calls: Option<[u64; 3]>,
    poll_at: Instant,
    /// Keys or kilobytes per second; `None` once the writers have stopped.
    rate: Option<u32>,
    /// The length of the next pipeline. It shrinks while values are large, because the source buffers the replies.
    pipeline: usize,
    /// What the present turn has to write, and the database that it has selected.
    out: (Vec<u8>, Option<u16>),
}

/// Runs until an error. `description` has the present nodes.
pub(crate) async fn run(
    links: &Links,
    mut link: Link,
    mut description: Description,
    credentials: &Credentials,
) -> Result<Infallible> {
    let (inbox, mut is_old) = (Inbox::default(), false);
    let (mut nodes, mut listeners) = (Vec::new(), Vec::new());
    for shard in &mut description.shards {
        let (node, info) = greet(&shard.nodes[0], credentials).await?;
        (shard.history, is_old) = (info.position().0.to_owned(), is_old || info.is_before_7());
        nodes.push(node);
        listeners.push(Box::pin(inbox.listen(subscribe(shard, credentials, links.tenant.env.random()).await?)));
    }
    (link.positions, link.description) = (vec![LinkPosition::default()], description.encode());
    let mut writer = Writer::of(&links.router, &link);
    writer.step(&LinkStep::Set(link.clone())).await?;
    tracing::info!(source = nodes[0].address, "the link scans its source");
    let (due, streams, scan, scanned, repaired, calls) = Default::default();
    let (rate, poll_at, inbox) = (description.scan_rate, Instant::now(), &inbox);
    let copier = Copier {
        links,
        writer,
        link,
        description,
        nodes,
        is_old,
        inbox,
        due,
        streams,
        scan,
        needs_scan: true,
        scanned,
        repaired,
        calls,
        poll_at,
        rate,
        pipeline: 1,
        out: Default::default(),
    };
    tokio::select! {
        biased;
        ended = copier.run() => ended,
        (ended, ..) = select_all(listeners) => ended,
    }
}

impl Copier<'_> {
    async fn run(mut self) -> Result<Infallible> {
        let ((sender, mut requests), inbox) = (mpsc::channel(1), self.inbox);
        self.links.progress.lock().scan_requests = Some(sender);
        loop {
            self.step().await?;
            let is_busy = self.is_scanning() || !self.due.is_empty();
            tokio::select! {
                biased;
                Some((compares, answer)) = requests.recv() => {
                    self.catch_up().await?;
                    _ = answer.send(if compares { self.compare().await? } else { Some(0) });
                }
                () = inbox.signal.until(|| is_busy || !inbox.received.lock().changed.keys.is_empty()) => {}
                () = sleep_until(self.poll_at) => {}
            }
        }
    }

    fn is_scanning(&self) -> bool {
        self.needs_scan || !self.scan.is_empty()
    }

    /// Copies all changes that the source has made so far.
    async fn catch_up(&mut self) -> Result<()> {
        self.inbox.flush(self.nodes.len()).await;
        self.poll().await?;
        self.read_inbox();
        while self.is_scanning() {
            self.step().await?;
        }
        while !self.due.is_empty() {
            self.copy_due().await?;
        }
        Ok(())
    }

    /// Compares all keys at full speed. Returns how many it has repaired; `None` if the source has had a write meanwhile.
    async fn compare(&mut self) -> Result<Option<u64>> {
        let writes = |copier: &Self| (copier.inbox.received.lock().writes, copier.calls);
        let (before, rate) = (writes(self), self.rate.take());
        self.begin_scan().await?;
        while !self.scan.is_empty() && writes(self) == before {
            self.step().await?;
        }
        self.rate = rate;
        self.scan.clear();
        if writes(self) == before {
            self.catch_up().await?;
        }
        Ok((writes(self) == before).then_some(self.repaired))
    }

    /// Copies some changed keys, and continues the scan.
    async fn step(&mut self) -> Result<()> {
        if Instant::now() >= self.poll_at {
            self.poll().await?;
        }
        if self.due.is_empty() {
            self.read_inbox();
        }
        self.copy_due().await?;
        if self.scan.is_empty() && take(&mut self.needs_scan) {
            self.begin_scan().await?;
        }
        self.continue_scan().await?;
        if self.scan.is_empty() && self.link.is_loading {
            (self.link.is_loading, self.link.has_loaded, self.link.description) =
                (false, true, self.description.encode());
            self.writer.step(&LinkStep::Commit(self.link.clone())).await?;
        }
        let pending_keys = (self.due.len() + self.inbox.received.lock().changed.keys.len()) as u64;
        let view = ScanView { is_scanning: self.is_scanning(), scanned_keys: self.scanned, pending_keys };
        let progress = &mut *self.links.progress.lock();
        (progress.scan, progress.error) = (Some(view), None);
        Ok(())
    }

    fn read_inbox(&mut self) {
        let mut changed = take(&mut self.inbox.received.lock().changed);
        self.needs_scan |= changed.is_incomplete;
        self.due.append(&mut changed.keys);
    }

    fn within_rate(&self, keys: usize) -> usize {
        self.rate.map_or(keys, |rate| keys.min(rate as usize))
    }

    async fn copy_due(&mut self) -> Result<()> {
        let mut by_db = BTreeMap::<u16, Vec<_>>::new();
        for (db, key) in (0..self.within_rate(TURN)).map_while(|_| self.due.pop_first()) {
            by_db.entry(db).or_default().push(key);
        }
        for (db, keys) in by_db {
            self.copy(db, &keys, Cause::Change).await?;
        }
        self.writer.send(&take(&mut self.out).0).await
    }

    /// Finds the changes without notifications. Its unit shows that the link is alive.
    async fn poll(&mut self) -> Result<()> {
        let mut calls = [0u64; 3];
        for node in &mut self.nodes {
            if node.info().await?.get("role") != "master" {
                return Err(Error::Temporary(format!("{} is a replica, and the link needs its master", node.address)));
            }
            let stats = node.section("commandstats").await?;
            for (sum, names) in calls.iter_mut().zip(SILENT) {
                *sum = names.split(' ').fold(*sum, |sum, name| sum.wrapping_add(stats.calls(name)));
            }
        }
        let before = self.calls.replace(calls);
        let [flushes, reads_groups, loads] = [0, 1, 2].map(|nth| before.is_none_or(|before| before[nth] != calls[nth]));
        self.needs_scan |= flushes;
        if reads_groups {
            // Each returns to the set when it is copied.
            let (streams, changed) = (take(&mut self.streams), &mut self.inbox.received.lock().changed);
            streams.keys.iter().for_each(|(db, key)| changed.add(*db, key));
            self.needs_scan |= streams.is_incomplete;
        }
        let mut commands = Vec::new();
        if loads && !self.is_old {
            let libraries = self.nodes[0].call(&["FUNCTION", "DUMP"]).await?;
            put_command(&mut commands, &[b"FUNCTION", b"RESTORE", libraries.bytes(), b"FLUSH"]);
        }
        put_command(&mut commands, &[b"PING"]);
        self.writer.send(&commands).await?;
        self.poll_at = Instant::now() + POLL_EVERY;
        Ok(())
    }

    async fn begin_scan(&mut self) -> Result<()> {
        (self.scanned, self.repaired, self.description.skipped_keys) = (0, 0, 0);
        // Deletions come first, because they free memory.
        let databases = if self.link.is_loading { 0 } else { self.links.executor.engine().with(View::databases) };
        self.scan.extend((0..databases).map(|db| (Cause::ScanOfCopy, db, 0)));
        for (nth, node) in self.nodes.iter_mut().enumerate() {
            let names = node.section("keyspace").await?.0.into_keys();
            let numbers = names.filter_map(|name| name.strip_prefix("db")?.parse().ok()).chain([0]);
            self.scan.extend(BTreeSet::from_iter(numbers).into_iter().map(|db| (Cause::ScanOfNode(nth), db, 0)));
        }
        Ok(())
    }

    async fn continue_scan(&mut self) -> Result<()> {
        let (mut left, count) = (self.within_rate(TURN), self.within_rate(PIPELINE));
        while left > 0
            && let Some((cause, db, cursor)) = self.scan.pop_front()
        {
            let (keys, next) = if let Cause::ScanOfNode(nth) = cause {
                self.nodes[nth].select(db).await?;
                self.nodes[nth].scan(cursor, count).await.inspect(|(keys, _)| self.scanned += keys.len() as u64)?
            } else {
                self.links.router.stored_keys(db, cursor).await.map(|page| (page.keys, page.next))?
            };
            if next != 0 {
                self.scan.push_front((cause, db, next));
            }
            left = left.saturating_sub(keys.len() + 1);
            self.copy(db, &keys, cause).await?;
        }
        self.writer.send(&take(&mut self.out).0).await
    }

    async fn copy(&mut self, db: u16, mut keys: &[Vec<u8>], cause: Cause) -> Result<()> {
        while let Some(some) = keys.split_off(..self.pipeline.min(keys.len())).filter(|some| !some.is_empty()) {
            let (began, most) = (Instant::now(), self.within_rate(PIPELINE.min(4 * self.pipeline)));
            let bytes = self.copy_pipeline(db, some, cause).await?;
            self.pipeline = (some.len() * BATCH_BYTES / bytes.max(1)).clamp(1, most);
            if let Some(rate) = self.rate {
                sleep_until(began + Duration::from_secs(some.len().max(bytes >> 10) as u64) / rate).await;
            }
        }
        Ok(())
    }

    /// Returns the size of the values that it has read.
    async fn copy_pipeline(&mut self, db: u16, keys: &[Vec<u8>], cause: Cause) -> Result<usize> {
        let names = [
            if cause == Cause::ScanOfCopy { "EXISTS" } else { "DUMP" },
            if self.is_old { "PTTL" } else { "PEXPIRETIME" },
        ];
        let compares = cause != Cause::Change && !self.link.is_loading;
        let ours = self.links.router.key_summaries(db, if compares { keys } else { &[] }, names[0] == "DUMP").await?;
        let (mut by_node, mut bytes) = (BTreeMap::<(bool, usize), Vec<usize>>::new(), 0);
        for (nth, key) in keys.iter().enumerate() {
            let owner = self.description.shards.iter().position(|shard| shard.owns(key));
            by_node.entry((false, owner.unwrap_or(0))).or_default().push(nth);
        }
        while let Some(((is_asking, node), indexes)) = by_node.pop_first() {
            let mut request = Vec::new();
            for (nth, name) in indexes.iter().flat_map(|nth| names.map(|name| (*nth, name))) {
                if is_asking {
                    put_command(&mut request, &[b"ASKING"]);
                }
                put_command(&mut request, &[name.as_bytes(), &keys[nth]]);
            }
            self.nodes[node].select(db).await?;
            self.nodes[node].send(&request).await?;
            for nth in indexes {
                let (key, from) = (&keys[nth], &mut self.nodes[node]);
                let (value, expiry) = (from.reply_after(is_asking).await?, from.reply_after(is_asking).await?);
                if let (Reply::Error(error), _) | (_, Reply::Error(error)) = (&value, &expiry) {
                    let is_target =
                        |node: &Connection| error.starts_with("ASK ") && error.ends_with(&format!(" {}", node.address));
                    let failed =
                        || Error::Temporary(format!("the source does not return the key \"{}\": {error}", shown(key)));
                    let target = self.nodes.iter().position(is_target).filter(|_| !is_asking).ok_or_else(failed)?;
                    by_node.entry((true, target)).or_default().push(nth);
                    continue;
                }
                bytes += value.bytes().len();
                let has_type = |types: &[u8]| value.bytes().first().is_some_and(|first| types.contains(first));
                let is_skipped = self.description.skips_unsupported && has_type(&UNSUPPORTED);
                let time =
                    expiry.text().parse::<i64>().ok().filter(|time| *time != -2 && value != Reply::Null && !is_skipped);
                self.description.skipped_keys += u64::from(is_skipped && cause != Cause::Change);
                if has_type(&STREAMS) {
                    self.streams.add(db, key);
                }
                if let Some(ours) = ours.get(nth).filter(|_| !is_skipped) {
                    let is_equal = is_equal(self.links, ours.clone(), (names[0], &value), (self.is_old, &expiry)).await;
                    // A large value has no digest, and that of a stream omits the times and counts of deliveries.
                    let is_large = names[0] == "DUMP" && ours.as_ref().is_some_and(|ours| ours.digest.is_none());
                    self.repaired += u64::from(!is_equal && !is_large);
                    if time.is_some() && (is_equal && !has_type(&STREAMS) || cause == Cause::ScanOfCopy) {
                        continue;
                    }
                }
                let (commands, selected) = &mut self.out;
                if selected.replace(db) != Some(db) {
                    put_command(commands, &[b"SELECT", db.to_string().as_bytes()]);
                }
                let since_ms = if self.is_old { self.links.executor.engine().now_ms() } else { 0 };
                match time.map(|time| u64::try_from(time).map_or(0, |time| since_ms + time).to_string()) {
                    Some(end) => {
                        put_command(commands, &[b"RESTORE", key, end.as_bytes(), value.bytes(), b"REPLACE", b"ABSTTL"])
                    }
                    None => put_command(commands, &[b"DEL", key]),
                }
                if commands.len() >= BATCH_BYTES {
                    self.writer.send(&take(&mut self.out).0).await?;
                }
            }
        }
        Ok(bytes)
    }
}
