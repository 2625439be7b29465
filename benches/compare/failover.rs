//! Measures how long clients wait when the leader is killed, and when it hands over leadership.
//!
//! Clients are blocking threads, like most real ones. A gap is the time between two acknowledgements to one client; the
//! result for each fault is the longest gap of any client. Each client increments a counter of its own, so a reply that
//! is too low shows how many acknowledged writes were lost.

use quorate_testkit::{Cluster, Conn, Value, http, wait_for};
use serde_json::json;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

/// What clients observed during a series of faults.
#[derive(Debug, Default)]
pub struct Gaps {
    pub longest: Vec<Duration>,
    /// Replies of `-UNKNOWN`, other errors, and broken connections.
    pub unknown: u64,
    pub errors: u64,
    pub broken: u64,
    pub first_error: Option<String>,
    /// Acknowledged writes that were lost.
    pub lost: u64,
}

/// What the addresses are that clients start with.
#[derive(Clone, Copy)]
pub enum Route {
    Direct,
    Sentinel,
}

impl Route {
    fn open(self, address: SocketAddr) -> Option<Conn> {
        let mut conn = Conn::open_with(address, Duration::from_secs(30)).ok()?;
        let Route::Sentinel = self else { return Some(conn) };
        let master =
            conn.cmd("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").ok().filter(|reply| reply.error().is_none())?;
        let [host, port] = &master.items()[..] else { return None };
        Route::Direct.open(format!("{}:{}", host.as_text()?, port.as_text()?).parse().ok()?)
    }
}

impl Gaps {
    pub fn percentile(&self, percent: usize) -> Duration {
        let mut sorted = self.longest.clone();
        sorted.sort();
        let at = (sorted.len() * percent).div_ceil(100).clamp(1, sorted.len().max(1)) - 1;
        sorted.get(at).copied().unwrap_or_default()
    }
}

#[derive(Default)]
struct Client {
    acks: AtomicU64,
    longest_ns: AtomicU64,
    unknown: AtomicU64,
    errors: AtomicU64,
    broken: AtomicU64,
    lost: AtomicU64,
}

/// Clients that write without a pause.
pub struct Writers {
    clients: Vec<Arc<Client>>,
    threads: Vec<JoinHandle<Option<String>>>,
    stop: Arc<AtomicBool>,
}

impl Writers {
    pub fn start(count: usize, addrs: &[SocketAddr], route: Route) -> Writers {
        let stop = Arc::new(AtomicBool::new(false));
        let clients: Vec<Arc<Client>> = (0..count).map(|_| Arc::default()).collect();
        let threads = clients
            .iter()
            .enumerate()
            .map(|(number, client)| {
                let (client, stop, addrs) = (client.clone(), stop.clone(), addrs.to_vec());
                std::thread::spawn(move || write(number, &client, &stop, &addrs, route))
            })
            .collect();
        Writers { clients, threads, stop }
    }

    /// Starts a measurement: only gaps that end later count.
    pub fn begin_window(&self) -> Vec<u64> {
        self.clients.iter().for_each(|client| client.longest_ns.store(0, Relaxed));
        self.acks()
    }

    /// The number of acknowledgements of each client.
    pub fn acks(&self) -> Vec<u64> {
        self.clients.iter().map(|client| client.acks.load(Relaxed)).collect()
    }

    /// Waits until every client is served again, and a moment longer for later gaps.
    pub fn end_window(&self, before: &[u64]) -> Duration {
        // A Sentinel election that fails is repeated after six minutes.
        let served = wait_for(Duration::from_secs(600), || {
            let served = |(client, before): (&Arc<Client>, &u64)| client.acks.load(Relaxed) > before + 2;
            self.clients.iter().zip(before).all(served).then_some(())
        });
        assert!(served.is_some(), "some clients are not served again");
        sleep(Duration::from_millis(1500));
        let longest = self.clients.iter().map(|client| client.longest_ns.load(Relaxed)).max();
        Duration::from_nanos(longest.unwrap_or(0))
    }

