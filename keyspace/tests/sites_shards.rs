//! A site with two shards: moves, pages and transactions across shards. The simulator checks them against an oracle.

use bytes::Bytes;
use quorate_keyspace::sites::{self, PAGE_BYTES, Progress, Reply};
use quorate_keyspace::steps::{Step, StepReply};
use quorate_keyspace::{Decision, Keyspace, Move, Obstacle, Parcel, ShardLock, UnitKind, bucket_of, slot_of};

use crate::chunking::Checkpoint;
use crate::common::{Member, fingerprint, restore};
use crate::sites::{begin, contents, join, merge, numbered, pages, run_all, site, sites, step};

fn apply(shard: &mut Member, unit: Bytes) -> Bytes {
    let entry = shard.entry(&[unit]);
    shard.keyspace.apply(&entry, true).unwrap().remove(0)
}

/// Releases the bucket of `b`. Returns the adoption.
fn release(source: &mut Member) -> Bytes {
    source.apply(Step::Release(Move { number: 1, to: 2, buckets: bucket_of(slot_of(b"b")), is_first: true }).encode());
    Step::Adopt(source.keyspace.adoption(1, &mut Vec::new()).unwrap()).encode()
}

/// A new shard that adopts a copy of the bucket, as from another member.
fn adopt(source: &Member, adoption: Bytes) -> Member {
    let mut target = Member::over(Keyspace::new(16, [7, 11]).without_buckets());
    target.apply(source.keyspace.founding().unwrap().encode());
    target.keyspace.offer(Parcel::of(1, &restore(&source.keyspace.released(1).unwrap())));
    target.apply(adoption);
    target
}

/// The shards with `a` and with `b`.
fn split(mut source: Member) -> [Member; 2] {
    let adoption = release(&mut source);
    let target = adopt(&source, adoption);
    [source, target]
}

fn send(shard: &Member, peer: &mut Member) {
    assert_eq!(shard.keyspace.check_shadows(), Ok(()));
    pages(shard, peer, PAGE_BYTES).iter().for_each(|page| assert_eq!(merge(peer, page), Reply::Done));
}

fn probe(peer: &Member, shards: &mut [Member; 2]) -> Progress {
    let mut progress = Progress::default();
    for shard in shards {
        let Reply::Resume(more) = merge(shard, &peer.keyspace.probe(1).unwrap()) else { panic!("no cursors") };
        progress.add(&more);
    }
    progress
}

/// Runs a command on a copy of `b`, and returns the size of that copy. `meanwhile` gets the shard of `b` before it
/// commits.
fn run_across([first, second]: &mut [Member; 2], line: &str, meanwhile: impl FnOnce(&mut Member)) -> usize {
    let (part, list_ends) = (first.unit(UnitKind::Transaction, &[], &[line]), line.starts_with("LMOVE").then_some(1));
    let lock = |key| ShardLock {
        slots: Some(vec![slot_of(key)]),
        gathers: true,
        part: &part,
        list_ends,
        ..ShardLock::default()
    };
    apply(first, Step::TakeLock(9, lock(b"a"), Vec::new()).encode());
    let granted = StepReply::decode(apply(second, Step::TakeLock(9, lock(b"b"), vec![&b"b"[..]]).encode()));
    let StepReply::Granted { values: Some(values), clocks: [revision, now_ms], .. } = granted else {
        panic!("no lock")
    };
    let decision = Decision { participants: vec![2], revision, time: now_ms, ..Decision::default() };
    let decided = StepReply::decode(apply(first, Step::Decide(9, decision, vec![&values[..]]).encode()));
    let StepReply::Committed(decision, _) = decided else { panic!("the lock is gone") };
    meanwhile(second);
    apply(second, Step::Commit(9, decision).encode());
    values.len()
}

