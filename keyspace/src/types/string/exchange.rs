//! Strings in exports and at sites.

use super::rope::Str;
use super::value::RDB_TYPE;
use crate::rdb::Dump;
use crate::types::cells::{Content, Kind};
use crate::types::exchange::{CellValue, Exchange, Target, VisitCell};
use crate::types::traits::NEVER;

impl<'a> Exchange<'a> for Str<'a> {
    fn export_type(&self, _: Target) -> u8 {
        RDB_TYPE
    }

    fn export(&self, _: u8, _: u64, file: &mut Dump<'_>) {
        self.dump_bytes(file);
    }

    fn for_each_replicated(&self, each: &mut dyn FnMut(&[&[u8]])) {
        let whole = self.whole();
        match whole.split_at_checked(16) {
            // A HyperLogLog, without its cached cardinality.
            Some((head, registers)) if head.starts_with(b"HYLL") => each(&[&head[..8], registers]),
            _ => each(&[&whole]),
        }
    }

    fn cell_kind(&self) -> Option<Kind> {
        Some(Kind::String)
    }

    fn cell_value(&self, _: &[u8], _: usize) -> Option<CellValue<'a>> {
        Some((self.whole(), NEVER))
    }

    fn for_each_cell(&self, each: VisitCell<'_>) {
        each(&[], self.flat().map_or(Content::Visible, |bytes| Content::of_visible(Kind::String, bytes)), NEVER);
    }

    fn has_cell_above(&self, bytes: usize) -> bool {
        self.len() > bytes
    }
}
