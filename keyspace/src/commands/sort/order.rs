//! The order in which SORT returns elements.

use std::cmp::Ordering;
use std::ops::Range;

use super::Options;
use super::pattern::{Pattern, Source};
use crate::base::error::CmdError;
use crate::base::meter::{Meter, cost};
use crate::base::number::{INT_LEN, parse_double};
use crate::sequence::Text;
use crate::types::string::Str;
use crate::types::value::ValueRef;

/// An element with its sort key.
pub(super) struct Entry<'a> {
    element: &'a Text<'a>,
    weight: Weight<'a>,
    /// The element's position before sorting. Equal elements keep their order, so that all members agree on it.
    index: u32,
}

#[derive(Clone, Copy)]
enum Weight<'a> {
    Score(f64),
    /// The element's own text.
    Own,
    /// The text that BY has found.
    Found(Option<Str<'a>>),
}

/// Memory that sorting takes for each element. It decides whether a command succeeds, so all builds must agree on it.
pub(super) const ENTRY: usize = 64;
const _: () = assert!(size_of::<Entry<'_>>() <= ENTRY);

/// Number of elements; an error for types that cannot be sorted.
pub(super) fn count(value: ValueRef<'_>) -> Result<usize, CmdError> {
    value.exchange().sortable(0..0).map(|_| value.len()).ok_or(CmdError::WRONG_TYPE)
}

/// The elements at these positions in the order of the type.
fn elements(value: ValueRef<'_>, positions: Range<usize>) -> Vec<Text<'_>> {
    value.exchange().sortable(positions).unwrap_or_default()
}

/// Parses a weight as `strtod` does: an empty text is 0, blanks may be in front, and a zero byte ends it.
fn score(text: &[u8]) -> Option<f64> {
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    if text.is_empty() { Some(0.0) } else { parse_double(text.trim_ascii_start()) }
}

fn compare_strings(one: Str<'_>, other: Str<'_>) -> Ordering {
    match (one.flat(), other.flat()) {
        (Some(one), Some(other)) => one.cmp(other),
        _ => one.pieces(0, usize::MAX).flatten().cmp(other.pieces(0, usize::MAX).flatten()),
    }
}

impl Entry<'_> {
    /// The ascending order.
    fn compare(&self, other: &Self) -> Ordering {
        match (self.weight, other.weight) {
            // Scores are never NaN.
            (Weight::Score(one), Weight::Score(two)) => {
                one.partial_cmp(&two).unwrap_or(Ordering::Equal).then_with(|| self.element.cmp_bytes(*other.element))
            }
            (Weight::Found(Some(one)), Weight::Found(Some(two))) => compare_strings(one, two),
            (Weight::Found(one), Weight::Found(two)) => one.is_some().cmp(&two.is_some()),
            _ => self.element.cmp_bytes(*other.element),
        }
    }
}

/// The range of LIMIT in a result of this length.
pub(super) fn limited((offset, count): (i64, i64), len: usize) -> Range<usize> {
    let start = usize::try_from(offset.max(0)).unwrap_or(usize::MAX).min(len);
    // A negative count means all.
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    start..start.saturating_add(count).min(len)
}

/// The elements that SORT returns, in their order.
pub(super) fn sorted<'a>(
    value: ValueRef<'a>,
    options: &Options<'_>,
    source: &'a impl Source,
    meter: &mut Meter,
) -> Result<Vec<Text<'a>>, CmdError> {
    let len = count(value)?;
    let range = limited(options.limit, len);
    meter.charge_each(range.len(), options.get.iter().map(Pattern::cost).sum())?;
    let Some((by, alphabetic)) = options.order(value, source.in_script()) else {
        if !options.descending {
            return Ok(elements(value, range));
        }
        let mut elements = elements(value, len - range.end..len - range.start);
        elements.reverse();
        return Ok(elements);
    };
    // Sorting compares each element this often. Selecting the first few needs about two comparisons.
    let rounds = 2 + u64::from(range.end.max(1).ilog2()) * range.end as u64 / len.max(1) as u64;
    meter.charge_each(len, cost::VISIT + by.as_ref().map_or(0, Pattern::cost) + rounds * cost::SCAN)?;
    let all = elements(value, 0..len);
    let entry = |index: usize| {
        let element = &all[index];
        let found = |by: Pattern<'_>| by.find(source, &element.bytes(&mut [0; INT_LEN]));
        let weight = match (alphabetic, by, *element) {
            (true, None, _) => Some(Weight::Own),
            (true, Some(by), _) => Some(Weight::Found(found(by))),
            (false, None, Text::Int(n)) => Some(Weight::Score(n as f64)),
            (false, None, text) => score(&text.bytes(&mut [0; INT_LEN])).map(Weight::Score),
            // A missing weight counts as 0.
            (false, Some(by), _) => found(by).map_or(Some(0.0), |text| score(text.flat()?)).map(Weight::Score),
        };
        let weight = weight.ok_or(CmdError::fixed("ERR One or more scores can't be converted into double"))?;
        let weighed = if let Weight::Found(Some(text)) = weight { text.len() } else { 0 };
        meter.charge(rounds * cost::bytes(element.size() + weighed))?;
        Ok(Entry { element, weight, index: index as u32 })
    };
    let mut entries = (0..all.len()).map(entry).collect::<Result<Vec<_>, CmdError>>()?;
    let compare = |one: &Entry<'_>, other: &Entry<'_>| {
        let order = one.compare(other);
        if options.descending { order.reverse() } else { order }.then(one.index.cmp(&other.index))
    };
    if range.end < len {
        entries.select_nth_unstable_by(range.end, compare);
        entries.truncate(range.end);
    }
    entries.sort_unstable_by(compare);
    Ok(entries[range].iter().map(|entry| all[entry.index as usize]).collect())
}
