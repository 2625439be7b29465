//! Finds the allocator's sparse pages from the addresses of the data, and chooses those to empty.
//!
//! mimalloc can tell how full a page is only to the thread that owns it. Nor can a caller choose the page of a copy.
//! But mimalloc fills one page before it takes another. So a chosen page that receives a copy is about to become full,
//! and leaves the plan.

use std::collections::{BTreeMap, HashMap, HashSet};

use quorate_common::allocator::Page;
use quorate_keyspace::{Allocation, MovePlan};

/// Each size of blocks has some pages that threads are just filling. Gaps of this many pages are normal.
const OPEN_PAGES: u64 = 2;
/// A page is worth emptying if more than one of this many parts is unused.
const SPARSE_PARTS: u64 = 32;

fn is_sparse(page: Page, used_bytes: u64) -> bool {
    page.usable_bytes().saturating_sub(used_bytes) > page.usable_bytes() / SPARSE_PARTS
}

fn page_of(allocation: Allocation) -> Option<Page> {
    Page::of(allocation.address, allocation.bytes)
}

/// The bytes of data in each page.
pub(super) struct Census(HashMap<Page, u64>);

impl Census {
    /// Makes room for the pages of this much memory, because the table would otherwise grow under the lock of a
    /// keyspace.
    pub(super) fn for_bytes(bytes: u64) -> Self {
        Self(HashMap::with_capacity(bytes as usize / Page::SMALLEST_BYTES))
    }

    pub(super) fn count(&mut self, allocation: Allocation) {
        if let Some(page) = page_of(allocation) {
            *self.0.entry(page).or_default() += page.block_bytes();
        }
    }

    /// Leaves out the page of an allocation that cannot move. Call it after all counts.
    pub(super) fn exclude(&mut self, allocation: Allocation) {
        if let Some(page) = page_of(allocation) {
            self.0.remove(&page);
        }
    }

    /// Chooses the sparsest pages, with up to `budget` bytes of data. A page is free only once its last block has
    /// moved, so all copies may need new memory first.
    pub(super) fn plan(self, budget: u64) -> Plan {
        let mut sparse = Vec::from_iter(self.0.into_iter().filter(|(page, used)| is_sparse(*page, *used)));
        let mut gaps_by_size = BTreeMap::<u64, u64>::new();
        for (page, used) in &sparse {
            *gaps_by_size.entry(page.block_bytes()).or_default() += page.usable_bytes() - used;
        }

        sparse.retain(|(page, _)| gaps_by_size[&page.block_bytes()] > OPEN_PAGES * page.usable_bytes());
        sparse.sort_unstable_by_key(|(page, used)| used * 1000 / page.usable_bytes());

        let mut plan = Plan::default();
        let mut data_bytes = 0;
        for (page, used) in sparse {
            data_bytes += used;
            if data_bytes > budget {
                break;
            }
            plan.pages.insert(page);
            plan.gap_bytes += page.usable_bytes() - used;
        }
        plan
    }
}

/// The pages to empty.
#[derive(Default)]
pub(super) struct Plan {
    pages: HashSet<Page>,
    /// The expected gain.
    pub(super) gap_bytes: u64,
}

impl MovePlan for Plan {
    fn includes(&self, allocation: Allocation) -> bool {
        page_of(allocation).is_some_and(|page| self.pages.contains(&page))
    }

    fn note_copy(&mut self, copy: Allocation) {
        if let Some(page) = page_of(copy) {
            self.pages.remove(&page);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(page: usize, nth: usize) -> Allocation {
        Allocation::new(page * Page::SMALLEST_BYTES + nth * 1024, 1000)
    }

    /// Page n has n blocks.
    fn plan(budget: u64) -> Plan {
        let mut census = Census::for_bytes(0);
        for page in 1..=64 {
            (0..page).for_each(|nth| census.count(block(page, nth)));
        }
        census.exclude(block(9, 20));
        census.plan(budget)
    }

    #[test]
    fn a_plan_has_the_sparsest_pages_that_fit_its_budget_and_receive_no_copy() {
        assert!(!plan(u64::MAX).includes(block(64, 0)), "a full page stays");
        assert!(!plan(u64::MAX).includes(block(9, 0)), "a page with a shared block stays");

        let mut plan = plan(7 * 1024);
        plan.note_copy(block(2, 5));
        assert_eq!([1, 2, 3, 4].map(|page| plan.includes(block(page, 0))), [true, false, true, false]);
    }
}
