//! A cell: a part of a key that merges independently. It has a *share* for each site that has written to it.
//!
//! Invariant: [`join`] is commutative, associative and idempotent, and a cell's value depends only on its shares.

use std::cmp::{Ordering, Reverse};

use super::position::{self, Author};
use crate::base::level::{Level, SITES_V2};
use crate::base::longdouble::LongDouble;
use crate::base::mutant;
use crate::base::number::parse_int;
use crate::types::hash::LATEST_END;
use crate::types::stream::sites::{Part, is_entry};
use crate::types::traits::NEVER;

/// What a cell holds. If a key has live cells of several types, the first type is visible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Kind {
    /// A JSON document, or a value in it, named by its [path](super::document::name).
    Json = 0,
    /// An entry of a stream, one of its consumer groups, or its last id.
    Stream = 1,
    /// An element of a list, named by its position.
    List,
    /// A member of a sorted set, with its score.
    ZSet,
    /// A member of a set.
    Set,
    /// A field of a hash.
    Hash,
    /// A string. Its name is empty.
    String,
    /// The expiry of the key. Its name is empty.
    Expiry,
    /// The expiry of the field with the same name.
    FieldExpiry,
}

impl Kind {
    /// The types of values, in order.
    pub(crate) const DATA: [Self; 7] =
        [Self::Json, Self::Stream, Self::List, Self::ZSet, Self::Set, Self::Hash, Self::String];

    pub(crate) fn of_code(code: u8) -> Option<Self> {
        Self::DATA.into_iter().chain([Self::Expiry, Self::FieldExpiry]).find(|kind| *kind as u8 == code)
    }

    /// Whether a write of the whole value takes one cell.
    pub(crate) fn is_whole(self) -> bool {
        matches!(self, Self::Json | Self::String)
    }

    /// Whether the later of two concurrent writes replaces the other. Writes of other kinds need no time.
    pub(crate) fn has_conflicts(self) -> bool {
        matches!(self, Self::Json | Self::Stream | Self::List | Self::ZSet | Self::Hash | Self::String)
    }

    /// Whether a cell of this kind can have this name and these shares. A document has further rules.
    pub(super) fn allows(self, name: &[u8], shares: &[Share]) -> bool {
        let allows_share = |share: &Share| {
            let has_sums = matches!(self, Self::Json | Self::ZSet | Self::Hash | Self::String | Self::Expiry);
            let has_times = matches!(self, Self::Hash | Self::Expiry);
            let allows_content = match (&share.content, self) {
                (Content::Cancelled, _) | (_, Self::Json | Self::List | Self::Hash | Self::String) => true,
                (Content::Visible, _) => self == Self::Stream && matches!(Part::of(name), Some(Part::Entry(_))),
                (Content::Bytes(bytes), Self::Stream) => Part::of(name).is_some_and(|part| part.allows(bytes)),
                (Content::Bytes(bytes), Self::Set) => bytes.is_empty(),
                (Content::Bytes(bytes), Self::ZSet) => bytes.len() <= 8 && !score_of(bytes).is_nan(),
                (Content::Bytes(bytes), Self::Expiry | Self::FieldExpiry) => bytes.len() <= 8,
            };
            allows_content && (has_sums || share.run == 0) && (has_times || share.added_ms == 0)
        };
        let allows_name = match self {
            Self::Stream => Part::of(name).is_some(),
            Self::List => position::is_valid(name),
            Self::String | Self::Expiry => name.is_empty(),
            _ => true,
        };
        allows_name && shares.iter().all(allows_share)
    }
}

/// The value of a write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Content {
    #[default]
    Cancelled,
    /// The visible key has the bytes. Invariant: this is the cell's only live write, and no increment counts.
    Visible,
    Bytes(Vec<u8>),
}

impl Content {
    /// The content of a cell's only live write, if its kind is visible.
    pub(crate) fn of_visible(kind: Kind, bytes: &[u8]) -> Self {
        if is_omitted(kind, bytes) { Self::Visible } else { Self::Bytes(bytes.to_vec()) }
    }
}

