//! What operators see of a cluster with tenants and shards: `quorate status`, `--shard`, metrics and the dashboard's
//! data.

use quorate_testkit::cli::{run, try_run};
use quorate_testkit::figures::metric;
use quorate_testkit::replies::ok;
use quorate_testkit::tenants::{create, log_in, reshard};
use quorate_testkit::{Cluster, ClusterOptions, Member, Value, wait_until};
use serde_json::Value as Json;

use crate::BINARY;
use crate::common::three_members;

/// Three members with one key in `default`, and 40 in the two shards of `shop`.
fn cluster_with_shop() -> Cluster {
    let cluster = three_members();
    let member = &cluster.members[0];
    create(member, "shop --maxmemory 100mb");
    reshard(member, "shop 2");
    ok(&mut member.conn(), "SET key value");
    let mut shop = log_in(member, "shop");
    for n in 0..40 {
        ok(&mut shop, &format!("SET k{n} {n}"));
    }
    cluster
}

/// Waits until `quorate status` prints all these texts.
fn status_shows(member: &Member, texts: &[&str]) -> String {
    wait_until(&format!("the status shows {texts:?}"), || {
        try_run(member, "status").ok().filter(|said| texts.iter().all(|text| said.contains(text)))
    })
}

/// The numbers of the groups of `shop`, the primary one first.
fn shards_of_shop(member: &Member) -> Vec<u64> {
    let view = wait_until("the leader lists the shards", || member.ask("/v1/shards").ok().filter(|view| view.is_ok()));
    let shards = view.json()["shards"].as_array().unwrap().clone();
    let of_shop = shards.iter().filter(|shard| shard["tenant"].as_str().unwrap().starts_with("shop"));
    of_shop.map(|shard| shard["group"].as_u64().unwrap()).collect()
}