    pub fn stop(self, gaps: &mut Gaps) {
        self.stop.store(true, Relaxed);
        for thread in self.threads {
            let error = thread.join().expect("a writing client");
            gaps.first_error = gaps.first_error.take().or(error);
        }
        let sum = |count: fn(&Client) -> &AtomicU64| -> u64 {
            self.clients.iter().map(|client| count(client).load(Relaxed)).sum()
        };
        gaps.unknown += sum(|client| &client.unknown);
        gaps.errors += sum(|client| &client.errors);
        gaps.broken += sum(|client| &client.broken);
        gaps.lost += sum(|client| &client.lost);
    }
}

fn write(number: usize, client: &Client, stop: &AtomicBool, addrs: &[SocketAddr], route: Route) -> Option<String> {
    let key = format!("key:{number:012}");
    let mut counted: i64 = 0;
    let mut at = number;
    let mut conn = None;
    let mut last_ack = Instant::now();
    let mut first_error = None;
    while !stop.load(Relaxed) {
        let Some(open) = &mut conn else {
            at += 1;
            conn = route.open(addrs[at % addrs.len()]);
            if conn.is_none() {
                sleep(Duration::from_millis(10));
            }
            continue;
        };
        let mut reply = open.call(&["INCR", &key]);
        // What a Cluster client does.
        let words: Vec<&str> = reply.as_ref().ok().and_then(Value::error).unwrap_or_default().split(' ').collect();
        if let [kind @ ("MOVED" | "ASK"), _, address] = words[..] {
            let (is_moved, mut there) = (kind == "MOVED", address.parse().ok().and_then(|address| route.open(address)));
            match &mut there {
                Some(there) if !is_moved => reply = there.cmd("ASKING").and_then(|_| there.call(&["INCR", &key])),
                _ => {
                    conn = there;
                    continue;
                }
            }
        }
        match reply {
            Ok(Value::Int(count)) => {
                client.lost.fetch_add(u64::try_from(counted + 1 - count).unwrap_or(0), Relaxed);
                counted = count;
                let now = Instant::now();
                client.longest_ns.fetch_max((now - last_ack).as_nanos() as u64, Relaxed);
                last_ack = now;
                client.acks.fetch_add(1, Relaxed);
            }
            Ok(Value::Error(text)) if text.starts_with("UNKNOWN") => {
                client.unknown.fetch_add(1, Relaxed);
            }
            Ok(reply) => {
                client.errors.fetch_add(1, Relaxed);
                first_error.get_or_insert_with(|| format!("{reply:?}"));
                sleep(Duration::from_millis(1));
            }
            Err(_) => {
                client.broken.fetch_add(1, Relaxed);
                conn = None;
            }
        }
    }
    first_error
}

/// Kills the leader `kills` times under load. The second result covers the restarts of the killed members.
pub fn kill_leader(cluster: &mut Cluster, clients: usize, kills: usize) -> (Gaps, Gaps) {
    let (mut killed, mut returned) = (Gaps::default(), Gaps::default());
    let writers = Writers::start(clients, &cluster.addrs(), Route::Direct);
    for number in 1..=kills {
        sleep(Duration::from_millis(700));
        let leader = cluster.leader();
        let before = writers.begin_window();
        cluster.members[leader].kill();
        killed.longest.push(writers.end_window(&before));
        let before = writers.begin_window();
        cluster.members[leader].start();
        cluster.wait_healthy();
        returned.longest.push(writers.end_window(&before));
        let (gap, back) = (killed.longest[number - 1], returned.longest[number - 1]);
        println!("  kill {number}/{kills}: longest gap {gap:.0?}; while it came back {back:.0?}");
    }
    writers.stop(&mut killed);
    (killed, returned)
}

/// Hands leadership over `times` times under load.
pub fn hand_over(cluster: &Cluster, clients: usize, times: usize) -> io::Result<Gaps> {
    let mut gaps = Gaps::default();
    let writers = Writers::start(clients, &cluster.addrs(), Route::Direct);
    for number in 1..=times {
        sleep(Duration::from_millis(500));
        let leader = cluster.leader();
        let before = writers.begin_window();
        let answer = http::post(cluster.members[leader].admin, "/v1/leader", &json!({ "to": null }))?;
        assert!(answer.is_ok(), "hand-over refused: {} {}", answer.status, answer.body);
        gaps.longest.push(writers.end_window(&before));
        println!("  hand-over {number}/{times}: longest gap {:.1?}", gaps.longest[number - 1]);
    }
    writers.stop(&mut gaps);
    Ok(gaps)
}
