//! A group of real `quorate serve` processes in temporary directories.
//!
//! `QUORATE_TEST_SETTINGS` has flags with their values that all members get, unless their test sets the same flag.

use crate::http::{self, Answer};
use crate::ports::PortBlock;
use crate::process::Process;
use crate::resp::{Conn, Value};
use crate::wait::{TIMEOUT, wait_for, wait_until};
use rustix::process::Signal;
use serde_json::{Value as Json, json};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output};
use std::time::Duration;
use tempfile::TempDir;

/// Each start fills its segments with zeros, which at the default size takes most of a short test. And a stop waits for
/// the connections that a test keeps open.
const FOR_SHORT_TESTS: &str = "--segment-bytes 4mb --shutdown-timeout 5";

/// How long members wait for a leader and for each other, unless a test sets these flags itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Timeouts {
    /// A machine that stalls for seconds causes neither an election nor an error.
    Patient,
    /// The server's defaults.
    Production,
}

impl Timeouts {
    fn flags(self) -> &'static str {
        match self {
            // A write times out before the read of a `Conn` does, so that a failing test shows the server's error.
            Timeouts::Patient => "--election-timeout-ms 2000 --write-timeout 25s",
            Timeouts::Production => "",
        }
    }
}

/// How to start a group.
#[derive(Debug, Clone)]
pub struct ClusterOptions {
    /// The built server.
    pub binary: PathBuf,
    /// The program that runs the command line against the members. By default, it is the server.
    pub cli: PathBuf,
    /// Number of members.
    pub members: usize,
    /// More arguments of `quorate serve`, the same for every member.
    pub args: Vec<String>,
    /// The admin token, passed to every member and used by this client.
    pub admin_token: Option<String>,
    /// Whether each member has a Sentinel port.
    pub sentinels: bool,
    timeouts: Timeouts,
}

impl ClusterOptions {
    /// Three members with default settings, but small log segments, and timeouts that a busy machine does not reach.
    #[must_use]
    pub fn new(binary: impl AsRef<Path>) -> ClusterOptions {
        ClusterOptions {
            binary: binary.as_ref().to_path_buf(),
            cli: binary.as_ref().to_path_buf(),
            members: 3,
            args: Vec::new(),
            admin_token: None,
            sentinels: false,
            timeouts: Timeouts::Patient,
        }
    }

    /// Another build for the command line than for the members.
    #[must_use]
    pub fn cli(mut self, program: impl AsRef<Path>) -> ClusterOptions {
        self.cli = program.as_ref().to_path_buf();
        self
    }

    /// The server's own timeouts, for tests of failover. Such a test must tolerate an election at any moment.
    #[must_use]
    pub fn production_timeouts(mut self) -> ClusterOptions {
        self.timeouts = Timeouts::Production;
        self
    }

    /// Log segments of the default size, and the server's own timeouts, for benchmarks.
    #[must_use]
    pub fn full_size(self) -> ClusterOptions {
        self.production_timeouts().args("--segment-bytes 64mb")
    }

    /// A Sentinel port for each member.
    #[must_use]
    pub fn sentinels(mut self) -> ClusterOptions {
        self.sentinels = true;
        self
    }

    /// That many members.
    #[must_use]
    pub fn members(mut self, members: usize) -> ClusterOptions {
        self.members = members;
        self
    }

    /// More arguments for every member, split at blanks.
    #[must_use]
    pub fn args(mut self, args: &str) -> ClusterOptions {
        self.args.extend(args.split_whitespace().map(str::to_owned));
        self
    }

    /// Protects the admin port with this token.
    #[must_use]
    pub fn admin_token(mut self, token: &str) -> ClusterOptions {
        self.args.extend(["--admin-token".to_owned(), token.to_owned()]);
        self.admin_token = Some(token.to_owned());
        self
    }
}

/// One member: its directory, its addresses, and its process while it runs.
#[derive(Debug)]
pub struct Member {
    /// Where clients connect.
    pub client: SocketAddr,
    /// Where peers connect.
    pub peer: SocketAddr,
    /// Where the admin HTTP listens.
    pub admin: SocketAddr,
    /// Its Sentinel port, if it has one.
    pub sentinel: Option<SocketAddr>,
    /// The data directory.
    pub dir: PathBuf,
    process: Option<Process>,
    command: Vec<String>,
    timeouts: Timeouts,
    binary: PathBuf,
    /// The program of the command line. It stays when the member starts as another build, or through another program.
    cli: PathBuf,
    admin_token: Option<String>,
}

