//! The limit of a tenant's search indexes, and how operators see them.

use std::ops::Range;

use quorate_testkit::cli::{refuses, run};
use quorate_testkit::figures::metric;
use quorate_testkit::flash::{UNLOAD_ALL, wait_for_level};
use quorate_testkit::replies::{eventually, fails, ok};
use quorate_testkit::resp::encode_into;
use quorate_testkit::sites::{Site, heal, pair, partition};
use quorate_testkit::tenants::{create, listed, log_in};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, TIMEOUT, Value, http, wait_until};

use crate::BINARY;
use crate::common::{one_member, with_proxy};

const LIMIT: u64 = 2 << 20;
const CREATE: &str = "FT.CREATE books PREFIX 1 book: SCHEMA text TEXT year NUMERIC";
const COUNT: &str = "FT.SEARCH books * LIMIT 0 0";
/// The index of this many documents takes several times the limit.
const MANY: u64 = 3000;
/// The number of keys of each kind that the index does not cover.
const OTHERS: i64 = 100;

/// Writes documents with 20 words that no other one has, and returns the first error.
fn try_write(conn: &mut Conn, numbers: Range<u64>) -> Result<(), String> {
    for first in numbers.clone().step_by(50) {
        let batch = first..numbers.end.min(first + 50);
        let mut bytes = Vec::new();
        for n in batch.clone() {
            let text: String = (0..20).map(|word| format!("w{n}x{word} ")).collect();
            encode_into(&["HSET", &format!("book:{n}"), "text", &text, "year", "2000"], &mut bytes);
        }
        conn.send_bytes(&bytes).unwrap();

        let replies = Vec::from_iter(batch.map(|_| conn.read().unwrap()));
        replies.iter().find_map(Value::error).map_or(Ok(()), |error| Err(error.to_owned()))?;
    }
    Ok(())
}

/// Writes documents until the first error, and returns that.
fn write_until_rejected(conn: &mut Conn) -> String {
    // Each query waits for the indexer, so the next writes meet a current figure.
    let write_and_query = |batch: u64| {
        let outcome = try_write(conn, batch * 50..(batch + 1) * 50);
        wait_until("the index answers", || indexed(conn));
        outcome.err()
    };
    (0..MANY / 50).find_map(write_and_query).expect("the limit was not reached")
}

/// Writes keys with a TTL that the index does not cover: hashes with another prefix, and strings with its own.
fn add_other_keys(conn: &mut Conn) {
    for n in 0..OTHERS {
        assert_eq!(conn.cmd(&format!("HSET other:{n} text word")).unwrap().as_int(), Some(1));
        assert_eq!(conn.cmd(&format!("EXPIRE other:{n} 9000")).unwrap().as_int(), Some(1));
        ok(conn, &format!("SET book:other:{n} word EX 9000"));
    }
}

/// Writes documents with only a number.
fn add_small_documents(conn: &mut Conn, numbers: Range<u64>) {
    let fill = "for n = ARGV[1], ARGV[2] - 1 do redis.call('HSET', 'book:' .. n, 'year', n) end return 1";
    let reply = conn.call(&["EVAL", fill, "0", &numbers.start.to_string(), &numbers.end.to_string()]);
    assert_eq!(reply.unwrap(), Value::Int(1));
}

/// Waits until the indexes are current and within their limit, and returns the number of books.
fn wait_within_limit(conn: &mut Conn) -> i64 {
    wait_until("eviction has caught up", || indexed(conn).filter(|_| index_bytes(conn) <= LIMIT))
}

fn count_keys(conn: &mut Conn, pattern: &str) -> i64 {
    conn.call(&["KEYS", pattern]).unwrap().items().len() as i64
}

fn index_bytes(conn: &mut Conn) -> u64 {
    conn.info("memory", "mem_account_indexes").parse().unwrap()
}

fn indexed(conn: &mut Conn) -> Option<i64> {
    match conn.cmd(COUNT).unwrap() {
        Value::Array(reply) => reply[0].as_int(),
        _ => None,
    }
}

