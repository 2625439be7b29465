//! The table of all databases of a view: those of clients, and the hidden ones.
//!
//! Each has a number, which names it in the ids of chunks, in expire units and in rollback points.

use crate::state::db::Slots;
use crate::state::link::STAGED;
use crate::state::records::RECORDS;
use crate::state::shards::layout::RELEASED;
use crate::state::view::View;

/// The number of the shadow of database 0.
pub(crate) const SHADOWS: u16 = 8192;
/// The number of the shadow of database 0 while it is on its way to another shard.
pub(crate) const OUTGOING_SHADOWS: u16 = 12288;

/// The number of the database with the queues of event streams.
pub(crate) const EVENTS: u16 = RECORDS - 1;

/// The number of the first database of each family, in ascending order.
const FIRST: [u16; 7] = [0, STAGED, SHADOWS, OUTGOING_SHADOWS, RELEASED, EVENTS, RECORDS];

/// The family of a database, and its index in that family.
fn locate(number: u16) -> (usize, usize) {
    let family = FIRST.partition_point(|first| *first <= number) - 1;
    (family, usize::from(number - FIRST[family]))
}

/// Whether a database holds cells.
pub(crate) fn is_shadow(number: u16) -> bool {
    (SHADOWS..RELEASED).contains(&number)
}

/// The number of databases in each family of a view.
#[derive(Clone, Copy)]
pub(crate) struct DatabaseCounts([usize; FIRST.len()]);

impl DatabaseCounts {
    pub(crate) fn contains(self, number: u16) -> bool {
        let (family, index) = locate(number);
        index < self.0[family]
    }
}

impl View {
    fn families(&self) -> [&[Slots]; FIRST.len()] {
        [
            &self.dbs,
            &self.staged,
            &self.shadows,
            &self.outgoing_shadows,
            &self.released,
            std::slice::from_ref(&self.events),
            std::slice::from_ref(&self.records),
        ]
    }

    fn families_mut(&mut self) -> [&mut [Slots]; FIRST.len()] {
        [
            &mut self.dbs,
            &mut self.staged,
            &mut self.shadows,
            &mut self.outgoing_shadows,
            &mut self.released,
            std::slice::from_mut(&mut self.events),
            std::slice::from_mut(&mut self.records),
        ]
    }

    pub(crate) fn database_counts(&self) -> DatabaseCounts {
        DatabaseCounts(self.families().map(<[Slots]>::len))
    }

    /// All databases in the order of their numbers.
    pub(crate) fn numbered(&self) -> impl Iterator<Item = (u16, &Slots)> {
        FIRST.into_iter().zip(self.families()).flat_map(|(first, family)| (first..=RECORDS).zip(family))
    }

    /// Whether a database holds the keys of clients, which can be on flash.
    pub(crate) fn has_client_keys(number: u16, databases: usize) -> bool {
        // The last released one holds idempotency records.
        number < SHADOWS || number.checked_sub(RELEASED).is_some_and(|db| usize::from(db) < databases)
    }

    /// The database with this number.
    pub(crate) fn slots(&self, number: u16) -> Option<&Slots> {
        let (family, index) = locate(number);
        self.families()[family].get(index)
    }

    pub(crate) fn slots_mut(&mut self, number: u16) -> Option<&mut Slots> {
        let (family, index) = locate(number);
        self.families_mut().into_iter().nth(family)?.get_mut(index)
    }

    /// The databases whose size counts as that of the keys.
    pub(crate) fn charged(&self) -> impl Iterator<Item = &Slots> {
        self.dbs.iter().chain(&self.staged).chain(&self.shadows).chain([&self.events])
    }

    /// All databases, to free them.
    pub(crate) fn into_databases(mut self) -> Vec<Slots> {
        self.families_mut().into_iter().flatten().map(std::mem::take).collect()
    }
}
