//! The values that the cells of a stream define ([`crate::types::stream::sites`]).

use super::cell::{Cell, Kind};
use super::record::Record;
use super::value::Cells;
use crate::types::stream::Id;
use crate::types::stream::sites::{Acks, Mark, Part, read_last_id};

impl Cell {
    /// The value of a group's cell. `None` for a tombstone.
    pub(crate) fn acks(&self) -> Option<Acks> {
        self.writes().filter_map(Acks::read).reduce(Acks::join)
    }
}

impl Record<'_> {
    /// For a live entry: the site that has written it, that site's revision, and the entry's mark.
    pub(crate) fn origin(self) -> Option<(u16, u64, Mark)> {
        let (Some(Part::Entry(id)), cell) = (Part::of(&self.name), self.cell()) else { return None };
        cell.winner().map(|share| (share.site, share.revision(), Mark { time_ms: share.time_ms, id }))
    }
}

impl Cells {
    pub(crate) fn part(&self, part: Part<'_>) -> Option<Record<'_>> {
        self.find_live(Kind::Stream, &part.name())
    }

    pub(crate) fn acks(&self, group: &[u8]) -> Option<Acks> {
        self.part(Part::Group(group))?.cell().acks()
    }

    /// The highest last id that a site has written.
    pub(crate) fn written_last_id(&self) -> Option<Id> {
        self.part(Part::LastId)?.cell().writes().filter_map(read_last_id).max()
    }

    /// The last id of the stream. An entry can arrive in an earlier page than the id.
    pub(crate) fn last_id(&self) -> Id {
        let top = self.records().range(self.positions(Kind::Stream)).next_back().and_then(Record::origin);
        self.written_last_id().max(top.map(|(.., mark)| mark.id)).unwrap_or_default()
    }

    /// The live entries after one id, up to another.
    pub(crate) fn entries_after(&self, after: Id, to: Id) -> impl Iterator<Item = Record<'_>> {
        let behind = |id| self.rank(Kind::Stream, &[Part::Entry(id).name(), vec![0]].concat());
        self.records().range(behind(after)..behind(to.max(after)))
    }
}
