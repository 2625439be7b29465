//! Changes the colocation rules of a tenant with several shards, on the leader of the meta group. New rules give keys
//! other slots, so some keys have to change shards. One *attempt* is a transaction across all shards:
//!
//! 1. The leader of each shard measures the keys that would depart (`departure.rs`).
//! 2. The attempt checks that they are not too many, and that their new members have room.
//! 3. It locks all shards, and their leaders send the keys to their targets.
//! 4. It commits, which replaces the rules on all shards.
//!
//! Requests wait while the shards are locked, so the first attempt gets little time. Each further attempt gets twice as
//! much.
//!
//! Invariant: only the commit changes anything. A lost response to an earlier step therefore leaves no doubt about the
//! outcome.

mod departure;
mod failure;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_common::metrics::process::format_size;
use quorate_raft::{Group, GroupId, MemberId};
use quorate_shard::shard::executor::ExecError;
use quorate_shard::tenant::{Router, Routes, RuleChange};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

pub(crate) use self::departure::{Departure, SourceLock, TargetShard};
pub(crate) use self::failure::RuleFailure;
use crate::api::Request;
use crate::cluster::Cluster;
use crate::errors::refused;
use crate::placer::{Placer, ShardState};
use crate::resharder::MOVE_FULL_PERCENT;

/// The most bytes that may change shards. Requests wait while they do.
const MAX_MOVED_BYTES: u64 = 1 << 30;
/// How long a shard may take to measure its keys.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(180);
/// Sending the keys may take this many times as long as measuring them.
const SEND_FACTOR: u32 = 3;
/// The least time for which an attempt may lock the shards.
const BASE_LOCK_TIME: Duration = Duration::from_secs(3);
/// What each megabyte of departing keys adds to that time.
const LOCK_TIME_PER_MEGABYTE: Duration = Duration::from_millis(200);
/// The most that a retry adds to the time of the first attempt. If this member dies, the tenant stays locked until the
/// time has passed.
const MAX_EXTRA_LOCK_TIME: Duration = Duration::from_secs(60);
const MAX_ATTEMPTS: u32 = 4;
/// The pause between two attempts, in which the waiting requests run and a shard can elect a leader. Both need the full
/// pause after the first attempt too, so it is no `Backoff`.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// No attempt begins after this time, because the operator's request would time out before its end.
const RETRY_WINDOW: Duration = Duration::from_secs(4 * 60);

