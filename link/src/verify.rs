//! Compares the group's keys with those of the source, while both change.
//!
//! Each database is scanned on every shard of the source, and then here. A key that differs is compared again after the
//! link has caught up. If it changes on the source each time, it stays unverified.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use quorate_keyspace::base::resp::put_command;
use quorate_keyspace::keyspace::link::{KeyPage, KeySummary};
use quorate_keyspace::{View, level, slot_of};
use quorate_raft::blocking;
use serde::{Deserialize, Serialize};

use crate::connection::{Connection, Reply, greet_as_reader};
use crate::error::{Error, Result, shown};
use crate::links::Links;
use crate::source::{discover, have_same_slots};
use crate::state::Description;
use crate::stream::LARGEST;

const SCAN_KEYS: usize = 500;
/// The number of scans in one request.
const SCANS: usize = 40;
const RECHECKS: usize = 3;
const CATCH_UP: Duration = Duration::from_secs(30);
/// A larger payload is decoded on another thread.
const INLINE_BYTES: usize = 64 << 10;
/// Before Redis 7.0, TTLs are replicated relative to the time of their arrival.
const RELATIVE_TTL_MS: u64 = 10_000;
/// Maximum number of keys that a page names.
const NAMED: usize = 100;

/// How far a comparison has come. It starts with the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cursor {
    db: u16,
    /// The shard that is scanned; after the last one, the group.
    side: usize,
    scan: u64,
}

/// The result of a part of a comparison.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Page {
    /// Where to continue; null at the end.
    pub next: Option<Cursor>,
    /// Keys of the source that were compared.
    pub keys: u64,
    /// Keys among `keys` that were compared only by type, length and expiry, because they are large.
    pub by_length: u64,
    /// Keys that differ, or that one side lacks.
    pub different: u64,
    /// Keys that kept changing.
    pub unverified: u64,
    /// The first keys of both kinds.
    pub examples: Vec<String>,
}

/// Compares some thousand keys.
///
/// # Errors
/// If the source does not answer, or the link does not follow it.
pub async fn page(links: &Links, mut at: Cursor) -> Result<Page> {
    let link = links.following().await?;
    if links.router.routes().is_some() {
        links.check_level(level::ROUTED_LINKS)?;
    }
    let outdated = || Error::Fatal("the link has no current copy of the source: see 'quorate follow status'".into());
    if link.is_loading || !link.error.is_empty() {
        return Err(outdated());
    }
    let (credentials, description, mut targets) =
        (links.credentials_of(&link).await?, Description::of(&link), BTreeMap::new());
    let shards = &description.shards;
    if description.is_cluster() {
        let now = discover(&description, &credentials).await?;
        now.check_complete()?;
        if !have_same_slots(&now.shards, shards) {
            return Err(outdated());
        }
        for (slot, id) in now.open {
            targets.extend(now.shards.iter().position(|shard| shard.id == id).map(|target| (slot, target)));
        }
    }
    let mut comparison =
        Comparison { links, nodes: Vec::new(), targets, has_db: false, db: 0, is_old: false, page: Page::default() };
    for shard in shards {
        let (connection, info) = greet_as_reader(&shard.nodes[0], &credentials).await?;
        comparison.is_old |= info.is_before_7();
        comparison.nodes.push(connection);
    }
    let engine = links.executor.engine();
    for _ in 0..SCANS {
        if at.db >= engine.with(View::databases) {
            return Ok(comparison.page);
        }
        comparison.select(at.db).await?;
        at.scan = if at.side >= shards.len() {
            let KeyPage { keys, next } = links.router.stored_keys(at.db, at.scan).await?;
            for (nth, shard) in shards.iter().enumerate().filter(|(nth, shard)| *nth == 0 || !shard.slots.is_empty()) {
                comparison.compare(nth, keys.iter().filter(|key| shard.owns(key)).cloned().collect(), true).await?;
            }
            next
        } else if comparison.has_db {
            let (keys, next) = comparison.nodes[at.side].scan(at.scan, SCAN_KEYS).await?;
            comparison.page.keys += keys.len() as u64;
            comparison.compare(at.side, keys, false).await?;
            next
        } else {
            0
        };
        if at.scan == 0 {
            (at.db, at.side) = if at.side < shards.len() { (at.db, at.side + 1) } else { (at.db + 1, 0) };
        }
    }
    Ok(Page { next: Some(at), ..comparison.page })
}

struct Comparison<'a> {
    links: &'a Links,
    nodes: Vec<Connection>,
    /// The slots with an open migration, each with the shard that receives it.
    targets: BTreeMap<u16, usize>,
    db: u16,
    /// Whether the source has this database.
    has_db: bool,
    /// The source is older than Redis 7.0.
    is_old: bool,
    page: Page,
}

