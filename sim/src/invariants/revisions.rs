//! No client sees the revision of a key go back, a write gets a higher one than any client has seen for that name, and
//! `IFREV` lets only one transaction through for each revision.
//!
//! A client notes the highest revision that any client has seen before it sends a request. That is the *floor* for the
//! revision in the reply.

use std::collections::{BTreeMap, BTreeSet};

pub const NAME: &str = "revisions only rise";

/// The database and the name of a key.
pub type Key = (u16, &'static str);

/// What the clients have seen.
#[derive(Default)]
pub struct SeenRevisions {
    highest: BTreeMap<Key, u64>,
    /// The revisions that a transaction with `IFREV` has replaced.
    replaced: BTreeSet<(Key, u64)>,
}

impl SeenRevisions {
    pub fn floor(&self, key: Key) -> u64 {
        self.highest.get(&key).copied().unwrap_or(0)
    }

    /// Notes a revision, which must be `least` or higher.
    pub fn saw(&mut self, key: Key, revision: u64, least: u64) -> Result<(), String> {
        self.highest.insert(key, self.floor(key).max(revision));
        if revision < least {
            return Err(format!("{key:?} has the revision {revision}, but should have at least {least}"));
        }
        Ok(())
    }

    /// Notes a write whose condition was that the key had this revision.
    pub fn replaced(&mut self, key: Key, revision: u64, floor: u64) -> Result<(), String> {
        if revision < floor {
            return Err(format!("IFREV {revision} has held for {key:?}, although a client had seen {floor}"));
        }
        if !self.replaced.insert((key, revision)) {
            return Err(format!("IFREV {revision} has held twice for {key:?}"));
        }
        Ok(())
    }
}
