//! Many clients, each of which needs only a part of the headroom, keep a member below its `memory-limit` together.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use quorate_testkit::process::raise_open_files_limit;
use quorate_testkit::replies::ok;
use quorate_testkit::resp::encode_into;
use quorate_testkit::tenants::{create, log_in};
use quorate_testkit::{Cluster, Conn, Member, Value, wait_until};

use super::{CACHE, MB, VALUE, assert_peak_below_limit, figure, fill_cache, write};
use crate::common::group;

fn full_cache() -> Cluster {
    let cluster = group(1, &format!("{CACHE} --memory-limit 230mb"));
    fill_cache(&cluster.members[0], "key");
    cluster
}

fn all_at_once(conns: impl Iterator<Item = Conn>, client: impl Fn(usize, Conn) + Sync) {
    let conns = Vec::from_iter(conns);
    std::thread::scope(|scope| {
        for (number, conn) in conns.into_iter().enumerate() {
            let client = &client;
            scope.spawn(move || client(number, conn));
        }
    });
}

fn connections(member: &Member, count: usize) -> impl Iterator<Item = Conn> {
    (0..count).map(|_| member.conn())
}

#[test]
fn large_writes_take_turns_and_only_an_oversized_one_is_rejected() {
    let cluster = full_cache();
    let member = &cluster.members[0];
    let value = "v".repeat(4 * MB as usize);

    all_at_once(connections(member, 60), |number, mut conn| {
        assert_eq!(conn.call(&["SET", &format!("large{number}"), &value]).unwrap(), Value::ok());
    });

    let mut conn = member.conn();
    let reply = conn.call(&["SET", "oversized", &value.repeat(15)]).unwrap();
    assert!(reply.error().is_some_and(|error| error.starts_with("OOM the request")), "{reply:?}");
    assert_eq!(conn.cmd("EXISTS oversized").unwrap(), Value::Int(0));
    assert_peak_below_limit(&mut conn);
}

#[test]
fn writes_with_large_replies_take_turns() {
    let cluster = full_cache();
    let member = &cluster.members[0];
    let value = "v".repeat(MB as usize);
    create(member, "sharded --shards 2");
    ok(&mut log_in(member, "sharded"), "CONFIG SET pipeline-order key");

    for tenant in [None, Some("sharded")] {
        let connect = || tenant.map_or_else(|| member.conn(), |name| log_in(member, name));
        for key in ["a", "b"] {
            assert_eq!(connect().call(&["SET", key, &value]).unwrap(), Value::ok());
        }

        for (clients, pairs) in [(100, 1), (1, 150)] {
            all_at_once((0..clients).map(|_| connect()), |_, mut conn| {
                let mut pipeline = Vec::new();
                ["a", "b"].iter().for_each(|key| encode_into(&["GETEX", key, "EX", "1000"], &mut pipeline));
                conn.send_bytes(&pipeline.repeat(pairs)).unwrap();
                (0..2 * pairs)
                    .for_each(|_| assert_eq!(conn.read().unwrap().as_text().map(|text| text.len()), Some(value.len())));
            });
        }
    }
    assert_peak_below_limit(&mut member.conn());
}

/// Creates tenants, and lets each of them store a result of this size at the same moment, with a request of a few
/// bytes. Returns how many results were stored.
fn store_large_results_at_once(members: usize, tenants: usize, result_bytes: u64) -> usize {
    let mut cluster = group(members, "--maxmemory 200mb --memory-limit 400mb");
    let names = Vec::from_iter((0..tenants).map(|number| format!("tenant{number}")));
    for name in &names {
        create(&cluster.members[0], name);
        // This string is sparse, and its inverse is not.
        log_in(&cluster.members[0], name).call(&["SETRANGE", "zeros", &result_bytes.to_string(), "x"]).unwrap();
    }
    // Members count the leaders with each sample.
    cluster.members.iter().for_each(Member::wait_settled);

    // The members are paused, so that they admit all requests before the first one has a result.
    let mut conns = Vec::from_iter(names.iter().map(|name| log_in(&cluster.members[0], name)));
    cluster.members.iter_mut().for_each(Member::pause);
    for conn in &mut conns {
        conn.send(&["BITOP", "NOT", "ones", "zeros"]).unwrap();
    }
    cluster.members.iter_mut().for_each(Member::resume);

    let replies = Vec::from_iter(conns.iter_mut().map(|conn| conn.read().unwrap()));
    assert!(replies.iter().filter_map(Value::error).all(|error| error.starts_with("OOM")), "{replies:?}");
    for member in &cluster.members {
        assert_peak_below_limit(&mut member.conn());
    }
    replies.iter().filter_map(Value::as_int).count()
}