/// Creates the tenant `shop` with the limit, and connects to it.
fn shop(member: &Member, options: &str) -> Conn {
    wait_for_level(member);
    create(member, &format!("shop --index-memory {LIMIT} {options}"));
    log_in(member, "shop")
}

#[test]
fn the_limit_rejects_growing_writes_until_documents_are_deleted() {
    let cluster = one_member("--appendfsync no");
    let member = &cluster.members[0];
    let mut conn = shop(member, "--maxmemory 100mb");
    ok(&mut conn, CREATE);

    let error = write_until_rejected(&mut conn);
    assert!(error.starts_with("OOM") && error.contains("'index-memory' (2 MB)"), "{error}");
    assert!(run(member, "status").contains("its indexes are over their limit"));
    ok(&mut member.conn(), "SET neighbour 1");

    (0..200).for_each(|n| assert_eq!(conn.cmd(&format!("DEL book:{n}")).unwrap().as_int(), Some(1)));
    eventually(&mut conn, "SET key value", "OK");

    run(member, "tenant set shop --index-memory 0");
    assert_eq!(listed(member, "shop")["index_memory"], 100 << 20);
    refuses(member, "tenant set shop --index-memory 1kb", "at least 1mb");
    refuses(member, "tenant set default --index-memory 1gb", "has no quota");

    ok(&mut conn, "FT.DROPINDEX books");
    member.wait_settled();
    assert_eq!(index_bytes(&mut member.conn()), 0);
}

#[test]
fn scripts_and_commands_with_an_idempotency_key_name_the_limit() {
    const SCRIPT: &str = "return redis.call('SET', 'key', 'value')";
    let cluster = one_member("--appendfsync no");
    let mut conn = shop(&cluster.members[0], "--maxmemory 100mb");
    ok(&mut conn, CREATE);

    // Nothing can be queued at the limit. With a server command, the session assembles the reply of EXEC itself.
    let transactions = ["GET key", "CLIENT ID"].map(|other| {
        let mut conn = log_in(&cluster.members[0], "shop");
        ok(&mut conn, "MULTI");
        conn.call(&["EVAL", SCRIPT, "0"]).unwrap();
        conn.cmd(other).unwrap();
        conn
    });

    write_until_rejected(&mut conn);
    let names_limit = |reply: &Value| {
        let error = reply.error().unwrap_or_default();
        assert!(error.starts_with("OOM") && error.contains("'index-memory' (2 MB)"), "{reply:?}");
    };

    names_limit(&conn.call(&["EVAL", SCRIPT, "0"]).unwrap());

    for command in [&["SET", "key", "value"][..], &["EVAL", SCRIPT, "0"]] {
        ok(&mut conn, "CLIENT IDEMPOTENCY-KEY once");
        names_limit(&conn.call(command).unwrap());
    }

    for mut conn in transactions {
        names_limit(&conn.cmd("EXEC").unwrap().items()[0]);
    }
}

#[test]
fn a_member_without_a_replica_names_the_limit_and_learns_of_new_room() {
    let (cluster, proxy, _) = with_proxy(&format!("--maxmemory 100mb --index-memory {LIMIT}"));
    let member = &cluster.members[proxy];
    wait_for_level(member);
    let mut conn = log_in(member, "shop");
    ok(&mut conn, CREATE);

    write_until_rejected(&mut conn);
    let error = wait_until("the member knows of the limit", || try_write(&mut conn, 0..1).err());
    assert!(error.starts_with("OOM") && error.contains("'index-memory' (2 MB)"), "{error}");
    wait_until("the status names the limit", || run(member, "status").find("its indexes are over their limit"));

    ok(&mut conn, "FT.DROPINDEX books");
    eventually(&mut conn, "SET key value", "OK");
}

#[test]
fn a_cache_evicts_just_enough_for_its_indexes() {
    let cluster = one_member("--appendfsync no");
    let conn = shop(&cluster.members[0], "--maxmemory 100mb --maxmemory-policy allkeys-lru");
    check_eviction_of_documents(&cluster.members[0], conn);
}

