//! Measures the three costs of every write separately: parsing, applying the entry, and a proposal through the log of a
//! single-member group on the real disk. `cargo bench --bench micro`.

use bytes::{Bytes, BytesMut};
use quorate::env::SystemEnv;
use quorate::metrics::Metrics;
use quorate::resp::{Limits, Parser, encode_command};
use quorate::shard::engine::Engine;
use quorate_keyspace::entry::{Stamp, encode_entry};
use quorate_keyspace::{Budget, Keyspace, Moment, Proto, UnitHead, UnitKind, encode_create_unit, encode_unit};
use quorate_raft::{Group, Identity, Member, Node, NodeConfig, Start};
use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};
use uuid::Uuid;

const SEED: [u64; 2] = [11, 22];
const BATCH: u64 = 256;

fn key(number: u64) -> Vec<u8> {
    format!("key:{number:012}").into_bytes()
}

fn set(number: u64) -> [Vec<u8>; 3] {
    [b"SET".to_vec(), key(number), vec![b'v'; 100]]
}

/// Repeats `work` for four seconds, and prints the quartiles of its time for each of its `commands`.
fn measure<T>(what: &str, commands: u64, mut work: impl FnMut() -> T) {
    let (end, mut times) = (Instant::now() + Duration::from_secs(4), Vec::new());
    while Instant::now() < end {
        let began = Instant::now();
        black_box(work());
        times.push(began.elapsed().as_nanos() / u128::from(commands));
    }
    times.sort_unstable();
    let [low, median, high] = [1, 2, 3].map(|quartile| times[times.len() * quartile / 4]);
    println!("{what:40} {median:8} ns a command ({low} to {high})");
}

fn parse() {
    let mut pipeline = BytesMut::new();
    for number in 0..BATCH {
        encode_command(&set(number), &mut pipeline);
    }
    measure("parse a pipeline of 256 SETs", BATCH, || {
        let (mut parser, mut buffer) = (Parser::new(), pipeline.clone());
        while let Ok(Some(command)) = parser.next(&mut buffer, &Limits::DEFAULT) {
            black_box(&command);
        }
    });
}

fn unit(commands: &[Vec<Vec<u8>>]) -> Bytes {
    let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
    encode_unit(head, commands.iter().map(|args| (0, &args[..])))
}

fn entry(units: &[Bytes]) -> Bytes {
    let mut out = BytesMut::new();
    encode_entry(Stamp { era: 0, time_ms: 1_700_000_000_000, seed: 5 }, units, &mut out);
    out.freeze()
}

/// A keyspace with 100,000 keys.
fn filled() -> Keyspace {
    let mut keyspace = Keyspace::new(16, SEED);
    for chunk in 0..100 {
        let commands: Vec<Vec<Vec<u8>>> =
            (chunk * 1000..chunk * 1000 + 1000).map(|number| set(number).into()).collect();
        keyspace.apply(&entry(&[unit(&commands)]), false).expect("an entry of ours");
    }
    keyspace
}

fn apply() {
    // Spread over all keys, like real requests.
    let numbers = || (0..BATCH).map(|number| number * 7919 % 100_000);
    let sets: Vec<Bytes> = numbers().map(|number| unit(&[set(number).into()])).collect();
    let incrs: Vec<Bytes> =
        (0..BATCH).map(|number| unit(&[vec![b"INCR".to_vec(), format!("counter:{number}").into_bytes()]])).collect();
    for (name, units) in [("256 SETs", &sets), ("256 INCRs", &incrs)] {
        let entry = entry(units);
        for (whose, want_replies) in [("with replies", true), ("on a follower", false)] {
            let mut keyspace = filled();
            measure(&format!("apply {name} {whose}"), BATCH, || keyspace.apply(&entry, want_replies));
        }
    }
    let keyspace = filled();
    let gets: Vec<Vec<Vec<u8>>> = numbers().map(|number| vec![b"GET".to_vec(), key(number)]).collect();
    let gets = unit(&gets);
    let all = Budget { steps: u64::MAX, bytes: usize::MAX, first_bytes: usize::MAX, must: true, may_need_memory: true };
    measure("read 256 GETs", BATCH, || keyspace.read_unit(&Moment::new(1_700_000_000_000, 1), &gets, all));
}

async fn group_of_one(dir: &std::path::Path) -> (Node, Group) {
    let identity = Identity { cluster: Uuid::new_v4(), member: 1, incarnation: Uuid::new_v4() };
    let engine = Engine::new(Keyspace::new(16, SEED), Arc::new(SystemEnv), Arc::new(Metrics::new(Vec::new())));
    let mut config = NodeConfig::new(identity, dir, "127.0.0.1:0");
    config.clock = engine.clock().clone();
    let node = Node::open(config).await.expect("a node");
    let peer = node.peer_addr().to_string();
    let me = Member { peer, incarnation: identity.incarnation, wants_vote: true, ..Member::default() };
    let group = node.open_group(0, Arc::new(engine), Start::Bootstrap(me)).await.expect("a group");
    group.wait_leader(Duration::from_secs(30)).await.expect("it leads itself");
    group.propose(encode_create_unit(16, SEED)).await.expect("the first entry");
    (node, group)
}

fn propose() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    let (node, group) = runtime.block_on(group_of_one(dir.path()));
    for at_once in [1_u64, 50, 800] {
        let units: Vec<Bytes> = (0..at_once).map(|number| unit(&[set(number).into()])).collect();
        measure(&format!("propose {at_once} at once, on the real disk"), at_once, || {
            let proposals = units.iter().map(|unit| group.propose(unit.clone()));
            runtime.block_on(async { futures_util::future::try_join_all(proposals).await }).expect("acknowledged")
        });
    }
    runtime.block_on(node.shutdown(Duration::from_secs(10)));
}

fn main() {
    parse();
    apply();
    propose();
}
