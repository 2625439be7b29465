//! Merges the pages of other sites: joins their cells with the shadows, and changes the visible keys to match.

use std::collections::BTreeMap;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::base::buckets::BUCKET_SLOTS;
use crate::base::ceiling::Ceiling;
use crate::base::error::CmdError;
use crate::base::{level, mutant};
use crate::item::Item;
use crate::keyspace::sites::document_merge::Resolution;
use crate::keyspace::sites::key_merge::{KeyMerge, Merged};
use crate::keyspace::sites::show::{show, show_expiry, show_removal, show_stream};
use crate::sites::page::{Head, NO_SITES, OpenPage, PageKey, Version, checksum_of, rolled_back};
use crate::sites::{Cursor, Progress, Reply, Sites};
use crate::state::db::Place;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::sites::held::{ChainId, PartId};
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
        let cursors = *sites.cursors(sender).ok_or(NO_SITES)?;
        let revisions = cursors.map(|cursor| cursor.revision);
        let fits = |bucket: usize| {
            let has_gap = head.rows[bucket][0] > revisions[bucket] && !mutant!(GapAccepted);
            // An older page may hold cells whose tombstones were collected.
            let is_stale = head.revision < revisions[bucket] && !mutant!(StalePageAccepted);
            !has_gap && !is_stale
        };
        let owned = self.layout.buckets;
        let is_for_this_shard = head.buckets & !owned == 0 && head.elsewhere == u64::from(owned.count_zeros());
        let version = head.offer().min(Version::at(self.level));
        self.note_paths_of_peer(&mut sites, sender, &head);
        let resume = || Ok(Reply::Resume(Progress::of(owned, revisions).with_version(version).into()));
        if head.is_probe() && !has_memory {
            // The member accepts no page that could end a chain, so nothing else would free this memory.
            self.drop_parts(|chain, _| chain.sender == sender);
        }
        if head.is_probe() || !is_for_this_shard || !indexes(head.buckets).all(fits) {
            return resume();
        }
        let has_lost = |bucket: usize| head.revision > revisions[bucket] && head.rows[bucket][1] < cursors[bucket].ack;
        if self.level >= level::SITES_V2 && indexes(head.buckets).any(has_lost) {
            return Err(rolled_back(sender));
        }

        let is_chained = head.is_part || head.follows.is_some();
        let chain = keys.first().filter(|_| is_chained).map(|key| self.chain_of(sender, key));
        let earlier_parts = match chain.zip(head.follows).map(|(chain, last)| self.held.up_to(chain, last)) {
            Some(Some(parts)) => parts,
            Some(None) => return resume(),
            None => Vec::new(),
        };

        let (bytes_before, held_before) = (self.key_bytes(), self.held.bytes);
        let full_bytes = &mut self.view.shadow_state.full_bytes;
        if has_memory || *full_bytes == 0 {
            *full_bytes = if has_memory { 0 } else { bytes_before };
        }
        // Only complete rounds let a full site expire keys, so it must hold the data of all sites for a while.
        // Each rejects writes at its own limit. One more share covers differences in their overhead.
        let shares = sites.peers().count() as u64 + 2;
        let most = if has_memory { u64::MAX } else { self.shadow_state.full_bytes.saturating_mul(shares) };
        let excess = |ceiling: Ceiling| ceiling.quota.saturating_mul(shares - 1).saturating_add(ceiling.spare());

        if let Some(chain) = chain.filter(|_| head.is_part) {
            // Parts have room of their own, because they may remove data, and must not keep other pages out.
            let part = PartId { index: head.follows.map_or(0, |last| last.index + 1), checksum: checksum_of(page) };
            let room = self.room.ceiling.map_or(u64::MAX, |ceiling| excess(ceiling).saturating_add(ceiling.quota));
            if self.held_bytes_besides(chain, part) + page.len() as u64 > room.min(most) {
                return Err(NO_ROOM);
            }
            self.hold_part(chain, part, page);
            self.merged_bytes += self.held.bytes.cast_signed() - held_before.cast_signed();
            return Ok(Reply::Done);
        }

        let start = self.effects.recorder.begin_atomic();
        if self.room.ceiling.is_some() || !has_memory {
            self.keep_changes();
        }
        let has_horizon = sites.horizon_ms(self.now_ms) > 0;
        if let Some(chain) = chain {
            earlier_parts.iter().for_each(|part| self.merge_part(&sites, chain, *part, has_horizon));
        }
        for key in &keys {
            self.prepare_key(key.db, key.key);
            self.merge_key(&sites, sender, &head, key, has_horizon);
        }
        let excess = self.room.ceiling.map_or(0, excess).saturating_add(held_before);
        let lacks_room = self.has_outgrown(0, excess) || self.key_bytes() > most.max(bytes_before);
        self.stop_keeping(!lacks_room);
        self.effects.recorder.end_atomic(start);
        if lacks_room {
            return Err(NO_ROOM);
        }

        if head.is_last {
            // Invariant: no part outlasts the cursor at which it has arrived, so none is stale when it is merged.
            self.drop_parts(|chain, _| chain.sender == sender && head.buckets >> chain.bucket & 1 == 1);
        } else if let Some(chain) = chain {
            self.empty_parts(chain, &earlier_parts);
        }
        self.merged_bytes +=
            (self.key_bytes() + self.held.bytes).cast_signed() - (bytes_before + held_before).cast_signed();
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
                changed.advance(sender, bucket, cursor, self.level);
            }
            if !head.is_joining {
                changed.uncopied &= !head.buckets;
            }
            self.view.sites = Some(sites);
        }
        Ok(Reply::Done)
    }

    /// Records whether a peer merges documents by path, if its page shows that.
    fn note_paths_of_peer(&mut self, sites: &mut Arc<Sites>, peer: u16, head: &Head) {
        let has_paths = self.level >= level::DOCUMENT_PATHS && head.version.max(head.offer()) >= Version::Five;
        // Only a probe states the sender's newest version.
        let is_certain = has_paths || head.revision == 0;
        if is_certain && has_paths != sites.peers_with_paths.contains(&peer) {
            let peers = &mut Arc::make_mut(sites).peers_with_paths;
            _ = if has_paths { peers.insert(peer) } else { peers.remove(&peer) };
            self.view.sites = Some(sites.clone());
        }
    }

    fn chain_of(&self, sender: u16, PageKey { db, key, .. }: &PageKey<'_>) -> ChainId {
        let bucket = (self.slot_of(key) / BUCKET_SLOTS) as u8;
        ChainId { sender, bucket, key_hash: xxh3_64_with_seed(key, (*db).into()) }
    }

    /// Merges a part like a page that has arrived only now.
    fn merge_part(&mut self, sites: &Sites, chain: ChainId, part: PartId, has_horizon: bool) {
        let Some(page) = self.held_page(chain, part) else { return };
        // The page was valid when it arrived, and a change of the list or of the buckets would have dropped it.
        let OpenPage { head, keys, .. } = self.open_page(&page, u64::MAX).expect("invariant: held parts stay valid");
        for key in &keys {
            self.prepare_key(key.db, key.key);
            self.merge_key(sites, chain.sender, &head, key, has_horizon);
        }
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
        // An event stream stays within its site, whatever the other sites keep under its name.
        if self.event_rules().of_stream(incoming.db, incoming.key).is_some() {
            return;
        }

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
        let is_chained = head.is_part || head.follows.is_some();
        for (kind, name, shares) in &incoming.cells {
            // This site may have seen such a write only within its parent. Then it has collected no tombstone of it.
            let may_be_new = *kind == Kind::Json && !name.is_empty() && (is_chained || merge.has_changed_document());
            merge.join(*kind, name, &cell_of(shares).shares, |share| !may_be_new && has_seen(share));
        }

        if let Some(ttls) = ttls.filter(|_| merge.has_news) {
            correct_ttls(&mut merge, ttls, head, incoming);
        }
        if merge.has_changed_document() || head.follows.is_some() && self.level >= level::DOCUMENT_PATHS {
            merge.resolve_document(match sites.merge_paths() {
                _ if head.is_part => Resolution::Later,
                true => Resolution::ByPath,
                false => Resolution::KeepWhole,
            });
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
        let KeyMerge { cells, visible, merged, conflicts, document, .. } = merge;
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
                if Some(cell_kind) == kind && document.is_none() {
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
