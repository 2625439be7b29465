//! Blocking commands: workers that share a queue while leaders die, and clients that stop waiting.

use crate::BINARY;
use crate::common::three_members;
use quorate_testkit::replies::{block, blocked};
use quorate_testkit::tcp_proxy::{three_members_behind_tcp_proxies, three_members_with_the_last_behind_a_tcp_proxy};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Value, http, wait_until};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread::{ScopedJoinHandle, scope, sleep};
use std::time::Duration;

fn popped(key: &str, element: &str) -> Value {
    Value::Array(vec![Value::bulk(key), Value::bulk(element)])
}

#[test]
fn clients_keep_their_place_in_the_queue_when_the_leader_dies() {
    let mut cluster = three_members();
    let dead = cluster.leader();
    let survivors: Vec<usize> = (0..3).filter(|at| *at != dead).collect();
    let mut waiting: Vec<Conn> = (0..6).map(|n| block(&cluster, survivors[n % 2], "BLPOP queue 0")).collect();
    cluster.members[dead].kill();
    let leader = wait_until("another leader", || cluster.find_leader());
    let mut conn = cluster.members[leader].conn();
    for (n, client) in waiting.iter_mut().enumerate() {
        assert_eq!(conn.cmd(&format!("RPUSH queue {n}")).unwrap(), Value::Int(1));
        assert_eq!(client.read().unwrap(), popped("queue", &n.to_string()));
    }
    assert_eq!(conn.cmd("EXISTS queue").unwrap(), Value::Int(0));
}

#[test]
fn clients_of_a_dead_leader_take_no_elements() {
    let mut cluster = three_members();
    let dead = cluster.leader();
    let _clients: Vec<Conn> = (0..3).map(|_| block(&cluster, dead, "BLPOP queue 0")).collect();
    let addr = cluster.members[(dead + 1) % 3].client;
    cluster.members[dead].kill();
    // Without a pause, so that the first element comes right after the election.
    let mut client = Client::new(std::slice::from_ref(&addr), 0);
    client.repeat("RPUSH queue 1");
    assert_ne!(client.repeat("LLEN queue"), Value::Int(0));
}

#[test]
fn clients_of_a_restarted_member_take_no_elements() {
    for members in [3, 1] {
        let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(members));
        let restarted = if members == 1 { 0 } else { cluster.follower() };
        let clients: Vec<Conn> = (0..3).map(|_| block(&cluster, restarted, "BLPOP queue 0")).collect();
        cluster.members[restarted].kill();
        drop(clients);
        let mut pushed = 0;
        if members > 1 {
            let mut conn = cluster.members[cluster.leader()].conn();
            pushed = conn.cmd("RPUSH queue 1").unwrap().as_int().unwrap();
            assert_eq!(pushed, 1);
        }
        cluster.members[restarted].start();
        cluster.wait_healthy();
        // Two writes through the restarted member come after all that the leader does about its earlier clients.
        let mut conn = cluster.members[restarted].conn();
        assert_eq!(conn.cmd("RPUSH queue 2").unwrap(), Value::Int(pushed + 1), "{members} members");
        assert_eq!(conn.cmd("RPUSH queue 3").unwrap(), Value::Int(pushed + 2), "{members} members");
        assert_eq!(conn.cmd("LLEN queue").unwrap(), Value::Int(pushed + 2), "{members} members");
    }
}

#[test]
fn clients_of_a_member_that_returns_by_snapshot_get_their_elements() {
    let options = ClusterOptions::new(BINARY).args("--keep-log-bytes 0");
    let (cluster, tcp_proxy) = three_members_with_the_last_behind_a_tcp_proxy(options);
    let leader = &cluster.members[cluster.transfer_leader(Some(0))];
    let lines = ["BLPOP jobs 0", "BLMOVE jobs taken LEFT RIGHT 0"];
    let mut clients: Vec<Conn> = (0..20).map(|n| block(&cluster, 2, lines[n % 2])).collect();
    tcp_proxy.hold_after(0);
    let mut conn = leader.conn();
    let jobs: BTreeSet<String> = (0..20).map(|n| n.to_string()).collect();
    conn.cmd(&format!("RPUSH jobs {}", Vec::from_iter(jobs.clone()).join(" "))).unwrap();
    let pushed = leader.status().and_then(|status| status["applied"].as_u64());
    wait_until("the log is purged", || {
        conn.cmd("INCR writes").unwrap();
        let _ = http::post(leader.admin, "/v1/snapshot", &serde_json::json!({}));
        (leader.status()?["purged"].as_u64() > pushed).then_some(())
    });
    tcp_proxy.cut();
    tcp_proxy.go_on();
    let job = |client: &mut Conn| match client.read().unwrap() {
        Value::Array(parts) => parts[1].as_text().unwrap(),
        Value::Error(error) => panic!("{error}"),
        job => job.as_text().unwrap(),
    };
    assert_eq!(clients.iter_mut().map(job).collect::<BTreeSet<_>>(), jobs);
    assert_eq!(conn.cmd("LLEN taken").unwrap(), Value::Int(10));
}

