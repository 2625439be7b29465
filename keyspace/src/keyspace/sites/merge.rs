//! Merges the pages of other sites: joins their cells with the shadows, and changes the visible keys to match.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::buckets::BUCKET_SLOTS;
use crate::base::ceiling::Ceiling;
use crate::base::error::CmdError;
use crate::base::mutant;
use crate::item::{Item, NEVER};
use crate::keyspace::sites::show::{show, show_expiry, show_removal, show_stream};
use crate::sites::page::{NO_SITES, OpenPage, PageKey};
use crate::sites::{Cursor, Progress, Reply, Sites, value_of};
use crate::state::keyspace_state::KeyspaceState;
use crate::state::sites::peers::indexes;
use crate::state::sites::shadow::{Difference, complete_cell, element};
use crate::state::sites::shadows::cells_of;
use crate::types::cells::{Cell, Cells, Kind, Share, join, read_shares};
use crate::types::stream::commands::merge::FormerGroups;
use crate::types::stream::sites::Part;

const NO_ROOM: CmdError = CmdError::fixed(
    "OOM the page would grow the data far beyond the tenant's quota or maxmemory; nothing was changed. Give the receiving \
     site the same limit as the others",
);

/// A cell with all its bytes.
struct Merged {
    cell: Cell,
    was_live: bool,
    /// Its index in a list before the merge.
    index: usize,
}

/// The merge of one key, before anything has changed.
struct KeyMerge {
    cells: Cells,
    visible: Option<Item>,
    /// The cells to store: those that have changed, and those that the visible key gains or loses.
    merged: BTreeMap<(Kind, Vec<u8>), Merged>,
    conflicts: u64,
}

impl KeyMerge {
    fn load(&self, kind: Kind, name: &[u8]) -> Merged {
        let (cell, index) = complete_cell(&self.cells, self.visible.as_ref(), kind, name);
        Merged { was_live: cell.is_live(), cell, index }
    }

    /// Joins a cell with the shares of the page. `has_seen`: this site has had a share before.
    fn join(
        &mut self,
        kind: Kind,
        name: &[u8],
        theirs: &[Share],
        (revision, sender): (u64, u16),
        has_seen: impl Fn(&Share) -> bool,
    ) {
        let path = (kind, name.to_vec());
        let earlier = self.merged.remove(&path);
        let was_merged = earlier.is_some();
        let mut ours = earlier.unwrap_or_else(|| self.load(kind, name));
        // A collected tombstone would circulate forever if it were stored again.
        let was_collected =
            ours.cell.shares.is_empty() && theirs.iter().all(|share| !share.is_live() && has_seen(share));
        let shares = join(&ours.cell.shares, theirs);
        // A cell that does not change keeps its revision, which ends relaying.
        let has_changed = !was_collected && shares != ours.cell.shares;
        if has_changed {
            let cell = Cell { source: if shares == theirs { sender } else { 0 }, shares, changed: revision };
            let is_combined = kind == Kind::Stream && !matches!(Part::of(name), Some(Part::Entry(_)));
            let is_conflict =
                kind.has_conflicts() && !is_combined && cell.writes().count() > ours.cell.writes().count().max(1);
            self.conflicts += u64::from(is_conflict);
            ours.cell = cell;
        }
        if has_changed || was_merged {
            self.merged.insert(path, ours);
        }
    }

    fn of_kind(&self, kind: Kind) -> impl Iterator<Item = (&[u8], &Merged)> {
        let rest = self.merged.range((kind, Vec::new())..);
        rest.take_while(move |((other, _), _)| *other == kind).map(|((_, name), merged)| (name.as_slice(), merged))
    }

    /// Adds cells that have not changed.
    fn include(&mut self, kind: Kind, names: Vec<Vec<u8>>) {
        for path in names.into_iter().map(|name| (kind, name)) {
            if !self.merged.contains_key(&path) {
                let merged = self.load(kind, &path.1);
                self.merged.insert(path, merged);
            }
        }
    }

