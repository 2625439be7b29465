//! What one tenant's worst requests cost its neighbour, and how much memory the members need for them.
//!
//! Each row gets a new cluster. Both tenants use its first member.

use std::fmt::Write;
use std::iter::repeat_n;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use quorate_testkit::resp::encode;
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, http, wait_until};
use serde_json::json;

use crate::options::Options;

const MB: usize = 1 << 20;
/// The pause between two requests of the neighbour.
const PACE: Duration = Duration::from_millis(1);
/// Time for the leaders of new tenants to settle.
const SETTLE: Duration = Duration::from_secs(1);
const UNLIMITED: usize = usize::MAX;
/// The only row that needs more than a quota of 10 MB, on members with a `maxmemory` of 200 MB.
const LARGE_VALUE: &str = "SET of 60 MB";

/// A name, the maximum number of repetitions, and what the greedy tenant does in the repetition with this number.
type Row = (&'static str, usize, fn(&mut Greedy, usize));

const ROWS: &[Row] = &[
    ("nothing", 0, |_, _| {}),
    ("scripts that delete, and then write 50 MB", 20, |greedy, n| greedy.fill("redis.call('del', 'none')", n)),
    ("scripts with `allow-oom` that write 50 MB", 20, |greedy, n| greedy.fill("#!lua flags=allow-oom\n", n)),
    ("RENAME to names of 1 MB", 300, |greedy, n| {
        if n == 0 {
            greedy.call(&["EVAL", "for i = 0, 299 do redis.call('set', i, 1) end", "0"]);
        }
        greedy.call(&["RENAME", &n.to_string(), &long(n)]);
    }),
    ("SETBIT at 2 billion, and BITOP NOT", 1, |greedy, _| {
        greedy.call(&["SETBIT", "a", "2000000000", "1"]);
        greedy.call(&["BITOP", "NOT", "b", "a"]);
    }),
    ("idempotency records of 1 MB, as five users", 300, |greedy, n| {
        if n == 0 {
            greedy.call(&["CONFIG", "SET", "idempotency-reply-limit", "1mb", "idempotency-ttl", "100000000"]);
        }
        if n % 60 == 0 {
            greedy.become_user(&format!("u{n}"), &["~*".to_owned()]);
        }
        greedy.call(&["CLIENT", "IDEMPOTENCY-KEY", &n.to_string()]);
        greedy.call(&["EVAL", "return string.rep('x', 1e6)", "0"]);
    }),
    ("scripts of 1 MB", 300, |greedy, n| greedy.call(&["SCRIPT", "LOAD", &format!("--{}", long(n))])),
    ("users with a pattern of 1 MB", 300, |greedy, n| {
        greedy.call(&["ACL", "SETUSER", &format!("u{n}"), &format!("~{}", long(n))]);
    }),
    ("a long slow log", UNLIMITED, |greedy, n| {
        if n == 0 {
            greedy.call(&["CONFIG", "SET", "slowlog-max-len", "100000000"]);
            greedy.call(&["CONFIG", "SET", "slowlog-log-slower-than", "0"]);
        }
        greedy.pipeline(&encode(&command("MGET", repeat_n("x".repeat(128), 31))), 100);
    }),
    ("SUBSCRIBE to names of 1 MB", 300, |greedy, n| greedy.call(&["SUBSCRIBE", &long(n)])),
    ("BLPOP of names of 1 MB", 300, |greedy, n| greedy.abandon(&encode(&["BLPOP", &long(n), "0"]))),
    ("replies that nobody reads", 300, |greedy, n| {
        if n == 0 {
            greedy.call(&["SET", "key", &"x".repeat(50_000)]);
        }
        greedy.abandon(&encode(&["GET", "key"]).repeat(400));
    }),
    ("CLIENT NO-EVICT ON, and an open MULTI", 300, |greedy, n| {
        let commands = [encode(&["CLIENT", "NO-EVICT", "ON"]), encode(&["MULTI"]), encode(&["SET", "key", &long(n)])];
        greedy.abandon(&commands.concat());
    }),
    ("MGET of 20,000 keys, as a user with 5,000 patterns", UNLIMITED, |greedy, n| {
        if n == 0 {
            greedy.become_user("picky", &(0..5000).map(|n| format!("~*:{n}")).collect::<Vec<_>>());
        }
        greedy.call(&command("MGET", (0..20_000).map(|n| format!("{n}:4999"))));
    }),
    ("CONFIG GET with 100,000 patterns", UNLIMITED, |greedy, _| {
        greedy.call(&command("CONFIG GET", (0..100_000).map(|n| format!("*{n}*"))));
    }),
    (LARGE_VALUE, 1, |greedy, _| greedy.set(60)),
    ("SET of 400 MB", 1, |greedy, _| greedy.set(400)),
    ("`redis.log` of 1 MB", 50, |greedy, _| {
        greedy.call(&["EVAL", "redis.log(redis.LOG_WARNING, string.rep('x', 1e6))", "0"]);
    }),
    ("pipelines of 10,000 SET", UNLIMITED, |greedy, _| greedy.pipeline(&encode(&["SET", "key", "value"]), 10_000)),
    ("SETs of 1 MB from 16 clients", UNLIMITED, |greedy, _| greedy.flood(&["SET", "key", &long(0)])),
    ("busy scripts from 16 clients", UNLIMITED, |greedy, _| {
        greedy.flood(&["EVAL", "for i = 1, 3e6 do end return redis.call('incr', 'n')", "0"]);
    }),
];

fn long(number: usize) -> String {
    number.to_string() + &"x".repeat(MB)
}

fn command(name: &str, args: impl Iterator<Item = String>) -> Vec<String> {
    name.split(' ').map(str::to_owned).chain(args).collect()
}

/// If the tenant is at its limit, the member may close the connection at once.
fn log_in(addr: SocketAddr, tenant: &str) -> Conn {
    let mut conn = Conn::open(addr).expect("the member runs");
    let _ = conn.cmd(&format!("AUTH {tenant}.default secret"));
    conn
}

/// The clients of the greedy tenant.
struct Greedy {
    addr: SocketAddr,
    conn: Conn,
    abandoned: Vec<Conn>,
    /// The first word of the first error.
    refusal: Option<String>,
}

impl Greedy {
    fn read(&mut self, replies: usize) {
        for _ in 0..replies {
            let Ok(reply) = self.conn.read() else {
                self.refusal.get_or_insert_with(|| "disconnected".to_owned());
                self.conn = log_in(self.addr, "greedy");
                return;
            };
            if let Some(error) = reply.error() {
                self.refusal.get_or_insert_with(|| format!("`-{}`", error.split(' ').next().unwrap_or_default()));
            }
        }
    }

    fn pipeline(&mut self, request: &[u8], times: usize) {
        let _ = self.conn.send_bytes(&request.repeat(times));
        self.read(times);
    }

    fn call<A: AsRef<[u8]>>(&mut self, words: &[A]) {
        let _ = self.conn.send(words);
        self.read(1);
    }

    /// Sends requests on a new connection, which stays open and never reads.
    fn abandon(&mut self, requests: &[u8]) {
        let mut conn = log_in(self.addr, "greedy");
        let _ = conn.send_bytes(requests);
        self.abandoned.push(conn);
    }

    /// Sends a command ten times from each of 16 clients.
    fn flood(&mut self, words: &[&str]) {
        let (addr, request) = (self.addr, encode(words));
        let client = || {
            let mut own = Greedy { addr, conn: log_in(addr, "greedy"), abandoned: Vec::new(), refusal: None };
            (0..10).for_each(|_| own.pipeline(&request, 1));
            own.refusal
        };

        scope(|scope| {
            for client in Vec::from_iter((0..16).map(|_| scope.spawn(client))) {
                self.refusal = self.refusal.take().or(client.join().expect("no client panics"));
            }
        });
    }

    fn fill(&mut self, first_line: &str, number: usize) {
        let write = "for i = 1, 50 do redis.call('set', ARGV[1] .. ':' .. i, string.rep('x', 1e6)) end";
        self.call(&["EVAL", &format!("{first_line} {write}"), "0", &number.to_string()]);
    }

    fn become_user(&mut self, name: &str, patterns: &[String]) {
        self.call(&command(&format!("ACL SETUSER {name} on nopass +@all"), patterns.iter().cloned()));
        self.call(&["AUTH", &format!("greedy.{name}"), "any"]);
    }

    /// Sends the value in pieces, so that this process does not take the neighbour's time to copy it.
    fn set(&mut self, megabytes: usize) {
        let (head, piece) = (format!("*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n${}\r\n", megabytes * MB), vec![b'x'; MB]);
        let mut pieces = [head.as_bytes()].into_iter().chain(repeat_n(&piece[..], megabytes)).chain([&b"\r\n"[..]]);
        let _ = pieces.try_for_each(|piece| self.conn.send_bytes(piece));
        self.read(1);
    }
}

/// Alternates SET and GET. Returns the sorted waits, and the number of errors.
fn be_neighbour(mut conn: Conn, is_done: &AtomicBool) -> (Vec<Duration>, usize) {
    let (mut waits, mut errors) = (Vec::new(), 0);
    for words in [&["SET", "key", "value"][..], &["GET", "key"][..]].into_iter().cycle() {
        let began = Instant::now();
        errors += usize::from(!conn.call(words).is_ok_and(|reply| reply.error().is_none()));
        waits.push(began.elapsed());
        if is_done.load(Relaxed) {
            break;
        }
        sleep(PACE);
    }
    waits.sort();
    (waits, errors)
}

/// The highest resident memory of a member so far, in MB.
fn peak_megabytes(member: &mut Member) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", member.process().pid()))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("a member has ended")?;
    Ok(line.trim_end_matches("kB").trim().parse::<u64>()? / 1024)
}

