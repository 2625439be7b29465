//! Measures the throughput of one member whose data is five times its `--ram`, beside Kvrocks. `flash_peak.rs` has its
//! memory.
//!
//! Both sides get the same memory for their caches. A thread keeps their files out of the page cache.

use crate::load::{self, GET, Keys, Mix, Outcome, Plan, Wait};
use crate::options::Options;
use anyhow::{Context, Result};
use quorate_testkit::ports::PortBlock;
use quorate_testkit::process::Process;
use quorate_testkit::{Cluster, ClusterOptions, Conn, TIMEOUT, http, wait_for, wait_until};
use rustix::fs::{Advice, OFlags, fadvise};
use serde_json::json;
use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread::scope;
use std::time::{Duration, Instant};

/// About what a key costs in memory besides its value.
const KEY_BYTES: u64 = 64;
const VALUE_BYTES: u64 = 500;
/// A uniform GET that reads less from the disk has used a cache that the run should lack.
const LEAST_READ_BYTES: u64 = 2048;
pub const LONG: Duration = Duration::from_secs(3600);

/// A server with its keys.
#[derive(Clone, Copy)]
struct Target<'a> {
    options: &'a Options,
    addr: SocketAddr,
    pid: u32,
    keys: u64,
    set: Mix,
}

/// The GETs per second of one side.
struct Reads {
    skewed: f64,
    uniform: f64,
}

impl<'a> Target<'a> {
    fn new(options: &'a Options, addr: SocketAddr, pid: u32) -> Self {
        let set = Mix::only(format!("SET key:# @{VALUE_BYTES}").leak());
        Self { options, addr, pid, keys: (options.flash_mb << 20) / (VALUE_BYTES + KEY_BYTES), set }
    }

    fn fill(&self, keys: u64) -> Result<Outcome> {
        load::fill(self.addr, self.set.first, keys)?.checked()
    }

    fn run(&self, clients: usize, mix: Mix, keys: Keys) -> Result<Outcome> {
        let length = Duration::from_secs_f64(self.options.seconds * f64::from(self.options.rounds));
        load::run(self.addr, Plan { clients, pipeline: 1, mix, wait: Wait::No, keys }, length / 2, length)?.checked()
    }

    /// Reads the hot twentieth of the keys into the cache, and returns their number.
    fn warm(&self) -> Result<u64> {
        load::fill(self.addr, GET.first, self.keys / 20)?.checked()?;
        Ok(self.keys / 20)
    }

    fn reads(&self, side: &str, out: &mut String) -> Result<Reads> {
        self.warm()?;
        let skewed = self.run(50, GET, Keys::Skewed(self.keys))?.per_second();
        let before = proc_field(self.pid, "io", "read_bytes:")?;
        let uniform = self.run(50, GET, Keys::Random(self.keys))?;
        let read = (proc_field(self.pid, "io", "read_bytes:")? - before) / uniform.requests_with_warm.max(1);
        let (measure, least) = (format!("{side}: bytes read from disk per uniform GET"), LEAST_READ_BYTES as f64);
        row(out, &measure, read as f64, least, "the least of a valid run", "≥ 1");
        Ok(Reads { skewed, uniform: uniform.per_second() })
    }
}

/// A number in `/proc/PID/FILE`.
pub fn proc_field(pid: u32, file: &str, name: &str) -> Result<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}"))?;
    let field = text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok());
    field.with_context(|| format!("/proc/PID/{file} lacks {name}"))
}

fn row(out: &mut String, measure: &str, value: f64, base: f64, base_name: &str, target: &str) {
    let row = format!("| {measure} | {value:.2} | {base:.2} ({base_name}) | {:.2} | {target} |\n", value / base);
    eprint!("{row}");
    *out += &row;
}

fn drop_pages(dir: &Path) {
    for path in fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            drop_pages(&path);
        } else if let Ok(file) = File::open(&path) {
            let _ = fadvise(&file, 0, None, Advice::DontNeed);
        }
    }
}

/// Runs `work` while the files of a directory leave the page cache every 100 ms.
fn without_page_cache<T>(dir: &Path, work: impl FnOnce() -> T) -> T {
    scope(|scope| {
        let (_running, ended) = channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout) {
                drop_pages(dir);
            }
        });
        work()
    })
}

/// Direct random reads of 8 KB per second, with as many threads as a member has for flash.
fn disk_rate(options: &Options) -> Result<f64> {
    const READ: usize = 8192;
    const TIME: Duration = Duration::from_secs(2);
    let mut file = tempfile::NamedTempFile::new()?;
    let (megabytes, piece) = (options.flash_mb.min(1024), vec![1_u8; 1 << 20]);
    (0..megabytes).try_for_each(|_| file.write_all(&piece))?;
    file.as_file().sync_all()?;
    let direct = OpenOptions::new().read(true).custom_flags(OFlags::DIRECT.bits() as i32).open(file.path());
    let direct = direct.context("the temporary directory must be on a disk: set TMPDIR")?;
    let read = || {
        let (mut buffer, begun, mut reads) = (vec![0_u8; 2 * READ], Instant::now(), 0_u64);
        let start = buffer.as_ptr().align_offset(READ);
        while begun.elapsed() < TIME {
            let offset = rand::random::<u64>() % (megabytes << 20) / READ as u64 * READ as u64;
            direct.read_exact_at(&mut buffer[start..start + READ], offset).expect("a direct read");
            reads += 1;
        }
        reads
    };
    let reads: u64 =
        scope(|scope| [(); 32].map(|()| scope.spawn(read)).map(|thread| thread.join().unwrap()).iter().sum());
    Ok(reads as f64 / TIME.as_secs_f64())
}

