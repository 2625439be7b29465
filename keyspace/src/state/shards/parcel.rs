//! The keys of a move on their way from the source's replica to the target's, within one process.
//! `keyspace/shards/moves.rs` has the protocol.

use crate::state::db::{Expiries, Slots};
use crate::state::view::View;

/// What one database has in the buckets of a move.
pub(crate) struct MovedKeys {
    pub(crate) slots: Slots,
    /// The index of their expiry times.
    pub(crate) due: Expiries,
}

/// The keys and records of the buckets of a move, ready for the target.
pub struct Parcel {
    /// The number of the move.
    pub(crate) number: u64,
    /// One for each database, then one for the idempotency records, and at a site one for each shadow database.
    pub(crate) databases: Vec<MovedKeys>,
    /// The queues and receipts of event streams.
    pub(crate) events: Slots,
}

impl Parcel {
    /// The parcel with the keys of a view ([`View::released`]). Visits all of them to index their expiries.
    pub fn of(number: u64, view: &View) -> Self {
        let with_index = |mut slots: Slots| {
            let due = Expiries::of(&mut slots);
            MovedKeys { slots, due }
        };
        let databases = view.dbs.iter().chain([&view.records]).chain(&view.outgoing_shadows);
        Self { number, databases: databases.cloned().map(with_index).collect(), events: view.events.clone() }
    }

    /// Whether it has the shape for a tenant with this many visible databases, with or without shadows.
    pub(crate) fn fits(&self, visible_databases: usize) -> bool {
        let without_shadows = visible_databases + 1;
        self.databases.len() == without_shadows || self.databases.len() == without_shadows + visible_databases
    }

    /// Its idempotency records, in a tenant with this many visible databases.
    pub(crate) fn records(&self, visible_databases: usize) -> Option<&Slots> {
        self.databases.get(visible_databases).map(|records| &records.slots)
    }
}