fn highest_peak(cluster: &mut Cluster) -> anyhow::Result<u64> {
    cluster.members.iter_mut().try_fold(0, |highest: u64, member| Ok(highest.max(peak_megabytes(member)?)))
}

fn measure_row(&(name, times, act): &Row, options: &Options) -> anyhow::Result<String> {
    let (quota, maxmemory) = if name == LARGE_VALUE { (256 * MB, "1gb") } else { (10 * MB, "200mb") };
    let args = format!("--maxmemory {maxmemory}");
    let mut cluster = Cluster::start(ClusterOptions::new(&options.binary).full_size().args(&args));
    let (addr, admin) = (cluster.members[0].client, cluster.members[0].admin);
    for tenant in ["greedy", "neighbour"] {
        let body = json!({ "name": tenant, "password": "secret", "maxmemory": quota });
        let create = || http::post(admin, "/v1/tenants", &body).ok().filter(|answer| !answer.body.contains("too_old"));
        let answer = wait_until("the group supports tenants", create);
        ensure!(answer.is_ok(), "{}", answer.body);
    }
    sleep(SETTLE);
    let mut greedy = Greedy { addr, conn: log_in(addr, "greedy"), abandoned: Vec::new(), refusal: None };
    let mut neighbour = log_in(addr, "neighbour");
    for conn in [&mut greedy.conn, &mut neighbour] {
        ensure!(conn.cmd("SET key value")? == Value::ok() && conn.info("all", "raft_tenant") != "default", "no login");
    }
    let (peak_before, logged_before) = (highest_peak(&mut cluster)?, cluster.members[0].output().len());
    let (is_done, end) = (AtomicBool::new(false), Instant::now() + Duration::from_secs_f64(3.0 * options.seconds));
    let (waits, errors) = scope(|scope| {
        let neighbour = scope.spawn(|| be_neighbour(neighbour, &is_done));
        let acted = scope.spawn(|| (0..times).take_while(|_| Instant::now() < end).for_each(|n| act(&mut greedy, n)));
        let outcome = acted.join();
        sleep(end.saturating_duration_since(Instant::now()));
        is_done.store(true, Relaxed);
        outcome.and(neighbour.join()).expect("no client panics")
    });
    let peak = highest_peak(&mut cluster)?;
    let [p99, longest] = [waits.len() * 99 / 100, waits.len() - 1].map(|at| waits[at].as_secs_f64() * 1e3);
    Ok(format!(
        "| {name} | {} | {p99:.1} ms | {longest:.0} ms | {errors} | {peak} MB (+{}) | {} KB |",
        greedy.refusal.as_deref().unwrap_or("no error"),
        peak.saturating_sub(peak_before),
        (cluster.members[0].output().len() - logged_before) / 1024,
    ))
}

/// Returns a table.
pub fn measure(options: &Options) -> anyhow::Result<String> {
    let mut out = "\n| a tenant sends | it gets | its neighbour's p99 | longest wait | errors | peak memory of a member | log |\n\
                   |---|---|---:|---:|---:|---:|---:|\n"
        .to_owned();
    let is_wanted = |name: &str| options.workload.is_empty() || options.workload.iter().any(|part| name.contains(part));
    for row in ROWS.iter().filter(|(name, ..)| is_wanted(name)) {
        let line = measure_row(row, options).context(row.0)?;
        println!("  {line}");
        let _ = writeln!(out, "{line}");
    }
    Ok(out)
}