/// A number stays in its cell, because an increment changes the visible value. The test accepts more than numbers.
fn is_omitted(kind: Kind, bytes: &[u8]) -> bool {
    let may_be_number = || match bytes.strip_prefix(b"-").or(bytes.strip_prefix(b"+")).unwrap_or(bytes) {
        [b'0', b'x' | b'X', ..] => true,
        rest => rest.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-')),
    };
    match kind {
        Kind::Stream => is_entry(bytes),
        Kind::Hash | Kind::String => bytes.len() > 5120 || !may_be_number(),
        _ => matches!(kind, Kind::Json | Kind::List),
    }
}

/// The sum of a run of increments up to a revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sum {
    pub(super) revision: u64,
    pub(super) int: i128,
    /// `None` stands for zero.
    pub(super) float: Option<LongDouble>,
}

/// What one site has put into a cell. All revisions are that site's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Share {
    pub(crate) site: u16,
    /// The revision and the time of its last write. A cancelled write has no time, and that of a TTL is its
    /// [birth](super::ttl).
    pub(super) written: u64,
    pub(super) time_ms: u64,
    pub(crate) content: Content,
    /// The revision of the first increment in `total`, or 0.
    pub(super) run: u64,
    pub(super) total: Sum,
    /// The total that was cancelled.
    pub(super) reset: Sum,
    /// The time of the last increment, which shows [late writes](super::late). It is 0 if unknown, or if that increment
    /// is cancelled.
    pub(super) added_ms: u64,
}

impl Share {
    pub(super) fn has_write(&self) -> bool {
        self.content != Content::Cancelled
    }

    pub(super) fn has_increments(&self) -> bool {
        self.total.revision != self.reset.revision
    }

    pub(crate) fn is_live(&self) -> bool {
        self.has_write() || self.has_increments()
    }

    /// Its write and its increments as separate shares, as far as they are live.
    pub(crate) fn live_parts(self) -> impl Iterator<Item = Self> {
        let Self { site, written, time_ms, content, run, total, reset, added_ms } = self;
        let write = Self { site, written, time_ms, content, ..Self::default() };
        [write, Self { site, run, total, reset, added_ms, ..Self::default() }].into_iter().filter(Self::is_live)
    }

    /// The revision of the site's last write or increment.
    pub(crate) fn revision(&self) -> u64 {
        self.written.max(self.total.revision)
    }

    pub(super) fn cancel_write(&mut self) {
        (self.content, self.time_ms) = (Content::Cancelled, 0);
    }

    pub(super) fn cancel_increments(&mut self) {
        self.reset = self.total;
        self.added_ms = 0;
    }

    fn join(&mut self, other: &Self) {
        // An implied "no TTL" is empty. It gives way to the TTL of the same write, which a later page can bring.
        let rank = |share: &Self| (share.written, !share.has_write(), share.content != Content::Bytes(Vec::new()));
        let is_tie = other.written == self.written && other.content == Content::Visible;
        if rank(other) > rank(self) && !is_tie {
            (self.written, self.time_ms, self.content) = (other.written, other.time_ms, other.content.clone());
        }

        // An increment that an older site has relayed lacks its time.
        let (_, added_ms) = (self.total.revision, self.added_ms).max((other.total.revision, other.added_ms));
        let later = |own: Sum, other: Sum| if other.revision > own.revision { other } else { own };
        match other.run.cmp(&self.run) {
            Ordering::Less => {}
            Ordering::Equal => {
                (self.total, self.reset) = (later(self.total, other.total), later(self.reset, other.reset))
            }
            Ordering::Greater => (self.run, self.total, self.reset) = (other.run, other.total, other.reset),
        }
        self.added_ms = if self.has_increments() { added_ms } else { 0 };
    }
}

/// The share of a site, which is added if it is missing. Shares ascend by site.
pub(super) fn share_of(shares: &mut Vec<Share>, site: u16) -> &mut Share {
    let at = shares.partition_point(|share| share.site < site);
    if shares.get(at).is_none_or(|share| share.site != site) {
        shares.insert(at, Share { site, ..Share::default() });
    }
    &mut shares[at]
}

