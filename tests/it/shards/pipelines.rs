//! Pipelines and hot keys in a tenant with several shards.

use std::thread;
use std::time::Duration;

use quorate_testkit::cli::run;
use quorate_testkit::figures::{metric, pooled_commands};
use quorate_testkit::replies::ok;
use quorate_testkit::resp::{encode, split_line};
use quorate_testkit::tenants::{create, log_in, reshard};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, wait_until};

use crate::BINARY;
use crate::common::three_members;

const ORDERS: [&str; 2] = ["strict", "key"];

/// Gives `default` four shards, and waits until they support `pipeline-order`.
fn split(member: &Member) -> Conn {
    reshard(member, "default 4");
    let mut conn = member.conn();
    wait_until("all shards have the level", || {
        (conn.cmd("CONFIG SET pipeline-order strict").unwrap() == Value::ok()).then_some(())
    });
    conn
}

fn pipeline(conn: &mut Conn, lines: &[String]) -> Vec<Value> {
    conn.send_bytes(&lines.iter().flat_map(|line| encode(&split_line(line))).collect::<Vec<u8>>()).unwrap();
    lines.iter().map(|_| conn.read().unwrap()).collect()
}

fn numbered(count: usize, line: impl Fn(usize) -> String) -> Vec<String> {
    (0..count).map(line).collect()
}

/// The number of units that a member has proposed for its clients and itself.
fn proposals(member: &Member) -> f64 {
    metric(member, "quorate_propose_seconds_count")
}

#[test]
fn a_pipeline_gets_the_same_replies_from_four_shards_as_from_one() {
    let cluster = three_members();
    let member = &cluster.members[1];
    let mut sharded = split(member);
    create(member, "one");
    let mut single = log_in(member, "one");
    let writes = [
        "SET @ 1",
        "INCR @",
        "GET @",
        "APPEND @ x",
        "INCR @",
        "MSET @ 5 other@ 6",
        "DEL other@ none@",
        "GETSET @ 7",
        "RPUSH list@ a b",
        "LPOP list@",
    ];
    let rare = ["RENAME k1 k2", "EVAL \"return redis.call('incr', KEYS[1])\" 1 k3", "NOSUCH", "COPY k4 copy", "DBSIZE"];
    let reads = ["GET @", "LLEN @", "MGET @ other@ k0", "LRANGE list@ 0 -1", "EXISTS @ list@"];
    let with_key = |template: &str, n: usize| template.replace('@', &format!("k{}", n % 13));
    let mut lines = numbered(400, |n| with_key(if n % 41 == 40 { rare[n % 5] } else { writes[n / 13 % 10] }, n));
    lines.extend(numbered(200, |n| with_key(reads[n / 13 % 5], n)));
    // Their replies exceed what a shard returns at once.
    let large = numbered(24, |n| format!("SETRANGE large{n} 100000 {n}"));
    let large_reads = numbered(48, |n| format!("{} large{}", if n < 24 { "GET" } else { "GETDEL" }, n % 24));
    for order in ORDERS {
        ok(&mut sharded, &format!("CONFIG SET pipeline-order {order}"));
        for lines in [&lines, &large, &large_reads] {
            let (got, expected) = (pipeline(&mut sharded, lines), pipeline(&mut single, lines));
            let differs = (0..lines.len()).find(|at| got[*at] != expected[*at]);
            assert!(differs.is_none(), "{order}: {:.300?}", differs.map(|at| (at, &lines[at], got[at].error())));
        }
    }
}

#[test]
fn a_pipeline_takes_few_proposals_and_leaves_blocked_clients_their_turn() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let member = &cluster.members[0];
    let (mut conn, mut worker) = (split(member), member.conn());
    let mut lines = numbered(100, |n| format!("SET job{n} 1"));
    lines.extend(["RPUSH queue job99", "LPOP queue"].map(str::to_owned));
    for order in ORDERS {
        ok(&mut conn, &format!("CONFIG SET pipeline-order {order}"));
        worker.send(&["BLPOP", "queue", "0"]).unwrap();
        wait_until("the worker waits", || (conn.info("clients", "blocked_clients") == "1").then_some(()));
        let before = proposals(member);
        assert_eq!(pipeline(&mut conn, &lines)[101].as_text(), None, "{order}: LPOP has overtaken the worker");
        let taken = proposals(member) - before;
        assert!((4.0..35.0).contains(&taken), "{order}: {taken} proposals");
        assert_eq!(worker.read().unwrap().items()[1], Value::bulk("job99"));
    }
}

#[test]
fn key_order_takes_fewer_proposals_than_strict_order() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let member = &cluster.members[0];
    let mut conn = split(member);
    let lines = numbered(100, |n| format!("SET job{n} 1"));

    // The first attempt also opens the shards for this member's writes.
    let [strict, key] = ORDERS.map(|order| {
        ok(&mut conn, &format!("CONFIG SET pipeline-order {order}"));
        let attempt = |_| {
            let before = proposals(member);
            pipeline(&mut conn, &lines);
            (proposals(member) - before) as u64
        };
        (0..5).map(attempt).min().unwrap()
    });
    // A transaction takes two for each shard, instead of one.
    assert!(key * 3 <= strict * 2, "{key} and {strict} proposals");
}

