//! The second site of a release, while its data is recorded.

use std::path::Path;

use quorate_testkit::replies::ok;
use quorate_testkit::tenants::log_in;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, wait_until};

use super::succeed;
use crate::BINARY;

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

pub struct RemoteSite {
    cluster: Cluster,
    conn: Conn,
    /// Both tenants have this name, so that the same login works at both sites.
    tenant: String,
}

/// Runs `quorate site` for a tenant whose password is its name. `{url}` stands for this address.
fn site(binary: &Path, member: &Member, tenant: &str, line: &str, address: &str) {
    let line = line.replace("{url}", &format!("redis://{tenant}.default:{tenant}@{address}"));
    let line = format!("site {line} --tenant {tenant} --admin {}", member.admin_url());
    succeed(binary, &line.split(' ').collect::<Vec<_>>());
}

/// Waits until the other site has the writes of this connection.
fn deliver(conn: &mut Conn) {
    assert_eq!(conn.cmd("WAITSITES 1 30000").unwrap(), Value::Int(1));
}

impl RemoteSite {
    /// Makes the tenant the first site, and joins a new cluster to it.
    pub fn join(binary: &Path, first: &Member, tenant: &str) -> Self {
        let cluster = Cluster::start(ClusterOptions::new(binary).cli(BINARY).members(1));
        let second = &cluster.members[0];
        super::create_tenant(binary, second, tenant);

        let (via, own) = (first.client.to_string(), second.client.to_string());
        site(binary, first, tenant, &format!("create eu {{url}} --site-token {TOKEN}"), &via);
        site(binary, second, tenant, &format!("join us {{url}} --via {via} --site-token {TOKEN}"), &own);
        Self { conn: log_in(second, tenant), cluster, tenant: tenant.to_owned() }
    }

    /// Runs a command after all earlier writes of `local`, and waits until it has arrived there.
    pub fn write(&mut self, line: &str, local: &mut Conn) -> Value {
        deliver(local);
        let reply = self.conn.cmd(line).unwrap();
        deliver(&mut self.conn);
        reply
    }

    /// Leaves the first site with an address at which nothing listens. The present one will belong to some other test.
    pub fn disconnect(mut self, binary: &Path, first: &Member, local: &mut Conn) {
        deliver(local);
        site(binary, &self.cluster.members[0], &self.tenant, "set {url}", "127.0.0.1:1");

        let status_path = format!("/v1/tenants/{}/site", self.tenant);
        wait_until("the first site has the new address", || {
            first.ask(&status_path).unwrap().body.contains("\"127.0.0.1:1\"").then_some(())
        });

        ok(&mut self.conn, "SET last-of-remote yes");
        wait_until("the last write has arrived", || local.cmd("GET last-of-remote").unwrap().as_text());
    }
}
