//! The catalog: the groups that depend on the main group, each with an opaque record of the upper layer.
//!
//! Invariant: no two groups ever get the same id, because a member must not vote in a group whose votes it has deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::wire::{Malformed, Reader, put_bytes};
use crate::types::{GroupId, MemberId};

/// The id of the first dependent group. The main group has a lower one.
const FIRST_ID: GroupId = 2;

/// The catalog at one position in the main group's log. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Catalog {
    /// Counts the changes.
    pub version: u64,
    /// Counts the groups that were created.
    pub created: u64,
    /// The record of each group that exists.
    pub records: Arc<BTreeMap<GroupId, Bytes>>,
    /// The record of the main group; empty until its first [update](CatalogChange::Update).
    pub main: Bytes,
    /// The member that the dependent groups have to remove, so that the main group can remove it too.
    pub leaving: Option<MemberId>,
    /// The members that should have no replica of a dependent group.
    pub draining: BTreeSet<MemberId>,
}

/// A change of the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatalogChange {
    /// Adds the group [`Catalog::next_id`].
    Create(Bytes),
    /// Replaces the record of a group.
    Update(GroupId, Bytes),
    /// Deletes a group.
    Delete(GroupId),
    /// Names the member that is being removed, or none.
    Leaving(Option<MemberId>),
    /// Says whether a member is drained.
    Draining(MemberId, bool),
}

impl Catalog {
    /// Returns the id of the next group.
    pub fn next_id(&self) -> GroupId {
        FIRST_ID + self.created
    }

    /// Returns the ids of all groups that were ever created. A group without a record is permanently deleted.
    pub fn allocated(&self) -> RangeInclusive<GroupId> {
        FIRST_ID..=self.next_id() - 1
    }

    /// Returns those voters of the main group that may hold replicas.
    pub fn hosts(&self, voters: &[MemberId]) -> BTreeSet<MemberId> {
        voters.iter().copied().filter(|id| !self.draining.contains(id)).collect()
    }

    /// Applies a change.
    pub fn apply(&mut self, change: &CatalogChange) {
        let next_id = self.next_id();
        match change {
            CatalogChange::Create(record) => {
                Arc::make_mut(&mut self.records).insert(next_id, Bytes::copy_from_slice(record));
                self.created += 1;
            }
            CatalogChange::Update(..FIRST_ID, record) => self.main = Bytes::copy_from_slice(record),
            CatalogChange::Update(id, record) => {
                Arc::make_mut(&mut self.records).entry(*id).and_modify(|old| *old = Bytes::copy_from_slice(record));
            }
            CatalogChange::Delete(id) => drop(Arc::make_mut(&mut self.records).remove(id)),
            CatalogChange::Leaving(member) => self.leaving = *member,
            CatalogChange::Draining(member, true) => drop(self.draining.insert(*member)),
            CatalogChange::Draining(member, false) => drop(self.draining.remove(member)),
        }
        self.version += 1;
    }

    /// Appends nothing for a catalog that has never changed, so that builds without catalogs can read the result.
    pub(crate) fn put_last(&self, out: &mut BytesMut) {
        if self.version == 0 {
            return;
        }
        [self.version, self.created, self.leaving.unwrap_or(0)].into_iter().for_each(|number| out.put_u64(number));
        let main = (!self.main.is_empty()).then_some((&0, &self.main));
        out.put_u32((main.iter().len() + self.records.len()) as u32);
        for (id, record) in main.into_iter().chain(&*self.records) {
            out.put_u64(*id);
            put_bytes(out, record);
        }
        self.draining.iter().for_each(|member| out.put_u64(*member));
    }

    /// Reads the rest of a message.
    pub(crate) fn read_last(reader: &mut Reader) -> Result<Self, Malformed> {
        if reader.0.is_empty() {
            return Ok(Self::default());
        }
        let (version, created, leaving) = (reader.u64()?, reader.u64()?, reader.u64()?);
        let count = reader.count(12)?;
        let mut records: BTreeMap<GroupId, Bytes> =
            (0..count).map(|_| Ok((reader.u64()?, reader.bytes()?))).collect::<Result<_, Malformed>>()?;
        let draining = (0..reader.0.len() / 8).map(|_| reader.u64()).collect::<Result<_, _>>()?;
        reader.end()?;
        Ok(Self {
            version,
            created,
            main: records.remove(&0).unwrap_or_default(),
            records: Arc::new(records),
            leaving: Some(leaving).filter(|id| *id != 0),
            draining,
        })
    }
}

impl CatalogChange {
    pub(crate) fn put(&self, out: &mut BytesMut) {
        let (kind, id, record): (u8, u64, &[u8]) = match self {
            Self::Create(record) => (1, 0, record),
            Self::Update(id, record) => (2, *id, record),
            Self::Delete(id) => (3, *id, &[]),
            Self::Leaving(member) => (4, member.unwrap_or(0), &[]),
            Self::Draining(member, drains) => (5 + u8::from(!drains), *member, &[]),
        };
        out.put_u8(kind);
        out.put_u64(id);
        put_bytes(out, record);
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        Ok(match (reader.u8()?, reader.u64()?, reader.bytes()?) {
            (1, _, record) => Self::Create(record),
            (2, id, record) => Self::Update(id, record),
            (3, id, _) => Self::Delete(id),
            (4, member, _) => Self::Leaving(Some(member).filter(|id| *id != 0)),
            (kind @ (5 | 6), member, _) => Self::Draining(member, kind == 5),
            _ => return Err(Malformed::Bytes("change of the catalog")),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deleted_group_never_returns() {
        let (mut catalog, record) = (Catalog::default(), Bytes::from_static(b"shop"));
        assert!(catalog.allocated().is_empty());
        let create = CatalogChange::Create(record.clone());
        for change in [create.clone(), CatalogChange::Delete(2), CatalogChange::Update(2, record.clone()), create] {
            catalog.apply(&change);
        }
        assert_eq!((catalog.allocated(), &*catalog.records), (2..=3, &BTreeMap::from([(3, record)])));
    }
}
