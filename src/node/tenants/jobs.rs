//! Schedules the long work on the data of shards: loading and deleting replicas. `replicas.rs` does that work.
//!
//! Invariant: a group has at most one job at a time. The end of a job begins the next one, which may have become
//! necessary meanwhile. After a failure, the next one begins with the retry.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::FutureExt;
use quorate_raft::{GroupId, ReplicaId};
use tracing::Instrument;

use super::problems::Stage;
use super::{Failure, ListedShard, Tenants};
use crate::node::replicas::ReplicaJob;
use crate::node::services::ServedShard;
use crate::node::{META_GROUP, damage};

/// The work that is in progress for a group.
#[derive(Clone, Copy)]
pub(super) enum Job {
    /// Opens or deletes one replica of a shard that the catalog lists.
    Replica(ReplicaJob),
    /// Deletes all replicas and files of a shard that the catalog has deleted.
    DeleteShard,
}

impl Job {
    /// Whether a start waits for this job. It does not wait for a replica to retire, which depends on other members.
    pub(super) fn delays_start(&self) -> bool {
        !matches!(self, Self::Replica(ReplicaJob::Retire(_)))
    }
}

pub(super) struct EndedJob {
    group: GroupId,
    job: Job,
    outcome: anyhow::Result<()>,
}

impl<'a> Tenants<'a> {
    /// Begins the next job of a group, if it needs one and has none.
    pub(super) fn begin_job(&mut self, group: GroupId) {
        // The start loads the meta group, and nothing ever deletes it.
        if !self.is_meta_loaded || group == META_GROUP || self.job_of_group.contains_key(&group) {
            return;
        }

        match self.deleted.get(&group).cloned() {
            Some(served) => self.begin_deletion(group, served),
            None => self.begin_replica_job(group),
        }
    }

    /// `served` is the shard, if it was open.
    fn begin_deletion(&mut self, group: GroupId, served: Option<Arc<ServedShard>>) {
        let replicas = self.replicas.clone();
        let numbers: BTreeSet<u32> = self.stored_numbers(group).chain(replicas.numbers_with_files(group)).collect();

        let work = async move { replicas.delete_shard(served.as_deref(), group, numbers).await };
        self.add_job(group, Job::DeleteShard, work);
    }

    fn begin_replica_job(&mut self, group: GroupId) {
        let Some(ListedShard { served, record, .. }) = self.shards.get(&group) else { return };
        let oldest_stored = self.stored_numbers(group).next();
        let Some(job) = self.replicas.next_job(served, oldest_stored) else { return };

        let replicas = self.replicas.clone();
        let served = served.clone();
        let record = record.clone();
        let span = tracing::info_span!("tenant", name = record.name);
        let work = async move { replicas.run(&served, &record, job).await };

        // Even an attempt that fails may leave files.
        if let ReplicaJob::Open(number) = job {
            self.stored.insert(ReplicaId { group, number });
        }
        self.add_job(group, Job::Replica(job), work.instrument(span));
    }

    fn add_job(&mut self, group: GroupId, job: Job, work: impl Future<Output = anyhow::Result<()>> + Send + 'a) {
        let previous = self.job_of_group.insert(group, job);
        assert!(previous.is_none(), "invariant: a group has one job at a time");
        self.running_jobs.push(work.map(move |outcome| EndedJob { group, job, outcome }).boxed());
    }

    /// Records the result of a job, and begins the next one. Fails if the job has found damaged data.
    pub(super) fn end_job(&mut self, ended: EndedJob) -> Result<(), Failure> {
        let EndedJob { group, job, outcome } = ended;
        self.job_of_group.remove(&group);

        // Damage does not matter in a shard that is about to be deleted.
        let is_deleted = self.deleted.contains_key(&group);
        let outcome = match outcome {
            Err(error) if damage::is_damage(&error) && !is_deleted => return Err(Failure::Damage(error)),
            outcome => outcome,
        };
        self.problems.note(group, Stage::Job, &outcome);
        if outcome.is_err() {
            return Ok(());
        }

        match job {
            Job::DeleteShard => {
                self.deleted.remove(&group);
                self.stored.retain(|stored| stored.group != group);
            }
            // The deletion of a shard ends a retirement early, and so the replica may still be there.
            Job::Replica(ReplicaJob::Clear(number) | ReplicaJob::Retire(number)) if !is_deleted => {
                self.stored.remove(&ReplicaId { group, number });
            }
            Job::Replica(_) => {}
        }

        self.begin_job(group);
        Ok(())
    }

    /// The numbers of a group's replicas that may have a log or files, in ascending order.
    fn stored_numbers(&self, group: GroupId) -> impl Iterator<Item = u32> {
        self.stored.range(ReplicaId { group, number: 0 }..=ReplicaId { group, number: u32::MAX }).map(|id| id.number)
    }
}
