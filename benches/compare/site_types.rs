//! The memory of each type at a site, and how long the removal of a large key delays other writes.

use std::fmt::Write;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, http, wait_for};
use serde_json::json;

use crate::options::Options;

const ELEMENTS: u64 = 1_000_000;
const TOKEN: &str = "0123456789abcdef";
const PATIENCE: Duration = Duration::from_secs(600);
/// Each command runs once for each element. `#` is its number, `%` that divided by 100, and `@` 100 bytes.
const TYPES: [(&str, &str); 8] = [
    ("strings of 100 bytes", "SET key:# @"),
    ("counters", "INCR counter:#"),
    ("hashes of two fields", "HSET user:# name ann age 42"),
    ("sets of 100 integers", "SADD set:% #"),
    ("sorted sets of 100 members", "ZADD rank:% # user:#"),
    ("lists of 100 numbers", "RPUSH list:% #"),
    ("one list of numbers", "RPUSH list #"),
    ("one stream", "XADD stream * n #"),
];

/// Returns tables.
pub fn measure(options: &Options) -> anyhow::Result<String> {
    let mut out = "\n| data | bytes for each command: plain tenant | site | ratio |\n|---|---:|---:|---:|\n".to_owned();
    for (name, template) in TYPES {
        let (plain, site) = (memory(template, None, options)?, memory(template, Some("eu"), options)?);
        writeln!(out, "| {name} | {plain:.1} | {site:.1} | {:.2} |", site / plain)?;
        println!("  site-types: {name}");
    }
    Ok(out + "\nGoal: at most 4 × the memory.\n" + &large_keys(options)?)
}

fn start(options: &Options) -> Cluster {
    Cluster::start(ClusterOptions::new(&options.binary).full_size().members(1))
}

/// Creates a site, or joins the one at a member.
fn become_site(member: &Member, name: &str, via: Option<&Member>) -> anyhow::Result<()> {
    let path = if via.is_some() { "/v1/site/join" } else { "/v1/site" };
    let via = Vec::from_iter(via.map(|via| via.client));
    let answer = http::post(
        member.admin,
        path,
        &json!({ "name": name, "addresses": [member.client], "token": TOKEN, "via": via }),
    )?;
    ensure!(answer.is_ok(), "{}", answer.body);
    wait_for(PATIENCE, || member.ask("/v1/site").ok().filter(|answer| answer.json()["state"] == "active"))
        .context("no copy")?;
    Ok(())
}

fn fill(conn: &mut Conn, template: &str, count: u64) -> anyhow::Result<()> {
    const PIPELINE: u64 = 1000;
    let template = template.replace('@', &"x".repeat(100));
    for first in (0..count).step_by(PIPELINE as usize) {
        for number in first..first + PIPELINE {
            let line = template.replace('#', &number.to_string()).replace('%', &(number / 100).to_string());
            conn.send(&Vec::from_iter(line.split(' ')))?;
        }
        for _ in 0..PIPELINE {
            let reply = conn.read()?;
            ensure!(reply.error().is_none(), "{template}: {reply:?}");
        }
    }
    Ok(())
}

/// The growth of `used_memory` for each command, in a plain tenant or in a site with this name.
fn memory(template: &str, site: Option<&str>, options: &Options) -> anyhow::Result<f64> {
    let cluster = start(options);
    let (member, mut conn) = (&cluster.members[0], cluster.members[0].conn());
    site.map_or(Ok(()), |name| become_site(member, name, None))?;
    let used = || {
        sleep(Duration::from_secs(2));
        member.conn().info("memory", "used_memory").parse::<f64>()
    };

    // The caches of the log do not grow with the data, so they must be full beforehand.
    fill(&mut conn, "SET warm-up @", 200_000)?;
    let empty = used()?;
    fill(&mut conn, template, ELEMENTS)?;
    Ok((used()? - empty) / ELEMENTS as f64)
}

/// The longest write of one client until `stop`.
fn longest_write(mut conn: Conn, stop: &AtomicBool) -> anyhow::Result<Duration> {
    let mut longest = Duration::ZERO;
    while !stop.load(Relaxed) {
        let began = Instant::now();
        conn.cmd("INCR other")?;
        longest = longest.max(began.elapsed());
        sleep(Duration::from_millis(1));
    }
    Ok(longest)
}

fn large_keys(options: &Options) -> anyhow::Result<String> {
    let clusters = [start(options), start(options)];
    let [eu, us] = clusters.each_ref().map(|cluster| &cluster.members[0]);
    become_site(eu, "eu", None)?;
    become_site(us, "us", Some(eu))?;
    let mut conn = eu.conn();
    fill(&mut conn, "SADD large member:#", ELEMENTS)?;

    // The peer has all writes, and both sites have collected their tombstones.
    let settle = |conn: &mut Conn| {
        wait_for(PATIENCE, || conn.cmd("WAITSITES 1 1000").ok().filter(|count| *count == Value::Int(1)))
            .context("no ack")?;
        let is_clean = |member: &Member| member.conn().info("sites", "site_tombstones") == "0";
        wait_for(PATIENCE, || (is_clean(eu) && is_clean(us)).then_some(())).context("tombstones remain")
    };
    settle(&mut conn)?;

    let mut out =
        "\n| a set of a million members | longest other write: at the site | at its peer | until both are done |\n\
                   |---|---:|---:|---:|\n"
            .to_owned();
    for line in ["RENAME large moved", "UNLINK moved"] {
        let (stop, began) = (&AtomicBool::new(false), Instant::now());
        let [here, there] = std::thread::scope(|scope| {
            let writers = [eu, us].map(|member| scope.spawn(move || longest_write(member.conn(), stop)));
            let done = conn.cmd(line).context(line).and_then(|_| settle(&mut conn));
            stop.store(true, Relaxed);
            done.map(|()| writers.map(|writer| writer.join().expect("it does not panic")))
        })?;
        writeln!(out, "| `{}` | {:.0?} | {:.0?} | {:.1?} |", &line[..6], here?, there?, began.elapsed())?;
    }
    Ok(out + "\nGoal: at most 100 ms for `UNLINK`.\n")
}
