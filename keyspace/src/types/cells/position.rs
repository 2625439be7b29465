//! Positions: the names of list elements. Their bytes sort like the elements, and there is always room between two.
//!
//! A position is a series of parts. Each has a number, a site and a revision, so no position is used twice.

/// The size of a part.
const PART: usize = 18;
/// Added to a number, so that its bytes sort like its value.
const ZERO: u64 = 1 << 63;

/// The site, revision and group time of a local write.
#[derive(Clone, Copy)]
pub(crate) struct Author {
    pub(crate) site: u16,
    pub(crate) revision: u64,
    pub(crate) now_ms: u64,
}

/// The number of the part at this offset.
fn number_at(position: &[u8], offset: usize) -> u64 {
    position[offset..].first_chunk().map_or(ZERO, |bytes| u64::from_be_bytes(*bytes))
}

/// A new position between two others. `None` stands for an end of the list.
pub(crate) fn between(before: Option<&[u8]>, after: Option<&[u8]>, author: Author) -> Vec<u8> {
    let with = |prefix: &[u8], number: u64| {
        [prefix, &number.to_be_bytes(), &author.site.to_be_bytes(), &author.revision.to_be_bytes()].concat()
    };
    // At the ends, the time orders the pushes of different sites.
    let now = author.now_ms.min(ZERO / 4);
    match (before, after) {
        (None, None) => with(&[], ZERO + now),
        (Some(before), None) => with(&[], (ZERO + now).max(number_at(before, 0) + 1)),
        (None, Some(after)) => with(&[], (ZERO - now).min(number_at(after, 0) - 1)),
        (Some(before), Some(after)) if after.starts_with(before) => with(before, number_at(after, before.len()) - 1),
        (Some(before), Some(after)) => {
            let last = before.len() - PART;
            let beside = with(&before[..last], number_at(before, last) + 1);
            if beside.as_slice() < after { beside } else { with(before, ZERO) }
        }
    }
}

/// The position of an element that was written together with its JSON array. It names no site, and has the array's tag
/// in place of a revision.
pub(super) fn within_write(index: u64, tag: u64) -> Vec<u8> {
    [&(ZERO + index).to_be_bytes()[..], &[0, 0], &tag.to_be_bytes()].concat()
}

/// The tag of a position that [`within_write`] has returned.
pub(super) fn tag_of(position: &[u8]) -> Option<u64> {
    let tag = position.get(size_of::<u64>()..)?.strip_prefix(&[0, 0])?;
    tag.try_into().ok().map(u64::from_be_bytes)
}

/// Whether these bytes are a position whose numbers cannot overflow.
pub(crate) fn is_valid(position: &[u8]) -> bool {
    !position.is_empty() && position.len().is_multiple_of(PART) && is_within(position, ZERO / 4 * 3)
}

/// Whether a position from a peer leaves room for local inserts beside it, whose positions must be valid, too.
pub(crate) fn has_room(position: &[u8]) -> bool {
    is_within(position, ZERO / 2)
}

fn is_within(position: &[u8], distance: u64) -> bool {
    position.chunks(PART).all(|part| number_at(part, 0).abs_diff(ZERO) < distance)
}
