//! Cluster clients, which ask every master and combine the replies, while leaders change.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use quorate_testkit::cli::try_run;
use quorate_testkit::replies::{fails, ok, shown};
use quorate_testkit::tenants::reshard;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Value, wait_until};

use crate::BINARY;

const KEYS: usize = 200;

/// Three members with Cluster ports, and four shards whose leaders move only on request.
struct Masters {
    cluster: Cluster,
    ports: Vec<SocketAddr>,
}

impl Masters {
    fn start(leaders: [usize; 4]) -> Self {
        let mut cluster = Cluster::prepare(ClusterOptions::new(BINARY).args("--notify-keyspace-events E$"));
        let mut ports = Vec::new();
        for _ in 0..3 {
            let port = cluster.ports.next_port();
            cluster.grow(&format!("--leader-priority 0 --cluster-client-port {port}"));
            ports.push(SocketAddr::from(([127, 0, 0, 1], port)));
        }
        reshard(&cluster.members[0], "default 4");
        let masters = Self { cluster, ports };
        masters.write();
        masters.lead(leaders);
        masters
    }

    fn conn(&self, at: usize) -> Conn {
        Conn::open(self.ports[at]).unwrap()
    }

    fn write(&self) {
        ok(&mut self.cluster.members[0].conn(), &(0..KEYS).fold("MSET".to_owned(), |line, n| format!("{line} k{n} 1")));
    }

    /// Gives the shards these leaders, and waits until all members know them. Asks for no list of masters.
    fn lead(&self, leaders: [usize; 4]) {
        let shards = self.cluster.wait_placed(0, |_, shards| shards.len() == 4);
        for (shard, to) in shards.iter().zip(leaders) {
            let line = format!("leader transfer {} --tenant {}", to + 1, shard["tenant"].as_str().unwrap());
            let led = format!("The leader is member {} ", to + 1);
            wait_until(&line, || try_run(&self.cluster.members[0], &line).ok().filter(|said| said.contains(&led)));
        }
        wait_until("all members name the same leaders", || {
            let leader = |at: usize, key: &str| match self.conn(at).cmd(&format!("EXISTS {key}")).unwrap().error() {
                Some(moved) => moved.rsplit(' ').next().unwrap().to_owned(),
                None => self.ports[at].to_string(),
            };
            ["a", "b", "c", "d"].iter().all(|key| (1..3).all(|at| leader(at, key) == leader(0, key))).then_some(())
        });
    }

    /// Runs a scan from a cursor to its end, with a new connection for each page.
    fn scan_from(&self, at: usize, mut cursor: String) -> Vec<String> {
        let mut keys = Vec::new();
        loop {
            cursor = page(&mut self.conn(at), &format!("{cursor} COUNT 20"), &mut keys);
            if cursor == "0" {
                return keys;
            }
        }
    }

    fn scan(&self, members: &[usize]) -> Vec<String> {
        members.iter().flat_map(|at| self.scan_from(*at, "0".to_owned())).collect()
    }

    fn keys(&self, members: &[usize]) -> Vec<String> {
        members.iter().flat_map(|at| texts(&self.conn(*at).cmd("KEYS *").unwrap())).collect()
    }

    /// The keys in the RDB file of a member.
    fn file(&self, at: usize) -> Vec<String> {
        let mut conn = self.conn(at);
        conn.send(&["SYNC"]).unwrap();
        let file = conn.read_to_end().unwrap();
        let has = |key: &String| {
            let stored = [&[key.len() as u8], key.as_bytes()].concat();
            file.windows(stored.len()).any(|bytes| bytes == stored)
        };
        (0..KEYS).map(|n| format!("k{n}")).filter(has).collect()
    }

    fn subscribe(&self, at: usize) -> Conn {
        subscribe(self.conn(at), &["__keyevent@0__:set", "end"])
    }

    /// Writes all keys, and returns those of the events that the subscribers get.
    fn events(&self, subscribers: &mut [Conn]) -> Vec<String> {
        // No member may have events left for a later subscriber.
        let mut waiting = [0, 1, 2].map(|at| subscribe(self.conn(at), &["end"]));
        self.write();
        // In a script, a message follows the events of its shard.
        for key in ["a", "b", "c", "d"] {
            ok(
                &mut self.cluster.members[0].conn(),
                &format!("EVAL \"redis.call('publish', 'end', 1); return {{ok='OK'}}\" 1 {key}"),
            );
        }
        read_events(&mut waiting);
        read_events(subscribers)
    }
}

