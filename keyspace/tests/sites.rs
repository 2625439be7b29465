//! Tenants with sites: their steps, their pages, and how they combine with other features. `src/sites/tests` checks the
//! conflict rules against an oracle.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use quorate_keyspace::base::hasher::Rng;
use quorate_keyspace::entry::encode_limited_entry;
use quorate_keyspace::sites::compare::{Answer, Position, Query};
use quorate_keyspace::sites::{Contents, PAGE_BYTES, Progress, Reply, Site, Step};
use quorate_keyspace::{
    ApplyOptions, CallId, Ceiling, Evictor, Keyspace, LEVEL, LinkStep, Moment, Proto, Stamp, UnitHead, UnitKind,
    encode_call_unit, encode_expire_unit, encode_level_unit, encode_open_unit, encode_unit,
};
use xxhash_rust::xxh3::xxh3_64;

use crate::chunking::Checkpoint;
use crate::common::{Member, fingerprint, restore, words};
use crate::{determinism, effects, links};

const TOKEN: &[u8] = b"0123456789abcdef";

pub fn site(id: u16) -> Site {
    Site { id, name: format!("site{id}"), addresses: vec![format!("host{id}:7100")], ..Site::default() }
}

pub fn step(member: &mut Member, step: &Step<'_>) -> Reply {
    let entry = member.entry(&[step.encode()]);
    Reply::decode(&member.keyspace.apply(&entry, true).unwrap()[0]).unwrap()
}

pub fn merge(member: &mut Member, page: &[u8]) -> Reply {
    step(member, &Step::Merge { page, has_memory: true })
}

#[track_caller]
fn assert_refused(reply: Reply, why: &str) {
    assert!(matches!(&reply, Reply::Refused(error) if error.text().contains(why)), "{reply:?}");
}

pub fn begin(member: &mut Member, own: u16, list: Vec<Site>) -> Reply {
    step(member, &Step::Begin { token: TOKEN, own, credentials: 5, list })
}

/// Makes a member the first site.
pub fn create(mut member: Member) -> Member {
    assert_eq!(begin(&mut member, 1, vec![site(1)]), Reply::Done);
    while matches!(step(&mut member, &Step::Record), Reply::Recording(_)) {}
    member
}

/// A site with another hash seed that joins through this one.
pub fn join(through: &mut Member, id: u16) -> Member {
    join_at(through, id, through.keyspace.level())
}

pub fn join_at(through: &mut Member, id: u16, level: quorate_keyspace::Level) -> Member {
    let Reply::List(list) = step(through, &Step::Add { site: site(id), databases: 16 }) else { panic!("not added") };
    let mut member = Member::over(Keyspace::new(16, [id.into(), 3]));
    member.apply(encode_level_unit(level));
    assert_eq!(begin(&mut member, id, list), Reply::Done);
    member
}

pub fn sites() -> [Member; 2] {
    sites_at(LEVEL)
}

pub fn sites_at(level: quorate_keyspace::Level) -> [Member; 2] {
    let mut first = create(Member::at_level(level));
    let second = join(&mut first, 2);
    [first, second]
}

fn id(member: &Member) -> u16 {
    member.keyspace.sites().unwrap().own()
}

pub fn probe(from: &Member, to: &mut Member) -> Progress {
    match merge(to, &from.keyspace.probe(id(to)).unwrap()) {
        Reply::Resume(progress) => *progress,
        other => panic!("a probe got the reply {other:?}"),
    }
}

/// The pages that a peer lacks.
pub fn pages(from: &Member, to: &mut Member, page_bytes: usize) -> Vec<Bytes> {
    let since = probe(from, to);
    from.keyspace.round(id(to), &since, page_bytes).unwrap().map(|page| page.bytes).collect()
}

pub fn send(from: &Member, to: &mut Member, page_bytes: usize) {
    pages(from, to, page_bytes).iter().for_each(|page| assert_eq!(merge(to, page), Reply::Done));
    assert_eq!(to.keyspace.check_shadows(), Ok(()));
}

pub type AllKeys = BTreeMap<(u16, Vec<u8>), Option<Contents>>;

pub fn contents(member: &Member) -> AllKeys {
    let keys =
        (0..16).flat_map(|db| member.keyspace.stored_keys(db, 0, 1 << 20).0.into_iter().map(move |key| (db, key)));
    keys.map(|(db, key)| ((db, key.clone()), member.keyspace.contents(db, &key))).collect()
}

/// The keys and fields that clients see.
pub fn unexpired(member: &Member) -> AllKeys {
    let mut keys = contents(member);
    keys.retain(|_, key| {
        let key = key.as_mut().unwrap();
        let had_elements = !key.elements.is_empty();
        key.elements.retain(|(.., expiry)| *expiry > member.now_ms);
        key.expiry > member.now_ms && had_elements != key.elements.is_empty()
    });
    keys
}

/// Exchanges rounds until the sites are equal, and have collected all that they can.
#[track_caller]
pub fn settle<const N: usize>(all: &mut [Member; N]) {
    for pair in (0..7 * N * N).map(|n| [n / N % N, n % N]) {
        if let Ok([from, to]) = all.get_disjoint_mut(pair) {
            send(from, to, PAGE_BYTES);
            to.expire_due(1 << 20);
        }
    }
    for member in &*all {
        assert!(contents(member) == contents(&all[0]), "the sites differ");
        let counts = member.keyspace.site_counts();
        assert_eq!((counts.tombstones, counts.shadows), (0, member.keyspace.keys()));
        assert_eq!(member.keyspace.check_shadows(), Ok(()));
    }
}

pub fn run_all(member: &mut Member, lines: &str) {
    lines.split("; ").for_each(|line| assert!(!member.run(line).starts_with('-'), "{line}"));
}

