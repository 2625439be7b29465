//! Changes a visible stream to match its cells after a merge, and moves its groups ([`crate::types::stream::sites`]).

use std::collections::BTreeMap;

use super::changes::{self, GroupChange};
use super::edit_unwatched;
use super::groups::Target;
use crate::base::error::CmdError;
use crate::base::hasher::Hasher;
use crate::base::mutant;
use crate::cx::WriteCx;
use crate::effects::Event;
use crate::state::sites::shadow::Difference;
use crate::types::cells::{Cell, Cells, Kind, read_shares};
use crate::types::stream::Stream;
use crate::types::stream::groups::{GROUPS, Group};
use crate::types::stream::id::Id;
use crate::types::stream::records::Record;
use crate::types::stream::sites::{Acks, Part, read_entry};
use crate::types::stream::trim::Trimmed;

/// No class has this event, so it only wakes the clients that wait for a group.
const DELIVERABLE: Event = Event::new(0, "xnack");

/// The groups whose cells a merge changes, each with its former value.
pub(crate) type FormerGroups = BTreeMap<Vec<u8>, Option<Acks>>;

/// Applies a merge to a key that is missing or a stream. Returns false if the change log needs the whole key, because
/// no command makes the same change.
pub(crate) fn show_stream(
    cx: &mut WriteCx<'_>,
    key: &[u8],
    cells: &Cells,
    differences: &[Difference],
    former: &FormerGroups,
) -> Result<bool, CmdError> {
    let (mut added, mut removed) = (Vec::new(), Vec::new());
    for difference in differences {
        match (Part::of(&difference.name), &difference.value) {
            (Some(Part::Entry(id)), Some(value)) => added.extend(read_entry(id, value)),
            (Some(Part::Entry(id)), None) => removed.push(id),
            _ => {}
        }
    }
    let (old_id, last_id) = (cx.collection::<Stream>(key)?.map(|stream| stream.head().last_id), cells.last_id());
    let is_recorded = old_id.is_some_and(|old| old <= last_id && added.first().is_none_or(|new| old < new.key.id));
    let mut merge = Merge { hasher: cx.group().hasher, cx, key, cells, is_recorded };
    if old_id.is_none() || !added.is_empty() {
        merge.add(&added)?;
    }
    merge.remove(&removed)?;
    merge.set_last_id(last_id)?;
    for name in former.keys() {
        merge.create_or_destroy(name)?;
    }
    let groups = merge.stream()?.members::<Group>(GROUPS).into_iter();
    for name in Vec::from_iter(groups.map(|group| group.name.to_vec())) {
        merge.move_group(&name, former.get(&name), &added, Some(last_id) < old_id)?;
    }
    Ok(is_recorded)
}

struct Merge<'a, 'cx> {
    cx: &'a mut WriteCx<'cx>,
    key: &'a [u8],
    cells: &'a Cells,
    hasher: Hasher,
    /// Whether the change log gets each change.
    is_recorded: bool,
}

impl Merge<'_, '_> {
    fn stream(&self) -> Result<&Stream, CmdError> {
        self.cx.collection::<Stream>(self.key)?.ok_or(CmdError::NO_SUCH_KEY)
    }