#[test]
fn elements_for_a_member_that_has_died_unnoticed_go_back() {
    let mut cluster = three_members();
    let (leader, dead) = (cluster.leader(), cluster.follower());
    let _clients: Vec<Conn> = (0..3).map(|_| block(&cluster, dead, "BLPOP queue 0")).collect();
    cluster.members[dead].pause();
    let mut conn = cluster.members[leader].conn();
    conn.cmd("RPUSH queue 1 2 3").unwrap();
    cluster.members[dead].kill();
    let all = Value::Array(["1", "2", "3"].map(Value::bulk).into());
    wait_until("all elements are back", || (conn.cmd("LRANGE queue 0 -1").unwrap() == all).then_some(()));
}

#[test]
fn clients_block_at_a_member_that_reaches_the_leader_only_through_another() {
    // A write that is under way during the cut waits for its timeout.
    let options = ClusterOptions::new(BINARY).args("--write-timeout 5s");
    let (cluster, tcp_proxies) = three_members_behind_tcp_proxies(options, |_| {});
    cluster.transfer_leader(Some(0));
    let mut early = block(&cluster, 2, "BLPOP early 0");
    // Both still dial the second member.
    [0, 2].iter().for_each(|at| tcp_proxies[*at].refuse());
    [0, 2].iter().for_each(|at| tcp_proxies[*at].cut());
    let mut conn = cluster.members[2].conn();
    wait_until("a write succeeds", || (conn.cmd("SET k v").unwrap() == Value::ok()).then_some(()));
    assert_eq!(conn.cmd("RPUSH full 1").unwrap(), Value::Int(1));
    assert_eq!(conn.cmd("BLPOP full 0").unwrap(), popped("full", "1"));
    assert_eq!(conn.cmd("BLPOP full 0.01").unwrap(), Value::Null);
    let (mut late, mut reader) = (block(&cluster, 2, "BLPOP late 0"), block(&cluster, 2, "XREAD BLOCK 0 STREAMS s $"));
    for (key, client) in [("early", &mut early), ("late", &mut late)] {
        conn.cmd(&format!("RPUSH {key} 2")).unwrap();
        assert_eq!(client.read().unwrap(), popped(key, "2"));
    }
    conn.cmd("XADD s 1-1 f v").unwrap();
    assert_eq!(entries(&reader.read().unwrap().items()[0].items()[1]), [("1-1".to_owned(), "v".to_owned())]);
}

#[test]
fn wait_lasts_as_long_as_its_client_wants() {
    let options = ClusterOptions::new(BINARY).members(3).args("--write-timeout 500ms");
    let mut cluster = Cluster::start(options);
    let (leader, at) = (cluster.leader(), cluster.follower());
    cluster.members[3 - leader - at].kill();
    for at in [at, leader] {
        let mut conn = cluster.members[at].conn();
        // Longer than a member waits for a reply of the leader. Only one other voter has the write.
        assert_eq!(conn.cmd("SET a 1").unwrap(), Value::ok());
        assert_eq!(conn.cmd("WAIT 2 1500").unwrap(), Value::Int(1));
        assert_eq!(conn.cmd("WAIT 1 0").unwrap(), Value::Int(1));
        // In a transaction it does not wait.
        for line in ["MULTI", "WAIT 2 0"] {
            conn.cmd(line).unwrap();
        }
        assert_eq!(conn.cmd("EXEC").unwrap(), Value::Array(vec![Value::Int(1)]));

        let id = conn.cmd("CLIENT ID").unwrap().as_int().unwrap();
        let mut other = cluster.members[at].conn();
        let mut waits = |conn: &mut Conn| {
            conn.send(&["WAIT", "2", "0"]).unwrap();
            wait_until("it waits", || (blocked(&mut other) == 1).then_some(()));
        };
        waits(&mut conn);
        let mut control = cluster.members[at].conn();
        assert_eq!(control.cmd(&format!("CLIENT UNBLOCK {id}")).unwrap(), Value::Int(1));
        assert_eq!(conn.read().unwrap(), Value::Int(1));
        waits(&mut conn);
        assert_eq!(control.cmd(&format!("CLIENT UNBLOCK {id} ERROR")).unwrap(), Value::Int(1));
        assert!(conn.read().unwrap().error().is_some_and(|text| text.starts_with("UNBLOCKED ")));
        waits(&mut conn);
        drop(conn);
        wait_until("the connection is closed", || (blocked(&mut control) == 0).then_some(()));
    }
}

