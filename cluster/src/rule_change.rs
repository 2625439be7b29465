//! Changes the colocation rules of a tenant with several shards, on the leader of the meta group.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_common::metrics::process::format_size;
use quorate_raft::{ChangeError, GroupId, MemberId};
use quorate_shard::shard::executor::ExecError;
use quorate_shard::tenant::{Routes, RuleChange};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::api::{ApiError, Request, ShardRequest};
use crate::cluster::Cluster;
use crate::placer::{Placer, Shard};
use crate::resharder::FULL_PERCENT;

/// The most bytes that may change shards. Requests wait while they do.
const MOST_BYTES: u64 = 1 << 30;
/// How long a shard may take to visit its keys.
const VISIT_TIMEOUT: Duration = Duration::from_secs(180);
/// The shards stay locked for at most the sum of a base, a multiple of the time of that visit, and an allowance for the size.
const BASE_TIME: Duration = Duration::from_secs(3);
const VISITS: u32 = 3;
const MEGABYTE_TIME: Duration = Duration::from_millis(200);

fn refused(why: impl ToString) -> ApiError {
    ChangeError::Refused(why.to_string()).into()
}

impl Cluster {
    /// Returns the outcome of the commit. Before that, an error changes nothing.
    pub(crate) async fn change_rules(
        &self,
        name: &str,
        routes: &Routes,
        rules: &[String],
    ) -> Result<Result<(), ExecError>, ApiError> {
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
            return Err(refused(format!("{bytes} of keys would change shards, and the limit is {most}")));
        }
        self.check_arrivals(&arriving).await?;

        tracing::info!(tenant = name, bytes, "moving keys for new colocation rules; requests wait meanwhile");
        let time = BASE_TIME + visit * VISITS + MEGABYTE_TIME * (bytes >> 20) as u32;
        let change = routes.lock_for_rules(rules, time).await.map_err(|error| match error {
            ExecError::Unknown(_) => refused("a shard has not responded"),
            error => refused(error.to_string().trim_start_matches("ERR ")),
        })?;
        let sent = timeout(time, self.ask_sources(name, routes, rules, Some(&change))).await;
        sent.map_err(|_| refused(format!("its keys have not moved within {} s", time.as_secs())))??;
        Ok(change.commit().await)
    }

    /// Checks that the members of these shards have room for the arriving bytes.
    async fn check_arrivals(&self, arriving: &[(GroupId, u64)]) -> Result<(), ApiError> {
        let survey = self.survey().await?;
        let mut needs = BTreeMap::<MemberId, Shard>::new();
        for (group, bytes) in arriving.iter().filter(|(_, bytes)| *bytes > 0) {
            let shard = survey.shards.get(group).ok_or(ChangeError::Busy)?;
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
                Err(refused(format!("member {id} has no room for {} of keys", format_size(need.bytes))))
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
    ) -> Result<Vec<Value>, ApiError> {
        let shards = routes.shards();
        let targets =
            &Vec::from_iter(shards.iter().map(|(shard, buckets)| (shard.group().id(), buckets.to_le_bytes())));

        let asked = shards.iter().map(|(shard, _)| async move {
            let (group, rules) = (shard.group().id(), rules.to_vec());
            let lock = change.map(|change| (change.id().to_le_bytes(), change.revision_of(group)));
            let leader = shard.group().leader_id().ok_or_else(|| refused(format!("shard {group} has no leader")))?;
            if leader == shard.group().member_id() {
                return self.depart(name, group, rules, targets, lock).await;
            }

            let request =
                ShardRequest::Depart { tenant: name.to_owned(), group, rules, targets: targets.clone(), lock };
            self.ask(leader, &Request::Shards(request), VISIT_TIMEOUT * if lock.is_some() { VISITS } else { 1 }).await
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
        done.map_err(|error| refused(format!("shard {group} cannot send its keys ({error})")))
    }
}
