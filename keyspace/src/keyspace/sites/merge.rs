//! Merges the pages of other sites: joins their cells with the shadows, and changes the visible keys to match.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::buckets::BUCKET_SLOTS;
use crate::base::ceiling::Ceiling;
use crate::base::error::CmdError;
use crate::base::{level, mutant};
use crate::item::Item;
use crate::keyspace::sites::key_merge::{KeyMerge, Merged};
use crate::keyspace::sites::show::{show, show_expiry, show_removal, show_stream};
use crate::sites::page::{Head, NO_SITES, OpenPage, PageKey, Version, rolled_back};
use crate::sites::{Cursor, Progress, Reply, Sites};
use crate::state::db::Place;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::sites::peers::indexes;
use crate::state::sites::shadows::cells_of;
use crate::types::cells::ttl::{Side, TtlMerge};
use crate::types::cells::{Author, Cell, Kind, Share, read_shares};

const NO_ROOM: CmdError = CmdError::fixed(
    "OOM the page would grow the data far beyond the tenant's quota or maxmemory; nothing was changed. Give the receiving \
     site the same limit as the others",
);

impl KeyspaceState {
    pub(super) fn merge_page(&mut self, page: &[u8], has_memory: bool) -> Result<Reply, CmdError> {
        let OpenPage { sender, head, keys } = self.open_page(page, self.revision)?;
        let mut sites = self.sites.clone().ok_or(NO_SITES)?;
        let cursors = sites.cursors(sender).ok_or(NO_SITES)?;
        let revisions = cursors.map(|cursor| cursor.revision);
        let fits = |bucket: usize| {
            let has_gap = head.rows[bucket][0] > revisions[bucket] && !mutant!(GapAccepted);
            // An older page may hold cells whose tombstones were collected.
            let is_stale = head.revision < revisions[bucket] && !mutant!(StalePageAccepted);
            !has_gap && !is_stale
        };
        let owned = self.layout.buckets;
        let is_for_this_shard = head.buckets & !owned == 0 && head.elsewhere == u64::from(owned.count_zeros());
        if head.is_probe() || !is_for_this_shard || !indexes(head.buckets).all(fits) {
            let version = head.offer().min(Version::at(self.level));
            return Ok(Reply::Resume(Progress::of(owned, revisions).with_version(version).into()));
        }
        let has_lost = |bucket: usize| head.revision > revisions[bucket] && head.rows[bucket][1] < cursors[bucket].ack;
        if self.level >= level::SITES_V2 && indexes(head.buckets).any(has_lost) {
            return Err(rolled_back(sender));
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
        for key in &keys {
            self.prepare_key(key.db, key.key);
            self.merge_key(&sites, sender, &head, key, has_horizon);
        }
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
            if !head.is_joining {
                changed.uncopied &= !head.buckets;
            }
            self.view.sites = Some(sites);
        }
        Ok(Reply::Done)
    }

    /// Prepares the merge of a key's TTL. Removes the key if it had expired before the sender has created or written
    /// its own.
    fn begin_ttl_merge(&mut self, place: Place<'_>, head: &Head, incoming: &PageKey<'_>) -> TtlMerge {
        let ttl = cells_of(self.shadow(incoming.db, place)).cell(Kind::Expiry, &[]);
        let data_ends_ms = self.dbs[usize::from(incoming.db)].get(place).map(Item::last_element_expiry);
        let ours = Side::new(ttl, data_ends_ms, self.now_ms);
        let ttl = incoming.cells.iter().find(|(kind, ..)| *kind == Kind::Expiry).map(|(.., shares)| cell_of(shares));
        let theirs = Side::new(ttl.unwrap_or_default(), incoming.data_ends_ms, head.time_ms);

        let mut ttls = TtlMerge::new(Kind::Expiry, ours, theirs);
        // An older sender cancels no traces, so they would also override the deadlines that it has set knowingly.
        if head.version >= Version::Three {
            ttls.find_late_write();
        }

        if ttls.has_ours_lapsed() {
            self.revision += 1;
            self.remove_expired(incoming.db, place);
            ttls.note_our_removal();
        }
        ttls
    }