#[test]
fn a_cache_on_shards_and_flash_evicts_just_enough_for_its_indexes() {
    let cluster = one_member(&format!("--appendfsync no {UNLOAD_ALL}"));
    let conn = shop(&cluster.members[0], "--maxmemory 100mb --maxmemory-policy allkeys-lru --shards 2 --ram 32mb");
    check_eviction_of_documents(&cluster.members[0], conn);
}

/// The keys that no index covers are the least recently used ones, and must still stay.
fn check_eviction_of_documents(member: &Member, mut conn: Conn) {
    add_other_keys(&mut conn);
    ok(&mut conn, CREATE);

    try_write(&mut conn, 0..MANY).unwrap();
    member.wait_settled();

    let documents = wait_until("the index answers", || indexed(&mut conn));
    let bytes = index_bytes(&mut conn);
    let is_nearly_full = bytes > LIMIT / 2 && bytes <= LIMIT;
    assert_eq!(documents, count_keys(&mut conn, "book:[0-9]*"));
    assert!(is_nearly_full && (100..MANY as i64).contains(&documents), "{documents} documents take {bytes} bytes");
    assert_eq!(count_keys(&mut conn, "*other*"), 2 * OTHERS);
}

#[test]
fn a_cache_finds_rare_documents_among_keys_of_another_type() {
    const HASHES: i64 = 100_000;
    const DOCUMENTS: usize = 60;

    let cluster = one_member("--appendfsync no");
    let mut conn = shop(&cluster.members[0], "--maxmemory 500mb --maxmemory-policy allkeys-lru");
    let fill = "for n = 1, ARGV[1] do redis.call('HSET', 'session:' .. n, 'user', n) end return 1";
    assert_eq!(conn.call(&["EVAL", fill, "0", &HASHES.to_string()]).unwrap(), Value::Int(1));
    ok(&mut conn, "FT.CREATE books ON JSON SCHEMA $.text AS text TEXT");

    for n in 0..DOCUMENTS {
        let text: String = (0..1000).map(|word| format!("w{n}x{word} ")).collect();
        let document = format!("{{\"text\":\"{text}\"}}");
        assert_eq!(conn.call(&["JSON.SET", &format!("book:{n}"), "$", &document]).unwrap(), Value::ok());
    }

    cluster.members[0].wait_settled();
    assert!(wait_until("the index answers", || indexed(&mut conn)) < DOCUMENTS as i64);
    assert!(index_bytes(&mut conn) <= LIMIT);
    assert_eq!(count_keys(&mut conn, "session:*"), HASHES);
}

#[test]
fn a_volatile_cache_rejects_writes_until_its_documents_have_ttls() {
    let cluster = one_member("--appendfsync no");
    let member = &cluster.members[0];
    let mut conn = shop(member, "--maxmemory 100mb --maxmemory-policy volatile-lru");
    let can_evict = || metric(member, "quorate_tenant_index_can_evict{tenant=\"shop\"}") as u64;
    add_other_keys(&mut conn);
    ok(&mut conn, CREATE);

    let error = write_until_rejected(&mut conn);
    assert!(error.contains("'index-memory'"), "{error}");
    assert!(run(member, "status").contains("cannot evict documents"));
    assert_eq!(can_evict(), 0);

    (0..200).for_each(|n| assert_eq!(conn.cmd(&format!("EXPIRE book:{n} 9000")).unwrap().as_int(), Some(1)));
    member.wait_settled();
    assert!(index_bytes(&mut conn) <= LIMIT);
    ok(&mut conn, "SET key value");
    assert!(!run(member, "status").contains("cannot evict documents"));
    assert_eq!(can_evict(), 1);
    assert_eq!(count_keys(&mut conn, "*other*"), 2 * OTHERS);
}

