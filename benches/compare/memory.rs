//! Memory for each type of value: fills an empty group and compares with its memory before.

use crate::load;
use crate::options::Options;
use crate::sides::{Memory, Side};
use std::fmt::Write as _;
use std::thread::sleep;
use std::time::Duration;

/// What fills the group.
struct Content {
    name: &'static str,
    template: &'static str,
    /// How often the template is sent for each key.
    rounds: u64,
}

const fn once(name: &'static str, template: &'static str) -> Content {
    Content { name, template, rounds: 1 }
}

const CONTENTS: [Content; 12] = [
    once("strings of 100 bytes", load::SET.first),
    once("lists of 10", "RPUSH list:# item:0 item:1 item:2 item:3 item:4 item:5 item:6 item:7 item:8 item:9"),
    once("sets of 10", "SADD set:# item:0 item:1 item:2 item:3 item:4 item:5 item:6 item:7 item:8 item:9"),
    once(
        "sorted sets of 10",
        "ZADD zset:# 0 item:0 1 item:1 2 item:2 3 item:3 4 item:4 5 item:5 6 item:6 7 item:7 8 item:8 9 item:9",
    ),
    once("hashes of 10", "HSET hash:# f:0 v:0 f:1 v:1 f:2 v:2 f:3 v:3 f:4 v:4 f:5 v:5 f:6 v:6 f:7 v:7 f:8 v:8 f:9 v:9"),
    Content { name: "streams of 10", template: "XADD stream:# * field value", rounds: 10 },
    once("elements of one list", "RPUSH list item:#"),
    once("elements of one list, no common prefix", "RPUSH list ?:item"),
    once("elements of one set", "SADD set item:#"),
    once("elements of one sorted set", "ZADD zset # item:#"),
    once("fields of one hash", "HSET hash field:# value"),
    once("entries of one stream", "XADD stream * field value"),
];

/// Bytes for each key or element.
#[derive(Debug)]
pub struct Row {
    content: usize,
    used: f64,
    leader_resident: f64,
    other_resident: f64,
}

/// Measures all contents, each on servers of its own, so that no memory is left from another one.
pub fn measure(start: impl Fn() -> Side, options: &Options) -> anyhow::Result<Vec<Row>> {
    let wanted = |content: &Content| {
        options.workload.is_empty() || options.workload.iter().any(|wanted| content.name.contains(wanted))
    };
    let chosen = CONTENTS.iter().enumerate().filter(|(_, content)| wanted(content));
    chosen.map(|(number, content)| one(start(), number, content, options)).collect()
}

fn one(mut side: Side, number: usize, content: &Content, options: &Options) -> anyhow::Result<Row> {
    // Overwrite one key until the caches and buffers of replication have their full size: they do not grow with the data.
    side.fill("SET warm-up @", 200_000)?;
    let settle = Duration::from_secs(if options.quick { 1 } else { 2 });
    side.await_replicas()?;
    sleep(settle);
    let before = side.memory();
    let keys = options.memory_keys;
    for _ in 0..content.rounds {
        side.fill(content.template, keys)?;
    }
    side.await_replicas()?;
    sleep(settle);
    let after = side.memory();
    let per_key = |of: fn(&Memory) -> u64| of(&after).saturating_sub(of(&before)) as f64 / keys as f64;
    let row = Row {
        content: number,
        used: per_key(|memory| memory.used.unwrap_or(0)),
        leader_resident: per_key(|memory| memory.leader_resident),
        other_resident: per_key(|memory| memory.other_resident),
    };
    println!("  memory of {}: {row:?}", content.name);
    Ok(row)
}

/// `sides` holds the rows of Redis and ours.
pub fn table(sides: &[Vec<Row>], keys: u64, out: &mut String) {
    let [redis, ours] = sides else { return };
    let _ = writeln!(
        out,
        "\n| bytes for each of {keys} | `used_memory`: Redis | Quorate | ratio | resident, leader: Redis | Quorate | ratio \
         | resident, other: Redis | Quorate | ratio |"
    );
    out.push_str("|---|---:|---:|---:|---:|---:|---:|---:|---:|---:|\n");
    for (redis, ours) in redis.iter().zip(ours) {
        let _ = writeln!(
            out,
            "| {} | {:.1} | {:.1} | {:.2} × | {:.1} | {:.1} | {:.2} × | {:.1} | {:.1} | {:.2} × |",
            CONTENTS[ours.content].name,
            redis.used,
            ours.used,
            ours.used / redis.used,
            redis.leader_resident,
            ours.leader_resident,
            ours.leader_resident / redis.leader_resident,
            redis.other_resident,
            ours.other_resident,
            ours.other_resident / redis.other_resident,
        );
    }
    out.push_str("\nTarget: at most 1.0 ×.\n");
}
