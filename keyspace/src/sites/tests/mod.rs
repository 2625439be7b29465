//! Runs scripts of [steps](world) against the oracle: fixed examples, one for each deliberate fault, and random ones.

mod documents;
mod groups;
mod late_writes;
mod oracle;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};

use self::oracle::Corrections;
use self::world::{Member, World, site};
use crate::base::hasher::Rng;
use crate::base::mutants::{self, Mutant};
use crate::flash::{Flash, MemoryStore};
use crate::sites::{PAGE_BYTES, Progress, Reply, Step};
use crate::state::sites::shadows::cells_of;
use crate::{ALL_BUCKETS, SweepGoal, Sweeper};

/// The conflict rules by example.
const EXAMPLES: &[&str] = &[
    "1 SET k a; 2 tick; 2 SET k b; all GET k b; 1 SET k c; all GET k c; 2 SET k d; all GET k d",
    "1 INCRBY k 7; 2 INCRBY k 3; 1 GET k 7; 2 GET k 3; all GET k 10; 1 INCRBY k -3; 2 INCRBY k 6; all GET k 13",
    "1 SET k a; 1 EXPIRE k 5; all; 1 EXPIRE k 10; 2 EXPIRE k 50; 3 PERSIST k; 2 > 1; 1 TTL k 50; all TTL k -1",
    "1 SADD k a; 2 SADD k b; all GET k a b; 1 SREM k a; 2 SADD k c; 1 SREM k c; all GET k b c; 1 SADD k d; 2 DEL k; \
     all GET k d",
    "1 ZADD k x 11; all; 2 ZADD k y 12; all GET k x=11 y=12; 1 ZINCRBY k x 10; 2 ZINCRBY k x 10; all GET k x=31 y=12",
    "1 ZADD j x 11; 2 ZADD j x 21; all GET j x=11; 1 ZADD k x 11; 2 tick; 2 ZADD k x 21; all GET k x=21",
    "1 ZADD k x 41; all; 1 ZREM k x; 2 ZINCRBY k x 20; 2 GET k x=61; all GET k x=20",
    "1 LPUSH k hello; all; 2 LPUSH k world; all GET k world hello; 1 LPUSH k y; 2 DEL k; all GET k y",
    "1 LPUSH k x; all; 1 LINSERT k 1 y1; 2 tick; 2 LINSERT k 1 y2; all GET k x y1 y2",
    "1 LPUSH k x; 1 LPUSH k y; 1 LPUSH k z; all; 2 RPOP k; all; 1 RPOP k; all GET k z; 1 RPOP k; 2 RPOP k; all GET k",
    "1 PFADD j x; all; 2 PFADD j y; all GET j 2; 1 PFADD k x; 2 PFADD k y; all GET k 2",
    "1 PFADD k x; all; 1 PFADD k y; 2 DEL k; all GET k 2",
    // A stream shows its last id, its groups and its entries.
    "2 XADD k * b; 1 XADD k * a; 1 XADD k * c; 3 XCREATE k g; all GET k 1000-65537 g a b c",
    "1 XADD k 5 a; 2 tick; 2 XADD k 5 b; all GET k 5-0 b; 1 XTRIM k 0; all GET k 5-0; 2 XSETID k 3; all GET k 3-0",
    "1 XADD k 5 a; 1 XCREATE k g; all; 1 DEL k; 2 XADD k 6 b; all GET k 6-0 b",
    "1 RPUSH k a; 1 RPUSH k b; 2 XADD k 5 c; 2 > 1; 1 GET k 5-0 c; 2 DEL k; all GET k a b",
    // Only a round's ack counts, and neither a time nor a removal shows that a tombstone was seen.
    "1 SET k a; 1 send 2 9 zero; 1 > 3; 3 > 2; 2 DEL k; 2 > 1; 2 > 3; 2 clean; page 0 0",
    "1 add 4; all; 4 SET k a; 1 tick; 2 tick; 3 tick; 2 > 1; 3 > 1; 4 > 2; 4 > 3; 2 DEL k; 1 remove 4; 2 > 1; 3 > 1",
    // A command that finds no key leaves an expired one to the sites that have extended its TTL.
    "1 SETEX k a 1; all; 1 EXPIRE k 9; 2 tick; 2 EXPIRE k 5; 2 DEL k; 2 LPOP k; all GET k a",
    // A deleted key lends no TTL to another site's, not even after that site has seen it.
    "1 SETEX k a 90; 1 DEL k; 2 SETEX k b 9; all TTL k 9",
    "1 SET k a; 1 send 2 9 cursor; 1 DEL k; 2 SETEX k b 9; page 0 0; all; all TTL k 9",
    "1 INCRBY k 1; 1 EXPIRE k 9; all; 1 DEL k; 1 SET k a; 1 DEL k; 2 INCRBY k 1; all TTL k 9",
    // A new key revives nothing, but a page from before an extension expires nothing either.
    "2 INCRBY k 5; 2 EXPIRE k 1; 1 tick; 2 tick; 1 INCRBY k 1; 2 > 1; 1 GET k 1; all GET k 1",
    "1 SADD k a; 1 EXPIRE k 1; all; 2 SADD k b; all tick; 1 SADD k c; all GET k c",
    "2 SADD k a; 2 EXPIRE k 1; 2 send 1 9 cursor; 2 EXPIRE k 9; 1 tick; 2 tick; 1 SADD k b; page 0 0; all GET k a b",
    // To a write after a deadline that its site did not know, the expiry is a delete. An earlier write expires.
    "1 SADD k a; all; 1 EXPIRE k 1; 1 tick; 2 tick; 3 tick; 2 SADD k b; all; all GET k b; all TTL k -1",
    "1 SETEX k 5 9; all; 1 EXPIRE k 1; 1 tick; 2 tick; 3 tick; 2 INCRBY k 1; 2 > 3; 3 > 1; 1 GET k 1; all TTL k 8",
    "1 SADD k a; all; 1 EXPIRE k 1; 2 SADD k b; 1 tick; 2 tick; 3 tick; all; all GET k",
    // A deadline applies to the writes that its site has seen, even if their clock was ahead.
    "1 SADD k a; all; 2 tick; 2 tick; 2 SADD k b; 2 > 1; 1 EXPIRE k 1; all; all; 1 TTL k 1",
    // A deadline that its site has lifted in time removes nothing.
    "1 SADD k a; all; 1 EXPIRE k 1; 1 send 2 9 cursor; 1 PERSIST k; 1 tick; 2 tick; 2 SADD k b; page 0 0; all GET k a b",
    // A hidden type gets its bytes back, and reappears.
    "1 HSET k f text; 2 RPUSH k a; 2 > 1; 1 GET k a; 2 LPOP k; all GET k f=text",
];

