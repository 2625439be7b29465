//! What earlier releases offered with their own record of a tenant. New code does not use it.

#![allow(deprecated, missing_docs, reason = "the replacements are documented")]

use std::io::Read;
use std::path::Path;

use quorate_keyspace::View;
use quorate_raft::{Capture, ChangeError};
use quorate_storage::backup::Head;

use super::cluster::ClusterCut;
use super::file::{Facts, FileError, load_tenants};
use super::source::Source;
use super::state::State;
use crate::catalog::compat::ReleasedRecord;

#[deprecated = "use `ClusterCut`, whose backups keep the enforcement and the local limits of tenants"]
pub struct Cut {
    pub main: Capture,
    pub tenants: Vec<(ReleasedRecord, State)>,
}

impl Cut {
    pub(crate) fn of(ClusterCut { main, tenants }: ClusterCut) -> Self {
        Self { main, tenants: tenants.into_iter().map(|(record, state)| (ReleasedRecord::of(record), state)).collect() }
    }

    pub fn alone(main: Capture) -> Result<Self, ChangeError> {
        ClusterCut::alone(main).map(Self::of)
    }

    pub fn into_source(self, group_uuid: [u8; 16], member: u64, taken_ms: u64) -> Source {
        let tenants = self.tenants.into_iter().map(|(record, state)| (record.current(), state)).collect();
        ClusterCut { main: self.main, tenants }.into_source(group_uuid, member, taken_ms)
    }
}

#[deprecated = "use `load_tenants`"]
pub fn load_each<E: From<FileError>>(
    path: &Path,
    input: impl Read,
    is_wanted: impl FnMut(Option<&str>) -> bool,
    mut take: impl FnMut(Option<&ReleasedRecord>, &Head, View) -> Result<(), E>,
) -> Result<Facts, E> {
    load_tenants(path, input, is_wanted, |record, head, view| {
        take(record.cloned().map(ReleasedRecord::of).as_ref(), head, view)
    })
}