impl Member {
    /// Describes a member without starting it. `origin` holds the flags that say how it gets its group.
    #[must_use]
    pub fn new(binary: &Path, dir: PathBuf, ports: &mut PortBlock, origin: &[String], args: &[String]) -> Member {
        let options = ClusterOptions { args: args.to_vec(), ..ClusterOptions::new(binary) };
        Member::with_options(&options, dir, ports, origin)
    }

    fn with_options(options: &ClusterOptions, dir: PathBuf, ports: &mut PortBlock, origin: &[String]) -> Member {
        let mut next_address = || SocketAddr::from(([127, 0, 0, 1], ports.next_port()));
        let client = next_address();
        let peer = next_address();
        let admin = next_address();
        let sentinel = options.sentinels.then(next_address);

        let mut command = ["serve", "--exit-with-parent", "--dir"].map(str::to_owned).to_vec();
        command.push(dir.display().to_string());
        command.extend(["--port".to_owned(), client.port().to_string()]);
        command.extend(["--peer".to_owned(), peer.to_string()]);
        command.extend(["--admin".to_owned(), admin.to_string()]);
        command.extend(origin.iter().cloned());
        command.extend(options.args.iter().cloned());
        if let Some(sentinel) = sentinel {
            command.extend(["--sentinel-port".to_owned(), sentinel.port().to_string()]);
        }

        Member {
            client,
            peer,
            admin,
            sentinel,
            dir,
            process: None,
            command,
            timeouts: options.timeouts,
            binary: options.binary.clone(),
            cli: options.cli.clone(),
            admin_token: options.admin_token.clone(),
        }
    }

    /// The test's arguments, and then the kit's defaults for all flags that the test does not set.
    fn arguments(&self) -> Vec<String> {
        let from_environment = std::env::var("QUORATE_TEST_SETTINGS").unwrap_or_default();
        let defaults = [from_environment.as_str(), FOR_SHORT_TESTS, self.timeouts.flags()];
        let words = Vec::from_iter(defaults.into_iter().flat_map(str::split_whitespace));

        let mut arguments = self.command.clone();
        for [flag, value] in words.as_chunks().0 {
            if !arguments.iter().any(|argument| argument == flag) {
                arguments.extend([*flag, *value].map(str::to_owned));
            }
        }
        arguments
    }

    /// Starts the process, with the same arguments each time.
    ///
    /// # Panics
    /// If it is running already or cannot be started.
    pub fn start(&mut self) {
        assert!(!self.is_running(), "the member at {} runs already", self.client);
        let output = self.dir.with_extension("output");
        let process = Process::spawn(&self.binary, &self.arguments(), &output);
        self.process = Some(process.unwrap_or_else(|error| panic!("{}: {error}", self.binary.display())));
    }

    /// Starts another build with the same arguments, now and at later starts.
    pub fn start_as(&mut self, binary: &Path) {
        binary.clone_into(&mut self.binary);
        self.start();
    }

    /// Starts it through another program, which gets the server and its arguments appended to its own.
    pub fn start_through(&mut self, program: &Path, args: &[&str]) {
        let server = std::mem::replace(&mut self.binary, program.to_path_buf());
        self.command.insert(0, server.display().to_string());
        self.command.splice(0..0, args.iter().map(|arg| (*arg).to_owned()));
    }

    /// The arguments it is started with, without the kit's defaults.
    pub fn command_mut(&mut self) -> &mut Vec<String> {
        &mut self.command
    }

    /// Whether its process was started and not ended by the test.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Its process.
    ///
    /// # Panics
    /// When it isn't running.
    pub fn process(&mut self) -> &mut Process {
        self.process.as_mut().expect("a running member")
    }

