//! Loads from flash stay below the `memory-limit`, however many clients or commands ask for cold keys.

use quorate_testkit::cli::run;
use quorate_testkit::flash::wait_for_level;
use quorate_testkit::replies::ok;
use quorate_testkit::resp::encode_into;
use quorate_testkit::{Cluster, Conn, Value, wait_until};

use super::{MB, VALUE, assert_peak_below_limit, figure, resident_peak, write};
use crate::common::group;

const SMALL: &str = "--maxmemory 100mb --memory-limit 275mb";
/// The number of hashes of 2 MB. Together they exceed the limit.
const HASHES: usize = 160;

fn with_flash(members: usize, args: &str) -> (Cluster, Conn) {
    let cluster = group(members, &format!("--appendfsync no --write-timeout 60s {args}"));
    let leader = &cluster.members[cluster.leader()];
    wait_for_level(leader);
    run(leader, "tenant set default --ram 16mb");

    let conn = leader.conn();
    (cluster, conn)
}

/// Writes a hash of 2 MB.
fn write_hash(conn: &mut Conn, number: usize, fields: usize) -> Value {
    let value = &VALUE[..2_000_000 / fields];
    let key = format!("hash{number}");
    let names = Vec::from_iter((0..fields).map(|field| field.to_string()));
    let pairs = names.iter().flat_map(|name| [name.as_str(), value]);
    conn.call(&Vec::from_iter(["HSET", &key].into_iter().chain(pairs))).unwrap()
}

fn write_hashes(conn: &mut Conn) {
    assert_eq!(write_hash(conn, 0, 200), Value::Int(200));
    for number in 1..HASHES {
        assert_eq!(conn.cmd(&format!("COPY hash0 hash{number}")).unwrap(), Value::Int(1));
    }
}

fn with_cold_hashes(members: usize) -> (Cluster, Conn) {
    let (cluster, mut conn) = with_flash(members, SMALL);
    write_hashes(&mut conn);
    (cluster, conn)
}

/// Sends one pipeline with this command for each hash, and checks the replies.
#[track_caller]
fn for_each_hash(conn: &mut Conn, line: &str, reply: &Value) {
    let mut bytes = Vec::new();
    for number in 0..HASHES {
        encode_into(&Vec::from_iter(line.replace('#', &format!("hash{number}")).split(' ')), &mut bytes);
    }
    conn.send_bytes(&bytes).unwrap();

    for _ in 0..HASHES {
        assert_eq!(conn.read().unwrap(), *reply);
    }
}

#[track_caller]
fn assert_peaks_below_limit(cluster: &Cluster) {
    cluster.wait_caught_up();
    for member in &cluster.members {
        assert_peak_below_limit(&mut member.conn());
    }
}

#[test]
fn many_clients_read_cold_hashes() {
    let (cluster, _) = with_cold_hashes(2);
    for member in &cluster.members {
        let mut clients = Vec::from_iter((0..400).map(|_| member.conn()));
        for (number, client) in clients.iter_mut().enumerate() {
            client.send(&["HGET", &format!("hash{}", number % HASHES), "7"]).unwrap();
        }
        for client in &mut clients {
            assert_eq!(client.read().unwrap(), Value::bulk(&*VALUE));
        }
    }
    assert_peaks_below_limit(&cluster);
}

#[test]
fn clients_that_read_cold_hashes_keep_a_member_within_the_size_that_the_manual_gives() {
    /// 1.3 times `--ram`, 100 MB, and the largest value.
    const ALLOWED_BYTES: u64 = 16 * MB * 13 / 10 + 100 * MB + 2 * MB;
    const ROUNDS: usize = 8;

    // No limit helps: the member has plenty of memory.
    let (cluster, mut conn) = with_flash(1, "--memory-limit 8gb");
    write_hashes(&mut conn);

    let mut clients = Vec::from_iter((0..100).map(|_| cluster.members[0].conn()));
    let mut numbers = (0..HASHES).cycle();
    for _ in 0..ROUNDS {
        for (client, number) in clients.iter_mut().zip(&mut numbers) {
            client.send(&["HGET", &format!("hash{number}"), "7"]).unwrap();
        }
        for client in &mut clients {
            assert_eq!(client.read().unwrap(), Value::bulk(&*VALUE));
        }
    }

    let peak = resident_peak(&mut conn);
    eprintln!("the peak is {} MB", peak / MB);
    assert!(peak < ALLOWED_BYTES);
}