pub fn numbered(prefix: &str, count: usize) -> String {
    (0..count).map(|n| format!(" {prefix}{n}")).collect()
}

/// In a debug build, a handler that edits a key without a touch panics here.
#[test]
fn each_write_reaches_the_peer_and_its_change_log() {
    let writes = effects::EVENTS.iter().filter(|(line, _)| !line.starts_with("BF."));
    for ((line, _), age_ms) in writes.flat_map(|event| [(event, 0), (event, 200_000)]) {
        let [mut plain, mut first] = [effects::filled(), create(effects::filled())];
        let (mut second, mut replica) = (join(&mut first, 2), Member::newest());
        second.set("change-log", 1);
        links::step(&mut replica, &LinkStep::Set(links::following()));
        let mut changes = Vec::new();
        let mut sync = |first: &Member, second: &mut Member| {
            for page in pages(first, second, PAGE_BYTES) {
                changes.extend(links::recorded(second, Step::Merge { page: &page, has_memory: true }.encode()));
            }
        };
        sync(&first, &mut second);
        [&mut plain, &mut first].into_iter().for_each(|member| member.now_ms += age_ms);
        let reply = first.run(line);
        assert!(
            reply == plain.run(line) || line.starts_with("XADD") && line.contains('*') && reply.ends_with("-1\r\n"),
            "{line}"
        );
        sync(&first, &mut second);
        links::send(&mut replica, &changes);
        assert_eq!([&first, &second].map(|member| member.keyspace.check_shadows()), [Ok(()), Ok(())], "{line}");
        assert!(contents(&first) == contents(&second) && contents(&first) == contents(&replica), "{line}");
    }
}

#[test]
fn one_site_answers_like_a_tenant_without_sites() {
    for seed in 0..32 {
        let (mut rng, mut plain) = (Rng::new(seed), Member::newest());
        plain.set("script-work-limit", 5);
        if seed % 2 == 0 {
            determinism::lower_limits(&mut plain);
        }
        let mut site = create(plain.restored());
        for nth in 0..150 {
            let call = determinism::random_call(&site, seed as usize / 2, rng.next_u64());
            // A site spends revisions on its own steps.
            if call.iter().any(|word| word == b"revision") {
                continue;
            }
            let line =
                Vec::from_iter(call.iter().map(|word| format!("{:.40}", word.escape_ascii().to_string()))).join(" ");
            (plain.now_ms, plain.seed) = (plain.now_ms + rng.below(60), nth);
            (site.now_ms, site.seed) = (plain.now_ms, nth);
            assert_eq!(site.run_args(&call), plain.run_args(&call), "seed {seed}: {line}");
            assert_eq!(site.keyspace.check_shadows(), Ok(()), "seed {seed}: {line}");
            if unexpired(&site) != unexpired(&plain) {
                assert!(line.contains("incr"), "seed {seed}: only rounding may differ, not {line}");
                break;
            }
            if nth % 20 == 0 {
                [&mut plain, &mut site].into_iter().for_each(|member| _ = member.expire_due(1000));
            }
        }
    }
}

/// A call, a transaction, expiry, eviction, or the first pages of a round from a peer.
fn random_units(rng: &mut Rng, focus: usize, member: &Member, peer: &Member) -> Vec<Bytes> {
    let keyspace = &member.keyspace;
    match rng.below(20) {
        0..4 => {
            let pages = pages(peer, &mut Member::over(Keyspace::from_view(keyspace)), 1 << rng.below(16));
            let count = if rng.below(3) == 0 { rng.below(pages.len() as u64) as usize } else { pages.len() };
            pages[..count].iter().map(|page| Step::Merge { page, has_memory: true }.encode()).collect()
        }
        4..6 => vec![encode_expire_unit(keyspace.due(member.now_ms, 100).iter().map(|(db, key)| (*db, &key[..])))],
        6 => Vec::from_iter(Evictor::new(rng.next_u64()).choose(keyspace, member.now_ms, 1)),
        choice => {
            let (kind, count) = if choice < 9 { (UnitKind::Transaction, 3) } else { (UnitKind::Batch, 1) };
            let calls = Vec::from_iter((0..count).map(|_| determinism::random_call(member, focus, rng.next_u64())));
            let head = UnitHead { kind, proto: Proto::Resp2, watches: &[] };
            vec![encode_unit(head, calls.iter().map(|call| (0, &call[..])))]
        }
    }
}

