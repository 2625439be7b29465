//! The shadow databases of a tenant with sites. Each has the keys of its visible database, and their cells as values.
//!
//! The expiry of a shadow is no time, but the revision that must be stable before it has something to collect. So the
//! index of expiries finds tombstones.

use std::mem::take;

use crate::base::buckets::BUCKET_SLOTS;
use crate::base::mutant;
use crate::flash::store::WINDOW;
use crate::item::{Head, Item, NEVER};
use crate::state::db::{Database, Expiries, Place, Slots};
use crate::state::flash::scan::scan;
use crate::state::hidden::SHADOWS;
use crate::state::keyspace_state::KeyspaceState;
use crate::state::sites::peers::{ShadowState, Sites};
use crate::state::sites::shadow::{Difference, ELEMENT_BYTES, Rules, Shadow, element, why_unsupported};
use crate::state::sites::touches::{Touch, Touched};
use crate::state::view::View;
use crate::trie::Keyed;
use crate::types::cells::{Author, Cells};
use crate::types::traits::Collection;
use crate::types::value::Variant;

/// A copy of a shadow's cells. Drop it before the shadow changes, or that change copies what both share.
pub(crate) fn cells_of(shadow: Option<&Item>) -> Cells {
    shadow.and_then(|item| Cells::from_ref(item.value())).map(Cells::copy).unwrap_or_default()
}

impl View {
    /// The shadow of a key.
    pub(crate) fn shadow(&self, db: u16, place: Place<'_>) -> Option<&Item> {
        self.shadows.get(usize::from(db))?.get(place)
    }

    /// The visible items of a few keys, each with its database. It reads those on flash together, and caches none.
    pub(crate) fn visible_items<'k>(&self, keys: impl Iterator<Item = (u16, &'k [u8])>) -> Vec<Option<Item>> {
        let (mut items, mut candidates) = (Vec::with_capacity(keys.size_hint().0), Vec::new());
        for (nth, (db, key)) in keys.enumerate() {
            let (slots, place) = (&self.dbs[usize::from(db)], self.place(key));
            if slots.has_unloaded() {
                candidates.extend(slots.with_tag(place.slot, place.hash).map(|found| ((nth, key), found)));
                items.push(None);
            } else {
                items.push(slots.get(place).cloned());
            }
        }
        for ((nth, key), item) in scan(candidates.into_iter()) {
            if item.key() == key {
                items[nth] = Some(item.into_owned());
            }
        }
        items
    }
}

impl KeyspaceState {
    /// Whether writes are recorded as cells. A merge's writes are not, because they come from cells.
    #[inline]
    pub(crate) fn records_cells(&self) -> bool {
        self.view.sites.is_some() && !self.in_link
    }

