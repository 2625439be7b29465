//! Creates, changes, lists and deletes tenants. The leader of the meta group changes the catalog, and each member then
//! opens or closes them (`src/node/tenants.rs`).
//!
//! A tenant's options live in two logs. Its limits, port and shards are in its catalog record. Its password, eviction
//! policy, colocation rules and RAM are in the log of its primary group. No transaction spans both, so a request first
//! checks all options, and then writes them one after the other. The hint of a later error says what has taken effect.
//!
//! | module | contents |
//! |---|---|
//! | `create`, `change`, `restore` | the steps of each request, and the deletion |
//! | `options` | checks the options by themselves, and applies them to a record |
//! | `records` | finds records in the catalog, and checks a record against the others |
//! | `ports` | checks that every member can open a tenant's port |
//! | `shard_count` | checks a split or a merge |
//! | `metadata` | writes the password and the eviction policy |
//! | `broadcast` | sends a request to all members |
//! | `views` | describes tenants to operators |

mod broadcast;
mod change;
mod create;
mod metadata;
mod options;
mod ports;
mod records;
mod restore;
mod shard_count;
mod views;

use serde_json::{Value, json};

pub use self::metadata::generate_password;
pub use self::records::no_such_tenant;
use crate::api::extension::OptionsExtension;
use crate::api::{ApiError, TenantRequest};
use crate::cluster::Cluster;

impl Cluster {
    /// Answers a request on this member.
    pub async fn answer_tenants(&self, request: TenantRequest) -> Result<Value, ApiError> {
        self.answer_extended(request, &OptionsExtension::default()).await
    }

    /// Like [`Self::answer_tenants`], with the further options of a request that creates or changes a tenant.
    #[doc(hidden)]
    pub async fn answer_extended(
        &self,
        request: TenantRequest,
        extension: &OptionsExtension,
    ) -> Result<Value, ApiError> {
        // A member that is still loading answers no request.
        self.meta()?;
        self.supports_options_in(&request)?;
        self.supports_extension(extension)?;

        match request {
            // What operators ask for.
            TenantRequest::List => Ok(json!({ "tenants": self.extend_views(self.tenants()) })),
            TenantRequest::Create { name, options } => self.create_tenant(&name, options, extension).await,
            TenantRequest::Set { name, options } => self.set_tenant(&name, &options, extension).await,
            TenantRequest::Delete { name, group } => self.delete_tenant(&name, group).await,

            // The steps of a restore.
            TenantRequest::Reserve { name, options, member } => {
                self.reserve_tenant(&name, &options, extension, member).await
            }
            TenantRequest::Import { name, group, importing } => self.begin_import(&name, group, importing).await,
            TenantRequest::Activate { group, name } => self.activate_tenant(&name, group).await,

            // What the leader asks each member.
            TenantRequest::Probe { tenant, is_new: true } => self.probe_new_port(&tenant).await,
            TenantRequest::Probe { tenant, is_new: false } => self.probe_present_port(&tenant),
            TenantRequest::CrossSlot { name } => Ok(self.own_cross_slot_requests(&name)),
            TenantRequest::CheckRam { name, ram } => self.judge_ram(&name, ram),
            TenantRequest::Follow { version, name } => Ok(self.follow_catalog(version, &name).await),

            // The admin service answers this.
            TenantRequest::Activity { name } => Err(no_such_tenant(&name)),
        }
    }
}
