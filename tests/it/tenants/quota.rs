//! An enforced quota limits all that a tenant stores. `keyspace/tests/quota.rs` has the details.

use quorate_testkit::cli::run;
use quorate_testkit::replies::{fails, ok};
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, ClusterOptions, Conn, Member, Value, wait_until};

use crate::BINARY;

/// Asserts that a new tenant rejects a value of this size.
#[track_caller]
fn assert_has_ceiling(member: &Member, conn: &mut Conn, bytes: u64) {
    // The tenant's groups reach the feature level of the cluster a moment after their start.
    member.wait_settled();
    let reply = conn.cmd(&format!("SETRANGE a {bytes} x")).unwrap();
    assert!(reply.error().is_some_and(|error| error.contains("quota")), "{reply:?}");
}

#[test]
fn nothing_escapes_a_quota_and_an_operator_can_clear_idempotency_keys() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let member = &cluster.members[0];
    for (name, shards) in [("one", 1), ("two", 2)] {
        create(member, &format!("{name} --maxmemory 256kb --local-memory 64mb --shards {shards}"));
        let mut conn = log_in(member, name);
        assert_has_ceiling(member, &mut conn, 9_000_000);
        ok(&mut conn, "SET a 1");
        let large = "x".repeat(600_000);
        for line in [
            "SETBIT b 2000000000 1".to_owned(),
            "EVAL \"redis.call('del', KEYS[1]) redis.call('set', KEYS[1], string.rep('x', 600000))\" 1 a".to_owned(),
            format!("MSET b {large} a 2"),
            format!("SCRIPT LOAD --{large}"),
            format!("ACL SETUSER ann ~{large}"),
        ] {
            let reply = conn.cmd(&line).unwrap();
            assert!(reply.error().is_some_and(|error| error.starts_with("OOM")), "{line:.50}: {reply:?}");
        }
        // `a` and `b` are in different halves of the slots.
        for line in ["MULTI", "SET a 2", "SETRANGE b 600000 x"] {
            assert_eq!(conn.cmd(line).unwrap().error(), None);
        }
        fails(&mut conn, "EXEC", "OOM");
        assert_eq!(conn.cmd("GET a").unwrap(), Value::bulk("1"));

        // Records of 50 KB fill the quota, although the keys are gone.
        ok(&mut conn, &format!("SET a {}", "x".repeat(50_000)));
        for n in 0..7 {
            ok(&mut conn, &format!("CLIENT IDEMPOTENCY-KEY {n}"));
            assert!(conn.cmd("GETEX a").unwrap().error().is_none());
        }
        ok(&mut conn, "FLUSHALL");
        fails(&mut conn, "SET a 1", "OOM");
        assert_eq!(conn.cmd("BLPOP jobs 0.01").unwrap(), Value::Null);
        assert!(run(member, &format!("tenant clear-idempotency-keys {name}")).contains("Cleared 7 "));
        wait_until("there is room", || (conn.cmd("SET a 1").unwrap() == Value::ok()).then_some(()));
    }
}

#[test]
fn a_full_cache_evicts_for_a_value_that_exceeds_its_headroom() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let member = &cluster.members[0];
    // The headroom is 16 MB.
    create(member, "cache --maxmemory 24mb --local-memory 256mb --maxmemory-policy allkeys-lru");
    let mut conn = log_in(member, "cache");
    assert_has_ceiling(member, &mut conn, 90_000_000);
    // Gaps count, so these fill the quota without traffic.
    for n in 0..23 {
        assert_eq!(conn.cmd(&format!("SETRANGE {n} {} x", 1 << 20)).unwrap().error(), None);
    }
    assert_eq!(conn.call(&["SET", "large", &"x".repeat(18 << 20)]).unwrap(), Value::ok());
}
