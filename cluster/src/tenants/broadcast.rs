//! Sends a request about tenants to all members, and waits until they have acted on a change of the catalog.
//!
//! A member that is down or slow holds up no request. It acts on the catalog when it returns.

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use quorate_raft::MemberId;
use serde_json::Value;
use tokio::time::timeout;

use crate::api::{ApiError, Request, TenantRequest};
use crate::cluster::{Cluster, NO_TENANT};

/// How long a member waits until it has acted on a change. If it takes longer, it answers anyway.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the leader waits for a member's answer.
const ANSWER_TIMEOUT: Duration = FOLLOW_TIMEOUT.saturating_mul(2);

impl Cluster {
    /// Asks this member and each one that is connected to it. Returns their answers.
    pub(crate) async fn ask_members(&self, request: TenantRequest) -> Result<Vec<Result<Value, ApiError>>, ApiError> {
        let meta = self.meta()?.group();
        let me = meta.member_id();
        let is_reachable = |id: &MemberId| *id == me || meta.connected_run(*id).is_some();
        let members = meta.members().into_iter().map(|(id, ..)| id).filter(is_reachable);

        let peer_request = Request::Tenant(request.clone());
        let ask = |id: MemberId| -> BoxFuture<'_, Result<Value, ApiError>> {
            if id == me {
                self.answer_own_request(request.clone())
            } else {
                Box::pin(self.ask(id, &peer_request, ANSWER_TIMEOUT))
            }
        };
        let requests: Vec<_> = members.map(ask).collect();
        Ok(join_all(requests).await)
    }

    /// Waits until the members have opened and closed what the catalog's latest version demands.
    pub(crate) async fn until_members_follow_catalog(&self) -> Result<(), ApiError> {
        self.until_members_follow_tenant(NO_TENANT).await
    }

    /// Like [`Self::until_members_follow_catalog`]. If the tenant exists, it also waits until clients can use it.
    pub(super) async fn until_members_follow_tenant(&self, name: &str) -> Result<(), ApiError> {
        let version = self.meta()?.group().catalog().version;
        self.ask_members(TenantRequest::Follow { version, name: name.to_owned() }).await?;
        Ok(())
    }

    /// Answers [`TenantRequest::Follow`].
    pub(super) async fn follow_catalog(&self, version: u64, name: &str) -> Value {
        let _ = timeout(FOLLOW_TIMEOUT, self.member.tenants.until_followed(version, name)).await;
        Value::Null
    }

    /// The future is boxed, because it is recursive: [`Self::answer_tenants`] leads here.
    fn answer_own_request(&self, request: TenantRequest) -> BoxFuture<'_, Result<Value, ApiError>> {
        Box::pin(self.answer_tenants(request))
    }
}
