//! The *description* of a link: the part of its replicated state that the keyspace stores, but does not interpret.
//!
//! It names the nodes of the source, so that a new leader can continue. The names of the fields are a stored format.

use quorate_keyspace::error::CmdError;
use quorate_keyspace::{Link, slot_of};
use serde::{Deserialize, Serialize};

use crate::event_rules::EventRules;

/// The number of slots in a Redis Cluster.
pub(crate) const SLOTS: u64 = 16384;

/// The first and the last of some adjacent slots.
pub(crate) type SlotRange = (u16, u16);

/// [`Link::description`], in JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Description {
    /// The addresses that the operator has given.
    pub(crate) sources: Vec<String>,
    /// The members have credentials under the id of the link.
    pub(crate) has_credentials: bool,
    /// See [`Origin::skip_unsupported`](crate::links::Origin::skip_unsupported).
    pub(crate) skips_unsupported: bool,
    /// The number of keys that the last load has skipped.
    pub(crate) skipped_keys: u64,
    /// See [`Origin::scan_rate`](crate::links::Origin::scan_rate).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) scan_rate: Option<u32>,
    /// The shards of the source, in the order of [`Link::positions`].
    pub(crate) shards: Vec<SourceShard>,
    /// The rules of the source's event streams, as the link has last read them.
    #[serde(skip_serializing_if = "EventRules::is_empty")]
    pub(crate) event_rules: EventRules,
}

impl Description {
    pub(crate) fn of(link: &Link) -> Self {
        serde_json::from_slice(link.description_text()).unwrap_or_default()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.shards.first().is_some_and(|shard| !shard.slots.is_empty())
    }

    /// Returns whether the link copies with SCAN and DUMP, instead of acting as a replica.
    pub(crate) fn scans(&self) -> bool {
        self.scan_rate.is_some()
    }

    /// Returns whether this error of a load only means that a key was on its way between two masters.
    ///
    /// The error is a text, because that is all that the link's replicated state keeps of it.
    pub(crate) fn is_caused_by_move(&self, error: &str) -> bool {
        self.is_cluster() && error.ends_with(CmdError::DUPLICATE_KEY.reason())
    }
}

/// A master of the source with its replicas. A source that is not a cluster has one such shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SourceShard {
    /// The addresses of its nodes. The node that the link copies from comes first.
    pub(crate) nodes: Vec<String>,
    /// Empty unless the source is a cluster. There, only the first shard always has slots.
    pub(crate) slots: Vec<SlotRange>,
    /// The id of the master in its cluster; empty without a cluster.
    pub(crate) id: String,
    /// The id of its replication stream.
    pub(crate) history: String,
}

impl SourceShard {
    /// Returns the address of the node that the link copies from.
    pub(crate) fn address(&self) -> &str {
        &self.nodes[0]
    }

    pub(crate) fn slot_count(&self) -> u64 {
        self.slots.iter().map(|(first, last)| u64::from(last.saturating_sub(*first)) + 1).sum()
    }

    /// Returns whether this is a master of a cluster that has no slots. It rejects commands on keys.
    pub(crate) fn is_slotless_master(&self) -> bool {
        self.slots.is_empty() && !self.id.is_empty()
    }

    /// Returns whether a key is in the shard's slots, or the shard has no slots.
    pub(crate) fn owns(&self, key: &[u8]) -> bool {
        let slot = slot_of(key);
        self.slots.is_empty() || self.slots.iter().any(|(first, last)| (*first..=*last).contains(&slot))
    }

    /// Returns a key that the shard owns: this prefix and a number.
    pub(crate) fn key_with_prefix(&self, prefix: &str) -> String {
        (0..).map(|nth| format!("{prefix}{nth}")).find(|key| self.owns(key.as_bytes())).unwrap_or_default()
    }
}

/// Returns whether two lists of shards divide the slots in the same way.
pub(crate) fn have_same_slots(one: &[SourceShard], other: &[SourceShard]) -> bool {
    one.iter().map(|shard| &shard.slots).eq(other.iter().map(|shard| &shard.slots))
}