#[test]
fn a_command_across_shards_merges_as_on_one_shard() {
    let (long, queue) = (format!("RPUSH b{}", numbered("e", 3000)), "RPUSH a x; RPUSH b 1 2 3 4 5 6 7");
    let script = |calls: &str| format!("EVAL \"{}\" 2 a b", calls.replace('(', "redis.call("));
    for (before, line, at_peer) in [
        ("SET b 5", &script("('incr','b') ('del','b') ('incr','b') ('incr','a')")[..], "INCRBY b 10"),
        ("SADD b m", &script("('sadd','b','m')"), "SREM b m"),
        (&format!("{long}; LPOP b 9"), &script("('lset','b',7,'new') ('move','b',1)"), "RPUSH b peer"),
        ("SADD a m; SADD b n", "SMOVE a b m", "DEL b"),
        ("HSET b f 1; HPEXPIRE b 900 FIELDS 1 f", "RENAME b a", "HSET b g 2"),
        (&format!("{long}; LPOP b 2000"), "LMOVE b a RIGHT LEFT", "LPOP b"),
        (queue, "LMOVE a b LEFT LEFT", "RPOP b"),
        (&format!("{queue}; PEXPIRE b 50"), "LMOVE a b LEFT RIGHT", "SET other 1"),
        ("RPUSH a x; HSET b f 1; PEXPIRE b 50", "LMOVE a b LEFT RIGHT", "SET other 1"),
    ] {
        let [[mut whole, mut expected], [source, mut peer]] = [(); 2].map(|()| {
            let [mut eu, mut us] = sites();
            run_all(&mut eu, before);
            send(&eu, &mut us);
            run_all(&mut us, at_peer);
            eu.now_ms += 100;
            eu.run("DEL nothing");
            [eu, us]
        });
        run_all(&mut whole, line);
        send(&whole, &mut expected);
        let mut shards = split(source);
        // The peer's cursor passes the revisions of the coordinator.
        let bytes = run_across(&mut shards, line, |shard| {
            (0..50).for_each(|_| _ = step(shard, &sites::Step::Record));
            send(shard, &mut peer);
        });
        shards.iter().for_each(|shard| send(shard, &mut peer));
        assert!(contents(&peer) == contents(&expected), "{line}");
        assert!(bytes < 1000 || !line.starts_with("LMOVE"), "{line} copies {bytes} bytes");
    }
}

#[test]
fn a_late_write_survives_on_a_copy_and_through_a_move() {
    for (before_move, across) in [("RPUSH b new", "COPY b a"), ("RPUSH a new", "LMOVE a b LEFT RIGHT")] {
        let [mut eu, mut us] = sites();
        run_all(&mut eu, "RPUSH b 1 2 3 4 5 6 7");
        send(&eu, &mut us);
        run_all(&mut us, "PEXPIRE b 200");
        eu.now_ms += 900;
        us.now_ms += 900;

        run_all(&mut eu, before_move);
        let mut shards = split(eu);
        run_across(&mut shards, across, |_| ());
        shards.iter().for_each(|shard| send(shard, &mut us));
        us.expect("LRANGE b 0 -1", "*1\r\n$3\r\nnew\r\n");
    }
}

#[test]
fn a_key_that_moves_between_its_pages_arrives_whole() {
    let ([mut eu, mut us], mut bookmarks) = (sites(), sites::Bookmarks::default());
    run_all(&mut us, &format!("SADD b{}", numbered("m", 300)));
    for page in us.keyspace.round(1, &crate::sites::probe(&us, &mut eu), 300).unwrap().take(5) {
        assert_eq!(merge(&mut eu, &page.bytes), Reply::Done);
        bookmarks.accept(page.receipt);
    }
    let held_bytes = eu.keyspace.stored_bytes();
    let mut shards = split(eu);
    assert!(shards[0].keyspace.stored_bytes() < held_bytes / 2);

    let round = us.keyspace.round(1, &probe(&us, &mut shards), 300).unwrap();
    let next = round.after(&bookmarks).find(|page| page.changed_bytes > 0).unwrap();
    assert!(matches!(merge(&mut shards[1], &next.bytes), Reply::Resume(_)));
    bookmarks.reject(&next.receipt);

    let round = us.keyspace.round(1, &probe(&us, &mut shards), 300).unwrap();
    for page in round.after(&bookmarks).without_idle_shards() {
        assert_eq!(merge(&mut shards[1], &page.bytes), Reply::Done);
    }
    shards[1].expect("SCARD b", ":300\r\n");
}

