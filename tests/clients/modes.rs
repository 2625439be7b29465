//! Client libraries in plain, Sentinel and Cluster mode, while leaders are killed and all members restart.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::Ordering::SeqCst;

use quorate_testkit::{Cluster, ClusterOptions, wait_until};
use redis::sentinel::{SentinelClient, SentinelServerType};
use redis::{ConnectionLike, RedisResult};

use crate::balancer::Balancer;
use crate::{BINARY, Program, node, python};

/// The libraries that support all three modes: plain, Sentinel and Cluster.
const LIBRARIES: [&str; 5] = ["redis-py", "ioredis", "node-redis", "phpredis", "predis"];

fn start(cluster: &Cluster, library: &str, mode: &str, addrs: &[SocketAddr]) -> Program {
    let (interpreter, args) = match library {
        "redis-py" | "valkey-py" | "glide" => (python(), vec!["modes.py", library, mode]),
        "phpredis" | "predis" => ("php".into(), vec!["modes.php", library, mode]),
        _ => (node(), vec!["modes.js", library, mode]),
    };
    let args = args.into_iter().map(str::to_owned).chain(addrs.iter().map(SocketAddr::to_string));
    Program::spawn(&interpreter, args, &[], cluster.root().join(format!("{library}-{mode}")))
}

fn restart(cluster: &mut Cluster, at: usize) {
    assert!(cluster.members[at].stop().success());
    cluster.members[at].start();
    cluster.members[at].wait_ready();
    cluster.wait_healthy();
}

/// The `redis` crate. Its connections to single servers leave reconnecting to the application.
struct RustClient {
    mode: &'static str,
    urls: Vec<String>,
    connection: Option<Box<dyn ConnectionLike>>,
    acknowledged: i64,
}

impl RustClient {
    fn connect(&self) -> RedisResult<Box<dyn ConnectionLike>> {
        let urls = self.urls.clone();
        Ok(match self.mode {
            "plain" => Box::new(redis::Client::open(&*urls[0])?.get_connection()?),
            "cluster" => Box::new(redis::cluster::ClusterClient::new(urls)?.get_connection()?),
            _ => Box::new(
                SentinelClient::build(urls, "mymaster".to_owned(), None, SentinelServerType::Master)?
                    .get_connection()?,
            ),
        })
    }

    fn progress(&mut self) {
        let count = wait_until(self.mode, || {
            let mut connection = self.connection.take().or_else(|| self.connect().ok())?;
            let count: i64 = redis::cmd("INCR").arg(self.mode).query(&mut *connection).ok()?;
            assert_eq!(redis::cmd("GET").arg(self.mode).query::<i64>(&mut *connection).ok()?, count);
            self.connection = Some(connection);
            Some(count)
        });
        assert!(count > std::mem::replace(&mut self.acknowledged, count), "an acknowledged write is lost");
    }
}

#[test]
fn all_libraries_follow_the_group_in_all_modes() {
    let options = ClusterOptions::new(BINARY).sentinels().args("--cluster-enabled yes --shutdown-timeout 2");
    let mut cluster = Cluster::start(options);
    let balancer = Balancer::start(cluster.ports.next_port(), cluster.addrs());
    let (mut programs, mut clients) = (Vec::new(), Vec::new());
    for (mode, addrs) in
        [("plain", vec![balancer.addr]), ("sentinel", cluster.sentinels()), ("cluster", cluster.addrs())]
    {
        programs.extend(LIBRARIES.map(|library| start(&cluster, library, mode, &addrs)));
        let urls = addrs.iter().map(|addr| format!("redis://{addr}")).collect();
        clients.push(RustClient { mode, urls, connection: None, acknowledged: 0 });
    }
    programs.push(start(&cluster, "glide", "cluster", &cluster.addrs()));
    let mut progress = || {
        Program::all_progress(&mut programs);
        clients.iter_mut().for_each(RustClient::progress);
    };
    progress();
    for _ in 0..2 {
        let leader = cluster.leader();
        cluster.members[leader].kill();
        progress();
        cluster.members[leader].start();
        cluster.wait_healthy();
    }
    for at in 0..3 {
        restart(&mut cluster, at);
        progress();
    }
    programs.into_iter().for_each(Program::finish);
}

