//! Checks a change of a tenant's number of shards before the catalog gets it. `--force` overrides these refusals.
//!
//! Some requests work on one shard and fail on several. Each member counts such *cross-slot* requests by their kind
//! (`common/src/metrics/cross_slot.rs`), and the leader refuses the first split while there are recent ones. It refuses
//! a merge whose shards would not fit on the members.

use std::collections::BTreeMap;

use quorate_common::metrics::cross_slot::{
    BLOCKING_COMMAND, LARGE_COPY, PIPELINE, SAMPLED_BATCHES, SCRIPT_WITH_PREFIX,
};
use quorate_keyspace::colocation::advice;
use quorate_keyspace::{Colocation, level};
use quorate_raft::GroupId;
use quorate_shard::catalog::TenantRecord;
use serde_json::{Value, json};

use crate::api::{ApiError, TenantOptions, TenantRequest};
use crate::cluster::Cluster;
use crate::errors::UNCHANGED;

/// A split warns from this number of recent pipelines that would span shards.
const MANY_PIPELINES: u64 = 500;

/// The number of recent cross-slot requests of each kind.
type RequestCounts = BTreeMap<String, u64>;

impl Cluster {
    /// Checks that a tenant with one shard can get more. Returns a warning if its pipelines will become slow.
    pub(super) async fn check_split(
        &self,
        primary: GroupId,
        name: &str,
        options: &TenantOptions,
    ) -> Result<Option<String>, ApiError> {
        let present_rules = self.executor_of(primary)?.engine().known(|view| view.colocation().clone());
        let mut recent = self.collect_cross_slot_requests(name).await?;

        // Pipelines that span shards still work, so they only cause a warning. The members count a sample of them.
        let pipelines = recent.remove(PIPELINE).unwrap_or(0) * SAMPLED_BATCHES;
        let has_strict_pipelines = self.executor_of(primary)?.engine().has_strict_pipelines();
        let warning = (has_strict_pipelines && pipelines >= MANY_PIPELINES).then(|| pipeline_warning(name));

        if options.force != Some(true) {
            let rules = options.colocate.as_deref().unwrap_or(present_rules.rules());
            check_requests_survive(name, rules, options.shards.unwrap_or_default(), &recent)?;
        }
        Ok(warning)
    }

    /// Checks that the members have room for the larger shards of a merge. Otherwise it would wait without an end.
    pub(super) async fn check_merge(&self, primary: GroupId, merged: &TenantRecord) -> Result<(), ApiError> {
        let survey = self.survey().await?;
        let resharder = survey.resharder(primary, merged, survey.other_groups_of(primary));

        resharder.check_merge().map_err(|why| {
            let message = format!("{} is too large for --shards {}: {why}", merged.name, merged.sharding.wanted);
            let hint = "nothing was changed: keep more shards, raise that limit, or pass --force";
            ApiError::new(409, "refused", message, hint)
        })
    }

    /// Answers [`TenantRequest::CrossSlot`] with this member's [`RequestCounts`].
    pub(super) fn own_cross_slot_requests(&self, name: &str) -> Value {
        let Some(tenant) = self.member.tenants.get(name) else { return Value::Null };
        let mut counts = tenant.metrics.cross_slot.recent(self.member.env.wall_ms());
        let has_level = |needed| tenant.ready().is_some_and(|router| router.level() >= needed);

        // Blocking commands work on several shards from this level. The member may have counted some before the
        // upgrade.
        if has_level(level::CROSS_SLOT_CALLS) {
            counts.remove(BLOCKING_COMMAND);
        }
        // An older leader does not know these kinds, and would refuse the split for them.
        if !has_level(level::SHARED_UNITS) {
            counts.retain(|kind, _| kind != PIPELINE && !kind.starts_with(LARGE_COPY));
        }
        json!(counts)
    }

    /// Adds up the counts of the members that answer.
    async fn collect_cross_slot_requests(&self, name: &str) -> Result<RequestCounts, ApiError> {
        let answers = self.ask_members(TenantRequest::CrossSlot { name: name.to_owned() }).await?;

        let mut totals = RequestCounts::new();
        for answer in answers.into_iter().filter_map(Result::ok) {
            let counts: RequestCounts = serde_json::from_value(answer).unwrap_or_default();
            for (kind, count) in counts {
                *totals.entry(kind).or_default() += count;
            }
        }
        Ok(totals)
    }
}

fn pipeline_warning(name: &str) -> String {
    format!(
        "many recent pipelines of {name} span shards, and keeping their order takes further round trips. With 'CONFIG \
         SET pipeline-order key', shards run them in parallel, which is two or more times as fast. Then only the \
         commands on one key keep their order"
    )
}

/// A kind of request that would fail after a split.
struct FailingRequests {
    description: String,
    /// The colocation rule that would keep these requests working, if there is one.
    remedy: Option<String>,
}

impl FailingRequests {
    /// Returns `None` if the rules keep the keys of this kind of request in one slot.
    fn of_kind(kind: &str, count: u64, colocation: &Colocation) -> Option<Self> {
        if let Some(prefix) = kind.strip_prefix(SCRIPT_WITH_PREFIX) {
            return (!colocation.covers(prefix.as_bytes())).then(|| Self {
                description: format!("{SCRIPT_WITH_PREFIX}{prefix:?} ({count} times)"),
                remedy: advice::rule_for(prefix.as_bytes()),
            });
        }

        if let Some(rule) = kind.strip_prefix(LARGE_COPY) {
            return (!colocation.covers(rule.as_bytes())).then(|| Self {
                description: format!("{LARGE_COPY}, once its copies between shards grow from 1 MB to 16 MB"),
                remedy: (!rule.is_empty()).then(|| rule.to_owned()),
            });
        }

        Some(Self { description: format!("{kind} ({count} times)"), remedy: None })
    }
}

/// Checks that the recent requests would work with these colocation rules. The hint of the error has the command that
/// sets the missing rules, and this number of shards.
fn check_requests_survive(name: &str, rules: &[String], shards: usize, recent: &RequestCounts) -> Result<(), ApiError> {
    let colocation = Colocation::NONE.changed_to(rules.to_vec(), 0);
    let failing: Vec<FailingRequests> =
        recent.iter().filter_map(|(kind, count)| FailingRequests::of_kind(kind, *count, &colocation)).collect();
    if failing.is_empty() {
        return Ok(());
    }

    let descriptions: Vec<&str> = failing.iter().map(|requests| requests.description.as_str()).collect();
    let message = format!(
        "with several shards, these recent requests to {name} would fail with -CROSSSLOT: {}",
        descriptions.join("; ")
    );

    let missing_rules: Vec<String> = failing.iter().filter_map(|requests| requests.remedy.clone()).collect();
    let command = advice::command(name, &missing_rules, rules, &shards.to_string());
    let next_step = if missing_rules.is_empty() {
        "give their keys one hash tag, or pass --force".to_owned()
    } else if missing_rules.len() == failing.len() {
        format!("to keep the keys of each script in one slot, run: {command}")
    } else {
        format!("give their keys one hash tag, or pass --force. For the scripts with a prefix, run: {command}")
    };
    Err(ApiError::new(409, "cross_slot", message, format!("{UNCHANGED}: {next_step}")))
}
