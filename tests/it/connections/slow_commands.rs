//! Slow commands and long replies delay only their own client, and cost the group neither its leader nor a member.

use crate::BINARY;
use quorate_testkit::cluster::index_of;
use quorate_testkit::figures::peak;
use quorate_testkit::load::Load;
use quorate_testkit::replies::ok;
use quorate_testkit::resp::encode_into;
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Value, wait_until};
use serde_json::Value as Json;
use std::collections::BTreeSet;
use std::time::Duration;

/// Listing them takes about 100 ms in a debug build.
const KEYS: usize = 100_000;
const PIPELINE: usize = 128;

/// Where the slow commands run.
#[derive(Clone, Copy, PartialEq)]
enum Place {
    Default,
    Tenant,
    Shards,
}

impl Place {
    /// The number of slow commands in a row. Even the smaller one takes several election timeouts.
    fn pipeline(self) -> usize {
        if self == Place::Default { PIPELINE } else { 24 }
    }
}

/// Runs a test in each place.
macro_rules! everywhere {
    ($($test:ident),*) => {$(
        mod $test {
            #[test]
            fn in_default() {
                super::$test(super::Place::Default);
            }

            #[test]
            fn in_a_tenant() {
                super::$test(super::Place::Tenant);
            }

            #[test]
            fn in_shards() {
                super::$test(super::Place::Shards);
            }
        }
    )*};
}

everywhere!(
    a_pipeline_of_slow_reads_unseats_no_leader,
    a_slow_write_unseats_no_leader_and_reads_go_on,
    a_slow_script_delays_no_read,
    commands_behind_slow_scripts_do_not_time_out
);

/// Three members, and the place on them.
struct Site {
    cluster: Cluster,
    place: Place,
    /// The route to the status of the shard that has the keys with the tag `{b}`.
    route: String,
}

impl Site {
    fn start(place: Place, args: &str) -> Site {
        let cluster = Cluster::start(ClusterOptions::new(BINARY).args(args));
        if place == Place::Default {
            return Site { cluster, place, route: "/v1/status".to_owned() };
        }
        let first = &cluster.members[0];
        create(first, if place == Place::Shards { "shop --shards 2" } else { "shop" });
        // Until then, the balancer would move a leader.
        let shards = cluster.wait_placed(0, |_, shards| {
            let leaders: BTreeSet<u64> = shards.iter().filter_map(|shard| shard["leader"].as_u64()).collect();
            leaders.len() == shards.len()
        });
        ok(&mut log_in(first, "shop"), "SET {b}k v");
        let owners = shards.iter().filter(|shard| shard["buckets"] != 0);
        let mut routes =
            owners.map(|shard| format!("/v1/tenants/{}/status", shard["tenant"].as_str().unwrap())).cycle();
        let route = wait_until("a shard has the key", || {
            routes.next().filter(|route| first.ask(route).unwrap().json()["keys"] == 1)
        });
        Site { cluster, place, route }
    }

    /// Members whose sessions share one thread, so that a blocked thread affects all clients. Writes have a long
    /// timeout.
    fn with_keys(place: Place) -> Site {
        let site = Site::start(place, "--io-threads 1 --write-timeout 60s");
        let mut conn = site.conn(0);
        for first in (0..KEYS).step_by(1000) {
            let mut line = vec!["MSET".to_owned()];
            (first..first + 1000).for_each(|n| line.extend([format!("key:{n}"), "v".to_owned()]));
            assert_eq!(conn.call(&line).unwrap(), Value::ok());
        }
        site
    }

    /// Connects to a member, counted from the leader of that shard.
    fn conn(&self, after_leader: usize) -> Conn {
        let member = &self.cluster.members[(self.leader() + after_leader) % 3];
        if self.place == Place::Default { member.conn() } else { log_in(member, "shop") }
    }

    fn leader(&self) -> usize {
        index_of(&wait_until("there is a leader", || Some(self.status(0)?["leader"].clone()).filter(Json::is_u64)))
    }

    /// The status of a member in that shard.
    fn status(&self, at: usize) -> Option<Json> {
        Some(self.cluster.members[at].ask(&self.route).ok()?.json())
    }

    fn wait_until_an_entry_is_applied(&self, leader: usize) {
        let is_applying = |status: Json| status["committed"].as_u64() > status["applied"].as_u64();
        wait_until("an entry is being applied", || is_applying(self.status(leader)?).then_some(()));
    }

