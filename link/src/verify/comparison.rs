//! Compares given keys with the source.
//!
//! A key that differs is a *suspect*, because its change may still be on its way. It is compared again after the link
//! has caught up. A suspect that remains is different, unless it has changed on the source between the rechecks. Then
//! it stays unverified.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::mem::take;
use std::time::Duration;

use quorate_keyspace::export::length_command;
use quorate_keyspace::keyspace::link::KeySummary;
use quorate_keyspace::slot_of;

use super::Page;
use super::pieces::{Pieces, are_equal};
use crate::address::Credentials;
use crate::connection::{Connection, Node, Reply, greet_as_reader};
use crate::description::SourceShard;
use crate::error::{Result, shown};
use crate::key_reads::{Access, ExpiryCommand, KeyRead, ValueCommand, ask_for_key, unreadable_key};
use crate::links::Links;

/// How often a suspect is compared again.
const RECHECKS: usize = 3;
/// How long the link may take to catch up before a recheck.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of keys that a page names.
const MOST_EXAMPLES: usize = 100;

/// How much of a key is compared.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// Its value and its expiry.
    Values,
    /// Only whether both sides have it. That suffices for the scan of the tenant, which follows that of the source.
    Existence,
}

/// What the comparisons of a key have shown so far.
#[derive(Default)]
struct Suspect {
    /// How often the key has differed.
    differences: usize,
    /// A hash of the source's last answer.
    last_answer: u64,
    /// Two rechecks have got different answers from the source.
    keeps_changing: bool,
}

impl Suspect {
    /// Records an answer of the source that differs from the copy.
    fn record(&mut self, answer: impl Hash) {
        let mut hasher = DefaultHasher::new();
        answer.hash(&mut hasher);
        let answer = hasher.finish();

        // The first answer precedes any catching up, so a change after it does not explain a lasting difference.
        let was_rechecked = self.differences > 1;
        self.keeps_changing |= was_rechecked && answer != self.last_answer;
        self.last_answer = answer;
        self.differences += 1;
    }
}

/// The keys of one shard that are not known to be equal yet.
struct Unsettled {
    suspects: BTreeMap<Vec<u8>, Suspect>,
    /// The keys that the shard leaves to the target of their migration.
    moved: Vec<Vec<u8>>,
}

/// The state of one request.
pub(super) struct Comparison<'a> {
    links: &'a Links,
    /// A connection to each shard of the source.
    pub(super) masters: Vec<Connection>,
    /// The slots with an open migration, each with the index of the shard that receives it.
    migration_targets: BTreeMap<u16, usize>,
    expiry_command: ExpiryCommand,
    /// The selected database.
    db: u16,
    pub(super) source_has_db: bool,
    /// The results so far.
    pub(super) page: Page,
}

impl<'a> Comparison<'a> {
    pub(super) async fn connect(
        links: &'a Links,
        shards: &[SourceShard],
        migration_targets: BTreeMap<u16, usize>,
        credentials: &Credentials,
    ) -> Result<Self> {
        let mut masters = Vec::new();
        let mut expiry_command = ExpiryCommand::Absolute;
        for shard in shards {
            let Node { connection, info } = greet_as_reader(shard.address(), credentials).await?;
            if info.is_before_7() {
                expiry_command = ExpiryCommand::Relative;
            }
            masters.push(connection);
        }
        Ok(Self {
            links,
            masters,
            migration_targets,
            expiry_command,
            db: 0,
            source_has_db: false,
            page: Page::default(),
        })
    }

    /// Selects the database of the next keys. The source may have fewer databases than the tenant.
    pub(super) async fn select(&mut self, db: u16) -> Result<()> {
        self.db = db;
        for master in &mut self.masters {
            self.source_has_db = !master.ask(&["SELECT", &db.to_string()]).await?.is_error();
        }
        Ok(())
    }

    /// Compares keys of a shard, or of the target to which they have moved. Adds the results to the page.
    pub(super) async fn compare(&mut self, shard: usize, keys: Vec<Vec<u8>>, depth: Depth) -> Result<()> {
        let mut moved_by_target = BTreeMap::<usize, Vec<Vec<u8>>>::new();
        for key in self.compare_on(shard, keys, depth).await? {
            moved_by_target.entry(self.migration_targets[&slot_of(&key)]).or_default().push(key);
        }

        for (target, keys) in moved_by_target {
            self.compare_on(target, keys, depth).await?;
        }
        Ok(())
    }

    /// Compares keys with one shard, including the rechecks. Returns the keys that have moved away from it.
    async fn compare_on(&mut self, shard: usize, keys: Vec<Vec<u8>>, depth: Depth) -> Result<Vec<Vec<u8>>> {
        let suspects = keys.into_iter().map(|key| (key, Suspect::default())).collect();
        let mut unsettled = Unsettled { suspects, moved: Vec::new() };

        // If the source lacks the database, every key differs.
        let rounds = if self.source_has_db { 1 + RECHECKS } else { 0 };
        for round in 0..rounds {
            if unsettled.suspects.is_empty() {
                break;
            }
            if round > 0 {
                self.catch_up().await?;
            }
            self.compare_once(shard, &mut unsettled, depth).await?;
        }

        for (key, suspect) in &unsettled.suspects {
            self.report(key, suspect);
        }
        Ok(unsettled.moved)
    }

