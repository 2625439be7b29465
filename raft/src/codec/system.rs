//! This crate's own replicated state: the group's UUID, the allocated member ids, the catalog, and an open dispute.
//!
//! Entries of the log change it, and checkpoints and snapshots hold it, like the state machine's data.
//!
//! Invariant: no two members ever get the same id, because votes and entries are promised under it.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};
#[cfg(madsim)]
use quorate_storage::mutants::{self, Mutant};
use uuid::Uuid;

use crate::codec::catalog::{Catalog, CatalogChange};
use crate::codec::dispute::{Dispute, Ruling};
use crate::codec::wire::{Malformed, Reader};
use crate::types::{MemberId, Membership};

const VERSION: u8 = 1;
/// Set in the number of removed members if a dispute follows them.
const HAS_DISPUTE: u32 = 1 << 31;

/// This crate's replicated state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SystemState {
    /// The group's UUID; nil until the group's first entry is applied.
    pub(crate) cluster: Uuid,
    /// The next id to allocate.
    pub(crate) next_member: MemberId,
    /// Removed members. If they connect, they learn why they are refused. Only those of the main group count.
    pub(crate) removed: BTreeSet<MemberId>,
    pub(crate) dispute: Option<Dispute>,
    /// Not part of [`SystemState::put`]: it comes last in a manifest and in a snapshot's first message.
    pub(crate) catalog: Catalog,
}

impl Default for SystemState {
    fn default() -> Self {
        Self {
            cluster: Uuid::nil(),
            next_member: 1,
            removed: BTreeSet::new(),
            dispute: None,
            catalog: Catalog::default(),
        }
    }
}

/// A change of [`SystemState`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SystemCommand {
    /// The first entry of a group: its UUID, and the id of its first member.
    Create { cluster: Uuid, first: MemberId },
    /// Allocates a member id and returns it.
    AllocateMember,
    /// Records that a member was removed.
    Removed(MemberId),
    /// Marks a position at which all members digest their data.
    Check {
        /// A caller waits, so the members compute without pauses.
        hurry: bool,
    },
    /// Changes the catalog if it has the version `follows`. The answer is empty if it had.
    Catalog { follows: u64, change: CatalogChange },
    /// Opens a dispute, unless one is open.
    Dispute(Dispute),
    /// Ends a dispute.
    Ruling(Ruling),
}

impl SystemCommand {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(VERSION);
        match self {
            SystemCommand::Create { cluster, first } => {
                out.put_u8(1);
                out.put_u128(cluster.as_u128());
                out.put_u64(*first);
            }
            SystemCommand::AllocateMember => out.put_u8(2),
            SystemCommand::Removed(id) => {
                out.put_u8(3);
                out.put_u64(*id);
            }
            SystemCommand::Check { hurry } => {
                out.put_u8(4);
                out.put_u8(u8::from(*hurry));
            }
            SystemCommand::Catalog { follows, change } => {
                out.put_u8(5);
                out.put_u64(*follows);
                change.put(&mut out);
            }
            SystemCommand::Dispute(dispute) => {
                out.put_u8(6);
                dispute.put(&mut out);
            }
            SystemCommand::Ruling(ruling) => {
                out.put_u8(7);
                ruling.put(&mut out);
            }
        }
        out.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let mut reader = Reader(bytes);
        reader.version("a system command", VERSION)?;
        let command = match reader.u8()? {
            1 => SystemCommand::Create { cluster: reader.uuid()?, first: reader.u64()? },
            2 => SystemCommand::AllocateMember,
            3 => SystemCommand::Removed(reader.u64()?),
            4 => SystemCommand::Check { hurry: reader.bool()? },
            5 => SystemCommand::Catalog { follows: reader.u64()?, change: CatalogChange::read(&mut reader)? },
            6 => SystemCommand::Dispute(Dispute::read(&mut reader)?),
            7 => SystemCommand::Ruling(Ruling::read(&mut reader)?),
            _ => return Err(Malformed::Bytes("system command")),
        };
        reader.end()?;
        Ok(command)
    }
}

