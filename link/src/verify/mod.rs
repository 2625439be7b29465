//! Compares the tenant's keys with those of the source, while both change.
//!
//! Each database is scanned on every shard of the source, and then here. `comparison.rs` compares the keys that a scan
//! returns. A request covers some thousand keys, and returns a [`Cursor`] for the next one.

mod comparison;
mod pieces;

use std::collections::BTreeMap;

use quorate_keyspace::keyspace::link::KeyPage;
use quorate_keyspace::{View, level};
use serde::{Deserialize, Serialize};

use self::comparison::{Comparison, Depth};
use crate::address::Credentials;
use crate::description::{Description, SourceShard, have_same_slots};
use crate::error::{Error, Result};
use crate::links::Links;
use crate::source::discover;

/// The number of keys for which one SCAN asks the source.
const SCAN_KEYS: usize = 500;
/// The number of scan steps in one request.
const SCANS_PER_PAGE: usize = 40;

/// How far a comparison has come. It starts with the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cursor {
    db: u16,
    /// The index of the source's shard that is scanned. The index after the last shard stands for the tenant.
    side: usize,
    /// The cursor of that scan.
    scan: u64,
}

impl Cursor {
    /// Returns the cursor after a scan step that has returned `next_scan`, for a source with this many shards.
    fn advance(self, next_scan: u64, shard_count: usize) -> Self {
        if next_scan != 0 {
            Self { scan: next_scan, ..self }
        } else if self.side < shard_count {
            Self { db: self.db, side: self.side + 1, scan: 0 }
        } else {
            Self { db: self.db + 1, side: 0, scan: 0 }
        }
    }
}

/// The result of a part of a comparison.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Page {
    /// Where to continue; null at the end.
    pub next: Option<Cursor>,
    /// Keys of the source that were compared.
    pub keys: u64,
    /// Large keys among `keys` that cannot be read in pieces, and were compared only by type, length and expiry.
    pub by_length: u64,
    /// Keys that differ, or that one side lacks.
    pub different: u64,
    /// Keys that kept changing.
    pub unverified: u64,
    /// The first keys that differ or kept changing.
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
    if link.is_loading || !link.error.is_empty() {
        return Err(outdated_copy());
    }

    let credentials = links.credentials_of(&link).await?;
    let description = Description::of(&link);
    let shards = &description.shards;
    let targets = migration_targets(&description, &credentials).await?;
    let mut comparison = Comparison::connect(links, shards, targets, &credentials).await?;

    for _ in 0..SCANS_PER_PAGE {
        if at.db >= links.primary.engine().with(View::databases) {
            return Ok(comparison.page);
        }
        comparison.select(at.db).await?;

        let next_scan = if at.side < shards.len() {
            scan_source(&mut comparison, at).await?
        } else {
            scan_copy(links, &mut comparison, shards, at).await?
        };
        at = at.advance(next_scan, shards.len());
    }
    Ok(Page { next: Some(at), ..comparison.page })
}

/// Returns the slots with an open migration, each with the index of the shard that receives it. Fails if a cluster has
/// other shards than the link has copied.
async fn migration_targets(description: &Description, credentials: &Credentials) -> Result<BTreeMap<u16, usize>> {
    let mut targets = BTreeMap::new();
    if !description.is_cluster() {
        return Ok(targets);
    }

    let topology = discover(description, credentials).await?;
    topology.check_complete()?;
    if !have_same_slots(&topology.shards, &description.shards) {
        return Err(outdated_copy());
    }

    for (slot, id) in &topology.open_migrations {
        if let Some(target) = topology.shards.iter().position(|shard| shard.id == *id) {
            targets.insert(*slot, target);
        }
    }
    Ok(targets)
}

/// Compares the next keys of one shard of the source. Returns the next cursor of its scan.
async fn scan_source(comparison: &mut Comparison<'_>, at: Cursor) -> Result<u64> {
    if !comparison.source_has_db {
        return Ok(0);
    }

    let KeyPage { keys, next } = comparison.masters[at.side].scan(at.scan, SCAN_KEYS).await?;
    comparison.page.keys += keys.len() as u64;
    comparison.compare(at.side, keys, Depth::Values).await?;
    Ok(next)
}

/// Checks that the source has the next keys of the tenant. Returns the next cursor of that scan.
async fn scan_copy(links: &Links, comparison: &mut Comparison<'_>, shards: &[SourceShard], at: Cursor) -> Result<u64> {
    let KeyPage { keys, next } = links.router.stored_keys(at.db, at.scan).await?;
    for (nth, shard) in shards.iter().enumerate() {
        // The only shard of a source that is not a cluster has no slots either.
        let owns_nothing = nth > 0 && shard.slots.is_empty();
        if !owns_nothing {
            let owned = keys.iter().filter(|key| shard.owns(key)).cloned().collect();
            comparison.compare(nth, owned, Depth::Existence).await?;
        }
    }
    Ok(next)
}

fn outdated_copy() -> Error {
    Error::Fatal("the link has no current copy of the source: see 'quorate follow status'".into())
}