#[test]
fn deleting_a_few_large_documents_among_many_small_ones_makes_room() {
    let cluster = one_member("--appendfsync no");
    let mut conn = shop(&cluster.members[0], "--maxmemory 100mb");
    ok(&mut conn, CREATE);
    add_small_documents(&mut conn, 0..5000);
    // A rescan that is still running would pause at the large document.
    assert_eq!(wait_until("the index answers", || indexed(&mut conn)), 5000);

    let text: String = (0..20_000).map(|word| format!("w{word} ")).collect();
    assert_eq!(conn.call(&["HSET", "book:large", "text", &text]).unwrap().as_int(), Some(1));
    assert_eq!(wait_until("the index answers", || indexed(&mut conn)), 5001);
    fails(&mut conn, "SET key value", "OOM");

    assert_eq!(conn.cmd("DEL book:large").unwrap().as_int(), Some(1));
    assert_eq!(wait_until("the index answers", || indexed(&mut conn)), 5000);
    ok(&mut conn, "SET key value");
}

#[test]
fn a_cache_of_small_documents_stays_nearly_full() {
    const BATCH: u64 = 500;

    let cluster = one_member("--appendfsync no");
    let mut conn = shop(&cluster.members[0], "--maxmemory 100mb --maxmemory-policy allkeys-lru");
    ok(&mut conn, "FT.CREATE books PREFIX 1 book: SCHEMA year NUMERIC SORTABLE");

    let add_batch = |batch: u64| {
        add_small_documents(&mut conn, batch * BATCH..(batch + 1) * BATCH);
        wait_within_limit(&mut conn)
    };
    let counts = Vec::from_iter((0..60).map(add_batch));

    let most = *counts.iter().max().unwrap();
    let after_peak = counts.iter().skip_while(|count| **count < most);
    assert!(most < 50 * BATCH as i64 && *after_peak.min().unwrap() > most * 2 / 3, "{counts:?}");
}

#[test]
fn an_idle_shard_evicts_for_the_index_of_another_one() {
    let cluster = one_member("--appendfsync no");
    let member = &cluster.members[0];
    let mut conn = shop(member, "--maxmemory 100mb --maxmemory-policy volatile-lru --shards 2");
    ok(&mut conn, CREATE);

    // The keys with the tags `a` and `b` are in different shards.
    let text: String = (0..8000).map(|word| format!("w{word} ")).collect();
    assert_eq!(conn.call(&["HSET", "book:{a}", "text", &text]).unwrap().as_int(), Some(1));
    assert_eq!(conn.cmd("EXPIRE book:{a} 9000").unwrap().as_int(), Some(1));
    let slow_text = text.repeat(100);
    assert_eq!(conn.call(&["HSET", "later:{b}", "one", &slow_text, "two", &text]).unwrap().as_int(), Some(2));
    assert_eq!(wait_within_limit(&mut conn), 1);

    // This index grows long after the last entry.
    ok(&mut conn, "FT.CREATE later PREFIX 1 later: SCHEMA one TEXT two TEXT");
    wait_until("the document is evicted", || (conn.cmd("EXISTS book:{a}").unwrap() == Value::Int(0)).then_some(()));
}

#[test]
fn full_sites_do_not_evict_each_others_documents() {
    let [eu, us] = ["eu", "us"].map(|name| {
        let cluster = one_member("--appendfsync no");
        shop(&cluster.members[0], "--maxmemory 100mb --maxmemory-policy allkeys-lru");
        Site::of(name, cluster, "shop", 0)
    });
    let sites = pair(eu, us);
    let mut conns = sites.each_ref().map(Site::conn);
    for conn in &mut conns {
        ok(conn, CREATE);
    }

    // Both fill up without evicting: the tombstones would pause eviction.
    partition(&sites);
    let mut written = 0;
    for conn in &mut conns {
        while index_bytes(conn) < LIMIT * 9 / 10 {
            try_write(conn, written..written + 20).unwrap();
            wait_until("the index answers", || indexed(conn));
            written += 20;
        }
    }

    // The connection is so slow that each site merges long before it learns of the other's evictions.
    sites.iter().for_each(|site| site.tcp_proxies[0].limit_rate(200_000));
    heal(&sites);
    let mut least = i64::MAX;
    wait_until("both have evicted the excess", || {
        let counts = conns.each_mut().map(|conn| indexed(conn).unwrap_or(least));
        least = least.min(counts[0]).min(counts[1]);
        let is_full = |conn: &mut Conn| conn.info("stats", "evicted_keys") != "0" && index_bytes(conn) <= LIMIT;
        (counts[0] == counts[1] && conns.iter_mut().all(is_full)).then_some(())
    });
    assert!(least > written as i64 * 45 / 100, "{least} of {written} documents were left");
}

