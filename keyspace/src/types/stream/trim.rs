//! Trimming: which entries XADD and XTRIM remove.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;

use super::groups::{GROUPS, Group, Listed};
use super::id::Id;
use super::rdb::NodeSize;
use super::records::Records;
use super::value::Stream;
use crate::base::level::{self, Level};
use crate::base::settings::{Setting, Settings};
use crate::sequence::Sequence;

/// Which entries to remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Threshold {
    /// All but the last ones: this many stay.
    Length(u64),
    /// The entries with a lower id.
    Id(Id),
}

/// How a trim treats entries that consumer groups refer to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum References {
    /// KEEPREF: removed entries stay pending.
    Keep,
    /// DELREF: removed entries are no longer pending.
    Delete,
    /// ACKED: only entries that all groups have read and acknowledged are removed.
    Acknowledged,
}

/// The options of a trim.
#[derive(Clone, Copy, Debug)]
pub struct Trim {
    pub threshold: Threshold,
    /// With `~`: the limits to it.
    pub about: Option<About>,
    pub references: References,
}

/// What a trim has removed.
#[derive(Default)]
pub struct Trimmed {
    /// The entries.
    pub records: Vec<Sequence<Records>>,
    /// The ids that are no longer pending, with the names of their groups.
    pub pending: Vec<(Vec<u8>, Vec<Id>)>,
    /// The ids of the removed entries after the first remaining one, if the caller has asked for them.
    pub gaps: Vec<Id>,
}

/// `~` lets Redis keep entries that share a node with others that must stay. We have no such nodes, but a client sees
/// their size in the reply and in the length of the stream. So `~` computes where the nodes of Redis would end.
#[derive(Clone, Copy, Debug)]
pub struct About {
    /// Maximum number of entries to remove.
    pub limit: usize,
    /// Size of a full node.
    pub node: Node,
}

/// The limits of a node.
#[derive(Clone, Copy, Debug)]
pub struct Node {
    entries: u64,
    bytes: usize,
}

/// The most entries in a node. Redis has no limit here, but a node of more entries would hardly be trimmed.
const NODE_ENTRIES: usize = 10_000;
/// A trim of more entries measures only the last ones, and assumes that the nodes before them were full.
const MEASURED: usize = NODE_ENTRIES;

impl Node {
    pub fn new(settings: &Settings) -> Self {
        let positive = |setting| Some(settings.limit(setting)).filter(|limit| *limit > 0);
        Self {
            entries: positive(Setting::StreamNodeMaxEntries).unwrap_or(NODE_ENTRIES).min(NODE_ENTRIES) as u64,
            bytes: positive(Setting::StreamNodeMaxBytes).unwrap_or(usize::MAX),
        }
    }

    /// The number of nodes that Redis would need.
    pub fn count(&self, entries: usize) -> usize {
        entries.div_ceil(self.entries as usize)
    }

    /// The maximum number of entries that `~` removes without LIMIT: those of 100 nodes.
    pub fn default_limit(settings: &Settings) -> usize {
        match settings.limit(Setting::StreamNodeMaxEntries) {
            0 => 10_000,
            entries => entries.saturating_mul(100).min(1_000_000),
        }
    }
}

impl Stream {
    /// The number of entries beyond a threshold.
    pub(super) fn beyond(&self, threshold: Threshold) -> usize {
        match threshold {
            Threshold::Length(length) => self.len().saturating_sub(usize::try_from(length).unwrap_or(usize::MAX)),
            Threshold::Id(id) => id.previous().map_or(0, |last| self.entries(Id::MIN, last).len()),
        }
    }