    /// The output of all its runs.
    #[must_use]
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.dir.with_extension("output")).unwrap_or_default()).into_owned()
    }

    /// Whether `/readyz` reports that it serves.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        http::get(self.admin, "/readyz").is_ok_and(|answer| answer.status == 200)
    }

    /// Waits until it serves.
    ///
    /// # Panics
    /// When it never does, or its process ends instead.
    pub fn wait_ready(&mut self) {
        let admin = self.admin;
        wait_until(&format!("the member at {admin} is ready"), || {
            if let Some(process) = &mut self.process
                && let Some(status) = process.ended()
            {
                panic!("the member at {admin} ended with {status} instead of getting ready");
            }
            self.is_ready().then_some(())
        });
    }

    /// `kill -9`.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill();
        }
    }

    /// Sends SIGSTOP: the process keeps its connections but does nothing.
    pub fn pause(&mut self) {
        let process = self.process();
        process.signal(Signal::STOP);
        // The threads stop shortly after the call returns.
        wait_until("the process stands still", || process.is_stopped().then_some(()));
    }

    /// SIGCONT.
    pub fn resume(&mut self) {
        self.process().signal(Signal::CONT);
    }

    /// SIGTERM, and waits for the end.
    ///
    /// # Panics
    /// When it doesn't end.
    pub fn stop(&mut self) -> ExitStatus {
        let mut process = self.process.take().expect("a running member");
        process.signal(Signal::TERM);
        process.wait_end(TIMEOUT).expect("a member ends after SIGTERM")
    }

    /// Waits until the process ends by itself.
    ///
    /// # Panics
    /// When it doesn't.
    pub fn wait_end(&mut self) -> ExitStatus {
        let mut process = self.process.take().expect("a running member");
        process.wait_end(TIMEOUT).unwrap_or_else(|| panic!("the member at {} never ended", self.client))
    }

    /// A new client connection.
    ///
    /// # Panics
    /// When it is refused.
    #[must_use]
    pub fn conn(&self) -> Conn {
        Conn::open(self.client).unwrap_or_else(|error| panic!("no connection to {}: {error}", self.client))
    }

    /// A connection to its Sentinel port. It waits, because that port opens only when the member knows a leader.
    ///
    /// # Panics
    /// If it has no such port, or the port does not open in time.
    #[must_use]
    pub fn sentinel_conn(&self) -> Conn {
        let port = self.sentinel.expect("a member with a Sentinel port");
        wait_until("the Sentinel port is open", || Conn::open(port).ok())
    }

    /// Runs `quorate` with exactly these arguments.
    pub(crate) fn command_line(&self, words: &[&str]) -> Output {
        Command::new(&self.cli).args(words).output().expect("the built program runs")
    }

    /// A GET of its admin port, with the token if there is one.
    ///
    /// # Errors
    /// As [`http::get`].
    pub fn ask(&self, path: &str) -> io::Result<Answer> {
        self.ask_at(self.admin, path)
    }

    /// Like [`Member::ask`], for any member of the same cluster.
    pub(crate) fn ask_at(&self, admin: SocketAddr, path: &str) -> io::Result<Answer> {
        let bearer = self.admin_token.as_ref().map(|token| format!("Bearer {token}"));
        let headers: Vec<(&str, &str)> = bearer.iter().map(|bearer| ("Authorization", bearer.as_str())).collect();
        http::request(admin, "GET", path, None, &headers, Duration::from_secs(10))
    }

    /// `GET /v1/status`; `None` on any failure.
    #[must_use]
    pub fn status(&self) -> Option<Json> {
        self.ask("/v1/status").ok().filter(Answer::is_ok).map(|answer| answer.json())
    }

    /// `GET /v1/members`; `None` on any failure.
    #[must_use]
    pub fn members(&self) -> Option<Vec<Json>> {
        let answer = self.ask("/v1/members").ok().filter(Answer::is_ok)?;
        answer.json()["members"].as_array().cloned()
    }

    /// Waits until `holds` accepts the members and the tenants' shards in `GET /v1/shards`, and returns those shards.
    ///
    /// # Panics
    /// If that does not happen in time.
    pub fn wait_shards(&self, holds: impl Fn(&[Json], &[Json]) -> bool) -> Vec<Json> {
        let mut view = Json::Null;
        let found = wait_for(TIMEOUT, || {
            view = self.ask("/v1/shards").ok()?.json();
            let shards = &view["shards"].as_array()?[1..];
            holds(view["members"].as_array()?, shards).then(|| shards.to_vec())
        });
        found.unwrap_or_else(|| panic!("the placement is not the expected one: {view}"))
    }

    /// Its member id.
    ///
    /// # Panics
    /// If it does not report one.
    #[must_use]
    pub fn id(&self) -> u64 {
        wait_until("the member tells its id", || self.status()?["id"].as_u64())
    }

    /// `http://…` of its admin port.
    #[must_use]
    pub fn admin_url(&self) -> String {
        format!("http://{}", self.admin)
    }
}

/// Fails the test if an assertion has failed in the member. The member may have restarted, or only a task may have
/// ended.
impl Drop for Member {
    fn drop(&mut self) {
        self.process = None;
        if std::thread::panicking() {
            return;
        }

        let output = self.output();
        if let Some(line) = output.lines().find(|line| line.contains("invariant: ")) {
            panic!("an assertion has failed in the member at {}: {line}\n{output}", self.client);
        }
    }
}

