//! Sets the colocation rules of a tenant, and derives the rules that its recent scripts need.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_common::metrics::cross_slot::{LARGE_COPY, SCRIPT_WITH_PREFIX};
use quorate_keyspace::colocation::advice;
use quorate_keyspace::error::CmdError;
use quorate_keyspace::steps::{Step, StepReply};
use quorate_keyspace::{Colocation, level};
use quorate_shard::shard::executor::ExecError;
use tokio::time::timeout;

use crate::api::{ApiError, TenantOptions};
use crate::cluster::Cluster;
use crate::rule_change::RuleFailure;

/// How long the leader waits for a tenant's group to start, and to reach the feature level of the cluster.
const START_TIMEOUT: Duration = Duration::from_secs(12);

impl Cluster {
    /// Warnings about the recent requests of this member's clients that have copied large values between shards.
    pub fn large_copies(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for tenant in self.member.tenants.all() {
            let Some(routes) = tenant.ready().and_then(|router| router.routes()) else { continue };
            let recent = tenant.metrics.cross_slot.recent(self.member.env.wall_ms());
            let rules = recent.keys().filter_map(|kind| kind.strip_prefix(LARGE_COPY));
            for rule in rules.filter(|rule| !routes.colocation().covers(rule.as_bytes())) {
                let or_rule = if rule.is_empty() {
                    String::new()
                } else {
                    format!(", or the colocation rule {}", advice::quoted(rule))
                };
                warnings.push(format!(
                    "requests to {} have copied over 1 MB between shards, and fail at 16 MB: give their keys one hash tag{or_rule}",
                    tenant.name()
                ));
            }
        }
        warnings
    }

    /// Replaces the rules of a tenant, if the options have any. Returns when this member knows them.
    pub(crate) async fn colocate(&self, name: &str, options: &TenantOptions) -> Result<(), ApiError> {
        let Some(rules) = &options.colocate else { return Ok(()) };
        let (member, meta) = (&self.member, self.meta()?);
        let not_changed = |status, code, why: &str, hint: &str| {
            let message = format!("cannot change the colocation rules of {name}: {why}");
            ApiError::new(status, code, message, format!("nothing was changed: {hint}"))
        };
        let unknown = || {
            let message = format!("the colocation rules of {name} may or may not have changed");
            ApiError::new(504, "unknown_outcome", message, "repeat the request")
        };

        let started = async {
            member.tenants.until_followed(meta.group().catalog().version, "").await;
            let primary = member.tenants.get(name)?.router()?.primary().clone();
            primary.engine().progress().until(|| primary.engine().level() >= level::COLOCATION).await;
            Some(primary)
        };
        let primary = timeout(START_TIMEOUT, started).await.ok().flatten();
        let primary = primary.ok_or_else(|| not_changed(503, "loading", "its group has not started", "try again"))?;

        let mut outcome = primary.step(&Step::Colocate(rules.clone())).await;
        if outcome == Ok(StepReply::Refused(Colocation::HAS_SHARDS.to_reply()))
            && let Some(router) = member.tenants.get(name).and_then(|tenant| tenant.router().cloned())
            && router.routes().is_some_and(|routes| routes.level() >= level::SHARDED_RULES)
        {
            self.change_rules(name, &router, rules).await.map_err(|failure| match failure {
                RuleFailure::Refused(why) => not_changed(
                    409,
                    "refused",
                    &why,
                    "try again when that has changed, or restore a backup with --colocate",
                ),
                RuleFailure::Interrupted(why) => {
                    not_changed(409, "refused", &why, "check the shards with 'quorate status', and try again")
                }
                RuleFailure::Unknown => unknown(),
            })?;
            outcome = Ok(StepReply::Unknown);
        }

        let reply = match outcome {
            Ok(reply) => reply,
            Err(ExecError::NotDone(why)) => return Err(not_changed(503, "refused", &why.to_string(), "try again")),
            Err(ExecError::Unknown(_)) => return Err(unknown()),
        };
        if let StepReply::Refused(reply) = reply
            && let Some(error) = CmdError::of_reply(&reply)
        {
            let hint = if error == Colocation::HAS_SHARDS {
                "try again when all members are upgraded, and no buckets move"
            } else {
                "try again when that has changed"
            };
            return Err(not_changed(409, "refused", error.reason(), hint));
        }
        primary.until_applied(primary.acknowledged()).await;
        Ok(())
    }
}

/// Checks that the `recent` kinds of requests would work with these rules and this number of shards.
pub(crate) fn check_recent(
    name: &str,
    rules: &[String],
    shards: usize,
    recent: &BTreeMap<String, u64>,
) -> Result<(), ApiError> {
    let colocation = Colocation::NONE.changed_to(rules.to_vec(), 0);
    let (mut listed, mut needed) = (Vec::new(), Vec::new());
    for (kind, count) in recent {
        match kind.strip_prefix(SCRIPT_WITH_PREFIX) {
            Some(prefix) if colocation.covers(prefix.as_bytes()) => {}
            Some(prefix) => {
                listed.push(format!("{SCRIPT_WITH_PREFIX}{prefix:?} ({count} times)"));
                needed.extend(advice::rule_for(prefix.as_bytes()));
            }
            None => match kind.strip_prefix(LARGE_COPY) {
                Some(rule) if colocation.covers(rule.as_bytes()) => {}
                Some(rule) => {
                    listed.push(format!("{LARGE_COPY}, once its copies between shards grow from 1 MB to 16 MB"));
                    needed.extend((!rule.is_empty()).then(|| rule.to_owned()));
                }
                None => listed.push(format!("{kind} ({count} times)")),
            },
        }
    }
    if listed.is_empty() {
        return Ok(());
    }
    let command = advice::command(name, &needed, rules, &shards.to_string());
    let hint = match needed.len() {
        0 => "give their keys one hash tag, or pass --force".to_owned(),
        all if all == listed.len() => format!("to keep the keys of each script in one slot, run: {command}"),
        _ => format!("give their keys one hash tag, or pass --force. For the scripts with a prefix, run: {command}"),
    };
    let message = format!(
        "with several shards, these recent requests to {name} would fail with -CROSSSLOT: {}",
        listed.join("; ")
    );
    Err(ApiError::new(409, "cross_slot", message, format!("nothing was changed: {hint}")))
}
