//! Changes the colocation rules of a tenant with several shards, on the leader of the meta group.
//!
//! Requests wait while the shards are locked, so the first attempt gets little time. Each further attempt gets twice as
//! much.
//!
//! Invariant: only the commit changes anything. A lost response to an earlier step therefore leaves no doubt about the
//! outcome.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_common::metrics::process::format_size;
use quorate_raft::{ChangeError, GroupId, MemberId};
use quorate_shard::shard::executor::{ExecError, Refusal};
use quorate_shard::tenant::{Router, Routes, RuleChange};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::api::{ApiError, Request, ShardRequest};
use crate::cluster::Cluster;
use crate::placer::{Placer, Shard};
use crate::resharder::FULL_PERCENT;

/// The most bytes that may change shards. Requests wait while they do.
const MOST_BYTES: u64 = 1 << 30;
/// How long a shard may take to visit its keys.
const VISIT_TIMEOUT: Duration = Duration::from_secs(180);
/// The first attempt locks the shards for at most the sum of a base, a multiple of the time of that visit, and an
/// allowance for the size.
const BASE_TIME: Duration = Duration::from_secs(3);
const VISITS: u32 = 3;
const MEGABYTE_TIME: Duration = Duration::from_millis(200);
/// Maximum number of attempts.
const ATTEMPTS: u32 = 4;
/// The most that a retry adds to the time of the first attempt. If this member dies, the tenant stays locked until the
/// time has passed.
const MOST_EXTRA_TIME: Duration = Duration::from_secs(60);
/// The pause between two attempts, in which the waiting requests run and a shard can elect a leader. Both need the full
/// pause after the first attempt too, so it is no `Backoff`.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// No attempt begins after this time, because the operator's request would time out before its end.
const RETRY_WINDOW: Duration = Duration::from_secs(4 * 60);

/// Why a change of rules has not succeeded.
#[derive(Debug)]
pub(crate) enum RuleFailure {
    /// Nothing was changed, and another attempt would fail for the same reason.
    Refused(String),
    /// Nothing was changed, because a shard was slow or unavailable.
    Interrupted(String),
    /// The commit was sent, and its response was lost.
    Unknown,
}

impl RuleFailure {
    /// The failure of a step that has certainly not changed the rules.
    fn of_step(error: &ExecError) -> Self {
        use Refusal::{Locked, Overloaded, TooSlow, Unavailable};
        match error {
            ExecError::Unknown(_) | ExecError::NotDone(Locked | Overloaded | TooSlow | Unavailable(_)) => {
                Self::Interrupted(reason_of(error))
            }
            ExecError::NotDone(_) => Self::Refused(reason_of(error)),
        }
    }

    /// The failure of a request to the leader of a source.
    fn of_source(group: GroupId, error: ApiError) -> Self {
        // A member of version 0.5.0 passes on the error that a client would get for a lost response.
        let is_lost = error.code == "unknown_outcome" || error.message.contains("(UNKNOWN ");
        if is_lost || error.code == "unreachable" {
            return Self::Interrupted(format!("a member has not responded about the keys of shard {group}"));
        }
        Self::Interrupted(error.message)
    }
}

/// Describes the error of a step before the commit. Its own text is about the write of a client.
fn reason_of(error: &ExecError) -> String {
    match error {
        ExecError::Unknown(_) => "a shard has not responded".to_owned(),
        ExecError::NotDone(Refusal::TooSlow) => "the locks of the shards have expired".to_owned(),
        ExecError::NotDone(Refusal::Invalid(why)) => why.clone(),
        ExecError::NotDone(refusal) => refusal.to_string(),
    }
}

fn refused(why: impl ToString) -> ApiError {
    ChangeError::Refused(why.to_string()).into()
}

