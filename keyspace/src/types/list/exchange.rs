//! Lists in exports and at sites.

use std::ops::Range;

use super::value::ListRef;
use crate::base::number::INT_LEN;
use crate::rdb::{Dump, Text};
use crate::types::cells::{Content, Kind};
use crate::types::exchange::{CellValue, Exchange, Target, VisitCell};
use crate::types::traits::NEVER;

impl<'a> Exchange<'a> for ListRef<'a> {
    fn export_type(&self, _: Target) -> u8 {
        1
    }

    fn export(&self, _: u8, _: u64, file: &mut Dump<'_>) {
        file.length(self.len());
        self.range(..).for_each(|element| file.string(&element.bytes(&mut [0; INT_LEN])));
    }

    fn cell_kind(&self) -> Option<Kind> {
        Some(Kind::List)
    }

    fn cell_value(&self, _: &[u8], index: usize) -> Option<CellValue<'a>> {
        Some((self.get(index)?.to_vec().into(), NEVER))
    }

    fn for_each_cell(&self, each: VisitCell<'_>) {
        (0..self.len()).for_each(|_| each(&[], Content::Visible, NEVER));
    }

    fn sortable(&self, positions: Range<usize>) -> Option<Vec<Text<'a>>> {
        Some(self.range(positions).collect())
    }
}
