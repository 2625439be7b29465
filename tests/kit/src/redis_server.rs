//! A real redis-server to compare with. It must be installed: comparisons are never skipped.
//!
//! `QUORATE_TEST_REDIS_SERVER` names another binary than the installed one, for example of another version.

use crate::ports::PortBlock;
use crate::process::Process;
use crate::resp::Conn;
use crate::wait::wait_until;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// One redis-server process on loopback.
#[derive(Debug)]
pub struct RedisServer {
    /// The process.
    pub process: Process,
    /// Where clients connect.
    pub addr: SocketAddr,
    binary: PathBuf,
    args: Vec<String>,
    dir: TempDir,
}

impl RedisServer {
    /// The binary that runs unless another is given.
    #[must_use]
    pub fn binary() -> PathBuf {
        std::env::var_os("QUORATE_TEST_REDIS_SERVER").map_or_else(|| "redis-server".into(), PathBuf::from)
    }

    /// Starts a server with `settings` (`("appendonly", "yes")`, …) on the next port of `ports`.
    ///
    /// # Panics
    /// If redis-server is not installed or does not start.
    #[must_use]
    pub fn start(ports: &mut PortBlock, settings: &[(&str, &str)]) -> RedisServer {
        Self::start_binary(&Self::binary(), ports, settings)
    }

    /// Like [`RedisServer::start`], with another binary.
    ///
    /// # Panics
    /// As [`RedisServer::start`].
    #[must_use]
    pub fn start_binary(binary: &Path, ports: &mut PortBlock, settings: &[(&str, &str)]) -> RedisServer {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let addr = SocketAddr::from(([127, 0, 0, 1], ports.next_port()));
        let mut args = vec!["--port".to_owned(), addr.port().to_string()];
        args.extend(["--bind", "127.0.0.1", "--save", "", "--dir"].map(str::to_owned));
        args.push(dir.path().display().to_string());
        for (name, value) in settings {
            args.push(format!("--{name}"));
            args.extend(value.split(' ').map(str::to_owned));
        }
        Self::spawn(binary.to_owned(), addr, args, dir)
    }

    /// Starts a server with a configuration file, which `CONFIG REWRITE` can change.
    ///
    /// # Panics
    /// As [`RedisServer::start`].
    #[must_use]
    pub fn start_with_file(ports: &mut PortBlock) -> RedisServer {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let addr = SocketAddr::from(([127, 0, 0, 1], ports.next_port()));
        let file = dir.path().join("redis.conf");
        let place = format!("bind 127.0.0.1\nport {}\ndir {}", addr.port(), dir.path().display());
        std::fs::write(&file, format!("{place}\nrepl-diskless-sync-delay 0\n")).expect("a configuration file");
        Self::spawn(Self::binary(), addr, vec![file.display().to_string()], dir)
    }

    /// Starts one of three Sentinels that watch `master` as `mymaster`.
    ///
    /// # Panics
    /// As [`RedisServer::start`].
    #[must_use]
    pub fn start_sentinel(ports: &mut PortBlock, master: SocketAddr, down_after_ms: u64) -> RedisServer {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let (addr, file) = (SocketAddr::from(([127, 0, 0, 1], ports.next_port())), dir.path().join("sentinel.conf"));
        let lines = [
            format!("bind 127.0.0.1\nport {}", addr.port()),
            format!("sentinel monitor mymaster {} {} 2", master.ip(), master.port()),
            format!("sentinel down-after-milliseconds mymaster {down_after_ms}"),
        ];
        std::fs::write(&file, lines.join("\n")).expect("a configuration file");
        Self::spawn(Self::binary(), addr, vec![file.display().to_string(), "--sentinel".to_owned()], dir)
    }

    fn spawn(binary: PathBuf, addr: SocketAddr, args: Vec<String>, dir: TempDir) -> RedisServer {
        let process = Process::spawn(&binary, &args, &dir.path().join("output"))
            .expect("redis-server must be installed for this (Debian: apt-get install redis-server)");
        let server = RedisServer { process, addr, binary, args, dir };
        wait_until("redis-server answers", || {
            let reply = Conn::open(addr).ok()?.cmd("PING").ok()?;
            (reply.as_text()? == "PONG").then_some(())
        });
        server
    }

    /// Kills the server without saving, and restarts it from its saved data with additional arguments. It may still be
    /// loading afterwards.
    ///
    /// # Panics
    /// If it cannot be started.
    pub fn restart(&mut self, more: &[String]) {
        self.process.kill();
        let args = [&self.args, more].concat();
        let output = self.dir.path().join("output");
        self.process = Process::spawn(&self.binary, &args, &output).expect("redis-server starts again");
    }

    /// Starts a replica of `self` and waits until it is connected.
    ///
    /// # Panics
    /// As [`RedisServer::start`].
    #[must_use]
    pub fn start_replica(&self, ports: &mut PortBlock, settings: &[(&str, &str)]) -> RedisServer {
        let of = format!("{} {}", self.addr.ip(), self.addr.port());
        let mut settings = settings.to_vec();
        settings.push(("replicaof", &of));
        let replica = RedisServer::start_binary(&self.binary, ports, &settings);
        wait_until("the replica's link is up", || {
            let info = replica.conn().cmd("INFO replication").ok()?.as_text()?;
            info.contains("master_link_status:up").then_some(())
        });
        replica
    }

    /// The directory of its files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// A new connection.
    ///
    /// # Panics
    /// When it is refused.
    #[must_use]
    pub fn conn(&self) -> Conn {
        Conn::open(self.addr).expect("a connection to redis-server")
    }
}
