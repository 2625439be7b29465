//! Maps commands and keys to the group that holds them.

use std::sync::Arc;

use quorate_keyspace::Level;

use super::{ClientCommand, Executor};

/// The registry of this member's groups. Sessions, Pub/Sub, backups and the admin service all look them up here.
///
/// One group holds all slots today, so no key is hashed to find it. With several groups, [`Self::of_call`] and
/// [`Self::of_key`] look up the slot.
pub struct Router {
    only: Arc<Executor>,
}

impl Router {
    /// One group that holds all slots.
    pub fn new(only: Arc<Executor>) -> Self {
        Self { only }
    }

    /// The group that runs a command: the one that holds its keys.
    pub fn of_call<'a>(&self, _call: &impl ClientCommand<'a>) -> &Arc<Executor> {
        &self.only
    }

    /// The group that holds a key.
    pub fn of_key(&self, _key: &[u8]) -> &Arc<Executor> {
        &self.only
    }

    /// The group that represents the member in replies with only one group: INFO, ROLE, HELLO, replicated settings.
    pub fn main(&self) -> &Arc<Executor> {
        &self.only
    }

    /// All groups.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Executor>> {
        std::iter::once(&self.only)
    }

    /// The feature level that all groups have reached.
    pub fn level(&self) -> Level {
        self.only.engine().level()
    }
}