#[test]
fn entries_in_flight_share_the_memory_for_large_results() {
    assert!(store_large_results_at_once(1, 8, 70 * MB) > 0);
}

#[test]
fn results_below_a_share_in_many_tenants_stay_below_the_limit() {
    assert!(store_large_results_at_once(1, 40, 12 * MB) > 0);
}

#[test]
fn several_leaders_share_the_memory_for_large_results() {
    store_large_results_at_once(3, 12, 70 * MB);
    assert!(store_large_results_at_once(3, 12, 30 * MB) > 0);
}

#[test]
fn open_transactions_that_fill_the_member_are_closed() {
    let cluster = full_cache();
    let member = &cluster.members[0];
    let mut bystander = member.conn();
    let value = "v".repeat(10_000);

    all_at_once(connections(member, 8), |_, mut conn| {
        ok(&mut conn, "MULTI");
        let _ = (0..5000).try_for_each(|_| conn.call(&["SET", "key", &value]).map(drop));
    });

    assert!(figure(&mut bystander, "evicted_clients") > 0);
    ok(&mut bystander, "SET key value");
    assert_peak_below_limit(&mut bystander);
}

#[test]
fn scripts_of_several_tenants_that_need_much_memory_take_turns() {
    const SCRIPT: &str = "local all = {} for i = 1, 250 do all[i] = string.rep('x', 1e5) .. i end \
                          for i = 1, 5e6 do end return #all";
    let cluster = full_cache();
    let member = &cluster.members[0];
    let names = ["a", "b", "c", "d", "e", "f"];
    names.iter().for_each(|name| create(member, name));

    all_at_once(names.iter().map(|name| log_in(member, name)), |_, mut conn| {
        assert_eq!(conn.call(&["EVAL_RO", SCRIPT, "0"]).unwrap(), Value::Int(250));
    });

    assert_peak_below_limit(&mut member.conn());
}

/// Lets many clients send a request that reads `source`, while no result can be applied. `#` in the request is the
/// client's number.
fn admit_all_before_the_first_result(source_bytes: usize, clients: usize, request: &[&str]) {
    raise_open_files_limit();
    let mut cluster =
        group(3, "--maxmemory 200mb --memory-limit 400mb --write-timeout 60s --election-timeout-ms 10000");
    let leader = cluster.leader();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    cluster.members[leader].conn().call(&["SET", "source", &"x".repeat(source_bytes)]).unwrap();
    let mut conns = Vec::from_iter(connections(&cluster.members[leader], clients));

    followers.iter().for_each(|at| cluster.members[*at].pause());
    for (number, conn) in conns.iter_mut().enumerate() {
        conn.send(&Vec::from_iter(request.iter().map(|word| word.replace('#', &number.to_string())))).unwrap();
    }
    std::thread::sleep(Duration::from_secs(1));
    followers.iter().for_each(|at| cluster.members[*at].resume());

    // The leader may close connections.
    let replies = Vec::from_iter(conns.iter_mut().filter_map(|conn| match conn.read() {
        Err(error) if error.kind() == ErrorKind::WouldBlock => panic!("a client gets no reply"),
        reply => reply.ok(),
    }));
    assert!(replies.iter().any(|reply| reply.error().is_none()));
    assert_eq!(replies.iter().filter_map(Value::error).find(|error| !error.starts_with("OOM")), None);
    for member in &cluster.members {
        assert_peak_below_limit(&mut member.conn());
    }
}