    /// The terms of all groups.
    fn terms(&self) -> Vec<String> {
        let page = self.cluster.members[0].ask("/metrics").unwrap().body;
        let terms: Vec<String> =
            page.lines().filter(|line| line.starts_with("quorate_tenant_term{")).map(str::to_owned).collect();
        assert!(terms.len() > self.place as usize, "{page}");
        terms
    }
}

fn keys(conn: &mut Conn, count: usize) {
    let mut request = Vec::new();
    (0..count).for_each(|_| encode_into(&["KEYS", "nomatch*"], &mut request));
    conn.send_bytes(&request).unwrap();
}

fn a_pipeline_of_slow_reads_unseats_no_leader(place: Place) {
    let site = Site::with_keys(place);
    let (before, count) = (site.terms(), place.pipeline());
    let load = Load::start(4, &site.cluster.addrs());
    let mut slow = [site.conn(0), site.conn(1)];
    slow.iter_mut().for_each(|conn| keys(conn, count));
    // Closing a connection cancels the rest of its pipeline.
    keys(&mut site.conn(0), count);
    for conn in &mut slow {
        for _ in 0..count {
            assert_eq!(conn.read().unwrap(), Value::Array(Vec::new()));
        }
    }
    load.wait_progress(10);
    let books = load.stop();
    assert_eq!(site.terms(), before);
    assert_eq!(books.unknown(), 0, "nothing was in doubt");
    books.check(&mut site.cluster.members[0].conn());
}

#[test]
fn libraries_that_never_finish_loading_unseat_no_leader() {
    let site = Site::start(Place::Default, "--write-timeout 60s");
    let (before, mut conn) = (site.terms(), site.conn(0));
    assert_eq!(conn.cmd("CONFIG SET script-work-limit 500").unwrap(), Value::ok());
    conn.cmd("MULTI").unwrap();
    for _ in 0..PIPELINE {
        conn.call(&["FUNCTION", "LOAD", "#!lua name=l\nwhile true do end"]).unwrap();
    }
    let reply = conn.cmd("EXEC").unwrap();
    assert!(
        reply.error().is_some_and(|error| error.starts_with("EXECABORT") && error.contains("script-work-limit")),
        "{reply:?}"
    );
    assert_eq!(conn.cmd("SET k v").unwrap(), Value::ok());
    assert_eq!(site.terms(), before);
}

fn a_slow_write_unseats_no_leader_and_reads_go_on(place: Place) {
    let site = Site::with_keys(place);
    let (before, count) = (site.terms(), place.pipeline());
    let leader = &site.cluster.members[site.leader()];
    let (mut slow, mut quick) = (site.conn(0), site.conn(0));
    assert_eq!(quick.cmd("SET {b}k before").unwrap(), Value::ok());
    slow.cmd("MULTI").unwrap();
    slow.cmd("SET {b}k after").unwrap();
    // A transaction cannot list the keys of several shards.
    let command = if place == Place::Shards { "EVAL 'for i = 1, 400000 do end' 1 {b}k" } else { "KEYS nomatch*" };
    for _ in 0..count {
        slow.cmd(command).unwrap();
    }
    slow.send(&["EXEC"]).unwrap();
    // No client has the reply of the write yet, so reads may still return the state before it.
    while quick.cmd("GET {b}k").unwrap() == Value::bulk("before") {
        assert_eq!(quick.cmd("PING").unwrap(), Value::Simple("PONG".into()));
        assert!(leader.ask("/livez").unwrap().is_ok());
        assert_eq!(quick.info("keyspace", "db0").split(',').next(), Some(&*format!("keys={}", KEYS + 1)));
    }
    assert_eq!(slow.read().unwrap().items().len(), count + 1);
    assert_eq!(site.terms(), before);
}

/// The script outlasts the test.
fn a_slow_script_delays_no_read(place: Place) {
    let site = Site::start(place, "--script-work-limit 600000 --write-timeout 60s");
    let (leader, mut slow, readers) = (site.leader(), site.conn(0), [site.conn(0), site.conn(1)]);
    assert_eq!(slow.cmd("SET {b}k v").unwrap(), Value::ok());
    slow.send(&["EVAL", "redis.call('incr', KEYS[1]) while true do end", "1", "{b}runs"]).unwrap();
    site.wait_until_an_entry_is_applied(leader);
    // An idle leader would fall asleep in this time, and any request would keep it awake.
    std::thread::sleep(Duration::from_millis(1500));
    for mut reader in readers {
        assert_eq!(reader.cmd("GET {b}k").unwrap(), Value::bulk("v"));
    }
}

