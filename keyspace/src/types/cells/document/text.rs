//! The text that the cells of a document define, and the increments of its numbers.

use std::borrow::Cow;

use quorate_json::Number;

use super::name::Step;
use super::{Nodes, Value, children};
use crate::base::longdouble::LongDouble;
use crate::types::cells::{Author, Cell};

/// The canonical text of a document. It omits the cells that a merge has yet to [resolve](super::resolve).
pub(crate) fn render(nodes: &Nodes) -> Vec<u8> {
    let mut text = Vec::new();
    match nodes.get(&[][..]).filter(|root| root.is_live()) {
        Some(root) => put(nodes, &[], root, &mut text),
        None => text.extend_from_slice(b"null"),
    }
    text
}

fn put(nodes: &Nodes, name: &[u8], cell: &Cell, out: &mut Vec<u8>) {
    let Some(value) = cell.node().map(|node| node.value).filter(|value| value.is_expanded()) else {
        return out.extend_from_slice(&cell.text());
    };

    let is_object = value.is_object();
    let is_fitting = |step: Step<'_>| matches!(step, Step::Member(_)) == is_object;
    let mut children = Vec::from_iter(children(nodes, name).filter(|(_, step, _)| is_fitting(*step)));
    if is_object {
        children.sort_by_cached_key(|(.., member)| member.order());
    }

    let [open, close] = if is_object { *b"{}" } else { *b"[]" };
    out.push(open);
    for (nth, (name, step, child)) in children.into_iter().enumerate() {
        out.extend((nth > 0).then_some(b','));
        if let Step::Member(text) = step {
            out.extend_from_slice(text);
            out.push(b':');
        }
        put(nodes, name, child, out);
    }
    out.push(close);
}

/// The value of a number, unless it is an integer beyond `i64`, which a sum could not keep exact.
fn summable(text: &[u8]) -> Option<Number> {
    let is_exact = |number: &Number| matches!(number, Number::Int(_)) || text.iter().any(|byte| b".e".contains(byte));
    Number::of(text).filter(is_exact)
}

fn long_double(number: Number) -> LongDouble {
    match number {
        Number::Int(int) => LongDouble::from_int(int),
        Number::Float(float) => LongDouble::from_f64(float).unwrap_or(LongDouble::ZERO),
    }
}

impl Cell {
    /// The text of the write that wins, which must not be expanded. Without a write, increments count from 0.
    fn written_text(&self) -> &[u8] {
        match self.node().map(|node| node.value) {
            Some(Value::Whole(text)) => text,
            _ => b"0",
        }
    }

    /// The text of a value that is not expanded. Increments count only for a number.
    pub(crate) fn text(&self) -> Cow<'_, [u8]> {
        let written = self.written_text();
        let Some(base) = Number::of(written).filter(|_| self.has_increments()) else { return written.into() };

        let int_sum = if let Number::Int(base) = base { self.int_sum(base) } else { None };
        let sum = int_sum.map_or_else(|| Number::Float(self.float_sum(long_double(base)).to_f64()), Number::Int);
        let mut text = Vec::new();
        sum.put(&mut text);
        text.into()
    }

    /// Adds the increment that leads to the number `new`. Returns false, without a change, if there is none.
    pub(crate) fn increment_to(&mut self, author: Author, new: &[u8]) -> bool {
        if self.node().is_some_and(|node| node.value.is_expanded()) {
            return false;
        }

        let amount = match (summable(self.written_text()), summable(&self.text()), summable(new)) {
            (Some(_), Some(Number::Int(old)), Some(Number::Int(new))) => {
                new.checked_sub(old).map(|int| (int, LongDouble::ZERO))
            }
            (Some(base), Some(_), Some(new)) => {
                long_double(new).plus(-self.float_sum(long_double(base))).map(|float| (0, float))
            }
            _ => None,
        };
        amount.is_some_and(|(int, float)| self.add(author, int, float))
    }
}
