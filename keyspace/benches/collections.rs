//! Measures memory and time per element of large collections: `cargo bench -p quorate-keyspace --bench collections`.
//!
//! Fills one collection of each type with a million elements through `apply`, in entries of 64 commands as the proposer
//! creates them under load, then reads and changes it. Prints figures and asserts nothing. Times are CPU times of this
//! thread, so other processes only disturb the caches. An argument selects one type.

mod usage;

use std::hint::black_box;

use bytes::{Bytes, BytesMut};
use quorate_keyspace::{
    Args, Keyspace, Moment, Proto, ReplyBuf, Stamp, UnitHead, UnitKind, commands, encode_entry, encode_unit,
};
use usage::{resident_bytes, spent_ns};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const ELEMENTS: usize = 1_000_000;
const BATCH: usize = 64;

/// What to measure for one type. `#` stands for a number below [`ELEMENTS`], in an order unlike that in memory.
struct Case {
    name: &'static str,
    fill: &'static str,
    reads: &'static [&'static str],
    writes: &'static [&'static str],
}

const CASES: [Case; 5] = [
    Case {
        name: "list",
        fill: "RPUSH k item:#",
        reads: &["LINDEX k #", "LRANGE k 0 99"],
        writes: &["LPUSH k item:#", "RPOP k"],
    },
    Case {
        name: "set",
        fill: "SADD k item:#",
        reads: &["SISMEMBER k item:#", "SISMEMBER k none:#"],
        writes: &["SADD k item:#", "SREM k item:#", "SADD k item:#", "SPOP k"],
    },
    Case {
        name: "zset",
        fill: "ZADD k # item:#",
        reads: &["ZSCORE k item:#", "ZRANGE k 0 99", "ZRANGE k # 100 BYSCORE"],
        writes: &["ZADD k 1# item:#", "ZADD k # item:#", "ZPOPMIN k"],
    },
    Case {
        name: "hash",
        fill: "HSET k field:# value",
        reads: &["HGET k field:#", "HGET k none:#"],
        writes: &["HSET k field:# other", "HSET k field:# longer-value", "HDEL k field:#"],
    },
    Case {
        name: "stream",
        fill: "XADD k * field value",
        reads: &["XRANGE k - + COUNT 100"],
        writes: &["XADD k * field value"],
    },
];

fn command(template: &str, n: usize) -> Vec<Bytes> {
    let number = (n.wrapping_mul(7_368_787) % ELEMENTS).to_string();
    template.split(' ').map(|word| Bytes::from(word.replace('#', &number))).collect()
}

fn entry(template: &str, numbers: std::ops::Range<usize>) -> BytesMut {
    let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
    let stamp = Stamp { era: 0, time_ms: 1, seed: numbers.start as u64 };
    let commands = numbers.map(|n| command(template, n));
    let units: Vec<Bytes> = commands.map(|args| encode_unit(head, [(0u16, &args[..])].into_iter())).collect();
    let mut out = BytesMut::new();
    encode_entry(stamp, &units, &mut out);
    out
}

fn apply(keyspace: &mut Keyspace, template: &str) {
    let entries: Vec<BytesMut> =
        (0..ELEMENTS).step_by(BATCH).map(|from| entry(template, from..ELEMENTS.min(from + BATCH))).collect();
    let begun = spent_ns();
    for entry in &entries {
        black_box(keyspace.apply(entry, true)).expect("our own entry");
    }
    println!("{template:32} {:8} ns", (spent_ns() - begun) / ELEMENTS as u64);
}

fn read(keyspace: &Keyspace, template: &str) {
    let name = template.split(' ').next().expect("a name").to_lowercase();
    let row = commands::lookup(name.as_bytes()).expect("the table");
    let calls: Vec<Vec<Bytes>> = (0..ELEMENTS / 4).map(|n| command(template, n)).collect();
    let calls: Vec<Vec<&[u8]>> = calls.iter().map(|args| args.iter().map(|arg| &arg[..]).collect()).collect();
    let mut out = ReplyBuf::new(Proto::Resp2);
    let (moment, begun) = (Moment::new(1, 0), spent_ns());
    for (n, args) in calls.iter().enumerate() {
        keyspace.read_at(&moment, 0, 0, row, Args::new(args, 1), &mut out);
        if n % BATCH == 0 {
            drop(black_box(out.take()));
        }
    }
    println!("{template:32} {:8} ns", (spent_ns() - begun) / calls.len() as u64);
}

/// Fills a collection and returns the memory for each element.
fn fill(keyspace: &mut Keyspace, template: &str) -> f64 {
    let before = resident_bytes();
    for n in 0..ELEMENTS {
        // One after the other, so that the entries take no memory.
        keyspace.apply(&entry(template, n..n + 1), true).expect("our own entry");
    }
    resident_bytes().saturating_sub(before) as f64 / ELEMENTS as f64
}

fn main() {
    let wanted = std::env::args().skip(1).find(|arg| !arg.starts_with('-'));
    let Some(wanted) = wanted else {
        // Each type has a process of its own, so that none uses memory that another one has left.
        let program = std::env::current_exe().expect("this program");
        for case in &CASES {
            std::process::Command::new(&program).arg(case.name).status().expect("this program");
        }
        return;
    };
    for case in CASES.iter().filter(|case| case.name == wanted) {
        let mut keyspace = Keyspace::new(1, [3, 5]);
        let bytes = fill(&mut keyspace, case.fill);
        println!("{:32} {bytes:8.1} B an element", case.name);
        case.reads.iter().for_each(|template| read(&keyspace, template));
        case.writes.iter().for_each(|template| apply(&mut keyspace, template));
    }
}
