//! Writes a tenant's password and eviction policy. They belong to its metadata, in the log of its primary group, so
//! they follow the change of the catalog.

use quorate_common::acl::digest;
use quorate_keyspace::acl::Passwords;
use quorate_keyspace::{encode_setting_unit, level};
use quorate_shard::member::Member;
use quorate_shard::shard::executor::ExecError;

use crate::api::{ApiError, TenantOptions};
use crate::cluster::{Cluster, StartedTenant};

/// Returns 192 random bits in hexadecimal.
pub fn generate_password(member: &Member) -> String {
    (0..3).map(|_| format!("{:016x}", member.env.random())).collect()
}

impl Cluster {
    /// Writes the password and the eviction policy to the tenant's own log, if the options have them.
    pub async fn configure(&self, name: &str, options: &TenantOptions) -> Result<(), ApiError> {
        if options.password.is_none() && options.maxmemory_policy.is_none() {
            return Ok(());
        }

        let Some(started) = self.until_started(name, level::TENANTS).await? else {
            return Err(maybe_unconfigured(name, "its group has not started"));
        };
        write_metadata(&started, options).await.map_err(|error| maybe_unconfigured(name, &error.to_string()))
    }
}

async fn write_metadata(started: &StartedTenant, options: &TenantOptions) -> Result<(), ExecError> {
    if let Some(policy) = &options.maxmemory_policy {
        let value = started.tenant.settings.replicated_number("maxmemory-policy", policy).unwrap_or_default();
        started.router.change_metadata(encode_setting_unit("maxmemory-policy", value)).await?;
        // The response shows the policy that this member has.
        started.until_own_writes_applied().await;
    }

    if let Some(password) = &options.password {
        started.router.reset_default_user(Passwords::Listed(vec![digest(password.as_bytes())])).await?;
    }
    Ok(())
}

fn maybe_unconfigured(name: &str, why: &str) -> ApiError {
    let message = format!("the catalog has the tenant {name}, but its password or policy may not be set: {why}");
    let hint = format!("when it has a leader, run 'quorate tenant set {name}' with these options; or delete it");
    ApiError::new(504, "unknown_outcome", message, hint)
}
