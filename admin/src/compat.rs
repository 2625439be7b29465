//! The names and functions of earlier releases. Nothing in the project uses them.

#![allow(missing_docs, reason = "the replacements are documented")]

use serde_json::{Value, json};

pub use quorate_cluster::api::{AddedView, ApiError, MemberView, MembersView, StatusView};
pub use quorate_cluster::join::{Identity, join};
pub use quorate_cluster::{forming, join, leave, moved, waiting};

use crate::service::AdminService;

/// [`quorate_cluster::api`] with the fields and variants of version 0.3.0. The types of both modules have the same
/// JSON.
pub mod api {
    pub use quorate_cluster::api::*;
    use quorate_shard::tenants::Tenant;
    use serde::{Deserialize, Serialize};

    #[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct TenantOptions {
        pub maxmemory: Option<u64>,
        pub maxmemory_policy: Option<String>,
        pub port: Option<u16>,
        pub tls: Option<bool>,
        pub allow_migrate: Option<bool>,
        pub password: Option<String>,
        pub replicas: Option<usize>,
        pub shards: Option<usize>,
        pub force: Option<bool>,
    }

    #[derive(Clone, Debug, Serialize, Deserialize)]
    pub struct TenantView {
        pub name: String,
        pub group: u64,
        pub state: String,
        pub leader: Option<u64>,
        #[serde(default)]
        pub replicas: Option<usize>,
        pub voters: Vec<u64>,
        pub keys: u64,
        pub used_memory: u64,
        pub maxmemory: Option<u64>,
        pub maxmemory_policy: String,
        pub port: Option<u16>,
        pub tls: bool,
        pub allow_migrate: bool,
        #[serde(default)]
        pub shards: usize,
    }

    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub enum TenantRequest {
        List,
        Create { name: String, options: TenantOptions },
        Set { name: String, options: TenantOptions },
        Delete { name: String, group: Option<u64> },
        Reserve { name: String, options: TenantOptions, member: u64 },
        Activate { name: String, group: u64 },
        Probe { tenant: Tenant, is_new: bool },
        Follow { version: u64, name: String },
        CrossSlot { name: String },
    }

    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(tag = "op", rename_all = "snake_case")]
    pub enum Request {
        Status,
        Activity,
        Backup,
        Members,
        Add(AddMember),
        Promote { id: u64 },
        Remove { id: u64 },
        Transfer(TransferTo),
        Snapshot,
        Check,
        ResetDefaultUser,
        Barrier,
        Link(LinkRequest),
        Tenant(TenantRequest),
        Shards(ShardRequest),
    }

    impl Request {
        pub fn needs_leader(&self) -> bool {
            super::current(self).needs_leader()
        }
    }
}

fn current(request: &api::Request) -> quorate_cluster::api::Request {
    serde_json::from_value(json!(request)).expect("members understand the requests of the last release")
}

#[doc(hidden)]
impl AdminService {
    #[deprecated = "use `respond`"]
    pub async fn handle(&self, request: api::Request) -> Result<Value, ApiError> {
        self.respond(current(&request)).await
    }
}

#[cfg(test)]
mod tests {
    use quorate_shard::tenants::Tenant;

    use super::api::{Request, TenantOptions, TenantRequest};
    use super::{current, json};

    #[test]
    fn a_request_of_the_last_release_keeps_its_meaning() {
        let options = TenantOptions { maxmemory: Some(5), ..TenantOptions::default() };
        let tenant = Tenant { port: 7100, ..Tenant::default() };
        let set = TenantRequest::Set { name: "shop".to_owned(), options };
        for request in [TenantRequest::List, set, TenantRequest::Probe { tenant, is_new: true }].map(Request::Tenant) {
            assert_eq!(json!(current(&request)), json!(request));
        }
    }
}