/// Merges the shares of two copies of a cell.
pub(crate) fn join(ours: &[Share], theirs: &[Share]) -> Vec<Share> {
    let mut shares = ours.to_vec();
    theirs.iter().for_each(|share| share_of(&mut shares, share.site).join(share));
    shares
}

/// Like `join`, at a feature level. Below [`SITES_V2`], a write keeps its first content, even if that is an implied
/// one.
pub(crate) fn join_at(level: Level, ours: &[Share], theirs: &[Share]) -> Vec<Share> {
    let mut shares = join(ours, theirs);
    for own in ours.iter().filter(|own| level < SITES_V2 && own.has_write()) {
        let joined = share_of(&mut shares, own.site);
        if joined.has_write() && joined.written == own.written && joined.content != own.content {
            (joined.time_ms, joined.content) = (own.time_ms, own.content.clone());
        }
    }
    shares
}

/// A cell. One without shares stands for a path that has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cell {
    pub(crate) shares: Vec<Share>,
    /// The local revision of its last change.
    pub(crate) changed: u64,
    /// The site that has sent exactly these shares, or 0.
    pub(crate) source: u16,
}

impl Cell {
    /// Whether anything in it is not cancelled. Otherwise it is a *tombstone*.
    pub(crate) fn is_live(&self) -> bool {
        self.shares.iter().any(Share::is_live)
    }

    /// Whether the same writes and increments are live in another state of the cell.
    pub(crate) fn has_live_parts_of(&self, other: &Self) -> bool {
        let parts = |share: &Share| {
            let increments = share.has_increments().then_some((share.total.revision, share.reset.revision));
            share.is_live().then(|| (share.site, share.has_write().then_some(share.written), increments))
        };
        self.shares.iter().filter_map(parts).eq(other.shares.iter().filter_map(parts))
    }

    /// The bytes of the live writes. Omitted ones are empty.
    pub(crate) fn writes(&self) -> impl Iterator<Item = &[u8]> {
        self.shares.iter().filter(|share| share.has_write()).map(bytes_of)
    }

    /// The share of the live write that wins: the latest, and then that of the lowest site.
    pub(super) fn winner(&self) -> Option<&Share> {
        let live = self.shares.iter().filter(|share| share.has_write());
        live.max_by_key(|share| (share.time_ms, Reverse(share.site)))
    }

    /// The bytes of that write.
    pub(crate) fn latest(&self) -> Option<&[u8]> {
        self.winner().map(bytes_of)
    }

    /// Cancels all that the cell holds.
    pub(crate) fn cancel(&mut self, revision: u64) {
        for share in &mut self.shares {
            share.cancel_write();
            share.cancel_increments();
        }
        (self.changed, self.source) = (revision, 0);
    }

    /// Replaces all that the cell holds.
    pub(crate) fn write(&mut self, kind: Kind, author: Author, content: Content) {
        self.write_at(author, if kind.has_conflicts() { author.now_ms } else { 0 }, content);
    }

    pub(super) fn write_at(&mut self, author: Author, time_ms: u64, content: Content) {
        self.cancel(author.revision);
        let own = share_of(&mut self.shares, author.site);
        (own.written, own.time_ms, own.content) = (author.revision, time_ms, content);
    }

    /// Adds to the site's total. Returns false, without a change, if the total would not be finite.
    pub(crate) fn add(&mut self, author: Author, int: i64, float: LongDouble) -> bool {
        let own = self.shares.iter().find(|share| share.site == author.site);
        // Other sites may have collected a run that was cancelled, so a new one begins.
        let continued = own.filter(|own| own.has_increments());
        let new_run = if mutant!(RunReused) { 1 } else { author.revision };
        let (run, total, reset) =
            continued.map_or((new_run, Sum::default(), Sum::default()), |own| (own.run, own.total, own.reset));
        let Some(float) = total.float.unwrap_or(LongDouble::ZERO).plus(float) else { return false };
        let float = Some(float).filter(|float| float.compare(LongDouble::ZERO).is_ne());
        let total = Sum { revision: author.revision, int: total.int.wrapping_add(int.into()), float };
        let own = share_of(&mut self.shares, author.site);
        (own.run, own.total, own.reset) = (run, total, reset);
        (self.changed, self.source) = (author.revision, 0);
        true
    }

