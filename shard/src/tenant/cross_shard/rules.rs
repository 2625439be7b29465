//! Changes the colocation rules of a tenant with several shards. `keyspace/src/keyspace/shards/colocation.rs` has the
//! protocol.

use std::time::Duration;

use quorate_keyspace::steps::{Step, StepReply};
use quorate_keyspace::{ALL_BUCKETS, Buckets, Departures, TransactionId, View};
use quorate_raft::GroupId;

use super::commit::{Attempt, Ended, Locked, Locking, Transaction};
use super::{plan, reply_of};
use crate::shard::executor::{ExecError, Executor, Refusal};
use crate::tenant::router::Routes;

const TOO_SLOW: ExecError = ExecError::NotDone(Refusal::TooSlow);

/// The locks of all shards. Dropping it keeps the old rules.
pub struct RuleChange(Locked);

impl RuleChange {
    /// The id of its transaction.
    pub fn id(&self) -> TransactionId {
        self.0.id
    }

    /// The revision at which a shard was locked.
    pub fn revision_of(&self, group: GroupId) -> u64 {
        self.0.shards.iter().find(|(shard, _)| shard.group().id() == group).map_or(0, |(_, revision)| *revision)
    }

    /// Invariant: [`Routes::send_departures`] has succeeded once for each shard.
    pub async fn commit(self) -> Result<(), ExecError> {
        self.0.commit().await?.map(drop).ok_or(TOO_SLOW)
    }
}

impl Routes {
    /// Locks all shards for about this time. Fails unless they own the buckets that these routes name.
    pub async fn lock_for_rules(&self, rules: &[String], time: Duration) -> Result<RuleChange, ExecError> {
        let (mut parts, shards) = (plan::everywhere(self, &Step::Colocate(rules.to_vec()).encode()), self.shards());
        for part in &mut parts {
            part.buckets = shards.iter().find(|(shard, _)| shard.group().id() == part.id()).map_or(0, |own| own.1);
        }
        if parts.iter().fold(0, |all, part| all | part.buckets) != ALL_BUCKETS {
            return Err(ExecError::MOVED);
        }

        let mut attempt = Attempt { extra_ms: time.as_millis() as u64, ..Attempt::default() };
        match Transaction::new(self, &parts).lock(&mut attempt, self.primary().deadline()).await? {
            Locking::Held(locked) => Ok(RuleChange(locked)),
            Locking::Refused(reply) => reply_of(Ended::Refused(reply)).and(Err(ExecError::MOVED)),
        }
    }

    /// On a member with a replica of `source`: the bytes that each target would get from it.
    pub async fn size_departures(
        &self,
        source: GroupId,
        rules: Vec<String>,
        targets: &[(GroupId, Buckets)],
    ) -> Result<Vec<u64>, ExecError> {
        let (source, view) = self.replica_of(source)?;
        let departures = Departures::of(view, rules, targets.iter().map(|(_, buckets)| *buckets).collect());
        source.workers().blocking(move || departures.sizes()).await.map_err(|_| ExecError::stopped())
    }

    /// On a member with a replica of `from`: stages at each target the keys that it gets. The transaction has locked
    /// `from` at this revision.
    pub async fn send_departures(
        &self,
        from: GroupId,
        rules: Vec<String>,
        targets: &[(GroupId, Buckets)],
        (id, revision): (TransactionId, u64),
    ) -> Result<(), ExecError> {
        let (source, view) = self.replica_of(from)?;
        // A lock that has only been promised may precede other transactions.
        if view.revision() < revision || !view.changes_rules(id) {
            return Err(TOO_SLOW);
        }

        let mut departures = Departures::of(view, rules, targets.iter().map(|(_, buckets)| *buckets).collect());
        for number in 0.. {
            let next = source.workers().blocking(move || (departures.next(), departures)).await;
            let (Some((target, piece)), rest) = next.map_err(|_| ExecError::stopped())? else { break };
            departures = rest;

            let target = self.group(targets[target].0).ok_or(ExecError::MOVED)?;
            if target.step(&Step::Stage(id, [from, number], &piece)).await? != StepReply::Refused("+OK\r\n".into()) {
                return Err(TOO_SLOW);
            }
        }
        Ok(())
    }

    fn replica_of(&self, group: GroupId) -> Result<(&Executor, View), ExecError> {
        let shard = self.group(group).ok_or(ExecError::MOVED)?;
        shard.check_replica().map(|()| (&**shard, shard.engine().current()))
    }
}
