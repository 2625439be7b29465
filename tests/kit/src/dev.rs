//! A running `quorate dev`, with or without sites.

use crate::http;
use crate::ports::PortBlock;
use crate::process::Process;
use crate::wait::wait_until;
use serde_json::Value as Json;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// The number of members of each site.
pub const MEMBERS: u16 = 3;

/// The supervisor and its members. Dropping it kills them, and removes their directories.
#[derive(Debug)]
pub struct Dev {
    /// The supervisor.
    pub process: Process,
    binary: PathBuf,
    ports: PortBlock,
    dir: TempDir,
}

impl Dev {
    /// Starts it with more arguments, and waits until it has printed how to connect. With `--sites`, it has ports for
    /// two.
    ///
    /// # Panics
    /// If it ends instead, or takes too long.
    #[must_use]
    pub fn start(binary: &Path, args: &str) -> Dev {
        let mut dev = Dev::spawn(binary, args);
        dev.wait_started();
        dev
    }

    /// Starts it like [`Dev::start`], but does not wait.
    ///
    /// # Panics
    /// If the binary cannot run.
    #[must_use]
    pub fn spawn(binary: &Path, args: &str) -> Dev {
        let ports = if args.contains("--sites") { PortBlock::take_sites_base() } else { PortBlock::take_base() };
        let dir = tempfile::tempdir().expect("a temporary folder");
        // It runs in its own directory.
        let binary = std::path::absolute(binary).expect("a path");
        Dev { process: launch(&binary, &ports, dir.path(), args), binary, ports, dir }
    }

    /// Starts it again after it has ended, with the same ports and directory.
    ///
    /// # Panics
    /// As [`Dev::start`].
    pub fn restart(&mut self, args: &str) {
        self.process = launch(&self.binary, &self.ports, self.dir.path(), args);
        self.wait_started();
    }

    /// Until then, the death of a member counts as a failed start, which stops the others.
    fn wait_started(&mut self) {
        wait_until("`dev` has started", || {
            assert_eq!(self.process.ended(), None, "the supervisor has ended");
            self.process.output().contains("Stop:").then_some(())
        });
    }

    /// The client address of a member. Sites and members count from 0.
    #[must_use]
    pub fn client(&self, site: u16, member: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.ports.first() + 10 * site + member))
    }

    /// The admin address of a member.
    #[must_use]
    pub fn admin(&self, site: u16, member: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.client(site, member).port() + 1000))
    }

    /// Gets JSON from a member's admin port, and retries until that succeeds.
    #[must_use]
    pub fn ask(&self, site: u16, member: u16, path: &str) -> Json {
        wait_until(path, || http::get(self.admin(site, member), path).ok().filter(http::Answer::is_ok)).json()
    }

    /// The client address of a site's leader.
    #[must_use]
    pub fn leader(&self, site: u16) -> SocketAddr {
        let leads = |member: &u16| self.ask(site, *member, "/v1/status")["role"] == "leader";
        self.client(site, wait_until("a member leads", || (0..MEMBERS).find(leads)))
    }

    /// Runs `quorate` in the supervisor's working directory, as from a second terminal.
    ///
    /// # Panics
    /// If that fails.
    pub fn run(&self, args: &str) {
        let mut command = Command::new(&self.binary);
        let output = command.args(args.split_whitespace()).current_dir(self.dir.path()).output().expect("it runs");
        assert!(output.status.success(), "{args}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

fn launch(binary: &Path, ports: &PortBlock, dir: &Path, args: &str) -> Process {
    let mut command = Command::new(binary);
    command.args(["dev", "--base-port", &ports.first().to_string()]).args(args.split_whitespace()).current_dir(dir);
    let output = (1..).map(|start| dir.join(format!("output-{start}"))).find(|path| !path.exists()).expect("a name");
    Process::spawn_group(command, &output).expect("it starts")
}
