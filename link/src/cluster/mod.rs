//! A Redis Cluster as a source: which masters hold its keys, and whether keys move between them.
//!
//! The snapshots and streams of two masters have no common order, and a key that moves looks like a deletion in the
//! stream that it leaves. So the link never applies a move. It keeps its copy, and loads all data again when no key
//! moves.
//!
//! `survey` asks all masters, and builds a [`Topology`] with a [`Mark`] for each. While the link follows, a [`Guard`]
//! checks each batch of a master's stream.
//!
//! Invariant: the link commits a snapshot or a deletion only after its master has confirmed that its [`Mark`] is
//! unchanged.

mod guard;
mod mark;
mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::sleep;

pub(crate) use self::guard::Guard;
use self::mark::Mark;
use crate::address::Credentials;
use crate::description::SourceShard;
use crate::error::{Error, Result};

/// How long no key must have moved before the link makes the masters fork.
const QUIET_TIME: Duration = Duration::from_millis(250);

/// The nodes of a source as they are now. A source that is not a cluster has one shard, and all other fields are empty.
#[derive(Default)]
pub(crate) struct Topology {
    /// The shards that the link copies, without their histories. Masters that have keys or a migration, but no slot,
    /// come last.
    pub(crate) shards: Vec<SourceShard>,
    /// The mark of each shard.
    marks: Vec<Mark>,
    /// The slots with an open migration, each with the id of its target.
    pub(crate) open_migrations: BTreeMap<u16, String>,
    /// The masters that are not in `shards`. They may receive slots at any time.
    pub(crate) empty_masters: Vec<SourceShard>,
    /// The ids of the nodes that have not failed.
    pub(crate) live_nodes: BTreeSet<String>,
    /// A master takes part in an atomic migration, so it may hold keys of another one.
    has_atomic_migration: bool,
    /// Why the link cannot see open migrations, if it cannot.
    pub(crate) visibility_warning: Option<String>,
}

impl Topology {
    /// Returns the topology of a source that is not a cluster.
    pub(crate) fn single(nodes: Vec<String>) -> Self {
        Self { shards: vec![SourceShard { nodes, ..SourceShard::default() }], ..Self::default() }
    }

    /// Fails if keys may be on a master that the link cannot find.
    pub(crate) fn check_complete(&self) -> Result<()> {
        let has_migrated_keys = self.marks.iter().any(|mark| mark.migrations > 0);
        match &self.visibility_warning {
            Some(why) if has_migrated_keys => Err(Error::Fatal(why.clone())),
            _ => Ok(()),
        }
    }

    /// Returns a guard for each shard of a cluster, and none for another source.
    pub(crate) fn guards<'a>(&'a self, credentials: &'a Credentials) -> Vec<Guard<'a>> {
        let mut guards = Vec::new();
        for (shard, mark) in self.shards.iter().zip(&self.marks) {
            guards.push(Guard::new(shard, self.shards.len(), mark.clone(), credentials));
        }
        guards
    }

    /// Fails while keys move, because a full copy would be in vain.
    pub(crate) async fn check_quiet(&self, credentials: &Credentials) -> Result<()> {
        if self.has_atomic_migration {
            return Err(keys_are_moving());
        }

        let is_cluster = !self.marks.is_empty();
        if is_cluster {
            sleep(QUIET_TIME).await;
        }
        self.check_marks(credentials).await
    }

    /// Fails if a key may have moved between the snapshots that the masters have taken at these offsets.
    pub(crate) async fn check_snapshots(&self, offsets: &[u64], credentials: &Credentials) -> Result<()> {
        // A master may share a snapshot that it has begun for another replica. Its mark says nothing about that time.
        let has_older_snapshot = self.marks.iter().zip(offsets).any(|(mark, offset)| *offset < mark.offset);
        if self.marks.len() > 1 && has_older_snapshot {
            return Err(Error::Temporary("a master offers an older snapshot, so the link asks again".into()));
        }
        self.check_marks(credentials).await
    }

    /// Fails if any master has migrated a key since the survey.
    async fn check_marks(&self, credentials: &Credentials) -> Result<()> {
        let mut guards = self.guards(credentials);
        let mut requests = Vec::new();
        for guard in &mut guards {
            requests.push(guard.has_migrated());
        }

        let has_any_migrated = try_join_all(requests).await?.contains(&true);
        if has_any_migrated { Err(keys_are_moving()) } else { Ok(()) }
    }
}

/// Returns the error of a link that cannot follow its cluster at present.
pub(crate) fn keys_are_moving() -> Error {
    Error::Temporary(
        "the cluster moves or removes keys, so the link loads all data again when that has ended; if it does not end, \
         run 'redis-cli --cluster check' there"
            .into(),
    )
}
