//! Hashes in exports and at sites.

use super::value::HashRef;
use crate::rdb::Dump;
use crate::types::cells::{Content, Kind};
use crate::types::exchange::{CellValue, Exchange, Target, VisitCell};
use crate::types::traits::{NEVER, ValueType};

/// RDB types: without TTLs of fields, and with those of Valkey and of Redis.
const PLAIN: u8 = 4;
const VALKEY: u8 = 22;
const REDIS: u8 = 24;

impl<'a> Exchange<'a> for HashRef<'a> {
    fn export_type(&self, target: Target) -> u8 {
        match target {
            Target::Redis if ValueType::next_expiry(self) != NEVER => REDIS,
            Target::Valkey if ValueType::next_expiry(self) != NEVER => VALKEY,
            _ => PLAIN,
        }
    }

    fn export(&self, rdb_type: u8, now_ms: u64, file: &mut Dump<'_>) {
        let first = ValueType::next_expiry(self);
        if rdb_type == REDIS {
            file.raw(&first.to_le_bytes());
        }

        let fields = self.iter().filter(|field| rdb_type != PLAIN || field.is_live(now_ms));
        file.length(if first == NEVER { HashRef::len(*self) } else { fields.clone().count() });
        for field in fields {
            if rdb_type == REDIS {
                file.length(if field.end == NEVER { 0 } else { (field.end - first) as usize + 1 });
            }
            file.string(field.name);
            file.string(field.value);
            if rdb_type == VALKEY {
                file.raw(&field.end.to_le_bytes());
            }
        }
    }

    fn cell_kind(&self) -> Option<Kind> {
        Some(Kind::Hash)
    }

    fn cell_value(&self, name: &[u8], _: usize) -> Option<CellValue<'a>> {
        self.find(name).map(|field| (field.value.into(), field.end.max(1)))
    }

    fn for_each_cell(&self, each: VisitCell<'_>) {
        self.iter().for_each(|field| each(field.name, Content::of_visible(Kind::Hash, field.value), field.end));
    }
}
