//! What an engine reports to the rest of the process.

use bytes::BytesMut;
use quorate_common::config::Settings;
use quorate_common::env::SystemEnv;
use quorate_common::hub::{Mailbox, Take};
use quorate_keyspace::entry::{UnitHead, UnitKind, encode_unit};
use quorate_keyspace::reply::{Proto, ReplyBuf};
use quorate_keyspace::{encode_create_unit, encode_setting_unit};
use quorate_raft::StateMachine;

use super::*;

fn read(mailbox: &Mailbox) -> String {
    let mut out = ReplyBuf::new(Proto::Resp3);
    mailbox.take(Take::All, usize::MAX, &mut out);
    String::from_utf8_lossy(out.bytes()).replace("\r\n", " ")
}

#[test]
fn an_engine_reports_entries_however_they_are_applied_but_not_those_that_are_replayed() {
    let hub = Arc::new(Hub::new(Settings::default()));
    let mailbox = Arc::new(Mailbox::default());
    let engine = Engine::new(Keyspace::new(1, [1, 2]), Arc::new(SystemEnv), Arc::new(Metrics::new(Vec::new())));
    hub.track(1, &mailbox, Arc::default());
    let cache = || {
        let reading = hub.begin_read(1, [(0, "k".into())].into(), || engine.with(quorate_keyspace::View::revision));
        hub.end_read(1, reading, Some(None));
    };
    cache();
    let entry = |line: &str| {
        let args: Vec<Bytes> = line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
        let mut entry = bytes::BytesMut::new();
        engine.encode_batch(&[encode_unit(head, [(0, &args[..])].into_iter())], &mut entry);
        entry.freeze()
    };
    engine.apply(&entry("SET k replayed"), false).unwrap();
    engine.report_to(hub.clone(), 7);
    let revision = engine.with(quorate_keyspace::View::revision);
    assert_eq!((revision > 0, hub.delivered()), (true, revision), "nobody has to wait for what was replayed");
    assert_eq!(read(&mailbox), "");
    engine.apply(&entry("SET k 1"), false).unwrap();
    assert_eq!(read(&mailbox), ">2 $10 invalidate *1 $1 k ");
    cache();
    engine.apply_quickly(&entry("SET k 2"), true).expect("a quick entry").unwrap();
    assert_eq!(read(&mailbox), ">2 $10 invalidate *1 $1 k ");
    cache();
    engine.apply_guarded(&entry("DEL k"), false).unwrap();
    assert_eq!(read(&mailbox), ">2 $10 invalidate *1 $1 k ");
    cache();
    engine.apply(&entry("SET other 1"), true).unwrap();
    assert_eq!(read(&mailbox), "");
    engine.install(engine.view());
    assert_eq!(read(&mailbox), ">2 $10 invalidate _ ");
}

/// Applies a write on a thread, and lets the first client begin to track between the write and its announcement.
/// Returns the client's notices.
#[cfg(not(madsim))]
fn notices_of_a_late_tracker(engine: &Engine, thread: apply::Thread) -> String {
    let hub = Arc::new(Hub::new(Settings::default()));
    let mailbox = Arc::new(Mailbox::default());
    engine.report_to(hub.clone(), 7);

    let args = ["SET", "k", "1"].map(Bytes::from);
    let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
    let mut entry = BytesMut::new();
    engine.encode_batch(&[encode_unit(head, [(0, &args[..])].into_iter())], &mut entry);
    let entry = entry.freeze();

    // The announcement waits for this guard.
    let revision = engine.with(quorate_keyspace::View::revision);
    let source = engine.restart_history(crate::shard::feed::Position { index: 0, revision });
    std::thread::scope(|scope| {
        scope.spawn(|| engine.apply_blocking(thread, &entry, quorate_keyspace::ApplyOptions::default()).unwrap());
        while engine.with(quorate_keyspace::View::revision) == revision {
            std::thread::yield_now();
        }
        hub.track(1, &mailbox, Arc::default());
        drop(source);
    });
    read(&mailbox)
}

#[cfg(not(madsim))]
#[test]
fn an_entry_invalidates_a_later_tracker_only_if_that_could_read_the_old_state() {
    let engine = || Engine::new(Keyspace::new(1, [1, 2]), Arc::new(SystemEnv), Arc::default());
    assert_eq!(notices_of_a_late_tracker(&engine(), apply::Thread::Blocking), "");

    // A slow thread shows readers the old state.
    assert_eq!(notices_of_a_late_tracker(&engine(), apply::Thread::Slow), ">2 $10 invalidate _ ");

    let was_fed = engine();
    was_fed.begin_fed(1);
    assert!(was_fed.return_to_replica(|| None));
    assert_eq!(notices_of_a_late_tracker(&was_fed, apply::Thread::Blocking), ">2 $10 invalidate _ ");
}

#[test]
fn settings_reach_the_process_with_their_entry_or_with_a_snapshot() {
    let engine = |settings: &Settings| {
        let engine = Engine::new(Keyspace::new(1, [0, 0]), Arc::new(SystemEnv), Arc::default());
        engine.report_to(Arc::new(Hub::new(settings.clone())), 7);
        engine
    };
    const NAME: &str = "hash-max-listpack-entries";
    let [here, there] = [(); 2].map(|()| Settings::of(&[(NAME, "5")]).unwrap());
    let (applies, installs) = (engine(&here), engine(&there));
    assert_eq!(here.get(NAME).unwrap(), "5", "the group has no settings yet");
    let mut entry = BytesMut::new();
    applies.encode_batch(&[encode_create_unit(1, [1, 2]), encode_setting_unit(NAME, 9)], &mut entry);
    applies.apply(&entry.freeze(), false).unwrap();
    assert_eq!(here.get(NAME).unwrap(), "9");
    installs.install(applies.view());
    assert_eq!(there.get(NAME).unwrap(), "9");
}