#[test]
fn small_results_of_thousands_of_clients_stay_below_the_limit() {
    admit_all_before_the_first_result(60_000, 8000, &["BITOP", "NOT", "result#", "source"]);
}

#[test]
fn what_the_scripts_of_many_clients_store_stays_below_the_limit() {
    let copy = "return redis.call('SET', KEYS[1], redis.call('GET', KEYS[2]))";
    admit_all_before_the_first_result(MB as usize, 600, &["EVAL", copy, "2", "copy#", "source"]);
}

#[test]
fn replies_that_exceed_the_budget_keep_no_memory() {
    admit_all_before_the_first_result(MB as usize, 600, &["GETEX", "source", "EX", "1000"]);
}

#[test]
fn unfinished_requests_of_thousands_of_clients_stay_below_the_limit() {
    raise_open_files_limit();
    let cluster = full_cache();
    let member = &cluster.members[0];

    for sent_bytes in [2_000, 14_000] {
        let mut conns = Vec::from_iter(connections(member, 8000));
        let beginning = format!("*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$15000\r\n{}", "x".repeat(sent_bytes));
        for conn in &mut conns {
            // The member may have closed the connection.
            let _ = conn.send_bytes(beginning.as_bytes());
        }
        std::thread::sleep(Duration::from_secs(2));
        drop(conns);

        wait_until("the connections have ended", || {
            (figure(&mut member.conn(), "connected_clients") < 10).then_some(())
        });
    }

    ok(&mut member.conn(), "SET key value");
    assert_peak_below_limit(&mut member.conn());
}

#[test]
fn busy_tenants_do_not_make_each_others_moderate_replies_fail() {
    let cluster = group(1, "--maxmemory 200mb --memory-limit 400mb");
    let member = &cluster.members[0];
    let names = Vec::from_iter((0..40).map(|number| format!("tenant{number}")));
    names.iter().for_each(|name| create(member, name));
    let value = "v".repeat(300_000);

    all_at_once(names.iter().map(|name| log_in(member, name)), |_, mut conn| {
        assert_eq!(conn.call(&["SET", "key", &value]).unwrap(), Value::ok());
        for _ in 0..10 {
            assert_eq!(conn.cmd("GETEX key EX 1000").unwrap().error(), None);
        }

        for line in ["MULTI", "GET key", "DEL key"] {
            conn.cmd(line).unwrap();
        }
        assert!(conn.cmd("EXEC").unwrap() == Value::Array(vec![Value::bulk(&value), Value::Int(1)]));
    });
}

/// Each of many clients sends a request, and only then do they read their replies. A bystander's small requests must
/// get through meanwhile.
fn crowd_reads_and_writes(members: usize, connect: impl Fn(&Member) -> Conn + Sync) {
    const CLIENTS: usize = 5000;
    const THREADS: usize = 20;
    raise_open_files_limit();
    let cluster =
        group(members, "--maxmemory 200mb --memory-limit 400mb --maxmemory-policy allkeys-lru --appendfsync no");
    let leader = &cluster.members[cluster.leader()];
    let entrance = &cluster.members[(cluster.leader() + 1) % members];
    // The tenant's own limit would close connections before the member is short of memory.
    create(leader, "sharded --shards 4 --maxmemory 150mb --local-memory 400mb");
    ok(&mut log_in(leader, "sharded"), "CONFIG SET maxmemory-policy allkeys-lru");

    let mut bystander = connect(entrance);
    let value = VALUE.repeat(10);
    write(&mut bystander, "key", 0..210);
    assert_eq!(bystander.call(&["SET", "popular", &value]).unwrap(), Value::ok());

    let groups =
        Vec::from_iter((0..THREADS).map(|_| Vec::from_iter((0..CLIENTS / THREADS).map(|_| connect(entrance)))));
    let finished = AtomicUsize::new(0);
    let mut overtakings = 0;
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(groups.into_iter().enumerate().map(|(thread, mut conns)| {
            let (value, finished) = (&value, &finished);
            scope.spawn(move || {
                conns.iter_mut().for_each(|conn| conn.send(&["GET", "popular"]).unwrap());
                for conn in &mut conns {
                    // The other threads may have evicted the key.
                    assert_eq!(conn.read().unwrap().error(), None);
                }

                for (number, conn) in conns.iter_mut().enumerate() {
                    conn.send(&["SET", &format!("large{thread}:{number}"), value]).unwrap();
                }
                for conn in &mut conns {
                    assert_eq!(conn.read().unwrap(), Value::ok());
                    finished.fetch_add(1, Relaxed);
                }
            })
        }));

        while !threads.iter().all(|thread| thread.is_finished()) {
            assert_eq!(bystander.call(&["SET", "small", &VALUE[..2000]]).unwrap(), Value::ok());
            overtakings += usize::from((1..CLIENTS).contains(&finished.load(Relaxed)));
        }
    });

    // Behind the crowd, one small request would take as long as all the large ones.
    assert!(overtakings > 5, "only {overtakings} small requests have overtaken the crowd");
    assert_eq!(figure(&mut bystander, "evicted_clients"), 0);
    for member in &cluster.members {
        assert_peak_below_limit(&mut member.conn());
    }
}

