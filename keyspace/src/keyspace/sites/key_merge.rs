//! The merge of one key's cells, before anything has changed.

use std::collections::BTreeMap;

use crate::base::level::Level;
use crate::item::{Item, NEVER};
use crate::sites::page::{Head, Version};
use crate::sites::value_of;
use crate::state::sites::shadow::{Difference, complete_cell, element};
use crate::types::cells::document::prefer_expanded;
use crate::types::cells::ttl::{Side, TtlMerge, cancel_known, cancel_unknown};
use crate::types::cells::{Author, Cell, Cells, Kind, Share, join_at};
use crate::types::stream::commands::merge::FormerGroups;
use crate::types::stream::sites::Part;

/// A cell with all its bytes.
pub(super) struct Merged {
    pub(super) cell: Cell,
    was_live: bool,
    /// Its index in a list before the merge.
    index: usize,
}

/// See the module's documentation.
pub(super) struct KeyMerge {
    pub(super) cells: Cells,
    pub(super) visible: Option<Item>,
    /// The cells to store: those that have changed, and those that the visible key gains or loses.
    pub(super) merged: BTreeMap<(Kind, Vec<u8>), Merged>,
    pub(super) conflicts: u64,
    /// Whether a write or an increment has arrived, or was cancelled.
    pub(super) has_news: bool,
    /// The text of a JSON document whose cells have paths.
    pub(super) document: Option<Vec<u8>>,
    /// This site, with the revision that the changed cells get.
    pub(super) author: Author,
    sender: u16,
    level: Level,
}

impl KeyMerge {
    pub(super) fn new(cells: Cells, visible: Option<Item>, author: Author, sender: u16, level: Level) -> Self {
        let merged = BTreeMap::new();
        Self { cells, visible, merged, conflicts: 0, has_news: false, document: None, author, sender, level }
    }

    fn load(&self, kind: Kind, name: &[u8]) -> Merged {
        let (cell, index) = complete_cell(&self.cells, self.visible.as_ref(), kind, name);
        Merged { was_live: cell.is_live(), cell, index }
    }

    /// Joins a cell with the shares of the page. `has_seen`: this site has had a share before.
    pub(super) fn join(&mut self, kind: Kind, name: &[u8], theirs: &[Share], has_seen: impl Fn(&Share) -> bool) {
        let (revision, sender) = (self.author.revision, self.sender);
        let path = (kind, name.to_vec());
        let earlier = self.merged.remove(&path);
        let was_merged = earlier.is_some();
        let mut ours = earlier.unwrap_or_else(|| self.load(kind, name));
        // A collected tombstone would circulate forever if it were stored again.
        let was_collected =
            ours.cell.shares.is_empty() && theirs.iter().all(|share| !share.is_live() && has_seen(share));
        let mut shares = join_at(self.level, &ours.cell.shares, theirs);
        if kind == Kind::Json {
            prefer_expanded(&mut shares, theirs);
        }
        // A cell that does not change keeps its revision, which ends relaying.
        let has_changed = !was_collected && shares != ours.cell.shares;
        if has_changed {
            let cell = Cell { source: if shares == theirs { sender } else { 0 }, shares, changed: revision };
            let is_combined = kind == Kind::Stream && !matches!(Part::of(name), Some(Part::Entry(_)));
            let is_conflict =
                kind.has_conflicts() && !is_combined && cell.writes().count() > ours.cell.writes().count().max(1);
            self.conflicts += u64::from(is_conflict);
            self.has_news = self.has_news || !cell.has_live_parts_of(&ours.cell);
            ours.cell = cell;
        }
        if has_changed || was_merged {
            self.merged.insert(path, ours);
        }
    }

    /// The present result for a path.
    pub(super) fn current(&self, kind: Kind, name: &[u8]) -> Cell {
        self.merged
            .get(&(kind, name.to_vec()))
            .map_or_else(|| self.cells.cell(kind, name), |merged| merged.cell.clone())
    }

    /// Changes the result for a path, as a local write would.
    pub(super) fn correct(&mut self, kind: Kind, name: &[u8], change: impl FnOnce(&mut Vec<Share>)) {
        let (path, revision) = ((kind, name.to_vec()), self.author.revision);
        let mut shares =
            self.merged.get(&path).map_or_else(|| self.load(kind, name).cell.shares, |of| of.cell.shares.clone());
        let before = shares.clone();
        change(&mut shares);

        if shares != before {
            let old = self.merged.remove(&path).unwrap_or_else(|| self.load(kind, name));
            self.merged.insert(path, Merged { cell: Cell { shares, changed: revision, source: 0 }, ..old });
        }
    }

    /// Cancels what a page has brought of a cell.
    pub(super) fn reject(&mut self, kind: Kind, name: &[u8]) {
        let known = self.cells.cell(kind, name).shares;
        self.correct(kind, name, |shares| cancel_unknown(shares, &known));
    }

