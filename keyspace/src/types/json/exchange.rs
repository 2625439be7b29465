//! Documents in exports and at sites.

use quorate_json::{Document, Error, Node, Number, Text};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::value::JsonRef;
use crate::rdb::{Dump, Module};
use crate::types::cells::{Content, Kind};
use crate::types::exchange::{CellValue, Exchange, Target, VisitCell};
use crate::types::traits::NEVER;

/// Visits each value without children, with a hash of its path. Redis reorders members, and changes the last digits of
/// floats.
fn for_each_leaf(document: &Document<'_>, node: Node, path: u64, each: &mut dyn FnMut(&[&[u8]])) -> Result<(), Error> {
    match document.number(node)? {
        Some(Number::Float(float)) => each(&[&path.to_le_bytes(), &(float as f32).to_le_bytes(), &[]]),
        _ if !document.has_children(node) => each(&[&path.to_le_bytes(), document.scalar(node)?]),
        _ => {}
    }

    for (index, child) in (0_u64..).zip(document.children(node, 0)) {
        let (child, index) = (child?, index.to_be_bytes());
        let step = Some(document.name(child)).filter(|name| !name.is_empty()).unwrap_or(&index);
        for_each_leaf(document, child, xxh3_64_with_seed(step, path), each)?;
    }
    Ok(())
}

impl<'a> Exchange<'a> for JsonRef<'a> {
    fn export_type(&self, _: Target) -> u8 {
        Module::RDB_TYPE
    }

    fn export(&self, _: u8, _: u64, file: &mut Dump<'_>) {
        self.dump_body(file);
    }

    fn for_each_replicated(&self, each: &mut dyn FnMut(&[&[u8]])) {
        // Without a limit, it cannot fail.
        let _ = for_each_leaf(&Document::new(self, usize::MAX), Node::ROOT, 0, each);
    }

    fn cell_kind(&self) -> Option<Kind> {
        Some(Kind::Json)
    }

    fn cell_value(&self, _: &[u8], _: usize) -> Option<CellValue<'a>> {
        Some((self.whole(), NEVER))
    }

    fn for_each_cell(&self, each: VisitCell<'_>) {
        each(&[], Content::Visible, NEVER);
    }

    fn has_cell_above(&self, bytes: usize) -> bool {
        self.bytes() > bytes
    }
}