#[test]
fn long_replies_share_a_bounded_memory() {
    const LONGEST: usize = 512 << 20;
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let pid = cluster.members[0].process().pid();
    let member = &cluster.members[0];
    let mut conn = member.conn();
    let names: Vec<String> = (0..8).map(|n| format!("k{n}")).collect();
    for name in &names {
        let last = (LONGEST - 1).to_string();
        assert_eq!(conn.call(&["SETRANGE", name, &last, "x"]).unwrap(), Value::Int(LONGEST as i64));
    }
    let reply = conn.cmd(&format!("MGET {}", names.join(" "))).unwrap();
    assert!(reply.error().is_some_and(|text| text.contains("exceeds")), "{reply:?}");
    // One long reply fits. Others are rejected while it waits for its client, and short reads continue.
    let mut first = member.conn();
    first.send(&["GET", "k0"]).unwrap();
    // The reply is complete once its first byte arrives.
    first.stream().peek(&mut [0]).unwrap();
    let refused = |reply: &Value| reply.error().is_some_and(|text| text.starts_with("OOM "));
    let second = |conn: &mut Conn| conn.cmd("GETRANGE k1 0 400000000").unwrap();
    let reply = second(&mut conn);
    assert!(refused(&reply), "{:.100}", format!("{reply:?}"));
    assert_eq!(conn.cmd("STRLEN k1").unwrap(), Value::Int(LONGEST as i64));
    assert_eq!(first.read_raw().unwrap().len(), LONGEST + "$536870912\r\n\r\n".len());
    wait_until("there is room again", || (!refused(&second(&mut conn))).then_some(()));
    assert!(peak(pid) < 1 << 30, "{} MB", peak(pid) >> 20);
}

/// Together, the scripts take longer than `write-timeout`, unless the machine is very fast.
fn commands_behind_slow_scripts_do_not_time_out(place: Place) {
    const SCRIPT: &str = "redis.call('incr', KEYS[1]) while true do end";
    let site = Site::start(place, "--write-timeout 1s --script-work-limit 600");
    let leader = site.leader();
    let mut conns = [0, 1].map(|member| (0..6).map(|_| site.conn(member)).collect::<Vec<_>>());
    let mut send = |member: usize, line: &[&str]| {
        let mut conn = conns[member % 2].pop().unwrap();
        conn.send(line).unwrap();
        conn
    };
    let mut scripts: Vec<Conn> = (0..5).map(|n| send(n, &["EVAL", SCRIPT, "1", "{b}runs"])).collect();
    site.wait_until_an_entry_is_applied(leader);
    let others: [(&[&str], Value); 3] = [
        (&["SET", "{b}k", "v"], Value::ok()),
        (&["BLPOP", "{b}queue", "0.01"], Value::Null),
        (&["WATCH", "{b}k"], Value::ok()),
    ];
    let waiting = [0, 1].map(|member| others.each_ref().map(|(line, _)| send(member, line)));
    for conn in &mut scripts {
        let reply = conn.read().unwrap();
        assert!(reply.error().is_some_and(|error| error.contains("script-work-limit")), "{reply:?}");
    }
    for (mut conn, (line, expected)) in waiting.into_iter().flatten().zip(others.iter().cycle()) {
        assert_eq!(&conn.read().unwrap(), expected, "{line:?}");
    }
}

#[test]
fn a_pending_command_does_not_hold_invalidations_back() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let (mut cache, mut other) = (cluster.members[0].conn(), cluster.members[0].conn());
    assert_eq!(other.cmd("CONFIG SET script-work-limit 600000").unwrap(), Value::ok());
    cache.cmd("HELLO 3").unwrap();
    assert_eq!(cache.cmd("CLIENT TRACKING ON BCAST").unwrap(), Value::ok());
    let mut pipeline = Vec::new();
    encode_into(&["PING"], &mut pipeline);
    encode_into(&["EVAL_RO", "while true do end", "0"], &mut pipeline);
    cache.send_bytes(&pipeline).unwrap();
    cache.read().unwrap();
    other.cmd("INCR k").unwrap();
    assert_eq!(cache.read().unwrap().items().get(1), Some(&Value::Array(vec![Value::bulk("k")])));
}