    fn increments(&self) -> impl Iterator<Item = (Sum, Sum)> {
        self.shares.iter().filter(|share| share.has_increments()).map(|share| (share.total, share.reset))
    }

    fn int_increments(&self) -> i128 {
        self.increments().fold(0, |sum, (total, reset)| sum.wrapping_add(total.int).wrapping_sub(reset.int))
    }

    /// Whether increments count in it.
    pub(crate) fn has_increments(&self) -> bool {
        self.increments().next().is_some()
    }

    /// A number plus all increments, before rounding.
    pub(super) fn float_sum(&self, mut number: LongDouble) -> LongDouble {
        for (total, reset) in self.increments() {
            let [total, reset] = [total, reset].map(|sum| sum.float.unwrap_or(LongDouble::ZERO));
            number = number.saturating_plus(total.saturating_plus(-reset));
        }
        number.saturating_plus(LongDouble::from_wide(self.int_increments()))
    }

    /// The 64-bit integer that is nearest to `base` plus all increments. `None` unless these are integers.
    pub(super) fn int_sum(&self, base: i64) -> Option<i64> {
        let are_ints = self.increments().all(|(total, reset)| total.float == reset.float);
        are_ints
            .then(|| self.int_increments().saturating_add(base.into()).clamp(i64::MIN.into(), i64::MAX.into()) as i64)
    }

    /// The winning write plus all increments, before rounding. `None` if that write is no finite number.
    pub(crate) fn number(&self, kind: Kind) -> Option<LongDouble> {
        let written = self.latest().map_or(Some(LongDouble::ZERO), |bytes| number_of(kind, bytes))?;
        Some(self.float_sum(written))
    }

    /// The visible bytes of a cell in which increments count.
    pub(crate) fn sum(&self, kind: Kind) -> Option<Vec<u8>> {
        self.increments().next()?;
        if kind == Kind::ZSet {
            return Some(score_bytes(self.number(kind)?.to_f64()));
        }
        let text = match self.latest().map_or(Some(0), parse_int).and_then(|base| self.int_sum(base)) {
            Some(sum) => sum.to_string(),
            None => self.number(kind)?.to_text(),
        };
        Some(text.into_bytes())
    }

    /// The latest expiry of the live writes, or [`NEVER`].
    pub(crate) fn expiry(&self, kind: Kind) -> u64 {
        match self.writes().map(expiry_of).max() {
            None | Some(NEVER) => NEVER,
            Some(at) => at.clamp(1, if kind == Kind::FieldExpiry { LATEST_END } else { i64::MAX as u64 }),
        }
    }

    /// Drops the bytes that the visible key has. The cell's kind must be visible.
    pub(crate) fn omit(&mut self, kind: Kind) {
        let mut live = self.shares.iter_mut().filter(|share| share.has_write());
        if let (Some(only), None) = (live.next(), live.next())
            && is_omitted(kind, bytes_of(only))
        {
            only.content = Content::Visible;
        }
    }

    /// Whether it lacks bytes that the visible key has.
    pub(crate) fn omits(&self) -> bool {
        self.shares.iter().any(|share| share.content == Content::Visible)
    }

    /// The inverse of [`Cell::omit`].
    pub(crate) fn complete(&mut self, visible: impl FnOnce() -> Vec<u8>) {
        if let Some(share) = self.shares.iter_mut().find(|share| share.content == Content::Visible) {
            share.content = Content::Bytes(visible());
        }
    }

    /// Raises the revisions of a site that are above `base`. Their order stays.
    pub(crate) fn shift(&mut self, site: u16, base: u64, distance: u64) {
        let own = self.shares.iter_mut().filter(|share| share.site == site);
        let revisions =
            own.flat_map(|own| [&mut own.written, &mut own.run, &mut own.total.revision, &mut own.reset.revision]);
        for revision in revisions.chain([&mut self.changed]).filter(|revision| **revision > base) {
            *revision += distance;
        }
    }
}

pub(super) fn bytes_of(share: &Share) -> &[u8] {
    if let Content::Bytes(bytes) = &share.content { bytes } else { &[] }
}

