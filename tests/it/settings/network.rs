//! The settings of ports and addresses.

use std::fs;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use quorate_testkit::replies::{ok, text};
use quorate_testkit::{Cluster, ClusterOptions, Conn, TIMEOUT, wait_until};
use socket2::{Domain, SockAddr, Socket, Type};

use crate::BINARY;
use crate::common::certificates::{Authority, files};
use crate::common::one_member;

/// It exceeds the 128 that libraries choose, and differs from all other defaults.
const BACKLOG: usize = 150;
/// Linux queues one connection more.
const QUEUED: usize = BACKLOG + 1;

/// Checks the queue of a port whose process accepts nothing.
fn assert_tcp_queue(address: SocketAddr) {
    let connect = |nth| {
        TcpStream::connect_timeout(&address, TIMEOUT).unwrap_or_else(|error| panic!("{address} queues {nth}: {error}"))
    };
    let _queued = Vec::from_iter((0..QUEUED).map(connect));

    // A full queue never answers, so a slow machine cannot fail this.
    let further = TcpStream::connect_timeout(&address, Duration::from_millis(100));
    assert!(further.is_err_and(|error| error.kind() == ErrorKind::TimedOut), "{address} queues more");
}

fn assert_unix_queue(path: &Path) {
    let connect = |_| {
        let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None).unwrap();
        socket.connect(&SockAddr::unix(path).unwrap()).ok().map(|()| socket)
    };
    assert_eq!(Vec::from_iter((0..2 * QUEUED).map_while(connect)).len(), QUEUED);
}

#[test]
fn each_port_queues_as_many_connections_as_tcp_backlog_says() {
    let options = ClusterOptions::new(BINARY).members(1).sentinels();
    let mut cluster = Cluster::prepare(options.args(&format!("--tcp-backlog {BACKLOG}")));
    let [tls, of_cluster, of_tenant] = [(); 3].map(|()| cluster.ports.next_port());
    let socket = cluster.root().join("socket");
    let authority = Authority::new(cluster.root(), "authority");
    cluster.members[0].command_mut().extend(files(&authority.certificate("member"), &authority));
    cluster.grow(&format!("--tls-port {tls} --cluster-client-port {of_cluster} --unixsocket {}", socket.display()));
    cluster.create_open_tenant("shop", of_tenant);

    // The reply shows that the member has accepted this connection.
    let member = &mut cluster.members[0];
    member.sentinel_conn().cmd("PING").unwrap();
    wait_until("the tenant's port is open", || Conn::open((Ipv4Addr::LOCALHOST, of_tenant)).ok()?.cmd("PING").ok());
    member.pause();

    let has_ipv6 = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok();
    for port in [member.client.port(), tls, of_cluster, of_tenant, member.sentinel.unwrap().port()] {
        assert_tcp_queue((Ipv4Addr::LOCALHOST, port).into());
    }
    if has_ipv6 {
        assert_tcp_queue((Ipv6Addr::LOCALHOST, member.client.port()).into());
    }
    assert_tcp_queue(member.admin);
    assert_unix_queue(&socket);
}

/// The seconds until the kernel probes an idle client; `None` if it will not.
fn keepalive_seconds(conn: &Conn) -> Option<u64> {
    let server = format!(":{:04X}", conn.stream().peer_addr().unwrap().port());
    let client = format!(":{:04X}", conn.stream().local_addr().unwrap().port());
    let table = fs::read_to_string("/proc/net/tcp").unwrap();
    let mut rows = table.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    let row = rows.find(|row| row[1].ends_with(&server) && row[2].ends_with(&client))?;

    // The keepalive timer has the number 2, and counts hundredths of a second.
    Some(u64::from_str_radix(row[5].strip_prefix("02:")?, 16).unwrap() / 100)
}

#[test]
fn tcp_keepalive_sets_the_timer_of_new_connections() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    // The second value exceeds what Linux accepts.
    for (seconds, expected) in [(1000, 900..=1000), (100_000, 32_000..=32_767)] {
        ok(&mut member.conn(), &format!("CONFIG SET tcp-keepalive {seconds}"));
        let mut conn = member.conn();
        conn.cmd("PING").unwrap();
        let timer = wait_until("the connection is idle", || keepalive_seconds(&conn));
        assert!(expected.contains(&timer), "{timer} s for {seconds}");
    }
}

#[test]
fn a_member_listens_on_its_addresses_and_advertises_others() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).sentinels());
    let at = cluster.add_member();
    let member = &mut cluster.members[at];
    let addresses = [("client", member.client), ("peer", member.peer), ("admin", member.admin)];
    let by_name = |address: SocketAddr| format!("localhost:{}", address.port());
    for (kind, address) in addresses.into_iter().chain([("sentinel", SocketAddr::from((Ipv4Addr::LOCALHOST, 26379)))]) {
        member.command_mut().extend([format!("--advertise-{kind}"), by_name(address)]);
    }
    member.command_mut().extend(["--bind", "127.0.0.1", "127.0.0.2"].map(str::to_owned));
    member.start();
    cluster.wait_healthy();

    let member = &cluster.members[at];
    assert!(member.dir.join("IDENTITY").exists());
    ok(&mut Conn::open(("127.0.0.2", member.client.port())).unwrap(), "SET k v");

    let listed = &cluster.members[0].members().unwrap()[at];
    for (kind, address) in addresses {
        assert_eq!(listed[kind], by_name(address));
    }
    let mut sentinel = cluster.members[0].sentinel_conn();
    wait_until("the other Sentinel has its address", || {
        text(&sentinel.cmd("SENTINEL SENTINELS mymaster").unwrap()).find("ip localhost port 26379")
    });
}
