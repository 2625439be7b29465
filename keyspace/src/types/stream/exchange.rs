//! Streams in exports and at sites.

use super::sites::Part;
use super::value::Stream;
use crate::rdb::Dump;
use crate::types::cells::Kind;
use crate::types::exchange::{CellValue, Exchange, Target, has_part_above};
use crate::types::traits::{NEVER, ValueType};

impl<'a> Exchange<'a> for &'a Stream {
    fn export_type(&self, target: Target) -> u8 {
        if target == Target::Redis6 { 15 } else { 19 }
    }

    fn export(&self, rdb_type: u8, _: u64, file: &mut Dump<'_>) {
        self.dump_body(rdb_type, file);
    }

    fn for_each_replicated(&self, each: &mut dyn FnMut(&[&[u8]])) {
        self.for_each_element(each);
        self.for_each_replicated_fact(each);
    }

    fn cell_kind(&self) -> Option<Kind> {
        Some(Kind::Stream)
    }

    fn cell_value(&self, name: &[u8], _: usize) -> Option<CellValue<'a>> {
        let Part::Entry(id) = Part::of(name)? else { return None };
        Some((self.entry_value(id)?.into(), NEVER))
    }

    fn has_cell_above(&self, bytes: usize) -> bool {
        self.parts().any(|part| matches!(part, Part::Group(name) if name.len() > bytes)) || has_part_above(self, bytes)
    }
}
