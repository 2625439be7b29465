//! WATCH of keys that are missing, and of keys whose database is replaced.

use bytes::Bytes;
use quorate_keyspace::base::condition::Condition;
use quorate_keyspace::entry::UnitKind;
use quorate_keyspace::steps::{Step, StepReply};
use quorate_keyspace::watches::{HeldMark, MOST_WATCH_MARKS, WatchStep, Watched};
use quorate_keyspace::{Decision, Keyspace, Move, Obstacle, Parcel, ShardLock, Watch, bucket_of, level, slot_of};

use crate::chunking::Checkpoint;
use crate::common::{Member, fingerprint, shown};
use crate::formats::golden;
use crate::moves::{adopt, release, shards};

fn apply(member: &mut Member, unit: Bytes) -> Bytes {
    let entry = member.entry(&[unit]);
    member.keyspace.apply(&entry, true).unwrap().remove(0)
}

fn hold(member: &mut Member, key: &str) -> (Watch, Option<HeldMark>) {
    let reply = apply(member, WatchStep::Mark(vec![(0, key.as_bytes())]).encode());
    let Watched { revision, mark } = Watched::decode_all(&reply, 1).unwrap()[0];
    (Watch { db: 0, key: Bytes::copy_from_slice(key.as_bytes()), revision }, mark)
}

fn watch(member: &mut Member, key: &str) -> Watch {
    hold(member, key).0
}

fn runs(member: &mut Member, watch: &Watch) -> bool {
    let reply = member.transaction(std::slice::from_ref(watch), &[]);
    assert!([shown(b"*0\r\n"), shown(b"*-1\r\n")].contains(&reply), "{reply}");
    reply == shown(b"*0\r\n")
}

/// Runs commands that semicolons separate. `wait` lets 10 ms pass, and `sweep` removes the expired keys.
fn run_all(member: &mut Member, lines: &str) {
    for line in lines.split("; ") {
        match line {
            "wait" => member.now_ms += 10,
            "sweep" => _ = member.expire_due(100),
            "SELECT 0" => member.db = 0,
            "SELECT 1" => member.db = 1,
            _ => assert!(!member.run(line).starts_with('-'), "{line}"),
        }
    }
}

/// Whether a transaction runs that watches `v` between two lists of commands. A restored replica must agree.
fn runs_after(before: &str, meanwhile: &str) -> bool {
    let mut member = Member::newest();
    run_all(&mut member, before);
    let watch = watch(&mut member, "v");
    let mut restored = member.restored();

    run_all(&mut member, meanwhile);
    run_all(&mut restored, meanwhile);
    assert_eq!(fingerprint(&restored.keyspace), fingerprint(&member.keyspace), "{meanwhile}");

    let has_run = runs(&mut member.restored(), &watch);
    assert_eq!(runs(&mut member, &watch), has_run, "{meanwhile}");
    has_run
}

#[test]
fn a_missing_key_that_comes_and_goes_has_changed() {
    for meanwhile in [
        "SET v 1; GETDEL v",
        "SET v 1 PX 5; wait",
        "SET v 1 PX 5; wait; sweep",
        "RPUSH v 1; LPOP v",
        "SET v 1; FLUSHDB",
        "SET v 1; FLUSHALL",
        "RENAME other v; RENAME v other",
        "SET v 1; MOVE v 1",
        "SELECT 1; SET v 1; MOVE v 0; SELECT 0; DEL v",
        "SELECT 1; SET v 1; SELECT 0; SWAPDB 0 1; SWAPDB 0 1",
        "EVAL \"redis.call('set', 'v', 1) return redis.call('del', 'v')\" 0",
    ] {
        assert!(!runs_after("SET other 1", meanwhile), "{meanwhile}");
    }
    assert!(!runs_after("SET v 1 PX 5; wait", "SET v 2; DEL v"), "an expired key is overwritten");
}

#[test]
fn a_missing_key_stays_unchanged_whatever_happens_to_others() {
    for meanwhile in [
        "DEL other v",
        "SET {v}neighbour 1; DEL {v}neighbour",
        "SELECT 1; SET v 1; DEL v; SELECT 0",
        "SET v 1 XX",
        "FLUSHALL",
        "SWAPDB 0 1",
        "SELECT 1; SET v 1 PX 5; SELECT 0; wait; SWAPDB 0 1",
    ] {
        assert!(runs_after("SET other 1", meanwhile), "{meanwhile}");
    }
    for meanwhile in ["sweep", "DEL v", "SWAPDB 0 1"] {
        assert!(runs_after("SET v 1 PX 5; wait", meanwhile), "it had expired before: {meanwhile}");
    }
}