impl Cluster {
    /// Replaces the rules, and moves the keys to their new shards.
    pub(crate) async fn change_rules(&self, name: &str, router: &Router, rules: &[String]) -> Result<(), RuleFailure> {
        let began = Instant::now();
        let mut failures = 0;
        loop {
            let merged = || RuleFailure::Interrupted("its shards were merged meanwhile".to_owned());
            let routes = router.routes().ok_or_else(merged)?;
            let why = match self.attempt_change(name, &routes, rules, 1 << failures).await {
                Err(RuleFailure::Interrupted(why)) => why,
                ended => return ended,
            };

            failures += 1;
            if failures == ATTEMPTS || began.elapsed() > RETRY_WINDOW {
                return Err(RuleFailure::Interrupted(format!("in attempt {failures}, {why}")));
            }
            tracing::warn!(tenant = name, "cannot change the colocation rules yet, retrying with more time: {why}");
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn attempt_change(
        &self,
        name: &str,
        routes: &Routes,
        rules: &[String],
        time_factor: u32,
    ) -> Result<(), RuleFailure> {
        // Each attempt measures anew: clients have written meanwhile, and a shard without a leader fails before any
        // lock.
        let began = Instant::now();
        let sizes = self.ask_sources(name, routes, rules, None).await?;
        let visit = began.elapsed();

        let size_at = |nth: usize| sizes.iter().filter_map(|of_source| of_source[nth].as_u64()).sum::<u64>();
        let arriving = Vec::from_iter(
            routes.shards().iter().enumerate().map(|(nth, (shard, _))| (shard.group().id(), size_at(nth))),
        );
        let bytes = arriving.iter().map(|(_, bytes)| bytes).sum();
        if bytes > MOST_BYTES {
            let (bytes, most) = (format_size(bytes), format_size(MOST_BYTES));
            return Err(RuleFailure::Refused(format!("{bytes} of keys would change shards, and the limit is {most}")));
        }
        self.check_arrivals(&arriving).await?;

        let usual_time = BASE_TIME + visit * VISITS + MEGABYTE_TIME * (bytes >> 20) as u32;
        let time = (usual_time * time_factor).min(usual_time + MOST_EXTRA_TIME);
        let change = routes.lock_for_rules(rules, time).await.map_err(|error| RuleFailure::of_step(&error))?;
        let timeout_s = time.as_secs();
        tracing::info!(
            tenant = name,
            bytes,
            timeout_s,
            "moving keys for new colocation rules; requests wait meanwhile"
        );

        let sent = timeout(time, self.ask_sources(name, routes, rules, Some(&change))).await;
        sent.map_err(|_| RuleFailure::Interrupted(format!("its keys have not moved within {timeout_s} s")))??;

        change.commit().await.map_err(|error| match error {
            ExecError::Unknown(_) => RuleFailure::Unknown,
            ExecError::NotDone(_) => RuleFailure::of_step(&error),
        })
    }

    /// Checks that the members of these shards have room for the arriving bytes.
    async fn check_arrivals(&self, arriving: &[(GroupId, u64)]) -> Result<(), RuleFailure> {
        let survey = self.survey().await.map_err(|error| RuleFailure::Interrupted(error.message))?;
        let mut needs = BTreeMap::<MemberId, Shard>::new();
        for (group, bytes) in arriving.iter().filter(|(_, bytes)| *bytes > 0) {
            let deleted = || RuleFailure::Interrupted(format!("shard {group} was deleted meanwhile"));
            let shard = survey.shards.get(group).ok_or_else(deleted)?;
            for id in &shard.placed {
                // The keys arrive in memory, even with flash.
                let need = needs.entry(*id).or_default();
                need.bytes += bytes;
                need.ram = shard.ram.map(|_| need.bytes);
            }
        }

        let placer = Placer::new(&survey.hosts, &survey.shards);
        match needs
            .iter()
            .find(|(id, need)| survey.hosts.contains_key(id) && !placer.has_room(**id, need, FULL_PERCENT))
        {
            Some((id, need)) => {
                Err(RuleFailure::Refused(format!("member {id} has no room for {} of keys", format_size(need.bytes))))
            }
            None => Ok(()),
        }
    }

    /// Sends [`ShardRequest::Depart`] to the leader of each shard.
    async fn ask_sources(
        &self,
        name: &str,
        routes: &Routes,
        rules: &[String],
        change: Option<&RuleChange>,
    ) -> Result<Vec<Value>, RuleFailure> {
        let shards = routes.shards();
        let targets =
            &Vec::from_iter(shards.iter().map(|(shard, buckets)| (shard.group().id(), buckets.to_le_bytes())));

        let asked = shards.iter().map(|(shard, _)| async move {
            let (group, rules) = (shard.group().id(), rules.to_vec());
            let lock = change.map(|change| (change.id().to_le_bytes(), change.revision_of(group)));
            let answer = match shard.group().leader_id() {
                None => Err(refused(format!("shard {group} has no leader"))),
                Some(leader) if leader == shard.group().member_id() => {
                    self.depart(name, group, rules, targets, lock).await
                }
                Some(leader) => {
                    let request =
                        ShardRequest::Depart { tenant: name.to_owned(), group, rules, targets: targets.clone(), lock };
                    let visits = if lock.is_some() { VISITS } else { 1 };
                    self.ask(leader, &Request::Shards(request), VISIT_TIMEOUT * visits).await
                }
            };
            answer.map_err(|error| RuleFailure::of_source(group, error))
        });
        try_join_all(asked.collect::<Vec<_>>()).await
    }

    /// Answers that request.
    pub(crate) async fn depart(
        &self,
        name: &str,
        group: GroupId,
        rules: Vec<String>,
        targets: &[(GroupId, [u8; 16])],
        lock: Option<([u8; 16], u64)>,
    ) -> Result<Value, ApiError> {
        let routes =
            self.member.tenants.get(name).and_then(|tenant| tenant.router()?.routes()).ok_or(ChangeError::Busy)?;
        let targets = Vec::from_iter(targets.iter().map(|(group, buckets)| (*group, u128::from_le_bytes(*buckets))));

        let done = match lock.map(|(id, revision)| (u128::from_le_bytes(id), revision)) {
            None => routes.size_departures(group, rules, &targets).await.map(|sizes| json!(sizes)),
            Some(lock) => routes.send_departures(group, rules, &targets, lock).await.map(|()| Value::Null),
        };
        done.map_err(|error| refused(format!("shard {group} cannot send its keys ({})", reason_of(&error))))
    }
}

#[cfg(test)]
mod tests {
    use quorate_raft::CallError;

    use super::*;

    #[test]
    fn a_lost_response_before_the_commit_is_no_unknown_outcome() {
        let of_old_member = refused(format!("shard 3 cannot send its keys ({})", ExecError::missed()));
        for failure in [
            RuleFailure::of_step(&ExecError::missed()),
            RuleFailure::of_source(3, CallError::Unknown("the connection was closed".to_owned()).into()),
            RuleFailure::of_source(3, of_old_member),
        ] {
            assert!(matches!(&failure, RuleFailure::Interrupted(why) if !why.contains("unknown")), "{failure:?}");
        }
    }
}
