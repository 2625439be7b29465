//! Listings, queries and the transactions with them show one instant, while other clients keep writing.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread;

use quorate_testkit::replies::{ok, text};
use quorate_testkit::tenants::{create, log_in, reshard};
use quorate_testkit::{Cluster, Conn, Value, wait_until};

use crate::common::{group, one_member};

/// The readers go on until each has made this many checks, and each writer this many rounds.
const ROUNDS: usize = 32;
const SUM: &str = "FT.AGGREGATE bank * GROUPBY 0 REDUCE SUM 1 @n AS sum";

/// The tenant `shop` with four shards. Each shard has one member without a replica.
fn sharded() -> Cluster {
    let cluster = group(4, "");
    create(&cluster.members[0], "shop");
    reshard(&cluster.members[0], "shop 4");
    cluster
}

#[track_caller]
fn run(conn: &mut Conn, line: &str) -> Value {
    let reply = conn.cmd(line).unwrap();
    assert_eq!(reply.error(), None, "{line}");
    reply
}

#[track_caller]
fn exec(conn: &mut Conn, lines: &[&str]) -> Vec<Value> {
    ok(conn, "MULTI");
    for line in lines {
        run(conn, line);
    }
    run(conn, "EXEC").items()
}

/// Tells the writers to stop, also if a check fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

/// Repeats `check` on the readers in turn, while each writer repeats `write` without a pause. That gets the number of
/// the writer and of its round. Neither side may starve.
fn check_under_writes(
    writers: Vec<Conn>,
    write: impl Fn(&mut Conn, usize, usize) + Sync,
    mut readers: Vec<Conn>,
    check: impl Fn(&mut Conn),
) {
    let is_done = AtomicBool::new(false);
    let rounds = Vec::from_iter(writers.iter().map(|_| AtomicUsize::new(0)));
    thread::scope(|scope| {
        let _stop = StopOnDrop(&is_done);
        let mut threads = Vec::new();
        for (number, mut conn) in writers.into_iter().enumerate() {
            let (is_done, round, write) = (&is_done, &rounds[number], &write);
            threads.push(scope.spawn(move || {
                while !is_done.load(SeqCst) {
                    write(&mut conn, number, round.fetch_add(1, SeqCst));
                }
            }));
        }

        let mut checks = 0;
        while checks < ROUNDS || rounds.iter().any(|round| round.load(SeqCst) < ROUNDS) {
            assert!(!threads.iter().any(|thread| thread.is_finished()), "a writer has failed");
            let at = checks % readers.len();
            check(&mut readers[at]);
            checks += 1;
        }
    });
}

fn one_for_each_member(cluster: &Cluster) -> Vec<Conn> {
    Vec::from_iter(cluster.members.iter().map(|member| log_in(member, "shop")))
}

/// Eight accounts with 25 each, and their index.
fn open_bank(conn: &mut Conn) {
    ok(conn, "FT.CREATE bank PREFIX 1 account: SCHEMA n NUMERIC");
    for account in 0..8 {
        run(conn, &format!("HSET account:{account} n 25"));
    }
}

fn transfer(conn: &mut Conn, writer: usize, round: usize) {
    let from = format!("HINCRBY account:{} n -1", round % 8);
    let to = format!("HINCRBY account:{} n 1", (round / 8 + writer) % 8);
    exec(conn, &[&from, &to]);
}

#[test]
fn a_listing_has_one_name_of_a_key_that_is_renamed_across_shards() {
    let cluster = sharded();
    ok(&mut log_in(&cluster.members[0], "shop"), "SET a 1");

    let rename = |conn: &mut Conn, _, round: usize| ok(conn, ["RENAME a b", "RENAME b a"][round % 2]);
    check_under_writes(vec![log_in(&cluster.members[1], "shop")], rename, one_for_each_member(&cluster), |conn| {
        assert_eq!(run(conn, "KEYS *").items().len(), 1, "KEYS");
        assert_eq!(run(conn, "DBSIZE"), Value::Int(1), "DBSIZE");
        assert_ne!(run(conn, "RANDOMKEY"), Value::Null, "RANDOMKEY");

        let page = text(&run(conn, "SCAN 0"));
        assert!(page == "0 a" || page == "0 b", "SCAN: {page}");

        // The first shard has `b`, and the page ends with that shard.
        let replies = exec(conn, &["SCAN 0", "EXISTS a", "DBSIZE"]);
        assert_eq!(replies[0].items()[1].items().len() as i64 + replies[1].as_int().unwrap(), 1, "{replies:?}");
        assert_eq!(replies[2], Value::Int(1));
    });
}

