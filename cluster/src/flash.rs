//! Checks and sets the RAM of a tenant, beyond which its keys move to flash.

use std::sync::Arc;
use std::time::Duration;

use quorate_common::metrics::process::format_size;
use quorate_keyspace::{MIN_FLASH_BUDGET, level};
use quorate_shard::shard::executor::ExecError;
use quorate_shard::tenant::Tenant;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::api::{ApiError, TenantOptions, TenantRequest};
use crate::cluster::Cluster;

const UNCHANGED: &str = "nothing was changed";
/// How long the leader waits for a tenant's group to start, and to reach the feature level of the cluster.
const START_TIMEOUT: Duration = Duration::from_secs(12);

/// What one member says about a value of `--ram`.
#[derive(Default, Serialize, Deserialize)]
struct Verdict {
    /// The smallest value that works for its replicas.
    least: u64,
    /// Why they cannot have the value.
    refusal: Option<String>,
}

/// Checks that a tenant's RAM holds its index, which needs `least` bytes, and gives each shard the least budget.
pub(crate) fn check_least(name: &str, ram: u64, shards: usize, least: u64) -> Result<(), ApiError> {
    let least = least.max(MIN_FLASH_BUDGET * shards.max(1) as u64);
    if !(1..least).contains(&ram) {
        return Ok(());
    }
    let message = format!("{} of RAM is too little for the shards and the index of {name}", format_size(ram));
    let hint = format!("{UNCHANGED}: the smallest value that works is --ram {}mb", least.div_ceil(1 << 20));
    Err(ApiError::new(409, "ram_too_small", message, hint))
}

impl Cluster {
    /// Checks the RAM that a tenant would have with these options and this number of shards, on each member that
    /// responds.
    pub(crate) async fn check_ram(&self, name: &str, options: &TenantOptions, shards: usize) -> Result<(), ApiError> {
        let Some(ram) = options.ram else {
            let present = self.member.tenants.get(name).filter(|_| options.shards.is_some());
            return check_least(name, present.map_or(0, |tenant| tenant.flash_ram()), shards, 0);
        };
        let answers = self.ask_members(TenantRequest::CheckRam { name: name.to_owned(), ram }).await?;
        let verdicts: Vec<Verdict> =
            answers.into_iter().filter_map(|answer| serde_json::from_value(answer.ok()?).ok()).collect();
        check_least(name, ram, shards, verdicts.iter().map(|verdict| verdict.least).max().unwrap_or(0))?;
        let Some(why) = verdicts.into_iter().find_map(|verdict| verdict.refusal) else { return Ok(()) };
        // A refusal is one text, as CONFIG SET returns it.
        Err(match why.split_once(&format!("; {UNCHANGED}. ")) {
            Some((message, advice)) => ApiError::new(409, "refused", message, format!("{UNCHANGED}. {advice}")),
            None => ApiError::new(409, "refused", why.as_str(), UNCHANGED),
        })
    }

    /// This member's answer to [`TenantRequest::CheckRam`].
    pub(crate) fn judge_ram(&self, name: &str, ram: u64) -> Result<Value, ApiError> {
        // A group that has not reached the cluster's level yet is checked when it has.
        let is_ready = |tenant: &Arc<Tenant>| tenant.ready().is_some_and(|router| router.level() >= level::FLASH);
        let Some(tenant) = self.member.tenants.get(name).filter(is_ready) else { return Ok(json!(Verdict::default())) };
        let id = self.meta()?.group().member_id();
        let refusal = tenant.check_flash_ram(ram).err();
        let refusal = refusal.map(|why| format!("member {id} rejects this RAM for {name}: {why}"));
        Ok(json!(Verdict { least: tenant.min_flash_ram(), refusal }))
    }

    /// Writes the RAM to the tenant's log, if the options have one. Call it after all other changes of a request.
    pub(crate) async fn set_ram(&self, name: &str, options: &TenantOptions) -> Result<(), ApiError> {
        let Some(ram) = options.ram else { return Ok(()) };
        let (member, meta) = (&self.member, self.meta()?);
        let failed = |status, code, outcome: &str, why: String| {
            let hint = format!("any other options have taken effect: run 'quorate tenant set {name} --ram SIZE'");
            ApiError::new(status, code, format!("the RAM of {name} {outcome}: {why}"), hint)
        };
        let started = async {
            member.tenants.until_followed(meta.group().catalog().version, "").await;
            let tenant = member.tenants.get(name)?;
            let primary = tenant.router()?.primary().clone();
            primary.engine().progress().until(|| primary.engine().level() >= level::FLASH).await;
            Some((tenant, primary))
        };
        let started = timeout(START_TIMEOUT, started).await.ok().flatten();
        let (tenant, primary) =
            started.ok_or_else(|| failed(503, "loading", "was not set", "its group has not started".to_owned()))?;
        tenant.set_flash_ram(ram).await.map_err(|error| match error {
            ExecError::NotDone(_) => failed(409, "refused", "was not set", error.to_string()),
            ExecError::Unknown(_) => failed(504, "unknown_outcome", "may or may not be set", error.to_string()),
        })?;
        primary.until_applied(primary.acknowledged()).await;
        tracing::info!(tenant = name, ram, "RAM of a tenant set on request");
        Ok(())
    }
}
