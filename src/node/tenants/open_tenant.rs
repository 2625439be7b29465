//! The clients of one tenant on this member, and the port that the tenant may have for itself.

use std::sync::Arc;

use anyhow::Context;
use quorate_frontend::announce;
use quorate_frontend::session::{self, Listener, Shared};
use quorate_shard::Task;
use quorate_shard::catalog::TenantRecord;

use crate::node::ports;

/// A tenant that this member serves. Dropping this disconnects its clients.
pub(super) struct OpenTenant {
    pub(super) sessions: Arc<Shared>,
    /// The port that `listeners` serve.
    port: Option<TenantPort>,
    /// One for each address of `bind`.
    listeners: Vec<Listener>,
    /// Publishes the tenant's failovers on the Sentinel port. Only a tenant with its own port has this task.
    sentinel_events: Option<Task<()>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct TenantPort {
    number: u16,
    uses_tls: bool,
}

impl OpenTenant {
    pub(super) fn new(sessions: Arc<Shared>) -> Self {
        Self { sessions, port: None, listeners: Vec::new(), sentinel_events: None }
    }

    /// Accepts no more connections on the tenant's own port.
    pub(super) fn close_port(&mut self) {
        self.listeners.drain(..).for_each(|listener| listener.stop());
        self.port = None;
        self.sentinel_events = None;
    }

    /// Opens, changes or closes the tenant's own port, as its record says.
    pub(super) async fn follow_port(
        &mut self,
        record: &TenantRecord,
        sentinel: Option<&Arc<Shared>>,
    ) -> anyhow::Result<()> {
        let member = self.sessions.member().clone();
        // A member that serves only TLS does so for its tenants too.
        let uses_tls = record.tls || member.settings.serves_only_tls();
        let wanted =
            record.port_with(member.settings.tenant_port_offset()).map(|number| TenantPort { number, uses_tls });
        if self.port == wanted {
            return Ok(());
        }

        self.close_port();
        let Some(port) = wanted else { return Ok(()) };

        // If only the encryption changes, the new port has the same number. So let the old listeners close first.
        tokio::task::yield_now().await;
        let sockets = ports::bind_tenant_port(&member.settings, port.number)
            .await
            .with_context(|| format!("cannot open the port of the tenant {}", record.name))?;

        let sessions = &self.sessions;
        let tls = member.tls.clone().filter(|_| port.uses_tls);
        self.listeners =
            sockets.into_iter().map(|socket| session::listen(sessions.clone(), socket, tls.clone())).collect();
        self.port = Some(port);
        self.sentinel_events =
            sentinel.map(|sentinel| Task::start(announce::service_events(sentinel.clone(), sessions.tenant().clone())));
        Ok(())
    }
}

impl Drop for OpenTenant {
    fn drop(&mut self) {
        self.close_port();
        self.sessions.clients.dismiss();
        self.sessions.clients.list().iter().for_each(|client| client.kill());
    }
}
