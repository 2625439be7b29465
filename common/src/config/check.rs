//! Checks for combinations of settings that are invalid or unsafe. By default everything listens on loopback only; a
//! port that others can reach must be protected, or the process does not start.

use std::net::IpAddr;

use super::settings::{InvalidCombination, Settings};
use super::shapes::split_address;
use super::table::Id;

impl Settings {
    /// Checks the combination of all settings.
    ///
    /// # Errors
    /// The first problem that [`Settings::problems`] finds.
    pub fn check(&self) -> Result<(), InvalidCombination> {
        self.problems().into_iter().next().map_or(Ok(()), Err)
    }

    /// Everything that is wrong with the combination of all settings.
    pub fn problems(&self) -> Vec<InvalidCombination> {
        let mut found = Vec::new();
        let (peer, admin) = (self.peer(), self.admin());
        // With a high client port, the default ports for peers and admin may not exist.
        let (peer_at, admin_at) = (split_address(&peer), split_address(&admin));
        // One of the client ports is enough.
        let ports = [
            ("port", self.client_port()),
            ("tls-port", if self.port() == 0 { 0 } else { self.tls_port() }),
            ("cluster-client-port", self.cluster_client_port().unwrap_or(0)),
            ("sentinel-port", self.sentinel_port()),
            ("peer", peer_at.map_or(0, |at| at.1)),
            ("admin", admin_at.map_or(0, |at| at.1)),
        ];
        for (index, (first, port)) in ports.iter().enumerate() {
            if *port == 0 && matches!(*first, "tls-port" | "cluster-client-port" | "sentinel-port") {
                continue;
            }
            if *port == 0 {
                found.push(InvalidCombination::NoPort(first));
            } else if let Some((second, _)) = ports[index + 1..].iter().find(|(_, other)| other == port) {
                found.push(InvalidCombination::SamePort(first, second, *port));
            }
        }
        if peer_at.is_some_and(|(host, _)| !is_loopback(host)) && self.secret().is_empty() {
            found.push(InvalidCombination::PeerWithoutSecret(peer.clone()));
        }
        if admin_at.is_some_and(|(host, _)| !is_loopback(host)) && self.admin_token().is_none() {
            found.push(InvalidCombination::AdminWithoutToken(admin.clone()));
        }
        // The others take their host from the first by default, so only one of them is worth reporting.
        let advertised = [
            ("advertise-peer", self.advertise_peer()),
            ("advertise-client", self.advertise_client()),
            ("advertise-admin", self.advertise_admin()),
        ];
        let no_port = found.iter().any(|problem| matches!(problem, InvalidCombination::NoPort(_)));
        let unreachable = |address: &str| split_address(address).map_or(!no_port, |(host, _)| is_wildcard(host));
        if let Some((setting, address)) = advertised.into_iter().find(|(_, address)| unreachable(address)) {
            found.push(InvalidCombination::NotReachable { address, setting });
        }
        found.extend(self.check_tls().err());
        let (heartbeat, election) = (self.number(Id::HeartbeatMs), self.number(Id::ElectionTimeoutMs));
        if election < heartbeat * 3 {
            found.push(InvalidCombination::Timings { heartbeat, election });
        }
        if self.text(Id::Dir).is_empty() {
            found.push(InvalidCombination::NoDir);
        }
        found
    }

    /// The probable mistake in `initial-members`, if there is one.
    pub(super) fn doubt_about_members(&self) -> Option<String> {
        let plain = |url: &String| url.rsplit("://").next().unwrap_or(url).trim_end_matches('/').to_owned();
        let listed: Vec<String> = self.addresses(Id::InitialMembers).iter().map(plain).collect();
        if let Some((_, twice)) = listed.iter().enumerate().find(|(at, address)| listed[..*at].contains(address)) {
            return Some(format!("{twice} is listed twice and counts once, so the cluster would have too few members"));
        }
        let port = |address: &str| split_address(address).map(|(_, port)| port);
        let all_use = |wanted: Option<u16>| !listed.is_empty() && listed.iter().all(|address| port(address) == wanted);
        let admin = port(&self.advertise_admin())?;
        let others = [("clients", Some(self.client_port())), ("peers", port(&self.peer()))];
        let (users, _) =
            others.into_iter().find(|(_, port)| port.is_some_and(|port| port != admin) && all_use(*port))?;
        Some(format!("this is the port for {users}: list the admin addresses, whose port is {admin} on this member"))
    }

    /// Checks that the certificate files are set if a setting enables TLS.
    fn check_tls(&self) -> Result<(), InvalidCombination> {
        let is_on = |id| *self.text(id) != *"no";
        let (clients, peers) = (self.tls_port() != 0, ("tls-replication", is_on(Id::TlsReplication)));
        let targets = ("tls-cluster", is_on(Id::TlsCluster));
        let sentinel = self.sentinel_port() != 0 && self.tls_sentinel();
        let uses =
            [("tls-port", clients), ("tls-sentinel", sentinel), peers, targets, ("tls-admin", is_on(Id::TlsAdmin))];
        if (self.tls_cert_file().is_none() || self.tls_key_file().is_none())
            && let Some((setting, _)) = uses.into_iter().find(|(_, used)| *used)
        {
            return Err(InvalidCombination::NoCertificate(setting));
        }
        let verifies = [peers, targets, ("tls-auth-clients", (clients || sentinel) && is_on(Id::TlsAuthClients))];
        match verifies.into_iter().find(|(_, used)| *used) {
            Some((setting, _)) if self.tls_ca_cert_file().is_none() => Err(InvalidCombination::NoAuthority(setting)),
            _ => Ok(()),
        }
    }
}

/// Only addresses that are certainly local: a name that resolves to loopback today may resolve to something else
/// tomorrow.
pub(super) fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

pub(super) fn is_wildcard(host: &str) -> bool {
    host == "*" || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_unspecified())
}