    /// The positions of the entries that a trim removes, in ascending order. No range is empty.
    pub fn surplus(&self, trim: &Trim, level: Level) -> Vec<Range<usize>> {
        let beyond = self.beyond(trim.threshold);
        let count = match trim.about {
            Some(About { limit, node }) if beyond > 0 => match trim.references {
                _ if level < level::NEWER_OPTIONS => self.estimated_nodes(beyond.min(limit), node),
                References::Keep => self.whole_nodes(beyond.min(limit), node),
                // With these options, only LIMIT counts whole nodes.
                _ if beyond + node.entries as usize <= limit => beyond,
                _ => beyond.min(self.whole_nodes(limit, node)),
            },
            _ => beyond,
        };
        match (trim.references, trim.threshold) {
            _ if count == 0 => Vec::new(),
            (References::Acknowledged, Threshold::Length(_)) => self.acknowledged(self.len(), count),
            (References::Acknowledged, Threshold::Id(_)) => self.acknowledged(beyond, count),
            _ => std::iter::once(0..count).collect(),
        }
    }

    /// Removes what [`Stream::surplus`] has found. `with_gaps`: entries after the first remaining one count as deleted
    /// by XDEL.
    pub fn trim(&mut self, trim: &Trim, surplus: &[Range<usize>], with_gaps: bool) -> Trimmed {
        let mut trimmed = Trimmed::default();
        if trim.references == References::Delete
            && let Some(ids) = surplus.first().and_then(|range| self.first_ids(range.end))
        {
            let groups = self.members::<Group>(GROUPS).into_iter().map(|group| (group.number, group.name.to_vec()));
            for (group, name) in groups.collect::<Vec<_>>() {
                // As in Redis, entries that were deleted earlier stay pending.
                let pending = self.pending(group, ids.0, ids.1).map(|pending| pending.id);
                let pending: Vec<Id> = pending.filter(|id| self.entry(*id).is_some()).collect();
                pending.iter().for_each(|id| _ = self.acknowledge(group, *id));
                trimmed.pending.push((name, pending));
            }
        }
        if with_gaps {
            let inner = surplus.iter().filter(|range| range.start > 0);
            trimmed.gaps = inner.flat_map(|range| self.entries_at(range.clone())).map(|entry| entry.key.id).collect();
            let highest = &mut self.head_mut().max_deleted_id;
            *highest = trimmed.gaps.last().map_or(*highest, |last| *last.max(highest));
        }
        trimmed.records = surplus.iter().rev().map(|range| self.remove_entries(range.clone())).collect();
        if !surplus.is_empty() && trim.about.is_some() && trim.references == References::Keep {
            self.begin_node();
        }
        trimmed
    }

    /// The steps of work that a trim takes to measure entries, and to look at the consumer groups.
    pub fn steps_of_trim(&self, trim: &Trim) -> u64 {
        /// The steps to find or to remove a record.
        const LOOKUP: usize = 10;
        let beyond = self.beyond(trim.threshold);
        let count = trim.about.map_or(beyond, |about| beyond.min(about.limit));
        let measured = trim.about.map_or(0, |_| self.steps_of_entries(count.min(2 * MEASURED)));
        let Some((first, last)) = self.first_ids(count).filter(|_| trim.references != References::Keep) else {
            return measured;
        };
        let groups = self.members::<Group>(GROUPS);
        let pending = |last| groups.iter().map(|group| self.pending(group.number, first, last).len()).sum::<usize>();
        let visited = match (trim.references, pending(last)) {
            (References::Acknowledged, 0) => count,
            // Pending entries stay, so the search goes on after them.
            (References::Acknowledged, _) => count + LOOKUP * pending(Id::MAX),
            (_, pending) => 3 * LOOKUP * pending,
        };
        measured + (LOOKUP * groups.len() + visited) as u64
    }

