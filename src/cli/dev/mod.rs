//! `quorate dev`: a group on this machine, for trying things out.
//!
//! Every member is a separate process of the same binary, run with `serve`, so killing one is a real fault. This
//! process only starts members, observes them through their admin HTTP, prints what happens, and stops them. It holds
//! no data and decides nothing for the group.

mod certificates;
mod child;
mod dir;
mod monitor;
mod network;
mod sites;
mod watch;

use std::io::Write;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::Args;
use quorate_cluster::api::TenantOptions;
use quorate_shard::catalog::DEFAULT_TENANT;

use self::child::Child;
use self::dir::{DevDir, MAX_BASE_PORT, MAX_SITES, Shape};
use self::monitor::GroupMonitor;
use super::http::{self, Client, Problem};
use super::shard::follow_resharding;
use super::table::table;

const DEFAULT_DIR: &str = "./quorate-dev";
/// Timeout until every process answers and one leads.
const FIRST_START: Duration = Duration::from_secs(60);
/// Timeout until all members vote.
const VOTES: Duration = Duration::from_secs(20);
const TICK: Duration = Duration::from_millis(50);
/// An orderly stop takes up to 10 s; after this time the member is killed.
const STOP: Duration = Duration::from_secs(15);
/// A member that ends sooner than this after its start counts as unable to run.
const SHORT_LIFE: Duration = Duration::from_secs(3);
const SHORT_LIVES: u32 = 3;

/// Run a local cluster to try Quorate out
///
/// Every member is a separate process: kill one and watch the cluster recover. Ctrl-C stops all members. The next start
/// continues with the same data.
#[derive(Clone, Debug, Args)]
pub(super) struct Dev {
    /// Number of members [default: 3, or that of the existing cluster]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=99))]
    members: Option<u16>,
    /// Make the last member of a new cluster a witness, which votes but has no data
    #[arg(long)]
    witness: bool,
    /// Number of shards of the tenant 'default' [default: 1, or that of the existing cluster]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=128))]
    shards: Option<u8>,
    /// Run this many clusters as sites, which all accept writes. The ports of each are 10 above those of the one before
    /// [default: as before]
    #[arg(long, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(2..=i64::from(MAX_SITES)))]
    sites: Option<u16>,
    /// Round-trip time of the network between the sites, such as 100ms
    #[arg(long, value_name = "TIME", value_parser = sites::parse_delay)]
    site_delay: Option<Duration>,
    /// Cut the network between the sites that already run in --dir, and exit. Waits until they have joined
    #[arg(long, conflicts_with_all = ["heal", "sites", "site_delay", "fresh"])]
    cut: bool,
    /// Undo --cut, and exit
    #[arg(long, conflicts_with_all = ["sites", "site_delay", "fresh"])]
    heal: bool,
    /// Client port of the first member; peer ports are 10000 higher, admin ports 1000, Sentinel ports 19378, and ports
    /// for cluster clients 20000 [default: 7001]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_BASE_PORT)))]
    base_port: Option<u16>,
    /// Directory for the data and logs of the members
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// Do not restart members that die
    #[arg(long)]
    no_restart: bool,
    /// Seconds before a member that died restarts
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    restart_after: u64,
    /// Use TLS on all ports, with a certificate that is created at each start
    #[arg(long)]
    tls: bool,
    /// Delete the existing cluster first
    #[arg(long)]
    fresh: bool,
    /// Flags for every member; see 'quorate serve --help'
    #[arg(last = true, value_name = "FLAGS")]
    serve_flags: Vec<String>,
}

/// A message to the main loop.
enum Message {
    /// Ctrl-C or SIGTERM.
    Stop,
    /// The result of polling a member's admin HTTP.
    Observation(Box<watch::Observation>),
}

#[derive(Debug, PartialEq, Eq)]
enum Wait {
    Reached,
    /// Interrupted by a request to stop.
    Stopped,
    TooLong,
}

impl Dev {
    pub(super) fn run(self) -> anyhow::Result<()> {
        if self.cut || self.heal {
            return sites::request(&self.dir, self.cut);
        }
        let (sender, messages) = channel();
        // Before the first child starts: a signal must never end this process without its children.
        watch::signals(sender.clone())?;
        let wished = Shape { members: self.members, base_port: self.base_port, has_witness: self.witness };
        let mut dir = DevDir::open(&self.dir, wished, self.fresh)?;
        if self.tls {
            dir.use_tls()?;
        }
        if let Some(count) = dir.sites(self.sites)? {
            return sites::run(&self, &dir, count, &messages);
        }
        if self.site_delay.is_some() {
            bail!("--site-delay needs sites: add --sites 2");
        }
        for slot in dir.slots() {
            slot.check_ports()?;
        }
        let mut group = Group::new(self, dir, String::new(), sender, messages);
        let result = group.live();
        group.stop();
        result
    }
}