/// Starts one member with this `--ram`.
pub fn start_member(options: &Options, ram_mb: u64) -> Cluster {
    let args = format!("--write-timeout 60s --flash-max-bytes {}mb", 2 * options.flash_mb);
    let cluster = Cluster::start(ClusterOptions::new(&options.binary).full_size().members(1).args(&args));
    let (admin, body) = (cluster.members[0].admin, json!({ "ram": ram_mb << 20 }));
    let set = || http::request(admin, "PATCH", "/v1/tenants/default", Some(&body), &[], TIMEOUT).ok();
    wait_until("the member accepts the RAM", || set().filter(http::Answer::is_ok));
    cluster
}

fn start(options: &Options, ram_mb: u64) -> (Cluster, Target<'_>) {
    let mut cluster = start_member(options, ram_mb);
    let target = Target::new(options, cluster.members[0].client, cluster.members[0].process().pid());
    (cluster, target)
}

fn throughput(ours: &Target<'_>, out: &mut String) -> Result<Reads> {
    let hot = Keys::Random(ours.keys / 20);
    let disk = disk_rate(ours.options)?;
    let (_plain_member, plain) = start(ours.options, 0);
    plain.fill(ours.warm()?)?;
    for (name, mix, target) in [("GET", GET, "≥ 0.9"), ("SET", ours.set, "≥ 0.8")] {
        let (tiered, base) = (ours.run(50, mix, hot)?.per_second(), plain.run(50, mix, hot)?.per_second());
        row(out, &format!("{name}s of cached keys per second"), tiered, base, "no flash", target);
    }
    let alone = ours.run(10, GET, hot)?.percentile_ms(99.0);
    let beside = scope(|scope| {
        let cold = scope.spawn(|| ours.run(10, GET, Keys::Random(ours.keys)));
        ours.run(10, GET, hot).and_then(|outcome| cold.join().unwrap().map(|_| outcome))
    })?;
    row(out, "p99 ms of cached GETs beside cold ones", beside.percentile_ms(99.0), alone, "alone", "≤ 1.5");
    let reads = ours.reads("Quorate", out)?;
    row(out, "uniform GETs per second", reads.uniform, disk, "the disk's reads", "≥ 0.6");
    row(
        out,
        "uniform SETs per second",
        ours.run(50, ours.set, Keys::Random(ours.keys))?.per_second(),
        disk,
        "the disk's reads",
        "≥ 0.2",
    );
    Ok(reads)
}

fn kvrocks(options: &Options, out: &mut String) -> Result<Reads> {
    let (dir, mut ports) = (tempfile::tempdir()?, PortBlock::take());
    let (addr, file) = (SocketAddr::from(([127, 0, 0, 1], ports.next_port())), dir.path().join("kvrocks.conf"));
    let lines = [
        format!("bind 127.0.0.1\nport {}\ndir {}", addr.port(), dir.path().display()),
        format!("rocksdb.block_cache_size {}", options.flash_mb / 5),
        // All values are equal, so compression would let the cache hold everything.
        "rocksdb.compression no\n".to_owned(),
    ];
    fs::write(&file, lines.join("\n"))?;
    let process = Process::spawn(&options.kvrocks, &[Path::new("-c"), file.as_path()], &dir.path().join("output"));
    let process = process.context("cannot start Kvrocks: install it from conda-forge, or pass --side ours")?;
    wait_until("Kvrocks answers", || Conn::open(addr).ok()?.cmd("PING").ok());
    let peer = Target::new(options, addr, process.pid());
    without_page_cache(dir.path(), || -> Result<Reads> {
        peer.fill(peer.keys)?;
        // Reads should meet neither the write buffers nor a running compaction.
        let mut conn = Conn::open(addr)?;
        conn.cmd("COMPACT")?;
        wait_for(LONG, || (conn.info("rocksdb", "is_compacting") == "no").then_some(())).context("no compaction")?;
        let reads = peer.reads("Kvrocks", out)?;
        let resident = proc_field(peer.pid, "status", "VmRSS:")? as f64 / 1024.0;
        row(out, "Kvrocks: resident MB", resident, (options.flash_mb / 5) as f64, "its cache", "");
        Ok(reads)
    })
}

pub fn measure(options: &Options) -> Result<String> {
    let (data_mb, ram_mb) = (options.flash_mb, options.flash_mb / 5);
    let mut out =
        format!("\n| flash: {data_mb} MB of data, `--ram {ram_mb}mb` | result | relative to | ratio | target |\n");
    out += "|---|---:|---:|---:|---:|\n";
    let (cluster, ours) = start(options, ram_mb);
    let reads = without_page_cache(cluster.root(), || ours.fill(ours.keys).and_then(|_| throughput(&ours, &mut out)))?;
    drop(cluster);
    if options.side.is_none() {
        let peer = kvrocks(options, &mut out)?;
        row(&mut out, "GETs per second, 95 % on 5 % of the keys", reads.skewed, peer.skewed, "Kvrocks", "≥ 1.0");
        row(&mut out, "uniform GETs per second", reads.uniform, peer.uniform, "Kvrocks", "≥ 0.7");
    }
    Ok(out)
}
