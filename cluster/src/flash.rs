//! Checks and sets the *RAM* of a tenant: the bytes of its data that stay in memory. Its other keys move to flash. A
//! RAM of 0 turns flash off.
//!
//! Only a member with a replica knows the size of the tenant's index and the room on its own disk. So the leader asks
//! each member for a verdict before it writes the RAM to the tenant's log.

use std::sync::Arc;

use quorate_common::metrics::process::format_size;
use quorate_keyspace::{MIN_FLASH_BUDGET, level};
use quorate_shard::shard::executor::ExecError;
use quorate_shard::tenant::Tenant;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::api::{ApiError, TenantOptions, TenantRequest};
use crate::cluster::Cluster;
use crate::errors::{UNCHANGED, rejected};

/// What one member says about a value of `--ram`. Members exchange it as JSON.
#[derive(Default, Serialize, Deserialize)]
struct RamVerdict {
    /// The smallest value that works for the member's replicas.
    least: u64,
    /// Why those replicas cannot have the value.
    refusal: Option<String>,
}

impl Cluster {
    /// Checks the RAM that a tenant would have with these options and this number of shards.
    pub(crate) async fn check_ram(&self, name: &str, options: &TenantOptions, shards: usize) -> Result<(), ApiError> {
        if let Some(ram) = options.ram {
            return self.check_ram_on_members(name, ram, shards).await;
        }

        // The present RAM may be too little for more shards.
        if options.shards.is_some()
            && let Some(tenant) = self.member.tenants.get(name)
        {
            return check_enough_ram(name, tenant.flash_ram(), shards, 0);
        }
        Ok(())
    }

    /// Checks a new RAM with each member that responds.
    async fn check_ram_on_members(&self, name: &str, ram: u64, shards: usize) -> Result<(), ApiError> {
        let answers = self.ask_members(TenantRequest::CheckRam { name: name.to_owned(), ram }).await?;
        let verdicts: Vec<RamVerdict> =
            answers.into_iter().filter_map(|answer| serde_json::from_value(answer.ok()?).ok()).collect();

        let least_reported = verdicts.iter().map(|verdict| verdict.least).max().unwrap_or(0);
        check_enough_ram(name, ram, shards, least_reported)?;

        match verdicts.into_iter().find_map(|verdict| verdict.refusal) {
            Some(refusal) => Err(error_of_refusal(&refusal)),
            None => Ok(()),
        }
    }

    /// Answers [`TenantRequest::CheckRam`].
    pub(crate) fn judge_ram(&self, name: &str, ram: u64) -> Result<Value, ApiError> {
        // A group that has not reached the cluster's level yet is checked when it has.
        let can_judge = |tenant: &Arc<Tenant>| tenant.ready().is_some_and(|router| router.level() >= level::FLASH);
        let Some(tenant) = self.member.tenants.get(name).filter(can_judge) else {
            return Ok(json!(RamVerdict::default()));
        };

        let id = self.meta()?.group().member_id();
        let objection = tenant.check_flash_ram(ram).err();
        let refusal = objection.map(|why| format!("member {id} rejects this RAM for {name}: {why}"));
        Ok(json!(RamVerdict { least: tenant.min_flash_ram(), refusal }))
    }

    /// Writes the RAM to the tenant's log. Call it after all other changes of a request, because its errors say that
    /// those have taken effect.
    pub(crate) async fn set_ram(&self, name: &str, ram: u64) -> Result<(), ApiError> {
        let failed = |status: u16, code: &str, outcome: &str| {
            let hint = format!("any other options have taken effect: run 'quorate tenant set {name} --ram SIZE'");
            ApiError::new(status, code, format!("the RAM of {name} {outcome}"), hint)
        };

        let Some(started) = self.until_started(name, level::FLASH).await? else {
            return Err(failed(503, "loading", "was not set: its group has not started"));
        };
        started.tenant.set_flash_ram(ram).await.map_err(|error| match error {
            ExecError::NotDone(_) => failed(409, "refused", &format!("was not set: {error}")),
            ExecError::Unknown(_) => failed(504, "unknown_outcome", &format!("may or may not be set: {error}")),
        })?;
        started.until_own_writes_applied().await;

        tracing::info!(tenant = name, ram, "RAM of a tenant set on request");
        Ok(())
    }
}

/// Checks that a tenant's RAM gives each shard the least budget, and holds the tenant's index, which needs
/// `index_bytes`.
pub(crate) fn check_enough_ram(name: &str, ram: u64, shards: usize, index_bytes: u64) -> Result<(), ApiError> {
    let least = index_bytes.max(MIN_FLASH_BUDGET * shards.max(1) as u64);
    let uses_flash = ram > 0;
    if !uses_flash || ram >= least {
        return Ok(());
    }

    let message = format!("{} of RAM is too little for the shards and the index of {name}", format_size(ram));
    let hint = format!("{UNCHANGED}: the smallest value that works is --ram {}mb", least.div_ceil(1 << 20));
    Err(ApiError::new(409, "ram_too_small", message, hint))
}

/// Splits a refusal into a message and a hint. Members send it as one text, as `CONFIG SET` returns it.
fn error_of_refusal(refusal: &str) -> ApiError {
    match refusal.split_once(&format!("; {UNCHANGED}. ")) {
        Some((message, advice)) => ApiError::new(409, "refused", message, format!("{UNCHANGED}. {advice}")),
        None => rejected(409, "refused", refusal),
    }
}