/// Each script passes without its fault, and fails with it.
const MUTANTS: &[(Mutant, &str)] = &[
    (Mutant::RunReused, "1 INCRBY k 5; all; 1 DEL k; 1 > 2; 1 > 3; 2 > 1; 3 > 1; 1 INCRBY k 1"),
    (Mutant::OtherTypesKept, "1 SET k a; 2 SADD k a; 2 SADD k b; all; 1 SREM k a; 2 SREM k b"),
    (Mutant::NoRelay, "1 SET k a; 1 > 2; 2 remove 1; 2 > 3"),
    (Mutant::GapAccepted, "1 SET k a; 1 send 2 9 next; 1 SET j b; 1 send 2 9 next; page 1 0"),
    (Mutant::StalePageAccepted, "1 SET k a; 1 send 2 9 zero; 1 DEL k; all; all; all; page 0 0"),
    (Mutant::OneAckIsEnough, "1 SET k a; all; 1 DEL k; 1 > 2; 2 > 1; 1 > 3"),
    (
        Mutant::TombstonesAlwaysStored,
        "1 SET k a; all tick; 2 DEL k; 2 > 1; 2 > 3; 1 > 2; 3 > 2; 1 add 4; all; all; all",
    ),
    (Mutant::ExpiredEarly, "1 SETEX k a 1; all; 2 EXPIRE k 9; 1 tick; 1 clean; all GET k a"),
    (
        Mutant::HorizonFromHybridClock,
        "1 SETEX k a 1; all; 1 tick; 1 > 2; 1 > 3; 2 > 1; 3 > 1; 2 EXPIRE k 9; all GET k a",
    ),
    (
        Mutant::DeleteCancelsTtl,
        "1 INCRBY k 1; 1 EXPIRE k 9; all; 1 DEL k; 2 INCRBY k 1; all; all; all GET k 1; 1 TTL k 9",
    ),
    (Mutant::LiveTtlDropped, "2 SETEX k a 9; all; 1 DEL k; 1 > 2; 1 > 3; 2 > 1; 3 > 1; 1 SETEX k b 2; all TTL k 2"),
    (Mutant::UnstableTtlCancelled, "1 ZADD k a 1; 1 ZADD k b 1; 1 ZREM k b; 1 send 2 1 zero; page 0 1; 2 clean"),
    (Mutant::BirthForgotten, "1 SADD k a; 1 EXPIRE k 1; all; 1 EXPIRE k 2; 1 tick; 2 tick; 1 EXPIRE k 9; all GET k a"),
    (Mutant::LapseIgnored, "2 SADD k a; 2 EXPIRE k 1; 1 tick; 2 tick; 1 SADD k b; all GET k b"),
    (Mutant::DeletedTtlCounts, "1 SET k a; 1 DEL k; 2 SETEX k b 9; all TTL k 9"),
    (Mutant::StrangerAccepted, "1 SET k a; all; 3 add 4; 3 > 4; 1 DEL k; 1 remove 3; 1 > 2; 2 > 1; 4 > 1"),
    (
        Mutant::NewListKeepsAcks,
        "1 SET k a; all; 3 add 4; 3 > 4; 1 DEL k; 1 > 2; 2 > 1; 3 > 2; 1 remove 3; 1 clean; 2 > 1; 4 > 1",
    ),
    (
        Mutant::OtherListAccepted,
        "1 SET k a; all; 1 add 4; 1 > 4; 2 DEL k; 2 > 3; 3 > 2; 2 send 1 9 zero; page 0 0; 1 send 2 9 zero; page 1 0; \
         2 clean; 1 > 2; 4 > 2",
    ),
];

