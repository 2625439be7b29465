//! Measures one change of a large value: `cargo bench -p quorate-keyspace --bench large`.
//!
//! Changes a collection of ten million elements of each type, and a string of 256 MB, right after a view was taken,
//! when all nodes are shared, and shows what the next checkpoint must write. Then measures their removal. Prints
//! figures and asserts nothing.

#![expect(clippy::disallowed_types, clippy::disallowed_methods, reason = "it measures; nothing here is applied")]

use std::hint::black_box;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use quorate_keyspace::{Keyspace, Proto, Stamp, UnitHead, UnitKind, encode_entry, encode_unit};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const ELEMENTS: usize = 10_000_000;
const STRING: usize = 256 << 20;
const ROUNDS: usize = 200;

fn entry(args: &[Vec<u8>]) -> BytesMut {
    let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
    let unit: Bytes = encode_unit(head, [(0u16, args)].into_iter());
    let mut out = BytesMut::new();
    encode_entry(Stamp { era: 0, time_ms: 1, seed: 1 }, &[unit], &mut out);
    out
}

fn words(line: &str) -> Vec<Vec<u8>> {
    line.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

/// A collection of [`ELEMENTS`], and changes to it. `#` stands for a number.
struct Collection {
    fill: &'static str,
    /// The words of `fill` that are repeated, so that one command adds many elements; 0 if it cannot.
    repeat: usize,
    changes: &'static [&'static str],
}

const COLLECTIONS: [Collection; 5] = [
    Collection {
        fill: "HSET c field:# value:#",
        repeat: 2,
        changes: &["HSET c field:# other", "HSET c new:# v", "HDEL c field:#"],
    },
    Collection { fill: "SADD c member:#", repeat: 1, changes: &["SADD c new:#", "SREM c member:#", "SPOP c"] },
    Collection {
        fill: "ZADD c # member:#",
        repeat: 2,
        changes: &["ZADD c 1# member:#", "ZADD c # new:#", "ZREM c member:#"],
    },
    Collection {
        fill: "RPUSH c element:#",
        repeat: 1,
        changes: &["LSET c # other", "LPUSH c new", "LPOP c", "RPOP c"],
    },
    Collection { fill: "XADD c 1-# field value", repeat: 0, changes: &["XADD c * field value", "XDEL c 1-#"] },
];

fn numbered(template: &str, n: usize) -> Vec<Vec<u8>> {
    words(&template.replace('#', &n.to_string()))
}

fn fill(keyspace: &mut Keyspace, collection: &Collection) {
    let step = if collection.repeat == 0 { 1 } else { 1000 };
    for from in (0..ELEMENTS).step_by(step) {
        let mut args = numbered(collection.fill, from + 1);
        for n in from + 1..from + step {
            let more = numbered(collection.fill, n + 1);
            args.extend_from_slice(&more[more.len() - collection.repeat..]);
        }
        keyspace.apply(&entry(&args), false).expect("our own entry");
    }
}

/// The median time of a command right after a view, and the median size of the next checkpoint.
fn after_a_view(keyspace: &mut Keyspace, what: &str, line: impl Fn(usize) -> String) {
    let mut times = Vec::new();
    let mut costs = Vec::new();
    for round in 0..ROUNDS {
        let view = keyspace.view();
        let entry = entry(&words(&line(round)));
        let begun = Instant::now();
        black_box(keyspace.apply(&entry, true)).expect("our own entry");
        times.push(begun.elapsed());
        let now = keyspace.view();
        let chunks = now.changes(view.revision()).flat_map(|change| change.chunks);
        let mut bytes = Vec::new();
        let mut cost = (0, 0);
        for (id, _) in chunks.filter(|(_, at)| *at > view.revision()) {
            bytes.clear();
            now.encode(id, &mut bytes);
            cost = (cost.0 + 1, cost.1 + bytes.len());
        }
        costs.push(cost);
    }
    times.sort_unstable();
    costs.sort_unstable();
    let ((chunks, bytes), (most, _)) = (costs[ROUNDS / 2], costs[ROUNDS - 1]);
    let (median, worst) = (times[ROUNDS / 2], times[ROUNDS - 1]);
    println!("{what:44} median {median:>10.1?}  worst {worst:>10.1?}  {chunks} chunks of {bytes} B, worst {most}");
}

fn main() {
    for collection in &COLLECTIONS {
        let mut keyspace = Keyspace::new(1, [0x1234, 0x5678]);
        fill(&mut keyspace, collection);
        for change in collection.changes {
            // Spread over the collection.
            after_a_view(&mut keyspace, change, |n| change.replace('#', &((n + 1) * 49_999).to_string()));
        }
        remove(&mut keyspace, collection.fill, "DEL c");
    }
    let mut keyspace = Keyspace::new(1, [0x1234, 0x5678]);
    let args = [b"SET".to_vec(), b"s".to_vec(), vec![b'x'; STRING]];
    keyspace.apply(&entry(&args), false).expect("our own entry");
    after_a_view(&mut keyspace, "APPEND to 256 MB", |_| "APPEND s some-more".to_owned());
    after_a_view(&mut keyspace, "SETRANGE in 256 MB", |n| format!("SETRANGE s {} y", n * 1_000_003));
    after_a_view(&mut keyspace, "SETBIT in 256 MB", |n| format!("SETBIT s {} 1", n * 10_000_019));
    let begun = Instant::now();
    let chunks = keyspace.view().chunks().count();
    println!("{:44} {chunks} in {:.1?}", "a list of all chunks", begun.elapsed());
    let before = keyspace.view();
    let begun = Instant::now();
    assert_eq!(before.changes(before.revision()).count(), 0);
    println!("{:44} {:.1?}", "a look for changes where there are none", begun.elapsed());
    drop(before);
    remove(&mut keyspace, "SET over 256 MB", "SET s short");
}

/// How long a removal delays later entries, and how long freeing the memory takes on another thread.
fn remove(keyspace: &mut Keyspace, what: &str, line: &str) {
    let entry = entry(&words(line));
    let begun = Instant::now();
    black_box(keyspace.apply(&entry, true)).expect("our own entry");
    let garbage = keyspace.take_garbage();
    let applied = begun.elapsed();
    drop(garbage);
    println!("removal of {what:33} {applied:.1?}, and {:.1?} to free it elsewhere", begun.elapsed() - applied);
}