#[test]
fn a_key_whose_database_is_swapped_back_has_changed() {
    for before in ["SET v 1", "XADD v 1-1 f 1", "SET v 1; SWAPDB 0 1; SWAPDB 0 1"] {
        assert!(!runs_after(before, "SWAPDB 0 1; SWAPDB 0 1"), "{before}");
        assert!(runs_after(before, "SWAPDB 1 2; SWAPDB 0 0"), "{before}");
    }
}

#[test]
fn below_its_level_a_swap_leaves_no_trace() {
    let mut member = Member::at_level(level::EXACT_WATCHES - 1);
    member.run("SET v 1");
    let watch = member.watch("v");
    run_all(&mut member, "SWAPDB 0 1; SWAPDB 0 1");
    assert!(runs(&mut member, &watch));
    assert_eq!(member.keyspace.watch_marks(), 0);
}

#[test]
fn what_is_rolled_back_is_no_change() {
    let mut member = Member::newest();
    member.set("script-work-limit", 5);
    member.run("SET present 1");
    let watches = ["missing", "present"].map(|key| watch(&mut member, key));

    let reply = member.transaction(&[], &["SET missing 1", "SWAPDB 0 1", "EVAL \"while true do end\" 0"]);

    assert!(reply.starts_with("-EXECABORT"), "{reply}");
    assert!(watches.iter().all(|watch| runs(&mut member, watch)));
}

#[test]
fn a_condition_asks_only_whether_the_key_is_missing_now() {
    let mut member = Member::newest();
    run_all(&mut member, "SET v 1; DEL v");
    for condition in [Condition::MISSING, Condition::HasRevision(0)] {
        assert!(runs(&mut member, &Watch::of_condition(0, b"v", condition)));
    }
}

#[test]
fn a_mark_lasts_until_its_last_watcher_releases_it() {
    let (mut member, mut checkpoint) = (Member::newest(), Checkpoint::default());
    let mut release = |member: &mut Member, mark: Option<HeldMark>| {
        apply(member, WatchStep::Release(vec![mark.unwrap()]).encode());
        checkpoint.take(&member.keyspace.view());
    };
    let (outdated, outdated_mark) = hold(&mut member, "v");
    run_all(&mut member, "SET v 1; DEL v");
    let [(_, first_mark), (second, second_mark)] = [(); 2].map(|()| hold(&mut member, "v"));
    assert!(!runs(&mut member, &outdated), "a later mark does not count for it");

    release(&mut member, outdated_mark);
    release(&mut member, first_mark);
    assert!(runs(&mut member, &second));

    release(&mut member, second_mark);
    assert_eq!(member.keyspace.watch_marks(), 0);
}

fn member_with_marks(count: usize) -> Member {
    let mut member = Member::newest();
    let keys = Vec::from_iter((0..count).map(usize::to_le_bytes));
    apply(&mut member, WatchStep::Mark(keys.iter().map(|key| (0, &key[..])).collect()).encode());
    member
}

#[test]
fn marks_that_nobody_releases_are_limited_and_make_room_for_new_ones() {
    let mut member = member_with_marks(MOST_WATCH_MARKS + 100);
    let newer = Vec::from_iter((0..4000).map(|key| watch(&mut member, &format!("new:{key}"))));
    assert_eq!(member.keyspace.watch_marks(), MOST_WATCH_MARKS);
    assert!(newer.iter().all(|watch| runs(&mut member, watch)));
}

#[test]
fn a_script_pays_for_the_marks_that_its_swaps_visit() {
    let swaps = "EVAL \"for i = 1, 200 do redis.call('SWAPDB', 0, 1) end return 1\" 0";
    for (marks, is_allowed) in [(0, true), (2000, false)] {
        let mut member = member_with_marks(marks);
        member.set("script-work-limit", 20);
        assert_eq!(member.run(swaps).starts_with('-'), !is_allowed, "with {marks} marks");
    }
}