#[test]
fn thousands_of_clients_with_large_values_wait_their_turn() {
    crowd_reads_and_writes(1, Member::conn);
}

#[test]
fn thousands_of_clients_of_a_follower_wait_their_turn() {
    crowd_reads_and_writes(3, Member::conn);
}

#[test]
fn thousands_of_clients_of_a_sharded_tenant_wait_their_turn() {
    crowd_reads_and_writes(1, |member| log_in(member, "sharded"));
}

#[test]
fn long_reads_of_many_clients_of_a_follower_stay_below_the_limit() {
    let cluster = group(3, "--maxmemory 200mb --memory-limit 400mb --appendfsync no --write-timeout 60s");
    let follower = &cluster.members[(cluster.leader() + 1) % 3];
    let mut conn = follower.conn();
    write(&mut conn, "key", 0..100);
    let keys = Vec::from_iter((0..500).map(|number| format!("key{}:{}", number / 100, number % 100)));
    let request = [vec!["MGET".to_owned()], keys].concat();

    all_at_once(connections(follower, 300), |_, mut conn| {
        // The member may close the connection, or refuse the read.
        let _ = (0..3).try_for_each(|_| conn.call(&request).map(drop));
    });

    assert_eq!(follower.conn().call(&request).unwrap().items().len(), 500);
    for member in &cluster.members {
        assert_peak_below_limit(&mut member.conn());
    }
}

#[test]
fn long_replies_to_the_writes_of_many_clients_of_a_follower_stay_below_the_limit() {
    let cluster = group(3, "--maxmemory 200mb --memory-limit 400mb --appendfsync no --write-timeout 20s");
    let follower = &cluster.members[(cluster.leader() + 1) % 3];
    let mut conn = follower.conn();
    write(&mut conn, "key", 0..150);
    let value = "v".repeat(4 * MB as usize);
    assert_eq!(conn.call(&["SET", "large", &value]).unwrap(), Value::ok());

    // The clients begin to read only after the follower has had the time to collect all replies.
    let mut conns = Vec::from_iter(connections(follower, 250));
    conns.iter_mut().for_each(|conn| conn.send(&["GETEX", "large", "EX", "1000"]).unwrap());
    std::thread::sleep(Duration::from_secs(2));

    let answered = AtomicUsize::new(0);
    all_at_once(conns.into_iter(), |_, mut conn| {
        let reply = conn.read().unwrap();
        match reply.error() {
            Some(error) => assert!(error.starts_with("OOM"), "{error}"),
            None => drop(answered.fetch_add(1, Relaxed)),
        }
    });

    assert!(answered.into_inner() > 0);
    assert_eq!(figure(&mut conn, "evicted_clients"), 0);
    for member in &cluster.members {
        assert_peak_below_limit(&mut member.conn());
    }
}