impl Cluster {
    /// Replaces the rules, and moves the keys to their new shards.
    pub(crate) async fn change_rules(&self, name: &str, router: &Router, rules: &[String]) -> Result<(), RuleFailure> {
        let began = Instant::now();
        let mut failures = 0;
        loop {
            let Some(routes) = router.routes() else {
                return Err(RuleFailure::Interrupted("its shards were merged meanwhile".to_owned()));
            };
            let attempt = RuleAttempt { cluster: self, name, routes: &routes, rules, earlier_failures: failures };
            let why = match attempt.run().await {
                Err(RuleFailure::Interrupted(why)) => why,
                final_result => return final_result,
            };

            failures += 1;
            if failures == MAX_ATTEMPTS || began.elapsed() > RETRY_WINDOW {
                return Err(RuleFailure::Interrupted(format!("in attempt {failures}, {why}")));
            }
            tracing::warn!(tenant = name, "cannot change the colocation rules yet, retrying with more time: {why}");
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// The keys that one shard would receive from all others.
struct Arrival {
    group: GroupId,
    bytes: u64,
}

/// One attempt to change the rules of the tenant `name`.
struct RuleAttempt<'a> {
    cluster: &'a Cluster,
    name: &'a str,
    routes: &'a Routes,
    rules: &'a [String],
    earlier_failures: u32,
}

impl RuleAttempt<'_> {
    async fn run(&self) -> Result<(), RuleFailure> {
        // Each attempt measures anew: clients have written meanwhile, and a shard without a leader fails before any
        // lock.
        let began = Instant::now();
        let arrivals = self.measure().await?;
        let measure_time = began.elapsed();

        let bytes = arrivals.iter().map(|arrival| arrival.bytes).sum();
        check_size(bytes)?;
        self.check_room(&arrivals).await?;

        // A return before the commit drops the change, which keeps the old rules.
        let lock_time = self.lock_time(measure_time, bytes);
        let locked = self.routes.lock_for_rules(self.rules, lock_time).await;
        let change = locked.map_err(|error| RuleFailure::of_step(&error))?;
        let timeout_s = lock_time.as_secs();
        tracing::info!(
            tenant = self.name,
            bytes,
            timeout_s,
            "moving keys for new colocation rules; requests wait meanwhile"
        );

        let Ok(sent) = timeout(lock_time, self.ask_sources(Some(&change))).await else {
            return Err(RuleFailure::Interrupted(format!("its keys have not moved within {timeout_s} s")));
        };
        sent?;

        change.commit().await.map_err(|error| match error {
            ExecError::Unknown(_) => RuleFailure::Unknown,
            ExecError::NotDone(_) => RuleFailure::of_step(&error),
        })
    }

    /// Returns what each shard would receive.
    async fn measure(&self) -> Result<Vec<Arrival>, RuleFailure> {
        // Each source answers with a list of sizes, in the order of the targets.
        let answers = self.ask_sources(None).await?;
        let bytes_for = |position: usize| answers.iter().filter_map(|sizes| sizes[position].as_u64()).sum();

        let groups = self.routes.shards().into_iter().map(|(shard, _)| shard.group().id());
        Ok(groups.enumerate().map(|(position, group)| Arrival { group, bytes: bytes_for(position) }).collect())
    }

    /// Checks that the members of the receiving shards have room.
    async fn check_room(&self, arrivals: &[Arrival]) -> Result<(), RuleFailure> {
        let survey = self.cluster.survey().await.map_err(|error| RuleFailure::Interrupted(error.message))?;

        // The placer judges room for a replica, so all that a member receives counts as one.
        let mut incoming = BTreeMap::<MemberId, ShardState>::new();
        for Arrival { group, bytes } in arrivals.iter().filter(|arrival| arrival.bytes > 0) {
            let Some(shard) = survey.shards.get(group) else {
                return Err(RuleFailure::Interrupted(format!("shard {group} was deleted meanwhile")));
            };
            for id in &shard.placed {
                let keys = incoming.entry(*id).or_default();
                keys.bytes += bytes;
                // The keys arrive in memory, even with flash.
                keys.ram = shard.ram.map(|_| keys.bytes);
            }
        }

        let placer = Placer::new(&survey.hosts, &survey.shards);
        for (id, keys) in &incoming {
            if survey.hosts.contains_key(id) && !placer.has_room(*id, keys, MOVE_FULL_PERCENT) {
                let size = format_size(keys.bytes);
                return Err(RuleFailure::Refused(format!("member {id} has no room for {size} of keys")));
            }
        }
        Ok(())
    }

    /// Returns for how long this attempt may lock the shards to move these bytes.
    fn lock_time(&self, measure_time: Duration, bytes: u64) -> Duration {
        let megabytes = (bytes >> 20) as u32;
        let usual_time = BASE_LOCK_TIME + measure_time * SEND_FACTOR + LOCK_TIME_PER_MEGABYTE * megabytes;

        let doubled_time = usual_time * (1 << self.earlier_failures);
        doubled_time.min(usual_time + MAX_EXTRA_LOCK_TIME)
    }

    /// Has the leader of each shard measure its departing keys, or send them under the locks of `change`.
    async fn ask_sources(&self, change: Option<&RuleChange>) -> Result<Vec<Value>, RuleFailure> {
        // The routes change when a move releases its buckets. They are read once, so all sources get the same targets.
        let shards = self.routes.shards();
        let targets: Vec<_> = shards
            .iter()
            .map(|(shard, buckets)| TargetShard { group: shard.group().id(), buckets: *buckets })
            .collect();

        let requests: Vec<_> =
            shards.iter().map(|(shard, _)| self.ask_source(shard.group(), &targets, change)).collect();
        try_join_all(requests).await
    }

    async fn ask_source(
        &self,
        source: &Group,
        targets: &[TargetShard],
        change: Option<&RuleChange>,
    ) -> Result<Value, RuleFailure> {
        let group = source.id();
        let departure = Departure {
            tenant: self.name.to_owned(),
            source: group,
            rules: self.rules.to_vec(),
            targets: targets.to_vec(),
            lock: change.map(|change| SourceLock { transaction: change.id(), revision: change.revision_of(group) }),
        };

        let answer = match source.leader_id() {
            None => Err(refused(format!("shard {group} has no leader"))),
            Some(leader) if leader == source.member_id() => self.cluster.depart(departure).await,
            Some(leader) => {
                let time_limit = if change.is_some() { MEASURE_TIMEOUT * SEND_FACTOR } else { MEASURE_TIMEOUT };
                self.cluster.ask(leader, &Request::Shards(departure.into_request()), time_limit).await
            }
        };
        answer.map_err(|error| RuleFailure::of_source(group, error))
    }
}

fn check_size(bytes: u64) -> Result<(), RuleFailure> {
    if bytes > MAX_MOVED_BYTES {
        let size = format_size(bytes);
        let limit = format_size(MAX_MOVED_BYTES);
        return Err(RuleFailure::Refused(format!("{size} of keys would change shards, and the limit is {limit}")));
    }
    Ok(())
}
