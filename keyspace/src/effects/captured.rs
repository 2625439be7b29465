//! The events that the running unit has caused for the rules of event streams. Unlike other effects, they are the same
//! on all members. They wait here until the unit has ended, because a rollback must take them back.

use crate::base::buckets::Buckets;
use crate::base::mutant;

/// What a capture counts for in addition to its entry. Unlike the size of its type, it is equal on all members.
const HEAD_BYTES: usize = 96;

/// An entry for an event stream: the names and the values of its fields, as a stream stores them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EventEntry {
    pub(crate) names: Vec<u8>,
    pub(crate) values: Vec<u8>,
}

impl EventEntry {
    pub(crate) fn bytes(&self) -> usize {
        self.names.len() + self.values.len()
    }
}

/// Something that concerns the stream of one rule.
pub(crate) enum Capture {
    /// An event of a key in this bucket.
    OfKey { bucket: u8, entry: EventEntry },
    /// An event of the whole database.
    OfDatabase(EventEntry),
    /// A command has changed the stream, and may have acknowledged entries.
    StreamChanged,
    /// The shard evicts keys, so the stream must leave room for the others.
    Eviction,
    /// The rule is gone.
    RuleDropped,
}

/// See the module's documentation.
#[derive(Default)]
pub(crate) struct Captured {
    /// Each with the id of its rule.
    all: Vec<(u64, Capture)>,
    /// The memory of those that no budget has been charged for.
    pub(crate) unpaid_bytes: u64,
}

/// The captures up to some moment.
#[derive(Clone, Copy)]
pub(super) struct CapturedMark {
    len: usize,
    unpaid_bytes: u64,
}

impl Captured {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn push(&mut self, rule: u64, capture: Capture) {
        let entry_bytes = match &capture {
            Capture::OfKey { entry, .. } => entry.bytes(),
            // It can become a barrier in the queue of each bucket.
            Capture::OfDatabase(entry) => entry.bytes() * Buckets::BITS as usize,
            Capture::StreamChanged | Capture::Eviction | Capture::RuleDropped => 0,
        };
        self.unpaid_bytes += (HEAD_BYTES + entry_bytes) as u64;
        self.all.push((rule, capture));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &(u64, Capture)> {
        self.all.iter()
    }

    /// Takes all captures, grouped by their rules. Those of one rule keep their order.
    pub(crate) fn take_by_rule(&mut self) -> Vec<(u64, Capture)> {
        let mut all = std::mem::take(&mut self.all);
        all.sort_by_key(|(rule, _)| *rule);
        all
    }

    #[inline]
    pub(super) fn mark(&self) -> CapturedMark {
        CapturedMark { len: self.all.len(), unpaid_bytes: self.unpaid_bytes }
    }

    pub(super) fn truncate(&mut self, mark: CapturedMark) {
        if !mutant!(RolledBackEventKept) {
            self.all.truncate(mark.len);
        }
        self.unpaid_bytes = mark.unpaid_bytes;
    }
}
