//! Client-side caching: the keys that a client reads after CLIENT TRACKING.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_common::config::ReadMode;
use quorate_common::hub::Take;
use quorate_common::hub::caches::{NOT_CACHING, Reading, Tracking};
use quorate_keyspace::base::read_keys::KeyListing;
use quorate_keyspace::commands::reads_unnamed_keys;
use quorate_keyspace::level::LISTED_READS;
use quorate_keyspace::spec::{flag, keys_of};
use quorate_keyspace::{Admission, Proto, UnitHead, View};
use quorate_raft::GroupId;
use quorate_shard::shard::executor::{ExecError, Executor, ReadReplies, Unit};
use quorate_shard::tenant::{CrossShardReply, Routes};

use super::Session;
use crate::dispatch::{Class, Permit, slices};

impl Session {
    /// If the client caches values, waits until this member has applied the writes that it has acknowledged to any
    /// client. As in Redis, their invalidations then precede the client's next reply. Only followers have to wait.
    pub(super) async fn await_invalidations(&mut self) {
        if self.state.tracking.is_none() || !self.shared.is_loaded() {
            return;
        }
        let notices = self.may_notify(Take::All);
        for group in self.shared.groups().groups() {
            self.socket.meanwhile(notices, group.until_applied(group.acknowledged())).await;
        }
        self.socket.meanwhile(notices, self.shared.hub.until_flushed()).await;
    }

    /// The client's options, if it caches what its next command reads.
    fn caching(&self) -> Option<&Tracking> {
        let asked = self.state.caching;
        self.state.tracking.as_deref().filter(|tracking| !(tracking.opt_in && !asked || tracking.opt_out && asked))
    }

    /// Whether a script that only reads runs through the log too. This member then learns which keys it reads in their
    /// order among the changes. Where the log is no option, [`Session::read_and_track`] runs the script.
    pub(super) fn tracks_scripts(&self) -> bool {
        self.caching().is_some_and(|tracking| tracking.prefixes.is_none())
            && self.read_mode() != ReadMode::Local
            && !self.memory_is_used_up()
    }