    /// Returns the type that is visible after the merge, and includes the cells whose visible elements may change.
    fn settle(&mut self) -> Option<Kind> {
        let before = Kind::DATA.map(|kind| self.cells.positions(kind));
        let is_live = |(kind, before): &(Kind, &std::ops::Range<usize>)| {
            let count = |test: fn(&Merged) -> bool| self.of_kind(*kind).filter(|(_, merged)| test(merged)).count();
            before.len() + count(|merged| merged.cell.is_live()) > count(|merged| merged.was_live)
        };
        let live: Vec<Kind> = Kind::DATA.into_iter().zip(&before).filter(is_live).map(|(kind, _)| kind).collect();
        let types_before = before.iter().filter(|positions| !positions.is_empty()).count();
        self.conflicts += u64::from(live.len() > types_before.max(1));
        let (old, new) = (self.cells.visible_kind(), live.first().copied());
        for kind in [old, new].into_iter().flatten().filter(|_| old != new) {
            let records = self.cells.records().range(self.cells.positions(kind));
            self.include(kind, records.map(|record| record.name.to_vec()).collect());
        }
        if new == Some(Kind::Hash) {
            let timed = self.of_kind(Kind::FieldExpiry).map(|(name, _)| name);
            let timed = timed.filter(|name| self.cells.find_live(Kind::Hash, name).is_some());
            self.include(Kind::Hash, timed.map(<[u8]>::to_vec).collect());
        }
        new
    }

    fn expiry(&self, kind: Kind, name: &[u8]) -> u64 {
        match self.merged.get(&(kind, name.to_vec())) {
            Some(merged) => merged.cell.expiry(kind),
            None => self.cells.find_live(kind, name).map_or(NEVER, |record| record.cell().expiry(kind)),
        }
    }

    fn former_groups(&self) -> FormerGroups {
        let former = |(name, _)| match Part::of(name)? {
            Part::Group(name) => Some((name.to_vec(), self.cells.acks(name))),
            Part::LastId | Part::Entry(_) => None,
        };
        self.of_kind(Kind::Stream).filter_map(former).collect()
    }

    /// What the visible key must change, in the order of the names. If it has another type, it is removed first.
    fn differences(&self, kind: Kind) -> Vec<Difference> {
        let visible = self.visible.as_ref().filter(|_| self.cells.visible_kind() == Some(kind));
        let difference = |(name, merged): (&[u8], &Merged)| {
            let old = visible.filter(|_| merged.was_live).and_then(|item| element(item.value(), name, merged.index));
            let end = if kind == Kind::Hash { self.expiry(Kind::FieldExpiry, name) } else { NEVER };
            let value = value_of(kind, &merged.cell);
            let is_same =
                old.as_ref().map(|(bytes, end)| (&bytes[..], *end)) == value.as_deref().map(|bytes| (bytes, end));
            (!is_same).then(|| Difference {
                name: name.to_vec(),
                value,
                end,
                index: if visible.is_some() { merged.index } else { 0 },
                exists: old.is_some(),
            })
        };
        self.of_kind(kind).filter_map(difference).collect()
    }
}

impl KeyspaceState {
    pub(super) fn merge_page(&mut self, page: &[u8], has_memory: bool) -> Result<Reply, CmdError> {
        let OpenPage { sender, head, keys } = self.open_page(page, self.revision)?;
        let mut sites = self.sites.clone().ok_or(NO_SITES)?;
        let revisions = sites.cursors(sender).ok_or(NO_SITES)?.map(|cursor| cursor.revision);
        let fits = |bucket: usize| {
            let has_gap = head.rows[bucket][0] > revisions[bucket] && !mutant!(GapAccepted);
            // An older page may hold cells whose tombstones were collected.
            let is_stale = head.revision < revisions[bucket] && !mutant!(StalePageAccepted);
            !has_gap && !is_stale
        };
        let owned = self.layout.buckets;
        let is_for_this_shard = head.buckets & !owned == 0 && head.elsewhere == u64::from(owned.count_zeros());
        if head.is_probe() || !is_for_this_shard || !indexes(head.buckets).all(fits) {
            return Ok(Reply::Resume(Progress::of(owned, revisions).into()));
        }
        let (start, bytes_before) = (self.effects.recorder.begin_atomic(), self.key_bytes());
        let full_bytes = &mut self.view.shadow_state.full_bytes;
        if has_memory || *full_bytes == 0 {
            *full_bytes = if has_memory { 0 } else { bytes_before };
        }
        if self.room.ceiling.is_some() || !has_memory {
            self.keep_changes();
        }
        let has_horizon = sites.horizon_ms(self.now_ms) > 0;
        keys.iter().for_each(|key| self.merge_key(&sites, sender, key, has_horizon));
        // Only complete rounds let a full site expire keys, so it must hold the data of all sites for a while.
        // Each rejects writes at its own limit. One more share covers differences in their overhead.
        let shares = sites.peers().count() as u64 + 2;
        let excess = |ceiling: Ceiling| ceiling.quota.saturating_mul(shares - 1).saturating_add(ceiling.spare());
        let excess = self.room.ceiling.map_or(0, excess);
        let most = self.shadow_state.full_bytes.saturating_mul(shares).max(bytes_before);
        let lacks_room = self.has_outgrown(0, excess) || !has_memory && self.key_bytes() > most;
        self.stop_keeping(!lacks_room);
        self.effects.recorder.end_atomic(start);
        if lacks_room {
            return Err(NO_ROOM);
        }
        self.merged_bytes += self.key_bytes().cast_signed() - bytes_before.cast_signed();
        if let Some(PageKey { db, key, .. }) = keys.first() {
            // WAITSITES needs a prompt ack, even if no cell has changed. That round has no keys, so it causes no other.
            let (slot, revision) = (self.slot_of(key), self.revision);
            self.view.shadows[usize::from(*db)].mark_upkeep(slot, revision);
            self.view.shadow_state.changed_at = revision;
        }
        if head.is_last {
            let changed = Arc::make_mut(&mut sites);
            for bucket in indexes(head.buckets) {
                let cursor = Cursor { revision: head.revision, ack: head.rows[bucket][1], time_ms: head.time_ms };
                changed.advance(sender, bucket, cursor);
            }
            self.view.sites = Some(sites);
        }
        Ok(Reply::Done)
    }

