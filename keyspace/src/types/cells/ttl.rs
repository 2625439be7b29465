//! How two sites' TTLs of a key or a field merge.
//!
//! The longest live write of a TTL cell counts. Alone, that rule would let a deleted key lengthen the life of other
//! data, and a new key revive data that has expired. It would also let a deadline remove a [late write](super::late).
//! So a merge also looks at both sides, and corrects the result by ordinary writes and cancellations. Sites therefore
//! converge even if only some of them make these corrections.
//!
//! The time of a TTL's write is its *birth*: since then, the data has existed at that site without a gap. It is 0 if
//! unknown.

use super::cell::{Cell, Content, Kind, Share, bytes_of, expiry_bytes, expiry_of, join, share_of};
use super::late::last_live_ms;
use super::position::Author;
use crate::base::mutant;
use crate::types::traits::NEVER;

impl Share {
    fn expiry(&self) -> u64 {
        expiry_of(bytes_of(self))
    }

    /// Whether some shares have its write, or a later one of its site.
    fn is_write_in(&self, shares: &[Self]) -> bool {
        shares.iter().any(|other| other.site == self.site && other.written >= self.written)
    }

    fn has_increments_in(&self, shares: &[Self]) -> bool {
        shares.iter().any(|other| other.site == self.site && other.total.revision >= self.total.revision)
    }
}

impl Cell {
    fn live_writes(&self) -> impl Iterator<Item = &Share> {
        self.shares.iter().filter(|share| share.has_write())
    }

    fn has_writes(&self) -> bool {
        self.live_writes().next().is_some()
    }

    /// The start of the time that the writes of this TTL cover without a gap, up to its expiry.
    fn birth_ms(&self) -> u64 {
        let mut birth_ms = self.live_writes().max_by_key(|share| share.expiry()).map_or(0, |last| last.time_ms);
        while let Some(earlier) = self.live_writes().find(|of| of.time_ms < birth_ms && birth_ms < of.expiry()) {
            birth_ms = earlier.time_ms;
        }
        birth_ms
    }

    /// Writes a TTL in a merge. The traces stay, because their writes can still meet the deadline of another site.
    fn restore_ttl(&mut self, author: Author, birth_ms: u64, at_ms: u64) {
        self.shares.iter_mut().for_each(Share::cancel_write);

        let own = share_of(&mut self.shares, author.site);
        own.written = author.revision;
        own.time_ms = birth_ms;
        own.content = Content::Bytes(expiry_bytes(at_ms));
    }

    /// Writes the TTL of data that was just created.
    pub(crate) fn begin_ttl(&mut self, author: Author, at_ms: u64) {
        self.write_at(author, author.now_ms, Content::Bytes(expiry_bytes(at_ms)));
    }

    /// Writes the TTL of a key or a field that may have had one.
    pub(crate) fn renew_ttl(&mut self, kind: Kind, author: Author, at_ms: u64) {
        let has_ended = self.expiry(kind) <= author.now_ms || kind == Kind::FieldExpiry && !self.is_live();
        let birth_ms = if has_ended || mutant!(BirthForgotten) { author.now_ms } else { self.birth_ms() };
        self.write_at(author, birth_ms.min(author.now_ms), Content::Bytes(expiry_bytes(at_ms)));
    }
}

/// Cancels the writes and increments that are not among the `known` shares.
pub(crate) fn cancel_unknown(shares: &mut [Share], known: &[Share]) {
    for share in shares {
        if !share.is_write_in(known) {
            share.cancel_write();
        }
        if !share.has_increments_in(known) {
            share.cancel_increments();
        }
    }
}

/// Cancels all that one side had of a cell, as a removal at that site would.
pub(crate) fn cancel_known(shares: &mut Vec<Share>, mut known: Cell) {
    known.cancel(0);
    *shares = join(shares, &known.shares);
}

/// A key or a field at one site, before the merge.
pub(crate) struct Side {
    pub(crate) ttl: Cell,
    /// `None` without data. Otherwise when the last field of a hash expires, or [`NEVER`].
    pub(crate) data_ends_ms: Option<u64>,
    /// The clock of that site.
    pub(crate) now_ms: u64,
    /// The time of its last write that the other side's TTL does not account for, or 0.
    written_ms: u64,
}

impl Side {
    pub(crate) fn new(ttl: Cell, data_ends_ms: Option<u64>, now_ms: u64) -> Self {
        Self { ttl, data_ends_ms, now_ms, written_ms: 0 }
    }

    pub(crate) fn of_field(field: &Cell, ttl: Cell, now_ms: u64) -> Self {
        Self::new(ttl, field.is_live().then_some(NEVER), now_ms)
    }

