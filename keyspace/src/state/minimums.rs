//! The revisions that clients see: a key's own, but at least the *minimum* of its database and bucket.
//!
//! Invariant: the revision that clients see for a name never falls, and rises with each change.
//!
//! A command gives its keys a new revision from the counter of their shard, and that counter follows a bucket to its
//! next shard. But SWAPDB, a link's full copy and a restore put many keys in place at once, with their old revisions.
//! These raise the minimums instead of visiting the keys.

use std::sync::Arc;

use crate::base::buckets::{Buckets, bucket_of};
use crate::base::error::Corrupt;
use crate::base::wire::{self, Reader};

/// The minimum of some buckets in one database.
#[derive(Clone, Copy)]
struct Minimum {
    db: u16,
    buckets: Buckets,
    revision: u64,
}

/// The minimums of a shard. Most tenants have none.
///
/// Invariant: those of one database cover different buckets. They may cover buckets that the shard does not own: the
/// target of a move still needs those of the released ones, and a coordinator those of its copies.
#[derive(Clone, Default)]
pub(crate) struct Minimums(Option<Arc<[Minimum]>>);

impl Minimums {
    /// Their tag in the header of a view.
    pub(crate) const TAG: u8 = 0x78;

    fn of(minimums: impl Iterator<Item = Minimum>) -> Self {
        let all: Arc<[Minimum]> = minimums.filter(|minimum| minimum.buckets != 0).collect();
        Self((!all.is_empty()).then_some(all))
    }

    fn iter(&self) -> impl Iterator<Item = Minimum> + '_ {
        self.0.as_deref().into_iter().flatten().copied()
    }

    /// The minimum for the keys of a slot; 0 if there is none.
    pub(crate) fn get(&self, db: u16, slot: u16) -> u64 {
        let covers = |minimum: &Minimum| minimum.db == db && minimum.buckets & bucket_of(slot) != 0;
        self.iter().find(covers).map_or(0, |minimum| minimum.revision)
    }

    /// Whether any of these buckets has a minimum.
    pub(crate) fn cover_any(&self, buckets: Buckets) -> bool {
        self.iter().any(|minimum| minimum.buckets & buckets != 0)
    }

    /// Gives these buckets of a database a new minimum.
    pub(crate) fn set(&mut self, db: u16, buckets: Buckets, revision: u64) {
        let without_buckets = |old: Minimum| Minimum { buckets: old.buckets & !buckets, ..old };
        let kept = self.iter().map(|old| if old.db == db { without_buckets(old) } else { old });
        *self = Self::of(kept.chain([Minimum { db, buckets, revision }]));
    }

    /// Replaces the minimums of these buckets, in all databases, with those of their owner.
    pub(crate) fn adopt(&mut self, buckets: Buckets, owner: &Self) {
        if !self.cover_any(buckets) && !owner.cover_any(buckets) {
            return;
        }

        let kept = self.iter().map(|own| Minimum { buckets: own.buckets & !buckets, ..own });
        let adopted = owner.iter().map(|other| Minimum { buckets: other.buckets & buckets, ..other });
        *self = Self::of(kept.chain(adopted));
    }

    /// Appends their section, unless there are none.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        let Some(minimums) = &self.0 else { return };
        out.push(Self::TAG);
        wire::put_len(out, minimums.len());
        for Minimum { db, buckets, revision } in minimums.iter() {
            wire::put_u64(out, u64::from(*db));
            out.extend_from_slice(&buckets.to_le_bytes());
            wire::put_u64(out, *revision);
        }
    }

    /// The inverse of [`Minimums::put`].
    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Corrupt> {
        /// The buckets, and at least a byte for each number.
        const LEAST_BYTES: usize = 18;

        reader.u8()?;
        let mut minimums = Vec::new();
        for _ in 0..reader.count(LEAST_BYTES)? {
            minimums.push(Minimum { db: reader.u16()?, buckets: reader.u128_le()?, revision: reader.u64()? });
        }
        Ok(Self::of(minimums.into_iter()))
    }
}
