//! Changes the colocation rules of a tenant with several shards. `keyspace/src/keyspace/shards/colocation.rs` has the
//! protocol.
//!
//! New rules give some keys other slots, and so other shards. One transaction locks all shards. Meanwhile, each shard's
//! *departures* (the keys that leave it) are *staged* at their new shards. The commit then changes the rules and the
//! keys at once. `cluster/src/rule_change.rs` calls these steps.

use std::time::Duration;

use quorate_keyspace::steps::{Step, StepReply};
use quorate_keyspace::{ALL_BUCKETS, Buckets, Departures, TransactionId, View};
use quorate_raft::GroupId;

use super::commit::{Attempt, Locking, Transaction};
use super::locked::Locked;
use super::{error_of_refusal, plan};
use crate::shard::executor::{ExecError, Executor, Refusal};
use crate::tenant::router::Routes;

/// The locks have ended before the change was complete.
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
        self.0.shards.iter().find(|locked| locked.id() == group).map_or(0, |locked| locked.revision)
    }

    /// Changes the rules. Invariant: [`Routes::send_departures`] has succeeded once for each shard.
    pub async fn commit(self) -> Result<(), ExecError> {
        match self.0.commit().await? {
            Some(_replies) => Ok(()),
            None => Err(TOO_SLOW),
        }
    }
}

impl Routes {
    /// Locks all shards for about this time. Fails unless they own the buckets that these routes name.
    pub async fn lock_for_rules(&self, rules: &[String], time: Duration) -> Result<RuleChange, ExecError> {
        let mut parts = plan::everywhere(self, &Step::Colocate(rules.to_vec()).encode());
        plan::require_buckets(&mut parts, &self.shards());

        // A move may have changed the routes between those two looks at them.
        let covered = parts.iter().fold(0, |all, part| all | part.buckets);
        if covered != ALL_BUCKETS {
            return Err(ExecError::MOVED);
        }

        let mut attempt = Attempt { extra_ms: time.as_millis() as u64, ..Attempt::default() };
        match Transaction::new(self, &parts).lock(&mut attempt, self.primary().deadline()).await? {
            Locking::Held(locked) => Ok(RuleChange(locked)),
            Locking::Refused(reply) => Err(error_of_refusal(&reply)),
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

    /// On a member with a replica of `from`: stages at each target the keys that it gets. `lock` has the id of the
    /// transaction, and the revision at which it has locked `from`.
    pub async fn send_departures(
        &self,
        from: GroupId,
        rules: Vec<String>,
        targets: &[(GroupId, Buckets)],
        lock: (TransactionId, u64),
    ) -> Result<(), ExecError> {
        let (id, revision) = lock;
        let (source, view) = self.replica_of(from)?;

        // A lock that has only been promised may precede other transactions.
        if view.revision() < revision || !view.changes_rules(id) {
            return Err(TOO_SLOW);
        }

        let mut departures = Departures::of(view, rules, targets.iter().map(|(_, buckets)| *buckets).collect());
        for number in 0.. {
            // Encoding a piece takes long, so a worker does it, and then returns `departures`.
            let encoding = source.workers().blocking(move || (departures.next(), departures));
            let (next, returned) = encoding.await.map_err(|_| ExecError::stopped())?;
            departures = returned;
            let Some((target_index, piece)) = next else { break };

            // A target accepts a piece only while it has the lock. `StepReply` calls every plain reply `Refused`.
            let (target_id, _buckets) = targets[target_index];
            let target = self.group(target_id).ok_or(ExecError::MOVED)?;
            let reply = target.step(&Step::Stage(id, [from, number], &piece)).await?;
            let is_staged = reply == StepReply::Refused("+OK\r\n".into());
            if !is_staged {
                return Err(TOO_SLOW);
            }
        }
        Ok(())
    }

    /// A shard of which this member has a replica, and its present state.
    fn replica_of(&self, group: GroupId) -> Result<(&Executor, View), ExecError> {
        let shard = self.group(group).ok_or(ExecError::MOVED)?;
        shard.check_replica()?;
        Ok((shard, shard.engine().current()))
    }
}
