//! Writes the rows of FT.SEARCH, FT.AGGREGATE and FT.HYBRID.

use std::collections::VecDeque;

use quorate_keyspace::number::format_double_17;
use quorate_keyspace::{Proto, ReplyBuf};

use crate::row::Row;
use crate::value::Value;

/// The number of entries in the reply of FT.HYBRID.
pub(super) const HYBRID_PAIRS: usize = 4;

/// The parts of each row that a reply has.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    pub(super) has_keys: bool,
    pub(super) has_scores: bool,
    pub(super) has_payloads: bool,
    pub(super) has_sort_keys: bool,
    pub(super) has_fields: bool,
}

impl Layout {
    pub(super) const OF_AGGREGATION: Self =
        Self { has_keys: false, has_scores: false, has_payloads: false, has_sort_keys: false, has_fields: true };

    fn parts(self) -> usize {
        let parts = [self.has_keys, self.has_scores, self.has_payloads, self.has_sort_keys, self.has_fields];
        parts.into_iter().filter(|is_shown| *is_shown).count()
    }
}

/// The rows of a result that have not been written yet.
#[derive(Debug)]
pub struct Rows {
    rows: VecDeque<Row>,
    bytes: usize,
    /// The number of rows before the limit.
    total: u64,
    layout: Layout,
}

impl Rows {
    pub(super) fn new(mut rows: Vec<Row>, total: u64, layout: Layout) -> Self {
        rows.shrink_to_fit();
        Self { bytes: rows.iter().map(Row::bytes).sum(), rows: rows.into(), total, layout }
    }

    /// Their estimated memory.
    pub fn bytes(&self) -> usize {
        self.bytes + (self.rows.capacity() - self.rows.len()) * size_of::<Row>()
    }

    /// Their number.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Whether all have been written.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Writes a reply with the next `count` rows, and removes them.
    pub fn write_page(&mut self, count: usize, out: &mut ReplyBuf) {
        let count = count.min(self.rows.len());
        let is_map = out.proto() == Proto::Resp3;
        if is_map {
            out.map(5);
            out.simple("attributes");
            out.array(0);
            out.simple("format");
            out.simple("STRING");
            out.simple("results");
            out.array(count);
        } else {
            out.array(1 + count * self.layout.parts());
            out.int(self.total as i64);
        }

        for row in self.rows.drain(..count) {
            self.bytes -= row.bytes();
            write_row(&row, self.layout, out);
        }

        if is_map {
            out.simple("total_results");
            out.int(self.total as i64);
            out.simple("warning");
            out.array(0);
        }
    }

    /// Writes the [`HYBRID_PAIRS`] of the map with which FT.HYBRID replies.
    pub(super) fn write_fused(&self, elapsed_ms: f64, out: &mut ReplyBuf) {
        out.simple("total_results");
        out.int(self.total as i64);
        out.simple("results");
        out.array(self.rows.len());
        self.rows.iter().for_each(|row| write_fields(row, out));
        out.simple("warnings");
        out.array(0);
        out.simple("execution_time");
        out.double(elapsed_ms);
    }
}

/// In RESP3 a row is a map. In RESP2, its parts follow each other without names.
fn write_row(row: &Row, layout: Layout, out: &mut ReplyBuf) {
    let is_map = out.proto() == Proto::Resp3;
    let name = |out: &mut ReplyBuf, name: &str| {
        if is_map {
            out.simple(name);
        }
    };

    if is_map {
        out.map(layout.parts() + 1);
    }
    if layout.has_keys {
        name(out, "id");
        out.bulk(&row.rank.key);
    }
    if layout.has_scores {
        name(out, "score");
        out.double(row.rank.score);
    }
    if layout.has_payloads {
        name(out, "payload");
        out.null();
    }
    if layout.has_sort_keys {
        name(out, "sortkey");
        out.bulk_or_null(sort_key(&row.rank.sort_value).as_deref());
    }
    if layout.has_fields {
        name(out, "extra_attributes");
        write_fields(row, out);
    }
    if is_map {
        out.simple("values");
        out.array(0);
    }
}

/// The value by which a row is sorted, after a character that gives its type.
fn sort_key(value: &Value) -> Option<Vec<u8>> {
    match value {
        Value::Number(number) => Some(format!("#{}", format_double_17(*number)).into_bytes()),
        Value::Text(text) => Some([b"$", &text[..]].concat()),
        _ => None,
    }
}

fn write_fields(row: &Row, out: &mut ReplyBuf) {
    out.map(row.fields.len());
    for (name, value) in &row.fields {
        out.bulk(name);
        write_value(value, out);
    }
}

fn write_value(value: &Value, out: &mut ReplyBuf) {
    match value {
        Value::Null => out.null(),
        Value::Number(_) | Value::Text(_) => out.bulk(&value.to_text()),
        Value::Matches(matches) => out.bulk(&matches.json),
        Value::List(elements) => {
            out.array(elements.len());
            elements.iter().for_each(|element| write_value(element, out));
        }
    }
}
