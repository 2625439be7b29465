//! The resident peak of a member with flash, through a load, overwrites, reads, a backup, a restart and a snapshot.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use quorate_testkit::process::cpu_time_of;
use quorate_testkit::{Cluster, Conn, Value, wait_for};

use crate::flash::{LONG, proc_field, start_member};
use crate::load::{self, Keys, Mix, Plan, Wait};
use crate::options::Options;

/// The size of each list and stream at the end.
const SEQUENCE_BYTES: u64 = 4 << 20;
/// Each overwrite loads its key, so small values would take most of an hour without this limit for each megabyte of
/// data.
const OVERWRITES_PER_MB: u64 = 1000;
/// Cleaning has caught up when the directory has not shrunk for this long.
const CALM: Duration = Duration::from_secs(12);

/// A kind of data.
struct Shape {
    name: &'static str,
    /// What a write adds to the data, and `--ram` as a percentage of the data.
    bytes: u64,
    ram_percent: u64,
    write: Mix,
    /// `None` for lists and streams, which grow in both phases of writes, and are read whole.
    read: Option<&'static str>,
}

fn shapes() -> [Shape; 4] {
    let fields = String::from_iter((0..20).map(|field| format!(" field{field:02} @40")));
    let keys = |name, bytes, ram_percent, write, read| Shape {
        name,
        bytes,
        ram_percent,
        write: Mix::only(write),
        read: Some(read),
    };
    let growth = Mix { first: "RPUSH list:# @1000", second: "XADD stream:# * f @1000", first_percent: 50 };
    [
        keys("values of 1 KB", 1096, 20, "SET key:# @1024", "GET key:#"),
        keys("hashes of 20 fields", 1060, 20, format!("HSET key:#{fields}").leak(), "HGET key:# field07"),
        keys("values of 100 bytes", 172, 40, "SET key:# @100", "GET key:#"),
        Shape { name: "lists and streams of 4 MB", bytes: 1010, ram_percent: 20, write: growth, read: None },
    ]
}

/// One member with its data.
struct Run<'a> {
    options: &'a Options,
    shape: &'a Shape,
    cluster: Cluster,
    /// The highest resident peak of any of its processes, in MB.
    peak_mb: u64,
    seconds: Vec<String>,
}

fn megabytes_of(path: &Path) -> u64 {
    fn bytes(path: &Path) -> u64 {
        let inside = fs::read_dir(path).into_iter().flatten().flatten().filter(|entry| entry.file_name() != "wal");
        inside.map(|entry| bytes(&entry.path())).sum::<u64>() + fs::metadata(path).map_or(0, |found| found.len())
    }
    bytes(path) >> 20
}

