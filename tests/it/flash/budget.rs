//! A replica with flash keeps its budget under reads, beside large values and with tiny leaves, or says that it cannot.

use quorate_testkit::cli::{refuses, run};
use quorate_testkit::flash::{check, figure, fill, wait_for_level, wait_unloaded};
use quorate_testkit::replies::ok;
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, Conn, Value, wait_until};

use crate::common::one_member;

const RAM: usize = 16 << 20;

fn with_ram(args: &str) -> (Cluster, Conn) {
    let cluster = one_member(&format!("--write-timeout 60s {args}"));
    wait_for_level(&cluster.members[0]);
    run(&cluster.members[0], "tenant set default --ram 16mb");
    let conn = cluster.members[0].conn();
    (cluster, conn)
}

#[test]
fn reads_of_cold_keys_stay_within_the_budget() {
    const KEYS: usize = 20_000;
    let (cluster, mut conn) = with_ram("");
    fill(&mut conn, 0..KEYS);
    wait_unloaded(&mut conn, KEYS);
    cluster.members[0].wait_settled();

    let (loads, all) =
        (figure(&mut conn, "loads"), String::from_iter((0..KEYS).map(|number| format!(" key:{number}"))));
    assert_eq!(conn.cmd(&format!("EXISTS{all}")).unwrap(), Value::Int(KEYS as i64));
    assert!(figure(&mut conn, "loads") - loads < KEYS / 10, "EXISTS has cached its keys");

    std::thread::scope(|scope| {
        let readers = [0, 1, 2, 3].map(|nth| (cluster.members[0].conn(), nth * KEYS / 4..(nth + 1) * KEYS / 4));
        let readers = readers.map(|(mut conn, keys)| scope.spawn(move || check(&mut conn, keys)));
        while !readers.iter().all(|reader| reader.is_finished()) {
            let memory = figure(&mut conn, "memory_bytes");
            assert!(memory < RAM + RAM / 4, "{memory}");
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
    });
}

#[test]
fn an_idle_large_value_does_not_make_the_active_key_thrash() {
    let (element, push) = ("x".repeat(40_000), format!("RPUSH active {}", "y".repeat(40_000)));
    for idle in ["RPUSH idle #", "HSET idle # 1"] {
        let (cluster, mut conn) = with_ram("");
        (0..600)
            .for_each(|n| assert_eq!(conn.cmd(&idle.replace('#', &format!("{n}{element}"))).unwrap().error(), None));
        cluster.members[0].wait_settled();
        let writes = figure(&mut conn, "block_writes");
        (0..150).for_each(|_| assert_eq!(conn.cmd(&push).unwrap().error(), None));
        assert!(figure(&mut conn, "block_writes") - writes < 1000, "{idle}");

        // A hash loads as a whole, so a large one stays in memory while it is used.
        assert_eq!(conn.cmd(idle).unwrap().error(), None);
        let is_named = run(&cluster.members[0], "status").contains("TROUBLE     default: its index takes");
        assert_eq!(is_named, idle.starts_with("HSET"));
    }
}

#[test]
fn large_values_leave_memory_before_a_neighbour_lacks_it() {
    let (cluster, mut conn) = with_ram("--maxmemory 160mb");
    create(&cluster.members[0], "shop");
    let (mut neighbour, value) = (log_in(&cluster.members[0], "shop"), "x".repeat(17 << 20));
    for number in 0..12 {
        wait_until("the value is stored", || {
            (conn.call(&["SET", &format!("large:{number}"), &value]).unwrap() == Value::ok()).then_some(())
        });
        ok(&mut neighbour, "SET k v");
    }
    assert_eq!(conn.cmd("STRLEN large:0").unwrap(), Value::Int(17 << 20));
}

#[test]
fn small_keys_in_many_databases_take_neither_much_disk_nor_a_large_index() {
    let cluster = one_member("--write-timeout 60s");
    let (member, mut conn) = (&cluster.members[0], cluster.members[0].conn());
    wait_for_level(member);
    for db in 0..8 {
        ok(&mut conn, &format!("SELECT {db}"));
        for first in (0..10_000).step_by(1000) {
            ok(
                &mut conn,
                &format!("MSET{}", String::from_iter((first..first + 1000).map(|n| format!(" key:{n} {n:0150}")))),
            );
        }
    }
    let data = 80_000 * 214;
    refuses(member, "tenant set default --ram 16mb", "too little");

    ok(&mut conn, "CONFIG SET flash-test-budget 1");
    ok(&mut conn, "SET one more");
    member.wait_settled();
    assert!(figure(&mut conn, "index_bytes") > data / 2, "the sweep has passed all keys");

    run(member, "snapshot");
    member.wait_settled();
    let (file, memory) = (figure(&mut conn, "file_bytes"), figure(&mut conn, "memory_bytes"));
    assert!(file < data && memory < 2 * data, "{data} bytes take {file} on disk, and {memory} in memory");
}
