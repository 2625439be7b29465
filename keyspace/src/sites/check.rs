//! Checks and inspection of shadows, for comparisons, tests and the simulator.

use std::ops::Range;

use super::value_of;
use crate::base::number::format_double;
use crate::item::{Item, NEVER};
use crate::state::sites::shadow::{element, kind_of};
use crate::state::sites::shadows::cells_of;
use crate::state::view::View;
use crate::trie::Keyed;
use crate::types::cells::{Cells, Kind, document, score_of};
use crate::types::stream::Stream;
use crate::types::stream::sites::Part;
use crate::types::value::Variant;

/// A visible key in a form that is equal at all sites.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contents {
    /// Its type.
    pub kind: Kind,
    /// The name, value and expiry of each element, in the order of the list or of the names. Strings and list elements
    /// have no name, members of a set have no value, and a score is text. `u64::MAX` stands for no expiry. A stream has
    /// its last id, its groups and its entries, with the names of their cells.
    pub elements: Vec<(Vec<u8>, Vec<u8>, u64)>,
    /// Its expiry, or `u64::MAX`.
    pub expiry: u64,
}

impl View {
    /// A key, even if it has expired. `None` if it is missing.
    pub fn contents(&self, db: u16, key: &[u8]) -> Option<Contents> {
        let item = self.dbs.get(usize::from(db))?.get(self.place(key))?;
        let (value, kind, mut elements) = (item.value(), kind_of(item.value())?, Vec::new());
        value.exchange().for_each_cell(&mut |name, _, end| {
            let (bytes, _) = element(value, name, elements.len()).unwrap_or_default();
            let shown =
                if kind == Kind::ZSet { format_double(score_of(&bytes) + 0.0).into() } else { bytes.into_owned() };
            elements.push((name.to_vec(), shown, end));
        });
        if let Some(stream) = Stream::from_ref(value) {
            elements.extend(stream.parts().map(|part| (part.name(), stream.describe(part), NEVER)));
        }
        elements.sort_by(|one, other| one.0.cmp(&other.0));
        Some(Contents { kind, elements, expiry: item.head().expire_at })
    }

    /// The kind and name of each cell of a key, and whether it is live.
    pub fn paths(&self, db: u16, key: &[u8]) -> Vec<(Kind, Vec<u8>, bool)> {
        let cells = cells_of(self.shadow(db, self.place(key)));
        let end = cells.end();
        let records = cells.records().iter().enumerate().filter(|(_, record)| !record.is_deletion());
        records.map(|(at, record)| (record.kind(), record.name.to_vec(), record.is_live() && at < end)).collect()
    }

    /// Checks that a key equals the value of its shadow, and that collection can find its tombstones.
    ///
    /// # Errors
    /// A description of the first difference.
    pub fn check_shadow(&self, db: u16, key: &[u8]) -> Result<(), String> {
        let place = self.place(key);
        let (item, shadow) = (self.dbs.get(usize::from(db)).and_then(|slots| slots.get(place)), self.shadow(db, place));
        let (cells, due) = (cells_of(shadow), shadow.map_or(NEVER, |shadow| shadow.head().expire_at));
        let fail = |what: &str| Err(format!("key {} of database {db}: {what}", key.escape_ascii()));
        let kind = cells.visible_kind();
        let may_lack_cells =
            self.shadow_state.unrecorded.is_some() || self.stored_event_rules().of_stream(db, key).is_some();
        if self.sites.is_none() || kind.is_none() && may_lack_cells {
            return Ok(());
        }
        check_cells(item, &cells, 0..cells.end()).or_else(|what| fail(&what))?;
        if let Some(stream) = item.and_then(|item| Stream::from_ref(item.value()))
            && stream.parts().skip(1).any(|part| cells.part(part).is_none())
        {
            return fail("its groups differ");
        }
        let mut field_ttls = cells.records().range(cells.positions(Kind::FieldExpiry));
        if field_ttls.any(|ttl| cells.find(Kind::Hash, &ttl.name).is_none())
            || due == NEVER && !cells.tombstones().is_empty()
        {
            return fail("collection cannot find a cell");
        }
        Ok(())
    }

