//! Clears the idempotency keys of a tenant. Operators need this, because FLUSHALL leaves those keys, and the tenant's
//! users can give them any TTL.

use std::sync::Arc;

use quorate_keyspace::level;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::steps::{Step, StepReply};
use quorate_shard::shard::engine::LevelError;
use quorate_shard::shard::executor::{ExecError, Executor};
use quorate_shard::tenant::Router;
use serde_json::{Value, json};

use crate::api::ApiError;
use crate::cluster::Cluster;
use crate::errors::UNCHANGED;

impl Cluster {
    /// Clears the keys in one shard after the other. Any member can do this.
    pub async fn clear_idempotency_keys(&self, name: &str) -> Result<Value, ApiError> {
        let router = self.member.tenants.get(name).and_then(|tenant| tenant.ready().cloned()).ok_or_else(not_loaded)?;
        let shards = capable_shards(&router)?;

        let mut cleared = 0;
        for shard in shards {
            match shard.step(&Step::ClearRecords).await {
                Ok(reply) => cleared += cleared_count(&reply).ok_or_else(unconfirmed)?,
                Err(ExecError::Unknown(_)) => return Err(unconfirmed()),
                Err(ExecError::NotDone(why)) => {
                    let changed = if cleared == 0 { UNCHANGED } else { "only some shards were cleared" };
                    return Err(ApiError::new(503, "refused", why.to_string(), format!("{changed}: try again")));
                }
            }
        }

        tracing::warn!(tenant = name, cleared, "idempotency keys cleared on request");
        Ok(json!({ "cleared": cleared }))
    }
}

/// Returns the shards of a tenant, if all of them know [`Step::ClearRecords`].
fn capable_shards(router: &Router) -> Result<Vec<Arc<Executor>>, ApiError> {
    // The reason is read first. Otherwise a member that ends its loading in between would blame old members.
    let reason = router.level_error();
    let shards = router.groups();
    if shards.iter().all(|shard| shard.engine().level() >= level::CEILING) {
        return Ok(shards);
    }

    Err(match reason {
        LevelError::Loading => not_loaded(),
        LevelError::TooOld => {
            ApiError::too_old(format!("this needs version {} on all members", level::required_version(level::CEILING)))
        }
    })
}

/// Returns the number of keys that a shard has cleared. [`StepReply::Refused`] holds any RESP reply; here, an integer.
fn cleared_count(reply: &StepReply) -> Option<i64> {
    let StepReply::Refused(resp) = reply else { return None };
    parse_int(resp.trim_ascii_end().strip_prefix(b":")?)
}

fn not_loaded() -> ApiError {
    ApiError::new(503, "loading", "this member has not loaded the tenant yet", "try again")
}

fn unconfirmed() -> ApiError {
    let message = "a shard has not confirmed that it has cleared its keys";
    ApiError::new(504, "unknown_outcome", message, "repeat the request")
}