#[test]
fn a_listing_shows_no_write_without_the_earlier_ones_in_other_shards() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    create(member, "shop --shards 8");
    let mut conn = log_in(member, "shop");
    ok(&mut conn, "MSET 0:0 x 1:0 x");

    // With these keys, the shards take turns on the threads of long reads.
    for batch in 0..40 {
        let pairs: String = (0..1000).map(|key| format!(" {{{batch}}}other{key} x")).collect();
        ok(&mut conn, &format!("MSET{pairs}"));
    }

    // Each writer has one key or two. No write needs a lock.
    let step = |conn: &mut Conn, writer: usize, round: usize| {
        ok(conn, &format!("SET {writer}:{} x", round + 1));
        run(conn, &format!("DEL {writer}:{round}"));
    };
    let writers = vec![log_in(member, "shop"), log_in(member, "shop")];
    check_under_writes(writers, step, vec![conn], |conn| {
        let keys = Vec::from_iter(run(conn, "KEYS *:*").items().iter().map(text));
        for prefix in ["0:", "1:"] {
            let own = keys.iter().filter_map(|key| key.strip_prefix(prefix)?.parse::<i64>().ok());
            let is_possible = match Vec::from_iter(own)[..] {
                [_] => true,
                [one, other] => one.abs_diff(other) == 1,
                _ => false,
            };
            assert!(is_possible, "{keys:?}");
        }
    });
}

#[test]
fn keys_with_one_deadline_leave_a_listing_together() {
    let cluster = sharded();
    let mut readers = one_for_each_member(&cluster);
    for conn in &mut readers {
        let seconds: u64 = text(&run(conn, "TIME").items()[0]).parse().unwrap();
        let sets = ["a", "b", "c", "d"].map(|key| format!("SET {key} x EXAT {}", seconds + 2));
        exec(conn, &sets.each_ref().map(String::as_str));

        loop {
            match run(conn, "KEYS *").items().len() {
                0 => break,
                found => assert_eq!(found, 4),
            }
        }
        assert_eq!(run(conn, "EXISTS a b c d"), Value::Int(0));
    }
}

#[test]
fn a_query_has_the_total_of_a_bank_on_several_shards() {
    let cluster = sharded();
    open_bank(&mut log_in(&cluster.members[0], "shop"));

    let writers = Vec::from_iter(cluster.members[..2].iter().map(|member| log_in(member, "shop")));
    check_under_writes(writers, transfer, one_for_each_member(&cluster), |conn| {
        assert_eq!(text(&run(conn, SUM)), "1 sum 200");

        let hits = run(conn, "FT.SEARCH bank * RETURN 1 n").items();
        let balances = hits.iter().skip(2).step_by(2).map(|fields| text(&fields.items()[1]).parse::<i64>().unwrap());
        assert_eq!(balances.sum::<i64>(), 200, "{hits:?}");
    });
}

#[test]
fn tags_and_figures_have_one_name_of_a_document_that_is_moved_across_shards() {
    let cluster = sharded();
    let mut conn = log_in(&cluster.members[0], "shop");
    ok(&mut conn, "FT.CREATE names SCHEMA name TAG");
    run(&mut conn, "HSET a name a");

    let rename = |conn: &mut Conn, _, round: usize| {
        exec(conn, &[["DEL a", "HSET b name b"], ["DEL b", "HSET a name a"]][round % 2]);
    };
    check_under_writes(vec![conn], rename, one_for_each_member(&cluster), |conn| {
        assert_eq!(run(conn, "FT.TAGVALS names name").items().len(), 1);
        assert!(text(&run(conn, "FT.INFO names")).contains("num_docs 1 "));
        assert_eq!(text(&run(conn, "FT.PROFILE names SEARCH QUERY * LIMIT 0 0").items()[0]), "1");
    });
}