/// The commands of a random script come from a few of these. `$` is a new value.
const FAMILIES: &[&str] = &[
    "INCRBY k 2; SET k 10; DEL k",
    "SET k $; INCRBY k 1; PFADD k $",
    "HSET k g $; HINCRBY k f 2; DEL k",
    "SADD k a; SADD k b; SREM k a",
    "ZADD k a 5; ZINCRBY k a 2; ZREM k a",
    "RPUSH k $; LINSERT k 1 $; LPOP k",
    "INCRBY k 1; EXPIRE k 2; DEL k; tick",
    "SET k $; SADD k a; SREM k a",
    "SADD k $; EXPIRE k 1; EXPIRE k 3; DEL k; tick; tick",
    "SADD k $; SADD k $; EXPIRE k 1; PERSIST k; tick; tick",
    "XADD k * $; XADD k * $; XTRIM k 1; XCREATE k g; XDESTROY k g",
    "XADD k 3 $; XADD k 5 $; XDEL k 5; XSETID k 4; DEL k",
];
const MORE: &str = "DEL k; PERSIST k; EXPIRE k 1; SETEX k 3 2; INCRBY k -1; HDEL k f; HSET k f 7; LPUSH k $; RPOP k; \
                    LSET k 0 $; LINSERT k 2 $; RESTORE k $ z";

/// Whether the sites equal the oracle after each step, and converge in the end.
fn passes(mut world: World, script: &str) -> bool {
    let play = || {
        script.split("; ").for_each(|step| world.step(step));
        world.settle();
    };
    catch_unwind(AssertUnwindSafe(play)).is_ok()
}

#[test]
fn sites_follow_the_conflict_rules() {
    let scripts = EXAMPLES.iter().copied().chain(MUTANTS.iter().map(|(_, script)| *script));
    let failed: Vec<_> = scripts.filter(|script| !passes(World::new(3), script)).collect();
    assert!(failed.is_empty(), "{failed:#?}");
}

#[test]
fn the_oracle_finds_each_deliberate_fault() {
    let survives = |(mutant, script): &&(Mutant, &str)| {
        mutants::set(Some(*mutant));
        // The corrections of newer pages hide some faults.
        let world = match mutant {
            Mutant::DeleteCancelsTtl | Mutant::LiveTtlDropped | Mutant::UnstableTtlCancelled => {
                World::new(3).with(Corrections::None)
            }
            _ => World::new(3),
        };
        let has_passed = passes(world, script);
        mutants::set(None);
        has_passed
    };
    let survivors: Vec<_> = MUTANTS.iter().filter(survives).collect();
    assert!(survivors.is_empty(), "{survivors:#?}");

    let (script, mut hasty) = ("1 SET k a; 1 send 2 1 zero; page 0 1", World::new(3));
    hasty.sends_early = true;
    assert!(passes(World::new(3), script) && !passes(hasty, script), "a last page must wait for the others");
}

fn pick<T: Copy>(rng: &mut Rng, all: &[T]) -> T {
    all[rng.below(all.len() as u64) as usize]
}