#[test]
fn sites_and_their_replicas_converge_after_random_commands_and_restarts() {
    for seed in 0..21 {
        let ([mut first, mut second], mut rng) = (sites(), Rng::new(seed));
        // Sites of earlier releases must converge with the others.
        let third = join_at(&mut first, 3, [5, 6, LEVEL][seed as usize % 3]);
        step(&mut second, &Step::Hello { from: 1, list: first.keyspace.sites().unwrap().list().to_vec() });
        determinism::lower_limits(&mut first);
        let mut all = [first, second, third];
        for member in &mut all {
            member.set("script-work-limit", 2);
            member.set("maxmemory-policy", 6);
        }
        // Another member of each site, which restarts from its checkpoints.
        let mut replicas = all.each_ref().map(|member| (member.restored(), Checkpoint::default()));
        for _ in 0..200 {
            let at = rng.below(3) as usize;
            let [member, peer] = all.get_disjoint_mut([at, (at + 1 + rng.below(2) as usize) % 3]).unwrap();
            let (replica, checkpoint) = &mut replicas[at];
            member.now_ms += rng.below(120);
            let mut units = random_units(&mut rng, seed as usize, member, peer);
            // Level 5 takes no page with a document.
            units.retain(|unit| seed % 3 != 0 || !unit.windows(5).any(|name| name == b"json."));
            // Some entries find the site full, so that commands roll back.
            let bytes = member.keyspace.stored_bytes();
            let ceiling = (rng.below(8) == 0).then_some(Ceiling { bytes, quota: 1 << 20 });
            let (stamp, mut entry) = (Stamp { era: 0, time_ms: member.now_ms, seed: rng.next_u64() }, BytesMut::new());
            encode_limited_entry(member.keyspace.level(), stamp, ceiling, &units, &mut entry);
            member.keyspace.apply(&entry, true).unwrap();
            replica.keyspace.apply(&entry, false).unwrap();
            assert_eq!(member.keyspace.check_shadows(), Ok(()), "seed {seed}");
            let state = |of: &Keyspace| (of.header(), of.stored_bytes(), of.due(stamp.time_ms, 100));
            assert_eq!(state(&replica.keyspace), state(&member.keyspace), "seed {seed}");
            if rng.below(12) == 0 {
                assert!(fingerprint(&replica.keyspace) == fingerprint(&member.keyspace), "seed {seed}");
                checkpoint.take(&member.keyspace.view());
                replica.keyspace = Keyspace::from_view(&checkpoint.load().unwrap());
                let mut receiver = Member::over(Keyspace::from_view(&peer.keyspace));
                let [own, restored] = [&*member, &*replica].map(|from| pages(from, &mut receiver, PAGE_BYTES));
                assert!(own == restored, "seed {seed}: a new leader sends other cells");
            }
        }
        let now_ms = all.iter().map(|member| member.now_ms).max().unwrap();
        for (member, (replica, _)) in all.iter_mut().zip(replicas) {
            assert!(fingerprint(&replica.keyspace) == fingerprint(&member.keyspace), "seed {seed}");
            (member.keyspace, member.now_ms) = (replica.keyspace, now_ms);
        }
        settle(&mut all);
    }
}

#[test]
fn the_change_log_follows_a_stream_that_two_sites_change() {
    let lines = "XADD q * f v; XADD q MAXLEN 6 * g v; XDEL q #; XACK q g #; XACKDEL q g IDS 1 #; XGROUP CREATE q g 0; \
                 XREADGROUP GROUP g c COUNT 1 STREAMS q >; XREADGROUP GROUP g c COUNT 2 NOACK STREAMS q >";
    let rare =
        ["DEL q", "XGROUP DESTROY q g", "XGROUP SETID q g #", "XSETID q #", "XAUTOCLAIM q g d 0 0", "XTRIM q MINID #"];
    let lines = Vec::from_iter(lines.split("; ").cycle().take(32).chain(rare));
    let (mut both, mut replica, mut rng) = (sites(), Member::newest(), Rng::new(1));
    both[1].set("change-log", 1);
    links::step(&mut replica, &LinkStep::Set(links::following()));
    for nth in 0..2000 {
        let at = rng.below(2) as usize;
        let [member, peer] = both.get_disjoint_mut([at, 1 - at]).unwrap();
        member.now_ms = member.now_ms.max(peer.now_ms) + 1;
        let entries = member.run(&format!("XRANGE q - + COUNT {}", 1 + rng.below(6)));
        let id = entries.lines().rfind(|line| line.contains('-')).unwrap_or("1");
        let line = lines[rng.below(lines.len() as u64) as usize].replace('#', id);
        let unit = if rng.below(4) == 0 {
            Step::Merge { page: &pages(peer, member, PAGE_BYTES)[0], has_memory: true }.encode()
        } else {
            let head = UnitHead { kind: UnitKind::Batch, proto: Proto::Resp2, watches: &[] };
            encode_unit(head, [(0, &words(&line)[..])].into_iter())
        };
        links::send(&mut replica, &links::recorded(member, unit));
        let [source, copy] = [&both[1], &replica].map(|of| of.keyspace.stored(0, b"q").map(|key| key.digest()));
        assert_eq!(source, copy, "step {nth}");
    }
    settle(&mut both);
}

#[test]
fn a_page_that_changes_nothing_starts_a_round_unless_it_is_empty() {
    let [mut eu, mut us] = sites();
    run_all(&mut eu, "SET k v");
    send(&eu, &mut us, PAGE_BYTES);
    [&mut eu, &mut us].into_iter().for_each(|member| run_all(member, "DEL k"));
    for has_keys in [true, false] {
        let before = us.keyspace.cells_changed_at();
        send(&eu, &mut us, PAGE_BYTES);
        assert_eq!(us.keyspace.cells_changed_at() > before, has_keys);
    }
}

#[test]
fn an_increment_keeps_the_hashes_of_the_other_parts_of_its_counter() {
    let [mut eu, mut us] = sites();
    run_all(&mut us, "SET n 5; INCR n");
    send(&us, &mut eu, PAGE_BYTES);
    let segments = eu.keyspace.compare(&Query::Scan(Position::default())).unwrap().segments;
    let query = Query::Digests { peer: 2, in_detail: true, segments };
    let [before, after] = [(); 2].map(|()| {
        run_all(&mut eu, "INCR n");
        eu.keyspace.compare(&query).unwrap().digests.remove(0).hashes
    });
    assert_eq!((before.len(), before.iter().filter(|hash| after.contains(hash)).count()), (4, 3));
}

