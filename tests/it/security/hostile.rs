//! Clients without credentials, or with wrong ones, on all three ports. They connect from another address than normal
//! clients.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use quorate_testkit::{Cluster, ClusterOptions, Conn, Value, http, wait_until};
use socket2::{Domain, Socket, Type};

use super::helpers::garbage;
use crate::BINARY;

/// Connections that an attacker keeps open on each port: more than a member accepts.
const HELD: usize = 150;
/// Pause between two connections of an attacker.
const PACE: Duration = Duration::from_millis(2);

fn connect(addr: SocketAddr) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&SocketAddr::from(([127, 0, 0, 2], 0)).into())?;
    socket.connect_timeout(&addr.into(), Duration::from_secs(10))?;
    socket.set_write_timeout(Some(Duration::from_secs(1)))?;
    Ok(socket.into())
}

/// Requests with wrong credentials for each port, incomplete ones, and random bytes.
fn attacks() -> Vec<Vec<u8>> {
    let mut attacks = garbage();
    attacks.extend([
        b"AUTH wrong\r\n".to_vec(),
        b"*3\r\n$4\r\nAUTH\r\n$7\r\ndefault\r\n$5\r\nwr".to_vec(),
        b"QRMP\x00".to_vec(),
        [&b"QRMP\x00\x04"[..], &[7; 300]].concat(),
        b"GET /v1/status HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer wrong\r\n\r\n".to_vec(),
        b"POST /v1/leader HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\n{".to_vec(),
    ]);
    attacks
}

/// Opens connection after connection, and keeps the newest ones open.
fn flood(addr: SocketAddr, made: &AtomicUsize, stop: &AtomicBool) {
    let (attacks, mut held) = (attacks(), VecDeque::new());
    while !stop.load(Relaxed) {
        // The member may close the connection at any time.
        if let Ok(mut stream) = connect(addr) {
            let _ = stream.write_all(&attacks[made.fetch_add(1, Relaxed) % attacks.len()]);
            held.push_back(stream);
        }
        if held.len() > HELD {
            held.pop_front();
        }
        std::thread::sleep(PACE);
    }
}

fn authenticated(addr: SocketAddr) -> Conn {
    let mut conn = Conn::open(addr).expect("a connection");
    assert_eq!(conn.cmd("AUTH sesame").unwrap(), Value::ok());
    conn
}

#[test]
fn a_flood_on_all_ports_keeps_nobody_else_out() {
    let options = ClusterOptions::new(BINARY).members(1).admin_token("right-token");
    let mut cluster = Cluster::start(options.args("--requirepass sesame --secret hush --maxclients 100"));
    let (client, peer, admin) = (cluster.members[0].client, cluster.members[0].peer, cluster.members[0].admin);
    let mut control = authenticated(client);
    let (stop, made) = (AtomicBool::new(false), [const { AtomicUsize::new(0) }; 3]);
    std::thread::scope(|scope| {
        // Also if an assertion fails.
        let stop = &stop;
        let _stop = StopAtEnd(stop);
        for (addr, made) in [client, peer, admin].into_iter().zip(&made) {
            scope.spawn(move || flood(addr, made, stop));
        }
        wait_until("more connections than the ports accept", || {
            made.iter().all(|made| made.load(Relaxed) > 2 * HELD).then_some(())
        });
        for round in 1..=50 {
            assert_eq!(authenticated(client).cmd("INCR n").unwrap(), Value::Int(round));
            assert_eq!(http::get(admin, "/livez").expect("health checks are answered").status, 200);
            assert!(cluster.members[0].ask("/v1/status").expect("a status").is_ok());
        }
        let new = cluster.add_member();
        cluster.members[new].start();
        cluster.members[new].wait_ready();
    });
    assert_eq!(control.cmd("PING").unwrap(), Value::Simple("PONG".into()));
    let output = cluster.members[0].output();
    assert!(!output.contains("panicked"), "{output}");
    let refusals = output.matches("a connection to the peer port was refused").count();
    assert!((1..=20).contains(&refusals), "one line for each reason: {output}");
    assert!(output.matches("HTTP request on the client port").count() < 20, "{output}");
}

struct StopAtEnd<'a>(&'a AtomicBool);

impl Drop for StopAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

#[test]
fn oversized_requests_without_credentials_take_no_memory() {
    let options = ClusterOptions::new(BINARY).members(1).admin_token("right-token");
    let mut cluster = Cluster::start(options.args("--requirepass sesame --secret hush"));
    let (client, peer, admin) = (cluster.members[0].client, cluster.members[0].peer, cluster.members[0].admin);
    let before = cluster.members[0].process().resident_bytes().expect("a size");
    let (body, mut held) = (vec![b'x'; 8 << 20], Vec::new());
    for _ in 0..20 {
        for (addr, head) in [
            (client, "*2\r\n$4\r\nAUTH\r\n$536870912\r\n"),
            (client, "*1000000000\r\n"),
            (client, "AUTH "),
            (peer, "QRMP\x00\x04"),
            (peer, ""),
            (admin, "POST /v1/leader HTTP/1.1\r\nHost: x\r\nContent-Length: 8388608\r\n\r\n"),
            (admin, "GET /"),
        ] {
            let mut stream = connect(addr).expect("a connection");
            // The member closes the connection in the middle.
            let _ = stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(&body));
            held.push(stream);
        }
    }
    let after = cluster.members[0].process().resident_bytes().expect("a size");
    assert!(after < before + (256 << 20), "{before} bytes before, {after} after");
}

#[test]
fn clients_have_a_time_limit_to_authenticate() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1).args("--requirepass sesame"));
    let member = &cluster.members[0];
    let mut control = authenticated(member.client);
    assert_eq!(control.cmd("CONFIG SET authentication-timeout 1").unwrap(), Value::ok());
    for half in ["", "*2\r\n$4\r\nAUTH\r\n$6\r\nses"] {
        let mut conn = member.conn();
        conn.send_bytes(half.as_bytes()).unwrap();
        assert_eq!(conn.read_to_end().expect("it is closed"), b"");
    }
    assert_eq!(control.cmd("RESET").unwrap(), Value::Simple("RESET".into()));
    assert_eq!(control.read_to_end().expect("it has to authenticate again"), b"");
}

/// Checks everything in a directory, and returns the number of files.
fn check_private(dir: &Path) -> usize {
    // Files and directories can disappear meanwhile.
    let Ok(entries) = std::fs::read_dir(dir) else { return 0 };
    let mut files = 0;
    for entry in entries {
        let path = entry.unwrap().path();
        let Ok(found) = path.metadata() else { continue };
        assert_eq!(found.permissions().mode() & 0o077, 0, "others have access to {}", path.display());
        files += if found.is_dir() { check_private(&path) } else { 1 };
    }
    files
}

#[test]
fn all_files_are_private_whatever_the_umask() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).members(1));
    let log = cluster.root().join("log");
    let member = &mut cluster.members[0];
    member.command_mut().extend(["--logfile".to_owned(), log.display().to_string()]);
    member.start_through(Path::new("/bin/sh"), &["-c", "umask 0; exec \"$@\"", "sh"]);
    member.start();
    member.wait_ready();
    let mut conn = member.conn();
    assert_eq!(conn.cmd("SET k v").unwrap(), Value::ok());
    assert!(http::post(member.admin, "/v1/snapshot", &serde_json::json!({})).unwrap().is_ok());
    assert!(check_private(&member.dir) > 5);
    for path in [&member.dir, &log] {
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0, "{}", path.display());
    }
}