    fn has_data(&self) -> bool {
        self.data_ends_ms.is_some()
    }
}

/// The TTL that a late write gives to its key or field.
#[derive(Clone, Copy)]
struct Rebirth {
    birth_ms: u64,
    expiry_ms: u64,
}

/// Both sides, and the join of their TTL cells.
pub(crate) struct TtlMerge {
    kind: Kind,
    pub(crate) ours: Side,
    pub(crate) theirs: Side,
    pub(crate) joined: Cell,
    /// The birth, if no write can state it.
    unwritten_birth_ms: u64,
    /// Set if one side has written after the data of the other had expired. That counts as creating the key or the
    /// field again.
    rebirth: Option<Rebirth>,
}

impl TtlMerge {
    pub(crate) fn new(kind: Kind, ours: Side, theirs: Side) -> Self {
        let joined = Cell { shares: join(&ours.ttl.shares, &theirs.ttl.shares), ..Cell::default() };
        Self { kind, ours, theirs, joined, unwritten_birth_ms: 0, rebirth: None }
    }

    /// Looks for a late write of a key. Call it before the checks for a lapse.
    pub(crate) fn find_late_write(&mut self) {
        for side in [&mut self.ours, &mut self.theirs] {
            side.written_ms = last_live_ms(&side.ttl.shares, &self.joined.shares);
        }
        self.find_rebirth();
    }

    /// Looks for a late increment of a field, with its shares at both sides and after the merge.
    pub(crate) fn find_late_increment(&mut self, our_field: &[Share], their_field: &[Share], merged: &[Share]) {
        let sides = [(&mut self.ours, our_field, their_field), (&mut self.theirs, their_field, our_field)];
        for (side, field, other) in sides {
            let unknown = field.iter().filter(|share| !share.has_increments_in(other));
            side.written_ms = last_live_ms(unknown, merged);
        }
        self.find_rebirth();
    }

    fn find_rebirth(&mut self) {
        // The deadline of a deleted key does not count, so it must not end the data of a third site.
        let have_data = self.ours.has_data() && self.theirs.has_data();
        let late = self.late_side().filter(|_| have_data);
        self.rebirth = late.map(|side| Rebirth { birth_ms: side.written_ms, expiry_ms: side.ttl.expiry(self.kind) });
    }

    /// The side that has written after the joined TTL had ended, but within its own.
    fn late_side(&self) -> Option<&Side> {
        let deadline_ms = self.joined.expiry(self.kind);
        let is_late = |side: &&Side| (deadline_ms..side.ttl.expiry(self.kind)).contains(&side.written_ms);
        let late = [&self.ours, &self.theirs].into_iter().filter(is_late);
        late.max_by_key(|side| (side.ttl.expiry(self.kind), side.written_ms))
    }

    /// Whether the joined TTL would remove a late write.
    pub(crate) fn has_late_write(&self) -> bool {
        self.late_side().is_some()
    }

    /// Whether one side has written after the TTL of the other had ended.
    pub(crate) fn has_write_after_expiry(&self) -> bool {
        let follows = |side: &Side, other: &Side| side.written_ms >= other.ttl.expiry(self.kind);
        follows(&self.ours, &self.theirs) || follows(&self.theirs, &self.ours)
    }

    /// Gives a late write the TTL that it had at its own side. This must be the last correction, because others can
    /// shorten the TTL.
    pub(crate) fn keep_late_write(&mut self, author: Author) {
        if let Some(Rebirth { birth_ms, expiry_ms }) = self.rebirth {
            self.joined.restore_ttl(author, birth_ms, expiry_ms);
        } else if let Some(side) = self.late_side() {
            let birth_ms = side.ttl.birth_ms();
            let expiry_ms = side.ttl.expiry(self.kind);
            self.joined.restore_ttl(author, birth_ms, expiry_ms);
        }
    }

    /// Notes that this site has removed its key, which has also cancelled its traces.
    pub(crate) fn note_our_removal(&mut self) {
        self.ours.data_ends_ms = None;
        self.ours.written_ms = 0;
        self.ours.ttl.cancel_traces(0);
        self.joined.shares = join(&self.joined.shares, &self.ours.ttl.shares);
    }

    /// Whether this site's data had expired before that of the sender was created. It must not come back then.
    pub(crate) fn has_ours_lapsed(&self) -> bool {
        self.has_lapsed(&self.ours, &self.theirs)
    }

