//! Reads the members and the catalog of the main group without its data, so that clients can be served while that
//! loads.

use std::io;

use bytes::Bytes;

use super::replica::Handle;
use crate::codec::manifest::decode_manifest;
use crate::codec::system::{SystemCommand, SystemState};
use crate::consensus::log_store::LogStore;
use crate::placement::ReplicaRole;
use crate::transport::GroupView;
use crate::types::{Data, Membership, Payload, owned, witnesses_in};

/// Maximum bytes of entries in one step.
const STEP_BYTES: u64 = 1 << 20;

impl Handle {
    /// Publishes what the replica will find when it opens, given the manifest of its checkpoint. Blocks.
    pub(crate) fn preview(&self, manifest: Option<Bytes>, log: &LogStore) -> io::Result<()> {
        let manifest = manifest.map(decode_manifest).transpose().map_err(io::Error::other)?;
        let (mut next, mut members, mut system) = match manifest {
            Some((meta, system, _)) => {
                (meta.last_log_id.map_or(0, |id| id.index() + 1), meta.last_membership.membership().clone(), system)
            }
            None => (0, Membership::default(), SystemState::default()),
        };
        let end = log.committed()?.map_or(0, |id| id.index() + 1);
        while next < end {
            let entries = log.entries(next, end, STEP_BYTES)?;
            if entries.first().is_none_or(|first| first.log_id.index() != next) {
                break;
            }
            next += entries.len() as u64;
            for entry in entries {
                match entry.payload {
                    Payload::Membership(membership) => {
                        system.change_members(&members, &membership);
                        members = membership;
                    }
                    Payload::Normal(Data::System(bytes)) => {
                        system.apply(&SystemCommand::decode(bytes).map_err(io::Error::other)?);
                    }
                    _ => {}
                }
            }
        }
        if system.cluster != self.me.cluster || members.get_node(&self.me.member).is_none() {
            return Ok(());
        }
        self.placement.lock().placement.replicas = members.voter_ids().map(|id| (id, 0)).collect();
        self.placement.lock().roles = witnesses_in(&members).into_iter().map(|id| (id, ReplicaRole::Witness)).collect();
        *self.early_catalog.lock() = system.catalog;
        let members = members.nodes().map(owned).collect();
        self.transport.directory().update(self.id, GroupView { members, removed: system.removed });
        Ok(())
    }
}