    /// Write access to a shadow database, by the number of its visible one.
    pub(crate) fn shadow_database(&mut self, db: u16) -> Database<'_> {
        let slots = &mut self.view.shadows[usize::from(db)];
        let former = self.rollback.as_mut().map(|point| point.keys(SHADOWS + db, slots));
        Database { former, ..Database::plain(slots, &mut self.shadow_due[usize::from(db)]) }
    }

    /// Changes the cells of a key at the present revision. A shadow exists while it has cells.
    pub(crate) fn edit_shadow(&mut self, db: u16, place: Place<'_>, edit: impl FnOnce(&mut Shadow<'_>)) {
        let (revision, site) = (self.revision, self.sites.as_ref().map_or(0, |sites| sites.own()));
        let author = Author { site, revision, now_ms: self.now_ms };
        let (mut work, mut tombstones, mut is_empty, mut is_write) = (0, 0, false, false);
        let (hasher, sites, bucket) = (self.hasher, self.sites.clone(), usize::from(place.slot / BUCKET_SLOTS));
        let has_all_before =
            &|site, revision| sites.as_ref().is_some_and(|sites| sites.has_all(site, bucket, revision));
        let rules = Rules { hasher, level: self.level, is_copy: self.layout.buckets >> bucket & 1 == 0 };
        let run = |cells: &mut Cells, due: u64| {
            let mut shadow = Shadow::new(cells, author, rules, has_all_before);
            shadow.due = due;
            edit(&mut shadow);
            is_write = shadow.work > 0 && !shadow.is_upkeep && !mutant!(WriteNotAwaited);
            (work, tombstones, is_empty) = (shadow.work, shadow.tombstones, shadow.cells.records().is_empty());
            shadow.due.min(shadow.lone_expiry().unwrap_or(NEVER))
        };
        let mut database = self.shadow_database(db);
        database.upsert(place, revision, |found| {
            let Some(item) = found else {
                let mut cells = Cells::new(revision);
                let head = Head::new(place.key, revision, run(&mut cells, NEVER), 0, 0);
                return (!cells.records().is_empty()).then(|| Item::object(head, place.key, cells.into()));
            };
            item.edit_with_expiry(revision, |value, due| {
                run(Cells::from_mut(value).expect("invariant: shadows hold cells"), due)
            });
            None
        });
        if is_empty {
            database.remove(place, revision);
        }
        if is_write {
            database.slots.mark_bucket(place.slot, revision);
        } else {
            database.slots.mark_upkeep(place.slot, revision);
        }
        self.touches.work += work;
        let state = &mut self.view.shadow_state;
        if tombstones != 0 {
            let count = &mut state.tombstones_mut()[usize::from(place.slot / BUCKET_SLOTS)];
            *count = count.saturating_add_signed(tombstones);
        }
        if work > 0 {
            state.changed_at = revision;
        }
    }

    /// Turns a change of a visible key into cells. Returns what the key must change in turn.
    #[cold]
    pub(crate) fn record_key(&mut self, db: u16, place: Place<'_>, touched: &Touched) -> Option<Difference> {
        let item = self.dbs[usize::from(db)].get(place).cloned();
        self.record_item(db, place, item.as_ref(), touched)
    }

    /// Like [`Self::record_key`], for a caller that has the key's present item.
    pub(crate) fn record_item(
        &mut self,
        db: u16,
        place: Place<'_>,
        item: Option<&Item>,
        touched: &Touched,
    ) -> Option<Difference> {
        // An event stream stays within its site.
        if self.event_rules().of_stream(db, place.key).is_some() {
            return None;
        }

        let (may_be_unrecorded, mut difference) = (self.shadow_state.unrecorded.is_some(), None);
        if may_be_unrecorded && item.is_some_and(|item| self.gains_unsupported(db, item, touched)) {
            // Data from before the first site has moved, perhaps behind the cursor. The batches must find it.
            self.view.shadow_state.unrecorded = Some((0, 0));
        }
        self.edit_shadow(db, place, |shadow| difference = shadow.record(item, touched, may_be_unrecorded));
        difference
    }

    /// Whether a change gives cells to something that sites do not support. The work is proportional to those cells.
    fn gains_unsupported(&self, db: u16, item: &Item, touched: &Touched) -> bool {
        if touched.is_whole() || cells_of(self.shadow(db, self.place(item.key()))).visible_kind().is_none() {
            return why_unsupported(item).is_some();
        }
        // Other elements come from the arguments, which were checked.
        let is_large = |at| element(item.value(), &[], at).is_some_and(|(bytes, _)| bytes.len() > ELEMENT_BYTES);
        touched.touches.iter().any(|touch| match *touch {
            Touch::Splice { index, inserted, .. } => (index..index + inserted).any(is_large),
            _ => false,
        })
    }

    /// Records that a key was removed outside a handler.
    #[inline]
    pub(crate) fn record_removal(&mut self, db: u16, place: Place<'_>) {
        if self.records_cells() {
            self.record_key(db, place, &Touched::WHOLE);
        }
    }

    /// Records all keys of a database whose content was replaced.
    pub(crate) fn record_database(&mut self, db: u16) {
        if !self.records_cells() {
            return;
        }
        let (visible, shadows) = (self.dbs[usize::from(db)].clone(), self.shadows[usize::from(db)].clone());
        let mut rest = shadows.iter().peekable();
        while rest.peek().is_some() {
            let batch: Vec<&Item> = rest.by_ref().take(WINDOW).collect();
            let items = self.visible_items(batch.iter().map(|shadow| (db, shadow.key())));
            for (shadow, item) in batch.into_iter().zip(items) {
                self.touches.work += 1;
                if item.is_none() && cells_of(Some(shadow)).visible_kind().is_some() {
                    self.record_item(db, self.place(shadow.key()), None, &Touched::WHOLE);
                }
            }
        }
        for item in visible.scan() {
            self.record_item(db, self.place(item.key()), Some(&item), &Touched::WHOLE);
        }
    }

    /// About `limit` shadows that have something to collect, with the numbers of their databases.
    pub(crate) fn collectable(&self, limit: usize) -> Vec<(u16, &Item)> {
        let mut found = Vec::new();
        let Some(sites) = &self.sites else { return found };
        for ((slots, due), number) in self.shadows.iter().zip(&self.shadow_due).zip(SHADOWS..) {
            for due in due.up_to(|bucket| sites.stable(bucket)).take(limit.saturating_sub(found.len())) {
                found.extend(slots.due_items(due).map(|item| (number, item)));
            }
        }
        found
    }

    /// Collects the tombstones of a key up to the stable revision of its bucket.
    pub(crate) fn collect(&mut self, db: u16, key: &[u8]) {
        let place = self.place(key);
        if let Some(sites) = self.sites.as_ref().filter(|_| self.shadow(db, place).is_some()) {
            let stable = sites.stable(usize::from(place.slot / BUCKET_SLOTS));
            self.edit_shadow(db, place, |shadow| shadow.collect(stable));
        }
    }

    /// Makes this shard a part of a site. Its shadows must be empty.
    pub(crate) fn set_sites(&mut self, mut sites: Sites) {
        self.view.shadows.resize_with(self.view.dbs.len(), Slots::default);
        self.shadow_due.resize_with(self.view.dbs.len(), Expiries::default);
        sites.buckets = self.layout.buckets;
        self.view.sites = Some(sites.into());
    }

    /// Removes the sites and empties the shadows. These stay in the view, so that the next checkpoint removes their
    /// chunks.
    pub(crate) fn drop_sites(&mut self) {
        self.drop_parts(|_, _| true);
        for (slots, due) in self.view.shadows.iter_mut().zip(&mut self.shadow_due) {
            self.garbage.database(take(slots), take(due));
            slots.moved(self.view.revision);
        }
        (self.view.sites, self.view.shadow_state) = (None, ShadowState::default());
    }
}
