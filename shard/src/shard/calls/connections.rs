//! What a member remembers about the connections of the members that have blocking calls.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a request through a third member shows that its sender is alive.
const RELAYED_ALIVE: Duration = Duration::from_secs(1);

/// The connections at the last call of `follow_connections`.
#[derive(Default)]
pub(super) struct Connections {
    pub(super) term: AtomicU64,
    pub(super) changes: AtomicU64,
    /// The last look was impossible, or a proposal failed.
    pub(super) look_again: AtomicBool,
    pub(super) runs: Mutex<Runs>,
    /// When members without a connection have last asked for their calls.
    heard: Mutex<BTreeMap<u128, Instant>>,
}

impl Connections {
    /// Records a request that has come through a third member.
    pub(super) fn hear(&self, owner: u128) {
        let mut heard = self.heard.lock();
        heard.retain(|_, at| at.elapsed() < RELAYED_ALIVE);
        heard.insert(owner, Instant::now());
    }

    pub(super) fn has_heard(&self, owner: u128) -> bool {
        self.heard.lock().get(&owner).is_some_and(|at| at.elapsed() < RELAYED_ALIVE)
    }
}

/// For each member, its epoch and the run of its process that has opened it.
pub(super) type Runs = BTreeMap<u128, (u64, u128)>;