struct Group {
    /// What its lines begin with: the name of its site, if it is one.
    label: String,
    children: Vec<Child>,
    /// The addresses of the Sentinel ports.
    sentinels: Vec<String>,
    /// The addresses of the ports for cluster clients.
    cluster_ports: Vec<String>,
    monitor: GroupMonitor,
    dir: DevDir,
    options: Dev,
    messages: Receiver<Message>,
    sender: Sender<Message>,
}

impl Group {
    fn new(options: Dev, dir: DevDir, label: String, sender: Sender<Message>, messages: Receiver<Message>) -> Self {
        let (children, monitor) = (Vec::new(), GroupMonitor::new(Instant::now()));
        Self {
            label,
            children,
            sentinels: Vec::new(),
            cluster_ports: Vec::new(),
            monitor,
            dir,
            options,
            messages,
            sender,
        }
    }

    /// Starts everything and observes it until a request to stop.
    fn live(&mut self) -> anyhow::Result<()> {
        if !self.start()? {
            return Ok(());
        }
        let resharding = self.options.shards.map(|shards| self.reshard(shards)).transpose()?;
        if resharding.is_none() {
            self.introduce();
        }
        self.observe(resharding)
    }

    /// Reports events and restarts members until a request to stop.
    fn observe(&mut self, mut resharding: Option<JoinHandle<()>>) -> anyhow::Result<()> {
        loop {
            if resharding.take_if(|thread| thread.is_finished()).is_some() {
                self.introduce();
            }
            match self.messages.recv_timeout(TICK) {
                Ok(Message::Stop) => return Ok(()),
                Ok(Message::Observation(seen)) => self.tell(|monitor, now| monitor.seen(&seen, now)),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => bail!("the monitoring threads have stopped"),
            }
            self.check_children()?;
        }
    }

    /// Starts the members. Returns false if it was asked to stop meanwhile.
    fn start(&mut self) -> anyhow::Result<bool> {
        let slots = self.dir.slots();
        let is_new = slots.iter().all(|slot| !slot.has_identity());
        say(format_args!(
            "{}{} {} members in {}; connect with {}",
            self.label,
            if is_new { "Starting a new cluster of" } else { "Restarting the cluster of" },
            slots.len(),
            self.options.dir.display(),
            slots[0].redis_cli()
        ));
        for slot in slots.clone() {
            // These flags have no effect on a directory that has an identity.
            let origin = if is_new && slot.number == 1 {
                vec!["--bootstrap".to_owned()]
            } else {
                let others = slots.iter().filter(|other| other.number != slot.number);
                others.flat_map(|other| ["--join".to_owned(), other.admin_url()]).collect()
            };
            let mut arguments = slot.arguments();
            arguments.extend(origin);
            arguments.extend(slot.is_witness.then(|| "--witness".to_owned()));
            let is_given =
                |flag: &str| self.options.serve_flags.iter().any(|given| given.split('=').next() == Some(flag));
            if !is_given("--zone") && !is_given("--availability-zone") {
                arguments.extend(["--zone", ["c", "a", "b"][usize::from(slot.number % 3)]].map(str::to_owned));
            }
            if !is_given("--segment-bytes") {
                // Each start searches two whole segments of the log for damage.
                arguments.push("--segment-bytes=8mb".to_owned());
            }
            if !is_given("--tenant-port-offset") {
                arguments.push(format!("--tenant-port-offset={}", 1000 * u32::from(slot.number - 1)));
            }
            if let Some(port) = slot.free_port(19_378).filter(|_| !is_given("--sentinel-port")) {
                arguments.extend(["--sentinel-port".to_owned(), port.to_string()]);
                if self.options.tls {
                    arguments.push("--tls-sentinel=yes".to_owned());
                }
                self.sentinels.push(format!("127.0.0.1:{port}"));
            }
            if let Some(port) = slot.free_port(20_000).filter(|_| !is_given("--cluster-client-port")) {
                arguments.push(format!("--cluster-client-port={port}"));
                self.cluster_ports.push(format!("127.0.0.1:{port}"));
            }
            arguments.extend(self.options.serve_flags.iter().cloned());
            let child = Child::start(slot.clone(), arguments)?;
            say(format_args!("  {}member {}: process {}, port {}", self.label, slot.number, child.pid(), slot.port));
            watch::member(slot.number, &slot.admin_url(), slot.cacert(), self.sender.clone())?;
            self.children.push(child);
            // One after the other, so that ids have the order of the ports.
            if is_new && self.wait_until(FIRST_START, |monitor| monitor.answers(slot.number))? == Wait::Stopped {
                return Ok(false);
            }
        }
        let up = self.wait_until(FIRST_START, |monitor| {
            monitor.has_leader() && slots.iter().all(|slot| monitor.answers(slot.number))
        })?;
        match up {
            Wait::Reached => {}
            Wait::Stopped => return Ok(false),
            Wait::TooLong => {
                let logs: Vec<String> = slots.iter().map(dir::Slot::log_path).collect();
                bail!("the cluster did not start within {} s; see {}", FIRST_START.as_secs(), logs.join(", "));
            }
        }
        self.wait_for_votes(slots.len())
    }

