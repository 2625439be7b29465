//! The replicated rules: when a page splits, when two join, and which labels pages get.
//!
//! Members must hold the same pages under the same labels, or their chunks differ. So these rules depend on labels and
//! on the weights of pages and elements alone, never on what a view shares, on capacities of buffers, or on the nodes
//! of the trie. They are frozen: a group that runs with them must not see others. `docs/internals/formats.md` describes
//! them.
//!
//! To change a rule, add a version. A sequence then needs a field for the version that it began with, and new sequences
//! get the new one from the feature level on that knows it.

/// The version of the rules, stored with each sequence.
pub(super) const VERSION: u8 = 1;

/// Maximum weight of a page, unless it holds a single element. Four full pages make a part of a trie.
pub const PAGE_WEIGHT: usize = 3984;

/// The label of a page without neighbours: the middle, with equal space on both sides.
pub(super) const FIRST_LABEL: u32 = 1 << 31;

/// Whether a page takes another element of this weight.
pub(super) fn fits(page: usize, element: usize, limit: usize) -> bool {
    page == 0 || page + element <= limit
}

/// Whether an element is so heavy that a full page splits where the element goes, and not in the middle.
pub(super) fn is_heavy(element: usize, limit: usize) -> bool {
    element > limit / 2
}

/// Whether a page is so light that it looks for a neighbour to join.
pub(super) fn is_light(page: usize, limit: usize) -> bool {
    page <= limit / 4
}

/// Whether two neighbours become one page. It is only half full then, so that it does not split again soon.
pub(super) fn join(one: usize, other: usize, limit: usize) -> bool {
    one + other <= limit / 2
}

/// Returns the label of a new page between two others. None if there is no free label: then labels have to be spread.
pub(super) fn label_between(before: Option<u32>, after: Option<u32>) -> Option<u32> {
    match (before, after) {
        (None, None) => Some(FIRST_LABEL),
        (Some(last), None) => last.checked_add(step(u32::MAX - last)),
        (None, Some(first)) => first.checked_sub(step(first)),
        (Some(before), Some(after)) => Some(before.midpoint(after)).filter(|label| *label != before),
    }
}

/// The distance between labels where the sequence is short. Every distance is a power of 4, because four full pages
/// fill a part of the trie.
const WIDEST: u32 = 1 << 26;

/// Returns the distance to the next label at an end of a sequence, where `space` labels are left. The first 16 pages
/// are far apart, which keeps the trie flat: most sequences stay that short. The next 512 and 16,384 pages are closer.
/// The million pages after them are 256 labels apart, so that new pages still fit between them.
fn step(space: u32) -> u32 {
    let halvings = space.leading_zeros().saturating_sub(1).min(3);
    WIDEST >> (6 * halvings)
}

/// An even distribution of labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Spread {
    pub(super) first: u32,
    pub(super) step: u32,
}

/// Decides whether `pages` pages in an aligned range of `1 << bits` labels get new labels within that range, and which.
/// The larger the range, the emptier it must be, so that the pages in it do not need new labels again soon.
pub(super) fn spread_within(start: u32, bits: u32, pages: usize) -> Option<Spread> {
    // A range of 16 labels may hold 4 pages, and one of 4 times as many labels 3 times as many pages.
    let most = 4 * 3usize.pow((bits - 4) / 2);
    let step = (1u32 << bits) / pages as u32;
    (pages <= most).then_some(Spread { first: start + step / 2, step })
}

/// Returns labels for all pages of a sequence, around the middle and with space at both ends.
pub(super) fn spread_all(pages: usize) -> Spread {
    // A machine that could hold two billion pages would need terabytes of memory.
    let widest = (FIRST_LABEL / pages as u32).ilog2();
    let step = (1 << (widest & !1)).min(WIDEST);
    Spread { first: FIRST_LABEL - pages as u32 / 2 * step, step }
}