/// The reads of keys and the queries of one transaction agree.
fn check_transaction(conn: &mut Conn) {
    let search = |account: usize| format!("FT.SEARCH bank * INKEYS 1 account:{account} RETURN 1 n");
    let replies = exec(conn, &["HGET account:0 n", &search(0), SUM, &search(1), "HGET account:1 n", "DBSIZE"]);
    let replies = Vec::from_iter(replies.iter().map(text));

    assert_eq!(replies[1], format!("1 account:0 n {}", replies[0]));
    assert_eq!(replies[2], "1 sum 200");
    assert_eq!(replies[3], format!("1 account:1 n {}", replies[4]));
    assert_eq!(replies[5], "8");
}

#[test]
fn a_transaction_with_queries_shows_one_instant_of_one_shard() {
    let cluster = group(3, "");
    open_bank(&mut cluster.members[0].conn());

    let conns = || Vec::from_iter(cluster.members.iter().map(|member| member.conn()));
    check_under_writes(conns(), transfer, conns(), check_transaction);
}

#[test]
fn a_transaction_with_queries_shows_one_instant_of_several_shards() {
    let cluster = sharded();
    open_bank(&mut log_in(&cluster.members[0], "shop"));

    let writers = Vec::from_iter(cluster.members[..2].iter().map(|member| log_in(member, "shop")));
    check_under_writes(writers, transfer, one_for_each_member(&cluster), check_transaction);
}

#[test]
fn a_slow_query_of_several_shards_delays_no_write_and_its_transaction_sees_none() {
    let cluster = one_member("");
    let member = &cluster.members[0];
    create(member, "shop --shards 4");
    let mut conn = log_in(member, "shop");
    let mut other = log_in(member, "shop");
    open_bank(&mut conn);
    conn.call(&["HSET", "account:0", "note", &"a".repeat(4_000_000)]).unwrap();

    // The first query shows that EXEC has its view. The second one runs until it times out.
    let slow = "FT.AGGREGATE bank * TIMEOUT 4000 LOAD 1 @note FILTER exists(@note) \
                APPLY contains(@note,substr(@note,0,2000000)) AS found";
    for line in ["MULTI", "FT.INFO bank", slow, SUM, "HGET account:1 n"] {
        run(&mut conn, line);
    }
    conn.send(&["EXEC"]).unwrap();

    let has_run = |conn: &mut Conn, name: &str| text(&run(conn, "INFO commandstats")).contains(name);
    wait_until("EXEC has begun", || has_run(&mut other, "cmdstat_ft.info:").then_some(()));
    for account in 0..8 {
        run(&mut other, &format!("HINCRBY account:{account} n 1"));
    }
    assert!(!has_run(&mut other, "cmdstat_ft.aggregate:"), "the writes have waited for the query");

    let replies = conn.read().unwrap().items();
    assert_eq!([text(&replies[2]), text(&replies[3])], ["1 sum 200", "25"]);
}

#[test]
fn a_transaction_with_a_query_cannot_combine_keys_of_several_shards() {
    let cluster = one_member("");
    create(&cluster.members[0], "shop --shards 4");
    let mut conn = log_in(&cluster.members[0], "shop");
    open_bank(&mut conn);

    for line in ["MULTI", SUM, "SUNION a b"] {
        run(&mut conn, line);
    }
    let reply = conn.cmd("EXEC").unwrap();
    assert!(reply.error().is_some_and(|error| error.starts_with("CROSSSLOT")), "{reply:?}");
    assert_eq!(text(&exec(&mut conn, &[SUM, "SUNION {a}1 {a}2", "MGET a b"])[0]), "1 sum 200");
}
