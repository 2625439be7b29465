//! Sorted sets in exports and at sites.

use std::ops::Range;

use super::value::ZSetRef;
use crate::base::number::format_double;
use crate::rdb::{Dump, Text};
use crate::types::cells::{Content, Kind, score_bytes};
use crate::types::exchange::{CellValue, Exchange, Target, VisitCell};
use crate::types::traits::NEVER;

impl<'a> Exchange<'a> for ZSetRef<'a> {
    fn export_type(&self, _: Target) -> u8 {
        3
    }

    fn export(&self, _: u8, _: u64, file: &mut Dump<'_>) {
        file.length(self.len());
        for (member, score) in self.iter() {
            file.string(member);
            let text = if score.is_finite() { format_double(score) } else { String::new() };
            file.byte(if score.is_finite() { text.len() as u8 } else { 254 + u8::from(score < 0.0) });
            file.raw(text.as_bytes());
        }
    }

    fn cell_kind(&self) -> Option<Kind> {
        Some(Kind::ZSet)
    }

    fn cell_value(&self, name: &[u8], _: usize) -> Option<CellValue<'a>> {
        Some((score_bytes(self.get(name)?).into(), NEVER))
    }

    fn for_each_cell(&self, each: VisitCell<'_>) {
        self.iter().for_each(|(member, score)| each(member, Content::Bytes(score_bytes(score)), NEVER));
    }

    fn sortable(&self, positions: Range<usize>) -> Option<Vec<Text<'a>>> {
        Some(self.range(positions).map(|(member, _)| Text::new(member)).collect())
    }
}