    /// Corrects the TTL of the key.
    pub(super) fn correct_ttl(&mut self, mut ttls: TtlMerge) {
        let has_data = !self.live_kinds().is_empty();
        // The data of a late write can follow its trace in another page.
        if !has_data && !ttls.has_late_write() {
            return;
        }

        if has_data {
            ttls.keep_surviving(self.author);
        }
        ttls.keep_late_write(self.author);
        self.correct(Kind::Expiry, &[], |shares| *shares = ttls.joined.shares);
    }

    /// Corrects a field and its TTL. These are all their shares at the sender of the page with this head.
    pub(super) fn correct_field(&mut self, name: &[u8], [field, ttl]: [Cell; 2], head: &Head) {
        let ours = self.cells.cell(Kind::Hash, name);
        let our_ttl = self.cells.cell(Kind::FieldExpiry, name);
        if !our_ttl.is_live() && !ttl.is_live() {
            return;
        }
        let our_side = Side::of_field(&ours, our_ttl, self.author.now_ms);
        let mut ttls = TtlMerge::new(Kind::FieldExpiry, our_side, Side::of_field(&field, ttl, head.time_ms));
        ttls.add_implied(&ours.shares, &field.shares);
        if head.version >= Version::Three {
            ttls.find_late_increment(&ours.shares, &field.shares, &self.current(Kind::Hash, name).shares);
        }

        // Setting a field cancels the old value that both sides had. A late increment leaves that to the merge.
        let has_old_value = ttls.has_write_after_expiry();
        if has_old_value && ttls.has_ours_lapsed() {
            self.correct(Kind::Hash, name, |shares| cancel_known(shares, ours));
        } else if has_old_value && ttls.has_theirs_lapsed() {
            self.correct(Kind::Hash, name, |shares| cancel_known(shares, field));
        } else if ttls.has_ours_lapsed() {
            self.correct(Kind::Hash, name, |shares| cancel_unknown(shares, &field.shares));
        } else if ttls.has_theirs_lapsed() {
            self.reject(Kind::Hash, name);
        }

        let merged = self.current(Kind::Hash, name);
        if merged.is_live() {
            ttls.drop_implied(&merged.shares);
            ttls.keep_surviving(self.author);
            ttls.keep_late_write(self.author);
            self.correct(Kind::FieldExpiry, name, |shares| *shares = ttls.joined.shares);
        }
    }

    /// The types that have live cells after the merge.
    fn live_kinds(&self) -> Vec<Kind> {
        let is_live = |kind: &Kind| {
            let count = |test: fn(&Merged) -> bool| self.of_kind(*kind).filter(|(_, merged)| test(merged)).count();
            let (now, before) = (count(|merged| merged.cell.is_live()), count(|merged| merged.was_live));
            now > before || self.cells.has_kind(*kind) && self.cells.positions(*kind).len() + now > before
        };
        Kind::DATA.into_iter().filter(is_live).collect()
    }

    pub(super) fn of_kind(&self, kind: Kind) -> impl Iterator<Item = (&[u8], &Merged)> {
        let rest = self.merged.range((kind, Vec::new())..);
        rest.take_while(move |((other, _), _)| *other == kind).map(|((_, name), merged)| (name.as_slice(), merged))
    }

    /// Adds cells that have not changed.
    pub(super) fn include(&mut self, kind: Kind, names: Vec<Vec<u8>>) {
        for path in names.into_iter().map(|name| (kind, name)) {
            if !self.merged.contains_key(&path) {
                let merged = self.load(kind, &path.1);
                self.merged.insert(path, merged);
            }
        }
    }

    /// Returns the type that is visible after the merge, and includes the cells whose visible elements may change.
    pub(super) fn settle(&mut self) -> Option<Kind> {
        let live = self.live_kinds();
        let types_before =
            if live.len() > 1 { Kind::DATA.into_iter().filter(|kind| self.cells.has_kind(*kind)).count() } else { 1 };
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

    pub(super) fn expiry(&self, kind: Kind, name: &[u8]) -> u64 {
        match self.merged.get(&(kind, name.to_vec())) {
            Some(merged) => merged.cell.expiry(kind),
            None => self.cells.find_live(kind, name).map_or(NEVER, |record| record.cell().expiry(kind)),
        }
    }

    pub(super) fn former_groups(&self) -> FormerGroups {
        let former = |(name, _)| match Part::of(name)? {
            Part::Group(name) => Some((name.to_vec(), self.cells.acks(name))),
            Part::LastId | Part::Entry(_) => None,
        };
        self.of_kind(Kind::Stream).filter_map(former).collect()
    }

    /// What the visible key must change, in the order of the names. If it has another type, it is removed first.
    pub(super) fn differences(&self, kind: Kind) -> Vec<Difference> {
        if kind == Kind::Json {
            return Vec::from_iter(self.document_difference());
        }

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