#[test]
fn clients_that_have_gone_take_no_elements() {
    let mut cluster = three_members();
    for at in 0..3 {
        let mut conn = cluster.members[at].conn();
        // A timeout.
        let reply = conn.cmd("BLPOP queue 0.05").unwrap();
        assert_eq!(reply, Value::Null);
        // A disconnect.
        drop(block(&cluster, at, "BLPOP queue 0"));
        // CLIENT KILL and CLIENT UNBLOCK.
        for (command, expected) in [
            ("CLIENT KILL ID", None),
            ("CLIENT UNBLOCK", Some(Value::Null)),
            ("CLIENT UNBLOCK", Some(Value::Error("UNBLOCKED client unblocked via CLIENT UNBLOCK".into()))),
        ] {
            let mut client = cluster.members[at].conn();
            let id = client.cmd("CLIENT ID").unwrap().as_int().unwrap();
            client.send(&["BLPOP", "queue", "other", "0"]).unwrap();
            wait_until("it waits", || {
                let list = conn.cmd(&format!("CLIENT LIST ID {id}")).unwrap().as_text().unwrap();
                list.contains(" flags=b ").then_some(())
            });
            let error = matches!(expected, Some(Value::Error(_))).then_some(" ERROR").unwrap_or_default();
            assert_eq!(conn.cmd(&format!("{command} {id}{error}")).unwrap(), Value::Int(1), "{command}");
            assert_eq!(client.read().ok(), expected, "{command}");
        }
        wait_until("nobody waits", || (blocked(&mut conn) == 0).then_some(()));
        assert_eq!(conn.cmd("CLIENT UNBLOCK 1").unwrap(), Value::Int(0));
    }
    // An element is back at once if it was popped for a client that had gone just before.
    let mut conn = cluster.members[cluster.leader()].conn();
    conn.cmd("RPUSH queue 1 2 3").unwrap();
    let all = Value::Array(["1", "2", "3"].map(Value::bulk).into());
    wait_until("all elements are there", || (conn.cmd("LRANGE queue 0 -1").unwrap() == all).then_some(()));
    // The clients of a member that is stopped take none either.
    let follower = cluster.follower();
    let _client = block(&cluster, follower, "BLPOP later 0");
    assert!(cluster.members[follower].stop().success());
    conn.cmd("RPUSH later 1").unwrap();
    assert_eq!(conn.cmd("LLEN later").unwrap(), Value::Int(1));
}

#[test]
fn a_pipeline_continues_when_its_blocking_command_is_done() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let (mut conn, mut other) = (cluster.members[0].conn(), cluster.members[0].conn());
    let pipeline: Vec<u8> = ["SET a 1", "BLPOP queue 0", "INCR a", "MULTI", "BLPOP queue 0", "EXEC", "GET a"]
        .iter()
        .flat_map(|line| quorate_testkit::resp::encode(&quorate_testkit::resp::split_line(line)))
        .collect();
    conn.send_bytes(&pipeline).unwrap();
    assert_eq!(conn.read().unwrap(), Value::ok());
    wait_until("it waits", || (blocked(&mut other) == 1).then_some(()));
    conn.send(&["ECHO", "later"]).unwrap();
    assert_eq!(other.cmd("GET a").unwrap(), Value::bulk("1"));
    other.cmd("RPUSH queue x").unwrap();
    let (queued, done) = (Value::Simple("QUEUED".into()), Value::Array(vec![Value::Null]));
    for expected in
        [popped("queue", "x"), Value::Int(2), Value::ok(), queued, done, Value::bulk("2"), Value::bulk("later")]
    {
        assert_eq!(conn.read().unwrap(), expected);
    }
}

