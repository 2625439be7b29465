//! A TCP proxy between two processes: forwards, counts, cuts, holds, slows down or changes their traffic.

use crate::{Cluster, ClusterOptions, Member};
use socket2::SockRef;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

/// The most by which a TCP proxy with a limited rate makes up for delays.
const CATCH_UP: Duration = Duration::from_millis(100);

/// Forwards connections to an address, and can cut all of them.
pub struct TcpProxy {
    /// Where it listens.
    pub addr: SocketAddr,
    open: Arc<Mutex<Vec<TcpStream>>>,
    gate: Arc<Gate>,
}

#[derive(Default)]
struct Gate {
    passed: Mutex<Passed>,
    moved: Condvar,
}

#[derive(Default)]
struct Passed {
    bytes: u64,
    /// Bytes beyond this limit wait.
    limit: Option<u64>,
    holding: bool,
    /// New connections are closed at once.
    refusing: bool,
    /// The position of the byte to change.
    change: Option<u64>,
    /// Bytes per second in each direction of each connection.
    rate: Option<u32>,
}

impl Gate {
    /// Returns when the bytes may go on, and the limit of the rate.
    fn pass(&self, bytes: &mut [u8]) -> Option<u32> {
        let mut passed = self.passed.lock().unwrap();
        let before = passed.bytes;
        passed.bytes += bytes.len() as u64;
        if let Some(at) = passed.change.take_if(|at| *at < before + bytes.len() as u64) {
            bytes[(at - before) as usize] ^= 1;
        }
        while passed.limit.is_some_and(|limit| passed.bytes > limit) {
            passed.holding = true;
            passed = self.moved.wait(passed).unwrap();
        }
        passed.holding = false;
        passed.rate
    }
}

impl TcpProxy {
    /// Listens on a port of this machine.
    pub fn start(port: u16, to: SocketAddr) -> TcpProxy {
        let listener = TcpListener::bind(("127.0.0.1", port)).expect("a port of the block");
        let tcp_proxy = TcpProxy { addr: listener.local_addr().unwrap(), open: Arc::default(), gate: Arc::default() };
        let (open, gate) = (tcp_proxy.open.clone(), tcp_proxy.gate.clone());
        std::thread::spawn(move || {
            for near in listener.incoming().flatten() {
                if gate.passed.lock().unwrap().refusing {
                    continue;
                }
                let Ok(far) = TcpStream::connect(to) else { continue };
                open.lock().unwrap().extend([near.try_clone().unwrap(), far.try_clone().unwrap()]);
                for (from, into) in [(near.try_clone().unwrap(), far.try_clone().unwrap()), (far, near)] {
                    let gate = gate.clone();
                    std::thread::spawn(move || pump(from, into, &gate));
                }
            }
        });
        tcp_proxy
    }

    /// Number of bytes forwarded, in both directions.
    pub fn passed(&self) -> u64 {
        self.gate.passed.lock().unwrap().bytes
    }

    /// Forwards `bytes` more bytes and holds the rest.
    pub fn hold_after(&self, bytes: u64) {
        let mut passed = self.gate.passed.lock().unwrap();
        passed.limit = Some(passed.bytes + bytes);
    }

    /// Whether traffic waits at the limit of [`Self::hold_after`].
    pub fn is_holding(&self) -> bool {
        self.gate.passed.lock().unwrap().holding
    }

    /// Forwards everything again.
    pub fn go_on(&self) {
        self.gate.passed.lock().unwrap().limit = None;
        self.gate.moved.notify_all();
    }

    /// Forwards at most this many bytes per second from now on, in each direction of each connection.
    pub fn limit_rate(&self, rate: u32) {
        self.gate.passed.lock().unwrap().rate = Some(rate);
    }

    /// Changes one byte after forwarding `bytes` more bytes.
    pub fn change_after(&self, bytes: u64) {
        let mut passed = self.gate.passed.lock().unwrap();
        passed.change = Some(passed.bytes + bytes);
    }

    /// Whether the byte has passed.
    pub fn has_changed(&self) -> bool {
        self.gate.passed.lock().unwrap().change.is_none()
    }

    /// Forwards no new connections from now on.
    pub fn refuse(&self) {
        self.gate.passed.lock().unwrap().refusing = true;
    }

    /// Closes all open connections.
    pub fn cut(&self) {
        for stream in self.open.lock().unwrap().drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

fn pump(mut from: TcpStream, mut into: TcpStream, gate: &Gate) {
    let (mut buffer, mut due) = (vec![0; 64 << 10], Instant::now());
    while let Ok(read @ 1..) = from.read(&mut buffer) {
        if let Some(rate) = gate.pass(&mut buffer[..read]) {
            // A network holds little data, so the system must not buffer much either.
            SockRef::from(&from).set_recv_buffer_size(buffer.len()).unwrap();
            // A busy machine wakes this thread late. The next pauses make up for that, so that the rate holds.
            due = due.max(Instant::now() - CATCH_UP) + Duration::from_secs(1) * read as u32 / rate;
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
        }
        if into.write_all(&buffer[..read]).is_err() {
            break;
        }
    }
    let _ = into.shutdown(Shutdown::Both);
}

/// Starts three members whose connections to each other pass a TCP proxy for each member. `prepare` changes their
/// flags.
pub fn three_members_behind_tcp_proxies(
    options: ClusterOptions,
    prepare: impl Fn(&mut Member),
) -> (Cluster, Vec<TcpProxy>) {
    start_behind_tcp_proxies(options, |member, _| prepare(member))
}

/// Starts three members. All connections of the last one pass the returned TCP proxy, and no others do.
pub fn three_members_with_the_last_behind_a_tcp_proxy(options: ClusterOptions) -> (Cluster, TcpProxy) {
    let (cluster, mut tcp_proxies) = start_behind_tcp_proxies(options, |_, earlier| {
        if earlier.len() == 2 {
            earlier.iter().for_each(TcpProxy::refuse);
        }
    });
    (cluster, tcp_proxies.remove(2))
}

/// `prepare` gets each member before it starts, and the TCP proxies of the earlier ones.
fn start_behind_tcp_proxies(
    options: ClusterOptions,
    prepare: impl Fn(&mut Member, &[TcpProxy]),
) -> (Cluster, Vec<TcpProxy>) {
    let mut cluster = Cluster::prepare(options);
    let mut tcp_proxies = Vec::new();
    for at in 0..3 {
        if at > 0 {
            cluster.add_member();
        }
        let tcp_proxy = TcpProxy::start(cluster.ports.next_port(), cluster.members[at].peer);
        let member = &mut cluster.members[at];
        prepare(member, &tcp_proxies);
        member.command_mut().extend(["--advertise-peer".to_owned(), tcp_proxy.addr.to_string()]);
        member.start();
        member.wait_ready();
        tcp_proxies.push(tcp_proxy);
    }
    cluster.wait_healthy();
    (cluster, tcp_proxies)
}