    /// Waits until all members vote. The group works without that, so this only delays the table and is never an error.
    /// Returns false if it was asked to stop meanwhile.
    fn wait_for_votes(&mut self, all: usize) -> anyhow::Result<bool> {
        let begun = Instant::now();
        let patient = |group: &mut Self| begun.elapsed() < VOTES && !group.children.iter_mut().any(|c| c.has_ended());
        while !self.monitor.has_votes(all) && patient(self) {
            match self.messages.recv_timeout(TICK) {
                Ok(Message::Stop) => return Ok(false),
                Ok(Message::Observation(seen)) => drop(self.monitor.seen(&seen, Instant::now())),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => bail!("the monitoring threads have stopped"),
            }
        }
        Ok(true)
    }

    /// Waits for a condition. If a member ends meanwhile, the user must see the reason.
    fn wait_until(&mut self, timeout: Duration, reached: impl Fn(&GroupMonitor) -> bool) -> anyhow::Result<Wait> {
        let begun = Instant::now();
        while !reached(&self.monitor) {
            match self.messages.recv_timeout(TICK) {
                Ok(Message::Stop) => return Ok(Wait::Stopped),
                Ok(Message::Observation(seen)) => drop(self.monitor.seen(&seen, Instant::now())),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => bail!("the monitoring threads have stopped"),
            }
            for child in &mut self.children {
                if let Some(end) = child.ended()? {
                    bail!("{}member {} {end}\n{}", self.label, child.slot.number, child.log_tail());
                }
            }
            if begun.elapsed() > timeout {
                return Ok(Wait::TooLong);
            }
        }
        Ok(Wait::Reached)
    }

    fn check_children(&mut self) -> anyhow::Result<()> {
        for index in 0..self.children.len() {
            let number = self.children[index].slot.number;
            if let Some(end) = self.children[index].ended()? {
                let child = &mut self.children[index];
                let lived = child.started.elapsed();
                child.short_lives = if lived < SHORT_LIFE { child.short_lives + 1 } else { 0 };
                let give_up = child.short_lives >= SHORT_LIVES;
                let pause = Duration::from_secs(self.options.restart_after);
                child.restart_at = (!self.options.no_restart && !give_up).then(|| Instant::now() + pause);
                let pid = child.pid();
                // Report the failure now, so that the exit code of a later stop does not include it.
                child.failed = false;
                let log = child.slot.log_path();
                self.tell(|monitor, now| monitor.ended(number, pid, &end.to_string(), now));
                if give_up {
                    self.note(&format!("member {number} keeps failing and is not restarted; see {log}"));
                }
            }
            if self.children[index].restart_at.is_some_and(|at| Instant::now() >= at) {
                self.children[index].restart()?;
                let pid = self.children[index].pid();
                self.tell(|monitor, now| monitor.restarted(number, pid, now));
            }
        }
        Ok(())
    }

    /// The table of members.
    fn members(&self) -> String {
        let rows: Vec<Vec<String>> = self
            .children
            .iter()
            .map(|child| {
                vec![
                    self.monitor.name(child.slot.number),
                    child.pid().to_string(),
                    child.slot.client(),
                    child.slot.peer(),
                    child.slot.admin(),
                    if child.slot.is_witness { "witness".to_owned() } else { self.monitor.role(child.slot.number) },
                ]
            })
            .collect();
        table(&["member", "process", "clients", "peers", "admin", "role"], &rows)
    }

