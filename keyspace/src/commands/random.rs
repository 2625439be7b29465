//! Random elements of a collection, for HRANDFIELD and similar commands of other types.

use crate::base::error::CmdError;
use crate::base::hasher::Rng;
use crate::base::meter::cost;
use crate::base::number;
use crate::base::reply::{Proto, ReplyBuf};
use crate::state::view::View;

/// A collection to select from. The position of an element is its place in the iteration.
pub(crate) trait Selectable<'a>: Copy {
    /// What the command returns for an element.
    type Element;

    /// The number of elements.
    fn len(self) -> usize;

    /// The element at a position.
    fn nth(self, n: usize) -> Option<Self::Element>;

    /// All elements. `Iterator::nth` must skip elements quickly, unless the collection is always small.
    fn iter(self) -> impl Iterator<Item = Self::Element>;
}

/// Parses the number of elements; a negative one allows repetition.
pub(crate) fn count(text: &[u8]) -> Result<i64, CmdError> {
    const LEAST: CmdError =
        CmdError::fixed("ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807");
    let count = number::parse_int(text).ok_or(CmdError::NOT_INTEGER)?;
    if count == i64::MIN { Err(LEAST) } else { Ok(count) }
}

/// Selects one element.
pub(crate) fn one<'a, C: Selectable<'a>>(from: C, rng: &mut Rng) -> Option<C::Element> {
    from.nth(rng.below(from.len() as u64) as usize)
}

/// Draws `count` different positions below `size`, in ascending order. All selections are equally likely.
pub(crate) fn positions(count: usize, size: usize, rng: &mut Rng) -> Vec<u32> {
    /// From this share on, deciding for each position is cheaper than sorting the drawn ones.
    const PART: usize = 8;
    let count = count.min(size);
    let mut drawn = Vec::with_capacity(count);
    if count.saturating_mul(PART) > size {
        for at in 0..size {
            let missing = count - drawn.len();
            if missing == 0 {
                break;
            }
            if rng.below((size - at) as u64) < missing as u64 {
                drawn.push(at as u32);
            }
        }
        return drawn;
    }
    while drawn.len() < count {
        let missing = count - drawn.len();
        drawn.extend((0..missing).map(|_| rng.below(size as u64) as u32));
        drawn.sort_unstable();
        drawn.dedup();
    }
    drawn
}

/// The elements at ascending positions.
pub(crate) fn at<T>(mut all: impl Iterator<Item = T>, positions: &[u32]) -> impl Iterator<Item = T> {
    let mut next = 0;
    positions.iter().map_while(move |at| {
        let skipped = at - next;
        next = at + 1;
        all.nth(skipped as usize)
    })
}

/// A negative count can request any number of repetitions, which Redis sends until the client's buffer overflows.
const MAX_REPLY: u64 = 512 * 1024 * 1024;
/// Size of an empty string in a reply.
const SHORTEST: u64 = 6;

fn is_too_many(count: i64) -> bool {
    count < 0 && count.unsigned_abs().saturating_mul(SHORTEST) > MAX_REPLY
}

/// Replies with `count` different elements, or with `-count` elements that may repeat. `put` writes one element. With
/// values it writes two replies, which are flat in RESP2 and nested in RESP3.
pub(crate) fn reply<'a, C: Selectable<'a>>(
    from: C,
    count: i64,
    rng: &mut Rng,
    out: &mut ReplyBuf,
    with_values: bool,
    mut put: impl FnMut(&mut ReplyBuf, &C::Element),
) -> Result<(), CmdError> {
    const TOO_MANY: CmdError = CmdError::fixed("ERR the reply would be longer than 512 MB");
    if is_too_many(count) {
        return Err(TOO_MANY);
    }
    let size = from.len();
    let wanted = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    let len = if count < 0 { wanted } else { wanted.min(size) };
    out.meter().charge_each(len, cost::VISIT)?;
    let nested = with_values && out.proto() == Proto::Resp3;
    out.array(if with_values && !nested { 2 * len } else { len });
    let mut put = |element: &C::Element| {
        if nested {
            out.array(2);
        }
        put(out, element);
        !out.is_muted()
    };
    if count < 0 {
        with_repetition(from, wanted, rng, &mut put);
    } else if wanted >= size {
        from.iter().all(|element| put(&element));
    } else {
        at(from.iter(), &positions(wanted, size, rng)).all(|element| put(&element));
    }
    Ok(())
}

/// Selects elements until `put` returns false.
fn with_repetition<'a, C: Selectable<'a>>(
    from: C,
    count: usize,
    rng: &mut Rng,
    put: &mut impl FnMut(&C::Element) -> bool,
) {
    /// Larger collections are never packed, so that finding an element is cheap.
    const PACKED: usize = 8192;
    let size = from.len();
    if size <= PACKED && count >= size / 8 {
        let all: Vec<C::Element> = from.iter().collect();
        (0..count).all(|_| put(&all[rng.below(size as u64) as usize]));
    } else {
        (0..count).map_while(|_| one(from, rng)).all(|element| put(&element));
    }
}

/// The steps of a command whose second argument is the count, if there is one.
pub(crate) fn steps(view: &View, db: u16, args: &[&[u8]]) -> u64 {
    match args.get(2).and_then(|count| number::parse_int(count)) {
        // The command rejects it at once. A script must get that error instead of exceeding its limit.
        Some(count) if is_too_many(count) => 0,
        None => 0,
        Some(count @ ..0) => count.unsigned_abs(),
        Some(count) => view.steps_of_value(db, args[1]).min(count.unsigned_abs().saturating_mul(2)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_selection_of_positions_is_equally_likely() {
        // 3 of 5 decides for each position, 2 of 17 sorts draws.
        for (count, size, selections) in [(3, 5, 10), (2, 17, 136)] {
            let mut seen = std::collections::BTreeMap::new();
            let mut rng = Rng::new(1);
            let rounds = 1000 * selections;
            for _ in 0..rounds {
                *seen.entry(positions(count, size, &mut rng)).or_insert(0_i32) += 1;
            }
            assert_eq!(seen.len(), selections);
            assert!(seen.keys().all(|drawn| drawn.len() == count && drawn.is_sorted_by(|a, b| a < b)));
            // Five standard deviations.
            assert!(seen.values().all(|times| (times - 1000).abs() < 160), "{seen:?}");
        }
        assert_eq!(positions(7, 5, &mut Rng::new(1)), [0, 1, 2, 3, 4]);
        assert_eq!(positions(0, 5, &mut Rng::new(1)), []);
    }

    #[test]
    fn elements_are_found_at_their_positions() {
        assert_eq!(at(10..20, &[0, 1, 5, 9]).collect::<Vec<_>>(), [10, 11, 15, 19]);
        assert_eq!(at(10..20, &[3, 10]).collect::<Vec<_>>(), [13]);
    }
}
