//! Follows a source that refuses PSYNC: copies its keys with SCAN and DUMP, and again when a notification names them.
//!
//! Invariant: the link subscribes before it scans, and takes a key from the inbox before it reads it. So a later change
//! names the key again. Notifications are lost between connections, so each one begins with a scan. Commands that cause
//! none show in the source's statistics.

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
use crate::connection::{Connection, Info, Reply, greet_as_reader};
use crate::error::{Error, Result, shown};
use crate::input::Sink;
use crate::links::{Links, ScanRequest, ScanView};
use crate::notifications::{Inbox, KeySet, subscribe};
use crate::source::is_related;
use crate::state::{Description, Shard, Writer, set_error};
use crate::stream::BATCH_BYTES;
use crate::verify::is_equal;

/// Maximum number of keys in a pipeline.
const PIPELINE: usize = 250;
/// The number of keys after which the scan and the changed keys take turns. A turn is one write, unless its values are
/// large.
const TURN: usize = 2000;
/// Interval at which the link reads the source's command statistics, because the commands in [`SILENT`] send no
/// notifications. While the link waits for its rate limit, it also reports its progress at this interval.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// Interval at which the link tests that the source still sends its notifications. The source does not announce a
/// change of that setting.
const TEST_EVERY: Duration = Duration::from_secs(30);
/// The bytes per second that the link spends on finding the changes of consumer groups.
const GROUP_RATE: usize = 100 << 10;
/// A missing key that expires this soon is no difference, because the clocks may differ.
const SKEW_MS: u64 = 10_000;
/// Commands without notifications: those that need a scan, a copy of all streams, and one of the functions.
const SILENT: [&str; 3] = [
    "flushall flushdb swapdb",
    "xreadgroup xack xackdel xdelex xnack xclaim xautoclaim",
    "function|load function|delete function|flush function|restore",
];
/// The RDB types of streams, and those of modules and arrays.
const STREAMS: [u8; 5] = [15, 19, 21, 26, 27];
const UNSUPPORTED: [u8; 2] = [7, 28];
/// The RDB types of hashes whose fields have TTLs.
const EXPIRING_HASHES: [u8; 4] = [22, 23, 24, 25];

/// Why keys are copied. Only after a change are they written without a comparison. A scan of the copy only deletes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    Change,
    ConsumerGroups,
    ScanOfNode(usize),
    ScanOfCopy,
}

struct Copier<'a> {
    links: &'a Links,
    credentials: &'a Credentials,
    writer: Writer<'a>,
    link: Link,
    description: Description,
    /// One for each shard of the source, and the kind of its notifications.
    nodes: Vec<Connection>,
    kinds: Vec<Option<char>>,
    /// The source is older than Redis 7.0.
    is_old: bool,
    inbox: &'a Inbox,
    requests: mpsc::Receiver<ScanRequest>,
    /// The request that waits or runs. It lifts the rate limit, except for a scan that it has not asked for.
    request: Option<ScanRequest>,
    /// Keys from the inbox. It is read again only after them, so that hot keys starve no others.
    due: BTreeMap<(u16, Vec<u8>), Cause>,
    streams: KeySet,
    /// The consumer groups of any stream may have changed.
    has_stale_streams: bool,
    /// What is left of the present scan: databases, each with its cursor.
    scan: VecDeque<(Cause, u16, u64)>,
    needs_scan: bool,
    /// The keys that the last scan has read, and those that it has repaired.
    scanned: u64,
    repaired: u64,
    /// The number of calls of each kind in [`SILENT`], and those of INFO on each node, which fall if its statistics are
    /// reset.
    calls: Option<[u64; 3]>,
    info_calls: BTreeMap<usize, u64>,
    /// The earliest times for the next poll, test of the notifications, copy of all streams, and pipeline.
    poll_at: Instant,
    test_at: Instant,
    streams_at: Instant,
    read_at: Instant,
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
    let inbox = &Inbox::default();
    let (mut nodes, mut infos, mut kinds, mut listeners) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for shard in &mut description.shards {
        let (node, info) = greet_as_reader(&shard.nodes[0], credentials).await?;
        info.check_master(&node.address)?;
        let (subscription, kind) = subscribe(shard, credentials, links.tenant.env.random()).await?;
        info.position().0.clone_into(&mut shard.history);
        nodes.push(node);
        infos.push(info);
        kinds.push(kind);
        listeners.push(Box::pin(inbox.listen(subscription)));
    }
    if let Some(node) = emptied_node(&link, links.router.totals().keys(), &description.shards, &infos) {
        let error = format!(
            "{node} has lost most of its keys, perhaps because it has restarted: to replace the group's data with what it \
             holds now, run 'quorate follow resume'"
        );
        set_error(&links.router, Link { error: error.clone(), is_loading: true, ..link }).await?;
        return Err(Error::Fatal(error));
    }
    (link.positions, link.description) = (vec![LinkPosition::default()], description.encode());
    let mut writer = Writer::of(&links.router, &link);
    writer.step(&LinkStep::Set(link.clone())).await?;
    tracing::info!(source = nodes[0].address, "the link scans its source");
    let ((sender, requests), now) = (mpsc::channel(1), Instant::now());
    links.progress.lock().scan_requests = Some(sender);
    let copier = Copier {
        links,
        credentials,
        writer,
        link,
        description,
        nodes,
        kinds,
        is_old: infos.iter().any(Info::is_before_7),
        inbox,
        requests,
        request: None,
        due: BTreeMap::new(),
        streams: KeySet::default(),
        has_stale_streams: false,
        scan: VecDeque::new(),
        needs_scan: true,
        scanned: 0,
        repaired: 0,
        calls: None,
        info_calls: BTreeMap::new(),
        poll_at: now,
        test_at: now + TEST_EVERY,
        streams_at: now,
        read_at: now,
        out: Default::default(),
    };
    tokio::select! {
        biased;
        ended = copier.run() => ended,
        (ended, ..) = select_all(listeners) => ended,
    }
}

