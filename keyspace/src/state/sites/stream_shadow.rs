//! Turns local writes of a stream into cells ([`crate::types::stream::sites`]).

use crate::base::hasher::Hasher;
use crate::base::mutant;
use crate::item::Item;
use crate::state::sites::shadow::Shadow;
use crate::state::sites::touches::{Touch, Touched};
use crate::types::cells::{Content, Kind};
use crate::types::stream::sites::{Acks, Mark, Part, last_id_value};
use crate::types::stream::{Id, Stream};
use crate::types::value::Variant;

/// The touches for the groups that have advanced on a copy of a stream. Its coordinator lacks the cursors of the key,
/// so it cannot mark the entries of other sites.
pub(crate) fn acks_on_copy(hasher: &Hasher, old: Option<&Item>, new: Option<&Item>) -> Option<Touched> {
    let (new, old) = (Stream::from_ref(new?.value())?, Stream::from_ref(old?.value())?);
    let groups = new.parts().skip(1).map_while(|part| if let Part::Group(name) = part { Some(name) } else { None });
    let touches = Vec::from_iter(groups.filter_map(|name| {
        let before = old.frontier(hasher, name)?;
        (new.frontier(hasher, name)? > before).then(|| Touch::Acks(name.to_vec(), before))
    }));
    (!touches.is_empty()).then(|| Touched { touches, ..Touched::default() })
}

impl Shadow<'_> {
    pub(super) fn write_stream(&mut self, stream: &Stream) {
        stream.parts().for_each(|part| self.write_part(stream, part));
    }

    pub(super) fn record_stream(&mut self, stream: &Stream, touches: &[Touch]) {
        if !touches.is_empty() {
            self.write_part(stream, Part::LastId);
        }
        for touch in touches {
            match touch {
                Touch::Entry(id) => self.write_part(stream, Part::Entry(*id)),
                Touch::Group(name, Some(start)) => self.begin_group(name, Acks { start: *start, ..Acks::default() }),
                Touch::Group(name, None) => self.remove(Kind::Stream, &Part::Group(name).name()),
                Touch::Acks(name, before) => self.advance_group(stream, name, *before),
                _ => {}
            }
        }
    }

    fn write_part(&mut self, stream: &Stream, part: Part<'_>) {
        let last_id = stream.head().last_id;
        match part {
            Part::LastId if self.cells.written_last_id() == Some(last_id) => {}
            Part::LastId => self.write(Kind::Stream, &[], Content::Bytes(last_id_value(last_id))),
            Part::Group(name) => {
                // All entries become this site's. A start would also skip those that are still on their way.
                let (id, mut acks) = (stream.frontier(&self.hasher, name).unwrap_or_default(), Acks::default());
                if id > last_id {
                    acks.start = id;
                } else {
                    acks.advance(self.author.site, Mark { time_ms: self.author.now_ms, id });
                }
                self.begin_group(name, acks);
            }
            Part::Entry(id) if stream.entry(id).is_some() => self.write(Kind::Stream, &part.name(), Content::Visible),
            Part::Entry(_) => self.remove(Kind::Stream, &part.name()),
        }
    }

    /// Lets a group begin again. A peer can acknowledge for its predecessor only while that has a cell, if only a
    /// tombstone.
    fn begin_group(&mut self, name: &[u8], mut acks: Acks) {
        let old = self.cells.cell(Kind::Stream, &Part::Group(name).name());
        if !old.shares.is_empty() {
            acks.epoch = old.acks().map_or(0, |old| old.epoch).saturating_add(1).max(self.author.now_ms);
        }
        self.write_acks(name, &acks);
    }

    fn write_acks(&mut self, name: &[u8], acks: &Acks) {
        self.write(Kind::Stream, &Part::Group(name).name(), Content::Bytes(acks.value()));
    }

    /// Marks the entries that a group's frontier has passed.
    fn advance_group(&mut self, stream: &Stream, name: &[u8], before: Id) {
        let Some(frontier) = stream.frontier(&self.hasher, name).filter(|frontier| *frontier > before) else { return };
        let Some(old) = self.cells.acks(name) else { return };
        let mut acks = old.clone();
        for (site, revision, mark) in self.cells.entries_after(before, frontier).filter_map(|entry| entry.origin()) {
            self.work += 1;
            // A round of several pages can bring an entry before an earlier one of the same site.
            if (self.has_all_before)(site, revision) || mutant!(IncompleteRoundAcknowledged) {
                let mark = if self.has_eras { acks.in_order(site, mark) } else { mark };
                acks.advance(site, mark);
            }
        }
        if acks != old {
            self.write_acks(name, &acks);
        }
    }
}