/// The sum of all samples that begin like this, on all members.
fn sum(cluster: &Cluster, prefix: &str) -> f64 {
    let pages: String = cluster.members.iter().map(|member| member.ask("/metrics").unwrap().body).collect();
    let samples = pages.lines().filter(|line| line.starts_with(prefix));
    samples.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

#[test]
fn status_and_metrics_count_each_key_once_and_name_tenants_in_trouble() {
    let mut cluster = cluster_with_shop();
    let member = &cluster.members[0];
    let totals = ["members     3, 3 healthy", "tenants     2, with 3 shards", "keys        41\n", "moves       none"];
    wait_until("nothing is in trouble", || (!status_shows(member, &totals).contains("TROUBLE")).then_some(()));
    assert!(run(member, "tenant list").contains("100 MB"));
    let status: Json = serde_json::from_str(&run(member, "status --json")).unwrap();
    assert_eq!((status["keys"].as_u64(), status["cluster"]["keys"].as_u64()), (Some(1), Some(41)));

    let data = status["cluster"]["data_bytes"].as_f64().unwrap();
    for (prefix, wanted) in [
        ("quorate_shard_keys{", 41.0),
        ("quorate_shard_keys{tenant=\"shop\",shard=", 40.0),
        ("quorate_shard_keys{tenant=\"default\",shard=\"1\"}", 1.0),
        ("quorate_shard_data_bytes{", data),
        ("quorate_replica_data_bytes{", 3.0 * data),
        ("quorate_shard_is_leader{", 4.0),
        ("quorate_tenant_write_seconds_count{tenant=\"shop\"}", 40.0),
    ] {
        // Creating and splitting a tenant writes too.
        let is_right = |found: f64| found == wanted || prefix.contains("write") && found > wanted;
        wait_until(&format!("{prefix} adds up to {wanted}"), || is_right(sum(&cluster, prefix)).then_some(()));
    }

    // A cache is meant to be full.
    create(member, "blog --maxmemory 1mb");
    let mut blog = log_in(member, "blog");
    assert_eq!(blog.call(&["SET", "page", &"x".repeat(970_000)]).unwrap(), Value::ok());
    status_shows(member, &["TROUBLE     blog: near its quota", "of 1 MB"]);
    assert!(!run(member, "status --tenant shop").contains("blog"));
    assert_eq!(metric(member, "quorate_tenant_can_evict{tenant=\"blog\"}"), 0.0);
    run(member, "tenant set blog --maxmemory-policy allkeys-lru");
    wait_until("the cache is no trouble", || (!status_shows(member, &[]).contains("quota")).then_some(()));
    assert_eq!(metric(member, "quorate_tenant_can_evict{tenant=\"blog\"}"), 1.0);

    let lost = cluster.members[2].id();
    cluster.members[2].kill();
    let member = &cluster.members[0];
    status_shows(
        member,
        &["3, 2 healthy", "blog, default, shop (3 shards)", &format!("the replica on member {lost} is down")],
    );
    cluster.members[1].kill();
    wait_until("the status names the tenants without a leader", || {
        let said = try_run(&cluster.members[0], "status").err()?;
        (said.starts_with("FAILED") && said.contains("blog, default, shop: no leader")).then_some(())
    });
}

#[test]
fn commands_work_on_one_shard() {
    let cluster = cluster_with_shop();
    let member = &cluster.members[0];
    let shards = shards_of_shop(member);
    assert_eq!(shards.len(), 3);
    for (shard, to) in shards.iter().zip(1..) {
        // The placer may be moving the same leadership.
        wait_until("the shard has its new leader", || {
            let said = try_run(member, &format!("leader transfer {to} --tenant shop --shard {shard}")).ok()?;
            said.contains(&format!("The leader is member {to} ")).then_some(())
        });
    }
    let keys = |flags: &str| {
        let status: Json = serde_json::from_str(&run(member, &format!("status --json {flags}"))).unwrap();
        status["keys"].as_u64().unwrap()
    };
    let [first, second] = [1, 2].map(|at| format!("--tenant shop --shard {}", shards[at]));
    wait_until("this member has applied all keys", || (keys(&first) + keys(&second) == 40).then_some(()));
    assert_eq!(keys(&first), keys(&format!("--tenant shop:{}", shards[1])));
    assert_eq!(keys("--shard 1"), 1);
    assert_eq!(run(member, &format!("check {first}")).matches("Compared").count(), 1);
    run(member, &format!("member list {first}"));
    run(member, &format!("snapshot {first}"));
    for (line, why) in [
        ("leader --tenant shop --shard 99", "the tenant shop has no shard 99"),
        ("leader --tenant shop --shard 1", "the tenant shop has no shard 1"),
        ("leader --tenant blog --shard 1", "no tenant"),
        ("leader --tenant shop:3 --shard 4", "already names a shard"),
        ("tenant create blog --shard 4", "--shards"),
    ] {
        let said = try_run(member, line).unwrap_err();
        assert!(said.contains(why), "{line}: {said}");
    }
}

#[test]
fn the_overview_has_the_resident_memory_and_its_limits() {
    let cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let member = &cluster.members[0];
    let megabytes = |name: &str| {
        let overview = member.ask("/v1/overview").unwrap().json();
        overview["reports"][0]["activity"]["process"][name].as_u64().unwrap() >> 20
    };
    let limits = ["memory_limit", "maxmemory", "data_limit"];

    ok(&mut member.conn(), "CONFIG SET memory-limit 650mb");
    assert_eq!(limits.map(megabytes), [650, 0, 400]);
    assert!((1..650).contains(&megabytes("resident_bytes")));

    ok(&mut member.conn(), "CONFIG SET maxmemory 300mb");
    assert_eq!(limits.map(megabytes), [650, 300, 300]);
}

#[test]
fn the_overview_has_the_load_and_the_events_of_all_tenants() {
    let mut cluster = Cluster::start(ClusterOptions::new(BINARY).members(1));
    let activity = |member: &Member, query: &str| {
        member.ask(&format!("/v1/overview{query}")).unwrap().json()["reports"][0]["activity"].take()
    };
    let commands = |activity: Json| activity["samples"].as_array()?.last()?["commands"].as_u64();
    let events = |member: &Member| {
        let events = activity(member, "")["tenant_events"].take();
        let text = |event: &Json| format!("{} {}", event["tenant"].as_str().unwrap(), event["text"].as_str().unwrap());
        events.as_array().unwrap().iter().filter(|event| event["tenant"] != "probe").map(text).collect::<Vec<_>>()
    };
    let member = &cluster.members[0];
    // A member ignores changes until it has caught up after its start.
    let until_it_records = |member: &Member| {
        wait_until("the member records events", || {
            create(member, "probe");
            run(member, "tenant delete probe --yes");
            (!activity(member, "")["tenant_events"][0].is_null()).then_some(())
        })
    };
    until_it_records(member);
    create(member, "shop");
    let mut shop = log_in(member, "shop");
    for _ in 0..1000 {
        assert_eq!(shop.cmd("GET key").unwrap(), Value::Null);
    }
    for query in ["", "?tenant=shop"] {
        wait_until("a sample has the commands", || commands(activity(member, query)).filter(|count| *count >= 1000));
    }
    assert!(commands(activity(member, "?tenant=default")).unwrap() < 1000);
    let buckets = activity(member, "?tenant=shop")["latencies"]["get"].take();
    assert_eq!(buckets.as_array().unwrap().iter().map(|bucket| bucket[1].as_u64().unwrap()).sum::<u64>(), 1000);

    run(member, "tenant set shop --maxmemory 100mb");
    reshard(member, "shop 3");
    reshard(member, "shop 1");
    run(member, "tenant delete shop --yes");
    run(member, "tenant set default --maxmemory-policy allkeys-lfu");
    let policy = member.conn().cmd("CONFIG GET maxmemory-policy").unwrap();
    assert_eq!(policy.items()[1], Value::bulk("allkeys-lfu"));
    assert!(try_run(member, "tenant set default --maxmemory 1gb").unwrap_err().contains("has no quota"));
    let wanted = [
        "shop was created",
        "shop was changed: quota 100 MB",
        "shop began resharding to 3 shards",
        "shop finished resharding, and has 3 shards",
        "shop began resharding to 1 shard",
        "shop finished resharding, and has 1 shard",
        "shop was deleted",
        "default was changed: eviction policy allkeys-lfu",
    ];
    assert_eq!(events(member), wanted);

    // A restart replays the log, which is no news.
    cluster.members[0].kill();
    cluster.members[0].start();
    cluster.members[0].wait_ready();
    let member = &cluster.members[0];
    until_it_records(member);
    create(member, "blog");
    assert_eq!(
        wait_until("it has an event", || Some(events(member)).filter(|all| !all.is_empty())),
        ["blog was created"]
    );

    let file = member.dir.with_extension("password");
    run(member, &format!("tenant set default --password-file {}", file.display()));
    let mut conn = member.conn();
    assert!(conn.cmd("GET key").unwrap().error().is_some_and(|error| error.starts_with("NOAUTH")));
    ok(&mut conn, "AUTH blog");
}

#[test]
fn looking_at_an_idle_tenant_does_not_wake_it() {
    let cluster = three_members();
    create(&cluster.members[0], "shop");
    // Only a leader that is awake renews its lease.
    let has_lease = |member: &Member| {
        member.ask("/v1/tenants/shop/metrics").unwrap().body.lines().any(|line| line == "quorate_raft_lease 1")
    };
    let is_awake = || cluster.members.iter().any(has_lease);
    let mut shop = log_in(&cluster.members[0], "shop");
    wait_until("a request wakes the tenant", || (shop.cmd("GET key").is_ok() && is_awake()).then_some(()));
    drop(shop);
    wait_until("the tenant sleeps although operators look at it", || {
        for member in &cluster.members {
            for path in ["/v1/overview", "/v1/overview?tenant=shop", "/metrics"] {
                assert!(member.ask(path).unwrap().is_ok());
            }
        }
        (!is_awake()).then_some(())
    });
}