    /// Whether the client caches the replies of reads whose arguments may not name all their keys.
    #[inline]
    pub(super) fn caches_unnamed_keys<'c>(&self, mut calls: impl Iterator<Item = Permit<'c>>) -> bool {
        self.caching().is_some_and(|tracking| tracking.prefixes.is_none())
            && calls.any(|permit| reads_unnamed_keys(permit.keyspace(), &slices(permit.request)))
    }

    /// Runs such reads on the present shard without the log, and tracks the keys that they report. The caller must send
    /// the replies before the client's next invalidation.
    pub(super) async fn read_and_track(
        &mut self,
        head: UnitHead<'_>,
        calls: Vec<(u16, Permit<'_>)>,
        notices: Option<(Proto, Take)>,
    ) -> Result<ReadReplies, ExecError> {
        let shard = self.route.group(&self.shared).clone();
        let mode = self.read_mode();
        if mode == ReadMode::Local {
            self.state.see_writes(&shard).await;
        }

        let revision = || shard.engine().known(View::revision);
        let reading = self.shared.hub.begin_read(self.client.id, named_keys(calls.iter().copied()), revision);
        let admission = Admission { lists_keys: shard.engine().level() >= LISTED_READS, ..self.state.admission() };
        let unit = Unit::admitted(head, &admission, calls.into_iter());
        let mut outcome = self.socket.meanwhile(notices, shard.read_unit(mode, unit)).await;

        let hub = &self.shared.hub;
        match outcome.as_mut().map(|read| KeyListing::take(&mut read.replies)) {
            Ok(Some(listing)) => hub.end_listed_read(self.client.id, reading, listing, revision),
            // The keys are unknown, so the client must not keep the replies.
            Ok(None) => {
                hub.end_read(self.client.id, reading, None);
                hub.flush_client(self.client.id);
            }
            Err(_) => hub.end_read(self.client.id, reading, None),
        }
        outcome
    }

    /// Call this before a client runs reads without the log, each with its database. The result is for
    /// [`Session::end_read`]. `None` if the client does not cache what they read.
    pub(super) fn begin_read<'c>(
        &self,
        group: &Executor,
        calls: impl Iterator<Item = (u16, Permit<'c>)>,
    ) -> Option<Reading> {
        self.caching()?;
        let keys = named_keys(calls);
        (!keys.is_empty())
            .then(|| self.shared.hub.begin_read(self.client.id, keys, || group.engine().known(View::revision)))
    }

    /// Call this with the reply in the output, so that an invalidation follows it. `seen`: see
    /// [`Caches::end`](quorate_common::hub::caches::Caches::end).
    pub(super) fn end_read(&self, reading: Option<Reading>, seen: Option<Option<u64>>) {
        if let Some(reading) = reading {
            self.shared.hub.end_read(self.client.id, reading, seen);
        }
    }

    /// Like [`Session::begin_read`], for commands on several shards.
    pub(super) fn begin_cross_shard_reads(
        &self,
        routes: &Routes,
        calls: &[(u16, Permit<'_>)],
    ) -> Vec<(GroupId, Reading)> {
        let mut keys: BTreeMap<GroupId, BTreeSet<(u16, Bytes)>> = BTreeMap::new();
        for (db, permit) in calls.iter().filter(|(_, permit)| self.caching().is_some() && may_read(permit)) {
            for key in routes.colocation().keys(permit.keyspace(), &slices(permit.request)) {
                keys.entry(routes.owner(routes.slot_of(key))).or_default().insert((*db, Bytes::copy_from_slice(key)));
            }
        }
        let revision = |id| routes.group(id).map_or(0, |group| group.engine().known(View::revision));
        keys.into_iter()
            .map(|(id, keys)| (id, self.shared.hub.begin_read(self.client.id, keys, || revision(id))))
            .collect()
    }

    /// Like [`Session::end_read`]. Reads that have run in the log are tracked there, unless one shard has read for
    /// others.
    pub(super) fn end_cross_shard_reads(&self, readings: Vec<(GroupId, Reading)>, joined: Option<&CrossShardReply>) {
        for (id, reading) in readings {
            let shown = |joined: &CrossShardReply| {
                joined.revisions.iter().find(|(group, _)| *group == id).map(|(_, revision)| *revision)
            };
            // Revision 0 invalidates the values at once.
            let seen = joined.and_then(|joined| shown(joined).or(joined.has_gathered.then_some(0)));
            self.end_read(Some(reading), seen.map(Some));
        }
    }

    /// The client for a unit in the log, if its cache needs to know what the unit reads, or which changes are its own.
    pub(super) fn sender<'c>(&self, mut calls: impl Iterator<Item = Permit<'c>>) -> Option<u64> {
        let tracking = self.state.tracking.as_ref()?;
        if tracking.prefixes.is_none() && self.caching().is_some() && calls.any(|permit| may_read(&permit)) {
            return Some(self.client.id);
        }
        tracking.no_loop.then_some(self.client.id | NOT_CACHING)
    }
}

/// The keys in the arguments of the calls whose replies a client may cache, each with its database.
fn named_keys<'c>(calls: impl Iterator<Item = (u16, Permit<'c>)>) -> BTreeSet<(u16, Bytes)> {
    let mut keys = BTreeSet::new();
    for (db, permit) in calls.filter(|(_, permit)| may_read(permit)) {
        let args = slices(permit.request);
        let found = keys_of(permit.entry.meta, &args).unwrap_or_default();
        keys.extend(found.iter().map(|(at, _)| (db, Bytes::copy_from_slice(args[*at]))));
    }
    keys
}

/// Whether the reply to a call can be a value to cache.
fn may_read(permit: &Permit<'_>) -> bool {
    permit.entry.class == Class::Read || permit.entry.runs_script || permit.entry.has(flag::READONLY)
}
