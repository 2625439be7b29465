//! A member reports its background work, so that `Member::wait_settled` can wait for its end.

use quorate_testkit::figures::metric;
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, ClusterOptions, Value};

use crate::BINARY;
use crate::common::{group, with_proxy};

#[test]
fn a_settled_follower_has_applied_all_writes_and_freed_the_deleted_values() {
    const ELEMENTS: &str = "200000";

    let options = ClusterOptions::new(BINARY).admin_token("token").args("--requirepass sesame --write-timeout 60s");
    let mut cluster = Cluster::start(options);
    let follower = cluster.follower();
    let [mut writer, mut observer] = [cluster.leader(), follower].map(|at| cluster.members[at].conn());
    for conn in [&mut writer, &mut observer] {
        assert_eq!(conn.cmd("AUTH sesame").unwrap(), Value::ok());
    }

    // The follower has all its work ahead when the wait begins.
    cluster.members[follower].pause();
    let fill = "for n = 1, ARGV[1] do redis.call('HSET', KEYS[1], n, n) end return 1";
    assert_eq!(writer.call(&["EVAL", fill, "1", "large", ELEMENTS]).unwrap(), Value::Int(1));
    assert_eq!(writer.cmd("DEL large").unwrap(), Value::Int(1));
    cluster.members[follower].resume();
    cluster.members[follower].wait_settled();

    let counts = ["lazyfreed_objects", "lazyfree_pending_objects"].map(|name| observer.info("memory", name));
    assert_eq!(counts, ["1", "0"]);
}

#[test]
fn a_settled_member_has_applied_the_writes_of_all_shards() {
    let cluster = group(3, "");
    create(&cluster.members[0], "shop --shards 2");

    // These keys are in different shards.
    let mut conn = log_in(&cluster.members[0], "shop");
    for key in ["a", "b"] {
        assert_eq!(conn.call(&["SET", key, &"x".repeat(100_000)]).unwrap(), Value::ok());
    }

    for member in &cluster.members {
        member.wait_settled();
        assert!(metric(member, "quorate_tenant_data_bytes{tenant=\"shop\"}") >= 200_000.0);
    }
}

#[test]
fn a_member_without_a_replica_settles_at_the_newest_feature_level() {
    let (cluster, proxy, _) = with_proxy("");
    let member = &cluster.members[proxy];
    member.wait_settled();

    let status = member.ask("/v1/tenants/shop/status").unwrap().json();
    assert_eq!(status["role"], "proxy");
    assert_eq!(status["feature_level"], quorate_keyspace::LEVEL);
}