#[test]
fn a_pipeline_writes_to_cold_hashes_also_on_a_follower_and_in_a_replay() {
    let (mut cluster, mut conn) = with_cold_hashes(2);
    for_each_hash(&mut conn, "HSET # new 1", &Value::Int(1));
    assert_peaks_below_limit(&cluster);

    let follower = cluster.follower();
    cluster.members[follower].kill();
    cluster.members[follower].start();
    cluster.wait_healthy();
    let mut conn = cluster.members[follower].conn();
    wait_until("the log is replayed", || (figure(&mut conn, "flash_loads") >= HASHES as u64 - 10).then_some(()));
    assert_peaks_below_limit(&cluster);
}

#[test]
fn scripts_read_and_write_cold_hashes() {
    let (cluster, mut conn) = with_cold_hashes(1);
    let mut sum_of = |call: &str| {
        let script = format!("local sum = 0 for n = 0, {HASHES} - 1 do sum = sum + redis.call({call}) end return sum");
        conn.call(&["EVAL", &script, "0"]).unwrap()
    };

    assert_eq!(sum_of("'hlen', 'hash' .. n"), Value::Int(200 * HASHES as i64));
    assert_eq!(sum_of("'hset', 'hash' .. n, 'new', 1"), Value::Int(HASHES as i64));
    assert_peaks_below_limit(&cluster);
}

#[test]
fn pipelines_and_transactions_read_cold_hashes() {
    let (cluster, mut conn) = with_cold_hashes(1);
    for_each_hash(&mut conn, "HLEN #", &Value::Int(200));

    // The write makes the transaction an entry.
    for first in ["GET counter", "INCR counter"] {
        ok(&mut conn, &format!("WATCH{}", String::from_iter((0..HASHES).map(|number| format!(" hash{number}")))));
        ok(&mut conn, "MULTI");
        let queued = conn.cmd(first).unwrap();
        for_each_hash(&mut conn, "HLEN #", &queued);
        assert_eq!(conn.cmd("EXEC").unwrap().items()[1..], vec![Value::Int(200); HASHES]);
    }
    assert_peaks_below_limit(&cluster);
}

#[test]
fn a_large_set_leaves_memory_once_it_is_idle() {
    let (_cluster, mut conn) = with_flash(1, SMALL);
    for megabyte in 0..60 {
        let members = (0..100).map(|number| format!("{megabyte}:{number}{}", *VALUE));
        let command = Vec::from_iter(["SADD", "set"].map(String::from).into_iter().chain(members));
        assert_eq!(conn.call(&command).unwrap(), Value::Int(100));
    }

    wait_until("the set is on flash", || (figure(&mut conn, "flash_memory_bytes") < 16 * MB).then_some(()));
    assert_eq!(conn.cmd("SCARD set").unwrap(), Value::Int(6000));
    wait_until("its cache is dropped", || (figure(&mut conn, "flash_memory_bytes") < 16 * MB).then_some(()));
    assert_peak_below_limit(&mut conn);
}

#[test]
fn large_fields_count_towards_flash_max_bytes_and_the_size_of_a_tenant() {
    let (cluster, mut conn) = with_flash(1, &format!("{SMALL} --flash-max-bytes 20mb"));
    let is_refused = |reply: Value| reply.error().is_some_and(|error| error.starts_with("OOM"));
    let stored = (0..28).position(|number| is_refused(write_hash(&mut conn, number, 1000)));
    assert!(matches!(stored, Some(10..=11)), "{stored:?}");

    let listed = cluster.members[0].ask("/v1/tenants").unwrap().json()["tenants"][0]["used_memory"].as_u64().unwrap();
    assert!((20 * MB..24 * MB).contains(&listed), "{listed}");
}

#[test]
fn an_idle_replica_unloads_keys_within_its_budget_near_the_limit() {
    let (cluster, mut conn) = with_flash(1, "--maxmemory 1gb");
    run(&cluster.members[0], "tenant set default --ram 200mb");
    write(&mut conn, "key", 0..40);
    cluster.members[0].wait_settled();
    assert_eq!(figure(&mut conn, "flash_data_bytes"), 0);

    let resident = figure(&mut conn, "used_memory_rss");
    ok(&mut conn, &format!("CONFIG SET memory-limit {}", resident / 2));
    wait_until("keys are on flash", || (figure(&mut conn, "flash_data_bytes") > 5 * MB).then_some(()));
}