/// The keys of the events before the next "end" of each shard.
fn read_events(subscribers: &mut [Conn]) -> Vec<String> {
    let mut keys = Vec::new();
    for conn in subscribers {
        for _ in 0..4 {
            let messages = std::iter::repeat_with(|| texts(&conn.read().unwrap()));
            keys.extend(messages.take_while(|message| message[1] != "end").map(|message| message[2].clone()));
        }
    }
    keys
}

fn subscribe(mut conn: Conn, channels: &[&str]) -> Conn {
    channels.iter().for_each(|channel| _ = conn.call(&["SUBSCRIBE", channel]).unwrap());
    conn
}

fn texts(reply: &Value) -> Vec<String> {
    assert!(reply.error().is_none(), "{reply:?}");
    reply.items().iter().map(|element| element.as_text().unwrap()).collect()
}

/// Adds the keys of one page of SCAN, and returns the next cursor.
fn page(conn: &mut Conn, args: &str, keys: &mut Vec<String>) -> String {
    let reply = conn.cmd(&format!("SCAN {args}")).unwrap();
    let [next, found] = &reply.items()[..] else { panic!("{reply:?}") };
    keys.extend(texts(found));
    next.as_text().unwrap()
}

fn distinct(keys: &[String]) -> usize {
    keys.iter().collect::<BTreeSet<_>>().len()
}

#[track_caller]
fn assert_each_once(keys: &[String]) {
    assert_eq!((keys.len(), distinct(keys)), (KEYS, KEYS));
}

#[test]
fn scans_of_all_masters_miss_no_key_when_leaders_change_between_them() {
    let masters = Masters::start([0, 1, 2, 2]);
    fails(&mut masters.conn(0), "SCAN 77", "ERR The cursor has expired");
    // An abandoned scan has the first cursor of the next one.
    page(&mut masters.conn(0), "0 COUNT 20", &mut Vec::new());
    assert_each_once(&masters.scan(&[0, 1, 2]));
    assert_each_once(&masters.keys(&[0, 1, 2]));
    assert_each_once(&[0, 1, 2].map(|at| masters.file(at)).concat());

    let (scanned, listed, file) = (masters.scan(&[0]), masters.keys(&[0]), masters.file(0));
    masters.lead([0, 1, 2, 0]);
    assert_eq!(distinct(&[scanned, masters.scan(&[1, 2])].concat()), KEYS);
    assert_eq!(distinct(&[listed, masters.keys(&[1, 2])].concat()), KEYS);
    assert_eq!(distinct(&[file, masters.file(1), masters.file(2)].concat()), KEYS);

    // The client gets a new list, which lacks a master that it has not scanned.
    let scanned = masters.scan(&[0]);
    masters.lead([0, 1, 0, 0]);
    assert_eq!(distinct(&[scanned, masters.scan(&[1])].concat()), KEYS);
}

#[test]
fn a_scan_with_an_old_list_of_masters_misses_no_key() {
    let masters = Masters::start([0, 0, 1, 1]);
    masters.conn(2).cmd("CLUSTER SLOTS").unwrap();
    masters.lead([0, 2, 1, 1]);
    assert_eq!(distinct(&masters.scan(&[0, 1])), KEYS);
}

#[test]
fn scans_of_all_masters_miss_no_key_through_a_restart_and_a_resharding() {
    let mut masters = Masters::start([0, 1, 2, 2]);
    let mut keys = masters.scan(&[0]);
    let cursor = page(&mut masters.conn(2), "0 COUNT 5", &mut keys);
    masters.cluster.members[2].kill();
    masters.cluster.members[2].start();
    masters.cluster.wait_healthy();
    masters.lead([2, 1, 0, 0]);
    let cursor = page(&mut masters.conn(2), &format!("{cursor} COUNT 60"), &mut keys);
    reshard(&masters.cluster.members[0], "default 3");
    assert_eq!(distinct(&[keys, masters.scan_from(2, cursor), masters.scan(&[1])].concat()), KEYS);
}