/// A client that uses another member after a failure.
struct Client<'a> {
    addrs: &'a [SocketAddr],
    at: usize,
    conn: Option<Conn>,
}

impl<'a> Client<'a> {
    fn new(addrs: &'a [SocketAddr], at: usize) -> Self {
        Self { addrs, at, conn: None }
    }

    /// Returns `None` if the command may or may not have run.
    fn call(&mut self, line: &str) -> Option<Value> {
        loop {
            let Some(conn) = &mut self.conn else {
                self.at += 1;
                self.conn = Conn::open(self.addrs[self.at % self.addrs.len()]).ok();
                if self.conn.is_none() {
                    sleep(Duration::from_millis(10));
                }
                continue;
            };
            match conn.cmd(line) {
                Ok(Value::Error(text)) if text.starts_with("UNKNOWN ") => return None,
                Ok(Value::Error(text)) if text.starts_with("CLUSTERDOWN ") || text.starts_with("LOADING ") => {
                    self.conn = None;
                }
                Ok(Value::Error(text)) => panic!("{line}: {text}"),
                Ok(reply) => return Some(reply),
                Err(_) => {
                    self.conn = None;
                    return None;
                }
            }
        }
    }

    /// Repeats a command that may run twice.
    fn repeat(&mut self, line: &str) -> Value {
        loop {
            if let Some(reply) = self.call(line) {
                return reply;
            }
        }
    }
}

/// Adds jobs until `stop`, and returns those that were acknowledged.
fn produce(addrs: &[SocketAddr], number: usize, stop: &AtomicBool, command: &str) -> Vec<String> {
    let mut client = Client::new(addrs, number);
    let jobs = (0..).map(|n| format!("{number}:{n}")).take_while(|_| !stop.load(SeqCst));
    jobs.filter(|job| client.call(&format!("{command} {job}")).is_some()).collect()
}

