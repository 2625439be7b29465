//! A member closes the gaps that removed data leaves between the remaining data.

use std::time::{Duration, Instant};

use quorate_testkit::replies::ok;
use quorate_testkit::resp::encode_into;
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, Conn, wait_until};

use super::{MB, assert_peak_below_limit, figure};
use crate::common::group;

/// One of this many old values stays.
const KEPT: usize = 20;
/// An allowance for the part of `allocator_frag_bytes` that moving values cannot free: stacks, the spare pages of
/// threads, and gaps in the cache of the checkpoint store.
const OTHER_GAPS: u64 = 45 * MB;

/// Starts a member. Writes wait for checkpoints near its limit, and these take long in a build without optimizations.
fn start(args: &str) -> (Cluster, Conn) {
    let cluster = group(1, &format!("{args} --appendfsync no --write-timeout 5m"));
    let conn = Conn::open_with(cluster.members[0].client, Duration::from_secs(300)).unwrap();
    (cluster, conn)
}

/// The memory that is resident, but not allocated.
fn gaps(conn: &mut Conn) -> u64 {
    // It is negative if much of the allocated memory is untouched.
    conn.info("memory", "allocator_frag_bytes").parse::<i64>().unwrap().max(0).cast_unsigned()
}

fn wait_for_gaps_below(conn: &mut Conn, bytes: u64) {
    let left = wait_until("the gaps are closed", || Some(gaps(conn)).filter(|gaps| *gaps < bytes));
    eprintln!("{} MB of gaps are left after {} moves", left / MB, figure(conn, "active_defrag_hits"));
}

/// Runs a command for each number, in pipelines of about a megabyte. `#` stands for the number, and `%` for a value of
/// this size.
fn run_each(conn: &mut Conn, command: &str, value_bytes: usize, numbers: impl Iterator<Item = usize>) {
    let value = "v".repeat(value_bytes);
    for pipeline in Vec::from_iter(numbers).chunks(1_000_000 / value_bytes.max(1000)) {
        let mut bytes = Vec::new();
        for number in pipeline {
            let words = command.split(' ').map(|word| word.replace('#', &number.to_string()).replace('%', &value));
            encode_into(&Vec::from_iter(words), &mut bytes);
        }

        conn.send_bytes(&bytes).unwrap();
        pipeline.iter().for_each(|_| assert_eq!(conn.read().unwrap().error(), None));
    }
}

fn not_kept(count: usize) -> impl Iterator<Item = usize> {
    (0..count).filter(|number| !number.is_multiple_of(KEPT))
}

#[test]
fn a_cache_whose_values_change_their_size_stays_below_its_limit() {
    const SMALL_KEYS: usize = 120_000;
    let (_cluster, mut conn) = start("--maxmemory 300mb --memory-limit 525mb --maxmemory-policy allkeys-lru");
    run_each(&mut conn, "SET small:# %", 2048, 0..SMALL_KEYS);

    let in_use = (0..SMALL_KEYS).step_by(KEPT).map(|number| format!(" small:{number}"));
    let touch = format!("TOUCH{}", String::from_iter(in_use));
    for round in 0..16 {
        assert!(conn.cmd(&touch).unwrap().as_int().unwrap() > 3000, "most keys in use stay");
        run_each(&mut conn, &format!("SET large:{round}:# %"), 100_000, 0..200);
    }

    wait_for_gaps_below(&mut conn, 30 * MB + OTHER_GAPS);
    assert_peak_below_limit(&mut conn);
}

#[test]
fn the_elements_of_large_values_of_all_tenants_move() {
    const ELEMENTS: usize = 24_000;
    let (cluster, mut conn) = start("--maxmemory 250mb --memory-limit 463mb");
    let member = &cluster.members[0];
    create(member, "shop");
    let mut shop = log_in(member, "shop");

    run_each(&mut conn, "HSET hash # %", 2048, 0..ELEMENTS);
    run_each(&mut shop, "ZADD zset # #%", 3000, 0..ELEMENTS / 2);
    // Blocks of this size have larger pages.
    run_each(&mut shop, "HSET hash # %", 14_000, 0..ELEMENTS / 5);

    run_each(&mut conn, "HDEL hash #", 0, not_kept(ELEMENTS));
    run_each(&mut shop, "ZREMRANGEBYSCORE zset # #", 0, not_kept(ELEMENTS / 2));
    run_each(&mut shop, "HDEL hash #", 0, not_kept(ELEMENTS / 5));
    run_each(&mut conn, "SET large:# %", 100_000, 0..2000);

    wait_for_gaps_below(&mut conn, 25 * MB + OTHER_GAPS);
    assert_peak_below_limit(&mut conn);
    assert_eq!(shop.cmd("ZCARD zset").unwrap().as_int(), Some((ELEMENTS / 2 / KEPT) as i64));
}

#[test]
fn with_plenty_of_memory_only_activedefrag_closes_gaps() {
    const KEYS: usize = 40_000;
    let (cluster, mut conn) = start("--memory-limit 8gb --enable-debug-command yes");
    let member = &cluster.members[0];
    ok(&mut conn, "CONFIG SET active-defrag-ignore-bytes 10mb active-defrag-cycle-min 25");

    // A tenant may set it, but that does not control the member.
    create(member, "shop");
    ok(&mut log_in(member, "shop"), "CONFIG SET activedefrag yes");

    run_each(&mut conn, "SET key:# % EX 10000", 2048, 0..KEYS);
    run_each(&mut conn, "DEL key:#", 0, not_kept(KEYS));
    wait_until("the keys are freed", || (gaps(&mut conn) > 60 * MB).then_some(()));
    let digest = conn.cmd("DEBUG DIGEST").unwrap();
    assert_eq!(figure(&mut conn, "active_defrag_hits"), 0);

    ok(&mut conn, "CONFIG SET activedefrag yes");
    wait_for_gaps_below(&mut conn, 30 * MB);
    assert!(figure(&mut conn, "active_defrag_key_hits") > 0);
    assert_eq!(conn.cmd("DEBUG DIGEST").unwrap(), digest);

    ok(&mut conn, "CONFIG SET activedefrag no");
    wait_until("the last pass ends", || (figure(&mut conn, "active_defrag_running") == 0).then_some(()));
    ok(&mut conn, "CONFIG RESETSTAT");
    assert_eq!(figure(&mut conn, "active_defrag_hits"), 0);
}

/// The speed of machines varies, so this compares the longest wait with the checkpoint itself.
#[test]
fn writes_continue_during_a_checkpoint_while_the_values_of_a_cache_grow() {
    let (cluster, mut conn) = start("--maxmemory 200mb --memory-limit 400mb --maxmemory-policy allkeys-lru");
    run_each(&mut conn, "SET small:# %", 2048, 0..100_000);
    run_each(&mut conn, "SET large:# %", 8192, 0..4000);

    let mut saver = Conn::open_with(cluster.members[0].client, Duration::from_secs(300)).unwrap();
    let start = Instant::now();
    let mut longest_wait = Duration::ZERO;
    std::thread::scope(|scope| {
        let checkpoint = scope.spawn(|| ok(&mut saver, "SAVE"));
        for first in (4000..).step_by(20).take_while(|_| !checkpoint.is_finished()) {
            let sent = Instant::now();
            run_each(&mut conn, "SET large:# %", 8192, first..first + 20);
            longest_wait = longest_wait.max(sent.elapsed());
        }
    });

    eprintln!("the longest wait is {longest_wait:?}, and the checkpoint has taken {:?}", start.elapsed());
    assert!(longest_wait < start.elapsed() / 3);
    assert_peak_below_limit(&mut conn);
}