    /// Prints the table of members and some commands to try.
    fn introduce(&self) {
        let first = &self.children[0].slot;
        let victim = self.children.iter().find(|child| self.monitor.role(child.slot.number) == "leader");
        say(format_args!(""));
        say(format_args!("{}", self.members()));
        say(format_args!("Connect:      {}      (or any other member)", first.redis_cli()));
        if !self.cluster_ports.is_empty() {
            say(format_args!("Cluster:      {}", self.cluster_ports.join(", ")));
        }
        if !self.sentinels.is_empty() {
            say(format_args!("Sentinel:     {}", self.sentinels.join(", ")));
        }
        let admin = first.admin_flags();
        say(format_args!("Dashboard:    {}/", first.admin_url()));
        say(format_args!("Inspect:      quorate status{admin}"));
        if let Some(victim) = victim {
            let then = if self.options.no_restart {
                "it does not restart".to_owned()
            } else {
                format!("it restarts after {} s", self.options.restart_after)
            };
            say(format_args!("Fail over:    kill -9 {}      ({then})", victim.pid()));
        }
        say(format_args!("Back up:      quorate backup FILE{admin}"));
        say(format_args!("Differences:  docs/compatibility.md lists the commands that work differently than in Redis"));
        say(format_args!("Logs:         {}", first.log_path().replace("member-1.log", "member-*.log")));
        say(format_args!("Stop:         Ctrl-C\n"));
    }

    /// Begins to give `default` its shards. Clients can work meanwhile.
    fn reshard(&self, shards: u8) -> anyhow::Result<JoinHandle<()>> {
        let first = &self.children[0].slot;
        let client = watch::client(&first.admin_url(), first.cacert(), http::TIMEOUT)?;
        let wanted = format!("{shards} shard{}", if shards == 1 { "" } else { "s" });
        say(format_args!("Giving the tenant 'default' {wanted}…"));
        let finish = move || match set_shards(&client, shards.into()) {
            Ok(()) => say(format_args!("The tenant 'default' has {wanted}: see 'quorate shard list'")),
            Err(problem) => say(format_args!("The tenant 'default' did not get {wanted}: {problem}")),
        };
        std::thread::Builder::new().spawn(finish).context("cannot start a thread")
    }

    fn tell(&mut self, event: impl FnOnce(&mut GroupMonitor, Instant) -> Vec<String>) {
        let lines = event(&mut self.monitor, Instant::now());
        lines.iter().for_each(|line| self.note(line));
    }

    fn note(&self, line: &str) {
        say(format_args!("{:>9.2} s  {}{line}", self.monitor.age().as_secs_f64(), self.label));
    }

    /// Stops all members at once. Kills them after a timeout or on a second signal.
    fn stop(&mut self) {
        let running = |children: &mut Vec<Child>| children.iter_mut().any(|child| child.is_running());
        if !running(&mut self.children) {
            return;
        }
        say(format_args!("\n{}Stopping…", self.label));
        self.children.iter_mut().for_each(Child::terminate);
        let begun = Instant::now();
        while running(&mut self.children) {
            let impatient = matches!(self.messages.recv_timeout(TICK), Ok(Message::Stop));
            if impatient || begun.elapsed() > STOP {
                let why =
                    if impatient { "Killing all members" } else { "Some members did not stop in time: killing them" };
                say(format_args!("{why}."));
                self.children.iter_mut().for_each(Child::kill);
                return;
            }
        }
        let how = self.children.iter().filter(|child| child.failed).count();
        if how == 0 {
            say(format_args!("{}All members have stopped. The data is in {}.", self.label, self.options.dir.display()));
        } else {
            say(format_args!("{}All members have stopped, {how} with an error; see the logs.", self.label));
        }
    }
}

/// Returns when `default` has its shards. Tries again while the member restarts, or the feature level has yet to rise.
fn set_shards(client: &Client, shards: usize) -> Result<(), Problem> {
    let options = TenantOptions { shards: Some(shards), force: Some(true), ..TenantOptions::default() };
    loop {
        let set = client.patch(&format!("/v1/tenants/{DEFAULT_TENANT}"), &options);
        match set.and_then(|answer| follow_resharding(client, &answer, shards)) {
            Err(Problem::Unreachable { .. }) => {}
            Err(Problem::Refused(error)) if error.status >= 500 || ["too_old", "busy"].contains(&&*error.code) => {}
            done => return done,
        }
        std::thread::sleep(TICK);
    }
}

/// Prints a line, ignoring a closed output.
fn say(line: std::fmt::Arguments<'_>) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{line}");
    let _ = out.flush();
}

/// The running binary, which the members use, too.
fn this_binary() -> anyhow::Result<PathBuf> {
    std::env::current_exe().context("cannot find the path of this program")
}

#[cfg(test)]
mod tests;