#[test]
fn a_comparison_covers_each_cell_once() {
    let [mut eu, mut us] = sites();
    run_all(&mut eu, &format!("MSET{}; SADD big{}", numbered("{k}", 400), numbered("m", 700)));
    run_all(&mut eu, "SETRANGE large 9000000 x; XADD q * f v; MOVE q 15; SREM big m1");
    send(&eu, &mut us, PAGE_BYTES);
    run_all(&mut us, "SADD big m5");
    let ask = |of: &Member, query: Query| {
        Answer::decode(&of.keyspace.compare(&Query::decode(&query.encode()).unwrap()).unwrap().encode()).unwrap()
    };
    let (mut next, mut scans, mut cells, mut different) = (Some(Position::default()), 0, 0, Vec::new());
    while let Some(at) = next {
        let found = ask(&eu, Query::Scan(at));
        let query = |peer| Query::Digests { peer, in_detail: true, segments: found.segments.clone() };
        let pairs = ask(&eu, query(2)).digests.into_iter().zip(ask(&us, query(1)).digests);
        for ((own, other), segment) in pairs.zip(found.segments) {
            cells += own.hashes.len();
            different
                .extend(own.hashes.iter().filter(|hash| !other.hashes.contains(hash)).map(|_| segment.key.clone()));
        }
        (next, scans) = (found.next, scans + 1);
    }
    // Each key also has a cell for its TTL.
    assert_eq!((scans, cells, different), (2, 201 * 2 + 700 + 3, vec![b"big".to_vec()]));
    assert_eq!(ask(&eu, Query::Scan(Position { db: 15, cursor: u64::MAX })), Answer::default());
}

#[test]
fn the_first_site_records_its_keys_in_batches() {
    let mut first = Member::newest();
    run_all(&mut first, &format!("MSET{}; RPUSH l a b; SET n 5 EX 100; SADD m a", numbered("k", 6000)));
    assert_eq!(begin(&mut first, 1, vec![site(1)]), Reply::Done);
    assert_refused(step(&mut first, &Step::Add { site: site(2), databases: 16 }), "still recording");
    run_all(&mut first, "INCR n; LPUSH l c; EXPIRE m 50; DEL k0");
    assert!(matches!(step(&mut first, &Step::Record), Reply::Recording(1000..3000)));
    run_all(&mut first, "SWAPDB 0 3");
    let mut first = first.restored();
    while step(&mut first, &Step::Record) != Reply::Done {}
    let second = join(&mut first, 2);
    let mut both = [first, second];
    settle(&mut both);
    assert_eq!(both[1].keyspace.dbsize(3), 3002);
}

#[test]
fn steps_refuse_what_would_break_a_site() {
    assert_refused(begin(&mut Member::at_level(4), 1, vec![site(1)]), "Upgrade all members");
    assert_refused(begin(&mut effects::filled(), 2, vec![site(1), site(2)]), "not empty");
    assert_refused(begin(&mut Member::newest(), 3, vec![site(1)]), "an entry in the list");
    assert_refused(step(&mut Member::newest(), &Step::Record), "not a site");
    let mut follower = Member::newest();
    links::step(&mut follower, &LinkStep::Set(links::following()));
    assert_refused(begin(&mut follower, 1, vec![site(1)]), "follows a source");

    let [mut eu, _] = sites();
    assert_eq!(begin(&mut eu, 1, vec![site(1)]), Reply::Done, "a retry");
    assert_refused(begin(&mut eu, 9, vec![site(9)]), "a site already");
    let mut add = |site, databases| step(&mut eu, &Step::Add { site, databases });
    assert_refused(add(site(3), 4), "16 databases");
    assert_refused(add(Site { id: 3, ..site(2) }, 16), "has this name");
    assert_refused(add(Site { id: 2, ..site(3) }, 16), "used before");
    assert_refused(add(Site { name: "a b".into(), ..site(3) }, 16), "invalid site");
    (3..=8).for_each(|id| assert!(matches!(add(site(id), 16), Reply::List(_))));
    assert_refused(add(site(9), 16), "the limit");
    assert_refused(step(&mut eu, &Step::Hello { from: 2, list: vec![Site { id: 3, ..site(9) }] }), "the same id");
    assert_eq!(step(&mut eu, &Step::Hello { from: 9, list: vec![site(9)] }), Reply::OtherList);
    assert!(links::step(&mut eu, &LinkStep::Set(links::following())).contains("cannot import or follow"));
    assert!(crate::colocation::colocate(&mut eu, &["user:*:"]).contains("it has sites"));
}

#[test]
fn a_site_changes_its_addresses_and_leaves() {
    let [mut eu, mut us] = sites();
    let hello = |from: &Member| Step::Hello { from: id(from), list: from.keyspace.sites().unwrap().list().to_vec() };
    step(&mut us, &Step::Set { addresses: vec!["new:1".into()], credentials: 6 });
    step(&mut eu, &hello(&us));
    assert_eq!(eu.keyspace.sites().unwrap().get(2).unwrap().addresses, ["new:1"]);
    assert!(us.keyspace.outline().sites().is_some_and(|sites| sites.credentials() == 6 && sites.has_token(TOKEN)));
    assert!(!us.keyspace.sites().unwrap().has_token(&TOKEN[1..]));

    let mut checkpoint = Checkpoint::default();
    run_all(&mut us, "SET k v");
    checkpoint.take(&us.keyspace.view());
    step(&mut us, &Step::Pause(true));
    assert!(us.run("SET k w").starts_with("-READONLY This site is leaving"));
    send(&us, &mut eu, PAGE_BYTES);
    assert!(!us.keyspace.sites().unwrap().has_delivered() && us.keyspace.backlog(1, 9) == 1);
    send(&eu, &mut us, PAGE_BYTES);
    assert!(us.keyspace.sites().unwrap().has_delivered() && us.keyspace.backlog(1, 9) == 0);

    let late = us.keyspace.probe(1).unwrap();
    step(&mut us, &Step::Remove(2));
    assert!(us.run("SET k w").starts_with("-READONLY This site was removed"));
    step(&mut eu, &hello(&us));
    assert_eq!([merge(&mut eu, &late), step(&mut eu, &hello(&us))], [Reply::Removed, Reply::Removed]);
    let restored = restore(&us.keyspace.view().without_sites());
    step(&mut us, &Step::Leave);
    checkpoint.take(&us.keyspace.view());
    for view in [checkpoint.load().unwrap(), restored] {
        assert!(view.sites().is_none() && view.chunks().count() == 1 && view.keys() == 1);
    }
    us.expect("SET k w", "+OK\r\n");
    eu.expect("GET k", "$1\r\nv\r\n");
}

