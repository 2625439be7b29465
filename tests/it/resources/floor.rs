//! The floor of a cache, and the accounts that it rests on.

use quorate_testkit::cli::run;
use quorate_testkit::replies::ok;
use quorate_testkit::resp::encode_into;
use quorate_testkit::wait_until;

use super::{CACHE, MB, OVERFULL, Watch, figure, fill_cache, keys, wait_metric, write};
use crate::common::one_member;

#[test]
fn a_leak_evicts_nothing_below_the_floor_and_is_reported() {
    let cluster = one_member(CACHE);
    let (member, mut conn) = (&cluster.members[0], cluster.members[0].conn());
    let (mut watch, idle_keys) = (Watch::new(member), fill_cache(member, "key"));

    let extremes = watch.during(|| {
        // Its view must not explain the leak.
        let mut stalled = member.conn();
        stalled.send(&["SYNC"]).unwrap();
        stalled.stream().peek(&mut [0]).unwrap();

        ok(&mut conn, &format!("DEBUG LEAK {}", 500 * MB));
        wait_metric(member, "quorate_memory_beyond_floor_bytes", |bytes| bytes > 0.0);
        write(&mut conn, "more", 0..OVERFULL);
    });

    extremes.assert_floor(idle_keys);
    assert!(keys(&mut conn) < idle_keys * 9 / 10, "the leak takes the part above the floor");
    assert!(figure(&mut conn, "used_memory") > 500 * MB);
    wait_metric(member, "quorate_memory_unexplained_bytes", |bytes| bytes > (490 * MB) as f64);
    wait_until("status reports it", || run(member, "status").contains("stopped at its floor").then_some(()));
}

#[test]
fn clients_that_read_nothing_take_only_the_part_above_the_floor() {
    let cluster = one_member(CACHE);
    let (member, mut conn) = (&cluster.members[0], cluster.members[0].conn());
    let (mut watch, idle_keys) = (Watch::new(member), fill_cache(member, "key"));

    let extremes = watch.during(|| {
        let mut open = member.conn();
        ok(&mut open, "MULTI");
        (0..100).for_each(|_| _ = open.call(&["ECHO", &"x".repeat(MB as usize)]).unwrap());
        wait_until("the client's memory evicts keys", || (keys(&mut conn) < idle_keys * 9 / 10).then_some(()));
        write(&mut conn, "more", 0..OVERFULL);
    });

    extremes.assert_floor(idle_keys);
    wait_until("the cache gets its room back", || {
        write(&mut conn, "last", 0..OVERFULL / 4);
        (keys(&mut conn) > idle_keys * 95 / 100).then_some(())
    });
}

/// The floor rests on this estimate: what it misses is unexplained, and what it adds is room that the cache never gets.
#[test]
fn the_account_of_the_data_is_close_to_its_memory_for_each_type() {
    let shapes = [
        "SET k# v",
        "SET k# v EX 1000",
        "HSET h% f# v",
        "HSET h f# v",
        "SADD s m#",
        "SADD s% #",
        "ZADD z # m#",
        "RPUSH l #:01234567890123456789012345678901234567890123456789",
        "XADD x * field 01234567890123456789012345678901234567890123456789#",
    ];
    let cluster = one_member("--appendfsync no --log-cache-bytes 1mb --checkpoint-log-bytes 10gb");
    let mut conn = cluster.members[0].conn();

    for shape in shapes {
        for batch in 0..400 {
            let mut bytes = Vec::new();
            for n in batch * 1000..(batch + 1) * 1000 {
                let line = shape.replace('#', &n.to_string()).replace('%', &(n / 20).to_string());
                encode_into(&Vec::from_iter(line.split(' ')), &mut bytes);
            }
            conn.send_bytes(&bytes).unwrap();
            (0..1000).for_each(|_| assert_eq!(conn.read().unwrap().error(), None));
        }

        cluster.members[0].wait_settled();
        let data = figure(&mut conn, "mem_account_data");
        let full = figure(&mut conn, "allocator_allocated");

        ok(&mut conn, "FLUSHALL SYNC");
        cluster.members[0].wait_settled();
        let freed = full.saturating_sub(figure(&mut conn, "allocator_allocated"));

        eprintln!("{shape}: {data} of {freed}");
        let is_close = data <= freed + freed / 10 + MB && freed <= data + data / 4 + 2 * MB;
        assert!(is_close, "{shape}: the account had {data} bytes, and {freed} were freed");
    }
}

#[test]
fn a_cache_keeps_the_room_that_its_lists_save() {
    let cluster = one_member(&format!("{CACHE} --checkpoint-log-bytes 10gb"));
    let (mut conn, prefix) = (cluster.members[0].conn(), "p".repeat(100));
    let elements = Vec::from_iter((0..1000).map(|n| format!("{prefix}{n}")));

    // Their elements are larger than `maxmemory`.
    for list in 0..800 {
        let line = [&["RPUSH".to_owned(), list.to_string()], &elements[..]].concat();
        assert_eq!(conn.call(&line).unwrap().as_int(), Some(1000));
    }
    cluster.members[0].wait_settled();
    assert_eq!((keys(&mut conn), figure(&mut conn, "evicted_keys")), (800, 0));
}
