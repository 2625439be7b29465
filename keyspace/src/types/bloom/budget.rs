//! Limits the work of a command on a filter, in nanoseconds, from
//! [`level::REVISED_DOCUMENTS`](crate::level::REVISED_DOCUMENTS) on.
//!
//! At most half of a layer's bits are set, so a test usually leaves the layer after two of them. A command pays for
//! that in advance, before it changes anything. A filter with made-up bits can need all its hashes, so the command also
//! pays for each further probe.

use super::value::{Bloom, Hashes, Header};
use crate::base::error::CmdError;
use crate::base::meter::{Meter, cost};

/// The limit of a command, and its increase for each item.
const BASE_LIMIT: u64 = 1_000_000_000;
const ITEM_LIMIT: u64 = 20_000;
/// A link's command has already succeeded at its source, so its limit is this many times higher.
const LINK_FACTOR: u64 = 16;

/// The work to hash an item and to reply, to test a bit, and to set one. Each bit takes a search for its page.
const ITEM_WORK: u64 = 100;
const PROBE_WORK: u64 = 100;
const SET_WORK: u64 = 250;
/// The usual number of bits that a test reads in a layer without the item.
const USUAL_PROBES: u64 = 2;

pub(super) struct Budget {
    items: u64,
    factor: u64,
    paid: u64,
    /// The work of the items so far.
    used: u64,
}

impl Budget {
    pub(super) fn of_client(items: usize) -> Self {
        Self { items: items as u64, factor: 1, paid: 0, used: 0 }
    }

    pub(super) fn of_link(items: usize) -> Self {
        Self { factor: LINK_FACTOR, ..Self::of_client(items) }
    }

    fn limit(&self) -> u64 {
        self.factor * (BASE_LIMIT + ITEM_LIMIT * self.items)
    }

    fn exceeded(&self, outcome: &str) -> CmdError {
        CmdError::new(format!(
            "ERR the command exceeds the work limit of Bloom filters, about {} s plus {} ms for 1000 items; {outcome}. Send fewer \
             items at once",
            self.factor * BASE_LIMIT / 1_000_000_000,
            self.factor * ITEM_LIMIT / 1000,
        ))
    }

    /// Pays the usual work of adding all items.
    pub(super) fn pay_to_add(&mut self, header: &Header, meter: &mut Meter) -> Result<(), CmdError> {
        self.paid = header.sum_over_additions(self.items, |header| {
            ITEM_WORK + USUAL_PROBES * PROBE_WORK * header.layers.len() as u64 + SET_WORK * header.last_hashes()
        });
        if self.paid > self.limit() {
            return Err(self.exceeded("nothing was changed"));
        }
        meter.charge(self.paid)
    }

    /// The paid work that the number of items does not explain, in [steps](crate::work). All commands of a unit share a
    /// limit for it.
    pub(super) fn excess_steps(&self) -> u64 {
        self.paid.saturating_sub(self.factor * ITEM_LIMIT * self.items) / cost::VISIT
    }

    /// Whether the filter may have an item. Pays for the work beyond the advance.
    pub(super) fn test(&mut self, filter: &Bloom, item: Hashes, meter: &mut Meter) -> Result<bool, CmdError> {
        let mut probes = 0;
        let is_found = filter.search(item, &mut probes);

        self.used += ITEM_WORK + PROBE_WORK * probes;
        meter.charge(self.used.saturating_sub(self.paid))?;
        self.paid = self.paid.max(self.used);
        if self.used > self.limit() {
            return Err(self.exceeded("the remaining items were left out"));
        }
        Ok(is_found)
    }
}
