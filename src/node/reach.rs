//! Checks that the members which a new one lists can reach it. By default it listens only on loopback.

use std::net::{IpAddr, ToSocketAddrs, UdpSocket};

use quorate_cluster::join::check_urls;
use quorate_common::config::{Id, Settings};
use quorate_storage::identity::IDENTITY_FILE;

use super::Start;

/// What is missing in the addresses of a new member.
#[derive(Debug, Default)]
pub(crate) struct Reach {
    /// Reasons why the member cannot form or join its cluster.
    pub(crate) problems: Vec<String>,
    /// Reasons why it can do so only with a proxy or with forwarded ports.
    pub(crate) warnings: Vec<String>,
}

impl Reach {
    /// May resolve names, but contacts no member.
    pub(crate) fn check(settings: &Settings, start: &Start) -> Self {
        let mut found = Self::default();
        let Some(urls) = start.listed_members() else { return found };

        // The start itself reports invalid URLs.
        let is_member_already = settings.dir().join(IDENTITY_FILE).exists();
        if is_member_already || check_urls(urls).is_err() {
            return found;
        }
        let listed: Vec<&str> = urls.iter().map(|url| address_of(url)).collect();

        // Only the members that form a cluster call each other's admin ports.
        let may_form = matches!(start, Start::Form { .. }) && settings.expected_group().is_none();
        if may_form {
            found.check_admin_port(settings, &listed);
        }
        found.check_peer_port(settings, &listed);
        found
    }

    /// Checks that this member can be one of the `listed` initial members.
    fn check_admin_port(&mut self, settings: &Settings, listed: &[&str]) {
        let admin = settings.admin();
        if is_loopback(&admin) {
            if let Some(other) = beyond_loopback(listed) {
                let problem = format!(
                    "'initial-members' lists {other}, but this member's admin port listens only on {admin}: set 'admin' to \
                     0.0.0.0:{}, and the same 'admin-token' on all members",
                    port_of(other)
                );
                self.add(problem, settings, Id::AdvertiseAdmin);
            }
            return;
        }

        let advertised = settings.advertise_admin();
        let is_own_port_listed = listed.iter().any(|address| port_of(address) == port_of(&advertised));
        if !is_own_port_listed {
            self.warnings.push(format!(
                "'initial-members' has no address with the port of this member's admin address {advertised}, so this member can \
                 only join a cluster that exists: to form one, set 'admin' to the port in the list"
            ));
        }
    }

    /// Checks that the `listed` members can connect to this member's peer port.
    fn check_peer_port(&mut self, settings: &Settings, listed: &[&str]) {
        let peer = settings.peer();
        if is_loopback(&peer)
            && let Some(other) = on_another_machine(listed)
        {
            let problem = format!(
                "the member at {other} cannot reach this member's peer port, which listens only on {peer}: set 'peer' to \
                 0.0.0.0:{0}, 'advertise-peer' to THIS-HOST:{0}, and the same 'secret' on all members",
                port_of(&settings.advertise_peer())
            );
            self.add(problem, settings, Id::AdvertisePeer);
        }
    }

    /// The problem is only a warning if the operator has set the `advertised` address, which may lead to loopback
    /// through a proxy.
    fn add(&mut self, problem: String, settings: &Settings, advertised: Id) {
        if settings.text(advertised).is_empty() {
            self.problems.push(problem);
        } else {
            self.warnings.push(problem);
        }
    }
}

/// The first of these addresses that belongs to another machine.
fn on_another_machine<'a>(listed: &[&'a str]) -> Option<&'a str> {
    listed.iter().copied().find(|address| !is_on_this_machine(address))
}

/// An address which shows that listening on loopback is not enough: that of another machine, or any if the list has no
/// loopback address that could be this member's.
fn beyond_loopback<'a>(listed: &[&'a str]) -> Option<&'a str> {
    on_another_machine(listed).or_else(|| {
        let has_loopback = listed.iter().any(|address| is_loopback(address));
        listed.first().copied().filter(|_| !has_loopback)
    })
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
