//! Creates the tenant on which the clients of some runs work. The machines without a copy of its data are fed.

use std::sync::Arc;
use std::time::Duration;

use quorate::cluster::api::extension::ExtendedRequest;
use quorate::cluster::api::{Request, TenantOptions, TenantRequest};
use tokio::time::sleep;

use crate::invariants::convergence;
use crate::plan::TENANT;
use crate::workloads::client::Connection;
use crate::world::admin;
use crate::world::machine::{ADMIN_PORT, TENANT_PORT, address};
use crate::world::run::Run;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Afterwards clients need no password on its port.
pub async fn create(run: &Arc<Run>) {
    let asker = run.clone();
    let created = run.operator().spawn(async move {
        let options = TenantOptions { port: Some(TENANT_PORT), password: Some("x".into()), ..TenantOptions::default() };
        // Three copies are the default, which also suits fewer machines.
        let replicas = Some(asker.plan.tenant_copies).filter(|copies| *copies != 3);
        let options = TenantOptions { replicas, ..options };
        let base = Request::Tenant(TenantRequest::Create { name: TENANT.to_owned(), options });
        let mut request = ExtendedRequest::from(base);
        request.extension.read_replicas = Some(asker.plan.read_replicas).filter(|count| *count > 0);

        let deadline = asker.trace.now() + convergence::TOGETHER;
        // The feature level rises shortly after the group has formed.
        while let Err(error) = admin::ask_extended(&address(&asker.plan, 1, ADMIN_PORT), &request, TIMEOUT).await {
            if !error.starts_with("too_old") || asker.trace.now() > deadline {
                return Err(error);
            }
            sleep(Duration::from_millis(50)).await;
        }
        for machine in asker.machines() {
            let mut connection = Connection::open(&asker.plan, machine.number, TIMEOUT).await.ok_or("no connection")?;
            // The first machine changes the user, and the others apply that before they list the users.
            let users = if machine.number == 1 { "ACL SETUSER default nopass" } else { "ACL USERS" };
            let order = (machine.number == 1 && asker.plan.has_key_order).then_some("CONFIG SET pipeline-order key");
            let has_log = asker.plan.has_shards && asker.plan.scenario.is_none() && asker.plan.seed.is_multiple_of(2);
            let log = (machine.number == 1 && has_log).then_some("CONFIG SET change-log yes");
            for line in ["AUTH default x", users].into_iter().chain(order).chain(log) {
                connection.send(&[line.split(' ').map(str::to_owned).collect()]).await?;
                let reply = connection.reply(TIMEOUT).await?;
                reply.error().map_or(Ok(()), |_| Err(format!("{line} on machine {}: {reply:?}", machine.number)))?;
            }
        }
        Ok(())
    });
    if let Ok(Err(error)) = created.await {
        run.trace
            .violation(convergence::NAME, format!("cannot create a tenant, although there were no faults: {error}"));
    }
}