/// Runs producers and workers through three kills of the leader. Returns the acknowledged jobs and what the workers
/// return. A worker ends when `is_over` says so, after the producers.
fn process<T: Send>(
    cluster: &mut Cluster,
    add: &str,
    work: impl Fn(usize, &AtomicUsize, &AtomicBool) -> T + Sync,
    is_over: impl Fn(&mut Client<'_>) -> bool,
) -> (BTreeSet<String>, Vec<T>) {
    let addrs = cluster.addrs();
    let (done, closed, over) = (AtomicUsize::new(0), AtomicBool::new(false), AtomicBool::new(false));
    scope(|threads| {
        let producers: Vec<ScopedJoinHandle<'_, Vec<String>>> = (0..3)
            .map(|n| {
                threads.spawn({
                    let (addrs, closed) = (&addrs, &closed);
                    move || produce(addrs, n, closed, add)
                })
            })
            .collect();
        let workers: Vec<ScopedJoinHandle<'_, T>> = (0..6)
            .map(|n| {
                threads.spawn({
                    let (work, done, over) = (&work, &done, &over);
                    move || work(n, done, over)
                })
            })
            .collect();
        let progress = || {
            let before = done.load(SeqCst);
            wait_until("jobs are done", || (done.load(SeqCst) > before + 50).then_some(()));
        };
        for _ in 0..3 {
            progress();
            let leader = cluster.leader();
            cluster.members[leader].kill();
            progress();
            cluster.members[leader].start();
            cluster.wait_healthy();
        }
        progress();
        closed.store(true, SeqCst);
        let added = producers.into_iter().flat_map(|producer| producer.join().unwrap()).collect();
        let mut client = Client::new(&addrs, 0);
        wait_until("all jobs are done", || is_over(&mut client).then_some(()));
        over.store(true, SeqCst);
        (added, workers.into_iter().map(|worker| worker.join().unwrap()).collect())
    })
}

#[test]
fn workers_on_blmove_get_each_job_once_while_leaders_die() {
    let mut cluster = three_members();
    let addrs = cluster.addrs();
    let work = |number: usize, done: &AtomicUsize, over: &AtomicBool| {
        let (mut client, mut taken, mut unknown) = (Client::new(&addrs, number), Vec::new(), 0);
        while !over.load(SeqCst) {
            match client.call(&format!("BLMOVE jobs taken:{number} LEFT RIGHT 1")) {
                None => unknown += 1,
                Some(Value::Null) => {}
                Some(job) => {
                    taken.push(job.as_text().unwrap());
                    done.fetch_add(1, SeqCst);
                }
            }
        }
        (taken, unknown)
    };
    let is_over = |client: &mut Client<'_>| client.repeat("LLEN jobs") == Value::Int(0);
    let (added, workers) = process(&mut cluster, "RPUSH jobs", work, is_over);
    let mut client = Client::new(&addrs, 0);
    let mut all = BTreeSet::new();
    for (number, (taken, unknown)) in workers.into_iter().enumerate() {
        let list = client.repeat(&format!("LRANGE taken:{number} 0 -1")).items();
        let mut left = taken.iter().peekable();
        let mut extra = Vec::new();
        for job in list.iter().filter_map(Value::as_text) {
            assert!(all.insert(job.clone()), "{job} was delivered twice");
            if left.next_if(|next| **next == job).is_none() {
                extra.push(job);
            }
        }
        assert_eq!(left.next(), None, "worker {number} got a job that is not in its list");
        assert!(extra.len() <= unknown, "worker {number} lost {extra:?}, with {unknown} replies that never arrived");
    }
    let lost: Vec<&String> = added.difference(&all).collect();
    assert!(lost.is_empty(), "lost jobs: {lost:?}");
}

/// The ids and jobs in a list of entries.
fn entries(list: &Value) -> Vec<(String, String)> {
    let entry = |entry: &Value| {
        let parts = entry.items();
        Some((parts.first()?.as_text()?, parts.get(1)?.items().get(1)?.as_text()?))
    };
    list.items().iter().filter_map(entry).collect()
}

#[test]
fn workers_of_a_group_do_every_job_while_leaders_die() {
    let mut cluster = three_members();
    let addrs = cluster.addrs();
    assert_eq!(cluster.members[0].conn().cmd("XGROUP CREATE jobs g $ MKSTREAM").unwrap(), Value::ok());
    let work = |number: usize, done: &AtomicUsize, over: &AtomicBool| {
        let (mut client, mut delivered, mut finished) = (Client::new(&addrs, number), Vec::new(), Vec::new());
        while !over.load(SeqCst) {
            let new = client.call(&format!("XREADGROUP GROUP g w{number} COUNT 5 BLOCK 200 STREAMS jobs >"));
            let new = new.and_then(|reply| reply.items().first()?.items().get(1).map(entries)).unwrap_or_default();
            delivered.extend(new.iter().map(|(id, _)| id.clone()));
            // Entries whose reply never arrived.
            let claimed = client.call(&format!("XAUTOCLAIM jobs g w{number} 500 0 COUNT 10"));
            let claimed = claimed.and_then(|reply| reply.items().get(1).map(entries)).unwrap_or_default();
            for (id, job) in new.into_iter().chain(claimed) {
                client.repeat(&format!("XACK jobs g {id}"));
                finished.push(job);
                done.fetch_add(1, SeqCst);
            }
        }
        (delivered, finished)
    };
    let is_over = |client: &mut Client<'_>| {
        let group = client.repeat("XINFO GROUPS jobs").items()[0].items();
        let fields: BTreeMap<_, _> =
            group.chunks(2).map(|pair| (pair[0].as_text().unwrap(), pair[1].clone())).collect();
        (&fields["pending"], &fields["lag"]) == (&Value::Int(0), &Value::Int(0))
    };
    let (added, workers) = process(&mut cluster, "XADD jobs * job", work, is_over);
    let mut delivered = BTreeSet::new();
    for id in workers.iter().flat_map(|(delivered, _)| delivered) {
        assert!(delivered.insert(id), "{id} was delivered twice");
    }
    let finished: BTreeSet<String> = workers.iter().flat_map(|(_, finished)| finished).cloned().collect();
    let lost: Vec<&String> = added.difference(&finished).collect();
    assert!(lost.is_empty(), "lost jobs: {lost:?}");
}