#[test]
fn a_site_is_joining_until_a_complete_peer_has_sent_all_buckets() {
    let [mut eu, mut us] = sites();
    run_all(&mut eu, "MSET a 1 b 2");
    let mut asia = join(&mut eu, 3);
    step(&mut us, &Step::Hello { from: 1, list: eu.keyspace.sites().unwrap().list().to_vec() });
    send(&asia, &mut us, PAGE_BYTES);
    assert_eq!([&eu, &us.restored()].map(|site| site.keyspace.site_state()), ["active", "joining"]);

    let pages = pages(&eu, &mut us, 1);
    for (nth, page) in pages.iter().enumerate() {
        merge(&mut us, page);
        assert_eq!(us.keyspace.site_state() == "active", nth + 1 == pages.len());
    }
    step(&mut us, &Step::Remove(1));
    assert_eq!(us.keyspace.site_state(), "active", "its only peer is empty, but it has its copy");
    [1, 2].into_iter().for_each(|id| _ = step(&mut asia, &Step::Remove(id)));
    assert_eq!(asia.keyspace.site_state(), "active", "no copy can come any more");
}

#[test]
fn a_rolled_back_site_is_found_after_its_revisions_have_caught_up() {
    let mut both = sites();
    settle(&mut both);
    let mut old = both[0].restored();
    run_all(&mut both[0], "SET lost 1");
    settle(&mut both);
    let [_, us] = &mut both;
    (0..200).for_each(|_| run_all(&mut old, "INCR n"));

    assert!(probe(us, &mut old).is_behind_acks(us.keyspace.sites().unwrap(), 1));
    let page = pages(&old, us, PAGE_BYTES).remove(0);
    assert_eq!(merge(us, &page).rolled_back(2), Some(1));

    assert_eq!(us.keyspace.peers_with(&[(0, 0)]), [1]);
    step(us, &Step::RolledBack(1));
    let us = &mut us.restored();
    assert!(us.keyspace.peers_with(&[(0, 0)]).is_empty());
    assert_eq!(merge(us, &old.keyspace.probe(2).unwrap()).rolled_back(2), Some(1));
    step(us, &Step::Remove(1));
    assert!(!us.keyspace.sites().unwrap().is_rolled_back(1));
}

#[test]
fn increments_add_up_and_saturate() {
    let mut both = sites();
    let max = i64::MAX;
    run_all(
        &mut both[0],
        &format!("INCRBYFLOAT f 0.25; INCRBY n {max}; HINCRBYFLOAT h f 1.5; ZINCRBY z 1e308 a; INCREX x"),
    );
    run_all(
        &mut both[1],
        "INCRBY f 2; INCRBY n 2; HINCRBY h f 1; ZINCRBY z 1e308 a; INCREX x BYINT 4; ZINCRBY z inf b",
    );
    settle(&mut both);
    let [eu, _] = &mut both;
    eu.expect("MGET f n x", &format!("*3\r\n$4\r\n2.25\r\n$19\r\n{max}\r\n$1\r\n5\r\n"));
    eu.expect("HGET h f", "$3\r\n2.5\r\n");
    eu.expect("ZMSCORE z a b", "*2\r\n$23\r\n1.7976931348623157e+308\r\n$3\r\ninf\r\n");
    run_all(eu, "DECR n");
    eu.expect("GET n", &format!("$19\r\n{max}\r\n"));
    settle(&mut both);
    assert_eq!(both[1].keyspace.site_counts().conflicts, 0);
}

#[test]
fn the_ttls_of_fields_merge_and_wait_for_the_horizon() {
    let mut both = sites();
    run_all(&mut both[0], "HSETEX h PX 100 FIELDS 5 a 1 b 1 c 1 d 1 e 1; HSET h f 1");
    settle(&mut both);
    let [eu, us] = &mut both;
    run_all(eu, "HPEXPIRE h 200 FIELDS 2 a b; HDEL h c");
    run_all(us, "HPEXPIRE h 900 FIELDS 2 a e; HPERSIST h FIELDS 1 b; HINCRBY h c 5");
    eu.now_ms += 150;
    assert_eq!(eu.expire_due(10), 0, "the peer may still extend a TTL");
    eu.expect("HEXISTS h e", ":0\r\n");
    for name in [&b"hlen"[..], b"hgetall", b"dump"] {
        let needs_entry = |later_ms: u64| {
            let (moment, mut out) =
                (Moment::new(eu.now_ms + later_ms, 0), quorate_keyspace::ReplyBuf::new(Proto::Resp2));
            let (command, args) = (quorate_keyspace::commands::lookup(name).unwrap(), [name, b"h"]);
            eu.keyspace.read_at(&moment, 0, 0, command, quorate_keyspace::Args::new(&args, 1), &mut out);
            moment.hidden() > 0
        };
        assert_eq!([0, 10, 60].map(needs_entry), [false, false, true], "only a new expiry needs an entry");
    }
    us.now_ms += 150;
    settle(&mut both);
    both[0].expect("HPTTL h FIELDS 6 a b c d e f", "*6\r\n:750\r\n:-1\r\n:-2\r\n:-2\r\n:750\r\n:-1\r\n");
    assert_eq!(both[0].keyspace.paths(0, b"h").len(), 4 + 3 + 1, "the TTLs of removed fields are collected");
}