#[test]
fn subscribers_on_all_masters_get_each_event_once() {
    let masters = Masters::start([0, 0, 1, 1]);
    let mut subscribers = vec![masters.subscribe(0), masters.subscribe(1)];
    assert_each_once(&masters.events(&mut subscribers));
    // The client does not know member 2.
    masters.lead([1, 2, 0, 1]);
    assert_each_once(&masters.events(&mut subscribers));
    // Another client at the same address takes no events away.
    assert_each_once(&masters.events(&mut [0, 1, 2].map(|at| masters.subscribe(at))));
    assert_each_once(&read_events(&mut subscribers));
    subscribers = subscribers.into_iter().map(|conn| subscribe(conn, &["__keyevent@0__:set"])).collect();
    subscribers.push(masters.subscribe(2));
    assert_each_once(&masters.events(&mut subscribers));

    let plain = subscribe(masters.cluster.members[1].conn(), &["__keyevent@0__:set", "end"]);
    assert_each_once(&masters.events(&mut [plain]));
    ok(&mut masters.conn(0), "CONFIG SET cluster-per-master no");
    assert_each_once(&masters.events(&mut [masters.subscribe(0)]));
    assert_each_once(&masters.file(0));
}

#[test]
fn figures_add_up_over_the_masters_and_functions_are_restored_on_each() {
    let masters = Masters::start([0, 1, 2, 2]);
    let mut subscriber = masters.conn(1);
    subscriber.cmd("HELLO 3").unwrap();
    ["SUBSCRIBE news", "PSUBSCRIBE n*"].iter().for_each(|line| _ = subscriber.cmd(line).unwrap());
    let mut sharded = [0, 1, 2].map(|at| masters.conn(at));
    let confirmed = sharded.iter_mut().filter_map(|conn| conn.cmd("SSUBSCRIBE news").unwrap().items().pop()).count();
    let sum = |line: &str, number: fn(Value) -> Option<i64>| -> i64 {
        (0..3).map(|at| number(masters.conn(at).cmd(line).unwrap()).unwrap()).sum()
    };
    assert_eq!(sum("PUBSUB NUMSUB news", |reply| reply.items()[1].as_int()), 1);
    assert_eq!(sum("PUBSUB SHARDNUMSUB news", |reply| reply.items()[1].as_int()), confirmed as i64);
    assert_eq!(sum("PUBSUB NUMPAT", |reply| reply.as_int()), 1);
    assert_eq!(sum("PUBSUB CHANNELS", |reply| Some(reply.items().len() as i64)), 1);
    assert_eq!(sum("DBSIZE", |reply| reply.as_int()), KEYS as i64);
    let keys = |reply: Value| reply.as_text()?.split_once("keys=")?.1.split(',').next()?.parse().ok();
    assert_eq!(sum("INFO keyspace", keys), KEYS as i64);

    let mut conn = masters.conn(0);
    let load = |value| {
        format!("FUNCTION LOAD REPLACE \"#!lua name=l\\nredis.register_function('f', function() return {value} end)\"")
    };
    conn.cmd(&load(1)).unwrap();
    let Value::Bulk(dump) = conn.cmd("FUNCTION DUMP").unwrap() else { panic!("no dump") };
    let restore = |at: usize| masters.conn(at).call(&[&b"FUNCTION"[..], b"RESTORE", &dump]).unwrap();
    ok(&mut conn, "FUNCTION FLUSH");
    assert_eq!([0, 1, 2].map(restore), [(); 3].map(|()| Value::ok()));
    conn.cmd(&load(2)).unwrap();
    assert_eq!(restore(1).error(), Some("ERR Library l already exists"));
}

#[test]
fn a_plain_client_gets_full_pages_and_one_invalidation_for_a_flush() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    reshard(&cluster.members[0], "default 4");
    let (mut conn, mut keys) = (cluster.members[0].conn(), Vec::new());
    ok(&mut conn, "MSET a 1 b 1 c 1 d 1 e 1 f 1");
    assert_eq!(page(&mut conn, "0", &mut keys), "0");
    assert_eq!(page(&mut conn, "0 MATCH a", &mut keys), "0");
    let cursor = page(&mut conn, "0 COUNT 4", &mut keys);
    assert_eq!(keys.len(), 6 + 1 + 4);
    assert_eq!(page(&mut conn, &cursor, &mut keys), "0");
    assert_eq!(distinct(&keys[7..]), 6);
    fails(&mut conn, "SCAN 0 COUNT 0", "ERR syntax");

    let mut cache = cluster.members[0].conn();
    cache.cmd("HELLO 3").unwrap();
    ok(&mut cache, "CLIENT TRACKING ON BCAST");
    for line in ["FLUSHALL", "FLUSHDB", "SWAPDB 0 1"] {
        ok(&mut conn, line);
        assert_eq!(shown(&mut cache, "PING"), ">2\r\n$10\r\ninvalidate\r\n_\r\n");
        assert_eq!(cache.read_raw().unwrap(), b"+PONG\r\n");
    }
}
