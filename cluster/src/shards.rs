//! Passes each [`ShardRequest`] to the module that answers it.

use serde_json::{Value, json};

use crate::api::{ApiError, ShardRequest};
use crate::cluster::Cluster;
use crate::rule_change::{Departure, SourceLock, TargetShard};

impl Cluster {
    /// Answers a request on this member.
    pub async fn answer_shards(&self, request: ShardRequest) -> Result<Value, ApiError> {
        match request {
            // What operators ask the leader of the meta group.
            ShardRequest::List => Ok(self.survey().await?.response()),
            ShardRequest::Drain { id, drains: true } => self.begin_drain(id).await,
            ShardRequest::Drain { id, drains: false } => self.end_drain(id).await,
            ShardRequest::Permit { id, options: Some(options) } => self.grant_stop_permit(id, options).await,
            ShardRequest::Permit { id, options: None } => self.release_stop_permit(id).await,

            // What that leader asks other members.
            ShardRequest::Report => Ok(json!(self.own_report().await)),
            ShardRequest::Lead { moves } => self.transfer_leaderships(&moves).await,
            ShardRequest::Settle { group, number } => self.checkpoint_adoption(group, number).await,
            ShardRequest::Depart { tenant, group, rules, targets, lock } => {
                let targets = targets.into_iter().map(TargetShard::decode).collect();
                let lock = lock.map(SourceLock::decode);
                self.depart(Departure { tenant, source: group, rules, targets, lock }).await
            }
        }
    }
}
