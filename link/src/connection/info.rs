//! The fields of a node's reply to INFO, and what a link concludes from them.

use std::collections::BTreeMap;

use super::reply::Reply;
use crate::error::{Error, Result};

/// The length of the prefix that the ids of all change logs of one Quorate group share.
pub(crate) const GROUP_ID_CHARS: usize = 24;

/// A place in a replication stream.
pub(crate) struct StreamPosition {
    /// The id of the stream.
    pub(crate) history: String,
    pub(crate) offset: u64,
}

/// The fields of INFO or CLUSTER INFO.
pub(crate) struct Info {
    pub(crate) fields: BTreeMap<String, String>,
}

impl Info {
    pub(crate) fn of(reply: &Reply) -> Self {
        let text = String::from_utf8_lossy(reply.bytes());
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        Self { fields: fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect() }
    }

    /// Returns the value of a field, which is empty if the node lacks that field.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.fields.get(name).map_or("", String::as_str)
    }

    pub(crate) fn is_quorate(&self) -> bool {
        self.fields.contains_key("quorate_version")
    }

    pub(crate) fn is_master(&self) -> bool {
        self.get("role") == "master"
    }

    /// Returns whether the node is older than Redis 7.0, or does not report its version.
    pub(crate) fn is_before_7(&self) -> bool {
        let major = self.get("redis_version").split('.').next().and_then(|major| major.parse::<u32>().ok());
        major.is_none_or(|major| major < 7)
    }

    /// Fails unless the node is a master that has loaded its data.
    pub(crate) fn check_master(&self, address: &str) -> Result<()> {
        if self.get("loading") == "1" {
            return Err(Error::Temporary(format!("{address} is loading its data")));
        }
        if !self.is_master() {
            return Err(Error::Temporary(format!("{address} is a replica, and the link needs its master")));
        }
        Ok(())
    }

    /// Returns the number of keys in all databases.
    pub(crate) fn keys(&self) -> u64 {
        let count_in = |line: &String| line.strip_prefix("keys=")?.split(',').next()?.parse::<u64>().ok();
        self.fields.values().filter_map(count_in).fold(0, u64::saturating_add)
    }

    /// Returns how often a command has run, according to the section `commandstats`.
    pub(crate) fn calls(&self, command: &str) -> u64 {
        let mut fields = self.get(&format!("cmdstat_{command}")).split(',');
        fields.find_map(|pair| pair.strip_prefix("calls=")?.parse().ok()).unwrap_or(0)
    }

    /// Returns the id of the node's replication stream.
    pub(crate) fn history(&self) -> &str {
        match self.get(if self.is_quorate() { "change_log_id" } else { "master_replid" }) {
            // Before Redis 4.0, the stream has the id of the process.
            "" => self.get("run_id"),
            id => id,
        }
    }

    /// Returns the offset at which the node's replication stream ends.
    pub(crate) fn offset(&self) -> u64 {
        let name = if self.is_quorate() { "change_log_offset" } else { "master_repl_offset" };
        self.get(name).parse().unwrap_or(0)
    }

    pub(crate) fn end_of_stream(&self) -> StreamPosition {
        StreamPosition { history: self.history().to_owned(), offset: self.offset() }
    }

    /// Returns whether the node's stream is this history, or was until a failover.
    pub(crate) fn continues(&self, history: &str) -> bool {
        let length = if self.is_quorate() { GROUP_ID_CHARS } else { history.len() };
        [self.history(), self.get("master_replid2")].iter().any(|id| id.get(..length) == history.get(..length))
    }
}
