//! Sets in exports and at sites.

use std::ops::Range;

use super::member::Member;
use super::value::SetRef;
use crate::base::number::parse_int;
use crate::rdb::{Dump, Text};
use crate::types::cells::{Content, Kind};
use crate::types::exchange::{CellValue, Exchange, Target, VisitCell};
use crate::types::traits::NEVER;

impl<'a> Exchange<'a> for SetRef<'a> {
    fn export_type(&self, _: Target) -> u8 {
        2
    }

    fn export(&self, _: u8, _: u64, file: &mut Dump<'_>) {
        file.length(self.len());
        self.iter().for_each(|member| file.string(&member));
    }

    fn cell_kind(&self) -> Option<Kind> {
        Some(Kind::Set)
    }

    fn cell_value(&self, name: &[u8], _: usize) -> Option<CellValue<'a>> {
        self.contains(name).then(|| (Vec::new().into(), NEVER))
    }

    fn for_each_cell(&self, each: VisitCell<'_>) {
        self.iter().for_each(|member| each(&member, Content::Bytes(Vec::new()), NEVER));
    }

    fn sortable(&self, positions: Range<usize>) -> Option<Vec<Text<'a>>> {
        let text = |member| match member {
            Member::Bytes(bytes) => Text::new(bytes),
            Member::Int { .. } => Text::Int(parse_int(&member).unwrap_or_default()),
        };
        Some(self.iter().skip(positions.start).take(positions.len()).map(text).collect())
    }
}