impl Comparison<'_> {
    async fn select(&mut self, db: u16) -> Result<()> {
        self.db = db;
        for node in &mut self.nodes {
            self.has_db = !matches!(node.ask(&["SELECT", &db.to_string()]).await?, Reply::Error(_));
        }
        Ok(())
    }

    /// `only_existence`: the scan of the source compares the values.
    async fn compare(&mut self, shard: usize, keys: Vec<Vec<u8>>, only_existence: bool) -> Result<()> {
        let mut moved = BTreeMap::<usize, Vec<Vec<u8>>>::new();
        for key in self.compare_on(shard, keys, only_existence).await? {
            moved.entry(self.targets[&slot_of(&key)]).or_default().push(key);
        }
        for (target, keys) in moved {
            self.compare_on(target, keys, only_existence).await?;
        }
        Ok(())
    }

    /// Returns the keys that the shard leaves to the target of their migration.
    async fn compare_on(&mut self, shard: usize, keys: Vec<Vec<u8>>, only_existence: bool) -> Result<Vec<Vec<u8>>> {
        let mut moved = Vec::new();
        // The keys that differ, each with a digest of the source's first answer, and whether another one was different.
        let mut suspects: BTreeMap<Vec<u8>, (Option<u64>, bool)> =
            keys.into_iter().map(|key| (key, (None, false))).collect();
        for round in 0..if self.has_db { 1 + RECHECKS } else { 0 } {
            if suspects.is_empty() {
                break;
            }
            if round > 0 {
                self.catch_up().await?;
            }
            let (keys, mut commands) = (Vec::from_iter(suspects.keys().cloned()), Vec::new());
            let summaries = self.links.router.key_summaries(self.db, &keys, !only_existence).await?;
            let command_for = |ours: &Option<KeySummary>| command_for(ours.as_ref().filter(|_| !only_existence));
            for (key, ours) in keys.iter().zip(&summaries) {
                for name in [command_for(ours), if self.is_old { "PTTL" } else { "PEXPIRETIME" }] {
                    if self.target_of(key) == Some(shard) {
                        put_command(&mut commands, &[b"ASKING"]);
                    }
                    put_command(&mut commands, &[name.as_bytes(), key]);
                }
            }
            self.nodes[shard].send(&commands).await?;
            for ((key, (first, has_changed)), ours) in std::mem::take(&mut suspects).into_iter().zip(summaries) {
                let (value, expiry) = (self.reply(shard, &key).await?, self.reply(shard, &key).await?);
                if let Reply::Error(error) = &expiry {
                    if error.starts_with("ASK ") && self.target_of(&key).is_some_and(|target| target != shard) {
                        moved.push(key);
                        continue;
                    }
                    return Err(Error::Temporary(format!(
                        "the source does not return the key \"{}\": {error}",
                        shown(&key)
                    )));
                }
                let name = command_for(&ours);
                if is_equal(self.links, ours, (name, &value), (self.is_old, &expiry)).await {
                    self.page.by_length += u64::from(!matches!(name, "DUMP" | "EXISTS"));
                } else {
                    let mut hasher = DefaultHasher::new();
                    (value, Some(expiry).filter(|_| !self.is_old)).hash(&mut hasher);
                    let has_changed = has_changed || round > 1 && first != Some(hasher.finish());
                    suspects.insert(key, (Some(hasher.finish()), has_changed));
                }
            }
        }
        for (key, (_, has_changed)) in suspects {
            *if has_changed { &mut self.page.unverified } else { &mut self.page.different } += 1;
            if self.page.examples.len() < NAMED {
                let what = if has_changed { "keeps changing" } else { "differs" };
                self.page.examples.push(format!("\"{}\" in database {} {what}", shown(&key), self.db));
            }
        }
        Ok(moved)
    }

    fn target_of(&self, key: &[u8]) -> Option<usize> {
        self.targets.get(&slot_of(key)).copied()
    }

    /// The reply to the next command on a key.
    async fn reply(&mut self, shard: usize, key: &[u8]) -> Result<Reply> {
        let is_asking = self.target_of(key) == Some(shard);
        self.nodes[shard].reply_after(is_asking).await
    }

    async fn catch_up(&mut self) -> Result<()> {
        let mut positions = Vec::new();
        for node in &mut self.nodes {
            let info = node.info().await?;
            positions.push((info.position().0.to_owned(), info.position().1));
        }
        self.links.reach(&positions, CATCH_UP).await
    }
}

/// Compares a key with the replies to the command `name`, and to PTTL if `is_old` or else to PEXPIRETIME.
pub(crate) async fn is_equal(
    links: &Links,
    ours: Option<KeySummary>,
    (name, value): (&str, &Reply),
    (is_old, expiry): (bool, &Reply),
) -> bool {
    let engine = links.executor.engine();
    let (now_ms, theirs) = (engine.now_ms(), expiry.text().parse::<i64>().unwrap_or(-2));
    let ours = match ours {
        Some(ours) if theirs != -2 => ours,
        ours => return theirs == -2 && ours.is_none_or(|ours| ours.last_expiry <= now_ms),
    };
    let has_same_expiry = match (ours.expire_at, u64::try_from(theirs).ok()) {
        (Some(ours), Some(left)) if is_old => ours.abs_diff(now_ms + left) < RELATIVE_TTL_MS,
        (ours, theirs) => ours == theirs,
    };
    match name {
        "EXISTS" => true,
        _ if !has_same_expiry => false,
        "DUMP" => {
            let is_small = value.bytes().len().max(ours.length) <= INLINE_BYTES;
            let (tenant, value) = (engine.current(), value.clone());
            let compare = move || ours.has_value_of(&tenant, value.bytes(), LARGEST);
            if is_small { compare() } else { blocking(compare).await.unwrap_or(false) }
        }
        _ => value.text().parse() == Ok(ours.length),
    }
}

/// The command whose reply is compared with a key. For a value without a digest, DUMP would block the source for
/// seconds.
fn command_for(ours: Option<&KeySummary>) -> &'static str {
    match ours.map(|ours| (ours.digest.is_none(), &ours.type_name[..])) {
        None => "EXISTS",
        Some((false, _)) => "DUMP",
        Some((true, type_name)) => quorate_keyspace::export::length_command(type_name),
    }
}