#[test]
fn long_reads_of_several_shards_take_turns() {
    let cluster = group(3, "--maxmemory 200mb --memory-limit 400mb --appendfsync no --write-timeout 60s");
    let member = &cluster.members[(cluster.leader() + 1) % 3];
    create(member, "sharded --shards 4 --maxmemory 190mb --local-memory 1gb");
    let mut conn = log_in(member, "sharded");
    write(&mut conn, "key", 0..150);
    let keys = Vec::from_iter((0..200).map(|number| format!("key{}:{}", number / 100, number % 100)));
    let request = [vec!["MGET".to_owned()], keys].concat();

    let mut conns = Vec::from_iter((0..200).map(|_| log_in(member, "sharded")));
    conns.iter_mut().for_each(|conn| conn.send(&request).unwrap());
    let answered = AtomicUsize::new(0);
    all_at_once(conns.into_iter(), |_, mut conn| {
        let reply = conn.read().unwrap();
        match reply.error() {
            Some(error) => assert!(error.starts_with("OOM"), "{error}"),
            None => drop(answered.fetch_add(1, Relaxed)),
        }
    });

    assert!(answered.into_inner() > 0);
    for member in &cluster.members {
        assert_peak_below_limit(&mut member.conn());
    }
}

#[test]
fn one_write_serves_many_blocked_consumer_groups_within_the_limit() {
    const GROUPS: usize = 150;
    const EVENTS: usize = 150;
    let cluster = group(3, "--maxmemory 200mb --memory-limit 400mb --appendfsync no --write-timeout 60s");
    let mut producer = cluster.members[0].conn();
    write(&mut producer, "key", 0..140);

    let mut consumers = Vec::new();
    for number in 0..GROUPS {
        let name = number.to_string();
        ok(&mut producer, &format!("XGROUP CREATE log {name} $ MKSTREAM"));
        let mut conn = cluster.members[number % 3].conn();
        conn.send(&["XREADGROUP", "GROUP", &name, "consumer", "BLOCK", "0", "STREAMS", "log", ">"]).unwrap();
        consumers.push(conn);
    }
    // A call has reached the log once its consumer exists.
    for number in 0..GROUPS {
        let has_consumer = |reply: Value| (reply.items().len() == 1).then_some(());
        wait_until("the call waits", || has_consumer(producer.cmd(&format!("XINFO CONSUMERS log {number}")).unwrap()));
    }

    ok(&mut producer, "MULTI");
    (0..EVENTS).for_each(|_| drop(producer.call(&["XADD", "log", "*", "body", &VALUE]).unwrap()));
    assert_eq!(producer.cmd("EXEC").unwrap().items().len(), EVENTS);

    all_at_once(consumers.into_iter(), |_, mut conn| {
        let reply = conn.read().unwrap();
        assert_eq!(reply.error(), None);
        assert_eq!(reply.items()[0].items()[1].items().len(), EVENTS);
    });
    for member in &cluster.members {
        assert_peak_below_limit(&mut member.conn());
    }
}

/// The bytes in the kernel's queues of all connections that a member has accepted on this port.
fn queued_in_kernel(port: u16) -> u64 {
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let sockets = table.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    let of_member = sockets.filter(|fields| fields[1].ends_with(&format!(":{port:04X}")));
    of_member.flat_map(|fields| fields[4].split(':')).map(|bytes| u64::from_str_radix(bytes, 16).unwrap()).sum()
}

#[test]
fn subscribers_that_do_not_read_keep_little_in_the_kernel() {
    const SUBSCRIBERS: u64 = 40;
    let cluster = group(1, "--maxmemory 200mb --memory-limit 400mb");
    let member = &cluster.members[0];
    let mut subscribers = Vec::from_iter(connections(member, SUBSCRIBERS as usize));
    subscribers.iter_mut().for_each(|conn| drop(conn.cmd("SUBSCRIBE news").unwrap()));

    let mut publisher = member.conn();
    for _ in 0..800 {
        assert_eq!(publisher.call(&["PUBLISH", "news", &VALUE]).unwrap(), Value::Int(SUBSCRIBERS.cast_signed()));
    }

    let queued = queued_in_kernel(figure(&mut publisher, "tcp_port") as u16);
    assert!((1..SUBSCRIBERS * (256 << 10)).contains(&queued), "{queued} bytes");
    assert!(figure(&mut publisher, "mem_account_clients") > 6 * MB);
}
