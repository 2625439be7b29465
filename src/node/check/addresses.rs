//! Checks that this process could listen on the addresses in the settings, by binding each for a moment.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};

use quorate_common::config::Settings;

use crate::node::ports;

/// Describes the addresses on which this process could not listen.
pub(super) fn unbindable(settings: &Settings) -> Vec<String> {
    let mut found = Vec::new();
    found.extend(problem_of_address(&settings.peer()));
    found.extend(problem_of_address(&settings.admin()));

    for port in [settings.port(), settings.tls_port(), settings.sentinel_port()] {
        if port != 0 {
            found.extend(problems_of_client_port(settings, port));
        }
    }

    if do_hosts_overlap(settings) {
        found.push("'bind' has addresses that overlap: list each once".to_owned());
    }
    if settings.bind().is_empty() {
        found.push(ports::NO_ADDRESS.to_owned());
    }
    found
}

/// An address in use is no problem, because the member may run already.
fn problem_of_address(address: &str) -> Option<String> {
    let error = TcpListener::bind(address).err().filter(|error| error.kind() != ErrorKind::AddrInUse)?;
    Some(format!("cannot listen on {address}: {error}"))
}

/// The problems of the optional hosts in `bind` count only if no host works.
fn problems_of_client_port(settings: &Settings, port: u16) -> Vec<String> {
    let hosts = settings.bind();
    let mut of_all_hosts = Vec::new();
    let mut of_required_hosts = Vec::new();

    for (host, is_optional) in &hosts {
        let Some(problem) = problem_of_address(&ports::address(host, port)) else { continue };
        if !is_optional {
            of_required_hosts.push(problem.clone());
        }
        of_all_hosts.push(problem);
    }

    if of_all_hosts.len() == hosts.len() { of_all_hosts } else { of_required_hosts }
}

/// Whether the required IPv4 hosts in `bind` can each be bound alone, but not together.
fn do_hosts_overlap(settings: &Settings) -> bool {
    let bind_alone = |host: String| TcpListener::bind((host, settings.client_port())).ok()?.local_addr().ok();
    let required_hosts = settings.bind().into_iter().filter(|(_, is_optional)| !is_optional).map(|(host, _)| host);
    let free: Vec<SocketAddr> = required_hosts.filter_map(bind_alone).filter(SocketAddr::is_ipv4).collect();

    let together: Result<Vec<TcpListener>, _> = free.iter().map(TcpListener::bind).collect();
    together.is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_that_cannot_be_bound_are_found() {
        let port = TcpListener::bind("127.0.0.9:0").unwrap().local_addr().unwrap().port().to_string();
        let with =
            |bind| Settings::of(&[("bind", bind), ("port", &port), ("peer", "127.0.0.1:1"), ("admin", "127.0.0.1:2")]);
        assert!(
            do_hosts_overlap(&with("127.0.0.9 127.0.0.9").unwrap())
                && !do_hosts_overlap(&with("127.0.0.9 127.0.0.10").unwrap())
        );
    }
}