/// The number of sites, and a script.
fn random_script(seed: u64) -> (u16, String) {
    let rng = &mut Rng::new(seed);
    let (first, keys, changes) = (pick(rng, &[2, 3, 3]), pick(rng, &["k", "k", "jk", "km"]), rng.below(3) == 0);
    let mut commands: Vec<&str> = (0..=rng.below(3)).flat_map(|_| pick(rng, FAMILIES).split("; ")).collect();
    commands.extend((0..4).map(|_| pick(rng, &MORE.split("; ").collect::<Vec<_>>())));
    let (mut count, old, mut steps) = (first, 1 + rng.below(first), Vec::new());
    for number in 0..10 + rng.below(60) {
        let from = rng.below(count);
        let (a, b) = (from + 1, (from + 1 + rng.below(count - 1)) % count + 1);
        let key = format!(" {}", pick(rng, keys.as_bytes()) as char);
        steps.push(match rng.below(if changes { 39 } else { 37 }) {
            0..10 => format!("{a} {}", pick(rng, &commands).replace(" k", &key).replace('$', &format!("v{number}"))),
            10..20 => format!("{a} > {b}"),
            20..24 => format!("{a} send {b} {} {}", pick(rng, &[1, 2, 9]), pick(rng, &["cursor", "next", "zero"])),
            24..32 => format!("page {} {}", pick(rng, &[-1, -1, -1, -2, -2, 0, 1, 2]), rng.below(4)),
            32..34 => format!("{a} clean"),
            34..36 => format!("{a} tick"),
            36 => format!("{a} restart"),
            37 if count < 5 => {
                count += 1;
                format!("{a} add {count}")
            }
            _ => format!("{a} remove {old}"),
        });
    }
    (first as u16, steps.join("; "))
}

#[test]
fn random_sites_equal_the_oracle() {
    for (seed, (count, script)) in (0..400).map(random_script).enumerate() {
        let world = World::new(count).with(match seed % 8 {
            0 | 4 => Corrections::None,
            1 => Corrections::WithoutLateWrites,
            _ => Corrections::All,
        });
        assert!(passes(world, &script), "seed {seed}, {count} sites: {script}");
    }
}

#[test]
fn finding_a_change_visits_one_part() {
    let mut member = Member::new(1);
    member.step(&Step::Begin { token: &[7; 16], own: 1, credentials: 0, list: vec![site(1), site(2)] });
    for n in 0..4000 {
        member.run(&["SADD", "{k}set", &format!("{n:x<100}")]);
        member.run(&["SET", &format!("{{k}}{n}"), "v"]);
    }
    let since = member.keyspace.revision();
    member.run(&["SADD", "{k}set", "new"]);
    let (view, place) = (&member.keyspace, member.keyspace.place(b"{k}set"));
    assert_eq!((0..128).flat_map(|bucket| view.shadows[0].changed_in_bucket(bucket, since)).count(), 1);
    let keys = view.shadows[0].slot(place.slot).unwrap().changed_items(since).count();
    let cells = cells_of(view.shadow(0, place));
    let (changed, all) = (cells.records().changed_pages(since).len(), cells.records().pages().count());
    assert!((1..400).contains(&keys) && (1..all / 3).contains(&changed), "{keys} keys, {changed} of {all} pages");
}

#[test]
fn recording_and_rounds_read_many_keys_from_flash_together() {
    let store = std::sync::Arc::new(MemoryStore::default());
    let flash = Flash::new(store.clone());
    let [plain, tiered] = [false, true].map(|has_flash| {
        let mut member = Member::new(1);
        (0..640).for_each(|n| _ = member.run(&["SET", &format!("{{k}}{n}"), "value"]));
        if has_flash {
            member.keyspace.sweep(&mut Sweeper::new(flash.clone()), SweepGoal::UnloadAll);
        }
        member.step(&Step::Begin { token: &[7; 16], own: 1, credentials: 0, list: vec![site(1)] });
        while matches!(member.step(&Step::Record), Reply::Recording(_)) {}
        member.step(&Step::Add { site: site(2), databases: 1 });
        let start = Progress::of(ALL_BUCKETS, [0; 128]);
        Vec::from_iter(member.keyspace.round(2, &start, PAGE_BYTES).unwrap().map(|page| page.bytes))
    });
    assert!(plain == tiered && plain.concat().len() > 640 * 5);
    assert!(store.reads() < 100 && flash.loads() == 0, "{} reads", store.reads());
}