/// A group of members. Dropping it kills all processes and removes the directories.
#[derive(Debug)]
pub struct Cluster {
    /// The members, in the order of their first start.
    pub members: Vec<Member>,
    /// Ports for more processes of the same test.
    pub ports: PortBlock,
    options: ClusterOptions,
    root: TempDir,
}

impl Cluster {
    /// Starts the first member with `--bootstrap`, lets the others join, and waits until all are voters and ready.
    ///
    /// # Panics
    /// If that does not happen in time.
    #[must_use]
    pub fn start(options: ClusterOptions) -> Cluster {
        let mut cluster = Cluster::prepare(options);
        cluster.members[0].start();
        cluster.members[0].wait_ready();
        for at in 1..cluster.options.members {
            cluster.add_member();
            cluster.members[at].start();
            cluster.members[at].wait_ready();
        }
        cluster.wait_healthy();
        cluster
    }

    /// A group of one member that is not started.
    ///
    /// # Panics
    /// If the temporary directory cannot be created.
    #[must_use]
    pub fn prepare(options: ClusterOptions) -> Cluster {
        let root = tempfile::Builder::new().prefix("quorate-test-").tempdir().expect("a temporary folder");
        let mut ports = PortBlock::take();
        let origin = ["--bootstrap".to_owned()];
        let first = Member::with_options(&options, root.path().join("m1"), &mut ports, &origin);
        Cluster { members: vec![first], ports, options, root }
    }

    /// Adds another member, which will join through the running ones, without starting it. Returns its index.
    pub fn add_member(&mut self) -> usize {
        let mut origin = vec![];
        for member in self.members.iter().filter(|member| member.is_running()) {
            origin.extend(["--join".to_owned(), member.admin_url()]);
        }
        let dir = self.root.path().join(format!("m{}", self.members.len() + 1));
        let member = Member::with_options(&self.options, dir, &mut self.ports, &origin);
        self.members.push(member);
        self.members.len() - 1
    }

    /// Starts one more member with more arguments, or the first one after [`Cluster::prepare`], and waits until it
    /// votes. Returns its index.
    pub fn grow(&mut self, args: &str) -> usize {
        let at = if self.running().is_empty() { 0 } else { self.add_member() };
        self.members[at].command.extend(args.split_whitespace().map(str::to_owned));
        self.members[at].start();
        self.wait_healthy();
        at
    }

    /// Creates a tenant that has a port and needs no password.
    ///
    /// # Panics
    /// If that fails.
    pub fn create_open_tenant(&self, name: &str, port: u16) {
        let (member, body) = (&self.members[0], json!({ "name": name, "port": port, "password": name }));
        let create = || http::post(member.admin, "/v1/tenants", &body).ok();
        let answer =
            wait_until("the group supports tenants", || create().filter(|answer| !answer.body.contains("too_old")));
        assert!(answer.is_ok(), "{}", answer.body);
        let mut conn = member.conn();
        for line in [&format!("AUTH {name}.default {name}"), "ACL SETUSER default nopass"] {
            assert_eq!(conn.cmd(line).ok(), Some(Value::ok()), "{line}");
        }
    }

    /// Waits until all shards are `ok` and `holds` accepts the members and them, as the member at `asked` lists them.
    /// Returns the shards of the tenants.
    ///
    /// # Panics
    /// If that does not happen in time.
    pub fn wait_placed(&self, asked: usize, holds: impl Fn(&[Json], &[Json]) -> bool) -> Vec<Json> {
        self.members[asked]
            .wait_shards(|members, all| all.iter().all(|shard| shard["state"] == "ok") && holds(members, all))
    }

    /// The Sentinel ports of all members.
    #[must_use]
    pub fn sentinels(&self) -> Vec<SocketAddr> {
        self.members.iter().filter_map(|member| member.sentinel).collect()
    }

    /// The directory that holds all files of this group.
    #[must_use]
    pub fn root(&self) -> &Path {
        self.root.path()
    }

    /// Client addresses of all members, running or not.
    #[must_use]
    pub fn addrs(&self) -> Vec<SocketAddr> {
        self.members.iter().map(|member| member.client).collect()
    }

    /// The indexes of the running members.
    #[must_use]
    pub fn running(&self) -> Vec<usize> {
        (0..self.members.len()).filter(|at| self.members[*at].is_running()).collect()
    }

