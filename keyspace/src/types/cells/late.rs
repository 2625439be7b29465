//! The times that show *late writes*: those made after a deadline that their site did not know.
//!
//! To such a write, the expiry is a concurrent delete, so the write must survive it. The [merge of TTLs](super::ttl)
//! ensures that.
//!
//! A write of a key's data leaves a *trace* in the cell of the key's TTL: an increment without an amount, which has a
//! time. Traces merge and travel like other increments. A command that writes the TTL or removes the key cancels the
//! traces that it has seen. So a deadline that was set in the knowledge of a write applies to that write, whatever the
//! clocks show.
//!
//! A field needs no trace. Setting it also sets its TTL, and its increments have a time of their own.

use super::cell::{Cell, Kind, Share, Sum, share_of};
use super::position::Author;

impl Share {
    /// Whether it has a trace or the time of an increment, which sites below level 7 cannot read.
    pub(crate) fn has_times(&self, kind: Kind) -> bool {
        self.added_ms > 0 || kind == Kind::Expiry && self.run > 0
    }
}

impl Cell {
    /// Gives the increment that the author has just added its time.
    pub(crate) fn time_increment(&mut self, author: Author) {
        share_of(&mut self.shares, author.site).added_ms = author.now_ms;
    }

    /// Replaces the author's trace in this TTL of a key.
    pub(crate) fn leave_trace(&mut self, author: Author) {
        let own = share_of(&mut self.shares, author.site);
        own.run = author.revision;
        own.total = Sum { revision: author.revision, ..Sum::default() };
        own.reset = Sum::default();
        own.added_ms = author.now_ms;

        self.changed = author.revision;
        self.source = 0;
    }

    /// Whether this TTL of a key has a live trace.
    pub(crate) fn has_traces(&self) -> bool {
        self.shares.iter().any(Share::has_increments)
    }

    /// Cancels the traces in this TTL of a key, and keeps its writes.
    pub(crate) fn cancel_traces(&mut self, revision: u64) {
        self.shares.iter_mut().for_each(Share::cancel_increments);
        self.changed = revision;
        self.source = 0;
    }

    /// The cell as a site below level 7 has it.
    pub(crate) fn without_times(mut self, kind: Kind) -> Self {
        for share in &mut self.shares {
            share.added_ms = 0;
            if kind == Kind::Expiry {
                share.run = 0;
                share.total = Sum::default();
                share.reset = Sum::default();
            }
        }

        self.shares.retain(|share| share.revision() > 0);
        self
    }
}

/// The time of the last of these increments or traces that is still live in the `merged` shares, or 0.
pub(super) fn last_live_ms<'a>(shares: impl IntoIterator<Item = &'a Share>, merged: &[Share]) -> u64 {
    let is_live = |share: &&Share| {
        merged
            .iter()
            .any(|of| of.site == share.site && of.total.revision == share.total.revision && of.has_increments())
    };
    shares.into_iter().filter(is_live).map(|share| share.added_ms).max().unwrap_or(0)
}