#[test]
fn large_values_travel_in_bounded_pages() {
    let mut both = sites();
    let elements = numbered("element", 3000);
    run_all(&mut both[0], &format!("RPUSH l{elements}; SADD m{elements}; HSET h{elements}"));
    let [eu, us] = &mut both;
    assert!(pages(eu, us, 8000).iter().all(|page| page.len() < 8200));
    send(eu, us, 8000);
    run_all(eu, "LSET l 1500 x; LREM l 0 element7; LTRIM l 2 -3; SREM m element9");
    assert_eq!(
        us.keyspace.paths_of_page(&pages(eu, &mut us.restored(), PAGE_BYTES)[0]).unwrap().1.len(),
        7 + 2,
        "with the TTLs"
    );
    run_all(us, "LINSERT l AFTER element2000 y; LPUSH l z; RENAME h m");
    *eu = eu.restored();
    settle(&mut both);

    // A cell that exceeds a page ends between its shares.
    let mut third = join(&mut both[0], 3);
    let [eu, us] = &mut both;
    step(us, &Step::Hello { from: 1, list: eu.keyspace.sites().unwrap().list().to_vec() });
    run_all(eu, "SETRANGE s 3000000 a");
    run_all(us, "SETRANGE s 5000000 b");
    send(us, eu, PAGE_BYTES);
    send(eu, &mut third, PAGE_BYTES);
    assert!(contents(eu) == contents(&third));
    assert_eq!(third.keyspace.site_counts().conflicts, 1);
}

/// Replaces the checksum of a page.
fn sealed(mut page: Vec<u8>) -> Vec<u8> {
    page.truncate(page.len().saturating_sub(8));
    page.extend(xxh3_64(&page).to_le_bytes());
    page
}

#[test]
fn invalid_pages_are_rejected_and_change_nothing() {
    let [mut eu, mut us] = sites();
    let backup = us.restored();
    run_all(&mut eu, "SET k v");
    let page = pages(&eu, &mut us, PAGE_BYTES).remove(0).to_vec();
    let changed = |at: usize, byte: u8| [&page[..at], &[byte], &page[at + 1..]].concat();
    let key = page.windows(2).rposition(|two| two == b"\x01k").unwrap() - 1;
    let repeated = [&page[..key], &page[key..page.len() - 8].repeat(PAGE_BYTES / 20), &[0; 8]].concat();
    let cases = [
        (changed(page.len() - 12, 0xee), "wrong checksum"),
        (sealed(page[..page.len() - 3].to_vec()), "damaged"),
        (sealed(changed(0, 6)), "SITEVERSION"),
        (sealed(changed(key + 4, 99)), "SITEVERSION"),
        (sealed(changed(1, !page[1])), "another site"),
        (sealed(changed(9, !page[9])), "colocation rules"),
        (sealed(changed(key, 16)), "outside its round"),
        (sealed(repeated), "exceeds 4 MB"),
        (sealed([&page[..page.len() - 8], &page[key..]].concat()), "a repeated key"),
        (sealed([&page[..page.len() - 9], &page[key + 4..]].concat()), "a repeated share"),
    ];
    for (page, why) in cases {
        assert!(us.keyspace.outline().check_page(&page).is_err());
        assert_refused(merge(&mut us, &page), why);
    }
    assert_refused(merge(&mut eu, &page), "another site");
    assert_eq!((us.keyspace.chunks().count(), us.keyspace.sites().unwrap().cursor(1).unwrap().revision), (0, 0));

    send(&us, &mut eu, PAGE_BYTES);
    let page = pages(&eu, &mut us, PAGE_BYTES).remove(0);
    assert_refused(merge(&mut backup.restored(), &page), "this site has lost");
}

#[test]
fn extreme_numbers_in_a_page_do_not_damage_a_site() {
    let [mut eu, mut us] = sites();
    run_all(&mut eu, &format!("RPUSH l a; SET k v PXAT {}", i64::MAX - 1));
    let mut page = pages(&eu, &mut us, PAGE_BYTES).remove(0).to_vec();
    let position = [((1 << 63) + eu.now_ms).to_be_bytes(), ((3 << 62) - 1u64).to_be_bytes()];
    for [old, new] in [position, [i64::MAX.to_le_bytes(), (u64::MAX - 1).to_le_bytes()]] {
        let at = page.windows(8).position(|bytes| bytes == old).unwrap();
        page[at..at + 8].copy_from_slice(&new);
    }
    assert_eq!(merge(&mut us, &sealed(page)), Reply::Done);
    run_all(&mut us, "RPUSH l b");
    us.restored().expect("PEXPIRETIME k", &format!(":{}\r\n", i64::MAX));
}

#[test]
fn no_mutation_of_a_page_breaks_a_site() {
    let [mut eu, mut us] = sites();
    run_all(&mut us, "SET s old; RPUSH l x y; HSET h f old; ZADD z 2 a; PFADD p b");
    run_all(&mut us, "XADD q 1 f a; XGROUP CREATE q g 0");
    send(&us, &mut eu, PAGE_BYTES);
    run_all(&mut eu, "XADD q 2 f b; XREADGROUP GROUP g c NOACK STREAMS q >; XDEL q 1");
    run_all(&mut eu, "SET s new PX 50; LINSERT l AFTER x w; LPOP l; HSETEX h PX 90 FIELDS 1 f 1; HINCRBYFLOAT h f 0.5");
    run_all(&mut eu, "ZINCRBY z 1.5 a; PFADD p a; SADD m a; INCR n; DEL n");
    let (page, mut rng, mut merged) = (pages(&eu, &mut us, PAGE_BYTES).remove(0), Rng::new(1), 0);
    let (view, before) = (us.keyspace.view(), fingerprint(&us.keyspace));
    for _ in 0..800 {
        let mut mutated = page.to_vec();
        for _ in 0..=rng.below(2) {
            let (at, byte) = (rng.below(mutated.len() as u64) as usize, rng.next_u64() as u8);
            match rng.below(8) {
                0 => _ = mutated.remove(at),
                1 => mutated.insert(at, byte),
                2..5 => mutated[at] = byte % 10,
                _ => mutated[at] ^= 1 << (byte % 8),
            }
        }
        us.keyspace = Keyspace::from_view(&view);
        if merge(&mut us, &sealed(mutated)) != Reply::Done {
            assert!(fingerprint(&us.keyspace) == before);
            continue;
        }
        merged += 1;
        for line in ["LINSERT l BEFORE y v", "RPUSH l u", "LPUSH l t", "ZINCRBY z 1 a", "HINCRBYFLOAT h f 1", "INCR n"]
        {
            us.run(line);
        }
        assert_eq!(restore(&us.keyspace.view()).check_shadows(), Ok(()));
    }
    assert!((50..750).contains(&merged), "{merged}");
}