    /// The index of the leader, if a majority of the running members agree on one that confirms it.
    #[must_use]
    pub fn find_leader(&self) -> Option<usize> {
        let running = self.running();
        let mut votes = vec![0; self.members.len()];
        let mut ids = vec![None; self.members.len()];
        let mut named = Vec::new();
        for at in running.iter().copied() {
            let Some(status) = self.members[at].status() else {
                continue;
            };
            ids[at] = status["id"].as_u64();
            named.push(status["leader"].as_u64());
            if status["role"] == "leader" {
                votes[at] += 1;
            }
        }
        let leader = (0..votes.len()).find(|at| votes[*at] > 0)?;
        let agreeing = named.iter().filter(|name| name.is_some() && **name == ids[leader]).count();
        (votes.iter().sum::<usize>() == 1 && agreeing * 2 > running.len()).then_some(leader)
    }

    /// Waits for a leader and returns its index.
    ///
    /// # Panics
    /// If there is none in time.
    #[must_use]
    pub fn leader(&self) -> usize {
        wait_until("the group has a leader", || self.find_leader())
    }

    /// The index of a running follower.
    ///
    /// # Panics
    /// If there is none.
    #[must_use]
    pub fn follower(&self) -> usize {
        let leader = self.leader();
        self.running().into_iter().find(|at| *at != leader).expect("a follower")
    }

    /// Waits until all running members serve, vote, and have nearly caught up.
    ///
    /// # Panics
    /// If that does not happen in time.
    pub fn wait_healthy(&mut self) {
        for at in self.running() {
            self.members[at].wait_ready();
        }
        let expected = self.running().len();
        wait_until("every running member is a voter and healthy, and no change is under way", || {
            let leader = self.find_leader()?;
            let view = self.members[leader].ask("/v1/members").ok()?.json();
            let members = view["members"].as_array().filter(|_| view["changing"] == false)?;
            let well = |member: &&Json| {
                member["voter"] == true && member["lag"].as_u64().unwrap_or(0) < 100 && is_healthy(member)
            };
            (members.iter().filter(well).count() >= expected).then_some(())
        });
    }

    /// Transfers leadership to the member at `to`, or to any, and waits for it. Retries while the target has just
    /// started and cannot take over yet. Returns the new leader.
    ///
    /// # Panics
    /// If the transfer never succeeds.
    pub fn transfer_leader(&self, to: Option<usize>) -> usize {
        let from = self.leader();
        let id = to.map(|at| self.members[at].id());
        let mut asked = None;
        let handed_over = wait_for(TIMEOUT, || {
            let leader = self.find_leader()?;
            if leader != from && (to.is_none() || to == Some(leader)) {
                return Some(leader);
            }
            let answer = http::post(self.members[leader].admin, "/v1/leader", &json!({ "to": id })).ok()?;
            let done = answer.is_ok();
            asked = Some(answer);
            // A successful reply means that the transfer is complete: the next look must find the new leader without
            // retries.
            done.then(|| self.leader())
        });
        match handed_over {
            Some(leader) => leader,
            None => panic!("leadership never moved, the last answer: {asked:?}"),
        }
    }

    /// Waits until every running member has applied what the leader has applied by now.
    ///
    /// # Panics
    /// If a member stays behind.
    pub fn wait_caught_up(&self) {
        let caught_up = wait_for(TIMEOUT, || {
            let leader = self.find_leader()?;
            let target = self.members[leader].status()?["applied"].as_u64()?;
            let reached = |at: &usize| {
                let applied = self.members[*at].status().and_then(|status| status["applied"].as_u64());
                applied.is_some_and(|applied| applied >= target)
            };
            self.running().iter().all(reached).then_some(())
        });
        assert!(caught_up.is_some(), "a running member never caught up with the leader");
    }
}

/// Whether a row of `/v1/members` reports a healthy member.
#[must_use]
pub fn is_healthy(member: &Json) -> bool {
    member["health"] == "ok"
}

/// The index of the member with an id, if the members have joined one after the other.
#[must_use]
pub fn index_of(id: &Json) -> usize {
    id.as_u64().map_or(usize::MAX, |id| id as usize - 1)
}

/// The indexes of the members that have a replica of a shard in `/v1/shards`.
#[must_use]
pub fn hosts_of(shard: &Json) -> Vec<usize> {
    shard["replicas"].as_array().into_iter().flatten().map(|replica| index_of(&replica["member"])).collect()
}