    fn merge_key(&mut self, sites: &Sites, sender: u16, incoming: &PageKey<'_>, has_horizon: bool) {
        let (db, key, place) = (incoming.db, incoming.key, self.place(incoming.key));
        let has_seen = |share: &Share| match sites.cursors(share.site) {
            _ if mutant!(TombstonesAlwaysStored) => false,
            Some(cursors) => share.revision() <= cursors[usize::from(place.slot / BUCKET_SLOTS)].revision,
            // Once there is a horizon, no peer accepts pages of a removed site any more.
            None => share.site == sites.own() || has_horizon,
        };
        let (cells, visible) = (cells_of(self.shadow(db, place)), self.dbs[usize::from(db)].get(place).cloned());
        let mut merge = KeyMerge { cells, visible, merged: BTreeMap::new(), conflicts: 0 };
        // The change of the visible key below takes the next revision.
        let new = (self.revision + 1, sender);
        for (kind, name, shares) in &incoming.cells {
            merge.join(*kind, name, &read_shares(shares).expect("invariant: the page is valid"), new, has_seen);
        }
        if merge.merged.is_empty() {
            return;
        }
        let (old_kind, kind, expiry) = (merge.cells.visible_kind(), merge.settle(), merge.expiry(Kind::Expiry, &[]));
        let differences = kind.map(|kind| merge.differences(kind)).unwrap_or_default();
        let former_groups = (kind == Some(Kind::Stream)).then(|| merge.former_groups());
        let KeyMerge { cells, visible, merged, conflicts } = merge;
        drop((cells, visible));

        self.changed = false;
        self.without_touches(db, |cx| {
            if old_kind != kind {
                show_removal(cx, key);
            }
            if let Some(kind) = kind.filter(|kind| *kind != Kind::Stream) {
                show(cx, key, kind, &differences.iter().collect::<Vec<_>>(), true);
                show_expiry(cx, key, expiry);
            }
        });
        self.view.shadow_state.conflicts += conflicts;
        self.edit_shadow(db, place, |shadow| {
            shadow.is_upkeep = true;
            for ((cell_kind, name), Merged { mut cell, .. }) in merged {
                if Some(cell_kind) == kind {
                    cell.omit(cell_kind);
                }
                // The cells of fields come before those of their TTLs.
                if cell_kind == Kind::FieldExpiry && cell.is_live() {
                    shadow.anchor_field(&name);
                }
                shadow.update(cell_kind, &name, |stored| *stored = cell);
            }
        });
        if let Some(former) = former_groups {
            let cells = cells_of(self.shadow(db, place));
            self.without_touches(db, |cx| {
                show_stream(cx, key, &cells, &differences, &former);
                show_expiry(cx, key, expiry);
            });
        }
        self.writes += u64::from(self.changed);
    }
}