#[test]
fn shadows_count_for_the_quota_and_roll_back() {
    let [mut eu, mut us] = sites();
    let mut plain = Member::newest();
    for member in [&mut eu, &mut plain] {
        (0..1000).for_each(|n| run_all(member, &format!("SET key:{n:08} {}", "x".repeat(400))));
    }
    let extra = |size: fn(&Keyspace) -> u64| (size(&eu.keyspace) - size(&plain.keyspace)) / 1000;
    assert!([extra(|of| of.stored_bytes()), extra(|of| of.footprint())].iter().all(|bytes| (80..125).contains(bytes)));

    let (before, stored) = (fingerprint(&eu.keyspace), eu.keyspace.stored_bytes());
    let grow = format!("SADD m{}", numbered("member", 9000));
    let unit = eu.unit(UnitKind::Transaction, &[], &["DEL key:00000001", "SWAPDB 0 1", &grow]);
    assert!(apply_within(&mut eu, stored, unit).starts_with(b"-OOM"));
    eu.set("script-work-limit", 1);
    assert!(eu.run("EVAL redis.call('flushall') 0").starts_with('-'), "a script pays for the cells");
    let keys = |all: Vec<(u128, u128)>| Vec::from_iter(all.into_iter().filter(|(chunk, _)| chunk >> 112 < 0xffff));
    assert!(keys(fingerprint(&eu.keyspace)) == before && eu.keyspace.check_shadows().is_ok());

    let page = pages(&eu, &mut us, PAGE_BYTES).remove(0);
    assert!(apply_within(&mut us, 1000, Step::Merge { page: &page, has_memory: true }.encode()).starts_with(b"-OOM"));
    assert_refused(step(&mut us, &Step::Merge { page: &page, has_memory: false }), "maxmemory");
    assert_eq!((us.keyspace.stored_bytes(), probe(&eu, &mut us).revision()), (0, 0));
    send(&eu, &mut us, PAGE_BYTES);

    eu.set("maxmemory-policy", 6);
    let unit = Evictor::new(1).choose(&eu.keyspace, eu.now_ms, 10_000).unwrap();
    eu.apply(unit);
    let page = pages(&eu, &mut us, PAGE_BYTES).remove(0);
    assert_eq!(step(&mut us, &Step::Merge { page: &page, has_memory: false }), Reply::Done);
    assert!(us.keyspace.keys() < 1000 && contents(&us) == contents(&eu));
}

#[test]
fn eviction_pauses_while_tombstones_wait_for_an_unreachable_peer() {
    let mut both = sites();
    (0..400).for_each(|n| run_all(&mut both[0], &format!("SET key:{n} v")));
    both[0].set("maxmemory-policy", 6);
    settle(&mut both);
    let (eu, mut evictor) = (&mut both[0], Evictor::new(1));
    while let Some(unit) = evictor.choose(&eu.keyspace, eu.now_ms, 500) {
        eu.apply(unit);
    }
    assert!((200..390).contains(&eu.keyspace.keys()), "{} keys remain", eu.keyspace.keys());

    settle(&mut both);
    assert!(both[0].keyspace.has_evictable_keys(), "eviction continues when the peer is back");
}

/// Applies a unit under a quota, and returns its reply.
fn apply_within(member: &mut Member, bytes: u64, unit: Bytes) -> Bytes {
    let (stamp, mut entry) = (Stamp { era: 0, time_ms: member.now_ms, seed: 1 }, BytesMut::new());
    encode_limited_entry(LEVEL, stamp, Some(Ceiling { bytes, quota: bytes }), &[unit], &mut entry);
    member.keyspace.apply(&entry, true).unwrap().remove(0)
}

#[test]
fn full_sites_converge_within_a_multiple_of_their_limit() {
    for (has_quota, line) in [(true, "SET # v; DEL #"), (false, "SET # v; DEL #"), (true, "SET # v PX 5")] {
        let mut both = sites();
        for member in &mut both {
            let prefix = format!("{}{}", id(member), "k".repeat(2000));
            (0..400).for_each(|n| run_all(member, &line.replace('#', &format!("{prefix}{n}"))));
            run_all(member, &format!("SET {prefix} live"));
            member.now_ms += 100;
        }
        let limit = both[0].keyspace.stored_bytes();
        let send_if_room = |from: &Member, to: &mut Member| {
            let since = probe(from, to);
            from.keyspace.round(id(to), &since, 8000).unwrap().all(|page| {
                let has_memory = has_quota || to.keyspace.stored_bytes() < limit;
                let unit = Step::Merge { page: &page.bytes, has_memory }.encode();
                let reply = apply_within(to, if has_quota { limit } else { 1 << 40 }, unit);
                assert!(to.keyspace.stored_bytes() <= 3 * limit + 300_000, "{line}");
                reply.starts_with(b"+OK")
            })
        };
        let [eu, us] = &mut both;
        for _ in 0..8 {
            assert!(send_if_room(eu, us) && send_if_room(us, eu), "{line}");
            [&mut *eu, &mut *us].into_iter().for_each(|member| _ = member.expire_due(1 << 20));
        }
        assert_eq!([&*eu, &*us].map(|member| member.keyspace.site_counts().shadows), [2, 2], "{line}");

        // A peer without a limit cannot fill the site, not even through retries and restarts.
        (0..1500).for_each(|n| run_all(eu, &format!("SET {n} {}", "v".repeat(5000))));
        for _ in 0..2 {
            assert!(!send_if_room(eu, us), "{line}");
            *us = us.restored();
        }
    }
}

