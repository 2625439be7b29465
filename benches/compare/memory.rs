//! Memory for each type of value: the growth of a follower's resident memory while an empty group is filled.
//!
//! The leader is left out, because replication buffers distort the figure of Redis' master.

use std::fmt::Write as _;
use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;

use crate::load;
use crate::options::Options;
use crate::sides::Side;

/// What fills the group.
struct Content {
    name: &'static str,
    template: &'static str,
    /// The number of elements that the template adds.
    elements: u64,
}

const fn each(name: &'static str, template: &'static str) -> Content {
    Content { name, template, elements: 1 }
}

const HASH_OF_10: &str = "HSET user:# field0 ?@20 field1 ?@20 field2 ?@20 field3 ?@20 field4 ?@20 field5 ?@20 field6 ?@20 \
    field7 ?@20 field8 ?@20 field9 ?@20";
const SET_OF_10: &str = "SADD set:# item:0 item:1 item:2 item:3 item:4 item:5 item:6 item:7 item:8 item:9";
const SORTED_SET_OF_10: &str =
    "ZADD zset:# 0 item:0 1 item:1 2 item:2 3 item:3 4 item:4 5 item:5 6 item:6 7 item:7 8 item:8 9 item:9";

fn contents() -> [Content; 11] {
    // The elements differ from their first bytes on, because a list stores a common prefix only once.
    let elements = String::from_iter((0..100).map(|number| format!(" {number:02}?@50")));
    let list_of_100 = format!("RPUSH list:#{elements}");

    [
        each("strings of 100 bytes", load::SET.first),
        each("counters", "INCR hits:#"),
        Content { elements: 10, ..each("fields in hashes of 10", HASH_OF_10) },
        Content { elements: 10, ..each("members in sets of 10", SET_OF_10) },
        Content { elements: 10, ..each("members in sorted sets of 10", SORTED_SET_OF_10) },
        Content { elements: 100, ..each("elements in lists of 100", list_of_100.leak()) },
        each("elements of one list", "RPUSH list ?:item"),
        each("members of one set", "SADD set item:#"),
        each("members of one sorted set", "ZADD zset ? item:#"),
        each("fields of one hash", "HSET hash field:# value"),
        each("entries of one stream", "XADD stream * field value"),
    ]
}

/// Returns a table with a column for each peer, each baseline and this build.
pub fn measure(options: &Options) -> Result<String> {
    let is_wanted = |content: &Content| {
        options.workload.is_empty() || options.workload.iter().any(|wanted| content.name.contains(wanted))
    };
    let peers = options.peers.iter().filter(|_| options.wants_side("redis"));
    let builds = options.baseline.iter().chain([&options.binary]).filter(|_| options.wants_side("ours"));

    let mut names = Vec::new();
    let mut rows = String::new();
    for content in contents().into_iter().filter(is_wanted) {
        // Each content gets new servers, so that no memory is left from another one. Syncs would only slow the filling.
        let of_peers = peers.clone().map(|peer| Side::start_peer(peer, "no"));
        let of_builds = builds.clone().map(|binary| Side::start_ours_with(binary, "--appendfsync no"));

        names.clear();
        let mut row = format!("| {} |", content.name);
        for side in of_peers.chain(of_builds) {
            names.push(side.name());
            write!(row, " {:.1} |", bytes_for_each(side, &content, options)?)?;
        }
        println!("  {row}");
        writeln!(rows, "{row}")?;
    }

    let head = format!("| resident bytes for each of {} | {} |", options.memory_keys, names.join(" | "));
    Ok(format!("\n{head}\n|---|{}\n{rows}", "---:|".repeat(names.len())))
}

fn bytes_for_each(mut side: Side, content: &Content, options: &Options) -> Result<f64> {
    let settled_bytes = |side: &mut Side| -> Result<u64> {
        side.await_replicas()?;
        // Each allocator keeps some megabytes of freed memory, which would count as several bytes for each element.
        side.purge_follower()?;
        sleep(Duration::from_secs(if options.quick { 1 } else { 2 }));
        Ok(side.follower_resident_bytes())
    };

    // Overwrite one key until the caches and buffers of replication have their full size: they do not grow with the
    // data.
    side.fill("SET warm-up @1000", 20_000)?;
    let before = settled_bytes(&mut side)?;

    let keys = options.memory_keys / content.elements;
    side.fill(content.template, keys)?;
    let after = settled_bytes(&mut side)?;

    Ok(after.saturating_sub(before) as f64 / (keys * content.elements) as f64)
}
