//! Queues and a lock of popular client libraries, unchanged, while ten leaders are killed under load; libraries that
//! search; and clients with TLS.
//!
//! Each program for a queue or a lock runs its library's producers and workers until its standard input ends. Then it
//! waits until all acknowledged jobs are done, and fails if one is lost. Needs `install.sh`, so Cargo runs this target
//! only on request: `cargo test --workspace --profile optimized --test clients`.

mod balancer;
mod colocation;
mod modes;
mod search;
mod sharded_queues;
mod sites;
mod tls;

use std::fs::{File, read_to_string};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use balancer::Balancer;
use quorate_testkit::cluster::{hosts_of, index_of};
use quorate_testkit::{Cluster, ClusterOptions, Conn, TIMEOUT, Value, http, wait_for, wait_until};
use serde_json::{Value as Json, json};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate");
const KILLS: usize = 10;
/// Number of jobs that are done between a kill and the next step.
const JOBS: usize = 40;

/// A running program. It prints a line for each finished job, and `error` for a failed attempt.
struct Program {
    child: Child,
    done: Arc<AtomicUsize>,
    failed: Arc<AtomicUsize>,
    /// The longest time between two finished jobs.
    longest_gap: Arc<Mutex<Duration>>,
    errors: PathBuf,
}

impl Program {
    fn spawn(
        interpreter: &Path,
        args: impl IntoIterator<Item = String>,
        sentinels: &[SocketAddr],
        errors: PathBuf,
    ) -> Program {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients");
        let mut command = Command::new(interpreter);
        command.args(args).env("SENTINELS", sentinels.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(" "));
        command
            .current_dir(&folder)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(&errors).unwrap());
        let mut child = command.spawn().unwrap_or_else(|error| {
            panic!("cannot run {}: {error}; run tests/clients/install.sh first", interpreter.display())
        });
        let [done, failed] = [(); 2].map(|()| Arc::new(AtomicUsize::new(0)));
        let lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
        let longest_gap = Arc::new(Mutex::new(Duration::ZERO));
        let (counts, longest) = ([done.clone(), failed.clone()], longest_gap.clone());
        std::thread::spawn(move || {
            let mut last_job = None;
            for is_error in lines.map_while(Result::ok).map(|line| line == "error") {
                if !is_error && let Some(last) = last_job.replace(Instant::now()) {
                    let mut longest = longest.lock().unwrap();
                    *longest = last.elapsed().max(*longest);
                }
                counts[usize::from(is_error)].fetch_add(1, SeqCst);
            }
        });
        Program { child, done, failed, longest_gap, errors }
    }

    fn errors(&self) -> String {
        read_to_string(&self.errors).unwrap_or_default()
    }

    /// Waits until more jobs are done.
    fn progress(&mut self) {
        self.progress_since(self.done.load(SeqCst));
    }

    /// Waits until each program has done more jobs. They do them at the same time.
    fn all_progress(programs: &mut [Program]) {
        let before: Vec<usize> = programs.iter().map(|program| program.done.load(SeqCst)).collect();
        programs.iter_mut().zip(before).for_each(|(program, before)| program.progress_since(before));
    }

    fn progress_since(&mut self, before: usize) {
        let done = wait_for(TIMEOUT, || {
            if let Some(status) = self.child.try_wait().expect("a child process") {
                panic!("the program ended with {status}:\n{}", self.errors());
            }
            (self.done.load(SeqCst) >= before + JOBS).then_some(())
        });
        assert!(done.is_some(), "no progress after {before} jobs, see {}:\n{}", self.errors.display(), self.errors());
    }

    /// Closes its standard input, and waits until it has checked its jobs. Each finished job extends the wait.
    fn finish(mut self) {
        drop(self.child.stdin.take());
        let status = loop {
            let before = self.done.load(SeqCst);
            let status = wait_until("another job is done, or the program has ended", || {
                let status = self.child.try_wait().expect("a child process");
                let has_advanced = self.done.load(SeqCst) > before;
                (status.is_some() || has_advanced).then_some(status)
            });
            if let Some(status) = status {
                break status;
            }
        };
        assert!(status.success(), "{}", self.errors());
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn survives_kills_of_leaders(interpreter: &Path, file: &str) {
    survives(interpreter, file, ClusterOptions::new(BINARY), KILLS);
}

/// If the members have Sentinel ports, the program finds the leader through them.
fn survives(interpreter: &Path, file: &str, options: ClusterOptions, kills: usize) {
    // Members that have run many scripts take long to replay them in a debug build.
    survives_in(
        Cluster::start(options.production_timeouts().args("--checkpoint-interval 2s")),
        interpreter,
        file,
        kills,
    );
}

fn survives_in(mut cluster: Cluster, interpreter: &Path, file: &str, kills: usize) {
    let balancer = Balancer::start(cluster.ports.next_port(), cluster.addrs());
    let args = [file.to_owned(), balancer.addr.ip().to_string(), balancer.addr.port().to_string()];
    let mut program = Program::spawn(interpreter, args, &cluster.sentinels(), cluster.root().join("errors"));
    for _ in 0..kills {
        program.progress();
        let leader = cluster.leader();
        cluster.members[leader].kill();
        program.progress();
        cluster.members[leader].start();
        cluster.wait_healthy();
    }
    program.progress();
    program.finish();
}

fn node() -> PathBuf {
    PathBuf::from("node")
}

fn python() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients/.venv/bin/python")
}