    fn merge_key(&mut self, sites: &Sites, sender: u16, head: &Head, incoming: &PageKey<'_>, has_horizon: bool) {
        let (db, place) = (incoming.db, self.place(incoming.key));
        let ttls = (head.version >= Version::Two).then(|| self.begin_ttl_merge(place, head, incoming));

        let has_seen = |share: &Share| match sites.cursors(share.site) {
            _ if mutant!(TombstonesAlwaysStored) => false,
            Some(cursors) => share.revision() <= cursors[usize::from(place.slot / BUCKET_SLOTS)].revision,
            // Once there is a horizon, no peer accepts pages of a removed site any more.
            None => share.site == sites.own() || has_horizon,
        };
        let (cells, visible) = (cells_of(self.shadow(db, place)), self.dbs[usize::from(db)].get(place).cloned());
        // The change of the visible key below takes the next revision.
        let author = Author { site: sites.own(), revision: self.revision + 1, now_ms: self.now_ms };
        let mut merge = KeyMerge::new(cells, visible, author, sender, self.level);
        for (kind, name, shares) in &incoming.cells {
            merge.join(*kind, name, &cell_of(shares).shares, has_seen);
        }

        if let Some(ttls) = ttls.filter(|_| merge.has_news) {
            correct_ttls(&mut merge, ttls, head, incoming);
        }
        if !merge.merged.is_empty() {
            self.apply_merge(db, place, merge);
        }
    }

    /// Stores the merged cells, and changes the visible key to match.
    fn apply_merge(&mut self, db: u16, place: Place<'_>, mut merge: KeyMerge) {
        let key = place.key;
        let (old_kind, kind, expiry) = (merge.cells.visible_kind(), merge.settle(), merge.expiry(Kind::Expiry, &[]));
        let differences = kind.map(|kind| merge.differences(kind)).unwrap_or_default();
        let former_groups = (kind == Some(Kind::Stream)).then(|| merge.former_groups());
        let KeyMerge { cells, visible, merged, conflicts, .. } = merge;
        let now_ms = if self.level >= level::SITES_V2 { self.now_ms } else { 0 };
        let has_expired = old_kind != kind && visible.as_ref().is_some_and(|item| item.is_expired(now_ms));
        drop((cells, visible));

        self.changed = false;
        self.without_touches(db, |cx| {
            if has_expired {
                // Another site has removed it first.
                cx.remove_as_expired(key);
            } else if old_kind != kind {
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

fn cell_of(shares: &[u8]) -> Cell {
    Cell { shares: read_shares(shares).expect("invariant: the page is valid"), ..Cell::default() }
}

/// Applies the [rules for TTLs](crate::types::cells::ttl) to the joined cells.
fn correct_ttls(merge: &mut KeyMerge, mut ttls: TtlMerge, head: &Head, incoming: &PageKey<'_>) {
    let has_lapsed = ttls.has_theirs_lapsed();
    if has_lapsed {
        ttls.theirs.data_ends_ms = None;
        let data = incoming.cells.iter().filter(|(kind, ..)| *kind < Kind::Expiry);
        data.for_each(|(kind, name, _)| merge.reject(*kind, name));
    }

    let is_of_field = |(kind, name, _): &&(Kind, &[u8], &[u8])| {
        matches!(kind, Kind::Hash | Kind::FieldExpiry) && !incoming.partial.contains(name)
    };
    let has_ttls =
        || incoming.cells.iter().any(|(kind, ..)| *kind == Kind::FieldExpiry) || merge.cells.has_field_ttls();
    if incoming.cells.iter().any(|cell| is_of_field(&cell)) && has_ttls() {
        let mut fields = BTreeMap::<&[u8], [Cell; 2]>::new();
        for (kind, name, shares) in incoming.cells.iter().filter(is_of_field) {
            fields.entry(name).or_default()[usize::from(*kind == Kind::FieldExpiry)] = cell_of(shares);
        }
        for (name, [mut field, ttl]) in fields {
            if has_lapsed {
                field.cancel(0);
            }
            merge.correct_field(name, [field, ttl], head);
        }
    }

    merge.correct_ttl(ttls);
}