impl SystemState {
    /// Applies a command and returns its answer for the proposer.
    pub(crate) fn apply(&mut self, command: &SystemCommand) -> Bytes {
        match command {
            SystemCommand::Create { cluster, first } => {
                if self.cluster.is_nil() {
                    self.cluster = *cluster;
                }
                self.next_member = self.next_member.max(first + 1);
                Bytes::new()
            }
            SystemCommand::AllocateMember => {
                let id = self.next_member;
                self.next_member += 1;
                Bytes::copy_from_slice(&id.to_be_bytes())
            }
            SystemCommand::Removed(id) => {
                self.removed.insert(*id);
                self.next_member = self.next_member.max(id + 1);
                Bytes::new()
            }
            SystemCommand::Check { .. } => Bytes::new(),
            SystemCommand::Catalog { follows, .. } if *follows != self.catalog.version => {
                Bytes::from_static(b"outdated")
            }
            SystemCommand::Catalog { change, .. } => {
                self.catalog.apply(change);
                Bytes::new()
            }
            SystemCommand::Dispute(dispute) => {
                self.dispute.get_or_insert_with(|| dispute.clone());
                Bytes::new()
            }
            SystemCommand::Ruling(ruling) => {
                self.dispute.take_if(|dispute| ruling.ends(dispute));
                Bytes::new()
            }
        }
    }

    /// Applies a change of the members. Their ids are never allocated again, however they came in.
    pub(crate) fn change_members(&mut self, before: &Membership, after: &Membership) {
        self.next_member = after.nodes().map(|(id, _)| id + 1).fold(self.next_member, u64::max);
        #[cfg(madsim)]
        if mutants::on(Mutant::RemovalNotRecorded) {
            return;
        }
        self.removed.extend(before.nodes().map(|(id, _)| *id).filter(|id| after.get_node(id).is_none()));
    }

    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u128(self.cluster.as_u128());
        out.put_u64(self.next_member);
        out.put_u32(self.removed.len() as u32 | if self.dispute.is_some() { HAS_DISPUTE } else { 0 });
        for id in &self.removed {
            out.put_u64(*id);
        }
        if let Some(dispute) = &self.dispute {
            dispute.put(out);
        }
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        let cluster = reader.uuid()?;
        let next_member = reader.u64()?;
        let count = reader.u32()?;
        let removed = (0..count & !HAS_DISPUTE).map(|_| reader.u64()).collect::<Result<_, _>>()?;
        let dispute = (count & HAS_DISPUTE != 0).then(|| Dispute::read(reader)).transpose()?;
        Ok(Self { cluster, next_member, removed, dispute, catalog: Catalog::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_given_out_once() {
        let mut state = SystemState::default();
        let cluster = Uuid::from_u128(5);
        state.apply(&SystemCommand::Create { cluster, first: 1 });
        let ids: Vec<_> = (0..3).map(|_| state.apply(&SystemCommand::AllocateMember)).collect();
        assert_eq!(ids, [2u64, 3, 4].map(|i| Bytes::copy_from_slice(&i.to_be_bytes())));
        state.apply(&SystemCommand::Removed(4));
        let voters = |ids: [u64; 2]| Membership::new_with_defaults(vec![ids.into()], []);
        state.change_members(&voters([1, 2]), &voters([2, 3]));
        assert_eq!(state.removed, [1, 4].into());
        assert_eq!(state.apply(&SystemCommand::AllocateMember)[..], 5u64.to_be_bytes());

        let mut out = BytesMut::new();
        state.put(&mut out);
        assert_eq!(SystemState::read(&mut Reader(out.freeze())).unwrap(), state);
    }

    #[test]
    fn commands_come_back() {
        for command in [
            SystemCommand::Create { cluster: Uuid::from_u128(9), first: 1 },
            SystemCommand::AllocateMember,
            SystemCommand::Removed(7),
            SystemCommand::Check { hurry: true },
            SystemCommand::Catalog { follows: 3, change: CatalogChange::Update(2, Bytes::from_static(b"shop")) },
            SystemCommand::Catalog { follows: 4, change: CatalogChange::Leaving(None) },
        ] {
            assert_eq!(SystemCommand::decode(command.encode()).unwrap(), command);
        }
        assert!(SystemCommand::decode(Bytes::from_static(&[1, 99])).is_err());
    }
}