#[test]
fn cluster_clients_follow_their_keys_through_splits_and_a_kill() {
    let mut cluster =
        Cluster::start(ClusterOptions::new(BINARY).args("--follower-mode redirect --cluster-enabled yes"));
    let addrs = cluster.addrs();
    let mut programs = ["redis-py", "ioredis", "node-redis"].map(|library| start(&cluster, library, "cluster", &addrs));
    let urls = addrs.iter().map(|addr| format!("redis://{addr}")).collect();
    let mut client = RustClient { mode: "cluster", urls, connection: None, acknowledged: 0 };
    let succeeds = |program: &str, line: String| {
        Command::new(program).args(line.split(' ')).output().unwrap().status.success().then_some(())
    };
    let admin = cluster.members[0].admin_url();
    // The feature level rises shortly after the start.
    wait_until("it has four shards", || succeeds(BINARY, format!("tenant set default --shards 4 --admin {admin}")));
    wait_until("all members name the same masters", || succeeds("redis-cli", format!("--cluster check {}", addrs[1])));
    Program::all_progress(&mut programs);
    client.progress();
    cluster.members[0].kill();
    Program::all_progress(&mut programs);
    client.progress();
    programs.into_iter().for_each(Program::finish);
}

#[test]
fn redis_py_combines_the_replies_of_all_masters_while_leaders_move() {
    let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).args("--notify-keyspace-events E$"));
    let ports = [(); 3].map(|()| cluster.ports.next_port());
    for port in ports {
        // Leaders then move only on request.
        cluster.grow(&format!("--leader-priority 0 --cluster-client-port {port}"));
    }
    let quorate = |line: String| format!("{BINARY} {line} --admin {}", cluster.members[0].admin_url());
    let succeeds = |line: &str| Command::new("sh").args(["-c", line]).output().unwrap().status.success().then_some(());
    wait_until("it has four shards", || succeeds(&quorate("tenant set default --shards 4".to_owned())));
    let shards = cluster.wait_placed(0, |_, shards| shards.len() == 4);
    let lead = |leaders: [u64; 4]| {
        let names = shards.iter().map(|shard| shard["tenant"].as_str().unwrap());
        let lines = names.zip(leaders).map(|(name, to)| quorate(format!("leader transfer {to} --tenant {name}")));
        lines.collect::<Vec<_>>().join(" && ")
    };
    wait_until("two members lead", || succeeds(&lead([1, 1, 2, 2])));
    let args = ["masters.py", &ports[0].to_string(), "sh", "-c", &lead([2, 3, 1, 1])].map(str::to_owned);
    Program::spawn(&python(), args, &[], cluster.root().join("masters")).finish();
}

#[test]
fn a_rolling_restart_causes_no_error_in_clients_that_follow_notifications() {
    // A member stops only after its clients have left.
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args("--announce-moving yes --shutdown-timeout 600"));
    let libraries = ["ioredis", "node-redis"];
    let mut programs = libraries.map(|library| start(&cluster, library, "plain", &cluster.addrs()));
    for at in [0, 1, 2, 0] {
        Program::all_progress(&mut programs);
        restart(&mut cluster, at);
    }
    for (library, mut program) in libraries.into_iter().zip(programs) {
        program.progress();
        // For docs/internals/benchmarking.md. It depends on the machine's load, so the test has no limit for it.
        println!("{library}: longest gap {} ms", program.longest_gap.lock().unwrap().as_millis());
        assert_eq!(program.failed.load(SeqCst), 0, "{}", program.errors());
        program.finish();
    }
}

#[test]
fn glide_works_through_a_balancer_if_all_members_are_masters() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).args("--follower-role master"));
    let balancer = Balancer::start(cluster.ports.next_port(), cluster.addrs());
    let mut program = start(&cluster, "glide", "plain", &[balancer.addr]);
    for at in 0..3 {
        program.progress();
        cluster.members[at].kill();
        program.progress();
        cluster.members[at].start();
        cluster.wait_healthy();
    }
    program.finish();
}

#[test]
fn sentinel_clients_pass_over_a_member_that_is_cut_off() {
    // No client can tell the survivor of another cluster from a member behind a partition.
    let [mut broken, cluster] = [(); 2].map(|()| Cluster::start(ClusterOptions::new(BINARY).sentinels()));
    broken.members[1..].iter_mut().for_each(|member| member.kill());
    assert!(broken.members[0].conn().cmd("SET key 1").unwrap().error().is_some());

    let addrs = [&broken.sentinels()[..1], &cluster.sentinels()].concat();
    let libraries = LIBRARIES.iter().chain(&["valkey-py"]);
    let mut programs = Vec::from_iter(libraries.map(|library| start(&cluster, library, "sentinel", &addrs)));
    Program::all_progress(&mut programs);
    for program in programs {
        assert_eq!(program.failed.load(SeqCst), 0, "{}", program.errors());
        program.finish();
    }

    let urls = addrs.iter().map(|addr| format!("redis://{addr}")).collect();
    RustClient { mode: "sentinel", urls, connection: None, acknowledged: 0 }.connect().unwrap();
}
