//! Checks that the members which a new one lists can reach it. By default it listens only on loopback.

use std::net::{IpAddr, ToSocketAddrs, UdpSocket};

use quorate_cluster::join::check_urls;
use quorate_common::config::{Id, Settings};
use quorate_storage::identity::IDENTITY_FILE;

use super::Start;

/// What is missing in the addresses of a new member.
#[derive(Debug, Default)]
pub(crate) struct Reach {
    /// The member could not form or join its group.
    pub(crate) problems: Vec<String>,
    /// It could only with a proxy or with forwarded ports.
    pub(crate) warnings: Vec<String>,
}

impl Reach {
    /// May resolve names, but contacts no member.
    pub(crate) fn check(settings: &Settings, start: &Start) -> Self {
        let mut found = Self::default();
        let (Start::Form { members: urls, .. } | Start::Join(urls) | Start::Rebuild(urls)) = start else {
            return found;
        };
        if settings.dir().join(IDENTITY_FILE).exists() || check_urls(urls).is_err() {
            return found;
        }
        let listed: Vec<&str> = urls.iter().map(|url| address_of(url)).collect();
        let (peer, admin) = (settings.peer(), settings.admin());
        let remote = || listed.iter().find(|address| !is_on_this_machine(address));
        // Only the members that form a group ask each other's admin ports.
        let forms = matches!(start, Start::Form { .. }) && settings.expected_group().is_none();
        if forms && is_loopback(&admin) {
            let none_fits = || listed.first().filter(|_| !listed.iter().any(|address| is_loopback(address)));
            if let Some(other) = remote().or_else(none_fits) {
                let problem = format!(
                    "'initial-members' lists {other}, but this member's admin port listens only on {admin}: set 'admin' to \
                     0.0.0.0:{}, and the same 'admin-token' on all members",
                    port_of(other)
                );
                found.add(problem, settings, Id::AdvertiseAdmin);
            }
        } else if forms && !listed.iter().any(|address| port_of(address) == port_of(&settings.advertise_admin())) {
            found.warnings.push(format!(
                "'initial-members' has no address with the port of this member's admin address {}, so this member can \
                 only join a cluster that exists: to form one, set 'admin' to the port in the list",
                settings.advertise_admin()
            ));
        }
        if is_loopback(&peer)
            && let Some(other) = remote()
        {
            let problem = format!(
                "the member at {other} cannot reach this member's peer port, which listens only on {peer}: set 'peer' to \
                 0.0.0.0:{0}, 'advertise-peer' to THIS-HOST:{0}, and the same 'secret' on all members",
                port_of(&settings.advertise_peer())
            );
            found.add(problem, settings, Id::AdvertisePeer);
        }
        found
    }

    /// An address that the operator advertises may lead to loopback through a proxy.
    fn add(&mut self, problem: String, settings: &Settings, advertised: Id) {
        if settings.text(advertised).is_empty() { &mut self.problems } else { &mut self.warnings }.push(problem);
    }
}

/// The `host:port` of a URL.
fn address_of(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.split_once('/').map_or(rest, |(address, _)| address)
}

fn port_of(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(_, port)| port)
}

fn resolve(address: &str) -> Vec<IpAddr> {
    address.to_socket_addrs().into_iter().flatten().map(|found| found.ip().to_canonical()).collect()
}

fn is_loopback(address: &str) -> bool {
    let found = resolve(address);
    !found.is_empty() && found.iter().all(IpAddr::is_loopback)
}

/// Only an address of this machine can be bound. A name that does not resolve belongs to another one.
fn is_on_this_machine(address: &str) -> bool {
    resolve(address).into_iter().any(|ip| ip.is_loopback() || UdpSocket::bind((ip, 0)).is_ok())
}