#[test]
fn bullmq_loses_no_job() {
    survives_kills_of_leaders(&node(), "bullmq.js");
}

#[test]
fn rq_loses_no_job() {
    survives_kills_of_leaders(&python(), "rq_jobs.py");
}

#[test]
fn celery_loses_no_job() {
    survives_kills_of_leaders(&python(), "celery_jobs.py");
}

#[test]
fn redlock_has_one_holder() {
    survives_kills_of_leaders(&node(), "redlock.js");
}

#[test]
fn bullmq_works_through_sentinel() {
    survives(&node(), "bullmq.js", ClusterOptions::new(BINARY).sentinels(), 2);
}

#[test]
fn celery_works_through_sentinel() {
    survives(&python(), "celery_jobs.py", ClusterOptions::new(BINARY).sentinels(), 2);
}

/// The programs are connected to the member that gets drained. With `--strict`, any error or lost job ends them.
#[test]
fn queues_notice_nothing_while_a_cluster_grows_drains_a_member_and_loses_a_zone() {
    let mut cluster =
        Cluster::prepare(ClusterOptions::new(BINARY).args("--checkpoint-interval 2s --write-timeout 60s"));
    let ports = [(); 6].map(|()| [(); 2].map(|()| cluster.ports.next_port()));
    let grow = |cluster: &mut Cluster, at: usize| {
        cluster.grow(&format!("--zone zone-{} --tenant-port-offset {}", at % 3, ports[at][0] - ports[0][0]));
    };
    (0..3).for_each(|at| grow(&mut cluster, at));
    let queues = [("bullmq", node(), "bullmq.js"), ("celery", python(), "celery_jobs.py")];
    let mut programs: Vec<Program> = Vec::new();
    for ((name, interpreter, file), port) in queues.into_iter().zip(ports[0]) {
        cluster.create_open_tenant(name, port);
        let args = [file, "127.0.0.1", &port.to_string(), "--strict"].map(str::to_owned);
        programs.push(Program::spawn(&interpreter, args, &[], cluster.root().join(name)));
    }
    Program::all_progress(&mut programs);

    (3..6).for_each(|at| grow(&mut cluster, at));
    cluster.wait_placed(0, |members, _| members[3..].iter().any(|member| member["replicas"] != 0));
    Program::all_progress(&mut programs);
    let drain = || http::post(cluster.members[1].admin, "/v1/members/1/drain", &json!({})).ok();
    wait_until("the drain begins", || drain().filter(http::Answer::is_ok));
    let other_zone =
        |shards: &[Json]| shards.iter().map(|shard| index_of(&shard["leader"]) % 3).find(|zone| *zone != 0);
    // While a member is slow to report, the placer does not spread replicas over the zones.
    let is_spread = |shard: &Json| (0..3).all(|zone| hosts_of(shard).iter().any(|at| at % 3 == zone));
    let shards = cluster.wait_placed(0, |members, shards| {
        members[0]["state"] == "drained" && shards.iter().all(is_spread) && other_zone(shards).is_some()
    });
    Program::all_progress(&mut programs);

    let zone = other_zone(&shards).unwrap();
    [zone, zone + 3].into_iter().for_each(|at| cluster.members[at].kill());
    Program::all_progress(&mut programs);
    // Only now, so that no member counts as lost because it starts slowly.
    for at in cluster.running() {
        assert_eq!(cluster.members[at].conn().cmd("CONFIG SET replace-after 5s").unwrap(), Value::ok());
    }
    cluster.wait_placed(0, |_, shards| shards.iter().flat_map(hosts_of).all(|at| at % 3 != zone));
    Program::all_progress(&mut programs);
    programs.into_iter().for_each(Program::finish);
    // A library could hide these.
    for port in ports[0] {
        let errors = Conn::open(("127.0.0.1", port)).unwrap().cmd("INFO errorstats").unwrap().as_text().unwrap();
        assert!(!["CLUSTERDOWN", "UNKNOWN", "LOADING"].iter().any(|word| errors.contains(word)), "{errors}");
    }
}

#[test]
fn the_documented_retry_loops_run_each_write_once() {
    survives(&node(), "retry.js", ClusterOptions::new(BINARY), 2);
    survives(&python(), "retry.py", ClusterOptions::new(BINARY), 2);
}

#[test]
fn the_recipes_work_while_leaders_are_killed() {
    survives(&python(), "recipes.py", ClusterOptions::new(BINARY), 4);
}
