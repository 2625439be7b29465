//! Measures what the slow commands of one client cost 50 others, compared with Redis: listing all keys, a reply of a
//! million elements, removing a large value.
//!
//! Each command runs on its own connection, repeatedly if it changes nothing, once while the load writes and once while
//! it reads. Before each, the same load runs alone.

use crate::load::{self, GET, Mix, SET};
use crate::options::Options;
use crate::sides::Side;
use quorate_testkit::Conn;
use quorate_testkit::resp::{encode, split_line};
use std::fmt::Write as _;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

const CLIENTS: usize = 50;
/// A command that blocks its server may take long, and the load waits with it.
const TIMEOUT: Duration = Duration::from_secs(300);
const LOADS: [(&str, Mix); 2] = [("SET", SET), ("GET", GET)];

/// A slow command.
struct Slow {
    command: &'static str,
    /// Number of fields of the hash that it removes. Such a command runs once.
    removes: Option<u64>,
}

/// In this order, because the last command removes everything.
fn commands(fields: u64) -> [Slow; 5] {
    [
        Slow { command: "KEYS nomatch*", removes: None },
        Slow { command: "SCAN 0 COUNT 1000000", removes: None },
        Slow { command: "HGETALL slow:read", removes: None },
        Slow { command: "DEL slow:removed", removes: Some(fields) },
        Slow { command: "FLUSHALL", removes: Some(0) },
    ]
}

/// One load during one command.
#[derive(Debug)]
pub struct Row {
    side: &'static str,
    name: String,
    alone: load::Outcome,
    beside: load::Outcome,
    /// Number of replies to the command, and its average duration.
    answered: u32,
    took: Duration,
    /// The first error reply to the command.
    error: Option<String>,
    elections: u64,
}

pub fn measure(name: &'static str, side: &Side, options: &Options) -> anyhow::Result<Vec<Row>> {
    let mut rows = Vec::new();
    side.preload(options.slow_keys)?;
    fill_hash(side.leader(), "slow:read", options.slow_fields / 10)?;
    for slow in commands(options.slow_fields) {
        for (load, mix) in LOADS {
            match slow.removes {
                Some(0) => side.preload(options.slow_keys)?,
                Some(fields) => fill_hash(side.leader(), "slow:removed", fields)?,
                None => {}
            }
            let row = beside(name, side, &slow, load, mix, options)?;
            println!("  {}", row.line());
            rows.push(row);
        }
    }
    Ok(rows)
}

fn beside(
    side_name: &'static str,
    side: &Side,
    slow: &Slow,
    load: &str,
    mix: Mix,
    options: &Options,
) -> anyhow::Result<Row> {
    let (leader, term) = (side.leader(), side.term()?);
    let plan = side.plan(CLIENTS, 1, mix, options.slow_keys);
    let length = Duration::from_secs_f64(4.0 * options.seconds);
    let warm = length.min(Duration::from_secs(1)) / 2;
    let alone = load::run(leader, plan, warm, length)?;
    let over = AtomicBool::new(false);
    let (mut answered, mut spent, mut error) = (0, Duration::ZERO, None);
    let beside = scope(|threads| {
        let load = threads.spawn(|| load::run_until(leader, plan, warm, |_| over.load(SeqCst)));
        sleep(warm);
        let begun = Instant::now();
        let mut client = SlowClient::connect(leader)?;
        while answered == 0 || (slow.removes.is_none() && begun.elapsed() < length) {
            let asked = Instant::now();
            let refusal = client.run(slow.command)?;
            error = error.take().or(refusal);
            spent += asked.elapsed();
            answered += 1;
        }
        sleep(length.saturating_sub(begun.elapsed()));
        over.store(true, SeqCst);
        load.join().map_err(|_| anyhow::anyhow!("the load panicked"))?.map_err(anyhow::Error::from)
    })?;
    let elections = side.term()?.saturating_sub(term);
    let name = format!("{load} beside {}", slow.command);
    Ok(Row { side: side_name, name, alone, beside, answered, took: spent / answered, error, elections })
}

