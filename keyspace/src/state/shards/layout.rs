//! The buckets that a shard owns, and the move in which it gives some away.
//!
//! Each shard decides in its own log what it owns. Invariant: a bucket has at most one owner, because the target of a
//! move adopts it only after the source has released it.

use crate::base::buckets::{ALL_BUCKETS, Buckets};
use crate::base::error::Corrupt;
use crate::base::wire::{self, Reader};

/// The number of the first database of released keys, in the ids of chunks. Their records follow the last one.
pub(crate) const RELEASED: u16 = 16384;

/// Begins a layout in the header of a view. The first byte of a link is lower.
pub(crate) const LAYOUT: u8 = 0x80;

/// What a shard owns. A tenant with one shard has the default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// The buckets that it serves.
    pub buckets: Buckets,
    /// The number of the last move in which it has released or adopted buckets.
    pub moves: u64,
    /// The move of which it is the source, until that has ended.
    pub outgoing: Option<Move>,
    /// Whether it is the tenant's primary shard, which has the definitions even while it has no bucket.
    pub is_home: bool,
    /// A lock has kept a waiting call from running.
    pub(crate) has_delayed_calls: bool,
}

/// A move of buckets between two shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// Ascends within a tenant, so that shards ignore repeated steps.
    pub number: u64,
    /// The group of the target.
    pub to: u64,
    /// What moves.
    pub buckets: Buckets,
    /// The target has no bucket yet, so it needs the definitions.
    pub is_first: bool,
}

impl Default for Layout {
    fn default() -> Self {
        Self { buckets: ALL_BUCKETS, moves: 0, outgoing: None, is_home: true, has_delayed_calls: false }
    }
}

impl Layout {
    /// The layout of a new shard.
    pub(crate) const EMPTY: Self =
        Self { buckets: 0, moves: 0, outgoing: None, is_home: false, has_delayed_calls: false };

    /// Whether other shards own buckets.
    #[inline]
    pub fn is_sharded(&self) -> bool {
        self.buckets != ALL_BUCKETS
    }

    /// Whether the shard has no buckets, and is not the primary one. It then takes no part in changes of the tenant.
    pub(crate) fn is_vacant(&self) -> bool {
        self.buckets == 0 && !self.is_home
    }

    /// The move whose buckets the shard has released, and still keeps for the target.
    pub fn released(&self) -> Option<Move> {
        self.outgoing.filter(|outgoing| outgoing.number == self.moves)
    }

    /// The buckets that it releases as soon as their locks have ended. They take no new locks and no waiting calls.
    pub(crate) fn closing(&self) -> Buckets {
        self.outgoing.map_or(0, |outgoing| outgoing.buckets & self.buckets)
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        let flags = [self.is_home, self.has_delayed_calls, self.outgoing.is_some()];
        out.push(LAYOUT | flags.iter().rfold(0, |bits, flag| bits << 1 | u8::from(*flag)));
        out.extend_from_slice(&self.buckets.to_le_bytes());
        wire::put_u64(out, self.moves);
        self.outgoing.inspect(|outgoing| outgoing.put(out));
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Corrupt> {
        let bits = reader.u8()?;
        let [is_home, has_delayed_calls, is_source] = std::array::from_fn(|bit| bits >> bit & 1 == 1);
        let (buckets, moves) = (reader.u128_le()?, reader.u64()?);
        let outgoing = is_source.then(|| Move::read(reader)).transpose()?;
        Ok(Self { buckets, moves, outgoing, is_home, has_delayed_calls })
    }
}

impl Move {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        [self.number, self.to, self.is_first.into()].into_iter().for_each(|field| wire::put_u64(out, field));
        out.extend_from_slice(&self.buckets.to_le_bytes());
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Corrupt> {
        Ok(Self { number: reader.u64()?, to: reader.u64()?, is_first: reader.u64()? != 0, buckets: reader.u128_le()? })
    }
}