#[test]
fn a_key_is_recorded_before_it_is_copied() {
    let mut plain = Member::newest();
    run_all(&mut plain, "RPUSH b 1 2 3 4 5 6 7");
    let (mut shards, token) = (split(plain), &[0; 16]);
    let part = sites::Step::Begin { token, own: 1, credentials: 0, list: vec![site(1)] }.encode();
    for shard in &mut shards {
        assert_eq!(Obstacle::of(&apply(shard, part.clone())), Some(Obstacle::Moved(1)), "no shard begins alone");
        apply(shard, Step::TakeLock(1, ShardLock { part: &part, ..ShardLock::default() }, Vec::new()).encode());
        assert!(!restore(&shard.keyspace.view().without_sites()).has_locks(), "nor after a recovery");
        apply(shard, Step::Commit(1, Decision::default()).encode());
    }
    assert!(shards[1].keyspace.why_unsplittable().is_some());
    run_across(&mut shards, "LMOVE b a LEFT LEFT", |shard| assert_eq!(step(shard, &sites::Step::Record), Reply::Done));
    shards.iter().for_each(|shard| assert_eq!(shard.keyspace.check_shadows(), Ok(())));
    shards[1].expect("LLEN b", ":6\r\n");
}

#[test]
fn a_lock_delays_only_the_pages_with_its_keys_and_holds_the_horizon_at_its_time() {
    let [eu, mut us] = sites();
    let mut shards = split(eu);
    let (since, locked_ms) = (probe(&us, &mut shards), shards[1].now_ms);
    let changes = |us: &Member| Vec::from_iter(us.keyspace.round(1, &since, PAGE_BYTES).unwrap().without_idle_shards());
    let empty = us.keyspace.round(1, &since, PAGE_BYTES).unwrap().nth(1).unwrap().bytes;
    assert!(changes(&us).is_empty());
    run_all(&mut us, "SET b 1");
    let [page] = &changes(&us)[..] else { panic!("the other shard needs no page") };
    let unit = sites::Step::Merge { page: &page.bytes, has_memory: true }.encode();
    assert_eq!(Obstacle::of(&apply(&mut shards[0], unit.clone())), Some(Obstacle::Moved(1)));
    run_across(&mut shards, "COPY a b", |shard| {
        shard.now_ms += 500;
        assert_eq!(merge(shard, &empty), Reply::Done);
        assert_eq!(Obstacle::of(&apply(shard, unit)), Some(Obstacle::Locked));
        send(&shard.restored(), &mut us);
    });
    assert_eq!(us.keyspace.sites().unwrap().cursor_in(1, bucket_of(slot_of(b"b"))).unwrap().time_ms, locked_ms);
    assert_eq!(merge(&mut shards[1], &page.bytes), Reply::Done);
}

#[test]
fn a_move_carries_tombstones_and_cursors_even_to_a_replica_that_adopts_after_the_site_has_left() {
    let (mut eu, mut checkpoint) = (Member::newest(), Checkpoint::default());
    begin(&mut eu, 1, vec![site(1)]);
    let mut us = join(&mut eu, 2);
    run_all(&mut us, &format!("SET a 1; SADD b{}", numbered("m", 3000)));
    send(&us, &mut eu);
    run_all(&mut eu, "DEL a; SREM b m1 m2");
    let mut reload = |shard: &Member| {
        checkpoint.take(&shard.keyspace);
        assert!(fingerprint(&checkpoint.load().unwrap()) == fingerprint(&shard.keyspace));
    };
    reload(&eu);
    let (cursor, adoption) = (eu.keyspace.sites().unwrap().cursor(2), release(&mut eu));
    reload(&eu);
    let target = adopt(&eu, adoption.clone());
    for (shard, tombstones) in [(eu.restored(), 1), (target.restored(), 2)] {
        assert_eq!(
            (shard.keyspace.site_counts().tombstones, shard.keyspace.sites().unwrap().cursor(2)),
            (tombstones, cursor)
        );
        send(&shard, &mut us);
    }
    us.expect("SCARD b", ":2998\r\n");

    let part = sites::Step::Leave.encode();
    apply(&mut eu, Step::TakeLock(1, ShardLock { part: &part, ..ShardLock::default() }, Vec::new()).encode());
    apply(&mut eu, Step::Commit(1, Decision::default()).encode());
    assert!(eu.keyspace.sites().is_none());
    assert!(fingerprint(&adopt(&eu.restored(), adoption).keyspace) == fingerprint(&target.keyspace));
    eu.apply(Step::Drop(1).encode());
    reload(&eu);
}
