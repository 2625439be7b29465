//! Writes what a recovery has found as a backup. It holds one shard in memory at a time, or the two of a move.
//!
//! A backup has no open transaction and no open move, so this takes the steps that the leaders of a new cluster would
//! take.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;

use anyhow::{Context, anyhow};
use quorate_keyspace::steps::Step;
use quorate_keyspace::{Keyspace, Parcel, View, cuts};
use quorate_raft::inspect::LogPlace;
use quorate_raft::{Capture, GroupId};
use quorate_shard::backup::changes::take_step;
use quorate_shard::backup::{self, Existing, Facts, Source};
use quorate_shard::catalog::{Sharding, TenantRecord};
use quorate_shard::packing::Packing;
use quorate_shard::shard::engine::state_of;
use quorate_storage::backup::begin_bundle;

use super::choice::Recovery;

impl Recovery {
    /// Writes and verifies a new file.
    pub(crate) fn into_backup(self, file: &Path, packing: &Packing) -> anyhow::Result<Facts> {
        let outlines = self.replicas.keys().filter_map(|id| Some(&self.chosen(*id)?.outline));
        let estimated_bytes = outlines.map(View::data_bytes).sum();

        // This thread encodes the states, and another one verifies and stores them.
        let (reader, writer) = io::pipe()?;
        let saved = std::thread::scope(|scope| {
            let saver = scope.spawn(|| backup::save_packed(file, reader, packing, estimated_bytes, |_, _, _| ()));
            let written = self.write_bundle(writer);
            let saved = saver.join().map_err(|_| anyhow!("cannot write the backup"))?;

            // If one side of the pipe fails, so does the other. A broken pipe is only the result of the saver's error.
            match written {
                Err(error) if !is_broken_pipe(&error) => Err(error),
                _ => Ok(saved?),
            }
        })?;
        Ok(saved.commit(Existing::Kept)?)
    }

    /// Writes the states of all groups that stay, tenant by tenant.
    fn write_bundle(&self, mut out: impl Write) -> anyhow::Result<()> {
        let primaries = self.replicas.keys().filter(|id| self.records[id].shard_of.is_none());
        let groups = Vec::from_iter(primaries.flat_map(|primary| self.groups_of(*primary)));

        // Several states need a head with the records of all but the first, which is that of `default`.
        if groups.len() > 1 {
            let record = |id: &GroupId| TenantRecord { sharding: Sharding::default(), ..self.records[id].clone() };
            let list = serde_json::to_vec(&Vec::from_iter(groups[1..].iter().map(record)))?;
            out.write_all(&begin_bundle(groups.len() as u32, &list))?;
        }

        let taken_ms = groups.iter().filter_map(|id| Some(self.chosen(*id)?.outline.now_ms())).max().unwrap_or(0);
        let owner = &self.meta_replica().dir.owner;
        for id in groups {
            let mut views = BTreeMap::from([(id, self.after_move(id)?.without_sites())]);
            cuts::restart(&mut views);

            let LogPlace { term, leader, index } = self.last_of(id);
            let state = Capture { index, term, leader, view: state_of(views[&id].clone()) };
            Source::new(*owner.cluster.as_bytes(), owner.member, taken_ms, state)
                .try_for_each(|piece| out.write_all(&piece))?;
        }
        Ok(())
    }

    /// Commits the transactions that a coordinator has decided, and aborts the others.
    fn after_transactions(&self, id: GroupId) -> anyhow::Result<Keyspace> {
        let mut keyspace = Keyspace::from_view(&self.load(id)?);
        for (transaction, coordinator) in Vec::from_iter(keyspace.lock_holders()) {
            let step = match self.chosen(coordinator).and_then(|replica| replica.decisions.get(&transaction)) {
                Some(decision) => Step::Commit(transaction, decision.clone()),
                None => Step::Abort(transaction),
            };
            take_step(&mut keyspace, &step)?;
        }
        Ok(keyspace)
    }

    /// The state of a group after its open transactions, and after the open move of its tenant if it is a side of that.
    fn after_move(&self, id: GroupId) -> anyhow::Result<View> {
        let mut keyspace = self.after_transactions(id)?;
        let primary = self.records[&id].shard_of.unwrap_or(id);

        // A new shard may not have received its first entry yet.
        if id != primary && !keyspace.is_created() {
            let founding = self.chosen(primary).and_then(|replica| replica.outline.founding());
            take_step(&mut keyspace, &founding.context("a tenant has a shard, but no data")?)?;
        }

        let Sharding { moves: number, moving, .. } = &self.records[&primary].sharding;
        match moving {
            Some(open) if open.from == id => take_step(&mut keyspace, &Step::Drop(*number))?,
            Some(open) if open.to == id && keyspace.needs_parcel(*number) => {
                self.adopt_buckets(&mut keyspace, open.from, *number)?;
            }
            _ => {}
        }
        Ok(keyspace.view())
    }

    /// Gives the `target` of a move the buckets that its source has released. If the source has not done so yet, it
    /// keeps them.
    fn adopt_buckets(&self, target: &mut Keyspace, source_id: GroupId, move_number: u64) -> anyhow::Result<()> {
        let source = self.after_transactions(source_id)?;
        let mut definitions = Vec::new();
        let released = source.released(move_number);
        let adoption = source.adoption(source_id, &mut definitions);

        if let (Some(released), Some(adoption)) = (released, adoption) {
            target.offer(Parcel::of(move_number, &released));
            take_step(target, &Step::Adopt(adoption))?;
        }
        Ok(())
    }
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::BrokenPipe)
}