    fn record(&mut self, record: impl FnOnce(&mut WriteCx<'_>, &[u8])) {
        if self.is_recorded && self.cx.is_recording() {
            record(self.cx, self.key);
        }
    }

    fn add(&mut self, entries: &[Record<'_>]) -> Result<(), CmdError> {
        let (level, event) = (self.cx.group().level, Event::stream(if entries.is_empty() { "xsetid" } else { "xadd" }));
        self.cx.edit_or_create(self.key, event, |stream: &mut Stream| {
            stream.upgrade(level);
            entries.iter().for_each(|entry| stream.put_entry(*entry));
        })?;
        self.record(|cx, key| entries.iter().for_each(|entry| changes::added(cx, key, entry.key.id, &entry.fields())));
        Ok(())
    }

    /// The first entries go as in a trim, which keeps the lag of groups known.
    fn remove(&mut self, ids: &[Id]) -> Result<(), CmdError> {
        if ids.is_empty() {
            return Ok(());
        }
        let front = self.stream()?.ids_after(Id::MIN, Id::MAX).zip(ids).take_while(|(own, id)| own == *id).count();
        let (hasher, event) = (self.hasher, Event::stream(if front == ids.len() { "xtrim" } else { "xdel" }));
        let trimmed = self.cx.edit_or_create(self.key, event, |stream: &mut Stream| {
            let (records, gaps) = (vec![stream.remove_entries(0..front)], ids[front..].to_vec());
            gaps.iter().for_each(|id| _ = stream.delete(*id));
            Trimmed { records, gaps, pending: stream.forget_late(&hasher, ids) }
        })?;
        self.record(|cx, key| changes::trimmed(cx, key, &trimmed));
        trimmed.records.into_iter().for_each(|records| self.cx.discard(records));
        Ok(())
    }

    fn set_last_id(&mut self, id: Id) -> Result<(), CmdError> {
        if self.stream()?.head().last_id != id {
            edit_unwatched(self.cx, self.key, Event::stream("xsetid"), |stream| {
                let head = stream.head_mut();
                (head.last_id, head.max_deleted_id) = (id, head.max_deleted_id.min(id));
            })?;
            self.record(|cx, key| id.with_text(|id| cx.record(&[b"XSETID", key, id])));
        }
        Ok(())
    }

    fn create_or_destroy(&mut self, name: &[u8]) -> Result<(), CmdError> {
        let hasher = self.hasher;
        match (self.cells.acks(name), self.stream()?.find::<Group>(&hasher, GROUPS, name)) {
            (Some(Acks { start, .. }), None) => {
                let state = Group { last_id: start, entries_read: None };
                let create = |stream: &mut Stream| stream.create(&hasher, GROUPS, name, state);
                edit_unwatched(self.cx, self.key, Event::stream("xgroup-create"), create)?;
                self.record(|cx, key| start.with_text(|id| cx.record(&[b"XGROUP", b"CREATE", key, name, id])));
            }
            (None, Some((group, _))) => {
                let destroy = |stream: &mut Stream| stream.destroy_group(&hasher, group);
                if let Some(removed) = edit_unwatched(self.cx, self.key, Event::stream("xgroup-destroy"), destroy)? {
                    self.cx.discard(removed);
                }
                self.record(|cx, key| cx.record(&[b"XGROUP", b"DESTROY", key, name]));
            }
            _ => {}
        }
        Ok(())
    }

    /// Moves a group past the entries that other sites have acknowledged. Other entries behind its last id become late.
    /// `has_shrunk`: the last id of the stream has gone back.
    fn move_group(
        &mut self,
        name: &[u8],
        former: Option<&Option<Acks>>,
        added: &[Record<'_>],
        has_shrunk: bool,
    ) -> Result<(), CmdError> {
        let (hasher, cells, now_ms) = (self.hasher, self.cells, self.cx.now_ms());
        let found = Target::find(Some(self.stream()?), &hasher, name).zip(cells.acks(name));
        let Some((Target { stream, group, state }, acks)) = found else { return Ok(()) };
        let earlier = former.map_or(Some(&acks), Option::as_ref).filter(|earlier| acks.continues(earlier));
        let is_covered = |id: &Id| {
            let origin = cells.part(Part::Entry(*id)).and_then(|entry| entry.origin());
            origin.is_none_or(|(site, _, mark)| acks.covers(site, mark))
        };
        let head = stream.head();
        let from = acks.start.max(match earlier {
            None => Id::MIN,
            Some(_) if has_shrunk => state.last_id.min(head.last_id),
            Some(_) => state.last_id,
        });
        let last_id = acks.marks.values().map(|mark| mark.id.min(head.last_id)).fold(from, Id::max);

        let behind = added.iter().map(|entry| entry.key.id).take_while(|id| *id <= from);
        let has_arrivals = behind.clone().next().is_some();
        let passed = behind.filter(|_| !mutant!(LateEntrySkipped)).chain(stream.ids_after(from, last_id));
        let late = Vec::from_iter(passed.filter(|id| !is_covered(id) && stream.pending_entry(group, *id).is_none()));
        let mut done = Vec::new();
        for (first, last) in newly_covered(&acks, earlier) {
            let waiting = stream.late(&hasher, group, first).into_iter().flatten();
            done.extend(waiting.take_while(|id| *id <= last).filter(is_covered));
        }
        if last_id == state.last_id && !has_arrivals && late.is_empty() && done.is_empty() {
            return Ok(());
        }

        let entries_read = head.entries_added.checked_sub(stream.ids_after(last_id, Id::MAX).len() as u64);
        let event = if last_id < state.last_id || !late.is_empty() { DELIVERABLE } else { Event::NONE };
        edit_unwatched(self.cx, self.key, event, |stream| {
            done.iter().for_each(|id| _ = stream.acknowledge(group, *id));
            stream.add_late(&hasher, group, &late, now_ms);
            stream.update(GROUPS, group, Group { last_id, entries_read });
        })?;
        let change = GroupChange { new_consumer: None, has_advanced: true };
        self.record(|cx, key| changes::group(cx, key, name, &change, done.into_iter().chain(late)));
        Ok(())
    }
}

/// The ranges of ids in which a group may be done with more entries than before.
fn newly_covered(acks: &Acks, earlier: Option<&Acks>) -> Vec<(Id, Id)> {
    let Some(earlier) = earlier else { return vec![(Id::MIN, Id::MAX)] };
    let marks = acks.marks.iter().map(|(site, mark)| (earlier.marks.get(site).map_or(Id::MIN, |old| old.id), mark.id));
    let moved = marks.chain([(earlier.start, acks.start)]).filter(|(old, new)| old != new);
    moved.map(|(old, new)| (if old < new { old } else { Id::MIN }, new)).collect()
}

/// About how many cells a merge visits to move the groups. `incoming` has the kind, name and shares of each cell in the
/// page.
pub(crate) fn cells_of_moves(stream: &Stream, cells: &Cells, incoming: &[(Kind, &[u8], &[u8])]) -> usize {
    let passed = |(kind, name, shares): &(Kind, &[u8], &[u8])| {
        let (Kind::Stream, Part::Group(name)) = (kind, Part::of(name)?) else { return None };
        let theirs = Cell { shares: read_shares(shares).ok()?, ..Cell::default() }.acks().unwrap_or_default();
        let ours = cells.acks(name);
        let both = ours.clone().into_iter().fold(theirs, Acks::join);
        let ranges = newly_covered(&both, ours.filter(|ours| both.continues(ours)).as_ref());
        Some(ranges.into_iter().map(|(first, last)| stream.entries(first, last).len()).sum::<usize>())
    };
    incoming.iter().filter_map(passed).sum::<usize>() + stream.count_members(GROUPS) * incoming.len()
}
