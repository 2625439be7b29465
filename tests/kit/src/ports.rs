//! Reserves ports that no other test uses, even if each test runs in its own process.
//!
//! Asking the system for a free port and releasing it is a race: another test or an outgoing connection may take it
//! before the server binds it. So ports come in blocks below the range of outgoing connections, and a file lock
//! reserves each block. The system releases the lock however the process ends.

use std::fs::{File, OpenOptions};
use std::net::SocketAddr;
use std::path::PathBuf;

use socket2::{Domain, Socket, Type};

const FIRST_PORT: u16 = 20_000;
/// Ports per block.
pub const PORTS_PER_BLOCK: u16 = 40;
const BLOCKS: u16 = 300;
/// The first port of each recording in `tests/releases`. A member that starts from a recording calls its
/// former peers there, so a new member on such a port would take itself for one of them, and create no cluster.
const RECORDED_BLOCKS: [u16; 7] = [23_360, 27_360, 21_080, 21_600, 23_040, 27_720, 25_680];

/// `quorate dev` counts up from one port, with the others at fixed distances. These ranges are separate from all
/// blocks.
const FIRST_BASE_PORT: u16 = 8_000;
const BASE_PORTS: u16 = 90;
const BASE_DISTANCES: [u16; 3] = [0, 1_000, 10_000];
/// The first base port of `quorate dev` with two sites, which take ten ports each.
const FIRST_SITES_PORT: u16 = 4_100;
const SITES_PORTS: u16 = 5;

/// A block of ports, reserved until it is dropped.
#[derive(Debug)]
pub struct PortBlock {
    first: u16,
    used: u16,
    _lock: File,
}

impl PortBlock {
    /// Reserves the first unused block whose ports are all free.
    ///
    /// # Panics
    /// If there is none, or if the lock files cannot be created.
    #[must_use]
    pub fn take() -> PortBlock {
        let ports = |block: u16| {
            let first = FIRST_PORT + block * PORTS_PER_BLOCK;
            (first..first + PORTS_PER_BLOCK).collect()
        };
        PortBlock::take_first("block", BLOCKS, ports)
    }

    /// Reserves a base port for `quorate dev` with up to ten members. Client ports count up from it, admin ports from
    /// 1,000 above, peer ports from 10,000 above.
    ///
    /// # Panics
    /// As [`PortBlock::take`].
    #[must_use]
    pub fn take_base() -> PortBlock {
        PortBlock::take_spread("base", FIRST_BASE_PORT, BASE_PORTS, 10)
    }

    /// Reserves a base port for `quorate dev` with up to two sites.
    ///
    /// # Panics
    /// As [`PortBlock::take`].
    #[must_use]
    pub fn take_sites_base() -> PortBlock {
        PortBlock::take_spread("sites", FIRST_SITES_PORT, SITES_PORTS, 20)
    }

    /// Reserves `width` ports at each distance from a base port.
    fn take_spread(kind: &str, lowest: u16, blocks: u16, width: u16) -> PortBlock {
        let ports = |block: u16| {
            let first = lowest + block * width;
            BASE_DISTANCES.iter().flat_map(|distance| first + distance..first + distance + width).collect()
        };
        PortBlock::take_first(kind, blocks, ports)
    }

    fn take_first(kind: &str, blocks: u16, ports: impl Fn(u16) -> Vec<u16>) -> PortBlock {
        let folder = lock_folder();
        // Parallel tests start at different blocks, so that they seldom compete for the same one.
        let start = (std::process::id() % u32::from(blocks)) as u16;
        for step in 0..blocks {
            let block = (start + step) % blocks;
            let path = folder.join(format!("{kind}-{block}"));
            let Ok(lock) = OpenOptions::new().create(true).truncate(false).write(true).open(&path) else {
                continue;
            };
            if lock.try_lock().is_err() {
                continue;
            }
            let ports = ports(block);
            if !RECORDED_BLOCKS.contains(&ports[0]) && ports.iter().copied().all(is_free) {
                return PortBlock { first: ports[0], used: 0, _lock: lock };
            }
        }
        panic!("no free ports in {blocks} blocks (lock files in {})", folder.display());
    }

    /// The next port of the block.
    ///
    /// # Panics
    /// If the block is used up.
    pub fn next_port(&mut self) -> u16 {
        assert!(self.used < PORTS_PER_BLOCK, "a test wants more than {PORTS_PER_BLOCK} ports");
        self.used += 1;
        self.first + self.used - 1
    }

    /// The first port of the block, for servers that count up from one port.
    #[must_use]
    pub fn first(&self) -> u16 {
        self.first
    }
}

fn lock_folder() -> PathBuf {
    // A fixed directory, so that tests with their own temporary directory share the same locks.
    let shared = PathBuf::from("/tmp");
    let folder = if shared.is_dir() { shared } else { std::env::temp_dir() }.join("quorate-test-ports");
    std::fs::create_dir_all(&folder).expect("a folder for the port locks in the temporary folder");
    folder
}

fn is_free(port: u16) -> bool {
    probe(port).is_ok()
}

/// Binds a port as a server would, but does not listen.
///
/// A process that another thread is starting holds a copy of each socket until its program is loaded. A copy that
/// listened would keep the test's own server from the port.
fn probe(port: u16) -> std::io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::from(([127, 0, 0, 1], port)).into())?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn a_probe_finds_a_server_and_blocks_none() {
        let mut block = PortBlock::take();
        let port = block.next_port();

        let _lingering_probe = probe(port).unwrap();
        let _server = TcpListener::bind(("127.0.0.1", port)).unwrap();
        assert!(!is_free(port));
    }

    #[test]
    fn two_holders_never_share_a_port() {
        let mut one = PortBlock::take();
        let mut two = PortBlock::take();
        let ports_of_one: Vec<u16> = (0..PORTS_PER_BLOCK).map(|_| one.next_port()).collect();
        assert!((0..PORTS_PER_BLOCK).all(|_| !ports_of_one.contains(&two.next_port())));
    }
}
