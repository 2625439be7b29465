//! The *departure* of keys from one shard, the *source*: the keys that new colocation rules assign to other shards.
//!
//! The leader of the source *visits* all its keys, in one of two ways. Before the shards are locked, it only measures
//! the departing keys. Under the lock, it sends them to their targets.

use quorate_keyspace::{Buckets, TransactionId};
use quorate_raft::{ChangeError, GroupId};
use serde_json::{Value, json};

use super::failure::reason_of;
use crate::api::{ApiError, ShardRequest};
use crate::cluster::Cluster;
use crate::errors::refused;

/// A decoded [`ShardRequest::Depart`].
pub(crate) struct Departure {
    pub(crate) tenant: String,
    pub(crate) source: GroupId,
    /// The new rules.
    pub(crate) rules: Vec<String>,
    /// All shards of the tenant.
    pub(crate) targets: Vec<TargetShard>,
    /// With a lock, the source sends the keys. Without one, it measures them.
    pub(crate) lock: Option<SourceLock>,
}

impl Departure {
    /// Sets of buckets and ids of transactions have 128 bits, which no JSON number holds. So they travel as bytes.
    pub(super) fn into_request(self) -> ShardRequest {
        ShardRequest::Depart {
            tenant: self.tenant,
            group: self.source,
            rules: self.rules,
            targets: self.targets.iter().map(|target| (target.group, target.buckets.to_le_bytes())).collect(),
            lock: self.lock.map(|lock| (lock.transaction.to_le_bytes(), lock.revision)),
        }
    }
}

/// A shard that may receive keys.
#[derive(Clone, Copy)]
pub(crate) struct TargetShard {
    pub(super) group: GroupId,
    pub(super) buckets: Buckets,
}

impl TargetShard {
    pub(crate) fn decode(encoded: (GroupId, [u8; 16])) -> Self {
        let (group, buckets) = encoded;
        Self { group, buckets: Buckets::from_le_bytes(buckets) }
    }
}

/// The lock that a change of rules holds on a source.
#[derive(Clone, Copy)]
pub(crate) struct SourceLock {
    pub(super) transaction: TransactionId,
    /// The revision at which the source was locked.
    pub(super) revision: u64,
}

impl SourceLock {
    pub(crate) fn decode(encoded: ([u8; 16], u64)) -> Self {
        let (transaction, revision) = encoded;
        Self { transaction: TransactionId::from_le_bytes(transaction), revision }
    }
}

impl Cluster {
    /// Answers [`ShardRequest::Depart`] on the leader of the source. A measurement returns the bytes for each target.
    pub(crate) async fn depart(&self, departure: Departure) -> Result<Value, ApiError> {
        let Departure { tenant, source, rules, targets, lock } = departure;
        let routes = self.router_of(&tenant).and_then(|router| router.routes()).ok_or(ChangeError::Busy)?;
        let targets: Vec<_> = targets.iter().map(|target| (target.group, target.buckets)).collect();

        let answer = match lock {
            None => routes.size_departures(source, rules, &targets).await.map(|sizes| json!(sizes)),
            Some(SourceLock { transaction, revision }) => {
                routes.send_departures(source, rules, &targets, (transaction, revision)).await.map(|()| Value::Null)
            }
        };
        answer.map_err(|error| refused(format!("shard {source} cannot send its keys ({})", reason_of(&error))))
    }
}
