//! Reads arbitrary bytes as an RDB file, an append-only file or a replication stream, and applies the result.
//!
//! Nothing may panic, the result must not depend on where the input is cut, every state must survive a snapshot, and
//! its export must load.

#![no_main]
#![allow(dead_code, reason = "the server uses the rest")]

#[path = "../../link/src/error.rs"]
mod error;
#[path = "../../link/src/import.rs"]
mod import;
#[path = "../../link/src/input.rs"]
mod input;
#[path = "../../link/src/rdb/mod.rs"]
mod rdb;
#[path = "../../link/src/stream.rs"]
mod stream;

use std::ops::ControlFlow::Continue;
use std::sync::LazyLock;

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use quorate_keyspace::entry::encode_link_unit;
use quorate_keyspace::export::{Export, Target};
use quorate_keyspace::*;

static FORMAT: LazyLock<String> = LazyLock::new(|| std::env::var("FORMAT").expect("FORMAT"));

/// The commands in the input, and whether all of it was valid.
fn read(format: &str, bytes: &[u8], step: usize) -> (Vec<u8>, bool) {
    let (input, mut commands) = (&mut input::Input::new((bytes, step)), Vec::new());
    let (options, summary) = (rdb::Options { skips_unsupported: true, ..Default::default() }, &mut Default::default());
    let read = async {
        match format {
            "rdb" => rdb::read(input, &mut commands, options, summary).await,
            "aof" => import::read_file(input, &mut commands, (options, true), summary).await,
            _ => {
                while let Some(batch) = stream::next_batch(input).await? {
                    commands.extend(batch.commands);
                }
                Ok(())
            }
        }
    };
    let is_valid = read.now_or_never().expect("a slice never waits").is_ok();
    (commands, is_valid)
}

/// The state after the commands, and whether all of them were applied.
fn apply(commands: &[u8], follows: bool) -> (View, bool) {
    let link =
        Link { id: 1, follows, is_loading: !follows, positions: vec![LinkPosition::default()], ..Link::default() };
    let limits = [("write-memory-limit", 4 << 20), ("script-work-limit", 2)];
    let steps = [
        LinkStep::Set(link.clone()),
        LinkStep::Commands { shard: 0, is_partial: false, bytes: commands },
        LinkStep::Commit(link),
    ];
    let units: Vec<Bytes> = (limits.map(|(name, value)| encode_setting_unit(name, value)).into_iter())
        .chain([encode_level_unit(LEVEL)])
        .chain(steps.iter().zip(0..).map(|(step, version)| encode_link_unit(1, version, step)))
        .collect();
    let (mut keyspace, mut entry) = (Keyspace::new(2, [1, 2]), BytesMut::new());
    encode_entry_at(LEVEL, Stamp { era: 0, time_ms: 1 << 40, seed: 1 }, &units, &mut entry);
    let replies = keyspace.apply(&entry, true).expect("no input stops a member");
    (keyspace.view(), replies.iter().all(|reply| reply[0] != b'-'))
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let (commands, is_valid) = read(&FORMAT, bytes, usize::MAX);
    assert!(read(&FORMAT, bytes, 1 + bytes.len() % 13) == (commands.clone(), is_valid));
    let (view, _) = apply(&commands, *FORMAT == "stream");

    let (mut restore, mut chunk) = (Restore::new(&view.header()).expect("its header"), Vec::new());
    for (id, _) in view.chunks() {
        chunk.clear();
        view.encode(id, &mut chunk);
        restore.add(id, &chunk).expect("its chunk");
    }
    restore.finish().expect("all chunks");

    let mut file = Vec::new();
    let _ = Export::new(&view, Target::Redis, true).write(&mut |piece| Continue(file.extend(piece)));
    let (commands, is_valid) = read("rdb", &file, usize::MAX);
    let (copy, is_applied) = apply(&commands, false);
    assert!(is_valid && (is_applied && copy.keys() == view.keys() || view.footprint() > 1 << 20));
});
