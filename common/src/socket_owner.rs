//! Asks the kernel which system user has made a TCP connection on this machine, as described in sock_diag(7).
//!
//! `/proc/net/tcp` has the same facts, but lists all sockets, and may omit some while others come and go.

use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};

const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
const TCP_LISTEN: u8 = 10;

/// The size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// The offsets of the response's type in `nlmsghdr`, and of its fields in `inet_diag_msg`.
const TYPE_AT: usize = 4;
const STATE_AT: usize = 17;
const UID_AT: usize = 80;
const INODE_AT: usize = 84;

/// Whether root or the user of this process has connected from `client` to `server`. False if the kernel cannot tell.
pub fn is_own_user(client: SocketAddr, server: SocketAddr) -> bool {
    match owner_of(client, server) {
        Ok(owner) => owner.is_some_and(|uid| uid == 0 || uid == rustix::process::geteuid().as_raw()),
        Err(error) => {
            tracing::warn!(%error, "cannot ask the kernel who has connected: set 'secret' and 'admin-token'");
            false
        }
    }
}

/// `None` if no process on this machine has that connection open.
fn owner_of(client: SocketAddr, server: SocketAddr) -> io::Result<Option<u32>> {
    let mut kernel = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(Protocol::from(NETLINK_SOCK_DIAG)))?;
    // The kernel responds within the call that sends.
    kernel.set_nonblocking(true)?;
    kernel.send(&request(client, server))?;
    let mut response = [0; 512];
    let length = kernel.read(&mut response)?;

    let is_found = length >= INODE_AT + 4 && response[TYPE_AT..].starts_with(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    let number_at = |at: usize| response[at..].first_chunk().map_or(0, |bytes| u32::from_ne_bytes(*bytes));
    // A socket that was closed has no inode, and counts as root's. Without any match, the kernel returns a listener.
    let is_open = is_found && number_at(INODE_AT) != 0 && response[STATE_AT] != TCP_LISTEN;
    Ok(is_open.then(|| number_at(UID_AT)))
}

fn request(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    let [client, server] = [client, server].map(|end| SocketAddr::new(end.ip().to_canonical(), end.port()));
    let family = i32::from(Domain::for_address(client)) as u8;
    let padded = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };

    let no_sequence_or_sender = [0; 8];
    let all_states = [0xff; 4];
    let any_interface = [0; 4];
    let no_cookie = [0xff; 8];
    [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &no_sequence_or_sender,
        &[family, IPPROTO_TCP, 0, 0],
        &all_states,
        &client.port().to_be_bytes(),
        &server.port().to_be_bytes(),
        &padded(client.ip()),
        &padded(server.ip()),
        &any_interface,
        &no_cookie,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::{is_own_user, owner_of};

    #[test]
    fn only_an_open_connection_has_an_owner() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        assert_eq!(owner_of(client, server).unwrap(), Some(rustix::process::geteuid().as_raw()));

        stream.shutdown(Shutdown::Write).unwrap();
        assert!(is_own_user(client, server));
        assert!(!is_own_user(server, "127.0.0.1:9".parse().unwrap()), "a listener is no connection");
        drop(stream);
        assert!(!is_own_user(client, server));
    }
}