    /// Reads all suspects in one pipeline. Only those that still differ remain suspects.
    async fn compare_once(&mut self, shard: usize, unsettled: &mut Unsettled, depth: Depth) -> Result<()> {
        let keys = Vec::from_iter(unsettled.suspects.keys().cloned());
        let copies = self.links.router.key_summaries(self.db, &keys, depth == Depth::Values).await?;

        let mut pipeline = Vec::new();
        for (key, copy) in keys.iter().zip(&copies) {
            self.read_for(copy.as_ref(), depth).put(&mut pipeline, key, self.access(shard, key));
        }
        self.masters[shard].send(&pipeline).await?;

        let mut large = Vec::new();
        for ((key, mut suspect), copy) in take(&mut unsettled.suspects).into_iter().zip(copies) {
            let read = self.read_for(copy.as_ref(), depth);
            let access = self.access(shard, &key);
            let source = read.receive(&mut self.masters[shard], access).await?;

            if let Reply::Error(error) = &source.expiry {
                let has_moved = error.starts_with("ASK ") && self.target_of(&key).is_some_and(|target| target != shard);
                if !has_moved {
                    return Err(unreadable_key(&key, error));
                }
                unsettled.moved.push(key);
            } else if source.equals(copy.clone(), &self.links.primary).await {
                let is_large = matches!(read.value, ValueCommand::Length(_)) && source.expiry_number().is_some();
                large.extend(copy.filter(|_| is_large).map(|copy| (key, copy)));
            } else {
                // A remaining TTL changes by itself.
                let expiry = (read.expiry == ExpiryCommand::Absolute).then_some(&source.expiry);
                suspect.record((&source.value, expiry));
                unsettled.suspects.insert(key, suspect);
            }
        }

        for (key, copy) in large {
            self.compare_pieces(shard, &key, &copy).await?;
        }
        Ok(())
    }

    /// Compares a large value whose length and expiry are equal, up to the first piece that differs in each recheck.
    async fn compare_pieces(&mut self, shard: usize, key: &[u8], copy: &KeySummary) -> Result<()> {
        let Some(mut pieces) = Pieces::of(key, &copy.type_name, copy.length) else {
            self.page.by_length += 1;
            return Ok(());
        };

        let access = self.access(shard, key);
        while let Some(piece) = pieces.next(&mut self.masters[shard], access).await? {
            let mut suspect = Suspect::default();
            loop {
                let theirs = ask_for_key(&mut self.masters[shard], &piece, access).await?;
                if matches!(&theirs, Reply::Error(error) if error.starts_with("ERR") || error.starts_with("NOPERM")) {
                    // Some of these reads need Redis 6.2.
                    self.page.by_length += 1;
                    return Ok(());
                }

                let ours = Reply::decode(&self.links.router.read_key(self.db, &piece).await?);
                if !theirs.is_error() && ours.is_some_and(|ours| are_equal(&piece, &ours, &theirs)) {
                    pieces.advance(&theirs);
                    break;
                }

                suspect.record(&theirs);
                if suspect.differences > RECHECKS {
                    self.report(key, &suspect);
                    return Ok(());
                }
                self.catch_up().await?;
            }
        }
        Ok(())
    }

    /// Adds a suspect that has differed in every round to the page.
    fn report(&mut self, key: &[u8], suspect: &Suspect) {
        let problem = if suspect.keeps_changing {
            self.page.unverified += 1;
            "keeps changing"
        } else {
            self.page.different += 1;
            "differs"
        };
        if self.page.examples.len() < MOST_EXAMPLES {
            self.page.examples.push(format!("\"{}\" in database {} {problem}", shown(key), self.db));
        }
    }

    /// Returns the commands whose replies are compared with this copy of a key.
    fn read_for(&self, copy: Option<&KeySummary>, depth: Depth) -> KeyRead {
        let value = match (copy, depth) {
            (None, _) | (_, Depth::Existence) => ValueCommand::Exists,
            (Some(copy), Depth::Values) if copy.digest.is_some() => ValueCommand::Dump,
            // Only a huge value has no digest. Its pieces are compared afterwards.
            (Some(copy), Depth::Values) => ValueCommand::Length(length_command(&copy.type_name)),
        };
        KeyRead { value, expiry: self.expiry_command }
    }

    /// Returns the shard to which the slot of a key is moving, if it is.
    fn target_of(&self, key: &[u8]) -> Option<usize> {
        self.migration_targets.get(&slot_of(key)).copied()
    }

    fn access(&self, shard: usize, key: &[u8]) -> Access {
        if self.target_of(key) == Some(shard) { Access::Asking } else { Access::Owner }
    }

    /// Waits until the link has all changes that the source has made so far.
    async fn catch_up(&mut self) -> Result<()> {
        let mut positions = Vec::new();
        for master in &mut self.masters {
            positions.push(master.info().await?.end_of_stream());
        }
        self.links.catch_up_to(&positions, CATCH_UP_TIMEOUT).await
    }
}