/// Reads replies without parsing them, which would take CPU time from the others on a small machine.
struct SlowClient(TcpStream);

impl SlowClient {
    fn connect(addr: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect(addr)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self(stream))
    }

    /// Sends a command and reads up to the end of its reply. Returns the reply if it is an error.
    fn run(&mut self, command: &str) -> io::Result<Option<String>> {
        const END: &str = "the end of the reply";
        let mut request = encode(&split_line(command));
        request.extend(encode(&["ECHO", END]));
        self.0.write_all(&request)?;
        let end = format!("{END}\r\n").into_bytes();
        let (mut chunk, mut tail, mut first) = (vec![0; 256 << 10], Vec::new(), None);
        while !tail.ends_with(&end) {
            let count = self.0.read(&mut chunk)?;
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            first.get_or_insert(chunk[0]);
            tail.extend_from_slice(&chunk[..count]);
            tail.drain(..tail.len().saturating_sub(1024));
        }
        let line = String::from_utf8_lossy(&tail).lines().next().unwrap_or_default().to_owned();
        Ok((first == Some(b'-')).then_some(line))
    }
}

/// Creates a hash with `fields` fields.
fn fill_hash(leader: SocketAddr, key: &str, fields: u64) -> anyhow::Result<()> {
    const STEP: u64 = 1000;
    let mut conn = Conn::open_with(leader, TIMEOUT)?;
    for first in (0..fields).step_by(STEP as usize) {
        let mut line = vec!["HSET".to_owned(), key.to_owned()];
        line.extend((first..fields.min(first + STEP)).flat_map(|n| [format!("field:{n}"), format!("value:{n}")]));
        let reply = conn.call(&line)?;
        anyhow::ensure!(reply.error().is_none(), "HSET answered {reply:?}");
    }
    Ok(())
}

impl Row {
    fn ratio(&self) -> f64 {
        self.beside.percentile_ms(99.0) / self.alone.percentile_ms(99.0)
    }

    fn line(&self) -> String {
        format!(
            "{:8} {:32} p99 {:.2} ms, alone {:.2} ms ({:.1} ×), longest {:.0} ms; {} answers, {:.0} ms each; {} elections{}",
            self.side,
            self.name,
            self.beside.percentile_ms(99.0),
            self.alone.percentile_ms(99.0),
            self.ratio(),
            self.beside.percentile_ms(100.0),
            self.answered,
            self.took.as_secs_f64() * 1000.0,
            self.elections,
            self.error.as_ref().map_or_else(String::new, |error| format!("; {error}")),
        )
    }
}

pub fn table(rows: &[Row], keys: u64, out: &mut String) {
    if rows.is_empty() {
        return;
    }
    let _ = writeln!(
        out,
        "\n| {CLIENTS} clients, {keys} keys | | p99 alone | p99 beside | ratio | longest | the command took | elections |"
    );
    let _ = writeln!(out, "|---|---|---:|---:|---:|---:|---:|---:|");
    for row in rows {
        let _ = writeln!(
            out,
            "| {} | {} | {:.2} ms | {:.2} ms | {:.1} × | {:.0} ms | {:.0} ms | {} |",
            row.name,
            row.side,
            row.alone.percentile_ms(99.0),
            row.beside.percentile_ms(99.0),
            row.ratio(),
            row.beside.percentile_ms(100.0),
            row.took.as_secs_f64() * 1000.0,
            row.elections,
        );
    }
    let errors = rows.iter().filter_map(|row| Some((row, row.error.as_ref().or(row.beside.first_error.as_ref())?)));
    for (row, error) in errors {
        let _ = writeln!(out, "\n{}, {}: `{error}`", row.side, row.name);
    }
    let _ = writeln!(out, "\nTarget: no election, and a p99 of at most 2 × that without the slow command.");
}
