//! Clears the idempotency keys of a tenant. FLUSHALL leaves them, and its users can give them any TTL.

use quorate_keyspace::level;
use quorate_keyspace::number::parse_int;
use quorate_keyspace::steps::{Step, StepReply};
use quorate_shard::shard::engine::LevelError;
use quorate_shard::shard::executor::ExecError;
use serde_json::{Value, json};

use crate::api::ApiError;
use crate::cluster::Cluster;

const UNCHANGED: &str = "nothing was changed";

impl Cluster {
    /// Clears the keys in one shard after the other. Any member can do this.
    pub async fn clear_idempotency_keys(&self, name: &str) -> Result<Value, ApiError> {
        let loading = || ApiError::new(503, "loading", "this member has not loaded the tenant yet", "try again");
        let router = self.member.tenants.get(name).and_then(|tenant| tenant.ready().cloned()).ok_or_else(loading)?;

        let error = router.level_error();
        let shards = router.groups();
        if shards.iter().any(|shard| shard.engine().level() < level::CEILING) {
            let message = format!("this needs version {} on all members", level::required_version(level::CEILING));
            let hint = format!("{UNCHANGED}: upgrade all members, and check that all of them run");
            return Err(match error {
                LevelError::Loading => loading(),
                LevelError::TooOld => ApiError::new(409, "too_old", message, hint),
            });
        }

        let mut cleared = 0;
        for shard in shards {
            let state = if cleared == 0 { UNCHANGED } else { "only some shards were cleared" };
            let count = match shard.step(&Step::ClearRecords).await {
                Ok(StepReply::Refused(reply)) => reply.trim_ascii_end().strip_prefix(b":").and_then(parse_int),
                Err(ExecError::NotDone(why)) => {
                    return Err(ApiError::new(503, "refused", why.to_string(), format!("{state}: try again")));
                }
                Ok(_) | Err(ExecError::Unknown(_)) => None,
            };
            let message = "a shard has not confirmed that it has cleared its keys";
            cleared += count.ok_or_else(|| ApiError::new(504, "unknown_outcome", message, "repeat the request"))?;
        }
        tracing::warn!(tenant = name, cleared, "idempotency keys cleared on request");
        Ok(json!({ "cleared": cleared }))
    }
}
