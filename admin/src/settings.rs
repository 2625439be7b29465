//! Changes the replicated settings of `default`, for tools that have the admin token but no user.

use std::collections::BTreeMap;

use quorate_cluster::api::ApiError;
use quorate_common::config::{REPLICATED, specs};
use quorate_keyspace::encode_setting_unit;
use quorate_keyspace::level::required_version;
use quorate_keyspace::settings::Settings as GroupSettings;
use quorate_raft::ChangeError;
use quorate_shard::shard::engine::LevelError;
use quorate_shard::shard::executor::ExecError;
use quorate_shard::tenant::{Router, Tenant};
use serde_json::{Value, json};

use crate::service::AdminService;

const UNCHANGED: &str = "nothing was changed";

/// Validates all values, and then commits one after the other.
pub(crate) async fn set(service: &AdminService, values: &BTreeMap<String, String>) -> Result<Value, ApiError> {
    let tenant = service.backend().local().process().ok_or_else(ApiError::loading)?;
    let router = service.router()?.ok_or_else(ApiError::loading)?;
    let checked = values.iter().map(|(name, text)| check(tenant, router, name, text));
    let numbers = checked.collect::<Result<Vec<_>, _>>()?;

    for (name, number) in &numbers {
        router.change_metadata(encode_setting_unit(name, *number)).await.map_err(|error| match error {
            ExecError::NotDone(refusal) => ApiError::new(
                503,
                "unavailable",
                format!("cannot set {name}: {refusal}"),
                "other settings of the request may have changed: repeat it",
            ),
            ExecError::Unknown(_) => ApiError::new(
                504,
                "unknown_outcome",
                format!("no majority confirmed the change of {name} in time"),
                "the settings may have changed: repeat the request",
            ),
        })?;
        tracing::info!(setting = name, value = tenant.settings.replicated_text(name, *number), "changed on request");
    }
    Ok(json!({ "changed": numbers.iter().map(|(name, _)| name).collect::<Vec<_>>() }))
}

/// Returns the setting's name without an alias, and the number that the log stores for its value.
fn check(tenant: &Tenant, router: &Router, name: &str, text: &str) -> Result<(&'static str, i64), ApiError> {
    let invalid = |message: String| ApiError::bad_request(message, UNCHANGED);
    let spec =
        specs().find(|spec| spec.has(REPLICATED) && (spec.name == name || !name.is_empty() && spec.alias == name));
    let name = spec.ok_or_else(|| invalid(format!("{name:?} is not a tenant setting")))?.name;

    let planned = tenant.settings.plan(&[(name.as_bytes(), text.as_bytes())]);
    let change = planned.map_err(|error| invalid(error.to_string()))?;
    let number = change.replicated().first().and_then(|(_, text)| tenant.settings.replicated_number(name, text));
    let number = number.ok_or_else(|| invalid(format!("{text:?} is not a value of {name}")))?;

    let needed = GroupSettings::level_of(name);
    router.require_level(needed).map_err(|error| match error {
        LevelError::Loading => ApiError::loading(),
        LevelError::TooOld => {
            let message = format!("{name} needs version {} on all members", required_version(needed));
            ApiError::new(409, "too_old", message, format!("{UNCHANGED}: upgrade them first"))
        }
    })?;
    if name == "flash-ram" {
        tenant.check_flash_ram(number.unsigned_abs()).map_err(ChangeError::Refused)?;
    }
    Ok((name, number))
}