#[test]
fn a_rescan_pauses_far_beyond_the_limit_and_continues_once_that_is_raised() {
    let cluster = one_member("--appendfsync no");
    let member = &cluster.members[0];
    let mut conn = shop(member, "--maxmemory 100mb");
    try_write(&mut conn, 0..MANY).unwrap();

    ok(&mut conn, CREATE);
    member.wait_settled();
    assert!(run(member, "status").contains("has paused building the index books"));
    assert!(index_bytes(&mut conn) < 2 * LIMIT);
    fails(&mut conn, &format!("{COUNT} TIMEOUT 500"), "OOM Building the index has paused");

    run(member, "tenant set shop --index-memory 0");
    wait_until("the index is complete", || (indexed(&mut conn) == Some(MANY as i64)).then_some(()));
}

#[test]
fn operators_see_each_index_and_viewers_see_no_key() {
    let options = ClusterOptions::new(BINARY).members(2).admin_token("secret").args("--viewer-token look");
    let cluster = Cluster::start(options);
    let leader = &cluster.members[cluster.leader()];
    let follower = &cluster.members[cluster.follower()];
    let mut conn = leader.conn();
    // The feature level rises shortly after the start.
    eventually(&mut conn, &CREATE.replace("books", "b\x1bks"), "OK");
    try_write(&mut conn, 0..10).unwrap();
    conn.call(&["HSET", "book:\nhidden", "year", "soon"]).unwrap();

    let series = r#"{tenant="default",index="b\\u{1b}ks"}"#;
    for member in [leader, follower] {
        member.wait_settled();
        assert_eq!(metric(member, &format!("quorate_index_failed_documents{series}")) as u64, 1);
    }
    assert_eq!(metric(follower, &format!("quorate_index_documents{series}")) as u64, 10);

    let status = wait_until("the index is complete", || {
        let status = run(follower, "status --token secret");
        let row = status.lines().find(|line| line.starts_with("  default "))?;
        row.split_whitespace().take(4).eq(["default", r"b\u{1b}ks", "ok", "10"]).then_some(status)
    });
    assert!(status.contains(r"leaves out book:\nhidden: "), "{status}");

    for path in ["/v1/overview", "/v1/tenants", "/v1/overview?tenant=default"] {
        let answer = http::request(leader.admin, "GET", path, None, &[("Authorization", "Bearer look")], TIMEOUT);
        let body = answer.unwrap().body;
        assert!(body.contains("failed_documents") && !body.contains("nhidden"), "{body}");
    }
}

#[test]
fn leadership_avoids_a_member_until_its_index_is_complete() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(3).args("--appendfsync no"));
    let leader = cluster.leader();
    let slow = cluster.follower();
    let other = 3 - leader - slow;
    wait_for_level(&cluster.members[leader]);
    let (mut conn, mut slow_conn) = (cluster.members[leader].conn(), cluster.members[slow].conn());
    try_write(&mut conn, 0..MANY).unwrap();

    ok(&mut slow_conn, "CONFIG SET maxmemory 1mb");
    ok(&mut conn, CREATE);
    let has_line = |at: usize, line: &str| cluster.members[at].ask("/metrics").ok()?.body.find(line);
    wait_until("the rescan has paused", || has_line(slow, "quorate_tenant_index_paused{tenant=\"default\"} 1\n"));
    wait_until("the other follower has the index", || {
        has_line(other, "quorate_index_progress_ratio{tenant=\"default\",index=\"books\"} 1\n")
    });
    ok(&mut slow_conn, "CONFIG SET leader-priority 5");
    assert_eq!(wait_until("the leader has the index", || indexed(&mut slow_conn)), MANY as i64);

    drop(conn);
    cluster.members[leader].stop();
    assert_eq!(cluster.leader(), other);

    ok(&mut slow_conn, "CONFIG SET maxmemory 0");
    wait_until("the preferred member leads", || (cluster.find_leader() == Some(slow)).then_some(()));
}