    /// The number of the first entries that all groups have read and acknowledged; 0 without any group.
    pub(super) fn acknowledged_prefix(&self) -> usize {
        let first_needed = |group: &Listed<'_, Group>| {
            let unread = group.state.last_id.next().unwrap_or(Id::MAX);
            let pending = self.pending(group.number, self.first_id().unwrap_or_default(), Id::MAX).next();
            pending.map_or(unread, |pending| pending.id.min(unread))
        };
        let first = self.members::<Group>(GROUPS).iter().map(first_needed).min();
        first.map_or(0, |id| self.beyond(Threshold::Id(id)))
    }

    /// How many of the first `count` entries some group has not acknowledged.
    pub(super) fn unacknowledged_among(&self, count: usize) -> usize {
        count - self.acknowledged(count, count).iter().map(ExactSizeIterator::len).sum::<usize>()
    }

    /// The lowest and the highest id of the first `count` entries.
    fn first_ids(&self, count: usize) -> Option<(Id, Id)> {
        let last = self.entries_at(count.checked_sub(1)?..count).next()?;
        Some((self.first_id()?, last.key.id))
    }

    /// The positions below `end` of the first `count` entries that all groups have read and acknowledged.
    fn acknowledged(&self, end: usize, count: usize) -> Vec<Range<usize>> {
        let groups = self.members::<Group>(GROUPS);
        let first = self.first_id().unwrap_or_default();
        let last_read = groups.iter().map(|group| group.state.last_id).min().unwrap_or(Id::MAX);
        // Merges the pending entries of all groups: the heap has the next one of each.
        let mut pending: Vec<_> = groups.iter().map(|group| self.pending(group.number, first, last_read)).collect();
        let mut next_of = |group: usize| Some(Reverse((pending[group].next()?.id, group)));
        let mut next: BinaryHeap<_> = (0..groups.len()).filter_map(&mut next_of).collect();
        let mut is_pending = |id: Id| {
            while let Some(&Reverse((lowest, group))) = next.peek() {
                if lowest >= id {
                    return lowest == id;
                }
                next.pop();
                next.extend(next_of(group));
            }
            false
        };
        let read = self.entries_at(0..end).map(|entry| entry.key.id).take_while(|id| *id <= last_read);
        let mut found: Vec<Range<usize>> = Vec::new();
        for (at, _) in read.enumerate().filter(|(_, id)| !is_pending(*id)).take(count) {
            match found.last_mut() {
                Some(last) if last.end == at => last.end += 1,
                _ => found.push(at..at + 1),
            }
        }
        found
    }

    /// The last end of a node among the first `most` entries. It is that of Redis, unless entries were removed from
    /// inside a node or the limits of nodes have changed.
    fn whole_nodes(&self, most: usize, node: Node) -> usize {
        if most >= self.len() {
            return self.len();
        }
        let (capacity, removed) = (node.entries as usize, (self.removed() % node.entries) as usize);
        let unmeasured = most.saturating_sub(MEASURED);
        let mut end = unmeasured.saturating_sub((unmeasured + removed) % capacity);
        let mut room = if end == 0 { capacity - removed } else { capacity };
        let mut size: Option<NodeSize<'_>> = None;
        for (at, entry) in (end..=most).zip(self.entries_at(end..most + 1)) {
            if room == 0 || size.as_ref().is_some_and(|size| size.with(entry) >= node.bytes) {
                (end, room, size) = (at, capacity, None);
            }
            size.get_or_insert_with(|| NodeSize::new(entry)).add(entry);
            room -= 1;
        }
        end
    }

    /// [`Stream::whole_nodes`] below [`level::NEWER_OPTIONS`]. Assumes that all nodes before were full.
    fn estimated_nodes(&self, most: usize, node: Node) -> usize {
        /// The overhead of an entry in a node of Redis: flags, id and number of fields.
        const ENTRY: usize = 9;
        if most == self.len() {
            return most;
        }
        let behind_end = (self.removed().wrapping_add(most as u64) % node.entries) as usize;
        let mut end = most.saturating_sub(behind_end);
        let mut bytes = 0;
        for (at, entry) in (end..=most).zip(self.entries_at(end..most + 1)) {
            let more = entry.names.len() + entry.values.len();
            if bytes + more >= node.bytes {
                (end, bytes) = (at, 0);
            }
            bytes += entry.values.len() + ENTRY;
        }
        end
    }
}