    /// Whether the sender's data had expired before that of this site was created. It must not come back then.
    pub(crate) fn has_theirs_lapsed(&self) -> bool {
        self.has_lapsed(&self.theirs, &self.ours)
    }

    fn has_lapsed(&self, side: &Side, other: &Side) -> bool {
        let Some(data_ends_ms) = side.data_ends_ms.filter(|_| other.has_data() && !mutant!(LapseIgnored)) else {
            return false;
        };
        let precedes = |end_ms: u64, birth_ms: u64| end_ms <= birth_ms.min(side.now_ms);
        let birth_ms = self.rebirth.map_or_else(|| self.joined.birth_ms(), |rebirth| rebirth.birth_ms);
        precedes(side.ttl.expiry(self.kind), birth_ms.max(self.unwritten_birth_ms))
            || precedes(data_ends_ms, other.ttl.birth_ms())
    }

    /// A field without a TTL has no cell for that. If it was set or created concurrently with a TTL, this adds the
    /// write of "no TTL" that a key would have. Each site derives the same share.
    pub(crate) fn add_implied(&mut self, our_field: &[Share], their_field: &[Share]) {
        let sides = [(&mut self.ours, our_field, their_field), (&mut self.theirs, their_field, our_field)];
        let has_ttl = self.joined.is_live();
        for (side, field, other) in sides.into_iter().filter(|(side, ..)| has_ttl && !side.ttl.is_live()) {
            let is_known = |share: &Share| {
                let has_run = |other: &Share| (other.site, other.run) == (share.site, share.run);
                share.has_write() || share.has_increments() && other.iter().any(has_run)
            };
            let is_new_counter = side.has_data() && !field.iter().any(is_known);

            for share in field {
                let written = match share {
                    _ if share.has_write() && !share.is_write_in(other) => share.written,
                    _ if share.has_increments() && is_new_counter => share.run,
                    _ => continue,
                };
                let (site, time_ms, content) = (share.site, share.time_ms, Content::Bytes(expiry_bytes(NEVER)));
                let implied = [Share { site, written, time_ms, content, ..Share::default() }];
                side.ttl.shares = join(&side.ttl.shares, &implied);
                self.joined.shares = join(&self.joined.shares, &implied);
                // The first increment of a run has no time.
                self.unwritten_birth_ms = if is_new_counter { NEVER - 1 } else { 0 };
            }
        }
    }

    /// Cancels the implied writes whose data is cancelled in the merged field. Their authors may not know of them.
    pub(crate) fn drop_implied(&mut self, field: &[Share]) {
        for share in self.joined.shares.iter_mut().filter(|share| share.has_write() && share.expiry() == NEVER) {
            if field.iter().any(|of| of.site == share.site && !of.is_live() && of.revision() >= share.written) {
                share.cancel_write();
            }
        }
    }

    /// Gives data that survives the merge its own TTL, and not that of a side without data.
    pub(crate) fn keep_surviving(&mut self, author: Author) {
        let (kind, joined) = (self.kind, &mut self.joined);
        let survivors = [&self.ours, &self.theirs].into_iter().filter(|side| side.has_data());
        let Some(survivor) = survivors.max_by_key(|side| side.ttl.expiry(kind)) else { return };
        let deleted =
            [&self.ours, &self.theirs].into_iter().find(|side| !side.has_data() && !mutant!(DeletedTtlCounts));

        let is_wrong = match deleted {
            Some(deleted) => {
                let own = joined.live_writes().filter(|share| !share.is_write_in(&deleted.ttl.shares));
                // The shortest write always stays, so that concurrent merges do not cancel all of them.
                if let Some(longest) = own.map(Share::expiry).max() {
                    let longer = joined.shares.iter_mut().filter(|share| share.has_write() && share.expiry() > longest);
                    return longer.for_each(Share::cancel_write);
                }
                joined.expiry(kind) != survivor.ttl.expiry(kind)
            }
            None => false,
        };

        let is_lost = kind == Kind::Expiry && !joined.has_writes() && survivor.ttl.has_writes();
        if is_wrong || is_lost {
            joined.restore_ttl(author, survivor.ttl.birth_ms(), survivor.ttl.expiry(kind));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ttl_of_a_write_replaces_the_one_that_was_implied_for_it() {
        let share =
            |at_ms| Share { site: 1, written: 5, content: Content::Bytes(expiry_bytes(at_ms)), ..Share::default() };
        let (implied, real) = ([share(NEVER)], [share(100)]);
        assert!(join(&implied, &real) == real && join(&real, &implied) == real);
        assert_eq!(crate::types::cells::join_at(5, &implied, &real), implied, "as in version 0.4.0");
    }
}