#[test]
fn clients_on_the_same_keys_share_transactions_and_get_their_own_replies() {
    const CLIENTS: i64 = 16;
    const TURNS: i64 = 20;
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let member = &cluster.members[0];
    split(member);
    let script = "EVAL \"return {redis.call('incr', KEYS[1]), redis.call('incr', KEYS[2])}\" 2 a b";
    let forms = [&["MULTI", "INCR a", "INCR b", "EXEC"][..], &[script][..]];
    let before = proposals(member);
    let mut counts: Vec<i64> = thread::scope(|scope| {
        let client = |number: i64| {
            let (mut conn, lines) = (member.conn(), forms[number as usize % 2].iter().map(|line| (*line).to_owned()));
            let lines: Vec<String> = lines.collect();
            scope.spawn(move || Vec::from_iter((0..TURNS).map(|_| pipeline(&mut conn, &lines).pop().unwrap().items())))
        };
        let clients: Vec<_> = (0..CLIENTS).map(client).collect();
        let replies = clients.into_iter().flat_map(|client| client.join().unwrap());
        replies.inspect(|both| assert_eq!(both[0], both[1])).map(|both| both[0].as_int().unwrap()).collect()
    });
    counts.sort_unstable();
    assert_eq!(counts, Vec::from_iter(1..=CLIENTS * TURNS));
    // Alone, each request takes four.
    let taken = proposals(member) - before;
    assert!(taken < (4 * CLIENTS * TURNS) as f64, "{taken} proposals");
}

#[test]
fn a_large_mset_commits_at_its_first_attempt() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let member = &cluster.members[0];
    split(member);
    let mut conn = Conn::open_with(member.client, Duration::from_secs(120)).unwrap();
    ok(&mut conn, "CONFIG SET write-timeout 60s");
    let pairs = (0..60).flat_map(|n| [format!("k{n}"), "x".repeat(1 << 20)]);
    let (words, before) = (Vec::from_iter(["MSET".to_owned()].into_iter().chain(pairs)), proposals(member));
    assert_eq!(conn.call(&words).unwrap(), Value::ok());
    // Each attempt takes two for each shard.
    let taken = proposals(member) - before;
    assert!(taken < 16.0, "{taken} proposals");
    assert_eq!(conn.cmd("DBSIZE").unwrap().as_int(), Some(60));
}

#[test]
fn pooled_pipelines_run_each_command_once_while_their_keys_move_or_are_locked() {
    let cluster = three_members();
    let member = &cluster.members[1];
    ok(&mut split(member), "CONFIG SET pipeline-order key");

    thread::scope(|scope| {
        let moves = scope.spawn(|| ["default 2", "default 3"].map(|words| reshard(member, words)));
        let (mut conn, mut locker, mut round) = (member.conn(), cluster.members[2].conn(), 0);
        while round < 50 || !moves.is_finished() {
            round += 1;
            locker.send(&["MSET", "{k0}a", "1", "{k1}a", "1", "{k2}a", "1"]).unwrap();
            let expected = Vec::from_iter((1..=16).map(|step| Value::Int(step * round)));
            assert_eq!(pipeline(&mut conn, &numbered(16, |n| format!("INCRBY k{n} {}", n + 1))), expected);
            assert_eq!(locker.read().unwrap(), Value::ok());
        }
    });
    assert!(pooled_commands(&mut member.conn()) > 0);
}

#[test]
fn strict_pipelines_of_many_members_keep_their_order_without_locks() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(4));
    let mut observer = split(&cluster.members[0]);
    let mut conns = Vec::from_iter((0..48).map(|at| cluster.members[at % 4].conn()));
    let reversed = String::from_iter((0..12).rev().map(|n| format!(" 0:{n}")));

    let mut round = 0;
    let mut run_round = || {
        round += 1;
        for (at, conn) in conns.iter_mut().enumerate() {
            conn.send_bytes(&Vec::from_iter((0..12).flat_map(|n| encode(&["INCR", &format!("{at}:{n}")])))).unwrap();
        }
        let seen = observer.cmd(&format!("MGET{reversed}")).unwrap();
        let number = |value: &Value| value.as_text().map_or(0, |text| text.parse::<i64>().unwrap());
        assert!(seen.items().len() == 12 && seen.items().iter().map(number).is_sorted(), "{seen:?}");

        for conn in &mut conns {
            (0..12).for_each(|_| assert_eq!(conn.read().unwrap(), Value::Int(round)));
        }
        pooled_commands(&mut observer)
    };

    // In a slow round, the verdict of contention expires, and few commands are pooled. So each step has a deadline of
    // its own.
    for goal in (400..=2000).step_by(400) {
        wait_until("pools run the pipelines", || (run_round() > goal).then_some(()));
    }
}

#[test]
fn a_split_warns_of_pipelines_that_will_span_shards() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let member = &cluster.members[0];
    for (name, tag, warns) in [("spread", "", true), ("tagged", "{t}", false)] {
        create(member, name);
        let mut conn = log_in(member, name);
        (0..1000).for_each(|_| drop(pipeline(&mut conn, &numbered(10, |n| format!("GET {tag}k{n}")))));

        let said = run(member, &format!("tenant set {name} --shards 2"));
        assert_eq!(said.contains("pipeline-order key"), warns, "{said}");
    }
}