    /// Runs [`View::check_shadow`] for all keys, and checks the number of tombstones.
    ///
    /// # Errors
    /// A description of the first difference.
    pub fn check_shadows(&self) -> Result<(), String> {
        let mut tombstones = 0;
        for ((visible, shadows), db) in self.dbs.iter().zip(&self.shadows).zip(0..) {
            let unshadowed = visible.iter().filter(|item| shadows.get(self.place(item.key())).is_none());
            unshadowed.chain(shadows.iter()).try_for_each(|item| self.check_shadow(db, item.key()))?;
            tombstones += shadows.iter().map(|shadow| cells_of(Some(shadow)).tombstones().len() as u64).sum::<u64>();
        }
        let counted = self.site_counts().tombstones;
        if tombstones == counted { Ok(()) } else { Err(format!("there are {tombstones} tombstones, not {counted}")) }
    }
}

/// Checks a key's type, expiry and size, and its elements for the cells at some positions.
pub(super) fn check_cells(item: Option<&Item>, cells: &Cells, positions: Range<usize>) -> Result<(), String> {
    let kind = cells.visible_kind();
    if item.map(|item| kind_of(item.value())) != kind.map(Some) {
        return Err(format!("its cells have the type {kind:?}"));
    }
    let expiry = |kind, name: &[u8]| cells.find_live(kind, name).map_or(NEVER, |record| record.cell().expiry(kind));
    if let Some((item, kind)) = item.zip(kind) {
        if item.head().expire_at != expiry(Kind::Expiry, &[]) {
            return Err("its expiry differs".into());
        }
        let elements = match Stream::from_ref(item.value()) {
            None if kind == Kind::Json => return check_document(item, cells, &positions),
            None if kind.is_whole() => 1,
            Some(stream) if stream.head().last_id != cells.last_id() => {
                return Err("its last id differs".into());
            }
            Some(stream) => stream.count_parts() + usize::from(cells.part(Part::LastId).is_some()),
            None => item.elements(),
        };
        if elements != cells.positions(kind).len() {
            return Err("its number of elements differs".into());
        }
    }
    for (index, record) in positions.clone().zip(cells.records().range(positions)) {
        let (cell, name) = (record.cell(), &record.name[..]);
        let is_omitted = cell.omits();
        let is_visible = record.is_live() && Some(record.kind()) == kind;
        if is_omitted && (!is_visible || cell.writes().count() > 1) {
            return Err("a cell omits bytes that are not visible".into());
        }
        if is_visible && (kind != Some(Kind::Stream) || matches!(Part::of(name), Some(Part::Entry(_)))) {
            let end = if kind == Some(Kind::Hash) { expiry(Kind::FieldExpiry, name) } else { NEVER };
            let shown = item.and_then(|item| element(item.value(), name, index)).filter(|shown| shown.1 == end);
            if !shown.is_some_and(|(bytes, _)| is_omitted || value_of(record.kind(), &cell) == Some(bytes.into())) {
                return Err(format!("the element {} differs", name.escape_ascii()));
            }
        }
    }
    Ok(())
}

/// Checks a whole document, if the positions begin with its first cell.
fn check_document(item: &Item, cells: &Cells, positions: &Range<usize>) -> Result<(), String> {
    if positions.start > 0 {
        return Ok(());
    }

    let nodes = cells.nodes();
    let is_right = if nodes.values().any(|cell| cell.omits()) {
        nodes.iter().all(|(name, cell)| name.is_empty() && cell.writes().count() == 1 && !cell.has_increments())
    } else {
        element(item.value(), &[], 0).is_some_and(|(text, _)| *text == document::render(&nodes))
    };
    if is_right { Ok(()) } else { Err("its document differs".into()) }
}
