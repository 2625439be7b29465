//! Measures scripts: `cargo bench -p quorate-keyspace --bench scripts`.
//!
//! Applies calls of short scripts in entries of 16 commands, beside a million other keys. Prints CPU times of this
//! thread and asserts nothing.

mod usage;

use std::hint::black_box;

use bytes::{Bytes, BytesMut};
use quorate_keyspace::{
    Keyspace, LEVEL, Proto, Stamp, UnitHead, UnitKind, encode_entry, encode_level_unit, encode_unit,
};
use usage::spent_ns;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const KEYS: usize = 1_000_000;
const CALLS: usize = 160_000;
const BATCH: usize = 16;

/// Each with what its key holds before. `#` stands for a number.
const SCRIPTS: [(&str, &str, &str); 5] = [
    ("nothing", "SET k:# 1", "return 1"),
    ("GET", "SET k:# 1", "return redis.call('GET',KEYS[1])"),
    (
        "rate limiter",
        "SET k:# 1 EX 100",
        "local n=redis.call('INCR',KEYS[1]) redis.call('PEXPIRE',KEYS[1],60000,'NX') \
         return {n,redis.call('PTTL',KEYS[1])}",
    ),
    (
        "lock",
        "SET k:# 1",
        "if redis.call('SET',KEYS[1],ARGV[1],'NX','PX',30000) then return 1 end \
         if redis.call('GET',KEYS[1])==ARGV[1] then return redis.call('DEL',KEYS[1]) end return 0",
    ),
    (
        "sliding window",
        "ZADD z:# 1 a 2 b 3 c 4 d",
        "redis.call('ZREMRANGEBYSCORE',KEYS[1],0,ARGV[1]-8) redis.call('ZADD',KEYS[1],ARGV[1],ARGV[1]) \
         return redis.call('ZCARD',KEYS[1])",
    ),
];

fn entry(commands: impl Iterator<Item = Vec<Bytes>>) -> BytesMut {
    let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
    let units: Vec<Bytes> = commands.map(|args| encode_unit(head, [(0u16, &args[..])].into_iter())).collect();
    let mut out = BytesMut::new();
    encode_entry(Stamp { era: 0, time_ms: 1, seed: 1 }, &units, &mut out);
    out
}

fn words(template: &str, n: usize) -> Vec<Bytes> {
    template.split(' ').map(|word| Bytes::from(word.replace('#', &n.to_string()))).collect()
}

fn main() {
    let mut keyspace = Keyspace::new(16, [3, 5]);
    let mut level = BytesMut::new();
    encode_entry(Stamp { era: 0, time_ms: 1, seed: 1 }, &[encode_level_unit(LEVEL)], &mut level);
    keyspace.apply(&level, false).expect("our own entry");
    let mut fill = |template: &str, keys: usize| {
        for from in (0..keys).step_by(BATCH) {
            keyspace.apply(&entry((from..from + BATCH).map(|n| words(template, n))), false).expect("our own entry");
        }
    };
    fill("SET other:# value", KEYS);
    for (_, before, _) in SCRIPTS {
        fill(before, CALLS / 4);
    }
    for (name, before, script) in SCRIPTS {
        let key = &before.split(' ').nth(1).expect("a key")[..2];
        let call = |n: usize| {
            let number = n.wrapping_mul(7_368_787) % (CALLS / 4);
            let args = [script.to_owned(), "1".to_owned(), format!("{key}{number}"), n.to_string()];
            std::iter::once("EVAL".to_owned()).chain(args).map(Bytes::from).collect()
        };
        let entries: Vec<_> = (0..CALLS).step_by(BATCH).map(|from| entry((from..from + BATCH).map(call))).collect();
        let begun = spent_ns();
        for entry in &entries {
            black_box(keyspace.apply(entry, true)).expect("our own entry");
        }
        println!("{name:16} {:8} ns", (spent_ns() - begun) / CALLS as u64);
    }
}