/// The finite number that the bytes of a write stand for.
pub(crate) fn number_of(kind: Kind, bytes: &[u8]) -> Option<LongDouble> {
    let number = match (kind, parse_int(bytes)) {
        (Kind::ZSet, _) => LongDouble::from_f64(score_of(bytes)),
        (_, Some(int)) => Some(LongDouble::from_int(int)),
        (_, None) => LongDouble::parse(bytes),
    };
    number.filter(|number| number.is_finite())
}

/// A number in little endian, without the zeros at the end.
fn trimmed(number: u64) -> Vec<u8> {
    number.to_le_bytes()[..8 - number.leading_zeros() as usize / 8].to_vec()
}

fn untrimmed(bytes: &[u8]) -> u64 {
    bytes.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// The bytes of a score in a write. Both zeros have the same, because a small sorted set does not keep -0.
pub(crate) fn score_bytes(score: f64) -> Vec<u8> {
    trimmed(if score == 0.0 { 0 } else { score.to_bits().swap_bytes() })
}

pub(crate) fn score_of(bytes: &[u8]) -> f64 {
    f64::from_bits(untrimmed(bytes).swap_bytes())
}

/// The bytes of an expiry in a write. [`NEVER`] has none.
pub(crate) fn expiry_bytes(at_ms: u64) -> Vec<u8> {
    trimmed(at_ms.wrapping_add(1))
}

pub(super) fn expiry_of(bytes: &[u8]) -> u64 {
    untrimmed(bytes).wrapping_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::hasher::Rng;
    use crate::types::cells::{put_shares, read_shares};

    /// All states that a cell passes through while three sites change it and merge at random.
    fn history(seed: u64) -> Vec<Vec<Share>> {
        let (mut rng, mut cells, mut states) = (Rng::new(seed), vec![Cell::default(); 3], vec![Vec::new()]);
        for revision in 1..16 {
            let at = rng.below(3) as usize;
            let author = Author { site: at as u16 + 1, revision, now_ms: rng.below(3) };
            let (cell, amount) = (&mut cells[at], rng.below(9) as i64 - 4);
            match rng.below(6) {
                0 => cell.cancel(revision),
                1 => cell.write(Kind::String, author, Content::Bytes(amount.to_string().into_bytes())),
                2 => {
                    assert!(cell.add(author, amount, LongDouble::ZERO));
                    states.push(cell.shares.clone());
                    cell.time_increment(author);
                }
                3 => assert!(cell.add(author, 0, LongDouble::from_f64(amount as f64 / 3.0).unwrap())),
                _ => cell.shares = join(&cell.shares, &states[rng.below(states.len() as u64) as usize]),
            }
            states.push(cell.shares.clone());
        }
        states
    }

    #[test]
    fn merging_is_commutative_associative_and_idempotent() {
        for states in (0..20).map(history) {
            for (one, two) in states.iter().flat_map(|one| states.iter().map(move |two| (one, two))) {
                let both = join(one, two);
                assert_eq!(both, join(two, one));
                assert_eq!(join(&both, one), both);
                states.iter().for_each(|three| assert_eq!(join(&both, three), join(one, &join(two, three))));
                let mut bytes = Vec::new();
                put_shares(&both, &mut bytes);
                assert_eq!(read_shares(&bytes).as_ref(), Ok(&both));

                let (cell, mut rest) = (Cell { shares: both, changed: 20, source: 2 }, Vec::new());
                assert_eq!(Cell::unpack(cell.pack(&mut rest), &rest), Ok(cell));
            }
        }
    }

    #[test]
    fn every_score_survives_a_sum() {
        let mut rng = Rng::new(1);
        let edges = [0.0, 5e-324, f64::MIN_POSITIVE, -f64::MAX, 1.0];
        for score in (0..2000).map(|_| f64::from_bits(rng.next_u64())).filter(|score| score.is_finite()).chain(edges) {
            assert_eq!(number_of(Kind::ZSet, &score_bytes(score)).map(LongDouble::to_f64), Some(score));
        }
        assert_eq!(LongDouble::MAX.to_f64(), f64::MAX);
    }
}