/// A master that does not continue the former one of its slots, and lacks more than half of their share of the `copied`
/// keys.
fn emptied_node<'s>(link: &Link, copied: u64, shards: &'s [Shard], infos: &[Info]) -> Option<&'s str> {
    let (former, missing) =
        (Description::of(link).shards, infos.iter().map(Info::keys).fold(copied, u64::saturating_sub));
    let (shard, _) = shards.iter().zip(infos).filter(|_| !link.is_loading).find(|(shard, info)| {
        let slots: u64 = shard.slots.iter().map(|(first, last)| u64::from(last.saturating_sub(*first)) + 1).sum();
        let share = if shards.len() == 1 { copied } else { copied * slots / 16384 };
        let is_new = former.iter().any(|before| before.slots == shard.slots && !is_related(info, &before.history));
        is_new && info.keys() < share.div_ceil(2) && missing > share / 2
    })?;
    Some(&shard.nodes[0])
}

impl Copier<'_> {
    async fn run(mut self) -> Result<Infallible> {
        loop {
            self.step().await?;
            if let Some((compares, _)) = self.request {
                self.catch_up().await?;
                let repaired = if compares { self.compare().await? } else { Some(0) };
                _ = self.request.take().map(|(_, answer)| answer.send(repaired));
            }
            let (is_busy, inbox) = (self.is_scanning() || !self.due.is_empty(), self.inbox);
            tokio::select! {
                biased;
                Some(request) = self.requests.recv() => self.request = Some(request),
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
        self.streams_at = Instant::now();
        self.read_inbox();
        while self.is_scanning() {
            self.step().await?;
        }
        while !self.due.is_empty() {
            self.copy_due().await?;
        }
        Ok(())
    }

    /// Compares all keys until none differs. Returns how many it has repaired; `None` if the source still has writers.
    async fn compare(&mut self) -> Result<Option<u64>> {
        let writes = |copier: &Self| (copier.inbox.received.lock().writes, copier.calls);
        let (before, mut repaired) = (writes(self), 0);
        for _ in 0..3 {
            self.begin_scan().await?;
            while !self.scan.is_empty() && writes(self) == before {
                self.step().await?;
            }
            self.scan.clear();
            if writes(self) != before {
                break;
            } else if self.repaired == 0 {
                self.catch_up().await?;
                return Ok((writes(self) == before).then_some(repaired));
            }
            repaired += self.repaired;
        }
        Ok(None)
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
        self.report(0);
        Ok(())
    }

    /// `taken`: the changed keys of the present turn that are not written yet.
    fn report(&self, taken: usize) {
        let pending_keys = (taken + self.due.len() + self.inbox.received.lock().changed.keys.len()) as u64;
        let view = ScanView { is_scanning: self.is_scanning(), scanned_keys: self.scanned, pending_keys };
        let progress = &mut *self.links.progress.lock();
        (progress.scan, progress.error) = (Some(view), None);
    }

    fn read_inbox(&mut self) {
        if Instant::now() >= self.streams_at && take(&mut self.has_stale_streams) {
            // Each returns to the set when it is read.
            let streams = take(&mut self.streams);
            (self.needs_scan, self.streams_at) = (self.needs_scan || streams.is_incomplete, Instant::now());
            for key in streams.keys {
                self.due.entry(key).or_insert(Cause::ConsumerGroups);
            }
        }
        let changed = take(&mut self.inbox.received.lock().changed);
        self.needs_scan |= changed.is_incomplete;
        self.due.extend(changed.keys.into_iter().map(|key| (key, Cause::Change)));
    }

    /// The present limit in keys and kilobytes per second.
    fn rate(&self) -> Option<u32> {
        let is_lifted = self.request.as_ref().is_some_and(|(compares, _)| *compares || !self.is_scanning());
        self.description.scan_rate.filter(|_| !is_lifted)
    }

    fn within_rate(&self, keys: usize) -> usize {
        self.rate().map_or(keys, |rate| keys.min(rate as usize))
    }

    async fn copy_due(&mut self) -> Result<()> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for ((db, key), cause) in (0..self.within_rate(TURN)).map_while(|_| self.due.pop_first()) {
            groups.entry((db, cause)).or_default().push(key);
        }
        for ((db, cause), keys) in groups {
            self.copy(db, &keys, cause).await?;
        }
        self.writer.send(&take(&mut self.out).0).await
    }

    /// Finds the changes without notifications. Its unit shows that the link is alive.
    async fn poll(&mut self) -> Result<()> {
        let mut calls = [0u64; 3];
        for (nth, node) in self.nodes.iter_mut().enumerate() {
            node.info().await?.check_master(&node.address)?;
            let stats = node.section("commandstats").await?;
            for (sum, names) in calls.iter_mut().zip(SILENT) {
                *sum = names.split(' ').fold(*sum, |sum, name| sum.wrapping_add(stats.calls(name)));
            }
            if self.info_calls.insert(nth, stats.calls("info")) > Some(stats.calls("info")) {
                self.calls = None;
            }
        }
        if Instant::now() >= self.test_at {
            for (shard, kind) in self.description.shards.iter().zip(&self.kinds) {
                let (_, now) = subscribe(shard, self.credentials, self.links.tenant.env.random()).await?;
                if now.zip(*kind).is_some_and(|(now, kind)| now != kind) {
                    return Err(Error::Temporary("the source sends other notifications now".into()));
                }
            }
            self.test_at = Instant::now() + TEST_EVERY;
        }
        let before = self.calls.replace(calls);
        let [flushes, reads_groups, loads] = [0, 1, 2].map(|nth| before.is_none_or(|before| before[nth] != calls[nth]));
        self.needs_scan |= flushes;
        self.has_stale_streams |= reads_groups;
        let mut commands = Vec::new();
        if loads && let Some(libraries) = self.nodes[0].libraries().await? {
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
            && let Some(&(cause, db, cursor)) = self.scan.front()
        {
            let (keys, next) = if let Cause::ScanOfNode(nth) = cause {
                self.nodes[nth].select(db).await?;
                self.nodes[nth].scan(cursor, count).await.inspect(|(keys, _)| self.scanned += keys.len() as u64)?
            } else {
                self.links.router.stored_keys(db, cursor).await.map(|page| (page.keys, page.next))?
            };
            left = left.saturating_sub(keys.len() + 1);
            self.copy(db, &keys, cause).await?;
            self.scan[0].2 = next;
            if next == 0 {
                self.scan.pop_front();
            }
        }
        self.writer.send(&take(&mut self.out).0).await
    }

    /// The source buffers the replies to a pipeline, and may evict keys for them. So a pipeline has one key, or about a
    /// megabyte.
    async fn copy(&mut self, db: u16, keys: &[Vec<u8>], cause: Cause) -> Result<()> {
        for mut rest in keys.chunks(self.within_rate(PIPELINE)) {
            self.pace(if cause == Cause::Change { keys.len() } else { 0 }).await;
            let mut sizes = if cause == Cause::ScanOfCopy { vec![0; rest.len()] } else { self.sizes(db, rest).await? };
            while !rest.is_empty() {
                self.pace(if cause == Cause::Change { keys.len() } else { 0 }).await;
                let mut left = BATCH_BYTES;
                let count = sizes.iter().map_while(|size| left.checked_sub(*size).map(|now| left = now)).count().max(1);
                let (began, bytes) = (Instant::now(), self.copy_pipeline(db, &rest[..count], cause).await?);
                (rest, sizes) = (&rest[count..], sizes.split_off(count));
                self.read_at =
                    began + Duration::from_secs(count.max(bytes >> 10) as u64) / self.rate().unwrap_or(u32::MAX);
                if cause == Cause::ConsumerGroups {
                    self.streams_at += Duration::from_secs_f64(bytes as f64 / GROUP_RATE as f64);
                }
            }
        }
        Ok(())
    }

    /// Waits for the rate limit, unless a request lifts it.
    async fn pace(&mut self, taken: usize) {
        while self.rate().is_some() && Instant::now() < self.read_at {
            self.report(taken);
            tokio::select! {
                biased;
                Some(request) = self.requests.recv(), if self.request.is_none() => self.request = Some(request),
                () = sleep_until(self.read_at.min(Instant::now() + POLL_EVERY)) => {}
            }
        }
    }

    /// The indexes of the keys on each node. The flag is for ASKING.
    fn by_node(&self, keys: &[Vec<u8>]) -> BTreeMap<(bool, usize), Vec<usize>> {
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        for (nth, key) in keys.iter().enumerate() {
            let owner = self.description.shards.iter().position(|shard| shard.owns(key));
            by_node.entry((false, owner.unwrap_or(0))).or_default().push(nth);
        }
        by_node
    }

    /// Estimates the size of each key. If the source refuses that, 16 keys fill a pipeline.
    async fn sizes(&mut self, db: u16, keys: &[Vec<u8>]) -> Result<Vec<usize>> {
        let mut sizes = vec![0; keys.len()];
        for ((_, node), indexes) in self.by_node(keys) {
            let (node, mut request) = (&mut self.nodes[node], Vec::new());
            indexes.iter().for_each(|nth| put_command(&mut request, &[b"MEMORY", b"USAGE", &keys[*nth]]));
            node.select(db).await?;
            node.send(&request).await?;
            for nth in indexes {
                let reply = node.reply().await?;
                sizes[nth] = if reply == Reply::Null { 0 } else { reply.text().parse().unwrap_or(BATCH_BYTES / 16) };
            }
        }
        Ok(sizes)
    }

    /// Returns the size of the values that it has read.
    async fn copy_pipeline(&mut self, db: u16, keys: &[Vec<u8>], cause: Cause) -> Result<usize> {
        let names = [
            if cause == Cause::ScanOfCopy { "EXISTS" } else { "DUMP" },
            if self.is_old { "PTTL" } else { "PEXPIRETIME" },
        ];
        let compares = cause != Cause::Change && !self.link.is_loading;
        let ours = self.links.router.key_summaries(db, if compares { keys } else { &[] }, names[0] == "DUMP").await?;
        let (mut by_node, mut bytes) = (self.by_node(keys), 0);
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
                    let soon_ms = self.links.executor.engine().now_ms() + SKEW_MS;
                    let has_expired = time.is_none() && ours.as_ref().is_some_and(|ours| ours.last_expiry < soon_ms);
                    // Such a hash is copied again, but would differ in every round.
                    let is_hash = ours.as_ref().is_some_and(|ours| ours.type_name == "hash");
                    let loses_fields =
                        has_type(&EXPIRING_HASHES) || is_hash && self.inbox.received.lock().has_expiring_fields;
                    self.repaired += u64::from(!(is_equal || is_large || has_expired || loses_fields));
                    let is_exact = cause == Cause::ConsumerGroups || !has_type(&STREAMS);
                    if time.is_some() && (is_equal && is_exact || cause == Cause::ScanOfCopy) {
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
