//! Sets the colocation rules of a tenant, on the leader of the meta group. A *rule* keeps keys with a common prefix in
//! one slot (`keyspace/src/base/colocation.rs`).
//!
//! The rules are in the log of the tenant's primary group. With one shard, one entry replaces them. With several, keys
//! have to change shards too, which `rule_change.rs` does.

use quorate_keyspace::error::CmdError;
use quorate_keyspace::steps::{Step, StepReply};
use quorate_keyspace::{Colocation, level};
use quorate_shard::shard::executor::ExecError;
use quorate_shard::tenant::Router;

use crate::api::ApiError;
use crate::cluster::Cluster;
use crate::errors::UNCHANGED;
use crate::rule_change::RuleFailure;

impl Cluster {
    /// Replaces the rules of a tenant. Returns when this member knows the new ones.
    pub(crate) async fn set_colocation_rules(&self, name: &str, rules: &[String]) -> Result<(), ApiError> {
        let Some(started) = self.until_started(name, level::COLOCATION).await? else {
            return Err(not_changed(name, 503, "loading", "its group has not started", "try again"));
        };

        // The primary group decides whether one entry is enough, because this member's routes may be stale.
        let reply = match started.router.primary().step(&Step::Colocate(rules.to_vec())).await {
            Ok(reply) => reply,
            Err(ExecError::NotDone(why)) => {
                return Err(not_changed(name, 503, "refused", &why.to_string(), "try again"));
            }
            Err(ExecError::Unknown(_)) => return Err(unknown_outcome(name)),
        };

        let has_shards = reply == StepReply::Refused(Colocation::HAS_SHARDS.to_reply());
        if has_shards && let Some(router) = self.router_of(name).filter(can_move_keys) {
            self.change_rules(name, &router, rules).await.map_err(|failure| error_of_failure(name, failure))?;
        } else {
            check_reply(name, &reply)?;
        }

        started.until_own_writes_applied().await;
        Ok(())
    }
}

/// Returns whether a tenant has several shards, and all of them can move keys for new rules.
fn can_move_keys(router: &Router) -> bool {
    router.routes().is_some_and(|routes| routes.level() >= level::SHARDED_RULES)
}

/// Checks the primary group's reply to [`Step::Colocate`]. [`StepReply::Refused`] holds any RESP reply, including
/// `+OK`.
fn check_reply(name: &str, reply: &StepReply) -> Result<(), ApiError> {
    let StepReply::Refused(resp) = reply else { return Ok(()) };
    let Some(error) = CmdError::of_reply(resp) else { return Ok(()) };

    let next_step = if error == Colocation::HAS_SHARDS {
        "try again when all members are upgraded, and no buckets move"
    } else {
        "try again when that has changed"
    };
    Err(not_changed(name, 409, "refused", error.reason(), next_step))
}

fn error_of_failure(name: &str, failure: RuleFailure) -> ApiError {
    match failure {
        RuleFailure::Refused(why) => {
            let next_step = "try again when that has changed, or restore a backup with --colocate";
            not_changed(name, 409, "refused", &why, next_step)
        }
        RuleFailure::Interrupted(why) => {
            not_changed(name, 409, "refused", &why, "check the shards with 'quorate status', and try again")
        }
        RuleFailure::Unknown => unknown_outcome(name),
    }
}

fn not_changed(name: &str, status: u16, code: &str, why: &str, next_step: &str) -> ApiError {
    let message = format!("cannot change the colocation rules of {name}: {why}");
    ApiError::new(status, code, message, format!("{UNCHANGED}: {next_step}"))
}

fn unknown_outcome(name: &str) -> ApiError {
    let message = format!("the colocation rules of {name} may or may not have changed");
    ApiError::new(504, "unknown_outcome", message, "repeat the request")
}