impl Run<'_> {
    fn pid(&mut self, member: usize) -> u32 {
        self.cluster.members[member].process().pid()
    }

    fn conn(&self) -> Result<Conn> {
        Ok(Conn::open_with(self.cluster.members[0].client, LONG)?)
    }

    fn phase(&mut self, name: &str, work: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let begun = Instant::now();
        work(self)?;
        let seconds = begun.elapsed().as_secs_f64();
        self.seconds.push(format!("{seconds:.1}"));

        for member in 0..self.cluster.members.len() {
            let peak_mb = proc_field(self.pid(member), "status", "VmHWM:")? >> 10;
            eprintln!("{}: {name} takes {seconds:.1} s; the peak of member {member} is {peak_mb} MB", self.shape.name);
            self.peak_mb = self.peak_mb.max(peak_mb);
        }
        Ok(())
    }

    fn writes(&self) -> u64 {
        (self.options.flash_mb << 20) / self.shape.bytes
    }

    /// The number of lists, and that of streams.
    fn sequences(&self) -> u64 {
        (self.options.flash_mb << 20) / SEQUENCE_BYTES / 2
    }

    fn send(&self, mix: Mix, keys: Keys) -> Result<()> {
        let plan = Plan { clients: 16, pipeline: 64, mix, wait: Wait::No, keys };
        load::run(self.cluster.members[0].client, plan, Duration::ZERO, Duration::ZERO)?.checked().map(drop)
    }

    fn write(&mut self, keys: u64) -> Result<()> {
        let keys =
            if self.shape.read.is_some() { Keys::Each(keys) } else { Keys::Cycle(self.sequences(), self.writes() / 2) };
        self.send(self.shape.write, keys)
    }

    /// Reads a little more than fits into memory.
    fn read(&mut self) -> Result<()> {
        if let Some(read) = self.shape.read {
            return self
                .send(Mix::only(read), Keys::Sample(self.writes(), self.writes() * self.shape.ram_percent / 100));
        }
        let mut conn = self.conn()?;
        for line in (0..self.sequences() / 2)
            .flat_map(|key| [format!("LRANGE list:{key:012} 0 -1"), format!("XRANGE stream:{key:012} - +")])
        {
            ensure!(conn.cmd(&line)?.items().len() > 1000, "{line} returns too little");
        }
        Ok(())
    }

    fn save(&mut self) -> Result<()> {
        // A checkpoint that is still running rejects this one.
        let mut conn = self.conn()?;
        wait_for(LONG, || (conn.cmd("SAVE").ok()? == Value::ok()).then_some(())).context("no checkpoint")
    }

    /// The size of the directory without the log, once that has stopped falling.
    fn settled_mb(&self) -> u64 {
        let mut last = u64::MAX;
        loop {
            let now = megabytes_of(&self.cluster.members[0].dir);
            if std::mem::replace(&mut last, now) == now {
                return now;
            }
            sleep(CALM);
        }
    }

    fn back_up(&mut self) -> Result<()> {
        let (file, mut command) = (self.cluster.root().join("backup"), Command::new(&self.options.binary));
        let output =
            command.arg("backup").arg(&file).args(["--admin", &self.cluster.members[0].admin_url()]).output()?;
        ensure!(output.status.success(), "the backup has failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(fs::remove_file(file)?)
    }

    fn restart(&mut self) -> Result<()> {
        let keys = self.conn()?.cmd("DBSIZE")?.as_int();
        self.cluster.members[0].kill();
        self.cluster.members[0].start();
        let size = || self.conn().ok()?.cmd("DBSIZE").ok()?.as_int();
        ensure!(wait_for(LONG, size) == keys, "the member has not loaded its keys");
        Ok(())
    }

    fn add_member(&mut self) -> Result<()> {
        let at = self.cluster.add_member();
        self.cluster.members[at].start();
        let applied = |at: usize| self.cluster.members[at].status()?["applied"].as_u64();
        let wanted = applied(0);
        wait_for(LONG, || (applied(at) >= wanted).then_some(())).context("the new member has not caught up")
    }
}

fn row(options: &Options, shape: &Shape) -> Result<String> {
    let (data_mb, ram_mb) = (options.flash_mb, options.flash_mb * shape.ram_percent / 100);
    let mut run = Run { options, shape, cluster: start_member(options, ram_mb), peak_mb: 0, seconds: Vec::new() };
    let overwrites = run.writes().min(OVERWRITES_PER_MB * data_mb);
    run.phase("the load", |run| run.write(run.writes()))?;
    run.phase("overwriting", |run| run.write(overwrites))?;
    run.phase("a checkpoint", Run::save)?;
    let (disk_mb, sent_mb) =
        (run.settled_mb(), if shape.read.is_some() { data_mb + ((overwrites * shape.bytes) >> 20) } else { data_mb });
    // `write_bytes` would count a whole large page of the page cache for each small write to the log.
    let written = (proc_field(run.pid(0), "io", "wchar:")? >> 20) as f64 / sent_mb as f64;

    run.phase("reading", Run::read)?;
    run.phase("a backup", Run::back_up)?;
    run.phase("a restart", Run::restart)?;
    let restart = cpu_time_of(run.pid(0)).context("the member has ended")?.as_secs_f64();
    run.phase("a snapshot", Run::add_member)?;

    let (name, peak_mb, most_mb) = (shape.name, run.peak_mb, ram_mb * 13 / 10 + 100);
    let (disk, seconds) = (disk_mb as f64 / data_mb as f64, run.seconds.join(", "));
    Ok(format!("| {name} | {ram_mb} | {peak_mb} | {most_mb} | {disk:.2} | {written:.1} | {restart:.1} | {seconds} |\n"))
}

pub fn measure(options: &Options) -> Result<String> {
    let mut out = format!(
        "\n| flash: {} MB of data | `--ram`, MB | peak, MB | target | disk / data | bytes written / byte | restart, CPU s | seconds: load, \
         overwrite, checkpoint, read, backup, restart, snapshot |\n|---|---:|---:|---:|---:|---:|---:|---|\n",
        options.flash_mb
    );
    let is_wanted =
        |shape: &&Shape| options.workload.is_empty() || options.workload.iter().any(|name| shape.name.contains(name));
    for shape in shapes().iter().filter(is_wanted) {
        let row = row(options, shape)?;
        eprint!("{row}");
        out += &row;
    }
    Ok(out)
}