#[test]
fn a_full_site_catches_up_once_a_larger_peer_has_deleted_its_keys() {
    const LIMIT: u64 = 20_000;
    let mut both = sites();
    let [large, small] = &mut both;
    // Returns whether the small site has accepted a whole round.
    let exchange = |large: &mut Member, small: &mut Member| {
        let is_complete = pages(large, small, 40_000).iter().all(|page| {
            apply_within(small, LIMIT, Step::Merge { page, has_memory: true }.encode()).starts_with(b"+OK")
        });
        assert!(small.keyspace.stored_bytes() < 3 * LIMIT + 300_000);
        send(small, large, PAGE_BYTES);
        [large, small].into_iter().for_each(|member| _ = member.expire_due(1 << 20));
        is_complete
    };
    // Even the tombstones of these keys exceed the small site's room.
    (0..500).for_each(|n| run_all(large, &format!("SET {n}{} v", "k".repeat(2000))));
    assert!((0..3).all(|_| !exchange(large, small)));
    run_all(large, "FLUSHALL; SET k v");
    assert!((0..20).any(|_| exchange(large, small)));
    settle(&mut both);
    both[1].expect("DBSIZE", ":1\r\n");
}

#[test]
fn elements_that_no_page_can_carry_are_refused() {
    const MOST: usize = 16 << 20;
    let with_large = |line: &str| -> Vec<Vec<u8>> {
        words(line).into_iter().map(|word| if word == b"#" { vec![b'x'; MOST + 1] } else { word }).collect()
    };
    let mut member = Member::newest();
    run_all(&mut member, &format!("MSET{}; SWAPDB 0 1", numbered("k", 6000)));
    member.db = 2;
    run_all(&mut member, &format!("SETRANGE s {MOST} x"));
    member.run_args(&with_large("RPUSH l #"));
    let restores = ["s", "l"].map(|key| [words("RESTORE r 0"), vec![member.dump(key)]].concat());
    // The batches find such a key although it moves behind their cursor.
    for key in ["s", "l"] {
        assert_eq!(begin(&mut member, 1, vec![site(1)]), Reply::Done);
        assert!(matches!(step(&mut member, &Step::Record), Reply::Recording(_)));
        run_all(&mut member, &format!("MOVE {key} 0"));
        assert_refused(step(&mut member, &Step::Record), &format!("'{key}' of database 0 has a name, a string"));
        member.db = 0;
        run_all(&mut member, "FLUSHDB");
        member.db = 2;
    }

    let [mut eu, _] = sites();
    run_all(&mut eu, &format!("SETRANGE s {} x", MOST - 1));
    let grow = ["APPEND s x".to_owned(), format!("SETBIT s {} 1", 8 * MOST), format!("BITFIELD s SET u8 #{MOST} 1")];
    let calls = ["SET k #", "HSET h f #", "SADD m #", "RENAME s #"].map(with_large);
    for call in grow.iter().map(|line| words(line)).chain(calls).chain(restores) {
        assert!(eu.run_args(&call).contains("element to 16 MB"), "{}", call[0].escape_ascii());
    }
    assert_eq!(eu.keyspace.keys(), 1);
    eu.expect("STRLEN s", &format!(":{MOST}\r\n"));
}

#[test]
fn a_merge_serves_waiting_calls_and_fails_watches() {
    let mut both = sites();
    let [eu, us] = &mut both;
    us.apply(encode_open_unit(7, 1, false));
    us.apply(encode_call_unit(CallId { owner: 7, epoch: 1, number: 1 }, Proto::Resp2, 0, &words("BLPOP l 0")));
    let watch = us.watch("k");
    run_all(eu, "RPUSH l a b; SET k v");
    send(eu, us, PAGE_BYTES);
    assert_eq!(us.transaction(&[watch], &["SET k w"]), r"*-1\r\n");
    settle(&mut both);
    both[0].expect("LRANGE l 0 -1", "*1\r\n$1\r\nb\r\n");
}

#[test]
fn estimates_count_the_cells_that_change() {
    let [mut eu, mut us] = sites();
    run_all(&mut eu, &format!("RPUSH l{0}; SADD m{0}", numbered("e", 2000)));
    for (line, expected) in [("SADD m a", 10..100), ("SET m v", 10_000..100_000)] {
        run_all(&mut us, line);
        let page = pages(&us, &mut eu, PAGE_BYTES).remove(0);
        let entry = eu.entry(&[Step::Merge { page: &page, has_memory: true }.encode()]);
        let steps = eu.keyspace.work_of_entry(&entry, ApplyOptions::default()).unwrap().steps;
        assert!(expected.contains(&steps), "{line}: {steps}");
    }
    run_all(&mut eu, "DEL m");
    let mut steps = |line: &str| {
        let entry = eu.entry(&[eu.unit(UnitKind::Batch, &[], &[line])]);
        eu.keyspace.work_of_entry(&entry, ApplyOptions::default()).unwrap().steps
    };
    for line in
        ["DEL l", "UNLINK l", "SET l v", "RENAME l m", "COPY l m", "MOVE l 1", "LTRIM l 0 0", "FLUSHDB", "SWAPDB 0 1"]
    {
        assert!(steps(line) >= 10_000, "{line}");
    }
    for line in ["LPUSH l a", "LPOP l", "EXPIRE l 5", "LMOVE l m LEFT LEFT", "BLPOP l 0", "LTRIM l 1 1998"] {
        assert!(steps(line) < 100, "{line}");
    }
}
