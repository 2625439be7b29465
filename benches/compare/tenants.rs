//! What idle tenants cost, and how soon all of them work again after a member has died.

use std::fmt::Write;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, http, wait_for, wait_until};
use serde_json::json;

use crate::options::Options;

/// Time for the tenants to fall asleep.
const SETTLE: Duration = Duration::from_secs(10);
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);

/// The sum of the terms of all tenants.
fn terms(member: &Member) -> anyhow::Result<u64> {
    let text = member.ask("/metrics")?.body;
    let terms = text.lines().filter(|line| line.starts_with("quorate_tenant_term{"));
    terms.map(|line| Ok(line.rsplit(' ').next().unwrap_or_default().parse::<u64>()?)).sum()
}

fn write_to_all(conns: &mut [Conn]) -> anyhow::Result<()> {
    conns.iter_mut().try_for_each(|conn| conn.send(&["SET", "key", "value"]))?;
    for conn in conns {
        let reply = conn.read()?;
        ensure!(reply == Value::ok(), "a write got {reply:?}");
    }
    Ok(())
}

fn megabytes(member: &mut Member) -> anyhow::Result<u64> {
    Ok(member.process().resident_bytes().context("a member has ended")? / 1_000_000)
}

/// Returns a table.
pub fn measure(options: &Options) -> anyhow::Result<String> {
    let mut cluster = Cluster::start(ClusterOptions::new(&options.binary).full_size());
    let (count, idle) = (options.tenants, Duration::from_secs(options.idle_seconds));
    let mut out = format!("\n| {count} tenants | |\n|---|---:|\n");
    let mut row = |what: &str, figure: String| {
        println!("  {what}: {figure}");
        let _ = writeln!(out, "| {what} | {figure} |");
    };
    let (began, mut conns) = (Instant::now(), Vec::new());
    for number in 0..count {
        let body = json!({ "name": format!("t{number}"), "password": "secret" });
        let create = || http::post(cluster.members[0].admin, "/v1/tenants", &body).ok();
        let answer =
            wait_until("the group supports tenants", || create().filter(|answer| !answer.body.contains("too_old")));
        ensure!(answer.is_ok(), "{}", answer.body);
        let mut conn = cluster.members[1].conn();
        ensure!(conn.cmd(&format!("AUTH t{number}.default secret"))? == Value::ok(), "cannot log in");
        conns.push(conn);
    }
    row("time to create one", format!("{:.0?}", began.elapsed() / count));
    write_to_all(&mut conns)?;

    sleep(SETTLE);
    let cpu_times = |cluster: &mut Cluster| -> Vec<Duration> {
        cluster.members.iter_mut().map(|member| member.process().cpu_time().unwrap_or_default()).collect()
    };
    let (terms_before, cpu_before) = (terms(&cluster.members[1])?, cpu_times(&mut cluster));
    sleep(idle);
    let cpu =
        cpu_times(&mut cluster).iter().zip(cpu_before).map(|(now, before)| *now - before).max().unwrap_or_default();
    row(&format!("elections in {idle:?} without requests"), (terms(&cluster.members[1])? - terms_before).to_string());
    row("processor time of a member", format!("{:.0} % of a core", 100.0 * cpu.div_duration_f64(idle)));
    let resident = cluster.members.iter_mut().map(megabytes).collect::<anyhow::Result<Vec<_>>>()?;
    row("resident memory of a member", format!("{} MB", resident.into_iter().max().unwrap_or(0)));

    let began = Instant::now();
    ensure!(cluster.members[2].ask("/v1/backup")?.is_ok(), "the backup has failed");
    row("backup of all", format!("{:.2?}", began.elapsed()));

    // The restart has to load these.
    let victim = &mut cluster.members[0];
    for number in 0..count {
        ensure!(
            http::post(victim.admin, &format!("/v1/tenants/t{number}/snapshot"), &json!({}))?.is_ok(),
            "no checkpoint"
        );
    }
    sleep(SETTLE);
    let began = Instant::now();
    victim.kill();
    write_to_all(&mut conns)?;
    row("`kill -9` of a member, until all have accepted a write", format!("{:.2?}", began.elapsed()));
    let began = Instant::now();
    victim.start();
    wait_for(RESTART_TIMEOUT, || victim.is_ready().then_some(())).context("the member does not become ready")?;
    row("its restart, until it is ready", format!("{:.1?}", began.elapsed()));
    sleep(SETTLE);
    row("its resident memory then", format!("{} MB", megabytes(victim)?));
    Ok(out)
}