#[test]
fn marks_and_swaps_follow_their_bucket_there_and_back() {
    let (mut source, mut target) = shards();
    let swapped = watch(&mut source, "a");
    run_all(&mut source, "SWAPDB 0 1; SWAPDB 0 1");
    let [present, calm, early, late] = ["a", "{a}calm", "{a}early", "{a}late"].map(|key| watch(&mut source, key));
    run_all(&mut source, "SET {a}early 1; DEL {a}early");
    let check = |owner: &mut Member| {
        assert_eq!(
            [&present, &calm, &swapped, &early, &late].map(|one| runs(owner, one)),
            [true, true, false, false, false]
        );
    };

    release(&mut source);
    let rejected = apply(&mut source, WatchStep::Mark(vec![(0, b"{a}calm")]).encode());
    assert_eq!(Obstacle::of(&rejected), Some(Obstacle::Moved(1)));
    adopt(&source, &mut target);
    source.apply(Step::Drop(1).encode());
    run_all(&mut target, "SET {a}late 1; DEL {a}late");
    check(&mut target.restored());

    target.apply(Step::Release(Move { number: 2, to: 1, buckets: bucket_of(slot_of(b"a")), is_first: false }).encode());
    source.keyspace.offer(Parcel::of(2, &target.keyspace.released(2).unwrap()));
    source.apply(Step::Adopt(target.keyspace.adoption(2, &mut Vec::new()).unwrap()).encode());
    check(&mut source);
}

#[test]
fn marks_end_with_new_colocation_rules_and_with_a_lost_history() {
    let mut member = Member::newest();
    let watch = watch(&mut member, "q:v");
    let mut recovered = Member::over(Keyspace::from_view(&member.keyspace.view().after_lost_history(member.now_ms)));
    assert!(!runs(&mut recovered, &watch));

    // Under the rule, the key has another slot than its mark.
    member.apply(Step::Colocate(vec!["q:".to_owned()]).encode());
    run_all(&mut member, "SET q:v 1; DEL q:v");
    member.apply(Step::Colocate(Vec::new()).encode());
    assert!(!runs(&mut member, &watch));
}

#[test]
fn a_key_that_exists_only_on_the_coordinator_has_changed() {
    let (mut coordinator, mut owner) = (Member::newest(), Member::newest());
    coordinator.run("SET a 1");
    let [changed, calm] = ["b", "{b}calm"].map(|key| watch(&mut owner, key));
    let part = coordinator.unit(UnitKind::Transaction, &[], &["RENAME a b", "RENAME b a", "DEL {b}calm"]);

    for (shard, key) in [(&mut coordinator, b"a"), (&mut owner, b"b")] {
        let lock = ShardLock { slots: Some(vec![slot_of(key)]), gathers: true, part: &part, ..ShardLock::default() };
        apply(shard, Step::TakeLock(9, lock, Vec::new()).encode());
    }
    let proposed = Decision { participants: vec![2], revision: 100, time: owner.now_ms, ..Decision::default() };
    let reply = StepReply::decode(apply(&mut coordinator, Step::Decide(9, proposed, Vec::new()).encode()));
    let StepReply::Committed(decision, _) = reply else { panic!("{reply:?}") };
    apply(&mut owner, Step::Commit(9, decision).encode());

    assert_eq!([&changed, &calm].map(|watch| runs(&mut owner, watch)), [false, true]);
}

#[test]
fn the_formats_of_marks_stay() {
    let mut member = Member::at_level(level::EXACT_WATCHES);
    member.run("SWAPDB 0 1");
    let mark = WatchStep::Mark(vec![(0, b"v")]).encode();
    let reply = apply(&mut member, mark.clone());
    let (watch, held) = hold(&mut member, "v");

    let view = member.keyspace.view();
    let mut chunks = Vec::new();
    view.chunks().for_each(|(id, _)| view.encode(id, &mut chunks));
    let files = [
        ("mark", mark.to_vec()),
        ("reply", reply.to_vec()),
        ("release", WatchStep::Release(vec![held.unwrap()]).encode().to_vec()),
        ("transaction", member.unit(UnitKind::Transaction, &[watch], &[]).to_vec()),
        ("header", view.header()),
        ("chunks", chunks),
    ];
    let files = files.map(|(name, bytes)| (name.to_owned(), bytes));
    golden::check("marks", include_str!("../../tests/formats/watches-v11.hex"), &files);
}
