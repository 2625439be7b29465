//! Sends random sequences to a server, and compares its keys with those of a copy that follows it.

use std::io;
use std::net::SocketAddr;

use quorate_testkit::resp::encode_into;
use quorate_testkit::{Conn, Value, wait_until};

use super::calls::{Call, Generator, Step};
use super::compare::{same, unify_scores};
use super::rules::{Compare, KEYS};
use super::run::read_value;
use super::search::{Difference, search, show_call};

/// Uses the commands of this version of Redis. Returns the differences.
pub fn run([source, copy]: [SocketAddr; 2], version: [u32; 2], seed: u64, commands: usize) -> Vec<String> {
    run_without([source, copy], version, seed, commands, |_| false)
}

/// Compares a source with its copy like [`run`], but skips the steps that have an `omitted` call.
pub fn run_without(
    [source, copy]: [SocketAddr; 2],
    version: [u32; 2],
    seed: u64,
    commands: usize,
    omitted: fn(&Call) -> bool,
) -> Vec<String> {
    let (mut conns, mut sequence) = ([source, copy].map(|addr| Conn::open(addr).unwrap()), 0);
    let is_redis =
        conns[0].cmd("INFO server").unwrap().as_text().is_some_and(|info| !info.contains("quorate_version:"));
    search(Generator::new(version), (seed..).map(|seed| (seed, seed)), commands, |steps, known| {
        sequence += 1;
        let steps: Vec<_> = steps
            .iter()
            .filter(|step| !step.iter().any(|call| is_redis && may_not_replicate(call) || omitted(call)))
            .cloned()
            .collect();
        difference(&mut conns, &steps, sequence).unwrap().filter(|found| !known.contains(&found.what))
    })
}

/// BITFIELD creates or extends its key even if all its writes overflow, but then Redis sends nothing to its replicas.
/// Redis 8.8 sends them a wrong threshold for an approximate trim with ACKED.
pub fn may_not_replicate(call: &Call) -> bool {
    call.mentions(&["bitfield"]) && call.mentions(&["fail"]) || call.mentions(&["acked"]) && call.mentions(&["~"])
}

pub fn exchange(conn: &mut Conn, calls: &[Call]) -> io::Result<Vec<Vec<u8>>> {
    let mut request = Vec::new();
    calls.iter().for_each(|call| encode_into(&call.words, &mut request));
    conn.send_bytes(&request)?;
    calls.iter().map(|_| conn.read_raw()).collect()
}

fn difference([source, copy]: &mut [Conn; 2], steps: &[Step], sequence: u64) -> io::Result<Option<Difference>> {
    let lines = |lines: &[&str]| lines.iter().map(|line| Call::line(line, Compare::Shape)).collect::<Vec<_>>();
    let (start, end) = (lines(&["FLUSHALL", "FUNCTION FLUSH"]), lines(&["RESET", &format!("SET sequence {sequence}")]));
    // On a connection of its own, because Redis 8.8 has a command that replies twice.
    exchange(&mut Conn::open(source.stream().peer_addr()?)?, &[start, steps.concat(), end].concat())?;
    let calls = steps.iter().flatten().map(show_call).collect::<Vec<_>>().join("\n  ");
    wait_until(&format!("the copy has\n  {calls}"), || {
        (copy.cmd("GET sequence").unwrap() == Value::bulk(sequence.to_string())).then_some(())
    });
    for key in KEYS {
        let name = String::from_utf8_lossy(&source.cmd_raw(&format!("TYPE {key}"))?).into_owned();
        let mut reads = read_value(key, &name);
        reads.retain(|call| call.name.starts_with("value"));
        reads.push(Call::line(&format!("PEXPIRETIME {key}"), Compare::Exact));
        for ((call, mut one), mut other) in reads.iter().zip(exchange(source, &reads)?).zip(exchange(copy, &reads)?) {
            for reply in [&mut one, &mut other] {
                *reply = match &name[..] {
                    "+stream\r\n" => without_inexact(reply)?,
                    _ => std::mem::take(reply),
                };
                if let Some(at) = reply.windows(4).take(16).position(|word| word == b"HYLL") {
                    // The cached cardinality.
                    reply.iter_mut().skip(at + 8).take(8).for_each(|byte| *byte = 0);
                }
                unify_scores(reply, true);
            }
            if one != other && !same(call.compare, &one, &other) {
                let text = format!(
                    "  {calls}\n{}\nsource: {}\ncopy:   {}",
                    show_call(call),
                    one.escape_ascii(),
                    other.escape_ascii()
                );
                return Ok(Some(Difference { what: call.name.clone(), text }));
            }
        }
    }
    Ok(None)
}

/// The reply of XINFO STREAM FULL as text, with only the fields that all versions have and replicate.
fn without_inexact(reply: &[u8]) -> io::Result<Vec<u8>> {
    const KEPT: [&str; 9] = [
        "length",
        "last-generated-id",
        "max-deleted-entry-id",
        "entries-added",
        "entries",
        "groups",
        "name",
        "last-delivered-id",
        "pending",
    ];
    fn kept(value: &Value) -> String {
        let items = value.items();
        let fields = items.as_chunks().0.iter().filter_map(|[name, value]| Some((name.as_text()?, value)));
        let fields = fields.filter(|(name, _)| KEPT.contains(&&name[..]));
        let show = |(name, value): (String, &Value)| match &name[..] {
            "groups" => value.items().iter().map(kept).collect(),
            // The id and the consumer.
            "pending" => value.items().iter().map(|entry| format!("{:?}", &entry.items()[..2])).collect(),
            _ => format!("{name} {value:?} "),
        };
        fields.map(show).collect()
    }
    let value = quorate_testkit::resp::decode(reply)?;
    Ok(if matches!(value, Value::Array(_)) { quorate_testkit::resp::encode(&[kept(&value)]) } else { reply.to_vec() })
}
