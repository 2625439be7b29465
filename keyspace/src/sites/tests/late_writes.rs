//! A write survives if its site's clock was past a deadline that it did not know.
//!
//! The oracle corrects TTLs as the sites do, so both could lose the same write. These tests also look for the write
//! itself.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::oracle::Corrections;
use super::pick;
use super::world::World;
use crate::base::hasher::Rng;

/// A write for each type of collection. `$` is the element.
const WRITES: &[&str] =
    &["SADD k $", "ZADD k $ 1", "ZINCRBY k $ 1", "HSET k $ 1", "HINCRBY k $ 1", "RPUSH k $", "XADD k * $"];
/// The longest TTL that a site sets during the cut.
const LONGEST_MS: u64 = 3;

/// A script in which the last site writes `late`, after deadlines that only other sites know.
fn random_script(rng: &mut Rng, count: u64) -> Vec<String> {
    let command = pick(rng, WRITES);
    let write = |site: u64, element: &str| format!("{site} {}", command.replace('$', element));
    let mut steps = vec![write(1, "old"), write(count, "older"), "all".into()];
    steps.extend([pick(rng, &["1 PERSIST k", "1 EXPIRE k 90"]).into(), "all".into()]);

    // The last site can send, but receives nothing.
    steps.push("1 EXPIRE k 1".into());
    for number in 0..rng.below(10) {
        let site = 1 + rng.below(count - 1);
        steps.push(match rng.below(8) {
            0 | 1 => format!("{site} EXPIRE k {}", 1 + rng.below(LONGEST_MS)),
            2 | 3 => write(1 + rng.below(count), &format!("early{number}")),
            4 => format!("{site} DEL k"),
            5 => format!("{site} send {count} 1 cursor"),
            _ => format!("{} > {site}", 1 + rng.below(count)),
        });
    }

    // The clocks of the other sites may lag.
    for site in 1..=count {
        let ticks = if site == count { LONGEST_MS } else { pick(rng, &[0, 1, LONGEST_MS, LONGEST_MS + 1]) };
        steps.extend((0..ticks).map(|_| format!("{site} tick")));
    }
    steps.push(write(count, "late"));

    for number in 0..rng.below(30) {
        let from = 1 + rng.below(count);
        let to = (from + rng.below(count - 1)) % count + 1;
        steps.push(match rng.below(14) {
            0..3 => format!("{from} > {to}"),
            3..6 => format!("{from} send {to} {} {}", pick(rng, &[1, 2, 9]), pick(rng, &["cursor", "next", "zero"])),
            6..11 => format!("page {} {}", pick(rng, &[-1, -1, -2, 0, 1]), rng.below(4)),
            11 => format!("{from} clean"),
            12 => format!("{from} restart"),
            _ => write(from, &format!("next{number}")),
        });
    }
    steps
}

/// Returns the script as an error if a site lacks the late write in the end.
fn play(seed: u64, corrections: Corrections) -> Result<(), String> {
    let rng = &mut Rng::new(seed);
    let count = pick(rng, &[2, 3, 3, 4]);
    let steps = random_script(rng, count.into());

    let mut world = World::new(count).with(corrections);
    let has_survived = catch_unwind(AssertUnwindSafe(|| {
        steps.iter().for_each(|step| world.step(step));
        world.settle();
        (1..=count).all(|site| {
            let is_stored = world.shown(site, "k").iter().any(|element| element.starts_with("late"));
            is_stored && world.member(site).run(&["EXISTS", "{k}k"]) == ":1\r\n"
        })
    }));
    if has_survived.unwrap_or(false) { Ok(()) } else { Err(format!("{count} sites: {}", steps.join("; "))) }
}

#[test]
fn a_late_write_survives_any_order_of_delivery() {
    for seed in 0..200 {
        assert_eq!(play(seed, Corrections::All), Ok(()), "seed {seed}");
    }
}

#[test]
fn the_same_scripts_lose_writes_with_older_pages() {
    let lost = (0..20).filter(|seed| play(*seed, Corrections::WithoutLateWrites).is_err()).count();
    assert!(lost >= 5, "{lost}");
}
