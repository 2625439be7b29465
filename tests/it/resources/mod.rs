//! No buffer evicts a key below the floor, and no tenant stops a member or fails a neighbour.

mod bulk;
mod catch_up;
mod copies;
mod crowds;
mod eviction;
mod flash;
mod floor;
mod gaps;
mod greed;
mod limit;
mod memory;
mod scripts;
mod sites;
mod spills;
mod transactions;

use std::ops::Range;
use std::sync::LazyLock;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use quorate_testkit::figures::peak;
use quorate_testkit::replies::ok;
use quorate_testkit::resp::encode_into;
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Conn, Member, Value, wait_until};

const MB: u64 = 1 << 20;
/// The settings of a member whose `default` is a cache.
const CACHE: &str = "--maxmemory 64mb --maxmemory-policy allkeys-lru --appendfsync no --enable-debug-command yes";
/// This many megabytes overfill it.
const OVERFULL: u64 = 72;
/// A larger cache in the smallest container that suits it. A second copy of its data does not fit.
const TIGHT_CACHE: &str = "--maxmemory 300mb --memory-limit 525mb --maxmemory-policy allkeys-lru --appendfsync no";
/// This many megabytes overfill it.
const TIGHT_OVERFULL: u64 = 320;
/// 10 KB that exports cannot compress.
static VALUE: LazyLock<String> = LazyLock::new(|| {
    let numbers = std::iter::successors(Some(1_u64), |last| Some(last.wrapping_mul(6_364_136_223_846_793_005)));
    numbers.take(10_000).map(|number| char::from(b'0' + (number >> 58) as u8)).collect()
});

fn figure(conn: &mut Conn, name: &str) -> u64 {
    conn.info("all", name).parse().unwrap()
}

/// This much of the mapped program counts. The builds of tests map over 40 MB, for which the kernel would kill no
/// process.
const PROGRAM_BYTES: u64 = 20 * MB;

fn mapped_file_bytes(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssFile:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}

/// The most resident memory that a member has had, with as much of the program as a release has.
fn resident_peak(conn: &mut Conn) -> u64 {
    let pid = figure(conn, "process_id") as u32;
    peak(pid) - mapped_file_bytes(pid).saturating_sub(PROGRAM_BYTES)
}

#[track_caller]
fn assert_peak_below_limit(conn: &mut Conn) {
    let peak = resident_peak(conn);
    let limit = figure(conn, "memory_limit");
    eprintln!("the peak is {} MB, and the limit {} MB", peak / MB, limit / MB);
    assert!(peak < limit);
}

fn keys(conn: &mut Conn) -> u64 {
    conn.cmd("DBSIZE").unwrap().as_int().unwrap().cast_unsigned()
}

/// Writes 100 keys, which take about a megabyte, and returns the first error.
fn try_write(conn: &mut Conn, prefix: &str) -> Result<(), String> {
    let mut bytes = Vec::new();
    (0..100).for_each(|n| encode_into(&["SET", &format!("{prefix}:{n}"), &VALUE], &mut bytes));
    conn.send_bytes(&bytes).unwrap();

    let replies = Vec::from_iter((0..100).map(|_| conn.read().unwrap()));
    replies.iter().find(|reply| **reply != Value::ok()).map_or(Ok(()), |reply| Err(format!("{reply:?}")))
}

/// Writes a megabyte for each number.
#[track_caller]
fn write(conn: &mut Conn, prefix: &str, megabytes: Range<u64>) {
    megabytes.for_each(|n| try_write(conn, &format!("{prefix}{n}")).unwrap());
}

/// Fills the cache, and returns the number of keys that fit while the member is busy.
fn fill_cache(member: &Member, prefix: &str) -> u64 {
    let mut conn = member.conn();
    write(&mut conn, prefix, 0..OVERFULL);
    member.wait_settled();

    let limit = figure(&mut conn, "maxmemory");
    let used = figure(&mut conn, "used_memory");
    assert!(figure(&mut conn, "evicted_keys") > 0);
    assert!(used <= limit, "{used} of {limit}");

    // The overhead has room for an open checkpoint store. An idle member lends that to the cache, and a busy one takes
    // it back.
    let lent_bytes = figure(&mut conn, "mem_account_data").saturating_sub(limit);
    keys(&mut conn) - lent_bytes / VALUE.len() as u64
}

/// A script that writes a value of 1 MB this many times.
fn rewrite(conn: &mut Conn, times: usize) -> Value {
    let script = "local v = string.rep('x', 1e6) for i = 1, ARGV[1] do redis.call('set', KEYS[1], v) end return 1";
    conn.call(&["EVAL", script, "1", "large", &times.to_string()]).unwrap()
}

/// The id of the change log, and the offset with which a replica would continue now.
fn end_of_change_log(conn: &mut Conn) -> (String, String) {
    (conn.info("replication", "change_log_id"), (figure(conn, "change_log_offset") + 1).to_string())
}

/// The extremes that a member has shown during some work.
#[derive(Debug)]
struct Extremes {
    /// Of `default`.
    least_keys: u64,
    unexplained: u64,
    allocated: u64,
    threads: u64,
}

impl Extremes {
    fn sample(&mut self, conn: &mut Conn) {
        // It fails while a link loads.
        if let Some(keys) = conn.cmd("DBSIZE").unwrap().as_int() {
            self.least_keys = self.least_keys.min(keys.cast_unsigned());
        }

        let info = conn.cmd("INFO memory server").unwrap().as_text().unwrap();
        let field = |name: &str| -> u64 {
            info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok()).expect(name)
        };
        self.unexplained = self.unexplained.max(field("mem_unexplained"));
        self.allocated = self.allocated.max(field("allocator_allocated"));
        let threads = std::fs::read_dir(format!("/proc/{}/task", field("process_id"))).map_or(0, Iterator::count);
        self.threads = self.threads.max(threads as u64);
    }

    #[track_caller]
    fn assert_floor(&self, idle_keys: u64) {
        assert!(self.least_keys >= idle_keys * 3 / 4, "{idle_keys} keys fit, but: {self:?}");
    }

    /// The margin allows for a megabyte of other tenants' new data, and for the steps of eviction.
    #[track_caller]
    fn assert_nothing_evicted(&self, idle_keys: u64) {
        assert!(self.least_keys >= idle_keys - 200, "{idle_keys} keys fit, but: {self:?}");
    }
}

/// Samples a member, and writes as its tenant `neighbour`, which must get no error.
struct Watch {
    cache: Conn,
    neighbour: Conn,
}

impl Watch {
    fn new(member: &Member) -> Self {
        create(member, "neighbour");
        Self { cache: member.conn(), neighbour: log_in(member, "neighbour") }
    }

    fn during(&mut self, work: impl FnOnce()) -> Extremes {
        std::thread::scope(|scope| {
            let (running, ended) = mpsc::channel::<()>();
            let sampler = scope.spawn(move || {
                let mut extremes = Extremes { least_keys: u64::MAX, unexplained: 0, allocated: 0, threads: 0 };
                loop {
                    let is_last = ended.recv_timeout(Duration::from_millis(10)) != Err(RecvTimeoutError::Timeout);
                    extremes.sample(&mut self.cache);
                    ok(&mut self.neighbour, "SET key value");
                    if is_last {
                        return extremes;
                    }
                }
            });

            work();
            drop(running);
            sampler.join().unwrap()
        })
    }
}

fn wait_metric(member: &Member, name: &str, holds: impl Fn(f64) -> bool) {
    wait_until(name, || {
        let page = member.ask("/metrics").ok()?.body;
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())?;
        holds(value).then_some(())
    });
}
