//! Checks that the members can open a tenant's own port, before the catalog gets it.
//!
//! The leader sends a *probe* to each member that it reaches. A member that does not answer cannot object.

use std::io::ErrorKind;

use quorate_common::config::Settings;
use quorate_shard::catalog::TenantRecord;
use serde_json::Value;
use tokio::net::TcpListener;

use super::records::check_unique_port;
use crate::api::{ApiError, TenantRequest};
use crate::cluster::Cluster;

/// The code of a member's objection.
const BAD_PORT: &str = "bad_port";

impl Cluster {
    /// Checks the port and the TLS option of a record. `present_port` is the port that the tenant has so far, if it
    /// exists.
    pub(super) async fn check_port(&self, tenant: &TenantRecord, present_port: Option<u16>) -> Result<(), ApiError> {
        if tenant.port == 0 {
            return Ok(());
        }
        check_unique_port(&self.meta()?.group().catalog(), tenant)?;

        let is_new = present_port != Some(tenant.port);
        let answers = self.ask_members(TenantRequest::Probe { tenant: tenant.clone(), is_new }).await?;
        match answers.into_iter().filter_map(Result::err).find(|error| error.code == BAD_PORT) {
            Some(objection) => Err(objection),
            None => Ok(()),
        }
    }

    /// Answers a probe of a port that the tenant does not have yet.
    pub(super) async fn probe_new_port(&self, tenant: &TenantRecord) -> Result<Value, ApiError> {
        let settings = &self.member.settings;
        let probed = match local_port(settings, tenant) {
            Ok(port) => try_listening(settings, port).await,
            Err(why) => Err(why),
        };
        self.answer_probe(probed)
    }

    /// Answers a probe of the port on which the tenant listens already, so that binding it would fail.
    pub(super) fn probe_present_port(&self, tenant: &TenantRecord) -> Result<Value, ApiError> {
        self.answer_probe(local_port(&self.member.settings, tenant).map(drop))
    }

    fn answer_probe(&self, probed: Result<(), String>) -> Result<Value, ApiError> {
        let Err(why) = probed else { return Ok(Value::Null) };

        let message = format!("member {} cannot open the tenant's port: {why}", self.meta()?.group().member_id());
        let hint = "nothing was changed: choose another port; members on one machine need different values of \
                    'tenant-port-offset'";
        Err(ApiError::new(409, BAD_PORT, message, hint))
    }
}

/// Returns the tenant's port on this member, if the member's settings let it serve that port.
fn local_port(settings: &Settings, tenant: &TenantRecord) -> Result<u16, String> {
    if tenant.tls && settings.tls_cert_file().is_none() {
        return Err("it has no 'tls-cert-file'".to_owned());
    }

    let port = tenant.port_with(settings.tenant_port_offset());
    port.ok_or_else(|| "its 'tenant-port-offset' leads to no valid port".to_owned())
}

/// Binds a port on each address of `bind`, and closes it again.
async fn try_listening(settings: &Settings, port: u16) -> Result<(), String> {
    for (host, is_optional) in settings.bind() {
        let Err(error) = TcpListener::bind((host.as_str(), port)).await else { continue };

        // The machine may lack an optional address. But if it has the address, the port must be free.
        if !is_optional || error.kind() == ErrorKind::AddrInUse {
            return Err(format!("it cannot listen on port {port} of {host}: {error}"));
        }
    }
    Ok(())
}
